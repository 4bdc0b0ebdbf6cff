//! The file format of a value segment, `L<level>-<number as 16 hex digits>.val`.
//!
//! A file consists of a header, the value records, a block index and a trailer. All integers are fixed-width
//! and little-endian, and decoders reject reserved bytes that are not zero. `gc/testdata/` contains a golden
//! example in hex.
//!
//! ```text
//! header, 32 bytes at offset 0; the first 16 are the same in every version
//!  0  magic "NEZHAVAL"
//!  8  format version u32, 1
//! 12  CRC-32 of bytes 0..12
//! 16  segment id u64, high bit set
//! 24  level u8, then 3 reserved bytes
//! 28  CRC-32 of bytes 0..28
//!
//! value records as in the log (nezha_vlog::format), without gaps, in strictly ascending key order;
//!     in level 3, in the order of the history
//!
//! block index, at trailer.block_index_offset
//!  0  first key: length u32, bytes
//!     last key: length u32, bytes
//!     for each block of 256 KiB or more of records: offset u64 of its first record, key of that record:
//!     length u32, bytes
//!
//! trailer, the last 64 bytes
//!  0  magic "NEZHAVND"
//!  8  segment id u64
//! 16  records u64
//! 24  block_index_offset u64: end of the last record
//! 32  block_index_bytes u64
//! 40  blocks u32
//! 44  CRC-32 of the CRC-32s of all records, in order, four bytes each
//! 48  CRC-32 of the block index
//! 52  level u8, then 3 reserved bytes
//! 56  reserved u32
//! 60  CRC-32 of bytes 0..60
//! ```

use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use nezha_vlog::{DecodeError, SegmentId};

/// Format version that this build reads and writes.
pub const VERSION: u32 = 1;
/// Length of the header in bytes.
pub const HEADER_BYTES: usize = 32;
/// Length of the trailer in bytes.
pub const TRAILER_BYTES: usize = 64;
/// Target size of a block in bytes. A block ends with the first record that reaches it.
pub const BLOCK_BYTES: u64 = 256 << 10;
/// File name suffix of an incomplete segment. [`crate::ValueSegments::open`] deletes such files.
pub const TEMPORARY_SUFFIX: &str = ".tmp";

const MAGIC: &[u8; 8] = b"NEZHAVAL";
const END_MAGIC: &[u8; 8] = b"NEZHAVND";
const SUFFIX: &str = ".val";
/// The bit that distinguishes the ids of value segments from those of log segments.
const VALUE_SEGMENT_BIT: u64 = 1 << 63;

/// Returns the file name of a value segment: `L<level>-<number as 16 hex digits>.val`.
pub fn file_name(level: u8, id: SegmentId) -> PathBuf {
    PathBuf::from(format!("L{level}-{:016x}{SUFFIX}", id.get() & !VALUE_SEGMENT_BIT))
}

/// Parses a name made by [`file_name`] into its level and id, or returns `None` for any other name.
pub fn parse_file_name(name: &Path) -> Option<Header> {
    let (level, number) = name
        .to_str()?
        .strip_prefix('L')?
        .strip_suffix(SUFFIX)?
        .split_once('-')?;
    let level = level.parse().ok()?;
    let id = SegmentId::value_segment(u64::from_str_radix(number, 16).ok()?);
    // Level 0 is the log, and level 3 is the last one.
    ((1..=3).contains(&level) && file_name(level, id) == name).then_some(Header { level, id })
}

/// The header of a value segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// Level of the segment: 1 to 3, see [`mod@crate::plan`].
    pub level: u8,
    /// Id of the segment, with the high bit set.
    pub id: SegmentId,
}

impl Header {
    /// Whether the keys of the records ascend.
    pub(crate) fn is_sorted(self) -> bool {
        self.level != crate::plan::LEVEL_HISTORY
    }
}

/// Encodes a header.
pub fn encode_header(header: Header) -> [u8; HEADER_BYTES] {
    let mut out = Vec::with_capacity(HEADER_BYTES);
    out.extend_from_slice(MAGIC);
    out.put_u32_le(VERSION);
    out.put_u32_le(crc32fast::hash(&out));
    out.put_u64_le(header.id.get());
    out.put_u32_le(u32::from(header.level));
    out.put_u32_le(crc32fast::hash(&out));
    out.try_into().expect("the fields add up to the header's length")
}

/// Why a header was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderError {
    /// The header is corrupt.
    Corrupt(DecodeError),
    /// The header is valid, but has another format version.
    UnknownVersion(u32),
}

/// Decodes a header. The version has its own checksum, so corruption is never reported as an unknown version.
pub fn decode_header(bytes: &[u8; HEADER_BYTES]) -> Result<Header, HeaderError> {
    let mut rest = &bytes[..];
    let magic = rest.copy_to_bytes(8);
    let version = rest.get_u32_le();
    let version_crc = rest.get_u32_le();
    let id = SegmentId::new(rest.get_u64_le());
    let level = rest.get_u32_le();
    let header_crc = rest.get_u32_le();
    if magic != MAGIC[..] {
        return Err(HeaderError::Corrupt(DecodeError::BadMagic("value segment")));
    }
    let (version_part, _) = bytes.split_at(16);
    check_crc("format version", version_part, version_crc).map_err(HeaderError::Corrupt)?;
    if version != VERSION {
        return Err(HeaderError::UnknownVersion(version));
    }
    check_crc("header", bytes, header_crc).map_err(HeaderError::Corrupt)?;
    let level = decode_level(level).map_err(HeaderError::Corrupt)?;
    if id.is_log() {
        return Err(HeaderError::Corrupt(DecodeError::InvalidField {
            field: "segment id",
            value: id.get(),
        }));
    }
    Ok(Header { level, id })
}

/// Returns the length of a value record from its header; `None` if `bytes` is shorter than a header.
///
/// The header has the key length at offset 16 and the stored length at offset 20 (nezha_vlog::format).
pub(crate) fn record_len_at(bytes: &[u8]) -> Option<u64> {
    let mut lengths = bytes.get(16..24)?;
    let key_len = lengths.get_u32_le();
    let stored_len = lengths.get_u32_le();
    Some(nezha_vlog::record_len(key_len as usize, stored_len as usize))
}

/// The trailer of a value segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trailer {
    /// Level and id, equal to the header.
    pub header: Header,
    /// Number of value records in the segment; at least 1.
    pub records: u64,
    /// Offset of the block index, which is the end of the last record.
    pub block_index_offset: u64,
    /// Length of the block index in bytes.
    pub block_index_bytes: u64,
    /// Number of blocks in the block index.
    pub blocks: u32,
    /// CRC-32 of the CRC-32s of all records, in order.
    pub records_crc: u32,
    /// CRC-32 of the block index.
    pub block_index_crc: u32,
}

/// Encodes a trailer.
pub fn encode_trailer(trailer: &Trailer) -> [u8; TRAILER_BYTES] {
    let mut out = Vec::with_capacity(TRAILER_BYTES);
    out.extend_from_slice(END_MAGIC);
    out.put_u64_le(trailer.header.id.get());
    out.put_u64_le(trailer.records);
    out.put_u64_le(trailer.block_index_offset);
    out.put_u64_le(trailer.block_index_bytes);
    out.put_u32_le(trailer.blocks);
    out.put_u32_le(trailer.records_crc);
    out.put_u32_le(trailer.block_index_crc);
    out.put_u32_le(u32::from(trailer.header.level));
    out.put_u32_le(0);
    out.put_u32_le(crc32fast::hash(&out));
    out.try_into().expect("the fields add up to the trailer's length")
}

/// Decodes a trailer.
pub fn decode_trailer(bytes: &[u8; TRAILER_BYTES]) -> Result<Trailer, DecodeError> {
    let mut rest = &bytes[..];
    if rest.copy_to_bytes(8) != END_MAGIC[..] {
        return Err(DecodeError::BadMagic("trailer of a value segment"));
    }
    let id = SegmentId::new(rest.get_u64_le());
    let records = rest.get_u64_le();
    let block_index_offset = rest.get_u64_le();
    let block_index_bytes = rest.get_u64_le();
    let blocks = rest.get_u32_le();
    let records_crc = rest.get_u32_le();
    let block_index_crc = rest.get_u32_le();
    let level = rest.get_u32_le();
    let reserved = rest.get_u32_le();
    check_crc("trailer", bytes, rest.get_u32_le())?;
    expect_zero("reserved", reserved)?;
    let header = Header {
        level: decode_level(level)?,
        id,
    };
    Ok(Trailer {
        header,
        records,
        block_index_offset,
        block_index_bytes,
        blocks,
        records_crc,
        block_index_crc,
    })
}

/// The start of a block of records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Block {
    /// Offset of its first record, in bytes from the segment start.
    pub offset: u64,
    /// Key of its first record.
    pub first_key: Bytes,
}

/// A segment's block index: its key range, and the first key and offset of each block.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockIndex {
    /// Key of the first record, which is the smallest key except in L3.
    pub first_key: Bytes,
    /// Key of the last record, which is the largest key except in L3.
    pub last_key: Bytes,
    /// The blocks, in order.
    pub blocks: Vec<Block>,
}

/// Encodes a block index.
pub fn encode_block_index(block_index: &BlockIndex) -> Vec<u8> {
    let mut out = Vec::new();
    put_key(&mut out, &block_index.first_key);
    put_key(&mut out, &block_index.last_key);
    for block in &block_index.blocks {
        out.put_u64_le(block.offset);
        put_key(&mut out, &block.first_key);
    }
    out
}

/// Decodes a block index. The caller has verified its checksum.
pub fn decode_block_index(mut bytes: Bytes, blocks: u32) -> Result<BlockIndex, DecodeError> {
    let first_key = take_key(&mut bytes)?;
    let last_key = take_key(&mut bytes)?;
    let mut block_index = BlockIndex {
        first_key,
        last_key,
        blocks: Vec::new(),
    };
    for _ in 0..blocks {
        need(&bytes, 8)?;
        let offset = bytes.get_u64_le();
        block_index.blocks.push(Block {
            offset,
            first_key: take_key(&mut bytes)?,
        });
    }
    match bytes.len() as u64 {
        0 => Ok(block_index),
        rest => Err(DecodeError::TrailingBytes(rest)),
    }
}

fn put_key(out: &mut Vec<u8>, key: &[u8]) {
    out.put_u32_le(u32::try_from(key.len()).expect("keys of records are shorter than 4 GiB"));
    out.extend_from_slice(key);
}

fn take_key(bytes: &mut Bytes) -> Result<Bytes, DecodeError> {
    need(bytes, 4)?;
    let len = bytes.get_u32_le() as usize;
    need(bytes, len)?;
    Ok(bytes.split_to(len))
}

fn need(bytes: &Bytes, needed: usize) -> Result<(), DecodeError> {
    if bytes.len() < needed {
        return Err(DecodeError::TooShort {
            needed: needed as u64,
            got: bytes.len() as u64,
        });
    }
    Ok(())
}

/// Compares `stored` with the checksum of `bytes` without their last four bytes.
fn check_crc(what: &'static str, bytes: &[u8], stored: u32) -> Result<(), DecodeError> {
    let covered = bytes.get(..bytes.len().saturating_sub(4)).unwrap_or_default();
    match crc32fast::hash(covered) {
        computed if computed == stored => Ok(()),
        computed => Err(DecodeError::ChecksumMismatch {
            what,
            stored,
            computed,
        }),
    }
}

fn decode_level(level: u32) -> Result<u8, DecodeError> {
    u8::try_from(level).map_err(|_| DecodeError::InvalidField {
        field: "level",
        value: u64::from(level),
    })
}

fn expect_zero(field: &'static str, value: u32) -> Result<(), DecodeError> {
    if value == 0 {
        Ok(())
    } else {
        Err(DecodeError::InvalidField {
            field,
            value: u64::from(value),
        })
    }
}
