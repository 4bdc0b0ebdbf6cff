//! Finds the live records of a gc job: the index entries whose values are in its input segments.
//!
//! The cost of a scan grows with the index; the cost of lookups grows with the inputs. If the inputs are log
//! segments with few records compared with the index, the job therefore reads their keys and looks them up.
//! Value segments are sorted, so the job scans only their key ranges.

use std::collections::BTreeSet;
use std::ops::{Bound, ControlFlow};

use bytes::Bytes;
use nezha_gc::plan::{KeyRange, LEVEL_HISTORY};
use nezha_vlog::SegmentId;

use super::key_batch::KeyBatch;
use crate::history::HistoryReader;
use crate::index::{IndexEntry, ScanItem, ScanRange};
use crate::{StoreError, SuperVersion};

/// Maximum length of the keys that are looked up together, in bytes. Unit tests use a small limit to test
/// several batches.
const KEYS_BYTES_MAX: usize = if cfg!(test) { 1 << 10 } else { 32 << 20 };
/// Maximum number of batches. Each reads the inputs again, so a scan is cheaper for the remaining keys.
const BATCHES_MAX: usize = 4;
/// Maximum number of keys in one `multi_get`. It takes less than a few milliseconds, so that a pause takes
/// effect soon.
const LOOKUP_KEYS: usize = 256;
/// Number of index entries between two progress events of a scan, which also takes less than a few
/// milliseconds.
const SCAN_ENTRIES: u64 = 4096;
/// Length of an index entry without its key, for the rate limiter.
const ENTRY_BYTES: u64 = 40;
/// Bytes for the rate limiter of an entry that a scan visits. Scanned entries are much cheaper than lookups.
/// If they counted fully, a scan could use up the rate that gc needs for copying.
const SCANNED_ENTRY_BYTES: u64 = 3;

/// Event of a search for live records.
pub(crate) enum SearchEvent {
    /// The search has read this many bytes since the last event.
    Progress(u64),
    /// A live record.
    Live {
        /// The key.
        key: Bytes,
        /// Its entry, which refers to an input.
        entry: IndexEntry,
        /// For a value of the history, the revision of the change that has replaced it.
        replaced_at: Option<u64>,
    },
}

/// Calls `visit` with each index entry that refers to one of `inputs`, in key order, until it breaks.
///
/// `key_ranges` are disjoint and ascending, and contain the keys of all inputs; `None` if that is not known.
/// `lookup_cost`: see [`StoreOptions::gc_lookup_cost`](crate::StoreOptions::gc_lookup_cost).
///
/// Clients may write in the meantime. The search visits every entry that refers to an input during the whole
/// call.
pub(crate) fn find_live(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    key_ranges: Option<&[KeyRange]>,
    lookup_cost: u64,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    // A segment of the history has no current values.
    let is_history = |id: SegmentId| {
        super_version
            .values()
            .get(id)
            .is_some_and(|segment| segment.summary().level == LEVEL_HISTORY)
    };
    let live = super_version.index().live_bytes();
    let inputs: BTreeSet<SegmentId> = inputs
        .iter()
        .filter(|id| live.contains_key(id) && !is_history(**id))
        .copied()
        .collect();
    if inputs.is_empty() {
        return Ok(());
    }
    let Some(key_ranges) = key_ranges else {
        return if lookups_are_cheaper(super_version, &inputs, lookup_cost) {
            look_up_inputs(super_version, &inputs, visit)
        } else {
            scan(super_version, &inputs, ScanRange::all(), visit).map(drop)
        };
    };
    for KeyRange { first, last } in key_ranges {
        let range = ScanRange {
            start: Bound::Included(first.clone()),
            end: Bound::Included(last.clone()),
            reverse: false,
        };
        if scan(super_version, &inputs, range, visit)?.is_break() {
            break;
        }
    }
    Ok(())
}

/// Calls `visit` with each old index entry in `bucket` that refers to one of `inputs`, in the order of the
/// history, until it breaks.
pub(crate) fn find_in_bucket(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    bucket: u64,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    super_version.index().with_view(|view| {
        let mut buckets = view.state().history.buckets.iter().map(|bucket| bucket.first);
        let end = buckets.find(|first| *first > bucket).unwrap_or(u64::MAX);
        for (count, change) in (1..).zip(HistoryReader::new(view).changes(bucket..end)) {
            let change = change?;
            let progress = (count % SCAN_ENTRIES == 0)
                .then_some(SearchEvent::Progress(SCAN_ENTRIES * SCANNED_ENTRY_BYTES));
            let live = change
                .old
                .filter(|old| refers_to(old, inputs))
                .map(|entry| SearchEvent::Live {
                    // A copy: the key must not keep its whole block in memory.
                    key: Bytes::copy_from_slice(&change.key),
                    entry,
                    replaced_at: Some(change.revision),
                });
            if progress
                .into_iter()
                .chain(live)
                .try_for_each(&mut *visit)
                .is_break()
            {
                break;
            }
        }
        Ok(())
    })?
}

/// Returns whether looking up each record of `inputs` is cheaper than a scan of the index.
fn lookups_are_cheaper(super_version: &SuperVersion, inputs: &BTreeSet<SegmentId>, lookup_cost: u64) -> bool {
    let segments = super_version.log().segments().into_iter();
    let records: u64 = segments
        .filter(|segment| inputs.contains(&segment.id))
        .map(|segment| u64::from(segment.record_count))
        .sum();
    let keys = super_version.index().state().keys;
    let records_max = keys.checked_div(lookup_cost).unwrap_or(u64::MAX);
    records <= records_max && inputs.iter().all(|id| id.is_log())
}

/// Looks up the keys of all records in `inputs`, which are log segments.
fn look_up_inputs(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<(), StoreError> {
    let mut start = Bytes::new();
    for _ in 0..BATCHES_MAX {
        let mut keys = KeyBatch::new(start.clone(), KEYS_BYTES_MAX);
        match read_keys(super_version, inputs, &mut keys, visit) {
            Ok(ControlFlow::Continue(())) => {}
            Ok(ControlFlow::Break(())) => return Ok(()),
            Err(error) => {
                // The corrupt record may be garbage, which a scan does not read.
                tracing::warn!(%error, "cannot read the keys of a log segment, gc scans the index instead");
                break;
            }
        }
        let flow = look_up(super_version, inputs, &keys, visit)?;
        match keys.end() {
            Some(end) if flow.is_continue() => start = end,
            _ => return Ok(()),
        }
    }
    let rest = ScanRange {
        start: Bound::Included(start),
        ..ScanRange::all()
    };
    scan(super_version, inputs, rest, visit).map(drop)
}

fn read_keys(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    keys: &mut KeyBatch,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, nezha_vlog::Error> {
    for &input in inputs {
        let mut groups = super_version.log().segment_keys(input)?;
        while let Some(group) = groups.next_group()? {
            for key in &group.keys {
                keys.push(key);
            }
            if visit(SearchEvent::Progress(group.bytes_read)).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
    }
    keys.sort();
    Ok(ControlFlow::Continue(()))
}

fn look_up(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    keys: &KeyBatch,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, StoreError> {
    let mut keys = keys.keys().map(Bytes::copy_from_slice);
    loop {
        let keys: Vec<Bytes> = keys.by_ref().take(LOOKUP_KEYS).collect();
        if keys.is_empty() {
            return Ok(ControlFlow::Continue(()));
        }
        let entries = super_version.index().multi_get(&keys)?;
        let bytes = keys.iter().map(|key| key.len() as u64 + ENTRY_BYTES).sum();
        let live = keys.into_iter().zip(entries).filter_map(|(key, entry)| {
            let entry = entry.filter(|entry| refers_to(entry, inputs))?;
            Some(SearchEvent::Live {
                key,
                entry,
                replaced_at: None,
            })
        });
        if std::iter::once(SearchEvent::Progress(bytes))
            .chain(live)
            .try_for_each(&mut *visit)
            .is_break()
        {
            return Ok(ControlFlow::Break(()));
        }
    }
}

/// Calls `visit` with each index entry in `range` that refers to one of `inputs`, until it breaks.
fn scan(
    super_version: &SuperVersion,
    inputs: &BTreeSet<SegmentId>,
    range: ScanRange,
    visit: &mut dyn FnMut(SearchEvent) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, StoreError> {
    let mut entries = 0;
    let mut flow = ControlFlow::Continue(());
    let mut visit_item = |item| {
        let ScanItem::Row { key, entry } = item else {
            return ControlFlow::Continue(());
        };
        entries += 1;
        if entries % SCAN_ENTRIES == 0 {
            flow = visit(SearchEvent::Progress(SCAN_ENTRIES * SCANNED_ENTRY_BYTES));
        }
        if flow.is_continue() && refers_to(&entry, inputs) {
            flow = visit(SearchEvent::Live {
                key,
                entry,
                replaced_at: None,
            });
        }
        flow
    };
    super_version.index().scan(&range, &mut visit_item)?;
    Ok(flow)
}

fn refers_to(entry: &IndexEntry, inputs: &BTreeSet<SegmentId>) -> bool {
    entry.segment().is_some_and(|segment| inputs.contains(&segment))
}
