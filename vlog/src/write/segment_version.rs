//! Changes the format version of the active segment in place. [`crate::format`] explains its bits.

use std::io;

use crate::format::{MARKED_VERSION, SEGMENT_HEADER_LEN, SegmentHeader, first_group_offset};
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

/// Sets `bit` in the version and keeps the other one, without a sync. A corrupt version stays corrupt,
/// because a guess could misstate where the groups start. Blocking.
pub(super) fn set_bit(file: &dyn File, bit: u32) -> io::Result<()> {
    read(file)?.map_or(Ok(()), |version| write(file, version | bit))
}

/// Gives a segment without groups a blank durable mark, without a sync. Blocking.
pub(super) fn add_mark(file: &dyn File) -> io::Result<()> {
    // Allocates the block, so that later marks need neither space nor the file system's journal.
    let zeros = vec![0; (first_group_offset(true) - SEGMENT_HEADER_LEN) as usize];
    file.write_all_at(&zeros, SEGMENT_HEADER_LEN)?;
    write(file, MARKED_VERSION)
}
