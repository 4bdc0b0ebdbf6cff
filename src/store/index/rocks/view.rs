//! A consistent view of the index, backed by a RocksDB snapshot.

use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::{DB, DBRawIterator, PerfContext, PerfMetric, ReadOptions, ReadTier};

use super::errors::{decode_error, engine_error};
use crate::index::format;
use crate::index::{AppliedState, IndexEntry, IndexError, IndexView, RowVisitor, ScanRange};

/// After this many rows, about 1 MiB of the index, a scan stops filling the block cache, which reads of
/// single keys need, and starts to read ahead.
pub(super) const LONG_SCAN_ROWS: u64 = 10_000;
const LONG_SCAN_READAHEAD_BYTES: usize = 256 << 10;
/// A scan that must not block gives up after this many deleted or overwritten entries in a row.
const SKIPPED_ENTRIES_MAX: u64 = 16;

/// Returns the options for reads on an async worker, which fail with `Incomplete` instead of waiting for the
/// disk or stepping over many deleted keys.
pub fn memory_only_reads() -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_read_tier(ReadTier::BlockCache);
    options.set_max_skippable_internal_keys(SKIPPED_ENTRIES_MAX);
    // The last iterator over a compacted table would otherwise delete its file.
    options.set_background_purge_on_iterator_cleanup(true);
    options
}

/// A RocksDB snapshot.
pub(super) struct RocksView<'a> {
    pub(super) dir: &'a Path,
    pub(super) db: &'a DB,
    /// Counts the tombstones that scans skip.
    pub(super) skips: &'a AtomicU64,
    /// Created by the first seek in the history. It reads `rocks_snapshot`, so it must be dropped first.
    pub(super) history_rows: Mutex<Option<DBRawIterator<'a>>>,
    pub(super) rocks_snapshot: rocksdb::Snapshot<'a>,
    pub(super) state: AppliedState,
}

impl RocksView<'_> {
    /// Runs `scan`, and counts the tombstones that it skips.
    fn count_skips<T>(&self, scan: impl FnOnce() -> T) -> T {
        let counters = PerfContext::default();
        let before = counters.metric(PerfMetric::InternalDeleteSkippedCount);
        let result = scan();
        let skips = counters.metric(PerfMetric::InternalDeleteSkippedCount) - before;
        self.skips.fetch_add(skips, Ordering::Relaxed);
        result
    }

    fn scan_keys(
        &self,
        range: &ScanRange,
        options: fn() -> ReadOptions,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        if range.is_empty() {
            return Ok(());
        }
        let mut rows = self.rocks_snapshot.raw_iterator_opt(bounded(options(), range));
        if range.reverse {
            rows.seek_to_last();
        } else {
            rows.seek_to_first();
        }
        let mut visited = 0;
        while let Some((key, value)) = rows.item() {
            let user_key = Bytes::copy_from_slice(key.get(1..).unwrap_or_default());
            let entry = decode_entry(self.dir, value)?;
            visited += 1;
            if visited == LONG_SCAN_ROWS {
                let at = key.to_vec();
                let mut options = bounded(options(), range);
                options.fill_cache(false);
                options.set_readahead_size(LONG_SCAN_READAHEAD_BYTES);
                rows = self.rocks_snapshot.raw_iterator_opt(options);
                if range.reverse {
                    rows.seek_for_prev(at)
                } else {
                    rows.seek(at)
                }
            }
            if visit(user_key, entry).is_break() {
                break;
            }
            if range.reverse {
                rows.prev();
            } else {
                rows.next();
            }
        }
        rows.status().map_err(|e| engine_error("scan", self.dir, &e))
    }
}

impl IndexView for RocksView<'_> {
    fn state(&self) -> &AppliedState {
        &self.state
    }

    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self
            .rocks_snapshot
            .get_pinned(format::user_key(key))
            .map_err(|e| engine_error("get", self.dir, &e))?;
        found.map(|bytes| decode_entry(self.dir, &bytes)).transpose()
    }

    fn get_nonblocking(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self
            .rocks_snapshot
            .get_pinned_opt(format::user_key(key), memory_only_reads())
            .map_err(|e| engine_error("get", self.dir, &e))?;
        found.map(|bytes| decode_entry(self.dir, &bytes)).transpose()
    }

    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        self.count_skips(|| self.scan_keys(range, ReadOptions::default, visit))
    }

    fn scan_nonblocking(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        self.count_skips(|| self.scan_keys(range, memory_only_reads, visit))
    }

    fn scan_uncached(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let uncached = || {
            let mut options = ReadOptions::default();
            options.fill_cache(false);
            options
        };
        self.count_skips(|| self.scan_keys(range, uncached, visit))
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        let found = self.rocks_snapshot.get(format::system_key(key));
        Ok(found
            .map_err(|e| engine_error("get", self.dir, &e))?
            .map(Bytes::from))
    }

    fn scan_system(&self, start: &[u8], end: &[u8], visit: &mut RowVisitor<'_>) -> Result<(), IndexError> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(format::system_key(start)..format::system_key(end));
        // A snapshot or a hash reads all leases, and must not evict the blocks of the keys.
        options.fill_cache(false);
        let mut rows = self.rocks_snapshot.raw_iterator_opt(options);
        rows.seek_to_first();
        while rows
            .item()
            .is_some_and(|(key, value)| visit(&key[1..], value).is_continue())
        {
            rows.next();
        }
        rows.status().map_err(|e| engine_error("scan", self.dir, &e))
    }

    fn seek_history(
        &self,
        bucket: u64,
        key: &[u8],
        reverse: bool,
    ) -> Result<Option<(Bytes, Bytes)>, IndexError> {
        let mut rows = self.history_rows.lock();
        let rows = rows.get_or_insert_with(|| {
            // Without bounds, a seek could step over many deleted rows.
            let oldest = self
                .state
                .history
                .buckets
                .first()
                .map_or(0, |oldest| oldest.first);
            let mut options = ReadOptions::default();
            options.set_iterate_range(format::history_key(oldest, b"")..format::history_key(u64::MAX, b""));
            planted!("bucket-dropped-under-reader" => return self.db.raw_iterator_opt(options));
            options.set_snapshot(&self.rocks_snapshot);
            self.db.raw_iterator_opt(options)
        });
        let target = format::history_key(bucket, key);
        if reverse {
            rows.seek_for_prev(&target);
        } else if !steps_to(rows, &target) {
            rows.seek(&target);
        }
        rows.status().map_err(|e| engine_error("seek", self.dir, &e))?;
        let prefix = &target[..target.len() - key.len()];
        let copy = Bytes::copy_from_slice;
        Ok(rows
            .item()
            .and_then(|(key, value)| Some((copy(key.strip_prefix(prefix)?), copy(value)))))
    }

    fn dir(&self) -> &Path {
        self.dir
    }
}

/// Moves `rows` one row towards `target`, and returns whether that is where a seek would end. A scan of
/// deleted keys reads their shortcuts one after another, and a step costs a fraction of a seek.
fn steps_to(rows: &mut DBRawIterator<'_>, target: &[u8]) -> bool {
    if rows.key().is_none_or(|key| key >= target) {
        return false;
    }
    rows.next();
    rows.key().is_some_and(|key| key >= target)
}

pub(super) fn decode_entry(dir: &Path, bytes: &[u8]) -> Result<IndexEntry, IndexError> {
    format::decode_entry(bytes).map_err(|e| decode_error(dir, e))
}

fn bounded(mut options: ReadOptions, range: &ScanRange) -> ReadOptions {
    options.set_iterate_lower_bound(lower_bound(&range.start));
    options.set_iterate_upper_bound(upper_bound(&range.end));
    options
}

fn lower_bound(start: &Bound<Bytes>) -> Vec<u8> {
    match start {
        Bound::Unbounded => vec![format::PREFIX_KEYS],
        Bound::Included(key) => format::user_key(key),
        Bound::Excluded(key) => just_after(key),
    }
}

fn upper_bound(end: &Bound<Bytes>) -> Vec<u8> {
    match end {
        Bound::Unbounded => format::END_OF_KEYS.to_vec(),
        Bound::Included(key) => just_after(key),
        Bound::Excluded(key) => format::user_key(key),
    }
}

fn just_after(key: &[u8]) -> Vec<u8> {
    let mut out = format::user_key(key);
    out.push(0);
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::{Index, RocksIndex, RocksOptions, ScanItem, ValueLocation, WriteSet};

    fn numbered_keys(count: u64) -> Vec<Bytes> {
        Vec::from_iter((0..count).map(|number| Bytes::from(format!("{number:09}"))))
    }

    /// Puts or deletes `keys`.
    fn write(index: &RocksIndex, keys: &[Bytes], is_put: bool) {
        let entry = is_put.then_some(IndexEntry {
            location: ValueLocation::Inline(Bytes::from_static(b"value")),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
            deadline_ms: 0,
            log_index: 1,
        });
        let set = WriteSet {
            entries: keys.iter().map(|key| (key.clone(), entry.clone())).collect(),
            ..WriteSet::default()
        };
        index.commit(set).unwrap();
    }

    /// Returns the keys that a nonblocking scan visits, and whether it has reached the end.
    fn cached_keys(index: &RocksIndex) -> (Vec<Bytes>, bool) {
        let mut seen = Vec::new();
        let view = index.view().unwrap();
        let result = view.scan_nonblocking(&ScanRange::all(), &mut |key, _| {
            seen.push(key);
            ControlFlow::Continue(())
        });
        assert!(
            matches!(result, Ok(()) | Err(IndexError::WouldBlock)),
            "{result:?}"
        );
        (seen, result.is_ok())
    }

    #[test]
    fn a_nonblocking_scan_stops_before_an_uncached_block_and_skips_no_key() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        let keys = numbered_keys(8000);
        write(&index, &keys, true);
        drop(index);
        // A compaction would replace the table, and with it the cached blocks.
        let settings = RocksOptions::default();
        let mut options = settings.build();
        options.set_disable_auto_compactions(true);
        let budget = super::super::own_budget(dir.path()).unwrap();
        let index = RocksIndex::open_with(dir.path(), options, &settings, budget).unwrap();
        // The memtable must not hide the table's missing blocks.
        write(&index, &keys[7990..], true);
        index.get(&keys[0]).unwrap();
        let (seen, is_complete) = cached_keys(&index);
        assert!(
            !is_complete && !seen.is_empty() && keys.starts_with(&seen),
            "{} keys",
            seen.len()
        );

        let mut load = |_| ControlFlow::Continue(());
        index.scan(&ScanRange::all(), &mut load).unwrap();
        assert!(cached_keys(&index) == (keys, true));
        assert!(index.view_nonblocking().is_ok());
    }

    #[test]
    fn a_nonblocking_scan_stops_before_many_deleted_keys() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        let keys = numbered_keys(1000);
        write(&index, &keys, true);
        write(&index, &keys[10..990], false);
        assert_eq!(cached_keys(&index), (keys[..10].to_vec(), false));
    }

    #[test]
    fn long_scan_visits_each_row_once_and_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        let keys = numbered_keys(2 * LONG_SCAN_ROWS + 1);
        write(&index, &keys, true);
        // From the memtable, then from a table file.
        for _ in 0..2 {
            for reverse in [false, true] {
                let mut seen = Vec::new();
                let mut visit = |item| {
                    if let ScanItem::Row { key, .. } = item {
                        seen.push(key);
                    }
                    ControlFlow::Continue(())
                };
                let all = ScanRange {
                    reverse,
                    ..ScanRange::all()
                };
                index.scan(&all, &mut visit).unwrap();
                if reverse {
                    seen.reverse();
                }
                assert!(seen == keys, "reverse: {reverse}, {} rows", seen.len());
            }
            index.flush().unwrap();
        }
    }
}
