//! Estimates how long the records are that fill a value segment, without reading all of it.

use nezha_vlog::format::RECORD_HEADER_LEN;
use nezha_vlog::median_of_samples;

use super::error::Error;
use super::format::{BLOCK_BYTES, record_len_at};
use super::reader::ValueSegment;

/// Number of evenly spaced bytes whose records are looked up. Each costs a read of up to one block.
const SAMPLES: u64 = 15;

impl ValueSegment {
    /// Like [`nezha_vlog::Log::median_record_bytes`]. The records are not verified.
    ///
    /// Errors: `Corruption` of the block index; `Io`. Blocking.
    pub fn median_record_bytes(&self) -> Result<u64, Error> {
        let blocks = self.block_index()?.blocks;
        median_of_samples(self.summary().record_bytes, SAMPLES, |at| {
            let Some(block) = blocks.iter().rfind(|block| block.offset <= at) else {
                return Ok(None);
            };
            // No record starts later in its block.
            let last_start = (at - block.offset).min(BLOCK_BYTES);
            let bytes = self.read(block.offset, last_start + RECORD_HEADER_LEN)?;
            let (mut start, mut len) = (0, 0);
            while start <= at - block.offset
                && let Some(next_len) = bytes.get(start as usize..).and_then(record_len_at)
            {
                len = next_len;
                start += len;
            }
            Ok(Some(len))
        })
    }
}
