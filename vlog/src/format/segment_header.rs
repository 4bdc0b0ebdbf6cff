//! The header of a segment. It links the segment to its predecessor and repeats the hard state, so that older
//! segments can be deleted.

use bytes::BufMut;

use super::fields::{Fields, check_crc, expect_equal, forbid, put_hard_state};
use super::{BASE_VERSION, MARKED_VERSION, PREPARED_BIT, SEGMENT_HEADER_LEN, SEGMENT_MAGIC, VERSION};
use crate::error::DecodeError;
use crate::ids::SegmentId;
use crate::log::hard_state::HardState;

/// The first 160 bytes of a log segment. Layout: see [`crate::format`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentHeader {
    /// Id of the segment. It must match the file name.
    pub segment: SegmentId,
    /// The segment before it.
    pub previous: Option<SegmentId>,
    /// Hard state of the log after all earlier segments.
    pub hard_state: HardState,
    /// A random number included in the checksums of group headers and the footer, so that a client cannot
    /// forge either inside a value.
    pub salt: u32,
    /// Whether the segment has a durable mark, according to its format version.
    pub has_mark: bool,
}

impl SegmentHeader {
    /// Offset of the format version in the header, in bytes.
    pub(crate) const VERSION_OFFSET: u64 = SEGMENT_MAGIC.len() as u64;

    /// Returns the eight bytes at [`Self::VERSION_OFFSET`] that change the version of a segment.
    ///
    /// The checksum of the whole header stays valid, because the CRC-32 of any bytes together with their own
    /// CRC-32 is a constant.
    pub(crate) fn version_bytes(version: u32) -> Vec<u8> {
        encode_version(version).split_off(SEGMENT_MAGIC.len())
    }

    /// Whether this build can read segments with this format version.
    pub(crate) fn is_supported(version: u32) -> bool {
        (BASE_VERSION..=VERSION).contains(&version)
    }

    /// Whether `bytes` start with the valid header of the prepared segment `segment`.
    pub(crate) fn is_prepared(bytes: &[u8], segment: SegmentId) -> bool {
        Self::decode_version(bytes).is_ok_and(|version| version & PREPARED_BIT != 0)
            && Self::decode(bytes, segment).is_ok()
    }

    /// Encodes the header of a new segment.
    pub fn encode(&self) -> Vec<u8> {
        let version = if self.has_mark {
            MARKED_VERSION
        } else {
            BASE_VERSION
        };
        let mut out = encode_version(version);
        out.put_u64_le(self.segment.get());
        out.put_u64_le(self.previous.map_or(0, SegmentId::get));
        put_hard_state(&mut out, &self.hard_state);
        out.put_u32_le(self.salt);
        out.put_u32_le(crc32fast::hash(&out));
        assert_eq!(out.len() as u64, SEGMENT_HEADER_LEN, "segment header length");
        out
    }

    /// Decodes the format version. Its layout is the same in all versions.
    pub fn decode_version(bytes: &[u8]) -> Result<u32, DecodeError> {
        let mut fields = Fields::new(bytes);
        fields.magic(SEGMENT_MAGIC, "segment")?;
        let version = fields.u32()?;
        check_crc(
            "format version",
            fields.u32()?,
            crc32fast::hash(bytes.get(..12).unwrap_or_default()),
        )?;
        Ok(version)
    }

    /// Decodes and verifies the header of `segment`. Check the version first, to tell an unknown version from
    /// corruption.
    pub fn decode(bytes: &[u8], segment: SegmentId) -> Result<SegmentHeader, DecodeError> {
        let needed = SEGMENT_HEADER_LEN;
        let short = DecodeError::TooShort {
            needed,
            got: bytes.len() as u64,
        };
        let covered = bytes.get(..needed as usize - 4).ok_or(short)?;
        let version = SegmentHeader::decode_version(bytes)?;
        forbid("format version", version, !SegmentHeader::is_supported(version))?;
        let mut fields = Fields::new(bytes.get(16..).unwrap_or_default());
        let own = fields.u64()?;
        let previous = fields.u64()?;
        let hard_state = fields.hard_state();
        let salt = fields.u32()?;
        check_crc("segment header", fields.u32()?, crc32fast::hash(covered))?;
        expect_equal("segment id", segment.get(), own)?;
        forbid("previous segment", previous, previous >= own)?;
        let previous = Some(SegmentId::new(previous)).filter(|_| previous != 0);
        Ok(SegmentHeader {
            segment,
            previous,
            hard_state: hard_state?,
            salt,
            has_mark: version >= MARKED_VERSION,
        })
    }
}

/// Encodes the start of a header: the magic number, the format version, and their checksum.
fn encode_version(version: u32) -> Vec<u8> {
    let mut out = SEGMENT_MAGIC.to_vec();
    out.put_u32_le(version);
    out.put_u32_le(crc32fast::hash(&out));
    out
}
