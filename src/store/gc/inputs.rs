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
use nezha_gc::sort::{Run, Sorter, merge};
use nezha_vlog::{GroupRecords, SegmentId, SegmentRecord, record_len};

use super::live_entries::{SearchEvent, Visitor};
use crate::index::{IndexEntry, ValueLocation};
use crate::{StoreError, SuperVersion};

/// Most records in one batch, so that a pause takes effect soon.
const BATCH_RECORDS: usize = 256;
/// A batch ends with the record that reaches this length, in bytes.
const BATCH_BYTES: u64 = 1 << 20;

/// Calls `visit` with each current value in the readable parts of `inputs`, until it breaks. The values form
/// as few sorted runs as `memory_bytes` allows.
///
/// `inputs` is the result of [`Store::current_value_bytes`](crate::Store::current_value_bytes). Clients may
/// write in the meantime. Errors: those of the index. Blocking.
pub(super) fn read_inputs(
    super_version: &SuperVersion,
    inputs: &BTreeMap<SegmentId, u64>,
    memory_bytes: u64,
    visit: &mut Visitor<'_>,
) -> Result<(), StoreError> {
    let mut sorter = Sorter::new(memory_bytes);
    let log_inputs = inputs.keys().filter(|id| id.is_log());
    for group in log_inputs.flat_map(|id| log_groups(super_version, *id)) {
        if visit(SearchEvent::Progress(group.bytes)).is_break() {
            return Ok(());
        }
        for run in group.records.into_iter().filter_map(|record| sorter.push(record)) {
            if visit_live(super_version, run, visit)?.is_break() {
                return Ok(());
            }
        }
    }

    let sorted_inputs = Vec::from_iter(inputs.keys().filter_map(|id| super_version.values().get(*id)));
    let runs = disjoint_runs(&sorted_inputs).into_iter();
    let runs = runs.map(|segments| Box::new(segments.into_iter().flat_map(sorted_records)) as Run<'_>);
    for run in std::iter::once::<Run<'_>>(sorter.take_run()).chain(merge(runs.collect(), memory_bytes)) {
        if visit_live(super_version, run, visit)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Calls `visit` with each live record of `run`, until it breaks.
fn visit_live(
    super_version: &SuperVersion,
    mut run: Run<'_>,
    visit: &mut Visitor<'_>,
) -> Result<ControlFlow<()>, StoreError> {
    while let Some(batch) = next_batch(&mut run) {
        if visit(SearchEvent::Progress(unreported_bytes(&batch))).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        for (SegmentRecord { key, bytes, .. }, entry) in look_up(super_version, batch)? {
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
fn look_up(
    super_version: &SuperVersion,
    batch: Vec<SegmentRecord>,
) -> Result<Vec<(SegmentRecord, IndexEntry)>, StoreError> {
    let mut keys: Vec<Bytes> = batch.iter().map(|record| record.key.clone()).collect();
    keys.dedup();
    let mut entries = super_version.index().multi_get(&keys)?;
    let live = batch.into_iter().filter_map(|record| {
        let entry = &mut entries[keys.partition_point(|key| *key < record.key)];
        let entry = entry.take_if(|entry| entry.location == ValueLocation::At(record.at))?;
        Some((record, entry))
    });
    Ok(live.collect())
}

/// Returns the next records of `run`; `None` at its end.
fn next_batch(run: &mut Run<'_>) -> Option<Vec<SegmentRecord>> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while batch.len() < BATCH_RECORDS
        && bytes < BATCH_BYTES
        && let Some(record) = run.next()
    {
        bytes += len_in_file(&record);
        batch.push(record);
    }
    (!batch.is_empty()).then_some(batch)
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
