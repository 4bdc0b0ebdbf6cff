//! Changes the format version of the active segment in place. [`crate::format`] explains its bits.

use std::io;

use crate::format::{BASE_VERSION, PREPARED_BIT, SEGMENT_HEADER_LEN, SegmentHeader};
use crate::fs::File;

/// Reads the version; `None` if it is corrupt. Blocking.
pub(super) fn read(file: &dyn File) -> io::Result<Option<u32>> {
    let header = file.read_vec_at(SEGMENT_HEADER_LEN as usize, 0)?;
    Ok(SegmentHeader::decode_version(&header).ok())
}

/// Writes the version, without a sync. Blocking.
pub(super) fn write(file: &dyn File, version: u32) -> io::Result<()> {
    file.write_all_at(
        &SegmentHeader::version_bytes(version),
        SegmentHeader::VERSION_OFFSET,
    )
}

/// Sets `bit` in the version and keeps the other one, without a sync. Blocking.
pub(super) fn set_bit(file: &dyn File, bit: u32) -> io::Result<()> {
    // If the version is corrupt, the segment may well have zeros, and recovery must expect them.
    write(file, read(file)?.unwrap_or(BASE_VERSION | PREPARED_BIT) | bit)
}
