//! The byte format of the index in RocksDB.
//!
//! All records share one column family, and the first byte of a key gives its type. Integers are
//! little-endian, and varints are encoded as in protobuf.
//!
//! ```text
//! key                            value
//! 00 'F'                         format: "NZHAIDX\0", version u32
//! 00 'S'                         state: version u8 = 4, applied opt, installed_at opt, revision u64,
//!                                max_node_id u64, keys u64, live_bytes u64, next_value_segment u64,
//!                                feature_level u32, length of the rest u32,
//!                                `HistoryState` and `StateAdditions` as one protobuf message
//! 00 'M'                         membership: version u8 = 4, log id opt, encoded membership to the end
//! 00 'L' segment u64             the segment's live bytes u64; absent when 0
//! 00 'H' bucket u64 segment u64  the bucket's share of those bytes u64; absent when 0
//! 01 key...                      entry
//! 02 bucket key...               a history row, see `store/history/format.rs`; bucket is a big-endian u64
//! 03 table u8 key...             a system table row, see `store/system/`
//!
//! opt    present u8 (0 or 1), term u64, node u64, index u64 (zeros when absent)
//!
//! entry  format u8: version 1 in the highest three bits; bit 0: the value is inline;
//!                   bit 1: the value is in a value segment; bit 2: the key has a lease;
//!                   bit 3: the value is compressed, and so not inline; bit 4: the key has a deadline
//!        varints:   create_revision, mod_revision, version of the key, log_index,
//!                   lease or deadline_ms (if it has one)
//!        if inline: the value, to the end
//!        otherwise: varints: segment without its highest bit, offset, stored_len,
//!                   original_len (if it is compressed)
//! ```

use bytes::{Buf, BufMut, Bytes};
use nezha_vlog::{LogId, SegmentId, ValueRef};
use prost::Message;
use prost::encoding::decode_varint;

use super::packed_list::{Pack, unpack_bytes};
use super::{AppliedState, BucketSegment, HistoryState, IndexEntry, ValueLocation};

pub(super) const VERSION: u32 = 6;

pub(super) const KEY_FORMAT: &[u8] = b"\x00F";
pub(super) const KEY_STATE: &[u8] = b"\x00S";
pub(super) const KEY_MEMBERSHIP: &[u8] = b"\x00M";
pub(super) const PREFIX_LIVE: &[u8] = b"\x00L";
pub(super) const PREFIX_HISTORY_BYTES: &[u8] = b"\x00H";
/// First byte of each user key.
pub(super) const PREFIX_KEYS: u8 = 0x01;
/// Exclusive upper bound of all user keys.
pub(super) const END_OF_KEYS: &[u8] = b"\x02";
const PREFIX_HISTORY: &[u8] = END_OF_KEYS;
const PREFIX_SYSTEM: &[u8] = b"\x03";

const MAGIC: &[u8; 8] = b"NZHAIDX\0";
const STATE_VERSION: u8 = 4;
const ENTRY_VERSION: u8 = 1 << 5;
const INLINE: u8 = 1;
const IN_VALUE_SEGMENT: u8 = 2;
const HAS_LEASE: u8 = 4;
const COMPRESSED: u8 = 8;
const HAS_DEADLINE: u8 = 16;
/// Capacity for an entry with numbers of average length and without an inline value.
const ENTRY_BYTES: usize = 32;
/// Bit that distinguishes value segments from log segments.
const VALUE_SEGMENT_BIT: u64 = 1 << 63;

/// Why a record of the index cannot be decoded. The caller adds the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("wrong length of {what}: {got} bytes, expected {expected}")]
    Length {
        what: &'static str,
        got: usize,
        expected: usize,
    },
    #[error("unknown {what}: {got}")]
    Tag { what: &'static str, got: u8 },
    #[error("wrong magic number in the format record")]
    Magic,
    #[error("invalid number in {0}")]
    Number(&'static str),
}

pub(super) fn user_key(key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(key.len() + 1);
    out.push(PREFIX_KEYS);
    out.extend_from_slice(key);
    out
}

pub(super) fn live_key(segment: SegmentId) -> Vec<u8> {
    let mut out = Vec::with_capacity(PREFIX_LIVE.len() + 8);
    out.extend_from_slice(PREFIX_LIVE);
    out.put_u64_le(segment.get());
    out
}

pub(super) fn decode_live(key: &[u8], value: &[u8]) -> Result<(SegmentId, u64), DecodeError> {
    let mut segment = key.strip_prefix(PREFIX_LIVE).unwrap_or_default();
    expect_len("live bytes key", segment.len(), 8)?;
    expect_len("live bytes", value.len(), 8)?;
    let mut value = value;
    Ok((SegmentId::new(segment.get_u64_le()), value.get_u64_le()))
}

#[allow(
    clippy::big_endian_bytes,
    reason = "rows must be in the order of their buckets"
)]
pub(super) fn history_key(bucket: u64, key: &[u8]) -> Vec<u8> {
    [PREFIX_HISTORY, &bucket.to_be_bytes(), key].concat()
}

pub(super) fn history_bytes_key((bucket, segment): BucketSegment) -> Vec<u8> {
    [
        PREFIX_HISTORY_BYTES,
        &bucket.to_le_bytes(),
        &segment.get().to_le_bytes(),
    ]
    .concat()
}

pub(super) fn decode_history_bytes(
    key: &[u8],
    mut value: &[u8],
) -> Result<(BucketSegment, u64), DecodeError> {
    let mut key = key.strip_prefix(PREFIX_HISTORY_BYTES).unwrap_or_default();
    expect_len("history bytes key", key.len(), 16)?;
    expect_len("history bytes", value.len(), 8)?;
    Ok((
        (key.get_u64_le(), SegmentId::new(key.get_u64_le())),
        value.get_u64_le(),
    ))
}

pub(super) fn encode_format() -> Vec<u8> {
    let mut out = MAGIC.to_vec();
    out.put_u32_le(VERSION);
    out
}

/// Returns the format version.
pub(super) fn decode_format(bytes: &[u8]) -> Result<u32, DecodeError> {
    let mut version = bytes.strip_prefix(MAGIC).ok_or(DecodeError::Magic)?;
    expect_len("format record", version.len(), 4)?;
    Ok(version.get_u32_le())
}

pub(super) fn encode_entry(entry: &IndexEntry) -> Vec<u8> {
    let inline_bytes = entry.segment().map_or(entry.stored_len(), |_| 0);
    let mut out = Vec::with_capacity(ENTRY_BYTES + inline_bytes);
    put_entry(entry, &mut out);
    out
}

/// Appends the encoding of an entry.
pub fn put_entry(entry: &IndexEntry, out: &mut Vec<u8>) {
    let (inline, segment, is_compressed) = match &entry.location {
        ValueLocation::At(at) => (None, at.segment.get(), at.is_compressed()),
        ValueLocation::Inline(value) => (Some(value), 0, false),
    };
    let flag = |is_set, flag| if is_set { flag } else { 0 };
    out.put_u8(
        ENTRY_VERSION
            | flag(inline.is_some(), INLINE)
            | flag(segment & VALUE_SEGMENT_BIT != 0, IN_VALUE_SEGMENT)
            | flag(entry.lease != 0, HAS_LEASE)
            | flag(is_compressed, COMPRESSED)
            | flag(entry.deadline_ms != 0, HAS_DEADLINE),
    );
    encode_varint(entry.create_revision, out);
    encode_varint(entry.mod_revision, out);
    encode_varint(entry.version, out);
    encode_varint(entry.log_index, out);
    if entry.lease != 0 {
        encode_varint(entry.lease.cast_unsigned(), out);
    }
    if entry.deadline_ms != 0 {
        encode_varint(entry.deadline_ms, out);
    }
    match &entry.location {
        ValueLocation::At(at) => {
            encode_varint(segment & !VALUE_SEGMENT_BIT, out);
            encode_varint(at.offset, out);
            encode_varint(at.stored_len.into(), out);
            if is_compressed {
                encode_varint(at.original_len.into(), out);
            }
        }
        ValueLocation::Inline(value) => out.extend_from_slice(value),
    }
}

/// Decodes an entry that ends with `bytes`.
pub fn decode_entry(mut bytes: &[u8]) -> Result<IndexEntry, DecodeError> {
    const WHAT: &str = "entry";
    let format = bytes.try_get_u8().map_err(|_| DecodeError::Number(WHAT))?;
    let location_flag = if format & INLINE == 0 { COMPRESSED } else { INLINE };
    expect_tag(
        "entry format",
        format & !(location_flag | IN_VALUE_SEGMENT | HAS_LEASE | HAS_DEADLINE),
        ENTRY_VERSION,
    )?;
    let create_revision = varint(&mut bytes, WHAT)?;
    let mod_revision = varint(&mut bytes, WHAT)?;
    let version = varint(&mut bytes, WHAT)?;
    let log_index = varint(&mut bytes, WHAT)?;
    let lease = if format & HAS_LEASE == 0 {
        0
    } else {
        varint(&mut bytes, WHAT)?.cast_signed()
    };
    let deadline_ms = if format & HAS_DEADLINE == 0 {
        0
    } else {
        varint(&mut bytes, WHAT)?
    };
    let location = if format & INLINE == 0 {
        let highest_bit = if format & IN_VALUE_SEGMENT == 0 {
            0
        } else {
            VALUE_SEGMENT_BIT
        };
        let segment = SegmentId::new(varint(&mut bytes, WHAT)? | highest_bit);
        let offset = varint(&mut bytes, WHAT)?;
        let mut length = || u32::try_from(varint(&mut bytes, WHAT)?).map_err(|_| DecodeError::Number(WHAT));
        let stored_len = length()?;
        let original_len = if format & COMPRESSED == 0 {
            stored_len
        } else {
            length()?
        };
        if original_len < stored_len {
            return Err(DecodeError::Number(WHAT));
        }
        expect_len("rest of an entry", bytes.len(), 0)?;
        ValueLocation::At(ValueRef {
            segment,
            offset,
            stored_len,
            original_len,
        })
    } else {
        ValueLocation::Inline(Bytes::copy_from_slice(bytes))
    };
    Ok(IndexEntry {
        location,
        create_revision,
        mod_revision,
        version,
        lease,
        deadline_ms,
        log_index,
    })
}

/// Appends a varint. prost's function needs more instructions, and apply writes many of them for each put.
#[inline]
pub fn encode_varint(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn varint(bytes: &mut &[u8], what: &'static str) -> Result<u64, DecodeError> {
    decode_varint(bytes).map_err(|_| DecodeError::Number(what))
}

pub(super) fn system_key(key: &[u8]) -> Vec<u8> {
    [PREFIX_SYSTEM, key].concat()
}

/// Fields of the state that were added after 0.4. Older releases skip them, and so get far enough to report
/// that the feature level is too high. Their numbers must not occur in [`HistoryState`].
#[derive(Message)]
struct StateAdditions {
    #[prost(uint64, tag = "100")]
    saved_bytes: u64,
    #[prost(bool, tag = "101")]
    is_discarded: bool,
}

pub(super) fn encode_state(state: &AppliedState) -> Vec<u8> {
    let mut out = Vec::with_capacity(STATE_BYTES);
    out.put_u8(STATE_VERSION);
    put_log_id(&mut out, state.applied);
    put_log_id(&mut out, state.installed_at);
    out.put_u64_le(state.revision);
    out.put_u64_le(state.max_node_id);
    out.put_u64_le(state.keys);
    out.put_u64_le(state.live_bytes);
    out.put_u64_le(state.next_value_segment);
    out.put_u32_le(state.feature_level);
    let additions = StateAdditions {
        saved_bytes: state.saved_bytes,
        is_discarded: state.is_discarded,
    };
    out.put_u32_le((state.history.encoded_len() + additions.encoded_len()) as u32);
    out.extend(state.history.encode_to_vec());
    additions.encode(&mut out).expect("a vector grows");
    out
}

pub(super) fn encode_membership(state: &AppliedState) -> Vec<u8> {
    let mut out = Vec::with_capacity(1 + LOG_ID_BYTES + state.membership.len());
    out.put_u8(STATE_VERSION);
    put_log_id(&mut out, state.membership_log_id);
    out.extend_from_slice(&state.membership);
    out
}

/// Decodes the state from its two records, which a new index does not have.
pub(super) fn decode_state(
    state: Option<&[u8]>,
    membership: Option<&[u8]>,
) -> Result<AppliedState, DecodeError> {
    let mut out = AppliedState::default();
    if let Some(mut bytes) = state {
        if bytes.len() < STATE_BYTES {
            return Err(DecodeError::Length {
                what: "state",
                got: bytes.len(),
                expected: STATE_BYTES,
            });
        }
        expect_tag("state version", bytes.get_u8(), STATE_VERSION)?;
        out.applied = get_log_id(&mut bytes)?;
        out.installed_at = get_log_id(&mut bytes)?;
        out.revision = bytes.get_u64_le();
        out.max_node_id = bytes.get_u64_le();
        out.keys = bytes.get_u64_le();
        out.live_bytes = bytes.get_u64_le();
        out.next_value_segment = bytes.get_u64_le();
        out.feature_level = bytes.get_u32_le();
        let len = bytes.get_u32_le();
        expect_len("history state", bytes.len(), len as usize)?;
        let invalid = |_| DecodeError::Number("history state");
        out.history = HistoryState::decode(bytes).map_err(invalid)?;
        let additions = StateAdditions::decode(bytes).map_err(invalid)?;
        out.saved_bytes = additions.saved_bytes;
        out.is_discarded = additions.is_discarded;
    }
    if let Some(mut bytes) = membership {
        if bytes.len() < 1 + LOG_ID_BYTES {
            return Err(DecodeError::Length {
                what: "membership",
                got: bytes.len(),
                expected: 1 + LOG_ID_BYTES,
            });
        }
        expect_tag("membership version", bytes.get_u8(), STATE_VERSION)?;
        out.membership_log_id = get_log_id(&mut bytes)?;
        out.membership = Bytes::copy_from_slice(bytes);
    }
    Ok(out)
}

const LOG_ID_BYTES: usize = 25;
const STATE_BYTES: usize = 1 + 2 * LOG_ID_BYTES + 5 * 8 + 4 + 4;

fn put_log_id(out: &mut Vec<u8>, log_id: Option<LogId>) {
    out.put_u8(u8::from(log_id.is_some()));
    let LogId { term, node, index } = log_id.unwrap_or(LogId {
        term: 0,
        node: 0,
        index: 0,
    });
    out.put_u64_le(term);
    out.put_u64_le(node);
    out.put_u64_le(index);
}

/// The caller has checked that `LOG_ID_BYTES` are left.
fn get_log_id(bytes: &mut &[u8]) -> Result<Option<LogId>, DecodeError> {
    let present = bytes.get_u8();
    let log_id = LogId {
        term: bytes.get_u64_le(),
        node: bytes.get_u64_le(),
        index: bytes.get_u64_le(),
    };
    match present {
        0 => Ok(None),
        1 => Ok(Some(log_id)),
        got => Err(DecodeError::Tag {
            what: "log id tag",
            got,
        }),
    }
}

fn expect_len(what: &'static str, got: usize, expected: usize) -> Result<(), DecodeError> {
    if got == expected {
        Ok(())
    } else {
        Err(DecodeError::Length { what, got, expected })
    }
}

fn expect_tag(what: &'static str, got: u8, expected: u8) -> Result<(), DecodeError> {
    if got == expected {
        Ok(())
    } else {
        Err(DecodeError::Tag { what, got })
    }
}

/// Appends an optional index entry.
pub(crate) fn pack_entry(entry: Option<&IndexEntry>, out: &mut Vec<u8>) {
    let start = out.len();
    if let Some(entry) = entry {
        put_entry(entry, out);
    }
    let len = out.len() - start;
    encode_varint(len as u64, out);
    // Moves the length before the index entry.
    out[start..].rotate_left(len);
}

/// Consumes an index entry that [`pack_entry`] has appended.
pub(crate) fn unpack_entry(input: &mut &[u8]) -> Option<IndexEntry> {
    let bytes = unpack_bytes(input);
    (!bytes.is_empty()).then(|| decode_entry(bytes).expect("this process has packed the index entry"))
}

/// A key and its new index entry.
impl Pack for (Bytes, Option<IndexEntry>) {
    fn sort_key(&self) -> (u64, &[u8]) {
        (0, &self.0)
    }

    fn pack(&self, out: &mut Vec<u8>) {
        pack_entry(self.1.as_ref(), out);
    }

    fn unpack(_: u64, key: Bytes, input: &mut &[u8]) -> Self {
        (key, unpack_entry(input))
    }
}

#[cfg(test)]
mod tests;
