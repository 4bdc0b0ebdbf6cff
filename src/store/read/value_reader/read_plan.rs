//! Plans the reads for a batch of rows: in disk order, and with one read for adjacent records.

use std::ops::Range;

use bytes::Bytes;
use nezha_vlog::SegmentId;

use crate::index::{IndexEntry, ValueLocation};

/// Longest gap between two records that are read together, in bytes.
const GAP_BYTES: u64 = 4 << 10;

/// The reads that return the records of some rows.
pub(super) struct ReadPlan {
    /// Numbers of the rows that need a read, in the order of their records on disk.
    pub(super) order: Vec<usize>,
    pub(super) reads: Vec<CoalescedRead>,
}

/// Adjacent records that one read returns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CoalescedRead {
    pub(super) segment: SegmentId,
    pub(super) span: Range<u64>,
    /// Sum of the record lengths.
    pub(super) useful: u64,
    /// Range in [`ReadPlan::order`].
    pub(super) slots: Range<usize>,
    /// Whether it uses the kernel's readahead.
    pub(super) is_sequential: bool,
    /// Whether its records were found not to be in memory.
    pub(super) is_from_disk: bool,
}

/// Returns the segment and byte range of the record of `key`; `None` if the value is inline.
pub(super) fn record_span(key: &[u8], entry: &IndexEntry) -> Option<(SegmentId, Range<u64>)> {
    match &entry.location {
        ValueLocation::Inline(_) => None,
        ValueLocation::At(at) => Some((
            at.segment,
            at.offset..at.offset.saturating_add(entry.record_len(key)),
        )),
    }
}

impl ReadPlan {
    /// Plans the reads, given the span of each row, or `None` if it needs no read.
    pub(super) fn new(spans: impl Iterator<Item = Option<(SegmentId, Range<u64>)>>) -> ReadPlan {
        let mut spans = Vec::from_iter(spans.enumerate().filter_map(|(row, span)| Some((row, span?))));
        spans.sort_by_key(|(_, (segment, span))| (*segment, span.start));
        let order = Vec::from_iter(spans.iter().map(|(row, _)| *row));
        let mut reads: Vec<CoalescedRead> = Vec::new();
        for (slot, (_, (segment, span))) in spans.into_iter().enumerate() {
            if !reads
                .last_mut()
                .is_some_and(|read| read.try_extend(segment, &span))
            {
                reads.push(CoalescedRead {
                    segment,
                    useful: span.end - span.start,
                    span,
                    slots: slot..slot + 1,
                    is_sequential: false,
                    is_from_disk: false,
                });
            }
        }
        ReadPlan { order, reads }
    }
}

impl CoalescedRead {
    /// Adds the next record if it is close, and if all gaps together add at most half to the records.
    fn try_extend(&mut self, segment: SegmentId, span: &Range<u64>) -> bool {
        let gap = span.start.checked_sub(self.span.end);
        let useful = self.useful + (span.end - span.start);
        let is_adjacent = self.segment == segment
            && gap.is_some_and(|gap| gap <= GAP_BYTES)
            && span.end - self.span.start <= useful + useful / 2;
        if is_adjacent {
            self.span.end = span.end;
            self.useful = useful;
            self.slots.end += 1;
        }
        is_adjacent
    }

    /// Returns the record of `key` from the `bytes` of this read, which must include it.
    pub(super) fn record(&self, bytes: &Bytes, key: &[u8], entry: &IndexEntry) -> Bytes {
        let (_, span) = record_span(key, entry).expect("a row with a read has a record");
        bytes.slice((span.start - self.span.start) as usize..(span.end - self.span.start) as usize)
    }
}
