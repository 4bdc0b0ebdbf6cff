//! Decides which job the worker runs next, and whether it must first seal the active log segment.
//!
//! The planner finds the job. This module chooses the segments and the limits that the planner sees.

use std::collections::BTreeSet;

use nezha_vlog::SegmentId;

use super::measure::Measurements;
use super::readers::Readers;
use super::state::{Settings, State};
use crate::plan::{GcJob, LEVEL_LOG, Pressure, SegmentStat, pays_for_sealing, plan, plan_empty};

/// The active log segment is sealed for its garbage only if it holds at least this much, in bytes.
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
}

impl ManualRun {
    /// Adds the segments that exist when a run is requested.
    pub fn extend(&mut self, segments: impl IntoIterator<Item = SegmentId>) {
        self.segments.extend(segments);
    }

    /// Adds a job's outputs to the run if they hold its values. Call this after every job, even an
    /// interrupted one.
    pub fn record_job(&mut self, job: &GcJob, outputs: impl Iterator<Item = SegmentId>) {
        let has_old_input = job.inputs.iter().any(|id| self.segments.contains(id));
        if has_old_input || job.inputs.iter().all(|id| self.covers(id)) {
            self.outputs.extend(outputs);
        }
    }

    fn covers(&self, id: &SegmentId) -> bool {
        self.segments.contains(id) || self.outputs.contains(id)
    }

    /// Returns the segments as the planner sees them for this run.
    fn select(&self, stats: &[SegmentStat]) -> Vec<SegmentStat> {
        let mut selected = Vec::from_iter(stats.iter().filter(|stat| self.covers(&stat.id)).cloned());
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
    /// See [`Decisions::seals_log`](super::Decisions::seals_log).
    pub(super) seals_log: Option<u64>,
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

    let must_seal = |active: &&SegmentStat| {
        state.allows_automatic_gc(settings)
            && (needs_active_garbage(state, pressure) || scans_need(active, state, measured, pressure))
    };
    Jobs {
        lacks_space: job.is_none() && has_requested_work(settings, state, measured),
        next: job,
        is_postponed,
        seals_log: state.active.as_ref().filter(must_seal).map(|active| active.bytes),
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

/// Whether an incoming snapshot or the space limit needs the garbage in the active log segment.
fn needs_active_garbage(state: &State, pressure: &Pressure) -> bool {
    let garbage_bytes = state.active_garbage_bytes();
    if garbage_bytes < SEALED_GARBAGE_MIN {
        return false;
    }
    state.lacks_snapshot_space() || (pressure.needs_gc() && garbage_bytes >= pressure.allowed_bytes() / 2)
}

/// Whether the `active` log segment should be sealed, so that a job can sort it.
fn scans_need(active: &SegmentStat, state: &State, measured: &Measurements, pressure: &Pressure) -> bool {
    // The job flushes the index, and every fourth flush may make RocksDB rewrite it. That must not cost more
    // than clients have written in the meantime.
    let pays_for_flush = active.bytes >= state.index_bytes / 4;
    // If Raft still needs an older segment, it would keep this one too.
    let is_pinned = |stat: &SegmentStat| stat.level == LEVEL_LOG && stat.live_bytes > 0 && !stat.eligible;
    pays_for_flush
        && pays_for_sealing(active, pressure, &measured.limits)
        && !state.segments.iter().any(is_pinned)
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
        JobRequest::Automatic => plan(stats, usage, limits),
        JobRequest::ManualRun(run) if is_disk_short => {
            plan(&run.select(stats), usage, &limits.garbage_only())
        }
        JobRequest::ManualRun(run) => plan(&run.select(stats), usage, &limits.manual()),
        JobRequest::Reclaim(segments) => {
            let mut stats = stats.to_vec();
            for stat in &mut stats {
                stat.eligible &= segments.contains(&stat.id);
            }
            plan(&stats, usage, &limits.garbage_only())
        }
    }
}
