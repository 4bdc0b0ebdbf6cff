//! Checks of jobs and of the simulated store.

use std::collections::{BTreeMap, BTreeSet};

use nezha_vlog::SegmentId;

use super::Sim;
use crate::plan::{GcJob, GcReason, LEVEL_BOTTOM, LEVEL_RUNS, Limits, SegmentStat, Usage, pressure};

/// Checks that a job keeps the guarantees of [`crate::plan::plan`].
pub(in crate::plan) fn check_job(job: &GcJob, stats: &[SegmentStat], usage: Usage, limits: &Limits) {
    let by_id: BTreeMap<SegmentId, &SegmentStat> = stats.iter().map(|stat| (stat.id, stat)).collect();
    let inputs: BTreeSet<SegmentId> = job.inputs.iter().copied().collect();
    assert_eq!(inputs.len(), job.inputs.len(), "an input twice: {job:?}");
    assert!(!inputs.is_empty());
    let sum = |field: fn(&SegmentStat) -> u64| inputs.iter().map(|id| field(by_id[id])).sum::<u64>();
    assert!(
        inputs.iter().all(|id| by_id[id].eligible),
        "an input is not eligible: {job:?}"
    );
    assert_eq!(job.input_bytes, sum(|stat| stat.bytes));
    assert_eq!(job.copy_bytes, sum(|stat| stat.live_bytes));
    assert!(job.split_keys.is_sorted());
    if job.reason == GcReason::Empty {
        assert_eq!(job.copy_bytes, 0);
        return;
    }
    assert_eq!(job.freed_bytes, sum(SegmentStat::garbage_bytes));
    assert!(inputs.iter().all(|id| by_id[id].live_bytes > 0));
    let from_log = inputs.iter().any(|id| id.is_log());
    let helps = job.freed_bytes > 0 || inputs.len() > 1 || from_log;
    assert!(helps, "neither frees, merges nor sorts: {job:?}");
    assert_eq!(job.key_ranges.is_none(), from_log);
    let levels = || inputs.iter().map(|id| by_id[id].level);
    assert!((LEVEL_RUNS..=LEVEL_BOTTOM).contains(&job.output_level));
    assert!(
        levels().all(|level| level <= job.output_level),
        "moves up: {job:?}"
    );
    if matches!(job.reason, GcReason::L0Debt | GcReason::Overlap) && !limits.is_requested {
        assert!(levels().all(|level| level < job.output_level), "stays: {job:?}");
    }
    // No output spans a segment between two inputs, so rewriting never increases the overlap.
    for pair in job.key_ranges.as_deref().unwrap_or_default().windows(2) {
        let live = stats.iter().filter(|stat| stat.live_bytes > 0);
        let mut others = live.filter_map(|stat| stat.keys.as_ref());
        let between = others.find(|keys| pair[0].last < keys.first && keys.first < pair[1].first);
        let is_split = job.split_keys.contains(&pair[1].first);
        assert!(between.is_none() || is_split, "{job:?} spans {between:?}");
    }
    let allowed = pressure(stats, usage, limits).limit_bytes - usage.live_bytes;
    let wanted = if limits.is_requested && job.reason == GcReason::Overlap {
        limits.requested_merge_bytes_max
    } else {
        limits.job_bytes_max.min(allowed / 8)
    };
    let most = wanted.max(limits.segment_bytes.saturating_mul(4));
    // The smallest job collects one segment, or merges two.
    let largest = inputs.iter().map(|id| by_id[id].live_bytes).max().unwrap_or(0);
    assert!(
        job.copy_bytes <= most.max(2 * largest),
        "{} bytes copied: {job:?}",
        job.copy_bytes
    );
}

impl Sim {
    /// Checks that index, segments and totals agree.
    pub(in crate::plan) fn assert_consistent(&self) {
        let live: u64 = self.index.values().map(|entry| entry.bytes).sum();
        assert_eq!(live, self.live_bytes);
        for (id, segment) in &self.segments {
            let records = segment.records.iter().filter(|record| self.is_live(*id, record));
            let live: u64 = records.map(|record| record.bytes).sum();
            assert_eq!(live, segment.live, "{id}");
        }
        let files: u64 = self.segments.values().map(|segment| segment.bytes).sum();
        let reserved = self.running.as_ref().map_or(0, |running| running.reserved);
        assert_eq!(files + reserved, self.file_bytes);
    }
}
