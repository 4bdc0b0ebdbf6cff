//! Decides when background jobs may use the disk, so that sorting does not slow down clients.
//!
//! A limit in bytes per second would suit only one kind of machine, so the policy estimates the client *load*
//! relative to this one. The load is the sum of two terms:
//! - The write rate, divided by an eighth of the rate at which this member sorts. The log's busy time would
//!   be a poor measure, because group commit keeps it syncing almost constantly even under light writes.
//! - The number of gets that are waiting for the disk. Scans do not count, because they benefit from sorting.
//!
//! | Load | Does a job start? | Share of the time that it works |
//! |---|---|---|
//! | 0 | yes | all |
//! | light: up to 1 | yes | at least a quarter, which sorts twice as fast as clients write |
//! | heavy: above 1 | yes, but under heavy writes only to measure the sort rate | 3 % |

use std::time::{Duration, Instant};

use super::jobs::Jobs;
use super::measure::Measurements;
use super::pins::long_readers;
use super::state::{Settings, State};
use crate::plan::{GcJob, GcReason, Pressure, plan_background};

/// Writes count as heavy when they exceed this share of the sort rate.
const HEAVY_SHARE: f64 = 0.125;
/// Under heavy load, a job pauses for this many seconds per second of work.
const HEAVY_PAUSE_RATIO: f64 = 32.0;
/// Seconds of pause per second of work at a load of 1. Lighter loads pause proportionally less.
const LIGHT_PAUSE_RATIO_MAX: f64 = 3.0;
/// A running job must have worked this long before its rate is trusted.
const MEASURED_WORK_MIN: Duration = Duration::from_millis(500);
/// A measured sort rate is forgotten after this time, or one slow job could prevent all further ones.
const RATE_LIFETIME: Duration = Duration::from_mins(10);

/// The decisions about background jobs.
#[derive(Default)]
pub(super) struct Sorting {
    pub(super) job: Option<GcJob>,
    /// The active log segment must be sealed, so that a job can sort it.
    pub(super) seals_log: bool,
    /// Replaces the usual rate limit of the running job.
    pub(super) pause_ratio: Option<f64>,
}

/// The bytes that the latest background job has sorted per second of work, and the time of the measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SortRate(Option<(f64, Instant)>);

impl SortRate {
    /// Returns the rate; `None` if it is unknown.
    fn update(&mut self, state: &State) -> Option<f64> {
        let running = state.worker.running.filter(|job| job.busy >= MEASURED_WORK_MIN);
        for job in state.worker.finished.iter().chain(&running) {
            if job.reason == GcReason::Background {
                // A job first reads each byte, and then copies it.
                let bytes = (job.read_bytes + job.copied_bytes) as f64 / 2.0;
                self.0 = Some((bytes / job.busy.as_secs_f64(), state.now));
            }
        }
        let (rate, measured_at) = self.0?;
        (state.now - measured_at < RATE_LIFETIME).then_some(rate)
    }
}

/// Decides whether to sort in the background, and how fast. Sorting gets only the time and disk space that
/// `jobs` and clients leave.
pub(super) fn decide(
    settings: &Settings,
    state: &State,
    measured: &Measurements,
    pressure: &Pressure,
    jobs: &Jobs,
    sort_rate: &mut SortRate,
) -> Sorting {
    let sort_rate = sort_rate.update(state);
    let mut sorting = Sorting::default();
    if !state.allows_automatic_gc(settings) || jobs.next.is_some() || measured.is_disk_filling() {
        return sorting;
    }
    // Other work needs the worker, so a running job must end at the usual rate.
    if state.worker.has_waiting_work || state.needs_snapshot || pressure.needs_gc() {
        return sorting;
    }
    let is_idle = measured.is_idle;
    // `None` if the sort rate is unknown.
    let write_load = if is_idle {
        Some(0.0)
    } else {
        sort_rate.map(|rate| measured.write_rate / (rate * HEAVY_SHARE))
    };
    let wants_job = state.worker.wants_automatic_job();
    if let Some(job) = state.worker.running {
        let load = write_load.map(|load| load + state.waiting_gets as f64);
        let light_load = load.filter(|load| *load <= 1.0);
        let ratio = light_load.map_or(HEAVY_PAUSE_RATIO, |load| load * LIGHT_PAUSE_RATIO_MAX);
        sorting.pause_ratio = (job.reason == GcReason::Background).then_some(ratio);
    } else if (is_idle || wants_job)
        && write_load.is_none_or(|load| load <= 1.0)
        && long_readers(state).next().is_none()
        && let Some(limits) = measured.limits.for_background(state.usage, settings.memory_bytes)
    {
        sorting.seals_log = is_idle && state.must_sort_active(&limits);
        sorting.job = wants_job
            .then(|| plan_background(&state.segments, state.usage, &limits))
            .flatten();
    }
    sorting
}
