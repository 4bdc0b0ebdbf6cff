//! Tracks what a segment contains, frame by frame, and the hard state that results.

use crate::error::DecodeError;
use crate::format::{Footer, FrameHeader, FrameKind, SegmentHeader};
use crate::ids::{LogId, SegmentId, Vote};
use crate::log::hard_state::HardState;
use crate::log::log_id_list::LogIdList;

/// Describes the durable part of a log segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentInfo {
    /// Id of the segment, which determines its file name.
    pub id: SegmentId,
    /// Length of the file in bytes, without prepared zeros.
    pub bytes: u64,
    /// Index of the first entry that was live when the segment was sealed.
    pub first: Option<u64>,
    /// Index of the last entry that was live when the segment was sealed.
    pub last: Option<u64>,
    /// Whether the segment is sealed. All but the newest one are.
    pub sealed: bool,
    /// Entry with the highest index ever written to the segment, truncated ones included.
    pub max_entry: Option<LogId>,
    /// Number of value records ever written to the segment, truncated ones included.
    pub record_count: u32,
}

/// Content of a segment up to some frame, and the hard state of the log there.
///
/// The writer applies each frame that it wrote, recovery each frame that it reads. Both get the same footer
/// from it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentContent {
    pub(crate) segment: SegmentId,
    /// From the header of the segment.
    pub(crate) salt: u32,
    /// Whether the segment has a durable mark.
    pub(crate) has_mark: bool,
    /// Hard state of the whole log after the last applied frame.
    pub(crate) hard_state: HardState,
    /// Index of the first entry in `offsets`; meaningless while it is empty.
    pub(crate) first: u64,
    /// Offset of each live entry's frame.
    pub(crate) offsets: Vec<u32>,
    pub(crate) log_ids: LogIdList,
    /// A truncation in this segment removed the entries of earlier segments from this index on.
    pub(crate) truncated_from: Option<u64>,
    /// Entry with the highest index ever written to the segment.
    pub(crate) max_entry: Option<LogId>,
    /// Number of value records ever written to the segment.
    pub(crate) record_count: u32,
}

impl SegmentContent {
    /// A segment with only this header.
    pub(crate) fn new(header: SegmentHeader) -> SegmentContent {
        SegmentContent {
            segment: header.segment,
            salt: header.salt,
            has_mark: header.has_mark,
            hard_state: header.hard_state,
            first: 0,
            offsets: Vec::new(),
            log_ids: LogIdList::default(),
            truncated_from: None,
            max_entry: None,
            record_count: 0,
        }
    }

    /// Applies the frame at `offset`. `record_count`: number of its value records.
    ///
    /// Errors: the frame contradicts the ones before it.
    pub(crate) fn apply(
        &mut self,
        frame: &FrameHeader,
        record_count: u32,
        offset: u64,
    ) -> Result<(), DecodeError> {
        let FrameHeader {
            kind, flag, log_id, ..
        } = *frame;
        self.record_count += record_count;
        match kind {
            FrameKind::Blank | FrameKind::Membership | FrameKind::Command => self.append(log_id, offset)?,
            FrameKind::Vote => {
                self.hard_state.vote = Some(Vote {
                    term: log_id.term,
                    node: log_id.node,
                    committed: flag,
                });
            }
            FrameKind::Committed => self.hard_state.committed = Some(log_id).filter(|_| !flag),
            FrameKind::TruncateAfter => {
                let last = Some(log_id).filter(|_| !flag);
                self.hard_state.last = last;
                let from = last.map_or(0, |last| last.index + 1);
                self.offsets.truncate(from.saturating_sub(self.first) as usize);
                self.log_ids.truncate(from);
                self.truncated_from = Some(self.truncated_from.map_or(from, |earlier| earlier.min(from)));
            }
            FrameKind::Purged => {
                self.hard_state.purge(log_id);
                if self.hard_state.last == self.hard_state.purged {
                    self.offsets.clear();
                    self.log_ids.clear();
                }
            }
        }
        Ok(())
    }

    fn append(&mut self, log_id: LogId, offset: u64) -> Result<(), DecodeError> {
        self.hard_state
            .check_next(log_id.index)
            .map_err(|expected| DecodeError::Mismatch {
                field: "log index",
                expected,
                got: log_id.index,
            })?;
        if self.offsets.is_empty() || self.first + self.offsets.len() as u64 != log_id.index {
            self.offsets.clear();
            self.log_ids.clear();
            self.first = log_id.index;
        }
        let offset = u32::try_from(offset).map_err(|_| DecodeError::InvalidField {
            field: "frame offset",
            value: offset,
        })?;
        self.offsets.push(offset);
        self.log_ids.push(log_id);
        self.hard_state.last = Some(log_id);
        if self.max_entry.is_none_or(|max| max.index <= log_id.index) {
            self.max_entry = Some(log_id);
        }
        Ok(())
    }

    /// Index of the last live entry in the segment.
    pub(crate) fn last(&self) -> Option<u64> {
        (self.offsets.len() as u64)
            .checked_sub(1)
            .map(|more| self.first + more)
    }

    /// Offset of the frame of the live entry at `index`.
    pub(crate) fn offset(&self, index: u64) -> Option<u32> {
        self.offsets
            .get(usize::try_from(index.checked_sub(self.first)?).ok()?)
            .copied()
    }

    /// Describes the segment, whose file has `bytes` bytes.
    pub(crate) fn info(&self, bytes: u64, sealed: bool) -> SegmentInfo {
        let last = self.last();
        SegmentInfo {
            id: self.segment,
            bytes,
            first: last.map(|_| self.first),
            last,
            sealed,
            max_entry: self.max_entry,
            record_count: self.record_count,
        }
    }

    /// The footer that seals the segment at `offset`.
    pub(crate) fn footer(&self, offset: u64) -> Footer {
        let first = if self.offsets.is_empty() { 0 } else { self.first };
        Footer::new(
            self.segment,
            offset,
            first,
            self.offsets.clone(),
            self.log_ids.leader_starts().collect(),
            self.truncated_from,
            self.max_entry,
            self.record_count,
            self.hard_state.clone(),
        )
    }
}
