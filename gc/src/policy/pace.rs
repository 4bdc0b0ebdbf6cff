//! The rate of gc and the pace of writers. Both follow the used share of the allowed garbage.
//!
//! | Share | Gc | Writers |
//! |---|---|---|
//! | 60 % | starts, and works for a quarter of the time | |
//! | 70 % | works without pauses | |
//! | 76 % | | twice as fast as gc frees space |
//! | 80 % | | as fast as gc frees space |
//! | 112 % or more | | a fifth as fast |

use std::time::{Duration, Instant};

use super::INTERVAL_MAX;
use super::state::{JobReport, State};
use crate::plan::{GcReason, Pressure, START_SHARE, URGENT_SHARE};

/// Writers have no limit below this share.
const PACED_SHARE: f64 = 0.72;
/// Writers are as fast as gc at this share.
const BALANCED_SHARE: f64 = 0.8;
/// The pace stops falling at this share, so that a hanging job does not stop writers.
const SLOWEST_SHARE: f64 = 1.12;
/// Part of the freed space that writers may fill again. The rest brings a store back below its limit.
const WRITERS_PART: f64 = 0.875;
/// Least part of the time for which a job works.
const DUTY_MIN: f64 = 0.25;
/// Period of the mean write rate. After this time without a write, gc runs without pauses.
const WRITE_PERIOD: Duration = Duration::from_secs(1);
/// Weight of a job in the mean rate of gc, relative to the next job.
const JOB_DECAY: f64 = 0.8;
/// Shortest time between two decisions.
const INTERVAL_MIN: Duration = Duration::from_millis(20);
/// Share of the allowed garbage that writers should add between two decisions at most.
const INTERVAL_SHARE: f64 = 0.02;

/// The change of the garbage since the previous decision, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GarbageChange {
    /// Writes that have not added data. A delete counts only with its log entry.
    written: f64,
    /// Garbage that gc has freed. A running job counts in proportion to its progress.
    freed: f64,
}

/// The counters at one decision.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    written_bytes: u64,
    data_bytes: u64,
    freed_by_running_job: f64,
}

/// The recent rates of writers and of gc.
#[derive(Debug, Clone, Default)]
pub(super) struct Rates {
    previous: Option<Sample>,
    written_at: Option<Instant>,
    write_rate: f64,
    /// Weighted sums over the recent jobs that were chosen for their garbage.
    freed_bytes: f64,
    busy_seconds: f64,
}

impl Rates {
    pub(super) fn update(&mut self, state: &State) -> GarbageChange {
        let finished = &state.worker.finished;
        for job in finished {
            if matches!(
                job.reason,
                GcReason::Empty | GcReason::SpaceBound | GcReason::Garbage
            ) {
                self.freed_bytes = self.freed_bytes * JOB_DECAY + job.freed_bytes as f64;
                self.busy_seconds = self.busy_seconds * JOB_DECAY + job.busy.as_secs_f64();
            }
        }
        let now = Sample {
            at: state.now,
            written_bytes: state.written_bytes,
            data_bytes: state.data_bytes,
            freed_by_running_job: state.worker.running.as_ref().map_or(0.0, freed_so_far),
        };
        let Some(before) = self.previous.replace(now) else {
            return GarbageChange::default();
        };
        let written = now.written_bytes - before.written_bytes;
        if written > 0 {
            self.written_at = Some(now.at);
        }
        let period = WRITE_PERIOD.as_secs_f64();
        let elapsed = (now.at - before.at).as_secs_f64();
        self.write_rate = (self.write_rate * period + written as f64) / (period + elapsed);

        let added = now.data_bytes.saturating_sub(before.data_bytes);
        let freed: u64 = finished.iter().map(|job| job.freed_bytes).sum();
        GarbageChange {
            written: written.saturating_sub(added) as f64,
            freed: (freed as f64 + now.freed_by_running_job - before.freed_by_running_job).max(0.0),
        }
    }

    /// Returns the rate of writes, in bytes per second.
    pub(super) fn write_rate(&self) -> f64 {
        self.write_rate
    }

    /// Whether clients have stopped writing.
    pub(super) fn is_idle(&self, now: Instant) -> bool {
        self.written_at.is_none_or(|at| now - at >= WRITE_PERIOD)
    }

    /// Returns the bytes that gc frees per second of work. Before the first job for garbage has finished, the
    /// estimate is half of the rate at which the `running` job copies.
    pub(super) fn gc_rate(&self, running: Option<JobReport>) -> Option<f64> {
        if self.busy_seconds > 0.0 {
            return Some(self.freed_bytes / self.busy_seconds);
        }
        let job = running.filter(|job| job.copied_bytes > job.copy_bytes / 4)?;
        Some(job.copied_bytes as f64 / job.busy.as_secs_f64() / 2.0)
    }

    /// Returns the seconds for which a job pauses per second of work. Unlike a limit in bytes, this suits
    /// every disk.
    pub(super) fn pause_ratio(&self, pressure: &Pressure, now: Instant) -> f64 {
        if self.is_idle(now) {
            return 0.0;
        }
        let urgency = (pressure.share() - START_SHARE) / (URGENT_SHARE - START_SHARE);
        1.0 / urgency.clamp(DUTY_MIN, 1.0) - 1.0
    }

    /// Returns the time until the next decision.
    pub(super) fn interval(&self, pressure: &Pressure) -> Duration {
        let seconds = pressure.allowed_bytes() as f64 * INTERVAL_SHARE / self.write_rate;
        Duration::from_secs_f64(seconds.min(INTERVAL_MAX.as_secs_f64())).max(INTERVAL_MIN)
    }
}

fn freed_so_far(job: &JobReport) -> f64 {
    let progress = job.copied_bytes as f64 / job.copy_bytes.max(1) as f64;
    job.freed_bytes as f64 * progress.min(1.0)
}

/// The share of the allowed garbage that sets the pace of writers.
///
/// It rises only if writers are faster than a working gc. Other garbage slows no writer: that of a delete,
/// of a shorter history, of an ended pin, of a pause, and of the previous process.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct WriterShare {
    share: f64,
}

impl WriterShare {
    pub(super) fn update(&mut self, pressure: &Pressure, change: GarbageChange, is_gc_working: bool) {
        let written = if is_gc_working { change.written } else { 0.0 };
        let rise = (written - change.freed * WRITERS_PART) / pressure.allowed_bytes() as f64;
        let share = (self.share + rise).min(pressure.share());
        self.share = share.clamp(START_SHARE, SLOWEST_SHARE);
    }

    /// Returns the limit of writers for this rate of gc, both in bytes per second.
    pub(super) fn pace(self, gc_rate: f64) -> Option<u64> {
        let slowdown = (self.share - PACED_SHARE) / (BALANCED_SHARE - PACED_SHARE);
        (slowdown > 0.0).then(|| ((gc_rate / slowdown) as u64).max(1))
    }
}
