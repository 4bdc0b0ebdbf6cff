//! Jobs that keep their values in the same level: they free garbage, or merge tiny files.

use std::cmp::Reverse;

use super::Planner;
use super::job_builder::JobBuilder;
use super::levels::SortedSegment;
use super::segment_stat::{LEVEL_BOTTOM, LEVEL_RUNS, SegmentStat};

/// A merge of small files needs at least this many. A segment is small if this many fit into a full one.
const SMALL_FILES_MIN: usize = 16;

impl<'a> Planner<'a> {
    /// Returns the job that frees most per copied byte, among the best of each level.
    pub(super) fn garbage(&self) -> Option<JobBuilder<'a>> {
        let sorted = |level| {
            let stats = self.levels.sorted.iter().map(|segment| segment.stat);
            stats.filter(move |stat| stat.level == level)
        };
        let jobs = [
            self.rewrite(self.levels.l0.iter().copied()),
            self.rewrite(sorted(LEVEL_RUNS)),
            self.rewrite(sorted(LEVEL_BOTTOM)),
            self.rewrite(self.levels.l3.iter().copied()),
        ];
        // Each job flushes the index and reads the history's rows, so a small one waits if it can.
        let can_wait = !self.pressure.needs_gc() && !self.limits.is_requested;
        let is_due = |job: &JobBuilder<'_>| !can_wait || job.freed_bytes >= self.garbage_input_bytes() / 2;
        let freed_per_copied = |job: &JobBuilder<'_>| {
            job.freed_bytes as f64 / (job.copy_bytes + self.limits.job_cost_bytes()) as f64
        };
        jobs.into_iter()
            .flatten()
            .filter(is_due)
            .max_by(|a, b| freed_per_copied(a).total_cmp(&freed_per_copied(b)))
    }

    /// Returns the size at which a job for garbage stops adding inputs, to free space in small steps.
    fn garbage_input_bytes(&self) -> u64 {
        (self.pressure.usual_job_bytes(self.limits) / 2).clamp(1, (self.limits.job_bytes_max / 4).max(1))
    }

    /// Rewrites the eligible segments with the most garbage: each pays for itself, and has at least half the
    /// share of garbage of the first.
    fn rewrite(&self, stats: impl Iterator<Item = &'a SegmentStat>) -> Option<JobBuilder<'a>> {
        let mut stats = Vec::from_iter(stats.filter(|stat| stat.eligible && self.rule.pays_by_garbage(stat)));
        stats.sort_by_key(|stat| (Reverse(stat.garbage_per_mille()), stat.id));
        let garbage_min = stats.first()?.garbage_per_mille() / 2;
        stats.retain(|stat| stat.garbage_per_mille() >= garbage_min);
        let copy_bytes_max = self.copy_bytes_max();
        let mut job = JobBuilder::default();
        for stat in stats {
            if job.input_bytes < self.garbage_input_bytes() && job.fits(stat, copy_bytes_max) {
                job.push(stat);
            }
        }
        Some(job)
    }

    /// Merges tiny value segments, which would otherwise accumulate forever.
    ///
    /// Collecting log segments that are mostly garbage leaves a tiny output. If the surviving keys were
    /// written in ascending order, these outputs contain no garbage and do not overlap, so no other job would
    /// touch them again. Only neighbours are merged, so that the output spans no segment that stays.
    pub(super) fn small_files(&self) -> Option<JobBuilder<'a>> {
        let small_bytes = self.limits.segment_bytes / SMALL_FILES_MIN as u64;
        let copy_bytes_max = self.copy_bytes_max();
        let stays = |segment: &SortedSegment<'_>| !segment.stat.eligible || segment.stat.bytes >= small_bytes;
        self.levels.sorted.split(stays).find_map(|neighbours| {
            let job = JobBuilder::filled(neighbours.iter().map(|segment| segment.stat), copy_bytes_max);
            (job.len() >= SMALL_FILES_MIN).then_some(job)
        })
    }
}
