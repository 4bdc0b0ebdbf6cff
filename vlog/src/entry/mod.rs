//! Raft log entries, and the commands and value records inside them.

pub(crate) mod command;
pub(crate) mod compression;
pub(crate) mod record;

use std::convert::Infallible;

use bytes::Bytes;

use crate::entry::command::{Command, RecordLayout};
use crate::format::{FRAME_HEADER_LEN, FrameKind};
use crate::ids::{LogId, SegmentId};

/// A Raft log entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// Term, leader and index.
    pub log_id: LogId,
    /// Content of the entry.
    pub payload: Payload,
}

/// Content of an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Payload {
    /// The empty entry that a new leader appends at the start of its term.
    Blank,
    /// A cluster membership, encoded by the caller.
    Membership(Bytes),
    /// A change of the state machine.
    Command(Command),
}

impl Entry {
    pub(crate) fn kind(&self) -> FrameKind {
        match self.payload {
            Payload::Blank => FrameKind::Blank,
            Payload::Membership(_) => FrameKind::Membership,
            Payload::Command(_) => FrameKind::Command,
        }
    }

    /// Body of the entry's frame.
    pub(crate) fn body(&self) -> Bytes {
        match &self.payload {
            Payload::Blank => Bytes::new(),
            Payload::Membership(bytes) => bytes.clone(),
            Payload::Command(command) => command.as_bytes().clone(),
        }
    }

    /// Number of value records.
    pub(crate) fn record_count(&self) -> u32 {
        match &self.payload {
            Payload::Blank | Payload::Membership(_) => 0,
            Payload::Command(command) => command.record_count().into(),
        }
    }

    /// Whether any of its values is compressed.
    pub(crate) fn has_compressed_values(&self) -> bool {
        matches!(&self.payload, Payload::Command(command) if command.has_compressed_values())
    }

    /// Returns the size of the entry's frame in the log, in bytes. For a command without values, its size in
    /// memory is used instead.
    pub fn encoded_len(&self) -> u64 {
        FRAME_HEADER_LEN
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Membership(bytes) => bytes.len() as u64,
                Payload::Command(command) => command.size(),
            }
    }

    /// Drops the values above `inline_max` bytes. The frame of the entry is at `offset` in `segment`.
    pub(crate) fn without_values(mut self, segment: SegmentId, offset: u64, inline_max: u32) -> Entry {
        if let Payload::Command(command) = &self.payload {
            let value = |record: &RecordLayout| Ok(command.as_bytes().slice(record.value_range()));
            let layout = command.layout();
            let Ok(command) = layout.without_values::<Infallible>((segment, offset), inline_max, value);
            self.payload = Payload::Command(command);
        }
        self
    }
}
