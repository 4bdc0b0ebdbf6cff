//! Settings of RocksDB.
//!
//! Paper: as in the prototype, the defaults of RocksDB (two memtables of 64 MiB, two background jobs, blocks
//! of 4 KiB, level compaction) without block cache and filter. The defaults are those of the linked version.
//! There is no compression, because the values are random.
//!
//! Tuned: as RocksDB's tuning guide recommends for large values and many writes on two cores. The block cache
//! is as large as that of Nezha's index; memtables are larger, because they hold whole values.

use clap::ValueEnum;
use nezha_store::StoreOptions;
use nezha_store::index::{RocksOptions, block_cache};
use rocksdb::{BlockBasedOptions, DBCompressionType, DBRecoveryMode, LogLevel, Options};

use super::format::ROW_HEAD_BYTES;

/// Size of a memtable of the tuned classic store, how many are merged in a flush, and their maximum number.
/// Small, merged memtables, as in Nezha's index, take a quarter more writes of 1 KiB than four of 128 MiB.
const MEMTABLE_BYTES: usize = 16 << 20;
const MEMTABLES_MERGED: i32 = 8;
const MEMTABLES: i32 = 32;
/// Size of a table file: that of the memtables that are merged in a flush.
const TABLE_BYTES: u64 = 128 << 20;
/// Size of a data block. A larger row has a block of its own.
const BLOCK_BYTES: usize = 16 << 10;
/// Threads for flushes and compactions: two per core of the test machine, since they also wait for the disk.
const BACKGROUND_JOBS: i32 = 4;
/// The smallest value that the tuned store puts into blob files. Below about 1 KiB that saves compaction
/// little, and each row of a scan costs an extra read.
const TUNED_BLOB_BYTES_MIN: u64 = 1 << 10;

/// Settings of RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Settings {
    /// As in the paper's prototype: RocksDB's defaults, no block cache, no filters.
    Paper,
    /// Block cache as large as that of Nezha's index, filters, large memtables, more threads.
    Tuned,
}

/// Settings of Nezha's index.
pub(super) fn product(settings: Settings, cache_bytes: u64) -> RocksOptions {
    match settings {
        Settings::Tuned => RocksOptions {
            block_cache_bytes: cache_bytes as usize,
            ..RocksOptions::default()
        },
        Settings::Paper => RocksOptions {
            block_cache_bytes: 0,
            bloom_bits_per_key: 0.0,
            write_buffer_bytes: 64 << 20,
            write_buffers_merged: 1,
            write_buffers: 2,
            block_bytes: 4 << 10,
            ..RocksOptions::default()
        },
    }
}

/// Settings of a RocksDB with whole values. With `blobs`, large values are in blob files.
pub(super) fn classic(settings: Settings, blobs: bool, cache_bytes: u64) -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.set_compression_type(DBCompressionType::None);
    // The WAL may have a torn tail, and no record behind a gap may be replayed. (An exact prefix, I3.)
    options.set_wal_recovery_mode(DBRecoveryMode::PointInTime);
    // No statistics and few messages in the log file.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_log_level(LogLevel::Warn);
    if blobs {
        options.set_enable_blob_files(true);
        options.set_enable_blob_gc(true);
        options.set_min_blob_size(ROW_HEAD_BYTES as u64 + shortest_blob(settings));
        options.set_blob_compression_type(DBCompressionType::None);
    }
    let mut table = BlockBasedOptions::default();
    match settings {
        Settings::Paper => table.disable_cache(),
        Settings::Tuned => tune(&mut options, &mut table, blobs, cache_bytes),
    }
    options.set_block_based_table_factory(&table);
    options
}

/// The prototype separates all values. For a fair comparison, `Paper` keeps the same short values in the
/// index as Nezha.
fn shortest_blob(settings: Settings) -> u64 {
    match settings {
        Settings::Paper => u64::from(StoreOptions::default().inline_value_max) + 1,
        Settings::Tuned => TUNED_BLOB_BYTES_MIN,
    }
}

fn tune(options: &mut Options, table: &mut BlockBasedOptions, blobs: bool, cache_bytes: u64) {
    let index = RocksOptions::default();
    let cache = block_cache(cache_bytes as usize);
    table.set_block_cache(&cache);
    if blobs {
        // Blobs take space in the block cache, as the blocks with values do in the other systems.
        options.set_blob_cache(&cache);
    }
    table.set_block_size(BLOCK_BYTES);
    table.set_bloom_filter(index.bloom_bits_per_key, false);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(6);

    options.set_write_buffer_size(MEMTABLE_BYTES);
    options.set_min_write_buffer_number_to_merge(MEMTABLES_MERGED);
    options.set_max_write_buffer_number(MEMTABLES);
    options.set_memtable_prefix_bloom_ratio(0.02);
    options.set_memtable_whole_key_filtering(true);
    // There is one writer, as in Nezha's index.
    options.set_allow_concurrent_memtable_write(false);
    options.set_max_background_jobs(BACKGROUND_JOBS);
    options.set_max_subcompactions(2);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_target_file_size_base(TABLE_BYTES);
    // Level 1 is as large as the files of level 0 that one compaction takes.
    options.set_level_zero_file_num_compaction_trigger(4);
    options.set_max_bytes_for_level_base(4 * TABLE_BYTES);
    // As in Nezha's index: a burst of writes is not delayed.
    options.set_level_zero_slowdown_writes_trigger(40);
    options.set_level_zero_stop_writes_trigger(80);
    // Write steadily, so that the fdatasync of the Raft log does not wait for a burst of dirty pages.
    options.set_bytes_per_sync(1 << 20);
    options.set_wal_bytes_per_sync(1 << 20);
    options.set_max_open_files(-1);
}
