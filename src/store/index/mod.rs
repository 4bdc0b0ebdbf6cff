//! The index, which maps each key to the location of its value.
//!
//! It also holds everything that must stay consistent with the keys: the applied log id, the membership, each
//! segment's live bytes, counts, and the system table (`store/system/`).
//!
//! Two engines implement [`Index`]: [`RocksIndex`] in the node, and [`MapIndex`] in tests and simulations.
//! `store/apply/` executes commands for both. Neither has a write-ahead log, because a restart replays the
//! Raft log instead. For that to work, an engine must contain an exact prefix of its commits after a crash
//! (I3, I8).

pub(crate) mod consistency;
mod discarded;
mod engine;
pub mod feature_level;
mod format;
mod history_clock;
mod history_shrinkage;
mod history_state;
mod live_bytes;
mod map;
mod nonblocking;
mod packed_list;
mod rocks;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow, RangeBounds};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nezha_api::codec::field_len;
use nezha_api::etcd::KeyValue;
use nezha_api::v1::KeyMetadata;
use nezha_vlog::{LogId, NONBLOCKING_BYTES_MAX, SegmentId, ValueRef, record_len, verify_record};
use prost::Message;

use super::index::feature_level::UnsupportedLevel;

pub(crate) use discarded::DiscardedIndex;
pub use engine::{Engine, MapEngine, RocksEngine};
pub(super) use format::encode_varint;
pub use format::{decode_entry, put_entry};
pub(crate) use format::{pack_entry, unpack_entry};
pub use history_shrinkage::SHRINKAGE_INTERVAL;
pub use history_state::{Bucket, BucketSegment, HistoryState, HistoryWrites};
pub use map::MapIndex;
pub(crate) use nonblocking::MemoryOnly;
pub(crate) use packed_list::unpack_number;
pub use packed_list::{Pack, PackedList};
pub(crate) use rocks::STAGED_FILE;
pub use rocks::{RocksIndex, RocksOptions, block_cache, memory_only_reads};

/// Maximum key size in bytes.
pub const KEY_BYTES_MAX: u64 = 8 << 10;
/// Size of the largest uncompressed value that an async worker reads, in bytes.
const WORKER_VALUE_BYTES_MAX: usize = 1 << 20;

/// First id of a value segment. The high bit distinguishes value segments from log segments.
pub const FIRST_VALUE_SEGMENT: u64 = (1 << 63) | 1;

/// Exclusive upper bound of all keys of the system table, whose first byte is the id of a table.
pub const SYSTEM_END: &[u8] = &[u8::MAX];

/// Receives the key and the value of a row of the system table.
pub type RowVisitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// Location of a live value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ValueLocation {
    /// In a record of a log segment or of a value segment.
    At(ValueRef),
    /// Inline in the index entry (values up to `inline_value_max`, unless they are compressed).
    Inline(Bytes),
}

/// Index entry of a live key. Revisions, version and lease have the same meaning as in etcd.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexEntry {
    /// The value itself if it is inline, or else the pointer to its record.
    pub location: ValueLocation,
    /// Revision at which the key was created.
    pub create_revision: u64,
    /// Revision of the last write.
    pub mod_revision: u64,
    /// Number of writes since the key was created, including that one.
    pub version: u64,
    /// Lease of the key; 0: none.
    pub lease: i64,
    /// When the key expires, in milliseconds since 1970; 0: never. A key with a lease has no deadline.
    pub deadline_ms: u64,
    /// Raft log index of the last write, which the value record contains.
    pub log_index: u64,
}

impl IndexEntry {
    /// Returns the length of the value as clients see it, in bytes.
    pub fn original_len(&self) -> usize {
        match &self.location {
            ValueLocation::At(at) => at.original_len as usize,
            ValueLocation::Inline(value) => value.len(),
        }
    }

    /// Returns the length of the value on disk, in bytes.
    pub fn stored_len(&self) -> usize {
        match &self.location {
            ValueLocation::At(at) => at.stored_len as usize,
            ValueLocation::Inline(value) => value.len(),
        }
    }

    /// Returns the stored length of the value record in bytes, headers included. Inline values count the
    /// same, so that the result does not depend on `inline_value_max`.
    pub fn record_len(&self, key: &[u8]) -> u64 {
        record_len(key.len(), self.stored_len())
    }

    fn is_compressed(&self) -> bool {
        matches!(self.location, ValueLocation::At(at) if at.is_compressed())
    }

    /// Returns the memory that reading the value takes, in bytes. A compressed one exists in both forms.
    pub fn read_bytes(&self) -> u64 {
        let stored_len = if self.is_compressed() {
            self.stored_len()
        } else {
            0
        };
        (self.original_len() + stored_len) as u64
    }

    /// Whether reading the value would take too long for an async worker, even from memory.
    pub(crate) fn is_slow_to_read(&self) -> bool {
        let len = self.original_len();
        len > WORKER_VALUE_BYTES_MAX || self.is_compressed() && len > NONBLOCKING_BYTES_MAX
    }

    /// Whether `record` is an intact copy of the record that this entry of `key` points to.
    pub fn is_record(&self, key: &[u8], record: &Bytes) -> bool {
        match self.location {
            ValueLocation::At(at) => verify_record(record, at, key, self.log_index).is_ok(),
            ValueLocation::Inline(_) => false,
        }
    }

    /// Returns the segment that contains the value; `None` if it is inline.
    pub fn segment(&self) -> Option<SegmentId> {
        match &self.location {
            ValueLocation::At(at) => Some(at.segment),
            ValueLocation::Inline(_) => None,
        }
    }

    /// Returns the message for clients.
    pub fn key_value(&self, key: Bytes, value: Bytes) -> KeyValue {
        KeyValue {
            key,
            create_revision: self.create_revision.cast_signed(),
            mod_revision: self.mod_revision.cast_signed(),
            version: self.version.cast_signed(),
            value,
            lease: self.lease,
        }
    }

    /// Returns the metadata for clients of `nezha.v1`.
    pub fn key_metadata(&self) -> KeyMetadata {
        KeyMetadata {
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
            value_bytes: Some(self.original_len() as u64),
            deadline_ms: self.deadline_ms,
        }
    }

    /// Returns the encoded size of [`IndexEntry::key_value`] with a value of `value_len` bytes.
    pub fn key_value_len(&self, key: &Bytes, value_len: usize) -> usize {
        let value_field_len = if value_len == 0 { 0 } else { field_len(value_len) };
        self.key_value(key.clone(), Bytes::new()).encoded_len() + value_field_len
    }

    /// Returns the metadata of the entry.
    pub fn meta(&self) -> IndexEntryMeta {
        IndexEntryMeta {
            create_revision: self.create_revision,
            mod_revision: self.mod_revision,
            version: self.version,
            lease: self.lease,
            deadline_ms: self.deadline_ms,
            original_len: self.original_len(),
            stored_len: self.stored_len(),
            segment: self.segment(),
        }
    }
}

/// Metadata of an index entry without its value. A write needs only this of the old entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IndexEntryMeta {
    /// As in [`IndexEntry`].
    pub create_revision: u64,
    /// As in [`IndexEntry`].
    pub mod_revision: u64,
    /// As in [`IndexEntry`].
    pub version: u64,
    /// As in [`IndexEntry`].
    pub lease: i64,
    /// As in [`IndexEntry`].
    pub deadline_ms: u64,
    /// As in [`IndexEntry`].
    pub original_len: usize,
    /// As in [`IndexEntry`].
    pub stored_len: usize,
    /// The segment that contains the value; `None` if it is inline.
    pub segment: Option<SegmentId>,
}

/// State that is committed atomically with the index entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedState {
    /// Last applied log id.
    pub applied: Option<LogId>,
    /// Revision of the store: 1 in an empty one, and one more for each log entry that changed keys.
    /// The log index cannot serve as the revision, because etcd's clients expect revisions without gaps.
    pub revision: u64,
    /// Id of the log entry that has set `membership`.
    pub membership_log_id: Option<LogId>,
    /// Encoded membership, as in the log; empty before the first one.
    pub membership: Bytes,
    /// Last log id of the snapshot from which the index was installed, if any. While it equals `applied`, the
    /// log may end before `applied` (I3).
    pub installed_at: Option<LogId>,
    /// Highest node id ever seen in a membership. Node ids are never reused.
    pub max_node_id: u64,
    /// Number of live keys.
    pub keys: u64,
    /// Sum of the stored record lengths of all live keys in bytes, inline values included. It is the same on
    /// every replica.
    pub live_bytes: u64,
    /// How much larger `live_bytes` would be without compression.
    pub saved_bytes: u64,
    /// Id of the next value segment. Ids are never reused.
    pub next_value_segment: u64,
    /// Feature level of the cluster: the leader proposes no entries that need a higher one. It never
    /// decreases.
    pub feature_level: u32,
    /// Which past revisions the index keeps.
    pub history: HistoryState,
    /// The member has given up its keys, leases and history to make room for a snapshot (I19).
    pub is_discarded: bool,
}

impl Default for AppliedState {
    fn default() -> Self {
        AppliedState {
            applied: None,
            revision: 1,
            membership_log_id: None,
            membership: Bytes::new(),
            installed_at: None,
            max_node_id: 0,
            keys: 0,
            live_bytes: 0,
            saved_bytes: 0,
            next_value_segment: FIRST_VALUE_SEGMENT,
            feature_level: feature_level::FIRST,
            history: HistoryState::default(),
            is_discarded: false,
        }
    }
}

impl AppliedState {
    /// Returns the size of the data as clients wrote it: `live_bytes` before compression.
    pub fn original_bytes(&self) -> u64 {
        self.live_bytes + self.saved_bytes
    }

    /// Returns the oldest revision that can be read; 0 if no revision was ever compacted.
    pub fn compacted(&self) -> u64 {
        if self.history.is_on() {
            self.history.compacted
        } else {
            self.revision
        }
    }

    /// Returns the oldest revision from which on the history has all changes. It follows the compacted
    /// revision if the changes of this revision were never recorded, or were dropped for their size.
    pub fn oldest_changes(&self) -> u64 {
        let first = self.history.buckets.first();
        first.map_or(self.revision + 1, |bucket| bucket.first.max(self.compacted()))
    }
}

/// One atomic change of an index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteSet {
    /// Keys and their new entries; `None` deletes the key. Each key occurs at most once.
    pub entries: PackedList<(Bytes, Option<IndexEntry>)>,
    /// First and last key of disjoint ranges in which no key survives except the new ones in `entries`. This
    /// is only a hint, because `entries` lists each deleted key too.
    pub cleared_ranges: BTreeMap<Bytes, Bytes>,
    /// Size of the keys with a lease or a deadline that a revocation or a range deletes. The tombstones of
    /// their rows are far larger than the command that the disk budget has admitted.
    pub leased_key_bytes: u64,
    /// Keys of the system table and their new values; `None` deletes the row. Each key occurs at most once.
    pub system: PackedList<(Bytes, Option<Bytes>)>,
    /// Changes of the history.
    pub history: HistoryWrites,
    /// Change of the live bytes per segment, which include the values of the history. Inline values do not
    /// count.
    pub live_delta: BTreeMap<SegmentId, i64>,
    /// The state after this change.
    pub state: AppliedState,
}

/// Memory of an index, and how often reads found their key in it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CacheStats {
    /// Size of the cache in bytes; 0 if the engine has none.
    pub capacity_bytes: u64,
    /// Bytes of the cache in use.
    pub used_bytes: u64,
    /// Calls of [`Index::try_get`].
    pub reads: u64,
    /// Calls that did not find the entry in memory.
    pub misses: u64,
}

/// Disk space of a tombstone besides its key, in bytes.
pub(crate) const TOMBSTONE_BYTES: u64 = 24;

/// Disk space that an index needs or wastes, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IndexSpace {
    /// Size of the table files.
    pub table_bytes: u64,
    /// Free space for the next flush and the largest compaction.
    pub step_bytes: u64,
    /// Further space for compacting table files that are too large for this disk.
    pub extra_bytes: u64,
    /// Estimated size of the old entries and table files that open views keep.
    pub pinned_bytes: u64,
}

/// Key range and direction of a scan.
#[derive(Debug, Clone)]
pub struct ScanRange {
    /// Lower bound.
    pub start: Bound<Bytes>,
    /// Upper bound.
    pub end: Bound<Bytes>,
    /// Scan in descending order.
    pub reverse: bool,
}

impl ScanRange {
    /// Returns the range of all keys in ascending order.
    pub fn all() -> ScanRange {
        ScanRange {
            start: Bound::Unbounded,
            end: Bound::Unbounded,
            reverse: false,
        }
    }

    /// Whether `key` is between the bounds.
    pub fn contains(&self, key: &Bytes) -> bool {
        RangeBounds::<Bytes>::contains(&(self.start.as_ref(), self.end.as_ref()), key)
    }

    /// Whether no key can be between the bounds.
    fn is_empty(&self) -> bool {
        match (&self.start, &self.end) {
            (Bound::Unbounded, _) | (_, Bound::Unbounded) => false,
            (Bound::Included(start), Bound::Included(end)) => start > end,
            (
                Bound::Included(start) | Bound::Excluded(start),
                Bound::Included(end) | Bound::Excluded(end),
            ) => start >= end,
        }
    }
}

/// Item of a scan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScanItem {
    /// The first item: the state at which the scan reads.
    Applied(Box<AppliedState>),
    /// A live key.
    Row {
        /// The key as clients see it, without the prefix of the engine.
        key: Bytes,
        /// Revisions, lease and value location of the key.
        entry: IndexEntry,
    },
}

/// Error of an index. All of them are fatal for the node, except `Canceled` and `Corruption` on a read, which
/// fail only that read, and `WouldBlock`.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// The engine failed.
    #[error("index {op} failed in {}: {detail}", dir.display())]
    Engine {
        /// The failed operation.
        op: &'static str,
        /// Directory of the index.
        dir: PathBuf,
        /// Error text of the engine.
        detail: String,
    },
    /// The disk has less free space than a flush needs. The flush may be retried when there is space.
    #[error(
        "index flush failed in {}: no space left on disk: {free} bytes free, {needed} needed",
        dir.display()
    )]
    DiskFull {
        /// Directory of the index.
        dir: PathBuf,
        /// Free bytes of the file system.
        free: u64,
        /// Bytes that the flush may write.
        needed: u64,
    },
    /// The disk refused a write of the engine for lack of space.
    #[error("index {op} failed in {}: no space left on disk: {detail}", dir.display())]
    NoSpace {
        /// The failed operation.
        op: &'static str,
        /// Directory of the index.
        dir: PathBuf,
        /// Error text of the engine.
        detail: String,
    },
    /// A file of the index is corrupt.
    #[error("index corruption in {} at offset {offset}: {reason}", file.display())]
    Corruption {
        /// The corrupt file; the index directory if the engine does not report a file.
        file: PathBuf,
        /// Offset in the file in bytes; 0 if unknown.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },
    /// The index has an unsupported format version.
    #[error("unsupported index format version in {}: {found}, supported: {supported}; start the kvd version \
             that wrote it", dir.display())]
    UnknownFormat {
        /// Directory of the index.
        dir: PathBuf,
        /// Format version of the index.
        found: u32,
        /// Supported format version.
        supported: u32,
    },
    /// The index or a log entry needs a newer build.
    #[error(transparent)]
    UnsupportedLevel(#[from] UnsupportedLevel),
    /// A log entry contains a request or a field that this version does not know.
    #[error(
        "unknown request or field in log entry {log_index}; start the kvd version that the other members have"
    )]
    UnknownRequest {
        /// Log index of the entry.
        log_index: u64,
    },
    /// A row of the system table cannot be decoded, or belongs to an unknown table.
    #[error("invalid row \"{key}\" in the system table")]
    InvalidRow {
        /// Id of the table and key of the row, escaped.
        key: String,
    },
    /// The store was discarded, so its keys can be neither read nor changed.
    #[error("its store was discarded to make room for a snapshot, which is not installed yet")]
    Discarded,
    /// The caller of a read no longer waits for it.
    #[error("the read was canceled")]
    Canceled,
    /// A call that must not block has changed nothing. The caller repeats it on a blocking thread.
    #[error("the call would block")]
    WouldBlock,
    /// An entry to apply does not follow the last applied one.
    #[error("entry out of order: {got} after applied {applied}")]
    OutOfOrder {
        /// Last applied log id.
        applied: LogId,
        /// Log id of the rejected entry.
        got: LogId,
    },
}

/// A consistent state of an index. Blocking: every method except `state` and the nonblocking ones.
pub trait IndexView: Send + Sync {
    /// Returns the applied state of the view.
    fn state(&self) -> &AppliedState;

    /// Returns the entry of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError>;

    /// Like [`get`](Self::get), but fails with `WouldBlock` if the entry is not in memory.
    fn get_nonblocking(&self, _key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        Err(IndexError::WouldBlock)
    }

    /// Visits the keys of `range` with their entries, until `visit` breaks.
    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError>;

    /// Like [`scan`](Self::scan), but fails with `WouldBlock` at the first key that is not in memory or that
    /// follows many deleted ones. The keys visited until then are valid.
    fn scan_nonblocking(
        &self,
        _range: &ScanRange,
        _visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        Err(IndexError::WouldBlock)
    }

    /// Like [`scan`](Self::scan), but evicts nothing from the cache. For the pages of a long walk.
    fn scan_uncached(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        self.scan(range, visit)
    }

    /// Returns the value of a row of the system table.
    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError>;

    /// Visits the rows of the system table from `start` up to but excluding `end`, until `visit` breaks.
    /// `start` must not be above `end`.
    fn scan_system(&self, start: &[u8], end: &[u8], visit: &mut RowVisitor<'_>) -> Result<(), IndexError>;

    /// Returns key and value of the first row of a bucket at or after `key`; with `reverse`, of the last row
    /// at or before it.
    fn seek_history(
        &self,
        bucket: u64,
        key: &[u8],
        reverse: bool,
    ) -> Result<Option<(Bytes, Bytes)>, IndexError>;

    /// Returns the directory of the index, for errors.
    fn dir(&self) -> &Path;
}

/// An index engine.
///
/// Blocking: every call except `try_get`, `try_get_at_revision`, `view_nonblocking`, `nonblocking`, `state`,
/// `revision`, `is_discarded`, `live_bytes`, `history_value_bytes`, `flushed` and `flushed_live_bytes` may
/// read or write files. Calls of `commit` must not run concurrently; all other methods may be called from any
/// thread.
pub trait Index: Send + Sync {
    /// Returns the entry of `key`.
    ///
    /// Errors: `Corruption` if the index is corrupt there.
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError>;

    /// Like [`Index::get`], but never blocks: `None` if the entry is not in memory.
    fn try_get(&self, key: &[u8]) -> Result<Option<Option<IndexEntry>>, IndexError>;

    /// Returns the revision of the store and the entry that `key` has at this revision.
    ///
    /// Never blocks: `None` if the entry is not in memory or if a running commit may have changed it. Use
    /// [`Index::view`] then.
    fn try_get_at_revision(&self, key: &[u8]) -> Result<Option<(u64, Option<IndexEntry>)>, IndexError>;

    /// Returns the calls that never block; `None` if the engine has none, or if [`Index::check_space`] must
    /// precede the next commit.
    fn nonblocking(&self) -> Option<&dyn NonBlockingIndex> {
        None
    }

    /// Returns the entries of `keys`, in their order.
    fn multi_get(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntry>>, IndexError>;

    /// Returns the metadata of the entries of `keys`, in their order. Each write calls it, so an engine with
    /// long inline values should not read them here.
    fn multi_get_meta(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntryMeta>>, IndexError> {
        let entries = self.multi_get(keys)?;
        Ok(entries
            .into_iter()
            .map(|entry| entry.map(|entry| entry.meta()))
            .collect())
    }

    /// Returns the state of the cache.
    fn cache_stats(&self) -> CacheStats {
        CacheStats::default()
    }

    /// Returns the value of a row of the system table.
    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError>;

    /// Returns the state after the last commit.
    fn state(&self) -> AppliedState;

    /// Returns the revision after the last commit.
    fn revision(&self) -> u64 {
        self.state().revision
    }

    /// Whether all reads of keys and all commits fail with `Discarded`.
    fn is_discarded(&self) -> bool {
        false
    }

    /// Returns the live bytes of each segment; segments without live bytes are missing.
    fn live_bytes(&self) -> BTreeMap<SegmentId, u64>;

    /// Returns the part of [`Index::live_bytes`] that belongs to each bucket of the history.
    fn history_value_bytes(&self) -> BTreeMap<BucketSegment, u64>;

    /// Checks that the disk has space for the files that the next commits may force the engine to write.
    ///
    /// Errors: `DiskFull`; `Engine` if this cannot be determined.
    fn check_space(&self) -> Result<(), IndexError> {
        Ok(())
    }

    /// Returns the disk space that the index needs or wastes now.
    fn space(&self) -> IndexSpace {
        IndexSpace::default()
    }

    /// Rewrites the files of the index if this may free a fifth of them, and if the disk has space for the
    /// work. Reads and commits continue.
    fn compact(&self) -> Result<(), IndexError> {
        Ok(())
    }

    /// Removes deleted rows if they slow scans or take much space, or if the disk is low on space. Otherwise
    /// it returns at once. Reads and commits continue. The node calls it periodically.
    fn compact_deleted(&self) -> Result<(), IndexError> {
        Ok(())
    }

    /// Reads the files of the index, and verifies their checksums. Skips the rows before the stored key
    /// `start`. Calls `on_read` with the stored key and the bytes of each row.
    fn verify(&self, _start: &[u8], _on_read: &mut dyn FnMut(&[u8], u64)) -> Result<(), IndexError> {
        Ok(())
    }

    /// Applies one change atomically.
    ///
    /// It is durable after the next [`Index::flush`] at the latest, but may be durable at any time before.
    /// The caller therefore commits only entries that are durable in the log (I3).
    fn commit(&self, set: WriteSet) -> Result<(), IndexError>;

    /// Returns a consistent state, which later commits do not change.
    fn view(&self) -> Result<Box<dyn IndexView + '_>, IndexError>;

    /// Like [`Index::view`], but fails with `WouldBlock` if the applied state is not in memory. Like the
    /// calls of [`NonBlockingIndex`], it may wait for a lock of the engine.
    fn view_nonblocking(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        Err(IndexError::WouldBlock)
    }

    /// Visits a consistent state of the index: `ScanItem::Applied` first, then rows until `visit` breaks or
    /// the range ends.
    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(ScanItem) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let view = self.view()?;
        if visit(ScanItem::Applied(Box::new(view.state().clone()))).is_break() {
            return Ok(());
        }
        view.scan(range, &mut |key, entry| visit(ScanItem::Row { key, entry }))
    }

    /// Makes all previous commits durable, and returns their applied log id.
    fn flush(&self) -> Result<Option<LogId>, IndexError>;

    /// Returns the applied log id of the last flush. The engine may have made later commits durable.
    fn flushed(&self) -> Option<LogId>;

    /// Returns the live bytes of each segment as of the last flush.
    fn flushed_live_bytes(&self) -> BTreeMap<SegmentId, u64>;
}

/// The calls of an engine that fail with `WouldBlock` instead of waiting for the disk, and then change
/// nothing. They may wait for a lock of the engine, which RocksDB holds on rare occasions while it lists a
/// directory.
pub trait NonBlockingIndex: Index {
    /// Like [`Index::get`].
    fn get_nonblocking(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError>;

    /// Like [`Index::system_row`].
    fn system_row_nonblocking(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError>;

    /// Like [`Index::commit`].
    fn commit_nonblocking(&self, set: WriteSet) -> Result<(), IndexError>;
}

impl dyn Index + '_ {
    /// Calls `read` with an [`Index::view`].
    pub fn with_view<T>(&self, read: impl FnOnce(&dyn IndexView) -> T) -> Result<T, IndexError> {
        Ok(read(&*self.view()?))
    }
}
