//! Repairs a corrupt segment: plans the job, reads the records, and clears the segment's mark afterwards.
//!
//! A repair is an ordinary GC job, except that it fetches the corrupt live records from other members. It is
//! therefore just as crash-safe (I6), and gets rid of corrupt garbage, headers and tables along the way. If
//! no member can supply a record, the job still relocates all the others, and the segment stays marked.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use nezha_gc::plan::{GcJob, GcReason, LEVEL_HISTORY, LEVEL_LOG};
use nezha_vlog::{SegmentId, StoredValue};

use crate::index::IndexEntry;
use crate::marks::MissingValues;
use crate::read::super_version::REMOTE_RECORDS_MAX;
use crate::{Store, SuperVersion, ValueReader, ValueRow};

/// A batch ends with the record that reaches this length, in bytes.
const BATCH_BYTES: u64 = 4 << 20;

/// Response of the other members to the request for a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fetched {
    /// The verified record.
    Record(Bytes),
    /// All voters have responded, and none has an intact copy.
    Lost,
    /// A voter has not responded, and no other member has an intact copy.
    Unavailable,
}

/// Requests the records of index entries from the other members, and returns one result for each. Blocking.
pub type FetchRecords<'a> = dyn FnMut(Vec<(Bytes, IndexEntry)>) -> Vec<Fetched> + 'a;

/// Clears the marks of files that are obsolete or deleted. Returns the segments that need a repair. Blocking.
pub fn update_marks(store: &Store) -> BTreeSet<SegmentId> {
    let super_version = store.reader().super_version();
    let marks = super_version.marks();
    marks.save();
    let mut segments = BTreeSet::new();
    for corrupt in marks.corrupt_files() {
        match corrupt.segment() {
            Some(id) if is_in_use(store, &super_version, id) => _ = segments.insert(id),
            None if !matches!(store.data().fs().exists(&corrupt.file), Ok(false)) => {}
            _ => marks.clear(&corrupt),
        }
    }
    segments
}

/// Whether a segment is neither obsolete nor deleted.
pub(super) fn is_in_use(store: &Store, super_version: &SuperVersion, id: SegmentId) -> bool {
    !store.obsolete_files().segments().contains(&id)
        && (super_version.segment_bytes(id).is_some() || super_version.index().live_bytes().contains_key(&id))
}

/// Returns the job that repairs a segment; `None` while apply may still add references to it. Blocking.
pub fn plan_repair(super_version: &SuperVersion, id: SegmentId) -> Option<GcJob> {
    let log = super_version.log();
    let index = super_version.index();
    if let Some(segment) = log.segment(id) {
        // The last entries of the segment may have been truncated.
        let last = segment.last.min(log.last_log_id().map(|last| last.index));
        if !segment.sealed || last > index.state().applied.map(|applied| applied.index) {
            return None;
        }
    }
    let sorted = super_version.values().get(id);
    let sorted = sorted.filter(|segment| segment.summary().level != LEVEL_HISTORY);
    let keys = sorted
        .as_ref()
        .and_then(|segment| super_version.key_range(segment).ok());
    let input_bytes = super_version.segment_bytes(id).unwrap_or(0);
    let copy_bytes = index.live_bytes().get(&id).copied().unwrap_or(0);
    Some(GcJob {
        reason: GcReason::Repair,
        inputs: vec![id],
        output_level: sorted.map_or(LEVEL_LOG + 1, |segment| segment.summary().level),
        key_ranges: keys.map(|keys| vec![keys]),
        split_keys: Vec::new(),
        input_bytes,
        copy_bytes,
        freed_bytes: input_bytes.saturating_sub(copy_bytes),
    })
}

/// A live record that a repair copies.
pub(super) struct RepairRow {
    pub(super) row: ValueRow,
    /// For a value of the history, the revision of the change that has replaced it.
    pub(super) replaced_at: Option<u64>,
}

/// Reads the live records of a corrupt segment in batches: from this member, or else from the others.
pub(super) struct RepairReader<'a> {
    fetch: &'a mut FetchRecords<'a>,
    /// Rows without their records.
    batch: Vec<RepairRow>,
    batch_bytes: u64,
    pub(super) missing: MissingValues,
    /// Length of the missing records.
    pub(super) missing_bytes: u64,
}

impl<'a> RepairReader<'a> {
    pub(super) fn new(fetch: &'a mut FetchRecords<'a>) -> Self {
        Self {
            fetch,
            batch: Vec::new(),
            batch_bytes: 0,
            missing: MissingValues::default(),
            missing_bytes: 0,
        }
    }

    /// Forgets the missing records before a search that finds them again.
    pub(super) fn forget_missing(&mut self) {
        self.missing = MissingValues::default();
        self.missing_bytes = 0;
    }

    /// Adds a live record to the batch.
    pub(super) fn push(&mut self, key: Bytes, entry: IndexEntry, replaced_at: Option<u64>) {
        self.batch_bytes += entry.record_len(&key);
        let record = None;
        let row = ValueRow { key, entry, record };
        self.batch.push(RepairRow { row, replaced_at });
    }

    pub(super) fn is_full(&self) -> bool {
        self.batch.len() >= REMOTE_RECORDS_MAX || self.batch_bytes >= BATCH_BYTES
    }

    /// Returns the rows of the batch in their order, without the missing ones. Blocking.
    pub(super) fn read(&mut self, super_version: &Arc<SuperVersion>) -> Vec<RepairRow> {
        let mut rows = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let mut local = ValueReader::local(Arc::clone(super_version));
        for RepairRow { row, .. } in &rows {
            local.push(row.key.clone(), row.entry.clone());
        }
        local.submit();
        let mut wanted = Vec::new();
        for RepairRow { row, .. } in &mut rows {
            // Reading the value too finds records that cannot be decompressed.
            match local.pop_value() {
                Ok(Some((read, _))) => *row = read,
                // Also after an I/O error, which a bad sector causes.
                _ => wanted.push((row.key.clone(), row.entry.clone())),
            }
        }
        let unread = rows.iter_mut().filter(|live| live.row.record.is_none());
        for (RepairRow { row, replaced_at }, fetched) in unread.zip((self.fetch)(wanted)) {
            let is_unavailable = fetched == Fetched::Unavailable;
            let copy = match fetched {
                Fetched::Record(record) => Some(record),
                // The entry cache may have the last intact copy.
                _ => super_version.record_for_repair(&row.entry, &row.key).ok(),
            };
            // A copy that cannot be decompressed would repair nothing.
            row.record = copy.filter(|record| StoredValue::of_verified(record).into_original().is_ok());
            if row.record.is_none() {
                self.missing_bytes += row.entry.record_len(&row.key);
                self.missing.add(&row.key, *replaced_at, is_unavailable);
            }
        }
        rows.retain(|live| live.row.record.is_some());
        rows
    }
}
