//! Divides the free disk space among writes, so that none of them takes the space that gc and deletes need.
//!
//! The free space is measured only a few times a second. Each write therefore takes its bytes from a budget
//! before it reaches the log. They count until a measurement starts after the write has finished.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_gc::policy::LocalDisk;
use tokio::sync::watch;

/// Kind of a write. It determines how much of the disk reserve the write may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    /// A proposal with values. It leaves the whole reserve.
    Put,
    /// A proposal without values. It may use a quarter: otherwise, an operator could not free a disk that is
    /// full of live data.
    Delete,
    /// Entries from the leader. They may use a half.
    Append,
}

/// Free space of the disk of this node, as last measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// Bytes reserved for gc. With 0, writes continue until the log finds the disk full.
    pub reserve_bytes: u64,
    /// The log waits for space: the disk refused its last write.
    pub full: bool,
    /// All puts are rejected. Set when the disk is full or the reserve is reached, cleared when 5/4 of the
    /// reserve are free.
    pub low: bool,
    /// Size of the largest write that did not fit since the previous measurement; 0: none.
    stopped_bytes: u64,
    /// Total bytes of the writes that `free_bytes` certainly includes.
    finished_bytes: u64,
}

impl Disk {
    /// Returns a disk that was not measured yet. Every write fits.
    pub fn unmeasured(reserve_bytes: u64) -> Disk {
        Disk {
            free_bytes: u64::MAX,
            reserve_bytes,
            full: false,
            low: false,
            stopped_bytes: 0,
            finished_bytes: 0,
        }
    }

    /// Whether writes lack space, so that gc must free as much as it can.
    pub fn is_short(&self) -> bool {
        self.low || self.stopped_bytes > 0
    }

    /// Returns the free bytes that puts may use.
    pub fn available_bytes(&self) -> u64 {
        if self.low {
            0
        } else {
            self.free_bytes.saturating_sub(self.reserve_bytes)
        }
    }

    /// Returns the bytes that must stay free after a write.
    pub fn floor_bytes(&self, kind: WriteKind) -> u64 {
        let quarter = self.reserve_bytes / 4;
        match kind {
            WriteKind::Put if self.low => self.reserve_bytes + quarter,
            WriteKind::Put => self.reserve_bytes,
            WriteKind::Delete => self.reserve_bytes - quarter,
            WriteKind::Append => self.reserve_bytes / 2,
        }
    }

    /// Returns the value that [`DiskBudget::admitted_bytes`] may reach with writes of `kind`.
    pub fn limit(&self, kind: WriteKind) -> u64 {
        match self.free_bytes.checked_sub(self.floor_bytes(kind)) {
            Some(_) if self.reserve_bytes == 0 && !self.full => u64::MAX,
            Some(usable) if !self.full => self.finished_bytes.saturating_add(usable),
            _ => 0,
        }
    }
}

impl From<Disk> for LocalDisk {
    fn from(disk: Disk) -> LocalDisk {
        LocalDisk {
            free_bytes: if disk.full { 0 } else { disk.free_bytes },
            needed_bytes: disk.floor_bytes(WriteKind::Put) + disk.stopped_bytes,
        }
    }
}

/// Sizes of the disk of this node, in bytes; 0 before the first measurement.
#[derive(Debug, Clone, Copy, Default)]
pub struct MeasuredDisk {
    /// Size of the disk.
    pub total_bytes: u64,
    /// Free space above the reserve for gc.
    pub available_bytes: u64,
    /// The same after gc has freed all garbage. It limits the history.
    pub usable_bytes: u64,
}

/// Counts the bytes of all writes since the start of the process, and admits writes up to a limit.
#[derive(Debug)]
pub struct DiskBudget {
    disk: watch::Sender<Disk>,
    admitted_bytes: AtomicU64,
    finished_bytes: AtomicU64,
    stopped_bytes: AtomicU64,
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

impl Default for DiskBudget {
    fn default() -> Self {
        Self {
            disk: watch::Sender::new(Disk::unmeasured(0)),
            admitted_bytes: AtomicU64::new(0),
            finished_bytes: AtomicU64::new(0),
            stopped_bytes: AtomicU64::new(0),
        }
    }
}

impl DiskBudget {
    /// Returns the bytes that are reserved for gc; 0 before the first measurement.
    pub fn reserve_bytes(&self) -> u64 {
        self.disk.borrow().reserve_bytes
    }

    /// Returns the total bytes of the admitted writes.
    pub fn admitted_bytes(&self) -> u64 {
        self.admitted_bytes.load(Ordering::Relaxed)
    }

    /// Returns the total bytes of the admitted writes that have finished.
    pub fn finished_bytes(&self) -> u64 {
        self.finished_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free bytes of `disk` after all admitted writes.
    pub fn free_bytes(&self, disk: &Disk) -> u64 {
        let unmeasured = self.admitted_bytes().saturating_sub(disk.finished_bytes);
        disk.free_bytes.saturating_sub(unmeasured)
    }

    /// Returns how many bytes of puts the leader may send to this follower: the first quarter of the reserve
    /// included.
    ///
    /// The follower thus reaches its reserve, and runs gc with priority. The second quarter stays for
    /// deletes.
    pub fn follower_put_bytes(&self) -> u64 {
        let limit = self.disk.borrow().limit(WriteKind::Delete);
        limit.saturating_sub(self.admitted_bytes())
    }

    /// Returns and publishes the state that follows `before`. `full`: the log waits for space.
    ///
    /// Errors: those of `free_bytes`, which measures the disk.
    pub fn measure<E>(
        &self,
        before: Disk,
        full: bool,
        free_bytes: impl FnOnce() -> Result<u64, E>,
    ) -> Result<Disk, E> {
        // A write that finishes during the measurement may be missing in it.
        let finished_bytes = self.finished_bytes();
        let mut disk = Disk {
            free_bytes: free_bytes()?,
            full,
            stopped_bytes: self.stopped_bytes.swap(0, Ordering::Relaxed),
            finished_bytes,
            ..before
        };
        // Puts stop just before the reserve. A large put that does not fit must not stop the smaller ones.
        disk.low |= (1..=disk.reserve_bytes / 4).contains(&disk.stopped_bytes);
        disk.low = full || disk.free_bytes < disk.floor_bytes(WriteKind::Put);
        self.disk.send_replace(disk);
        Ok(disk)
    }

    /// Admits a write unless [`DiskBudget::admitted_bytes`] would exceed `limit`.
    pub fn try_admit(self: &Arc<Self>, bytes: u64, limit: u64) -> Option<PendingWrite> {
        let add = |admitted: u64| Some(admitted + bytes).filter(|total| *total <= limit);
        let admitted = &self.admitted_bytes;
        admitted
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .ok()?;
        let budget = self.clone();
        Some(PendingWrite { budget, bytes })
    }

    /// Records that a write did not fit on this disk.
    pub fn record_stopped(&self, bytes: u64) {
        self.stopped_bytes.fetch_max(bytes, Ordering::Relaxed);
    }

    /// Waits until entries from the leader fit on the disk, and admits them.
    pub async fn admit_append(self: Arc<Self>, bytes: u64) -> PendingWrite {
        let mut disks = self.disk.subscribe();
        let mut is_waiting = false;
        loop {
            let disk = *disks.borrow_and_update();
            if let Some(pending) = self.try_admit(bytes, disk.limit(WriteKind::Append)) {
                return pending;
            }
            if !std::mem::replace(&mut is_waiting, true) {
                tracing::warn!(
                    free_bytes = disk.free_bytes,
                    append_bytes = bytes,
                    "disk almost full: appends from the leader wait until space is freed (this member \
                     will lag)"
                );
            }
            self.record_stopped(bytes);
            // `self` has the sender, so this cannot fail.
            let _ = disks.changed().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::FutureExt;

    use super::*;

    fn measure(budget: &DiskBudget, before: Disk, free_bytes: u64) -> Disk {
        let measured = budget.measure(before, false, || Ok::<_, Infallible>(free_bytes));
        measured.unwrap()
    }

    #[test]
    fn a_write_counts_until_a_measurement_starts_after_its_end() {
        let budget = Arc::<DiskBudget>::default();
        let fits = |disk: Disk, bytes| budget.admitted_bytes() + bytes <= disk.limit(WriteKind::Put);
        let disk = measure(&budget, Disk::unmeasured(100), 150);
        assert!(budget.try_admit(51, disk.limit(WriteKind::Put)).is_none());
        let pending = budget.try_admit(30, disk.limit(WriteKind::Put)).unwrap();
        let disk = measure(&budget, disk, 150);
        assert!(fits(disk, 20) && !fits(disk, 21));
        let finishes_late = || {
            drop(pending);
            Ok::<_, Infallible>(150)
        };
        let disk = budget.measure(disk, false, finishes_late).unwrap();
        assert!(fits(disk, 20) && !fits(disk, 21));
        let disk = measure(&budget, disk, 140);
        assert!(fits(disk, 40) && !fits(disk, 41));
    }

    #[test]
    fn only_a_small_put_that_does_not_fit_stops_all_puts() {
        let budget = DiskBudget::default();
        budget.record_stopped(26);
        let disk = measure(&budget, Disk::unmeasured(100), 110);
        assert!(disk.is_short() && !disk.low);
        assert!(!measure(&budget, disk, 110).is_short());
        budget.record_stopped(25);
        let disk = measure(&budget, disk, 110);
        assert!(disk.low && measure(&budget, disk, 124).low);
        assert!(!measure(&budget, disk, 125).low);
    }

    #[tokio::test]
    async fn appends_leave_half_of_the_reserve() {
        let budget = Arc::<DiskBudget>::default();
        let disk = measure(&budget, Disk::unmeasured(100), 90);
        assert_eq!(budget.follower_put_bytes(), 15);
        let _first = budget.clone().admit_append(30).now_or_never().unwrap();
        let mut second = Box::pin(budget.clone().admit_append(11));
        assert!(second.as_mut().now_or_never().is_none());
        assert!(measure(&budget, disk, 91).is_short());
        assert!(second.now_or_never().is_some());
    }
}
