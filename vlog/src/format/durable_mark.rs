//! The durable mark of a segment. It tells recovery how far the log reached, even if the disk has lost the
//! last block of groups.

use bytes::BufMut;

use super::fields::{Fields, check_crc, expect_equal, salted_crc};
use super::{MARK_LEN, MARK_MAGIC};
use crate::error::DecodeError;
use crate::ids::SegmentId;

/// The durable mark, which has a block of its own. Layout: see [`crate::format`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DurableMark {
    /// Segment of the mark.
    pub segment: SegmentId,
    /// All bytes below this offset were synced before the mark was written.
    pub durable_len: u64,
}

impl DurableMark {
    /// Encodes the whole block, so that the kernel need not read it before a write. `salt` comes from the
    /// segment header.
    pub fn encode(&self, salt: u32) -> Vec<u8> {
        let mut out = MARK_MAGIC.to_vec();
        out.put_u64_le(self.segment.get());
        out.put_u64_le(self.durable_len);
        out.put_u32_le(salted_crc(salt, &out));
        out.resize(MARK_LEN as usize, 0);
        out
    }

    /// Decodes and verifies the mark of `segment`. `salt` comes from the segment header.
    pub fn decode(bytes: &[u8], segment: SegmentId, salt: u32) -> Result<DurableMark, DecodeError> {
        let mut fields = Fields::new(bytes);
        fields.magic(MARK_MAGIC, "durable mark")?;
        let own_segment = fields.u64()?;
        let durable_len = fields.u64()?;
        let covered = bytes.get(..20).unwrap_or_default();
        check_crc("durable mark", fields.u32()?, salted_crc(salt, covered))?;
        expect_equal("segment id of the durable mark", segment.get(), own_segment)?;
        Ok(DurableMark { segment, durable_len })
    }
}
