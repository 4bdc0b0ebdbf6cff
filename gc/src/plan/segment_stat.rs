//! The planner's input: the size, live bytes and key range of each segment.

use bytes::Bytes;
use nezha_vlog::SegmentId;

/// Level of sealed log segments.
pub const LEVEL_LOG: u8 = 0;
/// Level of sorted runs, which may overlap each other.
pub const LEVEL_RUNS: u8 = 1;
/// Level of merged runs, which may overlap too, but earn no credit.
pub const LEVEL_BOTTOM: u8 = 2;
/// Level for the values of the history. Each segment holds values from a single bucket, and is not sorted by
/// key.
pub const LEVEL_HISTORY: u8 = 3;

/// Key range of a value segment. Both ends are inclusive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyRange {
    /// Smallest key.
    pub first: Bytes,
    /// Largest key.
    pub last: Bytes,
}

/// What the planner knows about one sealed log segment or value segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentStat {
    /// Id of the log segment or value segment.
    pub id: SegmentId,
    /// [`LEVEL_LOG`], [`LEVEL_RUNS`], [`LEVEL_BOTTOM`] or [`LEVEL_HISTORY`].
    pub level: u8,
    /// Length of the file in bytes.
    pub bytes: u64,
    /// Bytes of the value records in the segment that the index refers to.
    pub live_bytes: u64,
    /// The part of `live_bytes` that belongs to the history.
    pub history_value_bytes: u64,
    /// Size of the header, block index and trailer, or 0 for a log segment. A rewrite would write them again,
    /// so they do not count as garbage.
    pub overhead_bytes: u64,
    /// Length of a typical record: the median of a sample of the file's bytes, or else the mean.
    pub record_bytes: u64,
    /// What scans have [earned](crate::credit::earned) for the segment since the store was opened.
    pub credit_bytes: u64,
    /// Key range of a sorted segment; `None` in L0 and L3.
    pub keys: Option<KeyRange>,
    /// Whether a job may collect the segment now: it is neither obsolete nor corrupt, and Raft does not need
    /// it.
    pub eligible: bool,
}

impl SegmentStat {
    /// Bytes that collecting this segment frees.
    pub fn garbage_bytes(&self) -> u64 {
        self.bytes
            .saturating_sub(self.live_bytes)
            .saturating_sub(self.overhead_bytes)
    }

    /// [`Self::garbage_bytes`] per 1000 bytes of the file.
    pub fn garbage_per_mille(&self) -> u64 {
        to_per_mille(self.garbage_bytes(), self.bytes)
    }
}

/// Size of the whole store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Size of all log and value segments, including the active log segment. A running job's expected output
    /// ([`super::GcJob::copy_bytes`]) counts in full from its start.
    pub file_bytes: u64,
    /// Bytes of all value records that the index refers to.
    pub live_bytes: u64,
}

/// Returns `part` per 1000 of `whole`; `u64::MAX` if only `whole` is zero.
pub(super) fn to_per_mille(part: u64, whole: u64) -> u64 {
    match (part, whole) {
        (0, _) => 0,
        (_, 0) => u64::MAX,
        _ => u64::try_from(u128::from(part) * 1000 / u128::from(whole)).unwrap_or(u64::MAX),
    }
}

/// Returns `per_mille` thousandths of `whole`, rounded down.
pub(super) fn from_per_mille(whole: u64, per_mille: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(per_mille) / 1000).unwrap_or(u64::MAX)
}
