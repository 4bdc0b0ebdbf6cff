//! Turns a member's counters into the rates and limits that the later phases work with.

use std::time::{Duration, Instant};

use super::state::{JobReport, Settings, State};
use crate::plan::{GcReason, Limits};

/// Pins are revoked and sorting ends this long before writes would fill the disk, because GC needs time to
/// free space.
const LEAD_TIME: Duration = Duration::from_secs(10);
/// The write rate is averaged over this period. If it passes without a write, GC runs without pauses.
const WRITE_PERIOD: Duration = Duration::from_secs(1);
/// In the moving average of the GC rate, each job weighs this much relative to its successor.
const JOB_DECAY: f64 = 0.8;

/// The result of [`measure`].
#[derive(Clone)]
pub(super) struct Measurements {
    /// The planner's limits, adjusted to the disk, the memory and the history.
    pub(super) limits: Limits,
    /// Recent write rate, in bytes per second.
    pub(super) write_rate: f64,
    /// No client needs the disk: writes have stopped, and no get is waiting for it.
    pub(super) is_idle: bool,
    /// Bytes that GC frees per second of work, if known.
    pub(super) gc_rate: Option<f64>,
    pub(super) garbage_change: GarbageChange,
}

impl Measurements {
    /// Returns the bytes that clients are expected to write within [`LEAD_TIME`].
    pub(super) fn expected_bytes(&self) -> u64 {
        (self.write_rate * LEAD_TIME.as_secs_f64()) as u64
    }
}

/// Adds `state` to the running averages in `rates`, and returns the current values.
pub(super) fn measure(settings: &Settings, state: &State, rates: &mut Rates) -> Measurements {
    let garbage_change = rates.update(state);
    let limits = Limits {
        history_headroom_bytes: state.history.bytes_max.saturating_sub(state.history.value_bytes),
        available_bytes: state.disk.available_after(0),
        segment_bytes: settings.limits.segment_bytes.min(state.disk.value_segment_bytes),
        // A quarter of the memory is the cache of the index.
        is_beyond_memory: settings.memory_bytes > 0 && state.usage.live_bytes > settings.memory_bytes / 4 * 3,
        ..settings.limits.clone()
    };
    let mut measured = Measurements {
        limits,
        write_rate: rates.write_rate(),
        is_idle: rates.has_no_writes(state.now) && state.waiting_gets == 0,
        gc_rate: rates.gc_rate(state.worker.running),
        garbage_change,
    };
    // A sort takes space until it ends, and is pointless if a snapshot will replace the store.
    if measured.limits.available_bytes <= measured.expected_bytes() || state.needs_snapshot {
        measured.limits.sorts = false;
        measured.limits.requested_merge_bytes_max = measured.limits.job_bytes_max;
    }
    measured
}

/// The change of the garbage since the previous decision, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct GarbageChange {
    /// Bytes written that did not grow the data, and so replaced some. A delete counts only with the size of
    /// its log entry.
    pub(super) written: f64,
    /// Garbage that GC has freed. A running job counts in proportion to its progress.
    pub(super) freed: f64,
}

/// The counters at one decision.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    written_bytes: u64,
    data_bytes: u64,
    freed_by_running_job: f64,
}

/// The recent rates of writers and of GC.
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
    fn update(&mut self, state: &State) -> GarbageChange {
        let finished = &state.worker.finished;
        for job in finished {
            if matches!(job.reason, GcReason::Empty | GcReason::Garbage) {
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
    fn has_no_writes(&self, now: Instant) -> bool {
        self.written_at.is_none_or(|at| now - at >= WRITE_PERIOD)
    }

    /// Returns the bytes that GC frees per second of work. Before the first job for garbage has finished, the
    /// estimate is half of the rate at which the `running` job copies.
    fn gc_rate(&self, running: Option<JobReport>) -> Option<f64> {
        if self.busy_seconds > 0.0 {
            return Some(self.freed_bytes / self.busy_seconds);
        }
        let job = running.filter(|job| job.copied_bytes > job.copy_bytes / 4)?;
        Some(job.copied_bytes as f64 / job.busy.as_secs_f64() / 2.0)
    }
}

fn freed_so_far(job: &JobReport) -> f64 {
    let progress = job.copied_bytes as f64 / job.copy_bytes.max(1) as f64;
    job.freed_bytes as f64 * progress.min(1.0)
}
