//! The GC planner, a pure function that picks the next job from the statistics of all segments.
//!
//! Every copy adds to write amplification, so the planner proposes a job only when a limit is exceeded, and
//! then prefers the one that gains the most per byte copied. It sees the store as four levels:
//!
//! ```text
//! L0  sealed log segments, in arrival order and therefore unsorted
//! L1  sorted runs, one for each batch collected from L0; runs overlap each other
//! L2  the bottom run, which a full job or a snapshot writes; other jobs treat it as one more run of L1
//! L3  values of the history, kept apart so that their segments become empty when their bucket is dropped
//! ```
//!
//! [`plan`] tries these reasons in order:
//! 1. `Empty`: segments without live bytes can be deleted without copying anything.
//! 2. `SpaceBound`: close to the space amplification limit, run the job that frees the most per byte copied.
//! 3. `L0Debt` and `Overlap`, starting with the one that is further over its limit. The first sorts the
//!    oldest log segments into an L1 run. The second finds a key that too many segments cover, and merges
//!    them. Both count only the segments that scans have read: see [`Limits::for_scans`].
//! 4. `Garbage`: collect segments whose garbage exceeds the threshold. Log segments are collected in batches.
//! 5. `SpaceBound` again, if the store [needs GC](Pressure::needs_gc) but is not yet close to its limit.
//! 6. `SmallFiles`: merge tiny segments, so that the file count stays proportional to the data.
//!
//! If there is no such job, the policy repeats step 3 with [`Limits::for_background`], which sorts a store
//! that has outgrown its memory. A manual run tries [`plan_full`] first, which merges L0, L1 and L2 at once.
//!
//! Most limits are relative to the live bytes. With batches of a fixed size, a larger store would need more
//! merges, and write amplification would grow with it.
//!
//! Segments may be collected in any order, since the index alone decides which record is live.

mod debt;
mod full_job;
mod garbage;
mod job;
mod job_builder;
mod levels;
mod limits;
mod pressure;
mod segment_stat;
mod sorting;
#[cfg(test)]
mod tests;

use nezha_vlog::SegmentId;

pub use debt::{Debt, debt};
pub use full_job::plan_full;
pub use job::{GcJob, GcReason};
pub use limits::Limits;
pub use pressure::{Pressure, pressure};
pub use segment_stat::{KeyRange, LEVEL_BOTTOM, LEVEL_HISTORY, LEVEL_LOG, LEVEL_RUNS, SegmentStat, Usage};

pub(crate) use debt::needs_active_segment;
pub(crate) use garbage::GARBAGE_PER_MILLE_MIN;
pub(crate) use pressure::{START_SHARE, URGENT_SHARE};

use garbage::Candidates;
use levels::Levels;

/// Chooses the next GC job, or returns `None` if no limit is exceeded or no eligible segment would help.
///
/// `stats` must list each segment once, in any order.
///
/// All inputs of the job are eligible. It copies at most [`Limits::job_bytes_max`] and at most half the free
/// space. A job with a single input may exceed both, so that GC always makes progress; the
/// [reserve](crate::policy::Reserve) has space for its copy. A merge of two segments may take all free space.
///
/// Panics if a sorted segment has no key range, an unsorted segment has one, or a level is above 3.
pub fn plan(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Option<GcJob> {
    if let Some(job) = plan_empty(stats) {
        return Some(job);
    }
    let pressure = pressure(stats, usage, limits);
    let levels = Levels::new(stats);
    let debt = Debt::of(&levels, usage.live_bytes, limits);
    let candidates = Candidates::new(&levels, &pressure, limits);
    let space_bound = |is_due: bool| {
        let job = is_due.then(|| candidates.most_freed()).flatten()?;
        Some((GcReason::SpaceBound, job))
    };
    // Sorting precedes garbage, because it frees garbage too: a segment rewritten before a merge would be
    // copied twice.
    let (reason, job) = space_bound(pressure.is_urgent())
        .or_else(|| sorting::next_job(&levels, &debt, &pressure, limits))
        .or_else(|| Some((GcReason::Garbage, candidates.garbage()?)))
        .or_else(|| space_bound(pressure.needs_gc()))
        .or_else(|| Some((GcReason::SmallFiles, candidates.small_files()?)))?;
    Some(job.build(reason, &levels))
}

/// Chooses the next job that sorts with [`Limits::for_background`]. It copies at most half of the free space.
pub(crate) fn plan_background(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Option<GcJob> {
    let levels = Levels::new(stats);
    let debt = Debt::of(&levels, usage.live_bytes, limits);
    let (_, job) = sorting::next_job(&levels, &debt, &pressure(stats, usage, limits), limits)?;
    (job.copy_bytes <= limits.available_bytes / 2).then(|| job.build(GcReason::Background, &levels))
}

/// Returns a job with all eligible segments without live bytes.
pub(crate) fn plan_empty(stats: &[SegmentStat]) -> Option<GcJob> {
    let empty = || stats.iter().filter(|stat| stat.eligible && stat.live_bytes == 0);
    let mut inputs: Vec<SegmentId> = empty().map(|stat| stat.id).collect();
    inputs.sort_unstable();
    let input_bytes = empty().map(|stat| stat.bytes).sum();
    (!inputs.is_empty()).then_some(GcJob {
        reason: GcReason::Empty,
        inputs,
        output_level: LEVEL_RUNS,
        key_ranges: None,
        split_keys: Vec::new(),
        input_bytes,
        copy_bytes: 0,
        freed_bytes: input_bytes,
    })
}
