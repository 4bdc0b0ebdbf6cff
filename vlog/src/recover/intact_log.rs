//! The last resort when the newest segment is corrupt: cut the log off just before the corruption.

use std::path::Path;

use bytes::Bytes;

use super::recovery_case::RecoveryCase::{DurableDataCorrupt, EndsBeforeMark, LastGroupCorrupt};
use crate::error::Error;
use crate::format::{MARK_LEN, MARK_OFFSET, SEGMENT_HEADER_LEN, SegmentHeader, segment_path};
use crate::fs::Fs;
use crate::ids::{LogId, SegmentId};
use crate::read::frame_reader::FrameReader;

/// The longest prefix of a log that recovery can open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IntactLog {
    /// Id of its last entry.
    pub last: Option<LogId>,
    /// The segment in which it ends.
    pub segment: SegmentId,
    /// Its end, in bytes from the segment start.
    pub end: u64,
    /// Whether corrupt or lost bytes follow. They may contain acknowledged writes.
    pub is_corrupt: bool,
}

/// The key of a value record that follows the intact part of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaterKey {
    /// Raft log index of the entry that contains the record.
    pub log_index: u64,
    /// The key that the record puts or deletes.
    pub key: Bytes,
}

impl IntactLog {
    /// Finds the intact part of the log in `dir`, without changing anything; `None` if there is no segment.
    ///
    /// Errors: any recovery error that truncation would not fix. Blocking.
    pub fn find(fs: &dyn Fs, dir: &Path) -> Result<Option<IntactLog>, Error> {
        let mut len_max = u64::MAX;
        let report = loop {
            match super::dry_run(fs, dir, len_max) {
                Err(Error::RecoveryFailed {
                    case: LastGroupCorrupt | DurableDataCorrupt | EndsBeforeMark,
                    offset,
                    ..
                }) if offset < len_max => len_max = offset,
                other => break other?,
            }
        };
        Ok(report.and_then(|report| {
            report.segments.last().map(|newest| IntactLog {
                last: report.last,
                segment: newest.id,
                end: newest.bytes,
                is_corrupt: len_max < u64::MAX,
            })
        }))
    }

    /// Returns log index and key of the value records after the intact part, up to the first frame that
    /// cannot be read. Errors: `Io`. Blocking.
    pub fn later_keys(&self, fs: &dyn Fs, dir: &Path) -> Result<Vec<LaterKey>, Error> {
        let path = segment_path(dir, self.segment);
        let file = fs.open(&path).map_err(Error::io("open", &path))?;
        let len = file.len().map_err(Error::io("read", &path))?;
        let header = file
            .read_vec_at(SEGMENT_HEADER_LEN.min(len) as usize, 0)
            .map_err(Error::io("read", &path))?;
        let mut reader = FrameReader::new(file, self.segment, len);
        let mut at = self.end;
        let mut keys = Vec::new();
        while at < len
            && let Ok(header) = SegmentHeader::decode(&header, self.segment)
            && let Ok(group) = reader.group_header(header.salt, at)
            && let Ok(frames) = reader.group(&group, false)
        {
            for frame in frames {
                let records = frame.command.records.iter();
                keys.extend(records.map(|record| LaterKey {
                    log_index: frame.header.log_id.index,
                    key: Bytes::copy_from_slice(&record.key),
                }));
            }
            at = group.end();
        }
        Ok(keys)
    }

    /// Deletes the corrupt bytes and everything after them, and erases the durable mark, which may name them.
    /// Errors: `Io`. Blocking.
    pub fn truncate(&self, fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        if !self.is_corrupt {
            return Ok(());
        }
        let path = segment_path(dir, self.segment);
        let file = fs.open_write(&path).map_err(Error::io("open", &path))?;
        file.set_len(self.end)
            .and_then(|()| file.sync_data())
            .map_err(Error::io("truncate", &path))?;
        // Crash here: the log ends before its mark, so `find` reports the same loss again.
        let header = file
            .read_vec_at(SEGMENT_HEADER_LEN as usize, 0)
            .map_err(Error::io("read", &path))?;
        if SegmentHeader::decode(&header, self.segment).is_ok_and(|header| header.has_mark) {
            file.write_all_at(&[0; MARK_LEN as usize], MARK_OFFSET)
                .and_then(|()| file.sync_data())
                .map_err(Error::io("erase the durable mark of", &path))?;
        }
        Ok(())
    }
}
