//! Byte format of a snapshot. Integers are little-endian.
//!
//! ```text
//! snapshot  "NZHASNP\0", version u32, frames
//! frame     length of the item u32, length of the record u32, checksum u32, item, record, checksum u32
//! item      an `Item` as protobuf
//! record    a value record, as in the log; empty if the item has no value
//! ```
//!
//! The items come in this order: the state, the system table rows without the expiry queue, the keys, the
//! history's changes, and an end marker.
//!
//! Each checksum is the CRC-32 of all earlier frames and of its own frame so far, so it also detects missing
//! or reordered frames. It skips the other checksums, and covers only a record's first four bytes. Those are
//! the record's own checksum, which the stager verifies.

use std::io::{self, Write};

use bytes::{Buf, BufMut, Bytes};
use crc32fast::Hasher;
use nezha_vlog::LogId;
use prost::Message;

use crate::index::{AppliedState, HistoryState, IndexEntry};

const MAGIC: &[u8; 8] = b"NZHASNP\0";
const VERSION: u32 = 1;
const CHECKSUM_BYTES: usize = 4;
/// Length of the start of a snapshot, and of the start of a frame.
const START_BYTES: usize = 12;
/// Maximum length of an item with its record: twice the largest value.
const FRAME_BYTES_MAX: usize = 128 << 20;

#[derive(Clone, PartialEq, prost::Oneof)]
pub(super) enum Item {
    #[prost(message, tag = "1")]
    State(StateRecord),
    #[prost(message, tag = "2")]
    Row(SystemRecord),
    /// The record has the key and its value.
    #[prost(message, tag = "3")]
    Key(KeyMeta),
    #[prost(message, tag = "4")]
    Change(ChangeRecord),
    #[prost(message, tag = "5")]
    End(()),
}

#[derive(Message)]
struct ItemMessage {
    #[prost(oneof = "Item", tags = "1, 2, 3, 4, 5")]
    item: Option<Item>,
}

/// The replicated fields of [`AppliedState`]. A log id is term, node and index, or empty.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StateRecord {
    #[prost(uint64, repeated, tag = "1")]
    applied: Vec<u64>,
    #[prost(uint64, tag = "2")]
    revision: u64,
    #[prost(uint64, repeated, tag = "3")]
    membership_log_id: Vec<u64>,
    #[prost(bytes = "vec", tag = "4")]
    membership: Vec<u8>,
    #[prost(uint64, tag = "5")]
    max_node_id: u64,
    #[prost(uint32, tag = "6")]
    feature_level: u32,
    #[prost(message, required, tag = "7")]
    history: HistoryState,
}

impl From<&AppliedState> for StateRecord {
    fn from(state: &AppliedState) -> StateRecord {
        let numbers = |id: Option<LogId>| id.map_or(Vec::new(), |id| vec![id.term, id.node, id.index]);
        StateRecord {
            applied: numbers(state.applied),
            revision: state.revision,
            membership_log_id: numbers(state.membership_log_id),
            membership: state.membership.to_vec(),
            max_node_id: state.max_node_id,
            feature_level: state.feature_level,
            history: state.history.clone(),
        }
    }
}

impl From<StateRecord> for AppliedState {
    fn from(state: StateRecord) -> AppliedState {
        let log_id = |numbers: &[u64]| match *numbers {
            [term, node, index] => Some(LogId { term, node, index }),
            _ => None,
        };
        AppliedState {
            applied: log_id(&state.applied),
            revision: state.revision,
            membership_log_id: log_id(&state.membership_log_id),
            membership: state.membership.into(),
            max_node_id: state.max_node_id,
            feature_level: state.feature_level,
            history: state.history,
            ..AppliedState::default()
        }
    }
}

/// A row of the system table.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SystemRecord {
    #[prost(bytes = "vec", tag = "1")]
    pub(super) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
}

/// The fields of an [`IndexEntry`] that its value record does not contain.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct KeyMeta {
    #[prost(uint64, tag = "1")]
    pub(super) create_revision: u64,
    #[prost(uint64, tag = "2")]
    pub(super) mod_revision: u64,
    #[prost(uint64, tag = "3")]
    pub(super) version: u64,
    #[prost(int64, tag = "4")]
    pub(super) lease: i64,
    #[prost(uint64, tag = "5")]
    pub(super) deadline_ms: u64,
}

impl From<&IndexEntry> for KeyMeta {
    fn from(entry: &IndexEntry) -> KeyMeta {
        KeyMeta {
            create_revision: entry.create_revision,
            mod_revision: entry.mod_revision,
            version: entry.version,
            lease: entry.lease,
            deadline_ms: entry.deadline_ms,
        }
    }
}

/// A [`crate::history::PastChange`].
#[derive(Clone, PartialEq, Message)]
pub(super) struct ChangeRecord {
    #[prost(uint64, tag = "1")]
    pub(super) revision: u64,
    #[prost(uint32, tag = "2")]
    pub(super) position: u32,
    #[prost(uint64, tag = "3")]
    pub(super) time_ms: u64,
    #[prost(bool, tag = "4")]
    pub(super) is_delete: bool,
    /// Set if the key existed before the change. The record then has the key and its old value.
    #[prost(message, optional, tag = "5")]
    pub(super) old: Option<KeyMeta>,
    /// The key, if it did not exist.
    #[prost(bytes = "vec", tag = "6")]
    pub(super) created_key: Vec<u8>,
}

/// Adds bytes to the running checksum, and returns its value.
fn add_to_checksum(checksum: &mut Hasher, bytes: &[u8], record: &[u8]) -> [u8; CHECKSUM_BYTES] {
    checksum.update(bytes);
    checksum.update(&record[..record.len().min(CHECKSUM_BYTES)]);
    checksum.clone().finalize().to_le_bytes()
}

/// Writes the frames of a snapshot. It makes many short writes.
pub(super) struct FrameWriter<W> {
    out: W,
    checksum: Hasher,
    buffer: Vec<u8>,
}

impl<W: Write> FrameWriter<W> {
    /// Writes the start of a snapshot.
    pub(super) fn start(mut out: W) -> io::Result<FrameWriter<W>> {
        out.write_all(MAGIC)?;
        out.write_all(&VERSION.to_le_bytes())?;
        let (checksum, buffer) = Default::default();
        Ok(FrameWriter {
            out,
            checksum,
            buffer,
        })
    }

    pub(super) fn write(&mut self, item: &Item, record: &[u8]) -> io::Result<()> {
        self.buffer.clear();
        for len in [item.encoded_len(), record.len()] {
            self.buffer
                .put_u32_le(u32::try_from(len).map_err(io::Error::other)?);
        }
        let checksum = add_to_checksum(&mut self.checksum, &self.buffer, &[]);
        self.buffer.extend(checksum);
        item.encode(&mut self.buffer);
        let checksum = add_to_checksum(&mut self.checksum, &self.buffer[START_BYTES..], record);
        self.out.write_all(&self.buffer)?;
        self.out.write_all(record)?;
        self.out.write_all(&checksum)
    }

    /// Writes the end of the snapshot, flushes the output, and returns the last checksum.
    pub(super) fn finish(mut self) -> io::Result<u32> {
        self.write(&Item::End(()), &[])?;
        self.out.flush().map(|()| self.checksum.finalize())
    }
}

/// Collects and verifies the frames of a snapshot, which arrives in pieces of any length. Memory: one frame.
#[derive(Default)]
pub(super) struct SnapshotFrames {
    /// The part that `buffer` collects.
    next: Expecting,
    buffer: Vec<u8>,
    checksum: Hasher,
}

#[derive(Clone, Copy, Default)]
enum Expecting {
    #[default]
    SnapshotStart,
    FrameStart,
    FrameRest {
        item_len: usize,
        record_len: usize,
    },
}

impl SnapshotFrames {
    /// Consumes `input` up to the end of the next frame, and returns item and record; `None` if it needs
    /// more.
    ///
    /// Errors: why the bytes are invalid.
    pub(super) fn read(&mut self, input: &mut &[u8]) -> Result<Option<(Item, Bytes)>, String> {
        loop {
            let missing = match self.next {
                Expecting::SnapshotStart | Expecting::FrameStart => START_BYTES,
                Expecting::FrameRest { item_len, record_len } => item_len + record_len + CHECKSUM_BYTES,
            } - self.buffer.len();
            let taken;
            (taken, *input) = input.split_at(missing.min(input.len()));
            self.buffer.reserve_exact(missing);
            self.buffer.extend_from_slice(taken);
            if taken.len() < missing {
                return Ok(None);
            }
            let mut part = Bytes::from(std::mem::take(&mut self.buffer));
            match std::mem::replace(&mut self.next, Expecting::FrameStart) {
                Expecting::SnapshotStart => check_start(&part)?,
                Expecting::FrameStart => {
                    // The lengths have their own checksum, because they decide how much is buffered.
                    self.verify(&part[..8], &[], &part[8..])?;
                    let item_len = part.get_u32_le() as usize;
                    let record_len = part.get_u32_le() as usize;
                    let len = item_len + record_len;
                    if len > FRAME_BYTES_MAX {
                        return Err(format!("frame too large: {len} bytes, limit {FRAME_BYTES_MAX}"));
                    }
                    self.next = Expecting::FrameRest { item_len, record_len };
                }
                Expecting::FrameRest { item_len, record_len } => {
                    let item = part.split_to(item_len);
                    let record = part.split_to(record_len);
                    self.verify(&item, &record, &part)?;
                    return Ok(Some((decode_item(&item)?, record)));
                }
            }
        }
    }

    fn verify(&mut self, bytes: &[u8], record: &[u8], stated: &[u8]) -> Result<(), &'static str> {
        let is_equal = add_to_checksum(&mut self.checksum, bytes, record) == stated;
        is_equal.then_some(()).ok_or("checksum mismatch")
    }
}

fn check_start(start: &[u8]) -> Result<(), String> {
    let mut version = start.strip_prefix(MAGIC).ok_or("not a snapshot of Nezha")?;
    match version.get_u32_le() {
        VERSION => Ok(()),
        found => Err(format!(
            "unsupported format version {found}, supported: {VERSION}"
        )),
    }
}

fn decode_item(bytes: &[u8]) -> Result<Item, &'static str> {
    let item = ItemMessage::decode(bytes).ok().and_then(|message| message.item);
    // The decoder skips unknown fields, which then makes the item shorter.
    item.filter(|item| item.encoded_len() == bytes.len())
        .ok_or("unknown item or field")
}
