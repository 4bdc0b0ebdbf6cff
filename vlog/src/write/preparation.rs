//! Makes the syncs of small groups faster by writing zeros ahead of them, which *prepares* the segment.
//!
//! When a group extends its file, the sync must also commit the file system's journal. That takes three
//! writes in sequence on ext4 and two on XFS, whereas a group that overwrites zeros needs only one. Pebble
//! recycles its log files for the same reason, but we cannot, because our segments hold live values.
//! Preallocating is not enough either, because the first write to each block still goes through the journal.
//!
//! The price is that every prepared block is written twice. The writer therefore samples its groups, and
//! prepares blocks only while both groups and entries are small. Zeros are written only together with a
//! group, never while the log is idle.
//!
//! `tests/e2e/cloud/test_syncs.py` counts the writes that reach the device for each sync.

use std::io::{self, IoSlice};

use crate::format::PREPARED_BIT;
use crate::fs::{File, is_out_of_space};
use crate::log::log_inner::LogInner;
use crate::write::segment_version;

/// File system block size in bytes.
const BLOCK_BYTES: u64 = 4 << 10;
static ZERO_BLOCK: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];
/// Prepare only while groups average at most this size. For larger ones, the zeros can take longer than the
/// journal commit.
const GROUP_BYTES_MAX: u64 = 32 << 10;
/// Prepare only while entries average at most this size, so that large values are still written only once.
const ENTRY_BYTES_MAX: u64 = 8 << 10;
/// Each step prepares enough blocks for this many groups, so that few syncs have to wait for zeros.
const STEP_GROUPS: u64 = 256;
/// Most zeros written in one step, in bytes, because a group has to wait for them.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// The groups since the last decision.
#[derive(Debug, Default)]
struct Sample {
    groups: u64,
    entries: u64,
    bytes: u64,
}

impl Sample {
    /// Returns the number of bytes to prepare for further groups like these; `None` if that does not pay.
    fn step_bytes(&self) -> Option<u64> {
        let group_bytes = self.bytes.checked_div(self.groups)?;
        let entry_bytes = self.bytes.checked_div(self.entries)?;
        let pays = group_bytes <= GROUP_BYTES_MAX && entry_bytes <= ENTRY_BYTES_MAX;
        pays.then(|| STEP_BYTES_MAX.min(STEP_GROUPS * group_bytes))
    }
}

/// The prepared blocks of one segment.
#[derive(Debug, Default)]
pub(crate) struct Preparation {
    sample: Sample,
    /// Whether this writer has written the format version of prepared segments. A version that recovery has
    /// read does not count: after a failed sync, it may exist only in the page cache.
    has_written_version: bool,
    /// End of the zeros, in bytes from the segment start. A multiple of [`BLOCK_BYTES`].
    end: u64,
}

impl Preparation {
    /// Whether the file may have zeros at `offset`.
    pub(crate) fn covers(&self, offset: u64) -> bool {
        offset < self.end
    }

    /// Returns the zeros that complete the last block of a group that ends at `group_end`. Without them, the
    /// kernel would first read the prepared block from the disk.
    pub(crate) fn padding(&self, group_end: u64) -> IoSlice<'static> {
        let block_end = group_end.next_multiple_of(BLOCK_BYTES).min(self.end);
        let len = block_end.saturating_sub(group_end) as usize;
        IoSlice::new(ZERO_BLOCK.get(..len).unwrap_or_default())
    }

    /// Adds a group with this number of entries and bytes to the sample.
    pub(crate) fn record_group(&mut self, entries: u64, bytes: u64) {
        self.sample.groups += 1;
        self.sample.entries += entries;
        self.sample.bytes += bytes;
    }

    /// Prepares blocks after the group that ends at `group_end`, if none are left and if that pays. The
    /// caller must sync `file` before the next call.
    ///
    /// Errors: those of a write, except a lack of space for the zeros. Blocking.
    pub(crate) fn extend(&mut self, log: &LogInner, file: &dyn File, group_end: u64) -> io::Result<()> {
        if self.covers(group_end) || self.sample.groups < log.options.preparation_sample_groups {
            return Ok(());
        }
        let Some(bytes) = std::mem::take(&mut self.sample).step_bytes() else {
            return Ok(());
        };
        // A copy-on-write file system allocates new blocks for an overwrite too, so zeros would gain nothing.
        if file.is_copy_on_write() {
            return Ok(());
        }
        if !self.has_written_version && !planted!("zeros-without-version") {
            // The version must be durable before the first zeros. Otherwise, recovery would report a torn
            // group that zeros follow as corrupt.
            // It is changed in place, because starting a new segment would leave a tiny one behind in
            // every new cluster.
            segment_version::set_bit(file, PREPARED_BIT)?;
            self.has_written_version = true;
            return Ok(());
        }
        let start = group_end.next_multiple_of(BLOCK_BYTES);
        let end = log.segment_bytes().min(start + bytes);
        if end <= start {
            return Ok(());
        }
        self.end = end.next_multiple_of(BLOCK_BYTES);
        let blocks = vec![IoSlice::new(&ZERO_BLOCK); ((self.end - start) / BLOCK_BYTES) as usize];
        // The page cache would keep the zeros in large folios, and each group would dirty a whole folio.
        match file.write_all_uncached_at(&blocks, start) {
            Err(error) if is_out_of_space(&error) => Ok(()),
            result => result,
        }
    }
}

/// Removes the zeros after `end` from a prepared segment, and restores its format version. Recovery then
/// trusts the length of the file again, and so detects more kinds of corruption. Blocking.
pub(crate) fn undo(file: &dyn File, end: u64) -> io::Result<()> {
    let Some(version) = segment_version::read(file)?.filter(|version| version & PREPARED_BIT != 0) else {
        return Ok(());
    };
    file.set_len(end)?;
    file.sync_data()?;
    // Crash here: the segment is still prepared, but has no zeros.
    segment_version::write(file, version & !PREPARED_BIT)?;
    file.sync_data()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_pay_only_for_short_groups_of_short_entries() {
        let cases = [
            ("one small put", 1, 400, Some(102_400)),
            ("many small puts", 64, 24_000, Some(STEP_BYTES_MAX)),
            ("a load of small puts", 256, 96_000, None),
            ("one long value", 1, 16 << 10, None),
            ("a vote", 0, 92, None),
        ];
        for (name, entries, bytes, expected) in cases {
            let sample = Sample {
                groups: 16,
                entries: 16 * entries,
                bytes: 16 * bytes,
            };
            assert_eq!(sample.step_bytes(), expected, "{name}");
        }
    }
}
