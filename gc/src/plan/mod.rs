//! The GC planner, a pure function that picks the next job from the statistics of all segments.
//!
//! One rule, in `rule.rs`, decides which segments may be copied. The rest of the planner gathers those into
//! jobs. It sees the store as four levels:
//!
//! ```text
//! L0  sealed log segments, in arrival order and therefore unsorted
//! L1  sorted runs, as large as the memory of the job that took them from L0; they overlap each other
//! L2  longer runs, merged from those of L1 or written by a snapshot; only a manual run merges them again
//! L3  values of the history, kept apart so that their segments become empty when their bucket is dropped
//! ```
//!
//! No job moves a value up. Segments may be collected in any order, since the index alone decides which
//! record is live.

mod debt;
mod garbage;
mod job;
mod job_builder;
mod levels;
mod limits;
mod pressure;
mod rule;
mod segment_stat;
mod sorting;
#[cfg(test)]
mod tests;

use nezha_vlog::SegmentId;

pub use debt::{Debt, debt};
pub use job::{GcJob, GcReason};
pub use limits::Limits;
pub use pressure::{Pressure, pressure};
pub use rule::REQUESTED_PRICE;
pub use segment_stat::{KeyRange, LEVEL_BOTTOM, LEVEL_HISTORY, LEVEL_LOG, LEVEL_RUNS, SegmentStat, Usage};

pub(crate) use pressure::{START_SHARE, URGENT_SHARE};
pub(crate) use rule::PRICE_MAX;

use levels::Levels;
use rule::Rule;

/// The store as the parts of the planner see it.
struct Planner<'a> {
    levels: Levels<'a>,
    pressure: Pressure,
    limits: &'a Limits,
    rule: Rule<'a>,
}

impl Planner<'_> {
    /// Returns the most that a job may copy. Jobs must be small, because their inputs and outputs both take
    /// space until they finish.
    fn copy_bytes_max(&self) -> u64 {
        let usual_bytes = self.pressure.usual_job_bytes(self.limits);
        self.pressure.copy_bytes_max(usual_bytes, self.limits)
    }
}

/// Chooses the next GC job, or returns `None` if none is paid for.
///
/// `stats` must list each segment once, in any order.
///
/// All inputs of the job are eligible. It copies at most half the free space and, except for a requested
/// merge, at most [`Limits::job_bytes_max`]. A job with a single input may exceed both, so that GC always
/// makes progress; the [reserve](crate::policy::Reserve) has space for its copy. A merge of two segments may
/// take all free space.
///
/// Panics if a sorted segment has no key range, an unsorted segment has one, or a level is above 3.
pub fn plan(stats: &[SegmentStat], usage: Usage, limits: &Limits) -> Option<GcJob> {
    if let Some(job) = plan_empty(stats) {
        return Some(job);
    }
    let pressure = pressure(stats, usage, limits);
    let planner = Planner {
        levels: Levels::new(stats),
        pressure,
        limits,
        rule: Rule::new(&pressure, limits),
    };
    let garbage = || Some((GcReason::Garbage, planner.garbage()?));
    // Unless space is needed, sorting comes first: a segment rewritten before its merge is copied twice.
    let (reason, job) = (pressure.needs_gc().then(garbage).flatten())
        .or_else(|| Some((GcReason::L0Debt, planner.log_batch()?)))
        .or_else(|| Some((GcReason::Overlap, planner.merge()?)))
        .or_else(garbage)
        .or_else(|| Some((GcReason::SmallFiles, planner.small_files()?)))?;
    Some(job.build(reason, &planner.levels))
}

/// Whether scans have paid for sorting the `active` log segment, and for a job of its own.
pub(crate) fn pays_for_sealing(active: &SegmentStat, pressure: &Pressure, limits: &Limits) -> bool {
    let with_job = SegmentStat {
        credit_bytes: active.credit_bytes.saturating_sub(limits.job_cost_bytes()),
        ..active.clone()
    };
    active.live_bytes > 0 && Rule::new(pressure, limits).pays_by_credit(&with_job)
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
