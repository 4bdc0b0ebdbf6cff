//! Reads frames from a segment file through a read buffer.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::entry::command::{Command, CommandLayout, CommandSource, RecordLayout, decode_command};
use crate::entry::{Entry, Payload};
use crate::error::{DecodeError, Error};
use crate::format::{
    FRAME_HEADER_LEN, FrameCrc, FrameHeader, FrameKind, GROUP_HEADER_LEN, GROUP_TRAILER, GROUP_TRAILER_LEN,
    GroupHeader, expect_equal, segment_path,
};
use crate::fs::File;
use crate::ids::SegmentId;

/// Skipping more than this many bytes counts as random access, and shrinks the read buffer again.
pub(super) const SKIP_MAX: u64 = 64 << 10;
/// Read buffer size at the start and after a skip.
const BUFFER_MIN: u64 = 4 << 10;
/// The read buffer doubles with each sequential read, up to this size.
const BUFFER_MAX: u64 = 1 << 20;

/// Why a frame could not be read.
#[derive(Debug)]
pub(crate) enum FrameError {
    Io(io::Error),
    Corrupt(DecodeError),
}

impl From<DecodeError> for FrameError {
    fn from(reason: DecodeError) -> FrameError {
        FrameError::Corrupt(reason)
    }
}

impl FrameError {
    /// Adds the location in the log.
    pub(crate) fn at(self, dir: &std::path::Path, segment: SegmentId, offset: u64) -> Error {
        match self {
            FrameError::Io(e) => Error::io("read", &segment_path(dir, segment))(e),
            FrameError::Corrupt(reason) => Error::corruption(segment, offset)(reason),
        }
    }
}

/// Reads the frames of one segment. Small frames share a large read; values that the caller does not need are
/// skipped.
#[derive(Debug)]
pub(crate) struct FrameReader {
    file: Arc<dyn File>,
    segment: SegmentId,
    /// Reads end here, in bytes from the segment start.
    end: u64,
    buffer: Bytes,
    buffer_offset: u64,
    buffer_len: u64,
}

/// A verified frame without its values.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) offset: u64,
    pub(crate) header: FrameHeader,
    /// Layout of a command; empty for other frames.
    pub(crate) command: CommandLayout,
    /// Body of a membership.
    pub(crate) membership: Bytes,
}

impl Frame {
    pub(crate) fn body_offset(&self) -> u64 {
        self.offset + FRAME_HEADER_LEN
    }

    pub(crate) fn end(&self) -> u64 {
        self.offset + self.header.frame_len()
    }

    /// Number of value records.
    pub(crate) fn record_count(&self) -> u32 {
        self.command.records.len() as u32
    }
}

impl FrameReader {
    pub(crate) fn new(file: Arc<dyn File>, segment: SegmentId, end: u64) -> FrameReader {
        FrameReader {
            file,
            segment,
            end,
            buffer: Bytes::new(),
            buffer_offset: 0,
            buffer_len: BUFFER_MIN,
        }
    }

    /// Returns `len` bytes from offset `at` on.
    pub(crate) fn bytes(&mut self, at: u64, len: u64) -> Result<Bytes, FrameError> {
        let end = at.checked_add(len).filter(|&end| end <= self.end);
        let end = end.ok_or(DecodeError::TooShort {
            needed: len,
            got: self.end.saturating_sub(at),
        })?;
        let buffer_end = self.buffer_offset + self.buffer.len() as u64;
        if at < self.buffer_offset || end > buffer_end {
            let is_sequential = at >= self.buffer_offset && at <= buffer_end.saturating_add(SKIP_MAX);
            self.buffer_len = if is_sequential {
                (self.buffer_len * 2).min(BUFFER_MAX)
            } else {
                BUFFER_MIN
            };
            self.fill(at, len.max(self.buffer_len).min(self.end - at))?;
        }
        let start = (at - self.buffer_offset) as usize;
        Ok(self.buffer.slice(start..start + len as usize))
    }

    /// Fills the buffer with up to `len` bytes from offset `at` on, so that the next reads need no system
    /// call.
    pub(crate) fn read_ahead(&mut self, at: u64, len: u64) -> Result<(), FrameError> {
        let len = len.min(BUFFER_MAX).min(self.end.saturating_sub(at));
        self.fill(at, len)?;
        // The next call probably continues here.
        self.file
            .prefetch(at + len, len.min(self.end.saturating_sub(at + len)));
        Ok(())
    }

    fn fill(&mut self, at: u64, len: u64) -> Result<(), FrameError> {
        let buf = self
            .file
            .read_vec_at(len as usize, at)
            .map_err(|e| match e.kind() {
                io::ErrorKind::UnexpectedEof => {
                    FrameError::Corrupt(DecodeError::TooShort { needed: len, got: 0 })
                }
                _ => FrameError::Io(e),
            })?;
        self.buffer = buf.into();
        self.buffer_offset = at;
        Ok(())
    }

    /// Reads the frame at `offset` without its values, and verifies its checksum.
    pub(crate) fn frame(&mut self, offset: u64) -> Result<Frame, FrameError> {
        let bytes = self.bytes(offset, FRAME_HEADER_LEN)?;
        let (header, mut crc) = FrameHeader::decode(&bytes, self.segment, offset)?;
        let mut frame = Frame {
            offset,
            header,
            command: CommandLayout::default(),
            membership: Bytes::new(),
        };
        let body_len = u64::from(frame.header.body_len);
        if frame.end() > self.end {
            return Err(DecodeError::TooShort {
                needed: frame.header.frame_len(),
                got: self.end - offset,
            }
            .into());
        }
        if frame.header.kind == FrameKind::Membership {
            frame.membership = self.bytes(frame.body_offset(), body_len)?;
            crc.update(&frame.membership);
        }
        if frame.header.kind == FrameKind::Command {
            frame.command = self.command(frame.body_offset(), body_len, &mut crc)?;
        }
        crc.verify()?;
        Ok(frame)
    }

    fn command(
        &mut self,
        body_offset: u64,
        body_len: u64,
        crc: &mut FrameCrc,
    ) -> Result<CommandLayout, FrameError> {
        struct Body<'a>(&'a mut FrameReader, u64);
        impl CommandSource for Body<'_> {
            type Error = FrameError;
            fn bytes(&mut self, offset: u64, len: u64) -> Result<Bytes, FrameError> {
                self.0.bytes(self.1 + offset, len)
            }
        }
        decode_command(&mut Body(self, body_offset), body_len, &mut |bytes| {
            crc.update(bytes)
        })
    }

    /// Reads the header of the group at `offset`. `salt` comes from the segment header.
    pub(crate) fn group_header(&mut self, salt: u32, offset: u64) -> Result<GroupHeader, FrameError> {
        let bytes = self.bytes(offset, GROUP_HEADER_LEN)?;
        Ok(GroupHeader::decode(&bytes, self.segment, salt, offset)?)
    }

    /// Reads the frames of a group. `verify_values` also reads the values: a group that may not be durable
    /// can be torn inside one.
    ///
    /// Errors: with the offset of the group, the frame or the record.
    pub(crate) fn group(
        &mut self,
        group: &GroupHeader,
        verify_values: bool,
    ) -> Result<Vec<Frame>, (u64, FrameError)> {
        let mut frames = Vec::new();
        let mut at = group.offset + GROUP_HEADER_LEN;
        for _ in 0..group.frames {
            let frame = self.frame(at).map_err(|e| (at, e))?;
            if verify_values {
                self.verify_records(&frame)?;
            }
            at = frame.end();
            frames.push(frame);
        }
        self.group_trailer(group, at).map_err(|e| (at, e))?;
        Ok(frames)
    }

    /// Reads and verifies the trailer of a group whose last frame ends at `end`.
    pub(crate) fn group_trailer(&mut self, group: &GroupHeader, end: u64) -> Result<(), FrameError> {
        if end != group.trailer() {
            let reason = DecodeError::Mismatch {
                field: "end of the last frame",
                expected: group.trailer(),
                got: end,
            };
            return Err(reason.into());
        }
        if *self.bytes(end, GROUP_TRAILER_LEN)? != GROUP_TRAILER {
            return Err(DecodeError::BadMagic("group trailer").into());
        }
        Ok(())
    }

    /// Reads the value records of `frame` and verifies their checksums. The error contains the offset of the
    /// record.
    pub(crate) fn verify_records(&mut self, frame: &Frame) -> Result<(), (u64, FrameError)> {
        let mut records = frame.command.records.iter();
        records.try_for_each(|record| self.value(frame, record).map(drop))
    }

    /// Reads and verifies a record of `frame`, and returns the stored bytes of its value.
    fn value(&mut self, frame: &Frame, record: &RecordLayout) -> Result<Bytes, (u64, FrameError)> {
        let at = frame.body_offset() + record.offset;
        let bytes = self.bytes(at, record.header.record_len()).map_err(|e| (at, e))?;
        record
            .header
            .verify(&bytes)
            .map_err(|reason| (at, reason.into()))?;
        Ok(bytes.slice(bytes.len() - record.header.stored_len as usize..))
    }

    /// Reads the frame at `offset`, and verifies that it has the log index `index`.
    fn frame_of(&mut self, index: u64, offset: u64) -> Result<Frame, FrameError> {
        let frame = self.frame(offset)?;
        expect_equal("log index", index, frame.header.log_id.index)?;
        Ok(frame)
    }

    /// Reads entry `index` from the frame at `offset`, and verifies all checksums.
    pub(crate) fn entry(&mut self, index: u64, offset: u64) -> Result<Entry, (u64, FrameError)> {
        let here = |e| (offset, e);
        let frame = self.frame_of(index, offset).map_err(here)?;
        let payload = match frame.header.kind {
            FrameKind::Blank => Payload::Blank,
            FrameKind::Membership => Payload::Membership(frame.membership),
            FrameKind::Command => {
                let body = self
                    .bytes(frame.body_offset(), frame.header.body_len.into())
                    .map_err(here)?;
                for record in &frame.command.records {
                    let bad = |reason: DecodeError| (frame.body_offset() + record.offset, reason.into());
                    record.verify(&body).map_err(bad)?;
                }
                Payload::Command(Command::Sealed(body))
            }
            other => return Err(here(not_an_entry(other))),
        };
        Ok(Entry {
            log_id: frame.header.log_id,
            payload,
        })
    }

    /// Reads entry `index` from the frame at `offset`, with only the values of up to `inline_max` bytes.
    pub(crate) fn entry_without_values(
        &mut self,
        index: u64,
        offset: u64,
        inline_max: u32,
    ) -> Result<Entry, (u64, FrameError)> {
        let here = |e| (offset, e);
        let frame = self.frame_of(index, offset).map_err(here)?;
        let payload = match frame.header.kind {
            FrameKind::Blank => Payload::Blank,
            FrameKind::Membership => Payload::Membership(Bytes::copy_from_slice(&frame.membership)),
            FrameKind::Command => {
                let at = (self.segment, offset);
                let value = |record: &RecordLayout| self.value(&frame, record);
                Payload::Command(frame.command.without_values(at, inline_max, value)?)
            }
            other => return Err(here(not_an_entry(other))),
        };
        Ok(Entry {
            log_id: frame.header.log_id,
            payload,
        })
    }
}

fn not_an_entry(kind: FrameKind) -> FrameError {
    FrameError::Corrupt(DecodeError::InvalidField {
        field: "frame kind of an entry",
        value: kind as u64,
    })
}
