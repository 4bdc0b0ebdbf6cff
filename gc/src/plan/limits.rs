//! What the planner must know besides the segments: the space limit, the size of a job, and who asks for it.

/// The planner's settings and circumstances. All sizes are in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Space amplification limit, in file bytes per 1000 live bytes. Default 2000, at least 1100.
    pub space_amplification_max_per_mille: u32,
    /// Garbage that is allowed however small the store is. Default 1 GiB, at least eight log segments.
    pub space_floor_bytes: u64,
    /// By how much the history's values may still grow. The space limit counts this as live, so that it does
    /// not drop when old revisions are compacted. Default 0.
    pub history_headroom_bytes: u64,
    /// Free disk space beyond the reserve. Default: unlimited.
    pub available_bytes: u64,
    /// The most that one job copies. Default 2 GiB.
    ///
    /// A job may always copy four segments, so that merging stays possible. Jobs that collect garbage stop
    /// adding inputs at a quarter of this limit.
    pub job_bytes_max: u64,
    /// The same for a merge that a request pays for. Default: unlimited.
    pub requested_merge_bytes_max: u64,
    /// Target size of an output segment. Default 64 MiB.
    pub segment_bytes: u64,
    /// Whether jobs may sort. If not, they only free space or merge tiny files. Default true.
    pub sorts: bool,
    /// Whether the live bytes exceed the page cache, so that even a backup needs a disk read for each
    /// unsorted value. Default false.
    pub is_beyond_memory: bool,
    /// Whether a request pays for the copies. Default false.
    pub is_requested: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            space_amplification_max_per_mille: 2000,
            space_floor_bytes: 1 << 30,
            history_headroom_bytes: 0,
            available_bytes: u64::MAX,
            job_bytes_max: 2 << 30,
            requested_merge_bytes_max: u64::MAX,
            segment_bytes: 64 << 20,
            sorts: true,
            is_beyond_memory: false,
            is_requested: false,
        }
    }
}

impl Limits {
    /// Returns the limits for a manual GC run, which leaves all eligible segments sorted, without overlap,
    /// and with at most 10 % garbage. The space limit and the segment size do not change.
    pub fn manual(&self) -> Limits {
        Limits {
            sorts: true,
            is_requested: true,
            ..self.clone()
        }
    }

    /// Returns limits that free as much space as [`Limits::manual`], but with sorting turned off.
    pub fn garbage_only(&self) -> Limits {
        Limits {
            sorts: false,
            ..self.manual()
        }
    }

    /// Returns what the syncs of a job and its flush of the index cost, expressed in copied bytes.
    pub(super) fn job_cost_bytes(&self) -> u64 {
        (self.segment_bytes / 16).max(1)
    }
}
