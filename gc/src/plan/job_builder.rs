//! Collects the inputs of a possible job, and compares possible jobs.

use bytes::Bytes;

use super::job::{GcJob, GcReason};
use super::levels::{Levels, group_overlapping};
use super::limits::Limits;
use super::segment_stat::{KeyRange, LEVEL_BOTTOM, SegmentStat, to_per_mille};

/// A possible job: its inputs, and what it would copy and free.
#[derive(Clone)]
pub(super) struct JobBuilder<'a> {
    inputs: Vec<&'a SegmentStat>,
    output_level: u8,
    /// Target size of the part of L2 under one output segment; see [`Levels::split_keys`].
    part_bytes: u64,
    /// Required split keys. `build` may add more.
    pub(super) split_keys: Vec<Bytes>,
    pub(super) input_bytes: u64,
    pub(super) copy_bytes: u64,
    pub(super) freed_bytes: u64,
}

impl<'a> JobBuilder<'a> {
    pub(super) fn new(output_level: u8, part_bytes: u64) -> JobBuilder<'a> {
        JobBuilder {
            inputs: Vec::new(),
            output_level,
            part_bytes,
            split_keys: Vec::new(),
            input_bytes: 0,
            copy_bytes: 0,
            freed_bytes: 0,
        }
    }

    pub(super) fn push(&mut self, stat: &'a SegmentStat) {
        self.inputs.push(stat);
        self.input_bytes += stat.bytes;
        self.copy_bytes += stat.live_bytes;
        self.freed_bytes += stat.garbage_bytes();
    }

    /// Number of inputs.
    pub(super) fn len(&self) -> usize {
        self.inputs.len()
    }

    /// Garbage per 1000 bytes of the inputs.
    pub(super) fn garbage_per_mille(&self) -> u64 {
        to_per_mille(self.freed_bytes, self.input_bytes)
    }

    pub(super) fn build(self, reason: GcReason, levels: &Levels<'a>, limits: &Limits) -> GcJob {
        let key_ranges = self.key_ranges();
        let keys = key_ranges.as_deref().and_then(|ranges| {
            Some(KeyRange {
                first: ranges.first()?.first.clone(),
                last: ranges.last()?.last.clone(),
            })
        });
        // Parts should not be much smaller than an eighth of a segment: each file costs a file descriptor.
        let parts_max = (self.copy_bytes / (limits.segment_bytes / 8).max(1)).max(1);
        let l2_live_bytes = levels.l2_totals(&(0..levels.l2.len())).live_bytes;
        let part_bytes = match self.output_level {
            LEVEL_BOTTOM => self.part_bytes,
            _ => self.part_bytes.max(l2_live_bytes / parts_max),
        };
        let mut split_keys = self.split_keys;
        split_keys.extend(levels.split_keys(keys.as_ref(), part_bytes));
        split_keys.sort_unstable();
        split_keys.dedup();
        let mut inputs: Vec<_> = self.inputs.iter().map(|stat| stat.id).collect();
        inputs.sort_unstable();
        GcJob {
            reason,
            inputs,
            output_level: self.output_level,
            key_ranges,
            split_keys,
            input_bytes: self.input_bytes,
            copy_bytes: self.copy_bytes,
            freed_bytes: self.freed_bytes,
        }
    }

    fn key_ranges(&self) -> Option<Vec<KeyRange>> {
        let inputs: Option<Vec<_>> = self
            .inputs
            .iter()
            .map(|stat| Some((*stat, stat.keys.as_ref()?)))
            .collect();
        let groups = group_overlapping(inputs?);
        Some(groups.into_iter().map(|group| group.keys).collect())
    }
}

/// Keeps the job with the largest gain per copied byte; of equal ones, the first.
pub(super) struct BestJob<'a> {
    /// Fixed cost of a job, its syncs and the flush of the index, expressed in copied bytes.
    fixed_cost_bytes: u64,
    best: Option<(u64, JobBuilder<'a>)>,
}

impl<'a> BestJob<'a> {
    pub(super) fn new(limits: &Limits) -> BestJob<'a> {
        BestJob {
            fixed_cost_bytes: (limits.segment_bytes / 16).max(1),
            best: None,
        }
    }

    pub(super) fn offer(&mut self, gain: u64, job: JobBuilder<'a>) {
        let cost = |job: &JobBuilder<'_>| u128::from(job.copy_bytes + self.fixed_cost_bytes);
        let is_better = self.best.as_ref().is_none_or(|(best_gain, best)| {
            u128::from(gain) * cost(best) > u128::from(*best_gain) * cost(&job)
        });
        if is_better {
            self.best = Some((gain, job));
        }
    }

    pub(super) fn take(self) -> Option<JobBuilder<'a>> {
        self.best.map(|(_, job)| job)
    }
}
