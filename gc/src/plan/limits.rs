//! The planner's thresholds, which trade write amplification against disk space and scan speed.

use super::segment_stat::{LEVEL_LOG, SegmentStat, Usage, from_per_mille, to_per_mille};

/// A finished sort leaves at most this many value segments over one key.
pub(super) const FINISHED_OVERLAP_MAX: u32 = 3;
/// A finished sort leaves at most this many bytes per 1000 live bytes in the sealed log segments, and as many
/// in the active one. With the overlap, that makes four reads for a scan of 100 rows.
const FINISHED_L0_DEBT_PER_MILLE: u32 = 5;
/// However large the store is, GC finishes a sort only below this write rate, in bytes per second. Keeping
/// the overlap that low costs about 15 copies of what is written.
const FINISHED_WRITE_RATE_MAX: u64 = 64 << 10;
/// What clients write in this many seconds may stay unsorted, so that a writer does not cause a merge for
/// every few values.
const UNSORTED_WRITE_SECONDS: u64 = 30 * 60;
/// Background sorting leaves this many bytes per 1000 live bytes in the log.
const BACKGROUND_L0_DEBT_PER_MILLE: u32 = 20;
/// Segments whose records average at least this size gain too little to be sorted before a scan asks for it.
const BACKGROUND_RECORD_BYTES_MAX: u64 = 16 << 10;

/// Limits that decide when GC runs, and how much one job collects.
///
/// The defaults come from the simulations in `plan/tests/scenarios.rs`, which overwrite stores of 32 to 1024
/// segments five times with uniform and zipfian keys. The files stay below 1.9 times the live bytes. Write
/// amplification, including the log, is 1.8 to 2.55 if scans read all the data, and lower without scans.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// A segment is collected once it holds this much garbage per 1000 bytes. Default 700, range 50 to 1000.
    pub garbage_per_mille: u32,
    /// The least that such a job must free, per 1000 bytes of allowed garbage, because even a small job costs
    /// syncs and an index flush. An eighth of `job_bytes_max` is always enough. Default 30.
    pub garbage_batch_per_mille: u32,
    /// Log segments with small records are sorted once the eligible ones exceed this many bytes per 1000 live
    /// bytes. See also `unsorted_record_bytes_min` and `scanned_per_mille`. Default 500.
    pub l0_debt_per_mille: u32,
    /// Unsorted log segments are always tolerated up to this total size. Default 512 MiB.
    pub l0_debt_bytes_min: u64,
    /// Segments whose records average at least this size are not sorted or merged, because a disk reads large
    /// records at full speed in any order. `l0_debt_per_mille` counts them neither as debt nor as live bytes.
    /// Default 32 KiB.
    pub unsorted_record_bytes_min: u64,
    /// A segment is sorted or merged only after scans have read this many bytes from it per 1000 live bytes.
    /// Until then, it is treated like one with large records. Default 500; 0 for background jobs.
    pub scanned_per_mille: u32,
    /// A log segment stays unsorted if more than this share of its live bytes is history, which will expire
    /// without being copied. Default 500.
    pub unsorted_history_per_mille: u32,
    /// Bytes by which the history's values may still grow. The space limit counts them as live, so that it
    /// does not drop when old revisions are compacted. Default 0.
    pub history_headroom_bytes: u64,
    /// Free disk space beyond the reserve, in bytes. Default: unlimited.
    pub available_bytes: u64,
    /// Most value segments that may cover one key. Default 12; the minimum of 1 means fully sorted.
    pub overlap_max: u32,
    /// Space amplification limit, in file bytes per 1000 live bytes. Default 2000, at least 1100.
    pub space_amplification_max_per_mille: u32,
    /// Garbage that is allowed however small the store is, in bytes. Default 1 GiB, at least eight log
    /// segments.
    pub space_floor_bytes: u64,
    /// Most bytes that one job copies, per 1000 bytes of allowed garbage. Jobs must be small
    /// because their inputs and outputs both take space until they finish. Default 125, range 20 to 500.
    pub job_per_mille: u32,
    /// Whether a job that sorts may exceed `job_per_mille`, and copy up to 40 % of the allowed garbage. It
    /// then writes fewer runs, but frees no space for longer. Default false.
    pub sorts_in_large_jobs: bool,
    /// Absolute limit on the bytes that one job copies. Default 2 GiB.
    ///
    /// A job may always copy four segments, so that merging stays possible. Jobs that collect garbage stop
    /// adding inputs at a quarter of this limit.
    pub job_bytes_max: u64,
    /// Target size of an output segment in bytes. Default 64 MiB.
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
            sorts_in_large_jobs: false,
            job_bytes_max: 2 << 30,
            segment_bytes: 64 << 20,
        }
    }
}

impl Limits {
    /// Whether GC should sort or merge the segment: scans have paid for the copy, and its records are small
    /// and, in the log, mostly current.
    pub(super) fn should_sort(&self, stat: &SegmentStat) -> bool {
        let history_per_mille = to_per_mille(stat.history_value_bytes, stat.live_bytes);
        self.has_small_records(stat)
            && to_per_mille(stat.scanned_bytes, stat.live_bytes) >= self.scanned_per_mille.into()
            && (stat.level != LEVEL_LOG || history_per_mille <= self.unsorted_history_per_mille.into())
    }

    pub(super) fn has_small_records(&self, stat: &SegmentStat) -> bool {
        stat.mean_record_bytes < self.unsorted_record_bytes_min
    }

    /// Returns the size of the log segments that may stay unsorted next to `live_bytes`.
    pub(super) fn l0_bytes_max(&self, live_bytes: u64) -> u64 {
        from_per_mille(live_bytes, self.l0_debt_per_mille.into()).max(self.l0_debt_bytes_min)
    }

    /// Returns the limits for sorting what scans read, while clients write `write_rate` bytes per second.
    ///
    /// The slower clients write, the longer a sorted store stays sorted, so the less of the log may stay
    /// unsorted. Once they write next to nothing, GC finishes the sort. A store within `l0_debt_bytes_min`
    /// keeps these limits.
    pub fn for_scans(&self, usage: Usage, write_rate: u64) -> Limits {
        let written_bytes = write_rate.saturating_mul(UNSORTED_WRITE_SECONDS);
        let mut limits = self.clone();
        if usage.live_bytes <= self.l0_debt_bytes_min || written_bytes >= self.l0_bytes_max(usage.live_bytes)
        {
            return limits;
        }
        limits.l0_debt_per_mille = self.l0_debt_per_mille.min(FINISHED_L0_DEBT_PER_MILLE);
        limits.l0_debt_bytes_min = written_bytes;
        limits.sorts_in_large_jobs = true;
        let finished_l0_bytes = from_per_mille(usage.live_bytes, FINISHED_L0_DEBT_PER_MILLE.into());
        if written_bytes <= finished_l0_bytes && write_rate <= FINISHED_WRITE_RATE_MAX {
            limits.overlap_max = self.overlap_max.min(FINISHED_OVERLAP_MAX);
        }
        limits
    }

    /// Returns the limits for background sorting, which does not wait for scans, because scanning unsorted
    /// small values from disk costs one random read per value.
    ///
    /// Returns `None` while the live bytes fit into the three quarters of `memory_bytes` that are not index
    /// cache, or if the memory size is unknown (0).
    pub fn for_background(&self, usage: Usage, memory_bytes: u64) -> Option<Limits> {
        let has_outgrown_memory = memory_bytes > 0 && usage.live_bytes > memory_bytes / 4 * 3;
        has_outgrown_memory.then(|| Limits {
            l0_debt_per_mille: BACKGROUND_L0_DEBT_PER_MILLE,
            l0_debt_bytes_min: 0,
            unsorted_record_bytes_min: BACKGROUND_RECORD_BYTES_MAX,
            scanned_per_mille: 0,
            sorts_in_large_jobs: true,
            ..self.clone()
        })
    }

    /// Returns these limits with sorting turned off, so that jobs run only to free space or merge tiny files.
    pub fn without_sorting(&self) -> Limits {
        Limits {
            unsorted_record_bytes_min: 0,
            ..self.clone()
        }
    }

    /// Returns limits that free as much space as [`Limits::manual`], but with sorting turned off.
    pub fn garbage_only(&self) -> Limits {
        self.manual().without_sorting()
    }

    /// Returns the limits for a manual GC run, which leaves all eligible segments sorted, without overlap,
    /// and with at most 10 % garbage. The space limit and the segment size do not change.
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
            sorts_in_large_jobs: true,
            ..self.clone()
        }
    }
}
