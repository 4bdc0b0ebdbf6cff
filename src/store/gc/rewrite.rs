//! Runs a GC job: copies the live records of its input segments to value segments, and relocates their keys.
//!
//! The order of the steps makes it safe (I6):
//! 1. Sync the copies.
//! 2. Relocate each key whose index entry still points to the old record. Repeat both steps for each bucket
//!    of the history.
//! 3. Flush the index.
//! 4. Mark the inputs as obsolete. They are deleted when no reader pins them.
//!
//! The outputs are the sorted files of the paper "Nezha" (ICDE 2026). They need no hash index, because the
//! index points to each record.

use std::collections::{BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nezha_gc::SegmentWriter;
use nezha_gc::plan::{GcJob, LEVEL_HISTORY};
use nezha_gc::sort::memory_in_vec;
use nezha_vlog::SegmentId;

use super::inputs::read_inputs;
use super::live_entries::{SearchEvent, Visitor, find_in_bucket, scan_index};
use super::repair::{FetchRecords, RepairReader, RepairRow};
use crate::index::ValueLocation;
use crate::{Relocation, Reservation, Store, StoreError, SuperVersion, ValueReader, ValueRow};

/// Result of a GC job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RewriteStats {
    /// Records copied.
    pub records: u64,
    /// Bytes copied.
    pub bytes: u64,
    /// Copied records that were garbage at once, because a client overwrote the key or compacted the history
    /// during the job.
    pub overtaken: u64,
    /// The job has scanned the index, because it could not read an input to its end.
    pub has_scanned_index: bool,
    /// The job was not stopped early, and its inputs are obsolete now.
    pub finished: bool,
}

/// Next step of a GC job; lengths in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GcStep {
    /// Continue the search for live records. It has read this many bytes of the inputs since the last step.
    Search(u64),
    /// Copy a live record of this length.
    Copy(u64),
}

/// Runs one GC job.
///
/// All inputs are sealed. Log segments may be rewritten before Raft has purged them, but not deleted. The job
/// does nothing if the live store is no longer `store_number`, for which it was planned, because segments of
/// another store may have the same names. `on_step` is called before each copy, and every few milliseconds
/// during the search for live records. It may sleep, and stops the job with `Break`. A stopped or failed job
/// loses nothing: relocated keys stay relocated, and the inputs are kept.
///
/// Errors: `Reserve` if the job does not fit on the disk; `Corruption` with file and offset, because corrupt
/// records are never copied; errors of log, values and index.
/// Blocking: reads the inputs (see `store/gc/inputs.rs`), and writes their live records.
/// Memory: [`gc_memory_bytes`](crate::StoreOptions::gc_memory_bytes), one group of the log, and a
/// [`ValueReader`].
pub fn rewrite(
    store: &Store,
    job: &GcJob,
    store_number: u64,
    on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
) -> Result<RewriteStats, StoreError> {
    run(store, job, store_number, None, on_step)
}

/// Like [`rewrite`], but takes corrupt records from `fetch`. If one is missing, the job does not finish, and
/// the mark of its input names the key.
pub fn repair(
    store: &Store,
    job: &GcJob,
    store_number: u64,
    fetch: &mut FetchRecords<'_>,
    on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
) -> Result<RewriteStats, StoreError> {
    run(store, job, store_number, Some(RepairReader::new(fetch)), on_step)
}

fn run(
    store: &Store,
    job: &GcJob,
    store_number: u64,
    mut repair: Option<RepairReader<'_>>,
    on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
) -> Result<RewriteStats, StoreError> {
    let super_version = store.reader().super_version();
    if super_version.number() != store_number {
        return Ok(RewriteStats::default());
    }
    let inputs: BTreeSet<SegmentId> = job.inputs.iter().copied().collect();
    let relocation_bytes_max = store.options().gc_memory_bytes / 4;
    let sorter_bytes = store.options().gc_memory_bytes - relocation_bytes_max;
    let current = store.current_value_bytes(&super_version, &inputs);
    let reservation = store.disk_usage().disk_budget().reserve(job.copy_bytes)?;
    store.set_gc_output(job.copy_bytes);
    let mut rewriter = Rewriter {
        store,
        super_version: &super_version,
        level: job.output_level,
        split_keys: &job.split_keys,
        output: None,
        output_bytes_left: job.copy_bytes,
        output_bytes_max: store.value_segment_bytes(),
        reservation,
        replaced_at: VecDeque::new(),
        relocations: Vec::new(),
        relocation_bytes: 0,
        relocation_bytes_max,
        stats: RewriteStats::default(),
        store_replaced: false,
    };
    let mut flow = rewriter.copy_found(repair.as_mut(), on_step, |visit| {
        read_inputs(&super_version, &current, sorter_bytes, visit)
    })?;
    // Current values are left only after a read error, or if a repair could not fetch them.
    let left_bytes: u64 = store.current_value_bytes(&super_version, &inputs).values().sum();
    if flow.is_continue() && left_bytes > repair.as_ref().map_or(0, |repair| repair.missing_bytes) {
        if let Some(repair) = &mut repair {
            repair.forget_missing();
        }
        rewriter.stats.has_scanned_index = true;
        flow = rewriter.copy_found(repair.as_mut(), on_step, |visit| {
            scan_index(&super_version, &inputs, job.key_ranges.as_deref(), visit)
        })?;
    }
    // The history comes last, because it receives the index entries that clients have replaced in the
    // meantime.
    rewriter.level = LEVEL_HISTORY;
    let mut last_bucket = 0;
    while flow.is_continue()
        && let Some(bucket) = store.next_bucket_in(&super_version, &inputs, last_bucket)
    {
        flow = rewriter.copy_found(repair.as_mut(), on_step, |visit| {
            find_in_bucket(&super_version, &inputs, bucket, visit)
        })?;
        last_bucket = bucket;
    }
    let mut stats = rewriter.stats;
    if let Some(RepairReader { missing, .. }) = repair.filter(|_| flow.is_continue()) {
        if missing.count > 0 {
            flow = ControlFlow::Break(());
        }
        super_version.marks().set_missing(job.inputs[0], missing);
    }
    if flow.is_continue() {
        stats.finished = store.mark_obsolete(&super_version, inputs)?;
    }
    Ok(stats)
}

/// A running job.
struct Rewriter<'a> {
    store: &'a Store,
    super_version: &'a Arc<SuperVersion>,
    level: u8,
    /// Keys at which a new output segment starts, ascending.
    split_keys: &'a [Bytes],
    output: Option<(SegmentId, SegmentWriter)>,
    /// Upper bound of the bytes that the job still has to write.
    output_bytes_left: u64,
    /// Length at which an output is completed.
    output_bytes_max: u64,
    reservation: Reservation,
    /// For each record that is being read, as in [`Relocation`].
    replaced_at: VecDeque<Option<u64>>,
    relocations: Vec<Relocation>,
    /// Memory of `relocations`.
    relocation_bytes: u64,
    /// An output ends early at this limit, which short values or long keys can reach.
    relocation_bytes_max: u64,
    stats: RewriteStats,
    /// An installed snapshot has replaced the store.
    store_replaced: bool,
}

impl Drop for Rewriter<'_> {
    fn drop(&mut self) {
        self.store.set_gc_output(0);
    }
}

impl Rewriter<'_> {
    /// Copies and relocates the records that `search` finds. Breaks if the job must stop.
    fn copy_found(
        &mut self,
        mut repair: Option<&mut RepairReader<'_>>,
        on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
        search: impl FnOnce(&mut Visitor<'_>) -> Result<(), StoreError>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let mut records = ValueReader::local(Arc::clone(self.super_version));
        let mut flow = Ok(ControlFlow::Continue(()));
        search(&mut |found| {
            flow = match found {
                SearchEvent::Progress(bytes) => Ok(self.report_search(bytes, on_step)),
                SearchEvent::Live {
                    key,
                    entry,
                    bytes,
                    replaced_at,
                } => {
                    if let Some(repair) = &mut repair {
                        repair.push(key, entry, replaced_at);
                        if !repair.is_full() {
                            return ControlFlow::Continue(());
                        }
                        self.copy_repaired(repair, on_step)
                    } else {
                        records.push_with_record(key, entry, bytes);
                        self.replaced_at.push_back(replaced_at);
                        self.copy_ready(&mut records, on_step)
                    }
                }
            };
            *flow.as_ref().unwrap_or(&ControlFlow::Break(()))
        })?;
        let mut flow = flow?;
        if flow.is_continue() {
            records.submit();
            flow = match repair {
                Some(repair) => self.copy_repaired(repair, on_step)?,
                None => self.copy_ready(&mut records, on_step)?,
            };
        }
        self.finish_output()?;
        Ok(if self.store_replaced {
            ControlFlow::Break(())
        } else {
            flow
        })
    }

    /// Reports the progress of a search. Breaks after the install of a snapshot, because the job would keep
    /// the whole replaced store on the disk until its first output.
    fn report_search(
        &mut self,
        bytes: u64,
        on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        self.store_replaced |= self.store.reader().super_version().number() != self.super_version.number();
        if self.store_replaced {
            return ControlFlow::Break(());
        }
        on_step(GcStep::Search(bytes))
    }

    /// Copies the records that the reader returns without further input.
    fn copy_ready(
        &mut self,
        records: &mut ValueReader,
        on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        while let Some(row) = records.pop()? {
            let replaced_at = self.replaced_at.pop_front().flatten();
            if self.copy(row, replaced_at, on_step)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Copies the batch of a repair.
    fn copy_repaired(
        &mut self,
        repair: &mut RepairReader<'_>,
        on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        for RepairRow { row, replaced_at } in repair.read(self.super_version) {
            if self.copy(row, replaced_at, on_step)?.is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn copy(
        &mut self,
        row: ValueRow,
        replaced_at: Option<u64>,
        on_step: &mut dyn FnMut(GcStep) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, StoreError> {
        let ValueRow { key, entry, record } = row;
        if self.store_replaced || on_step(GcStep::Copy(entry.record_len(&key))).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        let (ValueLocation::At(from), Some(record)) = (entry.location, record) else {
            return Ok(ControlFlow::Continue(()));
        };
        if self.needs_new_output(&key) {
            self.finish_output()?;
        }
        let to = {
            let (_, writer) = self.writer()?;
            writer.append(&record)
        };
        let to = to.map_err(|e| StoreError::values(self.super_version.values().dir(), e))?;
        self.relocation_bytes += memory_in_vec::<Relocation>(key.len()) as u64;
        self.relocations.push(Relocation {
            key,
            replaced_at,
            from,
            to,
        });
        self.stats.records += 1;
        self.stats.bytes += record.len() as u64;
        let output_bytes = self.output.as_ref().map_or(0, |(_, writer)| writer.len());
        if output_bytes >= self.output_bytes_max || self.relocation_bytes >= self.relocation_bytes_max {
            self.finish_output()?;
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Whether `key` starts another run, or passes a split key.
    fn needs_new_output(&self, key: &Bytes) -> bool {
        let Some(Relocation { key: last, .. }) = self.relocations.last() else {
            return false;
        };
        let part = |key: &Bytes| self.split_keys.partition_point(|split| split <= key);
        self.level != LEVEL_HISTORY && (key <= last || part(key) != part(last))
    }

    fn writer(&mut self) -> Result<&mut (SegmentId, SegmentWriter), StoreError> {
        if self.output.is_none() {
            let id = self.store.next_value_segment();
            let dir = self.super_version.values().dir();
            let writer = SegmentWriter::create(Arc::clone(self.store.data().fs()), dir, self.level, id);
            self.output = Some((id, writer.map_err(|e| StoreError::values(dir, e))?));
        }
        Ok(self.output.as_mut().expect("created above"))
    }

    /// Completes the output segment, and relocates its keys to it.
    fn finish_output(&mut self) -> Result<(), StoreError> {
        let Some((id, writer)) = self.output.take() else {
            return Ok(());
        };
        let values_error = |e| StoreError::values(self.super_version.values().dir(), e);
        let written = writer.finish().map_err(values_error)?;
        // Before the relocation: readers must find the segment as soon as the index refers to it.
        self.super_version
            .values()
            .add(self.level, id)
            .map_err(values_error)?;
        self.output_bytes_left = self.output_bytes_left.saturating_sub(written);
        self.store.set_gc_output(self.output_bytes_left);
        self.reservation.consume(written);
        let relocations = std::mem::take(&mut self.relocations);
        self.relocation_bytes = 0;
        match self.store.relocate(self.super_version.number(), &relocations)? {
            Some(overtaken) => self.stats.overtaken += overtaken,
            None => self.store_replaced = true,
        }
        Ok(())
    }
}
