//! A pinned, consistent read state: a view of the index, together with the files that it refers to.
//!
//! The name and the idea come from RocksDB. Because a pin keeps those files from being deleted, reads simply
//! continue during GC, where the prototype of the paper "Nezha" (ICDE 2026) needs three phases.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use nezha_gc::plan::KeyRange;
use nezha_gc::{ValueSegment, ValueSegments};
use nezha_vlog::{Log, SegmentBytes, SegmentId, StoredValue, format};
use rustix::io::Errno;

use super::scan_credit::ScanCredit;
use crate::error::StoreError;
use crate::history::HistoryReader;
use crate::index::{Index, IndexEntry, IndexError, IndexView, ValueLocation};
use crate::marks::Marks;

/// Maximum number of records that are requested from other members at once. They share one round trip.
pub(crate) const REMOTE_RECORDS_MAX: usize = 128;

/// Returns the verified record of each key and index entry from another member; `None` if no member returns
/// it. Blocking.
pub type ReadRemote = Box<dyn Fn(Vec<(Bytes, IndexEntry)>) -> Vec<Option<Bytes>> + Send + Sync>;
/// Shared by all stores of a node; empty until Raft runs.
pub(crate) type RemoteRecords = Arc<OnceLock<ReadRemote>>;

/// A pinned, consistent read state: an index and the segments that it refers to.
///
/// While a reader holds it, every index entry stays readable, even after GC has rewritten segments or a
/// snapshot was installed: files are deleted only when no SuperVersion that refers to them is left (I5).
#[derive(Clone)]
pub struct SuperVersion {
    pub(crate) number: u64,
    pub(crate) index: Arc<dyn Index>,
    pub(crate) values: Arc<ValueSegments>,
    pub(crate) log: Log,
    pub(crate) log_dir: std::path::PathBuf,
    /// Reads mark corrupt files here.
    pub(crate) marks: Arc<Marks>,
    pub(crate) remote_records: RemoteRecords,
    pub(crate) scan_credit: Arc<ScanCredit>,
    /// Number of threads that are in a blocking read for a get.
    pub(crate) waiting_gets: Arc<AtomicU64>,
}

impl SuperVersion {
    /// Returns the number of the store, as in `store-<n>/`.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the index. Keep the SuperVersion for as long as you use value locations from it.
    pub fn index(&self) -> &dyn Index {
        self.index.as_ref()
    }

    /// Returns the value segments of this store, which GC or a received snapshot has written.
    pub fn values(&self) -> &ValueSegments {
        &self.values
    }

    /// Returns the live bytes of each segment that belong to the history.
    pub fn history_value_bytes(&self) -> BTreeMap<SegmentId, u64> {
        let mut by_segment = BTreeMap::new();
        for ((_, segment), bytes) in self.index.history_value_bytes() {
            *by_segment.entry(segment).or_default() += bytes;
        }
        by_segment
    }

    /// Returns the Raft log, which all stores of a node share.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the marks of the store.
    pub fn marks(&self) -> &Marks {
        &self.marks
    }

    /// Reads the value of `key`, from another member if its record is corrupt. `entry` must come from the
    /// index of this SuperVersion.
    ///
    /// Errors: as [`SuperVersion::read_local`], if no other member returns the record either. Blocking.
    pub fn read(&self, entry: &IndexEntry, key: &[u8]) -> Result<Bytes, StoreError> {
        let stored = self.count_as_get(|| {
            self.read_stored(entry, key).or_else(|error| {
                let record = self.read_remote(key, error, |read| {
                    read(vec![(Bytes::copy_from_slice(key), entry.clone())]).pop()?
                })?;
                Ok::<_, StoreError>(StoredValue::of_verified(&record))
            })
        })?;
        self.original(entry, stored)
    }

    /// Returns the value that a client wrote, given the `stored` value of `entry`. Every read for a client
    /// ends here.
    ///
    /// Errors: `Corruption` if it cannot be decompressed. Its checksum was right, so the other members have
    /// the same bytes, and asking them would not help.
    pub fn original(&self, entry: &IndexEntry, stored: StoredValue) -> Result<Bytes, StoreError> {
        stored.into_original().map_err(|reason| {
            let ValueLocation::At(at) = entry.location else {
                unreachable!("an inline value is not compressed")
            };
            let file = match self.values.get(at.segment) {
                Some(segment) => segment.path().to_path_buf(),
                None => format::segment_path(&self.log_dir, at.segment),
            };
            let error = StoreError::Corruption {
                file,
                offset: at.offset,
                reason: reason.to_string(),
            };
            self.marks.record(Some(at.segment), &error);
            error
        })
    }

    /// Returns the number of gets that are waiting for their value. GC yields to them.
    pub fn waiting_gets(&self) -> u64 {
        self.waiting_gets.load(Ordering::Relaxed)
    }

    /// Runs a blocking `read`, and counts it in [`SuperVersion::waiting_gets`].
    pub(super) fn count_as_get<T>(&self, read: impl FnOnce() -> T) -> T {
        self.waiting_gets.fetch_add(1, Ordering::Relaxed);
        let result = read();
        self.waiting_gets.fetch_sub(1, Ordering::Relaxed);
        result
    }

    /// Returns the record of `key` that `fetch` takes from another member if `error` is a corruption, and
    /// otherwise `error`. Blocking.
    pub(crate) fn read_remote(
        &self,
        key: &[u8],
        error: StoreError,
        fetch: impl FnOnce(&ReadRemote) -> Option<Bytes>,
    ) -> Result<Bytes, StoreError> {
        match (error, self.remote_records.get()) {
            (StoreError::Corruption { file, offset, reason }, Some(read)) => fetch(read).ok_or_else(|| {
                let key = key.escape_ascii().to_string();
                let reason = format!("value of key \"{key:.256}\": {reason}");
                StoreError::Corruption { file, offset, reason }
            }),
            (error, _) => Err(error),
        }
    }

    /// Reads the value of `key` from the files of this member.
    ///
    /// Errors: `Corruption` with file and offset if the record is corrupt or belongs to another key or write.
    /// Blocking: at most one pread.
    pub fn read_local(&self, entry: &IndexEntry, key: &[u8]) -> Result<Bytes, StoreError> {
        self.original(entry, self.read_stored(entry, key)?)
    }

    /// Returns the record of `key` for repairing a copy of it, also if the value is inline or only the entry
    /// cache has it intact. It is not decompressed, because another member may ask for many records at once.
    ///
    /// Errors and blocking: as [`SuperVersion::read_local`].
    pub(crate) fn record_for_repair(&self, entry: &IndexEntry, key: &[u8]) -> Result<Bytes, StoreError> {
        Ok(self.read_stored(entry, key)?.to_record(entry.log_index, key))
    }

    /// Like [`SuperVersion::read_local`], without decompressing.
    fn read_stored(&self, entry: &IndexEntry, key: &[u8]) -> Result<StoredValue, StoreError> {
        let at = match &entry.location {
            ValueLocation::Inline(value) => return Ok(StoredValue::uncompressed(value.clone())),
            ValueLocation::At(at) => *at,
        };
        let log_index = entry.log_index;
        self.record_corruption(at.segment, || {
            if at.segment.is_log() {
                self.log_result(self.log.read_value(at, key, log_index))
            } else {
                self.values_result(self.values.read_value(at, key, log_index))
            }
        })
    }

    /// Reads the value record of `key`, as in its segment; `None` if the value is inline.
    ///
    /// Errors: as [`SuperVersion::read_local`]. Blocking: at most one pread.
    pub fn read_record(&self, entry: &IndexEntry, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let at = match &entry.location {
            ValueLocation::Inline(_) => return Ok(None),
            ValueLocation::At(at) => *at,
        };
        let log_index = entry.log_index;
        let record = self.record_corruption(at.segment, || {
            if at.segment.is_log() {
                self.log_result(self.log.read_record(at, key, log_index))
            } else {
                self.values_result(self.values.read_record(at, key, log_index))
            }
        });
        record.map(Some)
    }

    /// Like [`SuperVersion::read`], but never blocks: `None` if the value is not in memory or is corrupt, if
    /// its file is not open, or if it would take long to copy or decompress.
    pub fn try_read(&self, entry: &IndexEntry, key: &[u8]) -> Result<Option<Bytes>, StoreError> {
        let at = match &entry.location {
            ValueLocation::Inline(value) => return Ok(Some(value.clone())),
            ValueLocation::At(at) => *at,
        };
        if entry.is_slow_to_read() {
            return Ok(None);
        }
        let log_index = entry.log_index;
        let read = if at.segment.is_log() {
            self.log_result(self.log.try_read_value(at, key, log_index))
        } else {
            self.values_result(self.values.try_read_value(at, key, log_index))
        };
        match read.map_err(unreadable_as_corruption) {
            Err(StoreError::Corruption { .. }) => Ok(None),
            read => Ok(read?.and_then(|stored| stored.into_original().ok())),
        }
    }

    /// Returns the first and last key of a value segment. Blocking: the first call reads the block index of
    /// the segment.
    pub fn key_range(&self, segment: &ValueSegment) -> Result<KeyRange, StoreError> {
        let id = segment.summary().id;
        let keys = self.values_result(segment.key_range());
        let (first, last) = keys.map_err(unreadable_as_corruption).inspect_err(|error| {
            // A SuperVersion does not pin segments that were already obsolete, so GC may have deleted it.
            if self.values.get(id).is_some() {
                self.marks.record(Some(id), error);
            }
        })?;
        Ok(KeyRange { first, last })
    }

    /// Runs a read of `segment`, and marks the file if it is corrupt.
    fn record_corruption<T>(
        &self,
        segment: SegmentId,
        read: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        read()
            .map_err(unreadable_as_corruption)
            .inspect_err(|error| self.marks.record(Some(segment), error))
    }

    fn log_result<T>(&self, read: Result<T, nezha_vlog::Error>) -> Result<T, StoreError> {
        read.map_err(|e| StoreError::log(&self.log_dir, e))
    }

    fn values_result<T>(&self, read: Result<T, nezha_gc::Error>) -> Result<T, StoreError> {
        read.map_err(|e| StoreError::values(self.values.dir(), e))
    }

    /// Deletes value segments; see [`ValueSegments::remove`].
    pub(crate) fn remove_values(&self, ids: &[SegmentId]) -> Result<(), StoreError> {
        self.values_result(self.values.remove(ids))
    }

    /// Reads the index entry and the value of `key`.
    pub fn get(&self, key: &[u8]) -> Result<Option<(IndexEntry, Bytes)>, StoreError> {
        let Some(entry) = self.index.get(key)? else {
            return Ok(None);
        };
        let value = self.read(&entry, key)?;
        Ok(Some((entry, value)))
    }

    /// Returns the record that log entry `log_index` has written for `key` at `mod_revision`, for another
    /// member; `None` if this member does not have it, or is in the minority. Blocking.
    pub fn find_record(
        &self,
        key: &[u8],
        log_index: u64,
        mod_revision: u64,
    ) -> Result<Option<Bytes>, StoreError> {
        let found = self.index.with_view(|view| {
            planted!("repair-other-version" => return view.get(key));
            find_write(view, key, log_index, mod_revision)
        })??;
        let Some(entry) = found.filter(|_| !self.marks.is_minority()) else {
            return Ok(None);
        };
        self.record_for_repair(&entry, key).map(Some)
    }

    /// Opens a segment that the index refers to, for reading; `None` if it cannot be opened.
    pub(crate) fn segment_reader(&self, segment: SegmentId) -> Option<SegmentBytes> {
        if segment.is_log() {
            self.log.segment_bytes(segment).ok()
        } else {
            self.values.segment_bytes(segment).ok()
        }
    }

    /// Like [`SuperVersion::segment_reader`], but never blocks: `None` if the file is not open.
    pub(crate) fn try_segment_reader(&self, segment: SegmentId) -> Option<SegmentBytes> {
        if segment.is_log() {
            self.log.try_segment_bytes(segment)
        } else {
            self.values.get(segment)?.try_bytes()
        }
    }

    /// Returns the length in bytes of a segment that the index refers to; `None` if it does not exist.
    pub fn segment_bytes(&self, segment: SegmentId) -> Option<u64> {
        if segment.is_log() {
            return self.log.segment(segment).map(|info| info.bytes);
        }
        self.values
            .get(segment)
            .map(|segment| segment.summary().record_bytes)
    }
}

/// Returns the index entry that log entry `log_index` has written for `key` at `mod_revision`; `None` if it
/// is neither current nor in the history. Blocking.
pub(crate) fn find_write(
    view: &dyn IndexView,
    key: &[u8],
    log_index: u64,
    mod_revision: u64,
) -> Result<Option<IndexEntry>, IndexError> {
    let state = view.state();
    // The oldest bucket also has values that were replaced up to the compacted revision.
    let oldest = state
        .history
        .buckets
        .first()
        .map_or(state.revision, |bucket| bucket.first - 1);
    let found = HistoryReader::new(view).get(key, mod_revision.max(oldest))?;
    Ok(found.filter(|entry| entry.log_index == log_index))
}

/// Converts the errors of a bad sector, and of a truncated or missing file. A repair replaces these too.
pub(crate) fn unreadable_as_corruption(error: StoreError) -> StoreError {
    match error {
        StoreError::Log(nezha_vlog::Error::Io { path, source, .. })
        | StoreError::Values(nezha_gc::Error::Io { path, source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof)
                || Errno::from_io_error(&source) == Some(Errno::IO) =>
        {
            StoreError::Corruption {
                file: path,
                offset: 0,
                reason: source.to_string(),
            }
        }
        other => other,
    }
}
