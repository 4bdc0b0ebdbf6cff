//! Clears the marks of corrupt files whose cause is gone.
//!
//! A quarantined segment is cleared when all its live records can be read, for example after clients have
//! overwritten the corrupt ones and the history has dropped them. Gc can then collect it. A log segment in
//! which Raft has found corruption must also be purged. Any other file is cleared when it no longer exists.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use nezha_vlog::SegmentId;
use nezha_vlog::format::segment_path;
use tokio::time::Instant;

use super::live_entries::{SearchEvent, find_in_bucket, scan};
use crate::index::ScanRange;
use crate::{CorruptFile, Store, StoreError, SuperVersion};

/// A check scans the whole index. The pause after it is this many times as long.
const PAUSE_FACTOR: u32 = 20;

/// Live bytes of a segment, and whether its file exists. A corrupt segment is checked again only after one of
/// them has changed.
type SegmentState = (Option<u64>, bool);

/// Checks the corrupt files of a store again.
#[derive(Default)]
pub struct Recheck {
    checked: BTreeMap<SegmentId, SegmentState>,
    paused_until: Option<Instant>,
}

impl Recheck {
    /// Clears the marks whose cause is gone. Blocking: may scan the index, and read the live records of
    /// quarantined segments.
    pub fn run(&mut self, store: &Store) -> Result<(), StoreError> {
        let (marks, started) = (store.marks(), Instant::now());
        marks.save();
        let files = marks.corrupt_files();
        if files.is_empty() || self.paused_until.is_some_and(|until| started < until) {
            return Ok(());
        }
        let super_version = store.super_version();
        let live = super_version.index().live_bytes();
        let state = |id| (live.get(&id).copied(), super_version.segment_bytes(id).is_some());
        let segments = files.iter().filter_map(|corrupt| segment_of(store, corrupt));
        let states: BTreeMap<_, _> = segments.map(|id| (id, state(id))).collect();
        let has_changed = |id: &SegmentId| self.checked.get(id) != states.get(id);
        let changed = states.keys().copied().filter(has_changed).collect();
        let intact = intact_segments(store, &super_version, changed);
        self.paused_until = Some(Instant::now() + started.elapsed() * PAUSE_FACTOR);
        self.checked = states;
        let intact = intact?;
        self.checked.retain(|id, _| !intact.contains(id));
        for corrupt in files {
            let is_gone = match segment_of(store, &corrupt) {
                Some(id) => intact.contains(&id),
                None => matches!(store.data().fs().exists(&corrupt.file), Ok(false)),
            };
            if is_gone {
                marks.clear(&corrupt);
            }
        }
        Ok(())
    }
}

/// Returns the segment whose live records decide about a mark.
fn segment_of(store: &Store, corrupt: &CorruptFile) -> Option<SegmentId> {
    corrupt.segment().or_else(|| {
        let (log_dir, purged) = (store.data().log_dir(), store.log().purged()?.index);
        let mut segments = store.log().segments().into_iter();
        let segment = segments.find(|segment| segment_path(&log_dir, segment.id) == corrupt.file)?;
        (segment.last <= Some(purged)).then_some(segment.id)
    })
}

/// Returns those of `segments` of which gc can read all that it needs.
fn intact_segments(
    store: &Store,
    super_version: &SuperVersion,
    segments: BTreeSet<SegmentId>,
) -> Result<BTreeSet<SegmentId>, StoreError> {
    let mut intact = segments.clone();
    intact.retain(|id| {
        let segment = super_version.values().get(*id);
        segment.is_none_or(|segment| super_version.key_range(&segment).is_ok())
    });
    if intact.is_empty() {
        return Ok(intact);
    }
    let mut verify = |event| {
        if let SearchEvent::Live { key, entry, .. } = event
            && let Some(segment) = entry.segment().filter(|segment| intact.contains(segment))
            && super_version.read_record(&entry, &key).is_err()
        {
            intact.remove(&segment);
        }
        if intact.is_empty() {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    // The history comes last, because it receives the index entries that clients have replaced in the
    // meantime.
    if scan(super_version, &segments, ScanRange::all(), &mut verify)?.is_continue() {
        let mut last_bucket = 0;
        while let Some(bucket) = store.next_bucket_in(super_version, &segments, last_bucket) {
            find_in_bucket(super_version, &segments, bucket, &mut verify)?;
            last_bucket = bucket;
        }
    }
    Ok(intact)
}
