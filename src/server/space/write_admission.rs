//! Write stalls: delays writes near the limit on space amplification, and rejects them before it is exceeded.
//!
//! Writes are also rejected if they would take the disk space that gc and deletes need ([`DiskBudget`]): on
//! this node, or on a follower without which no majority can store them.
//!
//! The space limit applies to this node only, and only where writes are proposed: on the leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_gc::plan::{Pressure, SpaceState};
use tokio::sync::watch;
use tokio::time::Instant;

use nezha_store::{Disk, DiskBudget, PendingWrite, WriteKind};

use crate::platform::Mutex;

/// Minimum rate of delayed writes, in bytes per second.
const DELAYED_RATE_MIN: u64 = 64 << 10;
/// The largest put of etcd. A larger one that does not fit does not make the member unhealthy.
const ORDINARY_PUT_BYTES_MAX: u64 = 1536 << 10;

/// Space of this node, as last measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of log and values compared with the space limit; `None` without automatic gc, because there is no
    /// limit then.
    pub pressure: Option<Pressure>,
    /// An operator has paused gc.
    pub paused: bool,
    /// The disk.
    pub disk: Disk,
    /// Mean write rate while no write was delayed, in bytes per second.
    pub unstalled_bytes_per_second: u64,
    /// [`DiskBudget::admitted_bytes`] before the measurement. `pressure` may lack all later writes.
    pub admitted_bytes: u64,
}

impl Space {
    /// Whether gc has priority over the foreground.
    pub fn is_urgent(&self) -> bool {
        self.disk.is_short() || self.state() >= SpaceState::Urgent
    }

    /// Returns the state of the space pressure; `Calm` without a limit.
    pub fn state(&self) -> SpaceState {
        self.pressure.map_or(SpaceState::Calm, |pressure| pressure.state)
    }

    /// Returns the bytes by which the files can grow before writes are delayed or rejected.
    pub fn spare_bytes(&self, is_leader: bool) -> u64 {
        let limited = self.pressure.filter(|_| is_leader);
        let below_limit = limited.map(|pressure| pressure.slow_bytes.saturating_sub(pressure.file_bytes));
        self.disk.available_bytes().min(below_limit.unwrap_or(u64::MAX))
    }

    /// Returns the condition that the space limit sets.
    fn stall_condition(&self) -> WriteStallCondition {
        let Some(pressure) = self.pressure else {
            return WriteStallCondition::Normal;
        };
        match pressure.state {
            SpaceState::Calm | SpaceState::Urgent => WriteStallCondition::Normal,
            SpaceState::Slow => {
                let normal = u128::from(self.unstalled_bytes_per_second);
                let rate = normal * u128::from(pressure.write_per_mille) / 1000;
                let rate = u64::try_from(rate).unwrap_or(u64::MAX);
                WriteStallCondition::Delayed {
                    bytes_per_second: rate.max(DELAYED_RATE_MIN),
                }
            }
            SpaceState::Refuse => WriteStallCondition::Stopped,
        }
    }
}

/// Whether writes are admitted, as in RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteStallCondition {
    Normal,
    Delayed { bytes_per_second: u64 },
    Stopped,
}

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
        /// Name of the follower.
        name: String,
        /// Bytes that it still has for puts.
        free: u64,
        /// Size of the put.
        needed: u64,
    },
    /// Log and values are close to their space limit. The text has their sizes and the next step.
    SpaceLimit(String),
}

/// Number of stalled writes since the start of the process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WriteStalls {
    /// Writes that waited and were then admitted.
    pub delayed: u64,
    /// Writes that were rejected.
    pub rejected: u64,
}

/// Admits, delays or rejects writes, depending on the space.
#[derive(Debug)]
pub struct WriteController {
    space: watch::Sender<Space>,
    budget: Arc<DiskBudget>,
    /// Limit of `budget` for puts, from the free space of the follower `fullest_needed`.
    follower_limit: AtomicU64,
    /// Name of the follower with the least free space among those that a majority needs.
    fullest_needed: Mutex<String>,
    /// Earliest time for the next delayed write.
    next_delayed: Mutex<Instant>,
    delayed: AtomicU64,
    rejected: AtomicU64,
    /// Size of the last rejected put up to [`ORDINARY_PUT_BYTES_MAX`]; 1 before the first one.
    rejected_put_bytes: AtomicU64,
}

impl WriteController {
    /// Creates a controller that admits every write until the first [`WriteController::update`].
    pub fn new(disk_reserve_bytes: u64, budget: Arc<DiskBudget>) -> WriteController {
        let space = Space {
            pressure: None,
            paused: false,
            disk: Disk::unmeasured(disk_reserve_bytes),
            unstalled_bytes_per_second: 0,
            admitted_bytes: 0,
        };
        WriteController {
            space: watch::Sender::new(space),
            budget,
            follower_limit: AtomicU64::new(u64::MAX),
            fullest_needed: Mutex::default(),
            next_delayed: Mutex::new(Instant::now()),
            delayed: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
            rejected_put_bytes: AtomicU64::new(1),
        }
    }

    /// Returns the space as last measured.
    pub fn space(&self) -> Space {
        *self.space.borrow()
    }

    /// Returns the space that decides about write stalls: the last measurement, and the writes since then.
    pub fn current_space(&self) -> Space {
        let (space, admitted_bytes) = (self.space(), self.budget.admitted_bytes());
        let more = admitted_bytes.saturating_sub(space.admitted_bytes);
        Space {
            pressure: space
                .pressure
                .map(|old| old.with_file_bytes(old.file_bytes + more)),
            admitted_bytes,
            ..space
        }
    }

    /// Returns the number of stalled writes.
    pub fn write_stalls(&self) -> WriteStalls {
        WriteStalls {
            delayed: self.delayed.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    /// Sets the measured space, and wakes stalled writes.
    pub fn update(&self, space: Space) {
        self.space.send_replace(space);
    }

    /// Sets the follower that limits puts, with the limit of the [`DiskBudget`] that its free space allows.
    pub fn set_follower_limit(&self, follower: Option<(String, u64)>) {
        let (name, limit) = follower.unwrap_or((String::new(), u64::MAX));
        *self.fullest_needed.lock() = name;
        self.follower_limit.store(limit, Ordering::Relaxed);
    }

    /// Returns the limit of the [`DiskBudget`] for a write.
    fn limit(&self, disk: &Disk, kind: WriteKind) -> u64 {
        match kind {
            WriteKind::Put => disk.limit(kind).min(self.follower_limit.load(Ordering::Relaxed)),
            _ => disk.limit(kind),
        }
    }

    /// Returns the condition for a write of `bytes`. The space limit ignores its size, which may exceed the
    /// whole limit.
    fn condition(&self, space: &Space, bytes: u64, kind: WriteKind) -> WriteStallCondition {
        if self.budget.admitted_bytes() + bytes > self.limit(&space.disk, kind) {
            return WriteStallCondition::Stopped;
        }
        space.stall_condition()
    }

    /// Returns why a write of `bytes` is stalled.
    fn cause(&self, space: &Space, bytes: u64, kind: WriteKind) -> WriteStallCause {
        let (disk, admitted) = (&space.disk, self.budget.admitted_bytes());
        if admitted + bytes > disk.limit(kind) {
            return WriteStallCause::Disk {
                free: self.budget.free_bytes(disk),
                needed: disk.floor_bytes(kind) + bytes,
                accepts_deletes: kind == WriteKind::Put && admitted < disk.limit(WriteKind::Delete),
            };
        }
        let free = self.limit(disk, kind).saturating_sub(admitted);
        match space.pressure.filter(|_| bytes <= free) {
            Some(pressure) if space.paused => {
                WriteStallCause::SpaceLimit(format!("{pressure}; gc is paused, run `kvctl gc resume`"))
            }
            Some(pressure) => WriteStallCause::SpaceLimit(pressure.to_string()),
            None => WriteStallCause::Follower {
                name: self.fullest_needed.lock().clone(),
                free,
                needed: bytes,
            },
        }
    }

    /// Whether a write of `bytes` would be admitted now without a delay.
    pub fn admits_now(&self, bytes: u64, kind: WriteKind) -> bool {
        self.condition(&self.current_space(), bytes, kind) == WriteStallCondition::Normal
    }

    /// Returns why a put like the last rejected one, or the smallest put, would be rejected now; `None` if it
    /// would be admitted.
    pub fn write_stall_cause(&self) -> Option<WriteStallCause> {
        let (space, bytes) = (
            self.current_space(),
            self.rejected_put_bytes.load(Ordering::Relaxed),
        );
        let is_stopped = self.condition(&space, bytes, WriteKind::Put) == WriteStallCondition::Stopped;
        is_stopped.then(|| self.cause(&space, bytes, WriteKind::Put))
    }

    /// Admits a write of `bytes`; waits until `deadline` at most.
    ///
    /// Errors: the write was still stalled at `deadline`; nothing was proposed.
    pub async fn admit(
        &self,
        bytes: u64,
        kind: WriteKind,
        deadline: Instant,
    ) -> Result<PendingWrite, WriteStallCause> {
        let mut waited = false;
        let mut updates = None;
        loop {
            let mut space = self.current_space();
            let has_slot = match self.condition(&space, bytes, kind) {
                WriteStallCondition::Normal => true,
                WriteStallCondition::Delayed { bytes_per_second } => {
                    let slot = self.reserve_slot(bytes, bytes_per_second, deadline);
                    if let Some(slot) = slot {
                        waited |= slot > Instant::now();
                        tokio::time::sleep_until(slot).await;
                        space = self.current_space();
                    }
                    slot.is_some()
                }
                WriteStallCondition::Stopped => false,
            };
            // Concurrent writes may have taken the disk space since the check above.
            if has_slot && let Some(pending) = self.budget.try_admit(bytes, self.limit(&space.disk, kind)) {
                self.delayed.fetch_add(u64::from(waited), Ordering::Relaxed);
                return Ok(pending);
            }
            let Some(updates) = &mut updates else {
                // Check again after subscribing: a subscriber does not see earlier updates.
                updates = Some(self.space.subscribe());
                continue;
            };
            let cause = self.cause(&space, bytes, kind);
            if matches!(cause, WriteStallCause::Disk { .. }) {
                self.budget.record_stopped(bytes);
            }
            if tokio::time::timeout_at(deadline, updates.changed())
                .await
                .is_err()
            {
                self.rejected.fetch_add(1, Ordering::Relaxed);
                if kind == WriteKind::Put && bytes <= ORDINARY_PUT_BYTES_MAX {
                    self.rejected_put_bytes.store(bytes, Ordering::Relaxed);
                }
                return Err(cause);
            }
            waited = true;
        }
    }

    /// Returns when a delayed write may continue, in order of arrival; `None` if that is after `deadline`.
    fn reserve_slot(&self, bytes: u64, bytes_per_second: u64, deadline: Instant) -> Option<Instant> {
        let mut next = self.next_delayed.lock();
        let slot = (*next).max(Instant::now());
        if slot > deadline {
            return None;
        }
        *next = slot + Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        Some(slot)
    }
}

#[cfg(test)]
mod tests {
    use nezha_gc::plan::{Limits, Usage, pressure};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn new_controller() -> WriteController {
        WriteController::new(100 * MIB, Arc::default())
    }

    /// Returns the result of a measurement.
    fn space(controller: &WriteController, file_bytes: u64, free_bytes: u64) -> Space {
        let before = controller.space().disk;
        let disk = controller
            .budget
            .measure(before, false, || Ok::<_, ()>(free_bytes));
        let limits = Limits {
            space_floor_bytes: 0,
            segment_bytes: MIB,
            ..Limits::default()
        };
        let usage = Usage {
            file_bytes,
            live_bytes: 1000 * MIB,
        };
        Space {
            pressure: Some(pressure(&[], usage, &limits)),
            paused: false,
            disk: disk.unwrap(),
            unstalled_bytes_per_second: 10 * MIB,
            admitted_bytes: controller.budget.admitted_bytes(),
        }
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[tokio::test(start_paused = true)]
    async fn writes_are_delayed_then_rejected_with_a_cause() {
        let controller = new_controller();
        controller.update(space(&controller, 1000 * MIB, 1000 * MIB));
        let start = Instant::now();
        controller.admit(100 * MIB, WriteKind::Put, soon()).await.unwrap();
        assert_eq!(controller.write_stalls(), WriteStalls::default());

        // Half way between the two thresholds: half of 10 MiB per second.
        let half = space(&controller, 1894 * MIB, 10_000 * MIB);
        let rate = 10 * MIB * half.pressure.unwrap().write_per_mille / 1000;
        assert!((4 * MIB..6 * MIB).contains(&rate), "{rate}");
        controller.update(half);
        for _ in 0..3 {
            controller.admit(MIB, WriteKind::Put, soon()).await.unwrap();
        }
        // The third write waits for the two before it.
        assert!(
            start.elapsed() >= Duration::from_millis(300),
            "{:?}",
            start.elapsed()
        );
        assert_eq!(controller.write_stalls().delayed, 2);
        let error = controller
            .admit(MIB, WriteKind::Put, Instant::now())
            .await
            .unwrap_err();
        assert!(format!("{error:?}").contains("writes are delayed"), "{error:?}");

        controller.update(Space {
            paused: true,
            ..space(&controller, 1990 * MIB, 10_000 * MIB)
        });
        let error = controller
            .admit(1, WriteKind::Put, Instant::now() + Duration::from_millis(20))
            .await
            .unwrap_err();
        let text = format!("{error:?}");
        assert!(
            text.contains("writes are rejected") && text.contains("gc resume"),
            "{text}"
        );
        assert_eq!(controller.write_stalls().rejected, 2);
    }

    /// Writes admitted since the last measurement count.
    #[tokio::test(start_paused = true)]
    async fn writes_stop_between_two_measurements() {
        let controller = new_controller();
        controller.update(space(&controller, 1800 * MIB, 10_000 * MIB));
        let mut admitted = 0;
        while controller
            .admit(MIB, WriteKind::Put, Instant::now())
            .await
            .is_ok()
        {
            admitted += 1;
        }
        assert!((50..=150).contains(&admitted), "{admitted}");
        // Regression: the status and the error reported the state of the last measurement.
        assert!(controller.current_space().state() >= SpaceState::Slow);
        let error = controller.admit(MIB, WriteKind::Put, Instant::now()).await;
        assert!(
            format!("{error:?}").contains("until gc has freed space"),
            "{error:?}"
        );
        let controller = new_controller();
        controller.update(space(&controller, 0, 150 * MIB));
        let mut admitted = 0;
        while controller
            .admit(MIB, WriteKind::Put, Instant::now())
            .await
            .is_ok()
        {
            admitted += 1;
        }
        assert_eq!(admitted, 50);
    }

    /// Regression: a slow measurement made the controller forget the writes during it.
    #[tokio::test(start_paused = true)]
    async fn writes_during_a_measurement_count() {
        let controller = new_controller();
        let measured = space(&controller, 1800 * MIB, 10_000 * MIB);
        controller.admit(200 * MIB, WriteKind::Put, soon()).await.unwrap();
        controller.update(measured);
        assert_eq!(controller.current_space().state(), SpaceState::Refuse);
    }

    /// Regression: deletes were rejected too, and only a restart with another reserve helped.
    #[tokio::test(start_paused = true)]
    async fn deletes_may_use_part_of_the_reserve() {
        let controller = new_controller();
        let admit = async |bytes, kind| controller.admit(bytes, kind, Instant::now()).await;
        let accepts_deletes = |cause| {
            matches!(
                cause,
                WriteStallCause::Disk {
                    accepts_deletes: true,
                    ..
                }
            )
        };
        controller.update(space(&controller, 0, 80 * MIB));
        assert!(controller.write_stall_cause().is_some());
        assert!(accepts_deletes(admit(1, WriteKind::Put).await.unwrap_err()));
        assert!(admit(1, WriteKind::Delete).await.is_ok());
        assert!(!accepts_deletes(
            admit(6 * MIB, WriteKind::Delete).await.unwrap_err()
        ));
        controller.update(space(&controller, 0, 74 * MIB));
        assert!(admit(1, WriteKind::Delete).await.is_err());
        assert!(!accepts_deletes(admit(1, WriteKind::Put).await.unwrap_err()));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_write_continues_once_space_is_freed() {
        let controller = Arc::new(new_controller());
        controller.update(space(&controller, 1000 * MIB, 10 * MIB));
        assert!(controller.space().is_urgent());
        let waiting = tokio::spawn({
            let controller = controller.clone();
            async move { controller.admit(MIB, WriteKind::Put, soon()).await }
        });
        tokio::task::yield_now().await;
        controller.update(space(&controller, 1000 * MIB, 126 * MIB));
        waiting.await.unwrap().unwrap();
        let waited = WriteStalls {
            delayed: 1,
            rejected: 0,
        };
        assert_eq!(controller.write_stalls(), waited);
    }
}
