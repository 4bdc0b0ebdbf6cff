//! Identifiers: log ids, votes, segment ids and value pointers.

use std::fmt;

/// Sequence number of a submitted write. Starts at 1 each time the log is opened.
pub type Seq = u64;

/// Identifies a log entry. Ids are ordered by term, then leader, then index, which is how Raft compares logs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// Term of the leader that proposed the entry.
    pub term: u64,
    /// Id of the leader that proposed the entry.
    pub node: u64,
    /// Index in the Raft log.
    pub index: u64,
}

impl LogId {
    /// Creates the id of the entry at `index` that `node` proposed in `term`.
    pub fn new(term: u64, node: u64, index: u64) -> LogId {
        LogId { term, node, index }
    }

    /// Term and node, which identify the leader.
    pub(crate) fn leader(&self) -> (u64, u64) {
        (self.term, self.node)
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "T{}-N{}.{}", self.term, self.node, self.index)
    }
}

/// A Raft vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Vote {
    /// Term of the vote.
    pub term: u64,
    /// The node that was voted for.
    pub node: u64,
    /// Whether a quorum granted it, so that the node is the leader of the term.
    pub committed: bool,
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "T{}-N{}{}",
            self.term,
            self.node,
            if self.committed { ":leader" } else { "" }
        )
    }
}

/// Identifies a log segment, or a value segment of the `nezha-gc` crate. Ids are never reused.
///
/// The high bit is set for value segments.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SegmentId(u64);

impl SegmentId {
    const VALUE_SEGMENT_BIT: u64 = 1 << 63;

    /// Creates an id from its stored form.
    pub const fn new(raw: u64) -> SegmentId {
        SegmentId(raw)
    }

    /// Creates the id of value segment `number`.
    pub const fn value_segment(number: u64) -> SegmentId {
        SegmentId(number | SegmentId::VALUE_SEGMENT_BIT)
    }

    /// The stored form, high bit included.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Whether this is a log segment.
    pub const fn is_log(self) -> bool {
        self.0 & SegmentId::VALUE_SEGMENT_BIT == 0
    }
}

impl fmt::Display for SegmentId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_log() {
            write!(f, "log segment {}", self.0)
        } else {
            write!(f, "value segment {}", self.0 & !SegmentId::VALUE_SEGMENT_BIT)
        }
    }
}

/// A pointer to a value record, which the index stores in place of the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ValueRef {
    /// The log segment or value segment that contains the record.
    pub segment: SegmentId,
    /// Offset of the value record, in bytes from the segment start.
    pub offset: u64,
    /// Length of the value in the record, in bytes, without record header and key.
    pub stored_len: u32,
    /// Length of the value that the client wrote, in bytes.
    pub original_len: u32,
}

impl ValueRef {
    /// Whether the value is compressed, which always makes it shorter.
    pub fn is_compressed(&self) -> bool {
        self.stored_len != self.original_len
    }
}
