//! Collects the inputs of a possible job.

use bytes::Bytes;

use super::job::{GcJob, GcReason};
use super::levels::Levels;
use super::segment_stat::{KeyRange, LEVEL_BOTTOM, LEVEL_RUNS, SegmentStat};

/// A possible job: its inputs, and what it would copy and free.
#[derive(Clone, Default)]
pub(super) struct JobBuilder<'a> {
    inputs: Vec<&'a SegmentStat>,
    pub(super) input_bytes: u64,
    pub(super) copy_bytes: u64,
    pub(super) freed_bytes: u64,
}

impl<'a> JobBuilder<'a> {
    /// Returns a job with the first of `stats` that [fit](Self::fits).
    pub(super) fn filled(
        stats: impl Iterator<Item = &'a SegmentStat>,
        copy_bytes_max: u64,
    ) -> JobBuilder<'a> {
        let mut job = JobBuilder::default();
        for stat in stats {
            if !job.fits(stat, copy_bytes_max) {
                break;
            }
            job.push(stat);
        }
        job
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

    /// Whether the job stays within `copy_bytes_max` if `stat` is added. The first segment always fits, so
    /// that GC makes progress.
    pub(super) fn fits(&self, stat: &SegmentStat, copy_bytes_max: u64) -> bool {
        self.inputs.is_empty() || self.copy_bytes.saturating_add(stat.live_bytes) <= copy_bytes_max
    }

    pub(super) fn build(self, reason: GcReason, levels: &Levels<'a>) -> GcJob {
        let key_ranges = self.key_ranges();
        let split_keys = key_ranges.as_deref().map(|ranges| split_keys(ranges, levels));
        let mut inputs: Vec<_> = self.inputs.iter().map(|stat| stat.id).collect();
        inputs.sort_unstable();
        let has_bottom_input = self.inputs.iter().any(|stat| stat.level == LEVEL_BOTTOM);
        GcJob {
            reason,
            inputs,
            output_level: if reason == GcReason::Overlap || has_bottom_input {
                LEVEL_BOTTOM
            } else {
                LEVEL_RUNS
            },
            key_ranges,
            split_keys: split_keys.unwrap_or_default(),
            input_bytes: self.input_bytes,
            copy_bytes: self.copy_bytes,
            freed_bytes: self.freed_bytes,
        }
    }

    /// Returns the key ranges of the inputs, sorted and merged; `None` if any input is unsorted.
    fn key_ranges(&self) -> Option<Vec<KeyRange>> {
        let ranges = self.inputs.iter().map(|stat| stat.keys.as_ref());
        let mut ranges = ranges.collect::<Option<Vec<_>>>()?;
        ranges.sort_by_key(|keys| &keys.first);
        let mut merged = Vec::<KeyRange>::new();
        for keys in ranges {
            match merged.last_mut().filter(|previous| previous.last >= keys.first) {
                Some(previous) => previous.last = Bytes::clone((&previous.last).max(&keys.last)),
                None => merged.push(keys.clone()),
            }
        }
        Some(merged)
    }
}

/// Returns the keys at which outputs must be split, so that none spans a segment between two `ranges`.
fn split_keys(ranges: &[KeyRange], levels: &Levels<'_>) -> Vec<Bytes> {
    let gaps = ranges.iter().zip(ranges.iter().skip(1));
    gaps.filter(|(before, after)| levels.has_segment_between(before, after))
        .map(|(_, after)| after.first.clone())
        .collect()
}
