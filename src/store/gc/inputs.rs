//! Finds the live values in a GC job's inputs, reading each input once, in file order.
//!
//! The job sorts the records and looks their keys up in order, so its cost depends on the size of its inputs
//! rather than that of the index. After a read error, it skips the rest of that input, and
//! [`scan_index`](super::live_entries::scan_index) finds the skipped values instead.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nezha_gc::ValueSegment;
use nezha_gc::plan::{GcJob, GcReason, LEVEL_RUNS};
use nezha_gc::sort::{Run, Sorter, SpillWriter};
use nezha_vlog::{GroupRecords, SegmentId, SegmentRecord, record_len};

use super::live_entries::{SearchEvent, Visitor};
use crate::index::{IndexEntry, ValueLocation};
use crate::{Store, StoreError, SuperVersion};

/// Most records in one batch, so that a pause takes effect soon.
const BATCH_RECORDS: usize = 256;
/// A batch ends with the record that reaches this length, in bytes.
const BATCH_BYTES: u64 = 1 << 20;

/// How a job handles the records that exceed the memory of its sorter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OverflowPolicy {
    /// Copy the live records at once, as a separate run. This needs no extra writes or space.
    SeparateRun,
    /// Spill all records. This needs no extra lookups.
    SpillAll,
    /// Spill only the live records, because the garbage would take too much space.
    SpillLive,
}

impl OverflowPolicy {
    fn of(job: &GcJob, current_bytes: u64) -> OverflowPolicy {
        let may_write_several_runs = job.output_level == LEVEL_RUNS
            && matches!(
                job.reason,
                GcReason::Garbage | GcReason::SpaceBound | GcReason::Repair
            );
        if may_write_several_runs {
            OverflowPolicy::SeparateRun
        } else if current_bytes >= job.input_bytes / 4 * 3 {
            OverflowPolicy::SpillAll
        } else {
            OverflowPolicy::SpillLive
        }
    }
}

/// Returns the most disk space that [`read_inputs`] takes for spill files with these arguments, in bytes.
pub(super) fn spill_bytes(job: &GcJob, inputs: &BTreeMap<SegmentId, u64>, memory_bytes: u64) -> u64 {
    // A single value segment is sorted already.
    if inputs.len() == 1 && !inputs.keys().any(|id| id.is_log()) {
        return 0;
    }
    let current_bytes = inputs.values().sum();
    match OverflowPolicy::of(job, current_bytes) {
        OverflowPolicy::SpillAll if job.input_bytes > memory_bytes / 2 => job.input_bytes,
        OverflowPolicy::SpillAll | OverflowPolicy::SeparateRun => 0,
        OverflowPolicy::SpillLive => current_bytes,
    }
}

/// Calls `visit` with each current value in the readable parts of `inputs`, until it breaks. The values form
/// one sorted run, or several with [`OverflowPolicy::SeparateRun`].
///
/// `inputs` is the result of [`Store::current_value_bytes`]. Clients may write in the meantime.
/// Errors: those of the index and of the spill files. Blocking.
pub(super) fn read_inputs(
    store: &Store,
    super_version: &SuperVersion,
    job: &GcJob,
    inputs: &BTreeMap<SegmentId, u64>,
    memory_bytes: u64,
    visit: &mut Visitor<'_>,
) -> Result<(), StoreError> {
    let sorted_inputs = Vec::from_iter(inputs.keys().filter_map(|id| super_version.values().get(*id)));
    let mut sorter = Sorter::new(memory_bytes);
    let search = Search {
        store,
        super_version,
        policy: OverflowPolicy::of(job, inputs.values().sum()),
    };

    let log_inputs = inputs.keys().filter(|id| id.is_log());
    for group in log_inputs.flat_map(|id| log_groups(super_version, *id)) {
        if visit(SearchEvent::Progress(group.bytes)).is_break() {
            return Ok(());
        }
        for record in group.records {
            if let Some(run) = sorter.push(record)
                && search.handle_overflow(&mut sorter, run, visit)?.is_break()
            {
                return Ok(());
            }
        }
    }
    for segments in disjoint_runs(&sorted_inputs) {
        sorter.add_run(Box::new(segments.into_iter().flat_map(sorted_records).map(Ok)));
    }

    while let Some(run) = sorter.take_overflow().map_err(|e| search.error(e))? {
        if search.handle_overflow(&mut sorter, run, visit)?.is_break() {
            return Ok(());
        }
    }
    let run = sorter.finish().map_err(|e| search.error(e))?;
    search.visit_live(run, visit).map(drop)
}

/// A search for the live records in the runs of a sorter.
struct Search<'a> {
    store: &'a Store,
    super_version: &'a SuperVersion,
    policy: OverflowPolicy,
}

impl Search<'_> {
    /// Passes an overflow run to `visit`, or spills it and returns it to `sorter`.
    fn handle_overflow(
        &self,
        sorter: &mut Sorter<'_>,
        mut run: Run<'_>,
        visit: &mut Visitor<'_>,
    ) -> Result<ControlFlow<()>, StoreError> {
        if self.policy == OverflowPolicy::SeparateRun {
            return self.visit_live(run, visit);
        }
        let fs = Arc::clone(self.store.data().fs());
        let mut writer = SpillWriter::new(fs, self.super_version.values().dir());
        while let Some(mut batch) = self.next_batch(&mut run)? {
            let bytes = unreported_bytes(&batch);
            if self.policy == OverflowPolicy::SpillLive {
                batch = self
                    .look_up(batch)?
                    .into_iter()
                    .map(|(record, _)| record)
                    .collect();
            }
            for record in &batch {
                writer.append(record).map_err(|e| self.error(e))?;
            }
            // The final merge reports the spilled records.
            if visit(SearchEvent::Progress(bytes - unreported_bytes(&batch))).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        sorter.add_run(writer.finish().map_err(|e| self.error(e))?);
        Ok(ControlFlow::Continue(()))
    }

    /// Calls `visit` with each live record of `run`, until it breaks.
    fn visit_live(&self, mut run: Run<'_>, visit: &mut Visitor<'_>) -> Result<ControlFlow<()>, StoreError> {
        while let Some(batch) = self.next_batch(&mut run)? {
            if visit(SearchEvent::Progress(unreported_bytes(&batch))).is_break() {
                return Ok(ControlFlow::Break(()));
            }
            for (SegmentRecord { key, bytes, .. }, entry) in self.look_up(batch)? {
                let live = SearchEvent::Live {
                    key,
                    entry,
                    bytes,
                    replaced_at: None,
                };
                if visit(live).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns the records of a sorted batch to which the index points, with their index entries.
    fn look_up(&self, batch: Vec<SegmentRecord>) -> Result<Vec<(SegmentRecord, IndexEntry)>, StoreError> {
        let mut keys: Vec<Bytes> = batch.iter().map(|record| record.key.clone()).collect();
        keys.dedup();
        let mut entries = self.super_version.index().multi_get(&keys)?;
        let live = batch.into_iter().filter_map(|record| {
            let entry = &mut entries[keys.partition_point(|key| *key < record.key)];
            let entry = entry.take_if(|entry| entry.location == ValueLocation::At(record.at))?;
            Some((record, entry))
        });
        Ok(live.collect())
    }

    /// Returns the next records of `run`; `None` at its end.
    fn next_batch(&self, run: &mut Run<'_>) -> Result<Option<Vec<SegmentRecord>>, StoreError> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while batch.len() < BATCH_RECORDS
            && bytes < BATCH_BYTES
            && let Some(record) = run.next().transpose().map_err(|e| self.error(e))?
        {
            bytes += len_in_file(&record);
            batch.push(record);
        }
        Ok((!batch.is_empty()).then_some(batch))
    }

    fn error(&self, error: nezha_gc::Error) -> StoreError {
        StoreError::values(self.super_version.values().dir(), error)
    }
}

/// Returns the length of the records from value segments. The job has counted those of the log as progress
/// when it read them.
fn unreported_bytes(batch: &[SegmentRecord]) -> u64 {
    let records = batch.iter().filter(|record| !record.at.segment.is_log());
    records.map(len_in_file).sum()
}

fn len_in_file(record: &SegmentRecord) -> u64 {
    record_len(record.key.len(), record.at.stored_len as usize)
}

/// Arranges sorted segments in as few runs as possible. The segments of a run ascend, and do not overlap.
fn disjoint_runs(segments: &[Arc<ValueSegment>]) -> Vec<Vec<&ValueSegment>> {
    let mut by_first_key = Vec::from_iter(segments.iter().filter_map(|segment| {
        let keys = ok_or_warn(segment.key_range())?;
        Some((keys, segment.as_ref()))
    }));
    by_first_key.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut runs: Vec<(Bytes, Vec<&ValueSegment>)> = Vec::new();
    for ((first, last), segment) in by_first_key {
        match runs.iter_mut().find(|(end, _)| *end < first) {
            Some((end, run)) => {
                *end = last;
                run.push(segment);
            }
            None => runs.push((last, vec![segment])),
        }
    }
    runs.into_iter().map(|(_, run)| run).collect()
}

fn log_groups(super_version: &SuperVersion, id: SegmentId) -> impl Iterator<Item = GroupRecords> {
    let mut reader = ok_or_warn(super_version.log().segment_records(id));
    std::iter::from_fn(move || ok_or_warn(reader.as_mut()?.next_group())?)
}

fn sorted_records(segment: &ValueSegment) -> impl Iterator<Item = SegmentRecord> {
    segment.records().map_while(ok_or_warn)
}

/// Logs an error instead of failing the job, because the unreadable bytes may be garbage.
fn ok_or_warn<T>(read: Result<T, impl Display>) -> Option<T> {
    read.inspect_err(
        |error| tracing::warn!(%error, "gc cannot read an input in order, using the index instead"),
    )
    .ok()
}
