//! RocksDB settings for the index: many small entries, no write-ahead log, bounded memory.

use rocksdb::{
    BlockBasedIndexType, BlockBasedOptions, BlockBasedTablePinningTier, Cache, DB, DBCompressionType,
    InfoLogger, LogLevel, Options,
};

use crate::data_dir::FileBudget;

/// Number of tombstones, among twice as many consecutive rows, at which RocksDB compacts a table file. A scan
/// skips them in about 0.2 ms.
pub(super) const DENSE_TOMBSTONES: usize = 512;

/// A compaction below level 0 reads at most this many table files: one, and those that it overlaps in a level
/// that is ten times as large.
const COMPACTION_FILES_MAX: u64 = 12;
/// Number of table files in the level into which level 0 is compacted.
const BASE_LEVEL_FILES: u64 = 4;

/// Size of one partition of a table's block index, in bytes. With keys of the maximum size, that index takes
/// half of the file, and the top level that lists its partitions is a sixteenth of that: 2 MiB.
const INDEX_PARTITION_BYTES: usize = 128 << 10;

/// The sizes that a small disk lowers, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sizes {
    write_buffer_bytes: u64,
    /// Size of the memtables at which RocksDB flushes them.
    pub(super) flush_bytes: u64,
    table_bytes: u64,
}

impl Sizes {
    pub(super) fn base_level_bytes(self) -> u64 {
        BASE_LEVEL_FILES * self.table_bytes
    }

    pub(super) fn compaction_bytes_max(self) -> u64 {
        COMPACTION_FILES_MAX * self.table_bytes
    }

    /// Sets the sizes for a database that is not open yet.
    pub(super) fn set_in(self, options: &mut Options) {
        options.set_write_buffer_size(self.write_buffer_bytes as usize);
        options.set_target_file_size_base(self.table_bytes);
        options.set_max_bytes_for_level_base(self.base_level_bytes());
        options.set_max_compaction_bytes(self.compaction_bytes_max());
    }

    /// Changes the sizes of an open database.
    pub(super) fn change_in(self, db: &DB) -> Result<(), rocksdb::Error> {
        db.set_options(&[
            ("write_buffer_size", &self.write_buffer_bytes.to_string()),
            ("target_file_size_base", &self.table_bytes.to_string()),
            ("max_bytes_for_level_base", &self.base_level_bytes().to_string()),
            ("max_compaction_bytes", &self.compaction_bytes_max().to_string()),
        ])
    }
}

/// Settings of the RocksDB index. On a small disk, memtables and table files are smaller than stated here.
///
/// Memory: at most `write_buffer_bytes * write_buffers + block_cache_bytes`, plus the blocks being read, or
/// more if the Bloom filters alone exceed the cache.
#[derive(Debug, Clone)]
pub struct RocksOptions {
    /// Size of one memtable. Small memtables stay in the processor cache, which makes inserts faster. Bytes;
    /// default 8 MiB; 64 KiB to 1 GiB.
    pub write_buffer_bytes: usize,
    /// Number of full memtables that RocksDB merges into one table file, so that small memtables do not cause
    /// more files. Default 8; 1 to 16, and below `write_buffers`.
    pub write_buffers_merged: i32,
    /// Maximum number of memtables, including the active one. When all are full, writes wait for a flush.
    /// Default 24; 2 to 64.
    pub write_buffers: i32,
    /// Cache of data, index and filter blocks. Bytes; default 64 MiB; 1 MiB and up, or 0 for none. Filters
    /// take 1.25 bytes of it per key, and are never evicted.
    pub block_cache_bytes: usize,
    /// Size of a data block: about 100 entries, so that a lookup reads little. Bytes; default 8 KiB;
    /// 1 KiB to 1 MiB.
    pub block_bytes: usize,
    /// Bits per key of the Bloom filters in table files and memtables, so that a write of a new key reads no
    /// data block. Default 10; 1 to 20, or 0 for no filters.
    pub bloom_bits_per_key: f64,
    /// Number of threads for flushes and compactions. Default 2; 1 to 16.
    pub background_jobs: i32,
    /// Size of one table file. Bytes; default 64 MiB; 1 MiB and up.
    pub table_bytes: u64,
}

impl Default for RocksOptions {
    fn default() -> Self {
        RocksOptions {
            write_buffer_bytes: 8 << 20,
            write_buffers_merged: 8,
            write_buffers: 24,
            block_cache_bytes: 64 << 20,
            block_bytes: 8 << 10,
            bloom_bits_per_key: 10.0,
            background_jobs: 2,
            table_bytes: 64 << 20,
        }
    }
}

impl RocksOptions {
    /// Returns the size of the memtables at which RocksDB flushes them, in bytes.
    pub(crate) fn flush_bytes(&self) -> u64 {
        self.write_buffer_bytes as u64 * u64::from(self.write_buffers_merged.unsigned_abs())
    }

    /// Returns the sizes for a disk that limits flushes and table files to `file_bytes_max`.
    pub(super) fn sizes(&self, file_bytes_max: u64) -> Sizes {
        let flush_bytes = self.flush_bytes().min(file_bytes_max);
        Sizes {
            write_buffer_bytes: flush_bytes / u64::from(self.write_buffers_merged.unsigned_abs()),
            flush_bytes,
            table_bytes: self.table_bytes.min(file_bytes_max),
        }
    }

    pub(crate) fn build(&self) -> Options {
        let mut table = BlockBasedOptions::default();
        table.set_block_size(self.block_bytes);
        if self.block_cache_bytes == 0 {
            table.disable_cache();
        } else {
            table.set_block_cache(&block_cache(self.block_cache_bytes));
            // Pinned index blocks would grow with the length of the keys, whatever the size of the cache, so
            // they are evictable, and partitioned to make a miss cheap. Filters stay pinned and whole: they
            // are small, every put probes several, and a scrub would not verify their partitions.
            table.set_cache_index_and_filter_blocks(true);
            table.set_unpartitioned_pinning_tier(BlockBasedTablePinningTier::All);
            table.set_index_type(BlockBasedIndexType::TwoLevelIndexSearch);
            table.set_metadata_block_size(INDEX_PARTITION_BYTES);
            table.set_top_level_index_pinning_tier(BlockBasedTablePinningTier::None);
        }
        if self.bloom_bits_per_key > 0.0 {
            table.set_bloom_filter(self.bloom_bits_per_key, false);
        }
        table.set_format_version(6);

        // Each dropped bucket of the history is a range tombstone, after which RocksDB sorts all tombstones
        // of the memtable again.
        let range_deletions = "memtable_max_range_deletions=64";
        // Evict the blocks of table files that a compaction has deleted. By default they stay until newer
        // blocks push them out, so the cache fills up however small the index is. RocksDB suggests 300.
        let uncache = "uncache_aggressiveness=300";
        let options = Options::default().get_options_from_string(format!("{range_deletions};{uncache}"));
        let mut options = options.expect("RocksDB has these options");
        options.set_block_based_table_factory(&table);
        // No compression library is compiled in, and entries are mostly numbers.
        options.set_compression_type(DBCompressionType::None);
        options.set_paranoid_checks(true);
        self.sizes(u64::MAX).set_in(&mut options);
        options.set_min_write_buffer_number_to_merge(self.write_buffers_merged);
        options.set_max_write_buffer_number(self.write_buffers);
        // One writer: the plain insert path is cheaper than the concurrent one.
        options.set_allow_concurrent_memtable_write(false);
        if self.bloom_bits_per_key > 0.0 {
            options.set_memtable_prefix_bloom_ratio(0.02);
            options.set_memtable_whole_key_filtering(true);
        }
        options.set_max_background_jobs(self.background_jobs);
        options.set_level_compaction_dynamic_level_bytes(true);
        options.add_compact_on_deletion_collector_factory(2 * DENSE_TOMBSTONES, DENSE_TOMBSTONES, 0.0);
        // Explicit flushes create many small files in level 0. Compaction keeps up, because entries are small
        // compared with the values, whose fsync limits the write rate. The triggers only have to tolerate
        // bursts.
        options.set_level_zero_file_num_compaction_trigger(4);
        options.set_level_zero_slowdown_writes_trigger(40);
        options.set_level_zero_stop_writes_trigger(80);
        // Write dirty pages back continuously, so that they do not delay the fdatasync of the log.
        options.set_bytes_per_sync(1 << 20);
        // A read that must not block fails with `Incomplete` instead of opening a table file.
        options.set_max_open_files(FileBudget::of_process().index.map_or(-1, i32::from));
        // Opening a level 0 table reads its whole block index into a buffer outside of the cache.
        options.set_max_file_opening_threads(2);
        // With the default of 64 shards, a shard would close files long before the limit.
        options.set_table_cache_num_shard_bits(2);
        // By default, the manifest grows by 4 MiB at a time, and up to 1 GiB.
        options.set_manifest_preallocation_size(64 << 10);
        options.set_max_manifest_file_size(1 << 20);
        options.set_stats_dump_period_sec(0);
        options.set_stats_persist_period_sec(0);
        // Forward RocksDB messages to the log of the node, instead of LOG files.
        options.set_info_logger(InfoLogger::new_callback_logger(
            LogLevel::Warn,
            |level, message| {
                // RocksDB logs all options at level Info (a thousand lines), even with a higher log level.
                if matches!(level, LogLevel::Warn | LogLevel::Error | LogLevel::Fatal) {
                    tracing::warn!(target: "rocksdb", "{}", message.trim_end());
                }
            },
        ));
        options
    }
}

/// Creates a RocksDB block cache of `bytes`.
///
/// Every lookup fetches index blocks from the cache, for which an LRU cache would take a lock. The clock
/// cache also has shards of at least 32 MiB, so the largest blocks fit into one.
pub fn block_cache(bytes: usize) -> Cache {
    // Without an estimate of the block size, the cache's table grows as needed.
    Cache::new_hyper_clock_cache(bytes, 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: index blocks were pinned, and long keys with shared prefixes made them as large as the
    /// keys themselves.
    #[test]
    fn long_keys_stay_within_the_cache() {
        const CACHE_BYTES: u64 = 2 << 20;
        const KEY_BYTES: usize = 8000;
        let dir = tempfile::tempdir().unwrap();
        let settings = RocksOptions {
            block_cache_bytes: CACHE_BYTES as usize,
            ..RocksOptions::default()
        };
        let mut options = settings.build();
        options.create_if_missing(true);
        let db = DB::open(&options, dir.path()).unwrap();
        // Each eight keys differ only in their last byte, so RocksDB cannot shorten them in its index.
        let keys = || (0..1024).map(|n| format!("{:x<KEY_BYTES$}{}", n / 8, n % 8));
        keys().for_each(|key| db.put(key, b"value").unwrap());
        db.flush().unwrap();
        keys().for_each(|key| assert!(db.get(key).unwrap().is_some()));

        let property = |name: &str| db.property_int_value(name).unwrap().unwrap();
        let used = property("rocksdb.block-cache-usage");
        assert!(used <= CACHE_BYTES * 11 / 10, "{used} bytes in the cache");
        let pinned = property("rocksdb.block-cache-pinned-usage");
        assert!(pinned < KEY_BYTES as u64, "{pinned} bytes pinned");
    }

    /// Regression: the cache kept the blocks of deleted table files, and grew to several times the index.
    #[test]
    fn compaction_evicts_the_blocks_of_its_inputs() {
        let dir = tempfile::tempdir().unwrap();
        let mut options = RocksOptions::default().build();
        options.create_if_missing(true);
        let db = DB::open(&options, dir.path()).unwrap();
        let keys = || (0..2000_u32).map(u32::to_be_bytes);
        let cached = [(); 3].map(|()| {
            keys().for_each(|key| db.put(key, [0; 500]).unwrap());
            db.compact_range(None::<&[u8]>, None::<&[u8]>);
            keys().for_each(|key| assert!(db.get(key).unwrap().is_some()));
            db.property_int_value("rocksdb.block-cache-usage")
                .unwrap()
                .unwrap()
        });
        // The last compaction may still be releasing its inputs.
        assert!(cached[2] < cached[0] * 5 / 2, "{cached:?}");
    }
}
