//! Log entries, and their metadata without large values.

use std::ops::Range;

use bytes::Bytes;

use crate::command::{Command, OpKind, OpLayout, Precondition};
use crate::format::{FRAME_HEADER_LEN, FrameKind};
use crate::ids::{LogId, SegmentId, ValueRef};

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
    /// Nothing.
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

    /// Length of the entry's frame in the log, in bytes.
    pub fn encoded_len(&self) -> u64 {
        FRAME_HEADER_LEN
            + match &self.payload {
                Payload::Blank => 0,
                Payload::Membership(bytes) => bytes.len() as u64,
                Payload::Command(command) => command.as_bytes().len() as u64,
            }
    }

    /// Metadata of this entry, whose frame is at `offset` in `segment`.
    pub(crate) fn meta(&self, segment: SegmentId, offset: u64, inline_max: u32) -> EntryMeta {
        let payload = match &self.payload {
            Payload::Blank => EntryMetaPayload::Blank,
            Payload::Membership(bytes) => EntryMetaPayload::Membership(bytes.clone()),
            Payload::Command(command) => {
                let op_meta = |op: OpLayout| {
                    let end = op.record_end() as usize;
                    let value = end - op.value_len() as usize..end;
                    let inline = (op.value_len() <= inline_max && op.kind == OpKind::Put)
                        .then(|| detach(command.as_bytes(), value));
                    OpMeta::new(op, segment, offset, inline)
                };
                let layout = command.layout();
                EntryMetaPayload::Command {
                    request: Bytes::copy_from_slice(&layout.request),
                    ops: layout.ops.into_iter().map(op_meta).collect(),
                }
            }
        };
        EntryMeta {
            log_id: self.log_id,
            payload,
        }
    }
}

/// From this length on, copying a value costs more than the memory that a shared slice keeps alive for a short time.
const SHARED_SLICE_MIN: usize = 4 << 10;

/// Takes `range` out of `bytes`. Copies short ranges: a small value must not keep a whole batch in memory.
pub(crate) fn detach(bytes: &Bytes, range: Range<usize>) -> Bytes {
    if range.len() >= SHARED_SLICE_MIN && range.end <= bytes.len() {
        return bytes.slice(range);
    }
    Bytes::copy_from_slice(bytes.get(range).unwrap_or_default())
}

/// Metadata of a log entry: what the state machine needs to apply it. Large values are only referenced.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// Term, leader and index.
    pub log_id: LogId,
    /// Content of the entry.
    pub payload: EntryMetaPayload,
}

impl EntryMeta {
    /// Memory that the payload needs, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        match &self.payload {
            EntryMetaPayload::Blank => 0,
            EntryMetaPayload::Membership(bytes) => bytes.len() as u64,
            EntryMetaPayload::Command { request, ops } => command_memory_bytes(request, ops),
        }
    }
}

/// Content of an [`EntryMeta`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryMetaPayload {
    /// Nothing.
    Blank,
    /// A cluster membership, encoded by the caller.
    Membership(Bytes),
    /// A change of the state machine.
    Command {
        /// See [`Command::request`].
        request: Bytes,
        /// The operation of a put or delete, or the values of a request.
        ops: Vec<OpMeta>,
    },
}

/// Memory that the metadata of a command needs, in bytes.
pub fn command_memory_bytes(request: &Bytes, ops: &[OpMeta]) -> u64 {
    request.len() as u64 + ops.iter().map(OpMeta::memory_bytes).sum::<u64>()
}

/// Metadata of one operation of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpMeta {
    /// Put or delete.
    pub kind: OpKind,
    /// Condition on the key's current state.
    pub precondition: Precondition,
    /// The key.
    pub key: Bytes,
    /// Pointer to the value record.
    pub value_ref: ValueRef,
    /// The value of a put, unless it is longer than the caller of [`crate::Log::entry_metas`] asked for.
    pub inline: Option<Bytes>,
}

impl OpMeta {
    /// Describes `op` of the command whose frame is at `frame_offset` in `segment`.
    pub(crate) fn new(op: OpLayout, segment: SegmentId, frame_offset: u64, inline: Option<Bytes>) -> OpMeta {
        let value_ref = ValueRef {
            segment,
            offset: frame_offset + FRAME_HEADER_LEN + op.record_offset,
            value_len: op.value_len(),
        };
        OpMeta {
            kind: op.kind,
            precondition: op.precondition,
            // A copy: the key must not keep the whole command or read buffer in memory.
            key: Bytes::copy_from_slice(&op.key),
            value_ref,
            inline,
        }
    }

    fn memory_bytes(&self) -> u64 {
        let inline = self.inline.as_ref().map_or(0, Bytes::len);
        (size_of::<OpMeta>() + self.key.len() + inline) as u64
    }
}
