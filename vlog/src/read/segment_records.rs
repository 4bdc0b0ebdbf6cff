//! Reads a sealed segment's value records in file order, which is how GC consumes the log.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::format::GROUP_HEADER_LEN;
use crate::fs::File;
use crate::ids::{SegmentId, ValueRef};
use crate::log::Log;
use crate::read::frame_reader::{FrameError, FrameReader, SKIP_MAX};

/// Size of one prefetch in bytes. The reader stays at most two prefetches ahead.
const PREFETCH_BYTES: u64 = 1 << 20;

/// A put's record and its location. It owns its memory, so keeping it does not keep a read buffer alive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SegmentRecord {
    /// The key that the record puts.
    pub key: Bytes,
    /// Pointer to the record.
    pub at: ValueRef,
    /// The whole record, not verified; `None` if the stored value exceeds [`SegmentRecord::VALUE_BYTES_MAX`].
    pub bytes: Option<Bytes>,
}

impl SegmentRecord {
    /// Largest value that is carried in memory. Larger ones can be read efficiently through their pointers.
    pub const VALUE_BYTES_MAX: u32 = SKIP_MAX as u32;
}

/// Reads the puts in a sealed segment, one group at a time. It keeps working if the file is deleted.
#[derive(Debug)]
pub struct SegmentRecordReader {
    dir: PathBuf,
    segment: SegmentId,
    salt: u32,
    file: Arc<dyn File>,
    reader: FrameReader,
    /// Offset of the next group.
    next: u64,
    /// End of the last prefetch.
    prefetched: u64,
    /// End of the last group.
    end: u64,
}

/// The puts of one group.
#[derive(Debug, PartialEq, Eq)]
pub struct GroupRecords {
    /// The records in the order of the log. A key can occur more than once.
    pub records: Vec<SegmentRecord>,
    /// Length of the group in the file, in bytes.
    pub bytes: u64,
}

impl Log {
    /// Opens a sealed segment for reading its puts, purged and truncated entries included.
    ///
    /// Errors: `NoSuchSegment`; `Corruption` if the footer is corrupt; `Io`. Blocking: may read the footer.
    pub fn segment_records(&self, segment: SegmentId) -> Result<SegmentRecordReader, Error> {
        let files = &self.shared.files;
        let table = files.offset_table(segment)?;
        let file = files.file(segment)?;
        Ok(SegmentRecordReader {
            dir: files.dir.clone(),
            segment,
            salt: table.salt,
            reader: FrameReader::new(file.clone(), segment, table.end),
            file,
            next: table.start,
            prefetched: 0,
            end: table.end,
        })
    }
}

impl SegmentRecordReader {
    /// Reads the next group; `None` after the last one.
    ///
    /// Errors: `Corruption` with the offset of the group, if it or one of its frames is corrupt; `Io`.
    /// Blocking: reads the group, but skips values above 64 KiB.
    pub fn next_group(&mut self) -> Result<Option<GroupRecords>, Error> {
        if self.next >= self.end {
            return Ok(None);
        }
        let group = self.read_group().map(Some);
        group.map_err(|error| error.at(&self.dir, self.segment, self.next))
    }

    fn read_group(&mut self) -> Result<GroupRecords, FrameError> {
        let group = self.reader.group_header(self.salt, self.next)?;
        let mut records = Vec::new();
        let mut offset = group.offset + GROUP_HEADER_LEN;
        for _ in 0..group.frames {
            let frame = self.reader.frame(offset)?;
            let all = frame.command.records.iter();
            for record in all.filter(|record| !record.header.is_delete) {
                let at = record
                    .header
                    .value_ref(self.segment, frame.body_offset() + record.offset);
                records.push(SegmentRecord {
                    key: Bytes::copy_from_slice(&record.key),
                    at,
                    bytes: self.read_short_record(at, record.header.record_len())?,
                });
            }
            offset = frame.end();
        }
        self.reader.group_trailer(&group, offset)?;
        self.next = group.end();
        let bytes = group.end() - group.offset;
        Ok(GroupRecords { records, bytes })
    }

    fn read_short_record(&mut self, at: ValueRef, len: u64) -> Result<Option<Bytes>, FrameError> {
        if at.stored_len > SegmentRecord::VALUE_BYTES_MAX {
            return Ok(None);
        }
        self.prefetched = self.prefetched.max(at.offset);
        if self.prefetched < self.end.min(at.offset + PREFETCH_BYTES) {
            self.file.prefetch(self.prefetched, PREFETCH_BYTES);
            self.prefetched += PREFETCH_BYTES;
        }
        Ok(Some(Bytes::copy_from_slice(&self.reader.bytes(at.offset, len)?)))
    }
}
