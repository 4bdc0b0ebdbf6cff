//! Metrics of a simulation.

use std::collections::BTreeMap;

use crate::plan::GcReason;

/// Metrics of a simulation.
#[derive(Debug, Clone, Default)]
pub(in crate::plan) struct Metrics {
    pub(in crate::plan) logical_bytes: u64,
    pub(in crate::plan) log_bytes: u64,
    pub(in crate::plan) copied_bytes: u64,
    /// The part of `copied_bytes` that has merged tiny files.
    pub(in crate::plan) small_file_bytes: u64,
    /// Largest amount of garbage, per 1000 bytes that the space limit allows.
    pub(in crate::plan) allowance_max_per_mille: u64,
    /// Largest space amplification with more garbage than `space_floor_bytes`.
    pub(in crate::plan) amplification_max_per_mille: u64,
    pub(in crate::plan) amplification_sum: u64,
    pub(in crate::plan) samples: u64,
    pub(in crate::plan) files_max: u64,
    pub(in crate::plan) overlap_max: u64,
    pub(in crate::plan) overlap_sum: u64,
    pub(in crate::plan) l0_sum: u64,
    pub(in crate::plan) rejected: u64,
    pub(in crate::plan) delayed: u64,
    pub(in crate::plan) jobs: BTreeMap<GcReason, u64>,
}

impl Metrics {
    /// Bytes written to log and value segments, per logical byte.
    pub(in crate::plan) fn write_amplification(&self) -> f64 {
        (self.log_bytes + self.copied_bytes) as f64 / self.logical_bytes as f64
    }

    /// Checks the rule's bound. The metrics must cover the whole life of the store.
    pub(in crate::plan) fn assert_bounded(&self) {
        let written_bytes = self.log_bytes + self.copied_bytes - self.small_file_bytes;
        assert!(written_bytes <= 4 * self.log_bytes, "{}", self.summary());
    }

    pub(in crate::plan) fn summary(&self) -> String {
        let mean = |sum: u64| sum as f64 / self.samples.max(1) as f64;
        format!(
            "writes {:.2}; space mean {:.2} max {:.2}; files {}; overlap mean {:.1} max {}; L0 {:.2} of \
             live; delayed {} rejected {}; jobs {:?}",
            self.write_amplification(),
            mean(self.amplification_sum) / 1000.0,
            self.amplification_max_per_mille as f64 / 1000.0,
            self.files_max,
            mean(self.overlap_sum),
            self.overlap_max,
            mean(self.l0_sum) / 1000.0,
            self.delayed,
            self.rejected,
            self.jobs,
        )
    }
}
