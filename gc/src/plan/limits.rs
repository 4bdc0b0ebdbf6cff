//! Limits of the planner.

use super::segment_stat::{SegmentStat, to_per_mille};

/// Limits that decide when gc runs, and how much one job collects.
///
/// The defaults come from simulations, see the table in `plan/tests/scenarios.rs`. A data set that is
/// overwritten 5 times, uniform and zipfian, in stores of 32 to 1024 segments, takes less than 1.9 times its
/// live bytes. Its write amplification is 1.8 to 2.55, the log included, if scans read all of it, and less
/// without scans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Gc collects a segment with at least this much garbage per 1000 bytes. Default 700, range 50 to 1000.
    pub garbage_per_mille: u32,
    /// Such a job must free at least this much per 1000 bytes of the garbage that the space limit allows:
    /// even a small job costs syncs and a flush of the index. An eighth of `job_bytes_max` always suffices.
    /// Default 30.
    pub garbage_batch_per_mille: u32,
    /// Gc sorts log segments with short records when the eligible ones exceed this many bytes per 1000 live
    /// bytes. See also `unsorted_record_bytes_min` and `scanned_per_mille`. Default 500.
    pub l0_debt_per_mille: u32,
    /// The log segments must also exceed this many bytes. Default 512 MiB.
    pub l0_debt_bytes_min: u64,
    /// Gc does not sort log segments whose mean record has at least this many bytes, because a disk reads
    /// such records at full speed in any order. Their bytes do not count for `l0_debt_per_mille`, neither as
    /// debt nor as live bytes. Default 32 KiB.
    pub unsorted_record_bytes_min: u64,
    /// Gc sorts or merges a segment only after scans have read this many bytes from it per 1000 live bytes.
    /// Until then, a log segment counts like a segment with long records. Default 500; 0 for background jobs.
    pub scanned_per_mille: u32,
    /// Gc does not sort a log segment in which the history exceeds this share of the live bytes: it expires
    /// without a copy. Default 500.
    pub unsorted_history_per_mille: u32,
    /// Bytes by which the values of the history may still grow. The space limit treats them as live, so that
    /// a compaction does not lower it. Default 0.
    pub history_headroom_bytes: u64,
    /// Free space of the disk without its reserve, in bytes. Default: unlimited.
    pub available_bytes: u64,
    /// Largest number of value segments that may cover one key, including the segment of L2. Default 12, at
    /// least 1, which means fully sorted.
    pub overlap_max: u32,
    /// Limit on space amplification: bytes of files per 1000 live bytes. Default 2000, at least 1100.
    pub space_amplification_max_per_mille: u32,
    /// This many bytes of garbage are always allowed. Default 1 GiB, at least eight log segments.
    pub space_floor_bytes: u64,
    /// Limit on the bytes that one job copies, per 1000 bytes of the garbage allowed: until the job ends,
    /// both inputs and outputs take space. Default 125, range 20 to 500.
    pub job_per_mille: u32,
    /// Absolute limit on the bytes that one job copies. Default 2 GiB. Four segments are always allowed, so
    /// that two segments can be merged. A job for garbage in L0, L1 or L3 has inputs of a quarter of this
    /// size.
    pub job_bytes_max: u64,
    /// Length of the output segments in bytes. Default 64 MiB.
    pub segment_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            garbage_per_mille: 700,
            garbage_batch_per_mille: 30,
            l0_debt_per_mille: 500,
            l0_debt_bytes_min: 512 << 20,
            unsorted_record_bytes_min: 32 << 10,
            scanned_per_mille: 500,
            unsorted_history_per_mille: 500,
            history_headroom_bytes: 0,
            available_bytes: u64::MAX,
            overlap_max: 12,
            space_amplification_max_per_mille: 2000,
            space_floor_bytes: 1 << 30,
            job_per_mille: 125,
            job_bytes_max: 2 << 30,
            segment_bytes: 64 << 20,
        }
    }
}

impl Limits {
    /// Whether gc should sort the log segment: scans read it, and its records are short and mostly current.
    pub(super) fn should_sort(&self, stat: &SegmentStat) -> bool {
        stat.mean_record_bytes < self.unsorted_record_bytes_min
            && self.is_scanned(stat)
            && to_per_mille(stat.history_value_bytes, stat.live_bytes)
                <= self.unsorted_history_per_mille.into()
    }

    /// Whether scans read enough of the segment to gain from sorting it.
    pub(super) fn is_scanned(&self, stat: &SegmentStat) -> bool {
        to_per_mille(stat.scanned_bytes, stat.live_bytes) >= self.scanned_per_mille.into()
    }

    /// The same limits, without jobs that only sort.
    pub fn without_sorting(&self) -> Limits {
        Limits {
            unsorted_record_bytes_min: 0,
            overlap_max: u32::MAX,
            ..self.clone()
        }
    }

    /// Limits that free as much space as [`Limits::manual`], without jobs that only sort.
    pub fn garbage_only(&self) -> Limits {
        Limits {
            job_per_mille: self.job_per_mille,
            ..self.manual().without_sorting()
        }
    }

    /// Limits for a manual gc run: afterwards all eligible segments are sorted, no two of them cover the same
    /// key, and none has more than 10 % garbage. The space limits and sizes stay the same.
    pub fn manual(&self) -> Limits {
        Limits {
            garbage_per_mille: self.garbage_per_mille.min(100),
            garbage_batch_per_mille: 0,
            l0_debt_per_mille: 0,
            l0_debt_bytes_min: 0,
            unsorted_record_bytes_min: u64::MAX,
            scanned_per_mille: 0,
            unsorted_history_per_mille: 1000,
            overlap_max: 1,
            // Larger jobs rewrite fewer segments of L2 twice.
            job_per_mille: self.job_per_mille.max(500),
            ..self.clone()
        }
    }
}
