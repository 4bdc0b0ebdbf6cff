//! Jobs that free space. Among the candidates, the planner picks the one that frees the most per byte copied.

use std::cmp::Reverse;

use super::job_builder::JobBuilder;
use super::levels::{Levels, SortedSegment};
use super::limits::Limits;
use super::pressure::Pressure;
use super::segment_stat::{SegmentStat, from_per_mille, to_per_mille};

/// A segment needs at least this much garbage per 1000 bytes to be worth collecting, even on a full disk.
pub(crate) const GARBAGE_PER_MILLE_MIN: u64 = 30;
/// A merge of small files needs at least this many. A segment is small if this many fit into a full one.
const SMALL_FILES_MIN: usize = 16;

/// Builds the possible jobs within the limits.
pub(super) struct Candidates<'k, 'a> {
    levels: &'k Levels<'a>,
    limits: &'k Limits,
    /// How far the space limit lies above the live bytes.
    allowed_bytes: u64,
    /// Limit on the bytes that a job copies.
    copy_bytes_max: u64,
    /// A job that collects garbage stops adding inputs at this total size, so that space is freed in small
    /// steps.
    garbage_input_bytes_max: u64,
    /// Under space pressure, segments with less garbage per 1000 bytes are not collected.
    pressure_garbage_per_mille: u64,
}

impl<'k, 'a> Candidates<'k, 'a> {
    pub(super) fn new(levels: &'k Levels<'a>, pressure: &Pressure, limits: &'k Limits) -> Candidates<'k, 'a> {
        let allowed = pressure.limit_bytes - pressure.live_bytes;
        let usual_bytes = pressure.usual_job_bytes(limits);
        let urgent_bytes = pressure.urgent_bytes();
        let urgent_per_mille = to_per_mille(urgent_bytes - pressure.live_bytes, urgent_bytes);
        Candidates {
            levels,
            limits,
            allowed_bytes: allowed,
            copy_bytes_max: pressure.copy_bytes_max(usual_bytes, limits),
            garbage_input_bytes_max: (usual_bytes / 2).min(limits.job_bytes_max / 4),
            // Half of the average garbage when GC gets priority. Otherwise garbage in the active log segment
            // would make GC rewrite the others again and again.
            pressure_garbage_per_mille: (urgent_per_mille / 2).max(GARBAGE_PER_MILLE_MIN),
        }
    }

    /// The job that frees most per copied byte.
    pub(super) fn most_freed(&self) -> Option<JobBuilder<'a>> {
        self.best_for_garbage(self.pressure_garbage_per_mille, 0, 0)
    }

    /// The best job for segments with more garbage than the limit, if it frees enough.
    pub(super) fn garbage(&self) -> Option<JobBuilder<'a>> {
        let garbage_min = u64::from(self.limits.garbage_per_mille.max(50));
        // Without the cap, no job in a large store could free enough.
        let freed_min = from_per_mille(self.allowed_bytes, u64::from(self.limits.garbage_batch_per_mille))
            .min(self.limits.job_bytes_max / 8);
        // Automatic jobs take log segments only in full batches, so that L1 does not fill with small runs.
        let log_batch = match self.limits.garbage_batch_per_mille {
            0 => 0,
            _ => self.copy_bytes_max.min(self.garbage_input_bytes_max),
        };
        self.best_for_garbage(garbage_min, freed_min, log_batch)
    }

    /// The best job for segments with at least `garbage_min` garbage per 1000 bytes that frees at least
    /// `freed_min` bytes.
    fn best_for_garbage(&self, garbage_min: u64, freed_min: u64, log_batch: u64) -> Option<JobBuilder<'a>> {
        let sorted = self.levels.sorted.iter().map(|segment| segment.stat);
        let jobs = [
            self.rewrite(self.levels.l0.iter().copied(), garbage_min)
                .filter(|job| job.input_bytes >= log_batch),
            self.rewrite(sorted, garbage_min),
            self.rewrite(self.levels.l3.iter().copied(), garbage_min),
        ];
        // The syncs of a job and its flush of the index, expressed in copied bytes.
        let fixed_cost_bytes = (self.limits.segment_bytes / 16).max(1);
        let freed_per_copied =
            |job: &JobBuilder<'_>| job.freed_bytes as f64 / (job.copy_bytes + fixed_cost_bytes) as f64;
        jobs.into_iter()
            .flatten()
            .filter(|job| job.freed_bytes >= freed_min)
            .max_by(|a, b| freed_per_copied(a).total_cmp(&freed_per_copied(b)))
    }

    /// Rewrites the eligible segments with the most garbage: at least `garbage_min` per 1000 bytes, and at
    /// least half as much as the first.
    fn rewrite(
        &self,
        stats: impl Iterator<Item = &'a SegmentStat>,
        garbage_min: u64,
    ) -> Option<JobBuilder<'a>> {
        let mut stats = Vec::from_iter(stats.filter(|stat| stat.eligible && stat.garbage_bytes() > 0));
        stats.sort_by_key(|stat| (Reverse(stat.garbage_per_mille()), stat.id));
        let garbage_min = garbage_min.max(stats.first()?.garbage_per_mille() / 2);
        stats.retain(|stat| stat.garbage_per_mille() >= garbage_min);
        let mut job = JobBuilder::default();
        for stat in stats {
            if job.input_bytes < self.garbage_input_bytes_max.max(1) && job.fits(stat, self.copy_bytes_max) {
                job.push(stat);
            }
        }
        (job.len() > 0).then_some(job)
    }

    /// Merges tiny value segments, which would otherwise accumulate forever.
    ///
    /// Collecting log segments that are mostly garbage leaves a tiny output. If the surviving keys were
    /// written in ascending order, these outputs contain no garbage and do not overlap, so no other job would
    /// touch them again. Only neighbours are merged, so that the output spans no segment that stays.
    pub(super) fn small_files(&self) -> Option<JobBuilder<'a>> {
        let small_bytes = self.limits.segment_bytes / SMALL_FILES_MIN as u64;
        let stays = |segment: &SortedSegment<'_>| !segment.stat.eligible || segment.stat.bytes >= small_bytes;
        self.levels.sorted.split(stays).find_map(|neighbours| {
            let mut job = JobBuilder::default();
            for segment in neighbours {
                if !job.fits(segment.stat, self.copy_bytes_max) {
                    break;
                }
                job.push(segment.stat);
            }
            (job.len() >= SMALL_FILES_MIN).then_some(job)
        })
    }
}
