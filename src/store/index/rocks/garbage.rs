//! Gets deleted rows out of the index. A delete only writes a tombstone, which every scan must skip, and
//! frees no space until a compaction.
//!
//! RocksDB compacts table files with dense tombstones on its own, if it wrote them (see `options.rs`). This
//! module covers the rest: tombstones in memtables and in ingested files, and dropped history. It compacts
//! the whole index only when the disk runs low.
//!
//! Range tombstones cannot replace this work, because a client that uses the store as a queue deletes its
//! keys one by one.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use rocksdb::{LiveFile, Range, WaitForCompactOptions};

use super::RocksIndex;
use super::compaction::{BYTES_MIN, bottom_level};
use super::options::DENSE_TOMBSTONES;
use crate::index::{AppliedState, Index, IndexError, WriteSet, format};

/// Bytes of compaction that one tombstone justifies, and that one skip of a tombstone by a scan justifies.
const BYTES_PER_TOMBSTONE: u64 = 4 << 10;
const BYTES_PER_SKIP: u64 = 128;
/// Maximum wait for RocksDB's compactions, in microseconds. Under load, they never end.
const COMPACTION_WAIT_MICROS: u64 = 3_000_000;

/// Signs of garbage that RocksDB does not record.
pub(super) struct Garbage {
    /// Number of tombstones that scans have skipped since few of them awaited a compaction.
    pub(super) skips: AtomicU64,
    /// The buckets below this one were dropped or trimmed, and await a compaction; 0: none.
    history_end: AtomicU64,
    /// A commit has cleared a range of keys with range tombstones, which await a compaction.
    pub(super) has_range_tombstones: AtomicBool,
    /// The whole index was compacted since it was opened.
    pub(super) was_compacted: AtomicBool,
}

impl Garbage {
    pub(super) fn new(state: &AppliedState) -> Garbage {
        let oldest = state.history.buckets.first();
        Garbage {
            skips: AtomicU64::new(0),
            has_range_tombstones: AtomicBool::new(false),
            was_compacted: AtomicBool::new(false),
            history_end: AtomicU64::new(oldest.map_or(state.revision + 1, |bucket| bucket.first)),
        }
    }

    /// Records the ranges that `set` has cleared, and the buckets that it has dropped or finished trimming.
    pub(super) fn record_commit(&self, before: &AppliedState, set: &WriteSet) {
        let is_trimmed = before.history.trim_from > 0 && set.state.history.trim_from == 0;
        let trimmed = before.history.buckets.first().filter(|_| is_trimmed);
        let end = trimmed
            .map_or(0, |bucket| bucket.first + 1)
            .max(set.history.dropped.end);
        self.history_end.fetch_max(end, Ordering::Relaxed);
        if !set.cleared_ranges.is_empty() {
            self.has_range_tombstones.store(true, Ordering::Relaxed);
        }
    }
}

impl RocksIndex {
    /// Implements [`Index::compact_deleted`].
    pub(super) fn compact_garbage(&self) -> Result<(), IndexError> {
        // The bottom level keeps the tombstones that a reader needed. RocksDB checks it again only at the end
        // of a RocksDB snapshot.
        drop(self.db.snapshot());
        self.compact_if_short()?;
        let files = self.table_files()?;
        self.space.record_files(&files);
        let bytes: u64 = files.iter().map(|file| file.size as u64).sum();
        // The compaction of one flushed file rewrites the level below it.
        let cost_bytes = bytes.min(self.space.sizes().base_level_bytes());
        let history_end = self.garbage.history_end.load(Ordering::Relaxed);
        let [start, end] = [0, history_end].map(|bucket| format::history_key(bucket, b""));
        let history_bytes = self.db.get_approximate_sizes(&[Range::new(&start, &end)])[0];
        let is_history_due = history_bytes >= BYTES_MIN.max(bytes / 4);
        let dense_file = dense_file(&files);
        let is_due = self.are_tombstones_due(dense_file, cost_bytes)? || is_history_due;
        if !is_due || !self.can_compact()? {
            return Ok(());
        }
        self.flush()?;
        self.garbage.skips.store(0, Ordering::Relaxed);
        // RocksDB compacts a file of the bottom level only if the index has a later write.
        self.write_format()?;
        if let Some(key) = dense_file.and_then(|file| file.start_key.as_ref()) {
            self.compact_range(Some(key), Some(key));
        }
        if is_history_due {
            self.compact_range(Some(&start), Some(&end));
            // Fails if a commit has dropped more buckets in the meantime.
            let pending = &self.garbage.history_end;
            let _ = pending.compare_exchange(history_end, 0, Ordering::Relaxed, Ordering::Relaxed);
        }
        // The caller paces itself by the duration of this call. The next commit reports a failed compaction.
        let mut options = WaitForCompactOptions::default();
        options.set_timeout(COMPACTION_WAIT_MICROS);
        let _ = self.db.wait_for_compact(&options);
        Ok(())
    }

    /// Whether the tombstones in the memtables and in `file` justify a compaction of `cost_bytes`.
    fn are_tombstones_due(&self, file: Option<&LiveFile>, cost_bytes: u64) -> Result<bool, IndexError> {
        let tombstones = self.property("rocksdb.num-deletes-active-mem-table")?
            + self.property("rocksdb.num-deletes-imm-mem-tables")?
            + file.map_or(0, |file| file.num_deletions);
        if tombstones < DENSE_TOMBSTONES as u64 {
            self.garbage.skips.store(0, Ordering::Relaxed);
            return Ok(false);
        }
        let deleted_bytes = tombstones * BYTES_PER_TOMBSTONE;
        let skipped_bytes = self.garbage.skips.load(Ordering::Relaxed) * BYTES_PER_SKIP;
        // Without the cap, the skips of a queue grow with the square of its deletes, and so do the rewrites.
        Ok(deleted_bytes + skipped_bytes.min(deleted_bytes / 2) >= cost_bytes)
    }
}

/// Returns the file with the most tombstones, of those above the bottom level in which a quarter of the rows
/// are tombstones.
fn dense_file(files: &[LiveFile]) -> Option<&LiveFile> {
    let bottom = bottom_level(files);
    let is_dense = |file: &&LiveFile| file.level < bottom && file.num_deletions > file.num_entries / 4;
    files
        .iter()
        .filter(is_dense)
        .max_by_key(|file| file.num_deletions)
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;

    use bytes::Bytes;

    use super::*;
    use crate::index::{IndexEntry, RocksOptions, ScanRange, ValueLocation};

    /// Puts or deletes `count` keys with one commit.
    fn write(index: &RocksIndex, count: u64, is_put: bool) {
        let entry = is_put.then(|| IndexEntry {
            location: ValueLocation::Inline(vec![0; 1000].into()),
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            lease: 0,
            deadline_ms: 0,
            log_index: 1,
        });
        let mut set = WriteSet::default();
        set.entries
            .extend((0..count).map(|n| (format!("{n:050}").into(), entry.clone())));
        index.commit(set).unwrap();
    }

    fn skips_of_a_scan(index: &RocksIndex) -> u64 {
        let before = index.garbage.skips.load(Ordering::Relaxed);
        index
            .scan(&ScanRange::all(), &mut |_| ControlFlow::Continue(()))
            .unwrap();
        index.garbage.skips.load(Ordering::Relaxed) - before
    }

    /// Runs the periodic work, and returns the bytes of the table files.
    fn settle(index: &RocksIndex) -> usize {
        for _ in 0..2 {
            index.compact_deleted().unwrap();
            index
                .db
                .wait_for_compact(&WaitForCompactOptions::default())
                .unwrap();
        }
        index.table_files().unwrap().iter().map(|file| file.size).sum()
    }

    /// Regression: each read of the head of a queue skipped all deleted keys, until a `Defragment`.
    #[test]
    fn an_idle_index_removes_deleted_keys() {
        // With small memtables, the commits are ingested.
        for write_buffer_bytes in [8 << 20, 64 << 10] {
            for has_reader in [false, true] {
                let dir = tempfile::tempdir().unwrap();
                let options = RocksOptions {
                    write_buffer_bytes,
                    ..RocksOptions::default()
                };
                let index = RocksIndex::open(dir.path(), &options).unwrap();
                write(&index, 5000, true);
                let reader = has_reader.then(|| index.view().unwrap());
                write(&index, 5000, false);
                assert_eq!(skips_of_a_scan(&index), 5000);
                if let Some(reader) = reader {
                    settle(&index);
                    assert!(reader.get(&[b'0'; 50]).unwrap().is_some());
                }
                assert!(settle(&index) < 10_000, "{write_buffer_bytes} {has_reader}");
                assert_eq!(skips_of_a_scan(&index), 0);
            }
        }
    }

    #[test]
    fn few_tombstones_are_compacted_only_if_scans_skip_them() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        write(&index, 3000, true);
        index.flush().unwrap();
        write(&index, 600, false);
        settle(&index);
        for _ in 0..20 {
            assert_eq!(skips_of_a_scan(&index), 600);
        }
        settle(&index);
        assert_eq!(skips_of_a_scan(&index), 0);
    }

    /// Regression: a queue made RocksDB rewrite all other keys every few hundred jobs.
    #[test]
    fn skips_do_not_pay_for_rewriting_many_other_keys() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        write(&index, 5000, true);
        index.flush().unwrap();
        write(&index, 600, false);
        for _ in 0..100 {
            skips_of_a_scan(&index);
        }
        settle(&index);
        assert_eq!(skips_of_a_scan(&index), 600);
    }

    #[test]
    fn an_idle_index_removes_dropped_buckets() {
        let dir = tempfile::tempdir().unwrap();
        let index = RocksIndex::open(dir.path(), &RocksOptions::default()).unwrap();
        let row = |n: u32| (7, Bytes::from(n.to_string()), Bytes::from(vec![0; 2000]));
        let mut set = WriteSet::default();
        set.history.rows.extend((0..1000).map(row));
        index.commit(set).unwrap();
        index.flush().unwrap();
        assert!(settle(&index) > 2_000_000);
        let mut set = WriteSet::default();
        set.history.dropped = 7..8;
        index.commit(set).unwrap();
        assert!(settle(&index) < 10_000);
    }
}
