//! The full job, which sorts the whole store in one pass.
//!
//! Any log segment may hold keys from the whole key range, so no input can be deleted before the job
//! finishes. Until then, the store exceeds its usual space limit.

use super::job::{GcJob, GcReason};
use super::job_builder::JobBuilder;
use super::levels::{Levels, SortedSegment};
use super::limits::Limits;
use super::segment_stat::{LEVEL_BOTTOM, LEVEL_RUNS, SegmentStat};

/// Plans a job that merges all eligible segments of L0, L1 and L2 into L2.
///
/// Returns `None` if the smaller jobs of [`super::plan()`] are cheaper, or if the copy might not fit on the
/// disk. Panics on the same inputs as that function.
pub fn plan_full(stats: &[SegmentStat], limits: &Limits) -> Option<GcJob> {
    // Empty segments free space without a copy.
    if super::plan_empty(stats).is_some() {
        return None;
    }
    let levels = Levels::new(stats);
    let has_overlap = levels.overlap(|_| true) > 1;
    let mut job = JobBuilder::default();
    levels.l0.iter().for_each(|stat| job.push(stat));
    let mut unsorted_bytes = job.copy_bytes;
    for SortedSegment { stat, .. } in &levels.sorted {
        match (stat.eligible, stat.level) {
            // The outputs would overlap it.
            (false, LEVEL_BOTTOM) => return None,
            (false, _) => continue,
            (true, LEVEL_RUNS) if has_overlap => unsorted_bytes += stat.live_bytes,
            (true, _) => {}
        }
        job.push(stat);
    }
    // A small store fits into ordinary jobs. Few unsorted values may overlap only a small part of L2.
    let is_useful = job.copy_bytes > limits.space_floor_bytes / 4 && unsorted_bytes > job.copy_bytes / 10;
    // The other half of the space is for the writes during the job.
    let fits = job.copy_bytes <= limits.available_bytes / 2;
    (is_useful && fits).then(|| job.build(GcReason::Full, &levels))
}
