//! Admits writes. Puts are slowed to the pace set by `nezha_gc::policy`, and writes that do not fit on disk
//! are rejected.
//!
//! A write does not fit if it would use the space that GC and deletes need ([`DiskBudget`]), either on this
//! node or on a follower that is needed for a majority.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_gc::rate_limiter::{RateLimiter, UNBOUNDED};
use nezha_store::{Disk, DiskBudget, PendingWrite, SpaceUser, WriteSize};
use nezha_support::panics::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// etcd's largest put. Rejecting a larger one for lack of space does not make the member unhealthy.
const ORDINARY_PUT_BYTES_MAX: u64 = 1536 << 10;

/// Why a write was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WriteStallCause {
    /// The write does not fit on the disk of this node.
    Disk {
        /// Free bytes after the earlier writes.
        free: u64,
        /// Free bytes that the write needs, with its part of the reserve.
        needed: u64,
        /// Whether a delete would fit.
        accepts_deletes: bool,
    },
    /// The put does not fit on the disk of a follower that a majority needs.
    Follower {
        /// The `--name` of the follower with the least free space among those that a majority needs.
        name: String,
        /// Bytes that it still has for puts.
        free: u64,
        /// Size of the put, in bytes.
        needed: u64,
    },
}

/// Number of stalled writes since the start of the process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteStalls {
    /// Writes that waited and were then admitted.
    pub(crate) delayed: u64,
    /// Writes that did not fit on a disk until their deadline.
    pub(crate) rejected: u64,
}

/// Admits, delays or rejects writes, depending on the space.
#[derive(Debug)]
pub struct WriteController {
    budget: Arc<DiskBudget>,
    /// Limit of `budget` for puts, from the free space of the follower `fullest_needed`.
    follower_limit: AtomicU64,
    /// The term of the leader that has set `follower_limit`; 0 on a follower.
    follower_limit_term: watch::Sender<u64>,
    /// Name of the follower with the least free space among those that a majority needs.
    fullest_needed: Mutex<String>,
    /// Highest rate of puts, in bytes per second.
    pace: AtomicU64,
    rate_limiter: Mutex<RateLimiter>,
    delayed: AtomicU64,
    rejected: AtomicU64,
    /// Size of the last rejected put up to [`ORDINARY_PUT_BYTES_MAX`]; 1 before the first one.
    rejected_put_bytes: AtomicU64,
}

impl WriteController {
    /// Creates a controller that takes the writes from `budget`.
    pub fn new(budget: Arc<DiskBudget>) -> WriteController {
        WriteController {
            budget,
            follower_limit: AtomicU64::new(u64::MAX),
            follower_limit_term: watch::Sender::new(0),
            fullest_needed: Mutex::default(),
            pace: AtomicU64::new(UNBOUNDED),
            rate_limiter: Mutex::new(RateLimiter::new(Instant::now().into_std())),
            delayed: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            rejected_put_bytes: AtomicU64::new(1),
        }
    }

    /// Returns the disk as last measured.
    pub fn disk(&self) -> Disk {
        self.budget.disk()
    }

    /// Returns the number of stalled writes.
    pub(crate) fn write_stalls(&self) -> WriteStalls {
        WriteStalls {
            delayed: self.delayed.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    /// Sets the highest rate of puts, in bytes per second; `None`: no limit.
    pub(crate) fn set_pace(&self, pace: Option<u64>) {
        self.pace.store(pace.unwrap_or(UNBOUNDED), Ordering::Relaxed);
        if pace.is_none() {
            *self.rate_limiter.lock() = RateLimiter::new(Instant::now().into_std());
        }
    }

    /// Sets the follower that limits puts, with the limit of the [`DiskBudget`] that its free space allows.
    /// `term` is the one in which this member leads, or 0.
    pub(crate) fn set_follower_limit(&self, term: u64, follower: Option<(String, u64)>) {
        let (name, limit) = follower.unwrap_or((String::new(), u64::MAX));
        *self.fullest_needed.lock() = name;
        self.follower_limit.store(limit, Ordering::Relaxed);
        self.follower_limit_term.send_replace(term);
    }

    /// Whether this member has learned the followers' free space as the leader of `term`.
    pub(crate) fn has_follower_limit(&self, term: u64) -> bool {
        *self.follower_limit_term.borrow() == term
    }

    /// Waits until the limit belongs to `term`, or at least until it is set again.
    pub(crate) async fn wait_follower_limit(&self, term: u64) {
        let mut terms = self.follower_limit_term.subscribe();
        if *terms.borrow_and_update() != term {
            // `self` has the sender, so this cannot fail.
            let _ = terms.changed().await;
        }
    }

    /// Returns the limit of the [`DiskBudget`] for a write.
    fn limit(&self, disk: &Disk, kind: SpaceUser) -> u64 {
        match kind {
            SpaceUser::Put => disk.limit(kind).min(self.follower_limit.load(Ordering::Relaxed)),
            _ => disk.limit(kind),
        }
    }

    fn fits(&self, disk: &Disk, bytes: u64, kind: SpaceUser) -> bool {
        self.budget.admitted_bytes() + bytes <= self.limit(disk, kind)
    }

    /// Returns the pace for a write, in bytes per second. Deletes have none.
    fn pace(&self, kind: SpaceUser) -> Option<u64> {
        Some(self.pace.load(Ordering::Relaxed)).filter(|pace| kind == SpaceUser::Put && *pace != UNBOUNDED)
    }

    /// Returns why a write of `bytes` does not fit.
    fn cause(&self, disk: &Disk, bytes: u64, kind: SpaceUser) -> WriteStallCause {
        let admitted = self.budget.admitted_bytes();
        if admitted + bytes > disk.limit(kind) {
            return WriteStallCause::Disk {
                free: self.budget.free_bytes(disk),
                needed: disk.floor_bytes(kind) + bytes,
                accepts_deletes: kind == SpaceUser::Put && admitted < disk.limit(SpaceUser::Delete),
            };
        }
        WriteStallCause::Follower {
            name: self.fullest_needed.lock().clone(),
            free: self.limit(disk, kind).saturating_sub(admitted),
            needed: bytes,
        }
    }

    /// Whether a write of `bytes` would be admitted now without a delay.
    pub(crate) fn admits_now(&self, bytes: u64, kind: SpaceUser) -> bool {
        self.pace(kind).is_none() && self.fits(&self.disk(), bytes, kind)
    }

    /// Returns why a put like the last rejected one, or the smallest put, would be rejected now; `None` if it
    /// would be admitted.
    pub(crate) fn write_stall_cause(&self) -> Option<WriteStallCause> {
        let disk = self.disk();
        let bytes = self.rejected_put_bytes.load(Ordering::Relaxed);
        (!self.fits(&disk, bytes, SpaceUser::Put)).then(|| self.cause(&disk, bytes, SpaceUser::Put))
    }

    /// Admits a write; waits until `deadline` at most.
    ///
    /// Errors: the write did not fit on a disk until `deadline`; nothing was proposed.
    pub(crate) async fn admit(
        &self,
        size: WriteSize,
        kind: SpaceUser,
        deadline: Instant,
    ) -> Result<PendingWrite, WriteStallCause> {
        let bytes = size.bytes();
        let slot = self
            .pace(kind)
            .and_then(|pace| self.reserve_slot(size.log_bytes, pace, deadline));
        if let Some(slot) = slot {
            tokio::time::sleep_until(slot).await;
        }
        let mut waited = slot.is_some();
        let mut updates = None;
        loop {
            let disk = self.disk();
            if let Some(pending) = self.budget.try_admit(size, self.limit(&disk, kind)) {
                self.delayed.fetch_add(u64::from(waited), Ordering::Relaxed);
                return Ok(pending);
            }
            let Some(updates) = &mut updates else {
                // Check again after subscribing: a subscriber does not see earlier updates.
                updates = Some(self.budget.subscribe());
                continue;
            };
            let cause = self.cause(&disk, bytes, kind);
            if matches!(cause, WriteStallCause::Disk { .. }) {
                self.budget.record_stopped(bytes);
            }
            if tokio::time::timeout_at(deadline, updates.changed())
                .await
                .is_err()
            {
                self.rejected.fetch_add(1, Ordering::Relaxed);
                if kind == SpaceUser::Put && size.log_bytes <= ORDINARY_PUT_BYTES_MAX {
                    self.rejected_put_bytes.store(bytes, Ordering::Relaxed);
                }
                return Err(cause);
            }
            waited = true;
        }
    }

    /// Returns when a put may continue, in order of arrival; `None`: now.
    ///
    /// The pace takes at most half of the time until `deadline`, so that it never fails a put.
    fn reserve_slot(&self, bytes: u64, pace: u64, deadline: Instant) -> Option<Instant> {
        let now = Instant::now();
        let latest = now + deadline.saturating_duration_since(now) / 2;
        let mut rate_limiter = self.rate_limiter.lock();
        let slot = Instant::from_std(rate_limiter.available_at());
        if slot <= latest {
            rate_limiter.consume(now.into_std(), bytes, pace);
        }
        Some(slot.min(latest)).filter(|slot| *slot > now)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use nezha_vlog::fs::CrashFs;

    use super::*;

    const MIB: u64 = 1 << 20;

    fn new_controller() -> (WriteController, CrashFs) {
        let fs = CrashFs::new();
        let budget = DiskBudget::new(Arc::new(fs.clone()), Path::new("/"), Some(100 * MIB));
        (WriteController::new(budget.unwrap()), fs)
    }

    fn measure(controller: &WriteController, fs: &CrashFs, free_bytes: u64) {
        fs.set_capacity(Some(free_bytes));
        controller.budget.measure(Default::default).unwrap();
    }

    fn size(log_bytes: u64) -> WriteSize {
        WriteSize {
            log_bytes,
            index_bytes: 0,
        }
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[tokio::test(start_paused = true)]
    async fn the_pace_delays_puts_and_rejects_none() {
        let (controller, _fs) = new_controller();
        controller.set_pace(Some(MIB));
        for (kind, mib, seconds) in [
            (SpaceUser::Put, 2, 0),
            (SpaceUser::Put, 100, 2),
            (SpaceUser::Delete, 1, 0),
            (SpaceUser::Put, 1, 5),
        ] {
            let start = Instant::now();
            controller.admit(size(mib * MIB), kind, soon()).await.unwrap();
            assert_eq!(start.elapsed().as_secs(), seconds, "{kind:?} of {mib} MiB");
        }
        assert_eq!(controller.write_stalls().delayed, 2);
        assert_eq!(controller.write_stall_cause(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn writes_stop_between_two_measurements() {
        let (controller, fs) = new_controller();
        measure(&controller, &fs, 150 * MIB);
        let mut admitted = 0;
        while controller
            .admit(size(MIB), SpaceUser::Put, Instant::now())
            .await
            .is_ok()
        {
            admitted += 1;
        }
        assert_eq!(admitted, 50);
    }

    /// Regression: deletes were rejected too, and only a restart with another reserve helped.
    #[tokio::test(start_paused = true)]
    async fn deletes_may_use_part_of_the_reserve() {
        let (controller, fs) = new_controller();
        let admit = async |bytes, kind| controller.admit(size(bytes), kind, Instant::now()).await;
        let accepts_deletes = |cause| {
            matches!(
                cause,
                WriteStallCause::Disk {
                    accepts_deletes: true,
                    ..
                }
            )
        };
        measure(&controller, &fs, 30 * MIB);
        assert!(controller.write_stall_cause().is_some());
        assert!(accepts_deletes(admit(1, SpaceUser::Put).await.unwrap_err()));
        assert!(admit(1, SpaceUser::Delete).await.is_ok());
        assert!(!accepts_deletes(
            admit(6 * MIB, SpaceUser::Delete).await.unwrap_err()
        ));
        measure(&controller, &fs, 24 * MIB);
        assert!(admit(1, SpaceUser::Delete).await.is_err());
        assert!(!accepts_deletes(admit(1, SpaceUser::Put).await.unwrap_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_write_continues_once_space_is_freed() {
        let (controller, fs) = new_controller();
        let controller = Arc::new(controller);
        measure(&controller, &fs, 10 * MIB);
        assert!(controller.disk().is_short());
        let waiting = tokio::spawn({
            let controller = controller.clone();
            async move { controller.admit(size(MIB), SpaceUser::Put, soon()).await }
        });
        tokio::task::yield_now().await;
        measure(&controller, &fs, 126 * MIB);
        waiting.await.unwrap().unwrap();
        let waited = WriteStalls {
            delayed: 1,
            rejected: 0,
        };
        assert_eq!(controller.write_stalls(), waited);
    }
}
