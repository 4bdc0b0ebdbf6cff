//! The planner's output: one GC job, and the reason for it.

use std::fmt;

use bytes::Bytes;
use nezha_vlog::SegmentId;

use super::segment_stat::KeyRange;

/// Why the planner chose a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum GcReason {
    /// The inputs have no live bytes: nothing is copied, and there is no output.
    Empty,
    /// The garbage of the inputs pays for their copy.
    Garbage,
    /// Credit or a request pays for sorting log segments into runs of L1.
    L0Debt,
    /// Credit or a request pays for merging runs that overlap into L2.
    Overlap,
    /// Many value segments are far below their usual size.
    SmallFiles,
    /// The input is corrupt. The store plans these jobs itself.
    Repair,
}

impl fmt::Display for GcReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            GcReason::Empty => "no live bytes",
            GcReason::Garbage => "garbage",
            GcReason::L0Debt => "L0 debt",
            GcReason::Overlap => "overlap",
            GcReason::SmallFiles => "small files",
            GcReason::Repair => "repair",
        })
    }
}

/// A unit of GC work: copy the live records of some segments into new value segments, then delete the inputs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GcJob {
    /// Why the planner chose the job.
    pub reason: GcReason,
    /// The segments to collect, in ascending order and without duplicates.
    pub inputs: Vec<SegmentId>,
    /// Level to which current values are written. Values of the history always go to L3.
    pub output_level: u8,
    /// Key ranges of the inputs, sorted and merged, so that the job reads only these parts of the index.
    /// `None` if any input is unsorted.
    pub key_ranges: Option<Vec<KeyRange>>,
    /// Sorted keys at which the job starts a new output, even if the current one has not reached
    /// [`super::Limits::segment_bytes`].
    ///
    /// They keep an output from spanning the segments between two inputs, which would add to the overlap.
    pub split_keys: Vec<Bytes>,
    /// Total size of the inputs in bytes.
    pub input_bytes: u64,
    /// Live bytes in the inputs: the most that the job copies.
    pub copy_bytes: u64,
    /// Garbage in the inputs in bytes: the least that the job frees.
    pub freed_bytes: u64,
}
