//! Paces GC and writers, so that garbage levels off below the space limit without a sudden write stall.
//!
//! As more of the allowed garbage accumulates, GC speeds up first, and only then are writers slowed down:
//!
//! | Share of the allowed garbage | GC | Writers may go |
//! |---|---|---|
//! | up to 60 % | works a quarter of the time, unless clients leave the disk idle | at full speed |
//! | 70 % | works without pauses | at full speed |
//! | 76 % | | twice as fast as GC frees space |
//! | 80 % | | as fast as GC frees space |
//! | 112 % or more | | a fifth as fast |

use std::time::Duration;

use super::INTERVAL_MAX;
use super::jobs::Jobs;
use super::measure::{GarbageChange, Measurements};
use super::pins::long_readers;
use super::state::{Settings, State};
use crate::plan::{Pressure, START_SHARE, URGENT_SHARE};

/// Writers are not slowed below this share of the allowed garbage.
const PACED_SHARE: f64 = 0.72;
/// At this share, writers may go exactly as fast as GC frees space.
const BALANCED_SHARE: f64 = 0.8;
/// Writers are slowed no further beyond this share, so that a stuck job cannot stop them completely.
const SLOWEST_SHARE: f64 = 1.12;
/// Fraction of the freed space that writers may refill. The rest brings the store back below its limit.
const WRITERS_PART: f64 = 0.875;
/// Even at its slowest, a job works for this fraction of the time.
const DUTY_MIN: f64 = 0.25;
/// Shortest time between two decisions.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Decide often enough that writers add at most this share of the allowed garbage between two decisions.
const INTERVAL_SHARE: f64 = 0.02;

/// The result of [`decide`]. [`Decisions`](super::Decisions) describes the fields.
pub(super) struct Pace {
    pub(super) pause_ratio: f64,
    pub(super) write_pace: Option<u64>,
    pub(super) interval: Duration,
    pub(super) is_urgent: bool,
}

/// Decides how fast GC and writers may go. Writers are slowed only while GC can free space for them.
pub(super) fn decide(
    settings: &Settings,
    state: &State,
    measured: &Measurements,
    pressure: &Pressure,
    jobs: &Jobs,
    writer_share: &mut WriterShare,
) -> Pace {
    let is_gc_working = state.allows_automatic_gc(settings) && !is_gc_blocked(state, measured, jobs);
    writer_share.update(pressure, measured.garbage_change, is_gc_working);
    let gc_rate = measured.gc_rate.filter(|_| is_gc_working);
    Pace {
        pause_ratio: pause_ratio(measured, pressure),
        write_pace: gc_rate.and_then(|rate| writer_share.pace(rate)),
        interval: interval(measured, pressure),
        is_urgent: is_gc_working && pressure.is_urgent(),
    }
}

/// Whether GC frees no space for now, however long writers wait.
fn is_gc_blocked(state: &State, measured: &Measurements, jobs: &Jobs) -> bool {
    state.worker.has_failed
        || long_readers(state).next().is_some()
        || state.worker.merges_more_than(measured.limits.job_bytes_max)
        || jobs.lacks_needed_job
}

/// Returns the seconds for which a job pauses per second of work. Unlike a limit in bytes, this suits every
/// disk.
fn pause_ratio(measured: &Measurements, pressure: &Pressure) -> f64 {
    if measured.is_idle {
        return 0.0;
    }
    let urgency = (pressure.share() - START_SHARE) / (URGENT_SHARE - START_SHARE);
    1.0 / urgency.clamp(DUTY_MIN, 1.0) - 1.0
}

/// Returns the time until the next decision.
fn interval(measured: &Measurements, pressure: &Pressure) -> Duration {
    let seconds = pressure.allowed_bytes() as f64 * INTERVAL_SHARE / measured.write_rate;
    Duration::from_secs_f64(seconds.min(INTERVAL_MAX.as_secs_f64())).max(INTERVAL_MIN)
}

/// The share of the allowed garbage that sets the pace of writers.
///
/// It rises only while writers outpace a working GC. Writers are therefore not slowed for garbage that they
/// did not cause by their speed: garbage from a large delete, a shortened history, a released pin or a GC
/// pause, or garbage left over from before a restart.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriterShare {
    share: f64,
}

impl WriterShare {
    fn update(&mut self, pressure: &Pressure, change: GarbageChange, is_gc_working: bool) {
        let written = if is_gc_working { change.written } else { 0.0 };
        let rise = (written - change.freed * WRITERS_PART) / pressure.allowed_bytes() as f64;
        let share = (self.share + rise).min(pressure.share());
        self.share = share.clamp(START_SHARE, SLOWEST_SHARE);
    }

    /// Returns the limit of writers for this rate of GC, both in bytes per second.
    fn pace(self, gc_rate: f64) -> Option<u64> {
        let slowdown = (self.share - PACED_SHARE) / (BALANCED_SHARE - PACED_SHARE);
        (slowdown > 0.0).then(|| ((gc_rate / slowdown) as u64).max(1))
    }
}
