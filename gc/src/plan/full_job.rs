//! The full job, which sorts the whole store in one pass, and the space that it needs.
//!
//! Each log segment may have keys of the whole key range, so no input can be deleted before the job ends.
//! The store therefore exceeds its usual space limit.

use super::job::{GcJob, GcReason};
use super::job_builder::JobBuilder;
use super::levels::Levels;
use super::limits::Limits;
use super::segment_stat::{LEVEL_BOTTOM, SegmentStat, Usage};
use super::stall_thresholds::{Pressure, SpaceState, pressure};

/// Plans a job that merges all eligible segments of L0, L1 and L2 into L2. `available_bytes` is the free
/// space of the disk without its reserve.
///
/// Returns `None` if the smaller jobs of [`super::plan()`] are cheaper or safer.
/// Panics as that function does.
pub fn plan_full(
    stats: &[SegmentStat],
    usage: Usage,
    limits: &Limits,
    available_bytes: u64,
) -> Option<GcJob> {
    // Delayed writes need free space soon, and empty segments free it without a copy.
    if pressure(stats, usage, limits).state >= SpaceState::Slow || super::empty(stats).is_some() {
        return None;
    }
    let levels = Levels::new(stats);
    let all_of_l2 = 0..levels.l2.len();
    let mut job = JobBuilder::new(LEVEL_BOTTOM, u64::MAX);
    levels.l0.iter().for_each(|stat| job.push(stat));
    let log_bytes = job.copy_bytes;
    let l1 = levels.l1.iter().filter(|segment| segment.stat.eligible);
    l1.for_each(|segment| job.push(segment.stat));
    let unsorted_bytes = if levels.overlap() > 1 {
        job.copy_bytes
    } else {
        log_bytes
    };
    levels.l2_segments(&all_of_l2).for_each(|stat| job.push(stat));
    // A small store fits into ordinary jobs. Few unsorted values may overlap only a small part of L2.
    let is_useful = job.copy_bytes > limits.space_floor_bytes / 4 && unsorted_bytes > job.copy_bytes / 10;
    // The other half of the space is for the writes during the job.
    let is_safe = job.copy_bytes <= available_bytes / 2 && levels.l2_totals(&all_of_l2).ineligible == 0;
    (is_useful && is_safe).then(|| job.build(GcReason::Full, &levels, limits))
}

/// Raises the space limit for writes, so that a full job does not stall them.
///
/// During the job, the limit rises by the length of the inputs: writes are admitted as if the job had ended.
/// The inputs stay longer if a reader pins them, or if the job is interrupted. The limit then falls as gc
/// frees space, and gc has priority until it is back to normal. The planner always uses the normal limit.
#[derive(Debug, Default)]
pub struct ExtraSpace {
    /// `None` before the first measurement.
    bytes: Option<u64>,
}

impl ExtraSpace {
    /// Raises the limit if `job` is a full job.
    pub fn start_job(&mut self, job: &GcJob) {
        if job.reason == GcReason::Full {
            self.bytes = self.bytes.max(Some(job.input_bytes));
        }
    }

    /// Takes the pressure under the normal limit, and returns it under the raised limit.
    pub fn update(&mut self, pressure: Pressure, running: Option<&GcJob>) -> Pressure {
        let excess = pressure.file_bytes.saturating_sub(pressure.urgent_bytes);
        let bytes = match self.bytes {
            Some(bytes) if running.is_some_and(|job| job.reason == GcReason::Full) => bytes,
            Some(bytes) => bytes.min(excess),
            // The previous process may have ended during a full job, whose inputs were below the normal
            // limit. Without this maximum, each restart could raise the limit further.
            None if pressure.file_bytes > pressure.bound_bytes => excess.min(pressure.bound_bytes),
            None => 0,
        };
        self.bytes = Some(bytes);
        let raised = Pressure {
            bound_bytes: pressure.bound_bytes + bytes,
            urgent_bytes: pressure.urgent_bytes + bytes,
            slow_bytes: pressure.slow_bytes + bytes,
            refuse_bytes: pressure.refuse_bytes + bytes,
            ..pressure
        };
        raised.with_file_bytes(pressure.file_bytes)
    }
}
