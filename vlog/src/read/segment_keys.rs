//! Reads the keys of a sealed segment without its values.

use std::path::PathBuf;

use bytes::Bytes;

use crate::error::Error;
use crate::format::SEGMENT_HEADER_LEN;
use crate::ids::SegmentId;
use crate::log::Log;
use crate::read::frame_reader::{FrameError, FrameReader};

/// Reads the keys of all value records in a sealed segment, one group at a time. The segment stays readable
/// after it is deleted.
#[derive(Debug)]
pub struct SegmentKeyReader {
    dir: PathBuf,
    segment: SegmentId,
    salt: u32,
    reader: FrameReader,
    /// Offset of the next group.
    next: u64,
    /// End of the last group.
    end: u64,
}

/// The keys of one group.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupKeys {
    /// Key of each record in the order of the log, deletes included. A key can occur more than once.
    pub keys: Vec<Bytes>,
    /// Bytes that were read from the file for this group.
    pub bytes_read: u64,
}

impl Log {
    /// Opens a sealed segment for reading its keys, purged and truncated entries included.
    ///
    /// Errors: `NoSuchSegment`; `Corruption` if the footer is corrupt; `Io`. Blocking: may read the footer.
    pub fn segment_keys(&self, segment: SegmentId) -> Result<SegmentKeyReader, Error> {
        let files = &self.shared.files;
        let table = files.offset_table(segment)?;
        Ok(SegmentKeyReader {
            dir: files.dir.clone(),
            segment,
            salt: table.salt,
            reader: FrameReader::new(files.file(segment)?, segment, table.end),
            next: SEGMENT_HEADER_LEN,
            end: table.end,
        })
    }
}

impl SegmentKeyReader {
    /// Reads the keys of the next group; `None` after the last one.
    ///
    /// Errors: `Corruption` if a checksum of a frame or a group is wrong; `Io`.
    /// Blocking: reads the group, but skips long values.
    pub fn next_group(&mut self) -> Result<Option<GroupKeys>, Error> {
        if self.next >= self.end {
            return Ok(None);
        }
        let at = |(offset, error): (u64, FrameError)| error.at(&self.dir, self.segment, offset);
        let read_before = self.reader.bytes_read;
        let group = self
            .reader
            .group_header(self.salt, self.next)
            .map_err(|e| at((self.next, e)))?;
        let frames = self.reader.group(&group, false).map_err(at)?;
        self.next = group.end();
        // Copies: the keys must not keep the read buffers in memory.
        let records = frames.iter().flat_map(|frame| &frame.command.records);
        Ok(Some(GroupKeys {
            keys: records
                .map(|record| Bytes::copy_from_slice(&record.key))
                .collect(),
            bytes_read: self.reader.bytes_read - read_before,
        }))
    }
}
