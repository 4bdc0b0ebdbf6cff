//! The index's bookkeeping for the history, which it stores as buckets of ordered rows. `store/history/`
//! defines what the rows contain.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use nezha_vlog::SegmentId;

use super::history_clock::ClockStep;
use super::history_shrinkage::ShrinkageWindow;
use super::packed_list::PackedList;

/// Replicated state of the history. The index and snapshots contain it as a protobuf message.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HistoryState {
    /// Limit that the leader has set; 0: the history is off. See [`HistoryState::limit_bytes`].
    #[prost(uint64, tag = "1")]
    pub bytes_max: u64,
    /// Oldest revision that can be read while the history is on; 0 if no revision was ever compacted.
    #[prost(uint64, tag = "2")]
    pub compacted: u64,
    /// Time of the log, in milliseconds since 1970. New changes receive this time.
    #[prost(uint64, tag = "3")]
    pub time_ms: u64,
    /// `time_ms` when the history was last empty.
    #[prost(uint64, tag = "4")]
    pub start_ms: u64,
    /// Oldest first. Together they have all changes from the first revision of the oldest one on.
    #[prost(message, repeated, tag = "5")]
    pub buckets: Vec<Bucket>,
    /// When `time_ms` went back, oldest first.
    #[prost(message, repeated, tag = "6")]
    pub clock_steps: Vec<ClockStep>,
    /// Compacted revision from which on the oldest bucket still has values to drop; 0: there are none.
    #[prost(uint64, tag = "7")]
    pub trim_from: u64,
    /// First key at `trim_from` that is not trimmed yet.
    #[prost(bytes = "vec", tag = "8")]
    pub trim_key: Vec<u8>,
    /// First revision whose time is exact; 0 until the log has a stamp.
    #[prost(uint64, tag = "9")]
    pub exact_from: u64,
    /// `time_ms` after the first stamp.
    #[prost(uint64, tag = "10")]
    pub exact_from_ms: u64,
    /// Whether the limit includes [`HistoryState::shrinkage_bytes`].
    #[prost(bool, tag = "11")]
    pub keeps_shrinkage: bool,
    /// Oldest first; empty if the store has not shrunk.
    #[prost(message, repeated, tag = "12")]
    pub shrinkage: Vec<ShrinkageWindow>,
}

/// The changes of consecutive revisions, which are dropped together.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct Bucket {
    /// First revision, which also identifies the bucket.
    #[prost(uint64, tag = "1")]
    pub first: u64,
    /// Size of its changes and of their old values. It is the same on every replica.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl HistoryState {
    /// Whether apply records changes.
    pub fn is_on(&self) -> bool {
        self.bytes_max > 0
    }

    /// Returns the limit on [`HistoryState::bytes`].
    pub fn limit_bytes(&self) -> u64 {
        self.bytes_max.saturating_add(self.shrinkage_bytes())
    }

    /// Returns the size of all buckets.
    pub fn bytes(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.bytes).sum()
    }

    /// Returns the buckets that may have changes from `revision` on.
    pub fn buckets_from(&self, revision: u64) -> &[Bucket] {
        let later = self.buckets.partition_point(|bucket| bucket.first <= revision);
        &self.buckets[later.saturating_sub(1)..]
    }

    /// Returns the bucket that has the changes of `revision`; `None` if they were dropped or never recorded.
    pub fn bucket_of(&self, revision: u64) -> Option<u64> {
        let first = self.buckets_from(revision).first()?.first;
        (first <= revision).then_some(first)
    }
}

/// A bucket, and a segment that contains some of its values.
pub type BucketSegment = (u64, SegmentId);

/// The part of a write of the index that changes the history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HistoryWrites {
    /// Bucket, key and value of each row to write.
    pub rows: PackedList<(u64, Bytes, Bytes)>,
    /// Buckets to delete with all their rows.
    pub dropped: Range<u64>,
    /// Change of the bytes of the value records that each bucket refers to.
    pub value_delta: BTreeMap<BucketSegment, i64>,
}
