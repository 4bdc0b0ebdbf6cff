//! Divides the free disk space among everything that writes files, so that it always remains possible to free
//! more. [`Reserve`] defines the rule; this module measures the disk and does the accounting.
//!
//! | Writer | Its share |
//! |---|---|
//! | Log entries, with the index rows that they cause | [`DiskBudget::try_admit`], [`DiskBudget::admit_append`] |
//! | GC jobs, repairs, snapshots, index ingestions | [`DiskBudget::reserve`] |
//! | Index flushes and compactions | [`DiskBudget::file_sizes`] bounds them, and all others leave their space |
//! | Preallocated blocks and zeros ahead of the log | a fraction of a segment, from the reserve's margin |
//!
//! The disk is measured only a few times per second, so an admitted write stays on the books until a
//! measurement that started after it finished.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_gc::policy::{FileSizes, LocalDisk, Reserve, SpaceUser, Steps};
use nezha_vlog::Command;
use nezha_vlog::fs::{DiskSpace, Fs};
use tokio::sync::watch;

use super::error::{DataDirError, io_error};

/// Index bytes that a written key may cause besides copies of the key: its entry with an inline value, and
/// the replaced entry in the history.
const INDEX_BYTES_PER_KEY: u64 = 320;
/// The index may store a written key three times: in its entry, in the history, and for its lease or its
/// deadline.
const KEY_COPIES: u64 = 3;

/// The disk space that a write needs, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteSize {
    /// Size of its log entry.
    pub log_bytes: u64,
    /// Generous estimate of the index rows that apply writes for it.
    pub index_bytes: u64,
}

impl WriteSize {
    /// Returns the size of a command that is not proposed yet.
    pub fn of(command: &Command) -> WriteSize {
        WriteSize {
            log_bytes: command.size(),
            index_bytes: command.unsealed_keys().map(WriteSize::index_bytes_of).sum(),
        }
    }

    /// Returns the share of one written key in [`WriteSize::index_bytes`].
    pub fn index_bytes_of(key: &[u8]) -> u64 {
        KEY_COPIES * key.len() as u64 + INDEX_BYTES_PER_KEY
    }

    /// Returns the sum of both parts.
    pub fn bytes(self) -> u64 {
        self.log_bytes + self.index_bytes
    }
}

/// What the store needs from its disk at the time of a measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct Demand {
    /// The steps that the reserve must hold.
    pub steps: Steps,
    /// Bytes that the index may write for committed entries that are not applied yet.
    pub unapplied_bytes: u64,
    /// The log waits for space: the disk refused its last write.
    pub is_log_waiting: bool,
}

/// The disk of this node, as last measured. A disk of unknown size counts as unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Size of the file system in bytes; 0: unknown.
    pub total_bytes: u64,
    /// Bytes available to this process; `u64::MAX`: unknown.
    pub free_bytes: u64,
    /// The space that puts must leave. If it is 0, writes continue until the log finds the disk full.
    pub reserve: Reserve,
    /// The log waits for space: the disk refused its last write.
    pub full: bool,
    /// All puts are rejected. Set when the disk is full or the reserve is reached, and cleared when a further
    /// quarter of the margin is free.
    pub low: bool,
    /// The part of `free_bytes` that reservations and apply will take.
    promised_bytes: u64,
    /// Size of the largest write that did not fit since the previous measurement; 0: none.
    stopped_bytes: u64,
    /// Total bytes of the writes that `free_bytes` certainly includes.
    finished_bytes: u64,
}

impl Disk {
    /// Returns a disk without any data. `reserve_bytes` overrides the default reserve.
    pub fn new(space: DiskSpace, reserve_bytes: Option<u64>) -> Disk {
        Disk::with_steps(space, reserve_bytes, Steps::default())
    }

    fn with_steps(space: DiskSpace, reserve_bytes: Option<u64>, steps: Steps) -> Disk {
        let reserve_bytes = if space.is_known() { reserve_bytes } else { Some(0) };
        Disk {
            total_bytes: space.total,
            free_bytes: if space.is_known() { space.free } else { u64::MAX },
            reserve: reserve_bytes.map_or(Reserve::new(space.total, steps), Reserve::fixed),
            full: false,
            low: false,
            promised_bytes: 0,
            stopped_bytes: 0,
            finished_bytes: 0,
        }
    }

    /// Whether writes lack space, so that GC and the index must free as much as they can.
    pub fn is_short(&self) -> bool {
        self.low || self.stopped_bytes > 0
    }

    /// Returns the free bytes as the file system reports them: 0 if its size is unknown.
    pub fn reported_free_bytes(&self) -> u64 {
        self.free_bytes.min(self.total_bytes)
    }

    /// Returns the free bytes that puts may use.
    pub fn available_bytes(&self) -> u64 {
        if self.low {
            0
        } else {
            self.free_bytes.saturating_sub(self.reserve.bytes())
        }
    }

    /// Returns the bytes that `user` must leave free.
    pub fn floor_bytes(&self, user: SpaceUser) -> u64 {
        let is_stopped = self.low && user == SpaceUser::Put;
        self.reserve.floor_bytes(user) + if is_stopped { self.hysteresis_bytes() } else { 0 }
    }

    /// Returns the value that [`DiskBudget::admitted_bytes`] may reach with the writes of `user`.
    pub fn limit(&self, user: SpaceUser) -> u64 {
        match self
            .free_bytes
            .checked_sub(self.floor_bytes(user) + self.promised_bytes)
        {
            _ if self.full => 0,
            _ if self.reserve.bytes() == 0 => u64::MAX,
            Some(usable) => self.finished_bytes.saturating_add(usable),
            None => 0,
        }
    }

    fn hysteresis_bytes(&self) -> u64 {
        self.reserve.margin_bytes() / 4
    }

    fn file_sizes(&self) -> FileSizes {
        FileSizes::for_disk(if self.total_bytes == 0 {
            u64::MAX
        } else {
            self.total_bytes
        })
    }
}

/// Sizes of the disk of this node, in bytes; 0 before the first measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct MeasuredDisk {
    /// Size of the disk.
    pub total_bytes: u64,
    /// Free space above the reserve for GC.
    pub available_bytes: u64,
    /// The same after GC has freed all garbage. It limits the history.
    pub usable_bytes: u64,
    /// See [`DiskUsage::snapshot_space_bytes`](crate::DiskUsage::snapshot_space_bytes).
    pub snapshot_space_bytes: u64,
}

/// Why [`DiskBudget::reserve`] has failed.
#[derive(Debug, thiserror::Error)]
pub enum ReserveError {
    /// The bytes do not fit.
    #[error("no space left on disk: {needed} bytes needed, {available} available")]
    NoSpace {
        /// The requested bytes.
        needed: u64,
        /// The bytes that could have been reserved.
        available: u64,
    },
    /// The disk could not be measured.
    #[error(transparent)]
    Unmeasured(#[from] DataDirError),
}

/// The accounts of one data directory's disk.
#[derive(Debug)]
pub struct DiskBudget {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    fixed_reserve_bytes: Option<u64>,
    disk: watch::Sender<Disk>,
    admitted_bytes: AtomicU64,
    finished_bytes: AtomicU64,
    /// The part of `admitted_bytes` that goes to the log.
    log_bytes: AtomicU64,
    stopped_bytes: AtomicU64,
    /// Sum of all [`Reservation`]s.
    reserved_bytes: AtomicU64,
}

/// An admitted write. Drop it when the write is on the disk, or has failed.
#[derive(Debug)]
pub struct PendingWrite {
    budget: Arc<DiskBudget>,
    bytes: u64,
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let finished = &self.budget.finished_bytes;
        finished.fetch_add(self.bytes, Ordering::Relaxed);
    }
}

/// Space that long work has not written yet. Dropping it returns the rest.
#[derive(Debug)]
pub struct Reservation {
    budget: Arc<DiskBudget>,
    bytes: u64,
}

impl Reservation {
    /// Records that `bytes` are on the disk now, where measurements see them.
    pub fn consume(&mut self, bytes: u64) {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        self.budget.reserved_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.consume(self.bytes);
    }
}

impl DiskBudget {
    /// Creates the budget for the disk of `dir`. `reserve_bytes` overrides the default reserve.
    ///
    /// Errors: the disk cannot be measured. Blocking.
    pub fn new(
        fs: Arc<dyn Fs>,
        dir: &Path,
        reserve_bytes: Option<u64>,
    ) -> Result<Arc<DiskBudget>, DataDirError> {
        let space = measure_space(fs.as_ref(), dir)?;
        Ok(Arc::new(DiskBudget {
            fs,
            dir: dir.to_path_buf(),
            fixed_reserve_bytes: reserve_bytes,
            disk: watch::Sender::new(Disk::new(space, reserve_bytes)),
            admitted_bytes: AtomicU64::new(0),
            finished_bytes: AtomicU64::new(0),
            log_bytes: AtomicU64::new(0),
            stopped_bytes: AtomicU64::new(0),
            reserved_bytes: AtomicU64::new(0),
        }))
    }

    /// Returns the disk as last measured.
    pub fn disk(&self) -> Disk {
        *self.disk.borrow()
    }

    /// Returns a receiver of all later measurements.
    pub fn subscribe(&self) -> watch::Receiver<Disk> {
        self.disk.subscribe()
    }

    /// Returns the limits on the sizes of new files. They follow the size of the disk.
    pub fn file_sizes(&self) -> FileSizes {
        self.disk().file_sizes()
    }

    /// Returns what the file system reports now. Blocking.
    pub fn space(&self) -> Result<DiskSpace, DataDirError> {
        measure_space(self.fs.as_ref(), &self.dir)
    }

    /// Returns the free bytes now, for an index flush, which may take all of them. Blocking.
    pub fn free_bytes_now(&self) -> Result<u64, DataDirError> {
        Ok(Disk::new(self.space()?, None).free_bytes)
    }

    /// Returns the bytes that `user` could reserve now. Blocking.
    pub fn spare_bytes(&self, user: SpaceUser) -> Result<u64, DataDirError> {
        Ok(self.free_bytes_now()?.saturating_sub(self.taken_bytes(user)))
    }

    /// Returns the free bytes that `user` must leave for others.
    fn taken_bytes(&self, user: SpaceUser) -> u64 {
        self.disk().floor_bytes(user) + self.reserved_bytes.load(Ordering::Relaxed)
    }

    /// Sets `bytes` aside for work that frees space or restores data, even from the reserve. Blocking.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<Reservation, ReserveError> {
        let floor_bytes = self.disk().floor_bytes(SpaceUser::Maintenance);
        let usable = self.free_bytes_now()?.saturating_sub(floor_bytes);
        let add = |reserved: u64| Some(reserved + bytes).filter(|total| bytes == 0 || *total <= usable);
        let reserved = &self.reserved_bytes;
        reserved
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .map_err(|reserved| ReserveError::NoSpace {
                needed: bytes,
                available: usable.saturating_sub(reserved),
            })?;
        let budget = self.clone();
        Ok(Reservation { budget, bytes })
    }

    /// Returns the last measurement as the GC policy needs it.
    pub fn local_disk(&self) -> LocalDisk {
        let disk = self.disk();
        LocalDisk {
            free_bytes: if disk.full { 0 } else { disk.free_bytes },
            needed_bytes: disk.floor_bytes(SpaceUser::Put) + disk.stopped_bytes,
            job_floor_bytes: self.taken_bytes(SpaceUser::Maintenance),
            value_segment_bytes: disk.file_sizes().value_segment_bytes,
        }
    }

    /// Returns the total bytes of the admitted writes.
    pub fn admitted_bytes(&self) -> u64 {
        self.admitted_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total bytes of the admitted writes that have finished.
    pub fn finished_bytes(&self) -> u64 {
        self.finished_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total size of the admitted log entries.
    pub fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free bytes of `disk` after all admitted writes and all reservations.
    pub fn free_bytes(&self, disk: &Disk) -> u64 {
        let unmeasured = self.admitted_bytes().saturating_sub(disk.finished_bytes);
        disk.reported_free_bytes()
            .saturating_sub(unmeasured + disk.promised_bytes)
    }

    /// Returns how many bytes of puts the leader may admit for this follower.
    pub fn follower_put_bytes(&self) -> u64 {
        let limit = self.disk().limit(SpaceUser::PutForFollower);
        limit.saturating_sub(self.admitted_bytes())
    }

    /// Measures the disk, and wakes the writes that wait for space. Calls must not overlap.
    ///
    /// Errors: the disk cannot be measured. Blocking: also calls `demand`.
    pub fn measure(&self, demand: impl FnOnce() -> Demand) -> Result<Disk, DataDirError> {
        // A write that finishes during the measurement may be missing in it.
        let finished_bytes = self.finished_bytes();
        let reserved_bytes = self.reserved_bytes.load(Ordering::Relaxed);
        let demand = demand();
        let space = self.space()?;
        let mut disk = Disk {
            full: demand.is_log_waiting,
            low: self.disk().low,
            promised_bytes: reserved_bytes + demand.unapplied_bytes,
            stopped_bytes: self.stopped_bytes.swap(0, Ordering::Relaxed),
            finished_bytes,
            ..Disk::with_steps(space, self.fixed_reserve_bytes, demand.steps)
        };
        // Puts stop just before the reserve. A large put that does not fit must not stop the smaller ones.
        disk.low |= (1..=disk.hysteresis_bytes()).contains(&disk.stopped_bytes);
        disk.low = disk.full || disk.free_bytes < disk.floor_bytes(SpaceUser::Put);
        self.disk.send_replace(disk);
        Ok(disk)
    }

    /// Admits a write unless [`DiskBudget::admitted_bytes`] would exceed `limit`.
    pub fn try_admit(self: &Arc<Self>, size: WriteSize, limit: u64) -> Option<PendingWrite> {
        let bytes = size.bytes();
        let add = |admitted: u64| Some(admitted + bytes).filter(|total| *total <= limit);
        let admitted = &self.admitted_bytes;
        admitted
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        self.log_bytes.fetch_add(size.log_bytes, Ordering::Relaxed);
        let budget = self.clone();
        Some(PendingWrite { budget, bytes })
    }

    /// Records that a write did not fit on this disk.
    pub fn record_stopped(&self, bytes: u64) {
        self.stopped_bytes.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Waits until `log_bytes` of entries from the leader fit on the disk, and admits them. Their index rows
    /// count once they are committed, as [`Demand::unapplied_bytes`].
    pub async fn admit_append(self: Arc<Self>, log_bytes: u64, has_puts: bool) -> PendingWrite {
        let user = if has_puts {
            SpaceUser::AppendedPut
        } else {
            SpaceUser::Maintenance
        };
        let size = WriteSize {
            log_bytes,
            index_bytes: 0,
        };
        let mut disks = self.subscribe();
        let mut is_waiting = false;
        loop {
            let disk = *disks.borrow_and_update();
            if let Some(pending) = self.try_admit(size, disk.limit(user)) {
                return pending;
            }
            if !std::mem::replace(&mut is_waiting, true) {
                tracing::warn!(
                    free_bytes = disk.reported_free_bytes(),
                    append_bytes = log_bytes,
                    "disk almost full: appends from the leader wait until space is freed (this member \
                     will lag)"
                );
            }
            self.record_stopped(log_bytes);
            // `self` has the sender, so this cannot fail.
            let _ = disks.changed().await;
        }
    }
}

fn measure_space(fs: &dyn Fs, dir: &Path) -> Result<DiskSpace, DataDirError> {
    fs.space(dir).map_err(io_error("get the free space of", dir))
}

#[cfg(test)]
mod tests;
