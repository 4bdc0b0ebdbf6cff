//! Measures the store's files, and tells the [`DiskBudget`] how much space the store needs.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX};
use nezha_gc::policy::{SpaceUser, Steps};
use nezha_vlog::LogId;
use parking_lot::Mutex;

use super::reader::StoreReader;
use crate::data_dir::disk_budget::{Demand, Disk, DiskBudget, MeasuredDisk};
use crate::data_dir::io_error;
use crate::error::StoreError;
use crate::index::TOMBSTONE_BYTES;

/// Measures the disk space that the store takes, and the space that it needs in reserve.
pub struct DiskUsage {
    reader: Arc<StoreReader>,
    disk_budget: Arc<DiskBudget>,
    lease_demand: LeaseDemand,
    /// The disk as this member reports it to the others.
    pub measured_disk: Mutex<MeasuredDisk>,
}

/// The space that one command may need for deleting leased keys.
#[derive(Default)]
struct LeaseDemand {
    bytes: AtomicU64,
    /// Revision of the store when `bytes` was measured.
    revision: AtomicU64,
}

/// Returns the disk space for one tombstone per key, which a compaction copies before it can drop them.
/// One command deletes a limited number of keys.
fn tombstone_bytes(keys: u64, key_bytes: u64) -> u64 {
    2 * (key_bytes.min(DELETED_KEY_BYTES_MAX) + keys.min(DELETED_KEYS_MAX) * TOMBSTONE_BYTES)
}

impl DiskUsage {
    pub(crate) fn new(reader: Arc<StoreReader>, disk_budget: Arc<DiskBudget>) -> Self {
        Self {
            reader,
            disk_budget,
            lease_demand: LeaseDemand::default(),
            measured_disk: Mutex::default(),
        }
    }

    /// Returns the budget from which all writers take their disk space.
    pub fn disk_budget(&self) -> &Arc<DiskBudget> {
        &self.disk_budget
    }

    /// Returns the length of all log, value and index files in bytes. Blocking: one call of the file system
    /// per index file.
    pub fn disk_bytes(&self) -> Result<u64, StoreError> {
        let log: u64 = self
            .reader
            .log()
            .segments()
            .iter()
            .map(|segment| segment.bytes)
            .sum();
        Ok(log + self.reader.super_version().values.bytes() + self.index_bytes()?)
    }

    /// Returns the length of the files of the index. Blocking.
    pub fn index_bytes(&self) -> Result<u64, StoreError> {
        let fs = self.reader.data().fs();
        let dir = self.reader.data().index_dir(self.reader.super_version().number);
        let mut bytes = 0;
        for name in fs.list(&dir).map_err(io_error("list", &dir))? {
            // Compaction may have just deleted the file.
            bytes += fs.len(&dir.join(name)).unwrap_or(0);
        }
        Ok(bytes)
    }

    /// Returns the part of `disk_bytes`, a result of [`DiskUsage::disk_bytes`], that is not garbage in
    /// segments.
    pub fn bytes_in_use(&self, disk_bytes: u64) -> u64 {
        let super_version = self.reader.super_version();
        let log_bytes: u64 = self
            .reader
            .log()
            .segments()
            .iter()
            .map(|segment| segment.bytes)
            .sum();
        let index_bytes = disk_bytes.saturating_sub(log_bytes + super_version.values.bytes());
        let in_use = index_bytes + super_version.index.live_bytes().values().sum::<u64>();
        // Inline values are only in the log until the index is flushed.
        in_use.max(super_version.index.state().live_bytes).min(disk_bytes)
    }

    /// Estimates the disk space in which another member stages a snapshot of this store, in bytes. Blocking.
    pub fn staged_bytes(&self) -> u64 {
        let value_bytes: u64 = self.reader.index().live_bytes().values().sum();
        let block_index_bytes = value_bytes / 64;
        // An error must not prevent the snapshot.
        let index_bytes = self.index_bytes().unwrap_or(0);
        // This index may have garbage. A new one takes at most about the size of all records.
        let state = self.reader.index().state();
        let record_bytes = state.live_bytes + state.history.bytes();
        value_bytes + block_index_bytes + index_bytes.min(record_bytes)
    }

    /// Returns the size of the largest snapshot that would fit in place of this store, in bytes. It leaves
    /// the space for further entries, or the member would at once need the next snapshot. Blocking.
    pub fn snapshot_space_bytes(&self) -> u64 {
        let super_version = self.reader.super_version();
        let log_segments = self.reader.log().segments_up_to(self.reader.applied_index());
        let log_bytes: u64 = log_segments.iter().map(|segment| segment.bytes).sum();
        let own_bytes = log_bytes + super_version.values.bytes() + super_version.index.space().table_bytes;
        let disk = self.disk_budget.disk();
        let space_bytes = disk.free_bytes.saturating_add(own_bytes);
        space_bytes.saturating_sub(disk.floor_bytes(SpaceUser::AppendedPut))
    }

    /// Measures the disk, adapts the reserve and the log segment size to it, and wakes the writes that wait
    /// for space. Calls must not overlap. Blocking.
    pub fn measure_disk(&self) -> Result<Disk, StoreError> {
        let disk = self.disk_budget.measure(|| self.demand())?;
        let sizes = self.disk_budget.file_sizes();
        self.reader.log().limit_segment_bytes(sizes.log_segment_bytes);
        Ok(disk)
    }

    fn demand(&self) -> Demand {
        let index = self.reader.index();
        let index_space = index.space();
        let fullest_segment_bytes = index.live_bytes().into_values().max().unwrap_or(0);
        let job_bytes = fullest_segment_bytes
            .max(self.reader.log().segment_bytes_max())
            .max(self.lease_demand.bytes.load(Ordering::Relaxed))
            .max(index_space.extra_bytes);
        let bytes_after = |id: Option<LogId>| self.reader.log().bytes_since(id.map_or(0, |id| id.index));
        // Uncommitted entries must not count, or they could keep out the message that commits them.
        let unapplied =
            bytes_after(index.state().applied).saturating_sub(bytes_after(self.reader.log().committed()));
        Demand {
            steps: Steps {
                index_bytes: index_space.step_bytes,
                job_bytes,
            },
            // Small values are copied into the index, and their keys into the history too.
            unapplied_bytes: 2 * unapplied,
            is_log_waiting: self.reader.log().disk_full().is_some(),
        }
    }

    /// Sizes the reserve for the deletion of leased keys, unless the disk has plenty of space.
    ///
    /// Each such key has a second row in the list of its lease. A revocation needs a tombstone for both rows,
    /// and a range delete one for the second row. Blocking: reads all leases if keys have changed.
    pub fn measure_leases(&self) -> Result<(), StoreError> {
        let index = self.reader.index();
        let revision = index.revision();
        let demand = &self.lease_demand;
        let bytes_max = 2 * tombstone_bytes(u64::MAX, u64::MAX);
        let has_plenty = self.disk_budget.spare_bytes(SpaceUser::Put)? > 2 * bytes_max;
        if has_plenty {
            demand.bytes.store(0, Ordering::Relaxed);
            demand.revision.store(0, Ordering::Relaxed);
        }
        if has_plenty || demand.revision.load(Ordering::Relaxed) == revision {
            return Ok(());
        }
        let mut revocation_bytes = 0;
        let mut keys = 0;
        let mut key_bytes = 0;
        index.view()?.scan_leases(&mut |_, lease| {
            revocation_bytes = revocation_bytes.max(2 * tombstone_bytes(lease.keys, lease.key_bytes));
            keys += lease.keys;
            key_bytes += lease.key_bytes;
            ControlFlow::Continue(())
        })?;
        let bytes = revocation_bytes.max(tombstone_bytes(keys, key_bytes));
        demand.bytes.store(bytes, Ordering::Relaxed);
        demand.revision.store(revision, Ordering::Relaxed);
        Ok(())
    }
}
