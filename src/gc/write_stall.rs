//! Write stalls: delays writes near the limit on space amplification, and rejects them before it is exceeded.
//!
//! Writes are also rejected when only the disk reserve is left, which gc needs to free space. Deletes may use a part of the
//! reserve: without them, an operator could not free a disk that is full of live data.
//!
//! The space limit applies to this node only, and only where writes are proposed: on the leader. A follower whose disk is
//! full rejects appends until space is freed; the other members continue without it.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_values::gc_plan::{Pressure, SpaceState};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Minimum rate of delayed writes, in bytes per second.
const DELAYED_RATE_MIN: u64 = 64 << 10;

/// Free space of the disk of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Disk {
    /// Bytes available to this process.
    pub free_bytes: u64,
    /// Bytes reserved for gc.
    pub reserve_bytes: u64,
    /// The log waits for space: the disk refused its last write.
    pub full: bool,
    /// Puts are rejected. Set when the disk is full or less than the reserve is free, cleared when 5/4 of the reserve are free.
    pub low: bool,
}

impl Disk {
    /// Returns the state that follows `self` when `free_bytes` are free.
    pub(super) fn with_free_bytes(self, free_bytes: u64) -> Disk {
        let needed = if self.low {
            self.reserve_bytes + self.reserve_bytes / 4
        } else {
            self.reserve_bytes
        };
        Disk {
            free_bytes,
            low: self.full || free_bytes < needed,
            ..self
        }
    }

    /// Returns the free bytes that puts may use.
    pub fn available_bytes(&self) -> u64 {
        if self.low {
            0
        } else {
            self.free_bytes.saturating_sub(self.reserve_bytes)
        }
    }

    /// Whether deletes are admitted: they may use the first quarter of the reserve.
    fn accepts_deletes(&self) -> bool {
        !self.full && self.free_bytes >= self.reserve_bytes - self.reserve_bytes / 4
    }

    /// Whether appends from the leader are accepted: they may use the first half of the reserve.
    pub(super) fn accepts_appends(&self) -> bool {
        !self.full && self.free_bytes >= self.reserve_bytes / 2
    }
}

/// Space of this node, as last measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// Size of log and values compared with the space limit; `None` without automatic gc, because there is no limit then.
    pub pressure: Option<Pressure>,
    /// An operator has paused gc.
    pub paused: bool,
    /// The disk.
    pub disk: Disk,
    /// Mean write rate while no write was delayed, in bytes per second.
    pub unstalled_bytes_per_second: u64,
}

impl Space {
    /// Whether gc has priority over the foreground.
    pub(super) fn is_urgent(&self) -> bool {
        self.disk.low || self.state() >= SpaceState::Urgent
    }

    /// Returns the state of the space pressure; `Calm` without a limit.
    pub fn state(&self) -> SpaceState {
        self.pressure.map_or(SpaceState::Calm, |pressure| pressure.state)
    }

    /// Returns the condition for a write after `more` bytes were written since the measurement.
    fn stall_condition(&self, more: u64, kind: WriteKind) -> WriteStallCondition {
        let disk = self
            .disk
            .with_free_bytes(self.disk.free_bytes.saturating_sub(more));
        let has_space = match kind {
            WriteKind::Put => !disk.low,
            WriteKind::Delete => disk.accepts_deletes(),
        };
        if !has_space {
            return WriteStallCondition::Stopped;
        }
        let Some(pressure) = self
            .pressure
            .map(|pressure| pressure.with_file_bytes(pressure.file_bytes + more))
        else {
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

/// Effect of a write on the space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteKind {
    /// Needs space.
    Put,
    /// Lets gc free space.
    Delete,
}

/// Whether writes are admitted, as in RocksDB.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteStallCondition {
    Normal,
    Delayed { bytes_per_second: u64 },
    Stopped,
}

/// Why a write was rejected: the space at that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteStallCause(pub Space);

impl fmt::Display for WriteStallCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(pressure) = self.0.pressure else {
            let Disk {
                free_bytes,
                reserve_bytes,
                ..
            } = self.0.disk;
            return write!(
                f,
                "disk almost full: {free_bytes} bytes free, reserve {reserve_bytes} bytes"
            );
        };
        write!(f, "{pressure}")?;
        if self.0.paused {
            f.write_str("; gc is paused, run `kvctl gc resume`")
        } else {
            Ok(())
        }
    }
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
    /// Bytes admitted since `space` was measured.
    admitted_bytes: AtomicU64,
    /// Earliest time for the next delayed write.
    next_delayed: Mutex<Instant>,
    delayed: AtomicU64,
    rejected: AtomicU64,
}

impl WriteController {
    /// Creates a controller that admits every write until the first [`WriteController::update`].
    pub fn new(disk_reserve_bytes: u64) -> WriteController {
        let space = Space {
            pressure: None,
            paused: false,
            disk: Disk {
                free_bytes: u64::MAX,
                reserve_bytes: disk_reserve_bytes,
                full: false,
                low: false,
            },
            unstalled_bytes_per_second: 0,
        };
        WriteController {
            space: watch::Sender::new(space),
            admitted_bytes: AtomicU64::new(0),
            next_delayed: Mutex::new(Instant::now()),
            delayed: AtomicU64::new(0),
            rejected: AtomicU64::new(0),
        }
    }

    /// Returns the space as last measured.
    pub fn space(&self) -> Space {
        *self.space.borrow()
    }

    /// Returns the number of stalled writes.
    pub fn write_stalls(&self) -> WriteStalls {
        WriteStalls {
            delayed: self.delayed.load(Ordering::Relaxed),
            rejected: self.rejected.load(Ordering::Relaxed),
        }
    }

    /// Sets the measured space, and wakes stalled writes.
    pub(super) fn update(&self, space: Space) {
        self.admitted_bytes.store(0, Ordering::Relaxed);
        self.space.send_replace(space);
    }

    /// Returns the bytes admitted since the last update.
    pub(super) fn admitted_bytes(&self) -> u64 {
        self.admitted_bytes.load(Ordering::Relaxed)
    }

    /// Whether a write of `bytes` would be admitted now without a delay.
    pub fn admits_now(&self, bytes: u64, kind: WriteKind) -> bool {
        self.space().stall_condition(self.admitted_bytes() + bytes, kind) == WriteStallCondition::Normal
    }

    /// Returns why a put would be rejected now; `None` if it would be admitted.
    pub fn write_stall_cause(&self) -> Option<WriteStallCause> {
        let space = self.space();
        let condition = space.stall_condition(self.admitted_bytes(), WriteKind::Put);
        (condition == WriteStallCondition::Stopped).then_some(WriteStallCause(space))
    }

    /// Admits a write of `bytes`; waits until `deadline` at most.
    ///
    /// Errors: writes were still stalled at `deadline`; nothing was proposed.
    pub async fn admit(&self, bytes: u64, kind: WriteKind, deadline: Instant) -> Result<(), WriteStallCause> {
        let mut waited = false;
        let mut updates = None;
        loop {
            let space = self.space();
            let slot = match space.stall_condition(self.admitted_bytes(), kind) {
                WriteStallCondition::Normal => break,
                WriteStallCondition::Delayed { bytes_per_second } => {
                    self.reserve_slot(bytes, bytes_per_second, deadline)
                }
                WriteStallCondition::Stopped => None,
            };
            if let Some(slot) = slot {
                waited |= slot > Instant::now();
                tokio::time::sleep_until(slot).await;
                break;
            }
            let Some(updates) = &mut updates else {
                // Check again after subscribing: a subscriber does not see earlier updates.
                updates = Some(self.space.subscribe());
                continue;
            };
            if tokio::time::timeout_at(deadline, updates.changed())
                .await
                .is_err()
            {
                self.rejected.fetch_add(1, Ordering::Relaxed);
                return Err(WriteStallCause(space));
            }
            waited = true;
        }
        self.admitted_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.delayed.fetch_add(u64::from(waited), Ordering::Relaxed);
        Ok(())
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
    use nezha_values::gc_plan::{Limits, Usage, pressure};

    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(file_bytes: u64, free_bytes: u64) -> Space {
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
            disk: WriteController::new(100 * MIB)
                .space()
                .disk
                .with_free_bytes(free_bytes),
            unstalled_bytes_per_second: 10 * MIB,
        }
    }

    fn soon() -> Instant {
        Instant::now() + Duration::from_secs(10)
    }

    #[tokio::test]
    async fn writes_are_delayed_then_rejected_with_a_cause() {
        let controller = WriteController::new(100 * MIB);
        controller.update(space(1000 * MIB, 1000 * MIB));
        let start = Instant::now();
        controller.admit(100 * MIB, WriteKind::Put, soon()).await.unwrap();
        assert_eq!(controller.write_stalls(), WriteStalls::default());

        // Half way between the two thresholds: half of 10 MiB per second.
        let half = space(1894 * MIB, 10_000 * MIB);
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
        assert!(error.to_string().contains("writes are delayed"), "{error}");

        controller.update(Space {
            paused: true,
            ..space(1990 * MIB, 10_000 * MIB)
        });
        let error = controller
            .admit(1, WriteKind::Put, Instant::now() + Duration::from_millis(20))
            .await
            .unwrap_err();
        let text = error.to_string();
        assert!(
            text.contains("writes are rejected") && text.contains("gc resume"),
            "{text}"
        );
        assert_eq!(controller.write_stalls().rejected, 2);
    }

    /// Writes admitted since the last measurement count.
    #[tokio::test]
    async fn writes_stop_between_two_measurements() {
        let controller = WriteController::new(100 * MIB);
        controller.update(space(1800 * MIB, 10_000 * MIB));
        let mut admitted = 0;
        while controller
            .admit(MIB, WriteKind::Put, Instant::now())
            .await
            .is_ok()
        {
            admitted += 1;
        }
        assert!((50..=150).contains(&admitted), "{admitted}");
        let controller = WriteController::new(100 * MIB);
        controller.update(space(0, 150 * MIB));
        let mut admitted = 0;
        while controller
            .admit(MIB, WriteKind::Put, Instant::now())
            .await
            .is_ok()
        {
            admitted += 1;
        }
        assert!((50..=52).contains(&admitted), "{admitted}");
    }

    /// Regression: deletes were rejected too, and only a restart with another reserve helped.
    #[tokio::test]
    async fn deletes_may_use_part_of_the_reserve() {
        let controller = WriteController::new(100 * MIB);
        let admits = async |kind| controller.admit(1, kind, Instant::now()).await.is_ok();
        controller.update(space(0, 80 * MIB));
        assert!(controller.write_stall_cause().is_some());
        assert!(!admits(WriteKind::Put).await && admits(WriteKind::Delete).await);
        controller.update(space(0, 74 * MIB));
        assert!(!admits(WriteKind::Delete).await);
    }

    #[tokio::test]
    async fn stalled_write_continues_once_space_is_freed() {
        let controller = std::sync::Arc::new(WriteController::new(100 * MIB));
        controller.update(space(1000 * MIB, 10 * MIB));
        assert!(controller.space().is_urgent());
        let waiting = tokio::spawn({
            let controller = controller.clone();
            async move { controller.admit(MIB, WriteKind::Put, soon()).await }
        });
        tokio::task::yield_now().await;
        let low = controller.space().disk;
        assert!(
            low.with_free_bytes(124 * MIB).low,
            "cleared at 5/4 of the reserve"
        );
        assert!(!low.accepts_appends() && low.with_free_bytes(50 * MIB).accepts_appends());
        let clear = low.with_free_bytes(125 * MIB);
        assert!(!clear.low);
        controller.update(Space {
            disk: clear,
            ..space(1000 * MIB, 1000 * MIB)
        });
        waiting.await.unwrap().unwrap();
        let waited = WriteStalls {
            delayed: 1,
            rejected: 0,
        };
        assert_eq!(controller.write_stalls(), waited);
    }
}
