//! Decides which job the worker runs next, and whether its running job must stop.
//!
//! The planner finds the job. This module chooses the segments and the limits that the planner sees.

use std::collections::BTreeSet;

use nezha_vlog::SegmentId;

use super::measure::Measurements;
use super::readers::Readers;
use super::state::{Settings, State};
use crate::plan::{GcJob, GcReason, LEVEL_BOTTOM, Pressure, SegmentStat, plan, plan_empty, plan_full};

/// Sealing the active log segment early is only worthwhile if it holds at least this much garbage, in bytes.
pub const SEALED_GARBAGE_MIN: u64 = 256 << 10;

/// The kind of job that the worker requests.
#[derive(Debug, Clone)]
pub enum JobRequest {
    /// A job that keeps the store within its limits.
    Automatic,
    /// The next job of `kvctl gc run`. It does not wait for long readers.
    ManualRun(ManualRun),
    /// A job that frees the garbage of some of these segments, for etcd's `Defragment`.
    Reclaim(BTreeSet<SegmentId>),
}

/// The progress of a manual GC run. It covers only the segments that existed when it was requested, so it
/// finishes even under constant writes.
#[derive(Debug, Clone, Default)]
pub struct ManualRun {
    segments: BTreeSet<SegmentId>,
    /// Segments that hold copies of their values. The run merges these too, but ignores new garbage in them.
    outputs: BTreeSet<SegmentId>,
    has_had_full_job: bool,
}

impl ManualRun {
    /// Adds the segments that exist when a run is requested.
    pub fn extend(&mut self, segments: impl IntoIterator<Item = SegmentId>) {
        self.segments.extend(segments);
    }

    /// Adds a job's outputs to the run if they hold its values. Call this after every job, even an
    /// interrupted one.
    pub fn record_job(&mut self, job: &GcJob, outputs: impl Iterator<Item = SegmentId>) {
        self.has_had_full_job |= job.reason == GcReason::Full;
        let has_old_input = job.inputs.iter().any(|id| self.segments.contains(id));
        if has_old_input || job.inputs.iter().all(|id| self.covers(id)) {
            self.outputs.extend(outputs);
        }
    }

    fn covers(&self, id: &SegmentId) -> bool {
        self.segments.contains(id) || self.outputs.contains(id)
    }

    /// Returns the segments as the planner sees them for this run. The full job needs all of L2.
    fn select(&self, stats: &[SegmentStat]) -> Vec<SegmentStat> {
        let is_selected = |stat: &&SegmentStat| self.covers(&stat.id) || stat.level == LEVEL_BOTTOM;
        let mut selected = Vec::from_iter(stats.iter().filter(is_selected).cloned());
        for stat in &mut selected {
            if stat.eligible && !self.segments.contains(&stat.id) {
                stat.overhead_bytes += stat.garbage_bytes();
            }
        }
        selected
    }
}

/// The result of [`decide`].
pub(super) struct Jobs {
    /// The job for the worker's request.
    pub(super) next: Option<GcJob>,
    /// No job may copy values until the previous job's inputs are deleted.
    pub(super) is_postponed: bool,
    /// A client's request would have a job if the disk had more space.
    pub(super) lacks_space: bool,
    pub(super) stops_running: bool,
    /// The active log segment must be sealed, so that a job can free its garbage or sort it for scans.
    pub(super) seals_log: bool,
    /// The store needs GC, but the planner has found no job.
    pub(super) lacks_needed_job: bool,
    /// An incoming snapshot lacks space, and GC cannot free any more.
    pub(super) is_gc_exhausted: bool,
}

/// The outcome of the last search for an automatic job. The planner runs only when the worker asks for a job,
/// so the decisions in between rely on this.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LastSearch {
    /// See [`Jobs::lacks_needed_job`].
    lacks_needed_job: bool,
    /// An incoming snapshot lacks space, and there is no garbage left to free for it.
    found_no_garbage: bool,
    /// See [`NextJob::missing_bytes`].
    pub(super) missing_bytes: u64,
}

/// Answers the worker's request, if it has one, and reports whether GC can still free space.
pub(super) fn decide(
    settings: &Settings,
    state: &State,
    measured: &Measurements,
    pressure: &Pressure,
    readers: &Readers,
    last_search: &mut LastSearch,
) -> Jobs {
    // When the disk is low, a job takes its space from the reserve. The previous job must have returned it.
    let is_postponed = measured.limits.available_bytes == 0 && state.obsolete_bytes > 0;
    let NextJob { job, missing_bytes } = next(settings, state, measured, readers.blocks_gc);
    let job = job.filter(|job| !is_postponed || job.copy_bytes == 0);

    if state.worker.wants_automatic_job() {
        *last_search = LastSearch {
            lacks_needed_job: job.is_none() && pressure.needs_gc(),
            found_no_garbage: job.is_none() && state.obsolete_bytes == 0 && readers.revoked.is_empty(),
            missing_bytes,
        };
    }
    // A later snapshot must wait for a new search.
    last_search.found_no_garbage &= state.lacks_snapshot_space();

    Jobs {
        lacks_space: job.is_none() && has_requested_work(settings, state, measured),
        next: job,
        is_postponed,
        stops_running: must_stop_running_job(state, measured),
        seals_log: state.allows_automatic_gc(settings)
            && (needs_active_garbage(state, pressure) || scans_need_active_segment(state, measured)),
        lacks_needed_job: last_search.lacks_needed_job,
        is_gc_exhausted: state.lacks_snapshot_space() && !can_free_more(settings, state, last_search),
    }
}

/// Whether a client's request would have a job on a disk of unlimited size.
fn has_requested_work(settings: &Settings, state: &State, measured: &Measurements) -> bool {
    if matches!(state.worker.request, None | Some(JobRequest::Automatic)) {
        return false;
    }
    let mut unlimited = measured.clone();
    unlimited.limits.available_bytes = u64::MAX;
    choose(settings, state, &state.segments, &unlimited, false).is_some()
}

/// Full and background jobs free no space until they finish, so they stop when the disk is filling. Sorting
/// in the background is also pointless if a snapshot will replace the store.
fn must_stop_running_job(state: &State, measured: &Measurements) -> bool {
    match state.worker.running.map(|job| job.reason) {
        Some(GcReason::Full) => measured.is_disk_filling(),
        Some(GcReason::Background) => measured.is_disk_filling() || state.needs_snapshot,
        _ => false,
    }
}

/// Whether an incoming snapshot or the space limit needs the garbage in the active log segment.
fn needs_active_garbage(state: &State, pressure: &Pressure) -> bool {
    let garbage_bytes = state.active_garbage_bytes();
    if garbage_bytes < SEALED_GARBAGE_MIN {
        return false;
    }
    state.lacks_snapshot_space() || (pressure.needs_gc() && garbage_bytes >= pressure.allowed_bytes() / 2)
}

/// Whether scans need the active log segment sorted, and the disk has space for that.
fn scans_need_active_segment(state: &State, measured: &Measurements) -> bool {
    !measured.is_disk_filling() && state.must_sort_active(&measured.limits_for_scans)
}

/// Whether an incoming snapshot can expect more space from GC.
fn can_free_more(settings: &Settings, state: &State, last_search: &LastSearch) -> bool {
    state.allows_automatic_gc(settings) && !state.worker.has_failed && !last_search.found_no_garbage
}

/// The result of [`next`].
struct NextJob {
    job: Option<GcJob>,
    /// Without a job: the disk space that the planner's first choice or the index lacks, in bytes.
    missing_bytes: u64,
}

/// Returns the best job for the worker's request that fits on the disk.
///
/// The default reserve holds every single segment, so the first choice fits unless another program has taken
/// the space, or the segments were written for a larger disk.
fn next(settings: &Settings, state: &State, measured: &Measurements, waits_for_reader: bool) -> NextJob {
    let choose = |stats: &[SegmentStat]| choose(settings, state, stats, measured, waits_for_reader);
    let disk = &state.disk;
    let space_bytes = disk.free_bytes.saturating_sub(disk.job_floor_bytes);
    let best = choose(&state.segments);
    let copy_bytes = best.as_ref().map_or(0, |job| job.copy_bytes);
    let missing_bytes = (copy_bytes + disk.job_floor_bytes).saturating_sub(disk.free_bytes);
    let job = if copy_bytes <= space_bytes {
        best
    } else {
        let mut stats = state.segments.clone();
        for stat in &mut stats {
            stat.eligible &= stat.live_bytes <= space_bytes;
        }
        choose(&stats).filter(|job| job.copy_bytes <= space_bytes)
    };
    NextJob {
        missing_bytes: if job.is_some() { 0 } else { missing_bytes },
        job,
    }
}

/// Returns the best job among `stats` for the worker's request.
fn choose(
    settings: &Settings,
    state: &State,
    stats: &[SegmentStat],
    measured: &Measurements,
    waits_for_reader: bool,
) -> Option<GcJob> {
    let request = state.worker.request.as_ref()?;
    let usage = state.usage;
    let limits = &measured.limits;
    let is_disk_short = limits.available_bytes == 0;
    match request {
        JobRequest::Automatic if !state.allows_automatic_gc(settings) => None,
        JobRequest::Automatic if waits_for_reader => plan_empty(stats),
        JobRequest::Automatic if state.lacks_snapshot_space() => plan(stats, usage, &limits.garbage_only()),
        JobRequest::Automatic if is_disk_short => plan(stats, usage, &limits.without_sorting()),
        JobRequest::Automatic => plan(stats, usage, &measured.limits_for_scans),
        JobRequest::ManualRun(run) if is_disk_short => {
            plan(&run.select(stats), usage, &limits.garbage_only())
        }
        JobRequest::ManualRun(run) => {
            let stats = run.select(stats);
            let limits = limits.manual();
            let full = plan_full(&stats, &limits).filter(|_| !run.has_had_full_job);
            full.or_else(|| plan(&stats, usage, &limits))
        }
        JobRequest::Reclaim(segments) => {
            let mut stats = stats.to_vec();
            for stat in &mut stats {
                stat.eligible &= segments.contains(&stat.id);
            }
            plan(&stats, usage, &limits.garbage_only())
        }
    }
}
