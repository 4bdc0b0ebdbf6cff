//! Keeps the index within its share of the disk.
//!
//! RocksDB starts flushes and compactions by itself, so they cannot reserve their space. Instead, the index
//! sizes them from the [`DiskBudget`], and reports the largest one, for which all other writers leave room.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_gc::policy::SpaceUser;
use parking_lot::Mutex;
use rocksdb::LiveFile;

use super::RocksIndex;
use super::errors::engine_error;
use super::options::{RocksOptions, Sizes};
use crate::data_dir::DataDirError;
use crate::data_dir::disk_budget::DiskBudget;
use crate::index::{IndexError, IndexSpace};

/// Free space that a flush needs in addition to the bytes of the memtables, for RocksDB's own records.
const FLUSH_MARGIN_BYTES: u64 = 1 << 20;
/// Views pin nothing worth reporting until this many entries were replaced or deleted.
const PINNED_ENTRIES_MIN: u64 = 1024;

/// The index's share of the disk.
pub(super) struct Space {
    pub(super) budget: Arc<DiskBudget>,
    pub(super) settings: RocksOptions,
    /// The sizes that RocksDB uses now.
    sizes: Mutex<Sizes>,
    /// Bytes committed since the size of the memtables was last checked.
    pub(super) unchecked_bytes: AtomicU64,
    /// Entries that were replaced or deleted since a measurement found no open view.
    pub(super) replaced_entries: AtomicU64,
    /// Size of the leased keys that were deleted since [`RocksIndex::compact_before`] last checked the disk.
    pub(super) leased_key_bytes: AtomicU64,
    largest_file_bytes: AtomicU64,
}

impl Space {
    pub(super) fn new(settings: &RocksOptions, budget: Arc<DiskBudget>) -> Space {
        Space {
            sizes: Mutex::new(settings.sizes(budget.file_sizes().index_file_bytes)),
            settings: settings.clone(),
            budget,
            unchecked_bytes: AtomicU64::new(0),
            replaced_entries: AtomicU64::new(0),
            leased_key_bytes: AtomicU64::new(0),
            largest_file_bytes: AtomicU64::new(0),
        }
    }

    /// Remembers the size of the largest table file, because listing them is too slow for each measurement.
    pub(super) fn record_files(&self, files: &[LiveFile]) {
        let largest = files.iter().map(|file| file.size as u64).max();
        self.largest_file_bytes
            .store(largest.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns how many bytes of tombstones may wait for a compaction on a disk that is low on space.
    pub(super) fn uncompacted_bytes_max(&self) -> u64 {
        self.budget.disk().reserve.margin_bytes() / 8
    }

    pub(super) fn sizes(&self) -> Sizes {
        *self.sizes.lock()
    }

    /// The memtables grow by the committed bytes and a small overhead per entry, so a rare check suffices.
    pub(super) fn is_check_due(&self) -> bool {
        self.unchecked_bytes.load(Ordering::Relaxed) >= self.sizes().flush_bytes / 8
    }
}

impl RocksIndex {
    /// Implements [`Index::space`](crate::index::Index::space).
    pub(super) fn measure_space(&self) -> IndexSpace {
        // Fails only for an unknown property.
        let property = |name| self.property(name).unwrap_or(0);
        let sizes = self.space.sizes();
        let memtable_bytes = property("rocksdb.cur-size-all-mem-tables");
        let flush_bytes = memtable_bytes.max(sizes.flush_bytes) + FLUSH_MARGIN_BYTES;
        let table_bytes = property("rocksdb.live-sst-files-size");
        // Level 0 is compacted as a whole, and grows without a limit if compactions fall behind.
        let top_bytes = self.level_bytes(&[0, property("rocksdb.base-level")]);
        let compaction_bytes = top_bytes.max(sizes.compaction_bytes_max()).min(table_bytes);
        // A small file may overlap two large ones that version 0.4 or a larger disk has left.
        let large_files_bytes = 2 * self.space.largest_file_bytes.load(Ordering::Relaxed);

        IndexSpace {
            table_bytes,
            step_bytes: flush_bytes + compaction_bytes,
            extra_bytes: large_files_bytes
                .min(table_bytes)
                .saturating_sub(compaction_bytes),
            pinned_bytes: self.pinned_bytes(table_bytes).unwrap_or(0),
        }
    }

    /// Estimates the space that open views keep. `table_bytes` is the size of the live table files.
    fn pinned_bytes(&self, table_bytes: u64) -> Result<u64, IndexError> {
        let replaced = &self.space.replaced_entries;
        if self.property("rocksdb.num-snapshots")? == 0 {
            replaced.store(0, Ordering::Relaxed);
            return Ok(0);
        }
        let entries = replaced.load(Ordering::Relaxed);
        let row_bytes = if entries < PINNED_ENTRIES_MIN {
            0
        } else {
            let entry_bytes = table_bytes / (self.lock().state.keys + entries);
            entries * entry_bytes
        };
        // An iterator also keeps the files that compactions have replaced.
        let all_table_bytes = self.property("rocksdb.total-sst-files-size")?;
        Ok(row_bytes + all_table_bytes.saturating_sub(table_bytes))
    }

    /// Returns the size of some levels, rounded to MiB. Unlike a list of all files, this is cheap.
    fn level_bytes(&self, levels: &[u64]) -> u64 {
        let table = self.db.property_value("rocksdb.levelstats").ok().flatten();
        let bytes_in_row = |row: &str| {
            let mut numbers = row.split_whitespace().map(|word| word.parse::<u64>().ok());
            let level = numbers.next()??;
            let mib = numbers.next_back()??;
            levels.contains(&level).then_some(mib << 20)
        };
        table.unwrap_or_default().lines().filter_map(bytes_in_row).sum()
    }

    /// Adapts the sizes of memtables and table files after the disk was resized.
    pub(super) fn follow_disk_size(&self) -> Result<(), IndexError> {
        let space = &self.space;
        let sizes = space.settings.sizes(space.budget.file_sizes().index_file_bytes);
        if sizes != space.sizes() {
            let changed = sizes.change_in(&self.db);
            changed.map_err(|error| engine_error("resize", &self.dir, &error))?;
            *space.sizes.lock() = sizes;
        }
        Ok(())
    }

    /// Implements [`Index::check_space`](crate::index::Index::check_space).
    pub(super) fn check_commit_space(&self) -> Result<(), IndexError> {
        if !self.space.is_check_due() {
            return Ok(());
        }
        let flush_bytes = self.space.sizes().flush_bytes;
        let mut unchecked = 0;
        if self.memtable_bytes()? > flush_bytes / 4 * 3 {
            self.check_flush_space()?;
            // A flush may start soon. The next check follows well within `FLUSH_MARGIN_BYTES`.
            unchecked = (flush_bytes / 8).saturating_sub(FLUSH_MARGIN_BYTES / 8);
        }
        self.space.unchecked_bytes.store(unchecked, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that the space for a flush still exists: another program may have taken it.
    ///
    /// RocksDB should not run out of space itself, because it then rejects all writes until it has recovered.
    pub(super) fn check_flush_space(&self) -> Result<(), IndexError> {
        let needed = self.memtable_bytes()? + FLUSH_MARGIN_BYTES;
        let free = self.space.budget.free_bytes_now();
        let free = free.map_err(|error| unmeasured(&self.dir, &error))?;
        if free < needed {
            let dir = self.dir.clone();
            Err(IndexError::DiskFull { dir, free, needed })
        } else {
            Ok(())
        }
    }

    /// Whether the disk has space for a flush and an ordinary compaction.
    pub(super) fn can_compact(&self) -> Result<bool, IndexError> {
        let free = self.space.budget.free_bytes_now();
        let free = free.map_err(|error| unmeasured(&self.dir, &error))?;
        Ok(free >= self.measure_space().step_bytes)
    }

    /// Whether new rows of `bytes`, and their copies in a compaction, fit easily without the reserve.
    pub(super) fn has_spare_space_for(&self, bytes: u64) -> Result<bool, IndexError> {
        Ok(self.spare_bytes(SpaceUser::Put)? / 4 > bytes)
    }

    pub(super) fn spare_bytes(&self, user: SpaceUser) -> Result<u64, IndexError> {
        let spare = self.space.budget.spare_bytes(user);
        spare.map_err(|error| unmeasured(&self.dir, &error))
    }

    fn memtable_bytes(&self) -> Result<u64, IndexError> {
        self.property("rocksdb.cur-size-all-mem-tables")
    }
}

/// Returns the error for a disk that cannot be measured.
pub(super) fn unmeasured(dir: &Path, error: &DataDirError) -> IndexError {
    IndexError::Engine {
        op: "measure",
        dir: dir.to_path_buf(),
        detail: error.to_string(),
    }
}

#[cfg(test)]
mod tests;
