//! Compacts the whole index on request.

use rocksdb::{BottommostLevelCompaction, CompactOptions, LiveFile, Range};

use super::RocksIndex;
use super::errors::engine_error;
use crate::index::{Index, IndexError, format};

/// Size of the smallest range that is compacted to free space, in bytes.
pub(super) const BYTES_MIN: u64 = 1 << 20;

struct GarbageEstimate {
    /// Bytes of all table files.
    table_bytes: u64,
    /// About the most that a compaction frees.
    garbage_bytes: u64,
}

impl RocksIndex {
    /// Implements [`Index::compact`].
    pub(super) fn compact_files(&self, bytes_max: u64) -> Result<(), IndexError> {
        if !(BYTES_MIN..=bytes_max).contains(&self.estimate_garbage()?.table_bytes) {
            return Ok(());
        }
        // The estimate sees only the deletes in table files.
        self.flush()?;
        let GarbageEstimate {
            table_bytes,
            garbage_bytes,
        } = self.estimate_garbage()?;
        if garbage_bytes >= table_bytes / 5 && table_bytes <= bytes_max {
            let mut options = CompactOptions::default();
            options.set_exclusive_manual_compaction(false);
            options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
            self.db.compact_range_opt(None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    }

    pub(super) fn table_files(&self) -> Result<Vec<LiveFile>, IndexError> {
        let files = self.db.live_files();
        files.map_err(|e| engine_error("measure", &self.dir, &e))
    }

    fn estimate_garbage(&self) -> Result<GarbageEstimate, IndexError> {
        let files = self.table_files()?;
        let bottom = bottom_level(&files);
        let mut bytes = 0;
        let mut rows = 0;
        let mut upper_rows = 0;
        for file in &files {
            bytes += file.size as u64;
            rows += file.num_entries;
            // Each row above the bottom level may replace or delete an older one.
            upper_rows += if file.level < bottom {
                file.num_entries
            } else {
                file.num_deletions
            };
        }
        let oldest = self
            .state()
            .history
            .buckets
            .first()
            .map_or(u64::MAX, |bucket| bucket.first);
        let [start, end] = [0, oldest].map(|bucket| format::history_key(bucket, b""));
        let dropped_bytes = self.db.get_approximate_sizes(&[Range::new(&start, &end)])[0];
        Ok(GarbageEstimate {
            table_bytes: bytes,
            garbage_bytes: bytes / rows.max(1) * upper_rows + dropped_bytes,
        })
    }
}

/// Returns the level with the oldest rows. It is never level 0, whose files overlap.
pub(super) fn bottom_level(files: &[LiveFile]) -> i32 {
    files.iter().map(|file| file.level).fold(1, i32::max)
}
