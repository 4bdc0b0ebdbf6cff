//! Recovers the newest segment, the only one that a crash can leave incomplete.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::log_builder::{LogBuilder, recovery_failed};
use crate::error::{DecodeError, Error};
use crate::format::{
    DurableMark, GROUP_HEADER_LEN, GroupHeader, MARK_LEN, MARK_OFFSET, SEGMENT_HEADER_LEN, SegmentHeader,
    first_group_offset, segment_path,
};
use crate::fs::{File, Fs};
use crate::ids::SegmentId;
use crate::log::segment_content::SegmentContent;
use crate::log::segment_files::create_segment;
use crate::read::frame_reader::{Frame, FrameError, FrameReader};
use crate::recover::recovery_case::RecoveryCase;

/// Chunk size for reading or rewriting a large part of the file, in bytes.
pub(super) const CHUNK_LEN: u64 = 1 << 20;

/// The unfinished write at the end of the log that recovery removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TruncatedTail {
    /// The segment that was truncated: the newest one.
    pub segment: SegmentId,
    /// Length of the segment after the truncation, in bytes.
    pub offset: u64,
    /// Number of bytes removed.
    pub bytes: u64,
}

/// The recovered newest segment, ready for the writer.
pub(super) struct NewestSegment {
    pub(super) file: Arc<dyn File>,
    pub(super) content: SegmentContent,
    /// End of the last group, in bytes from the segment start.
    pub(super) end: u64,
    pub(super) case: RecoveryCase,
    pub(super) truncated: Option<TruncatedTail>,
}

/// Scans the newest segment without changing it. The methods in `unfinished_write.rs` classify an invalid
/// end.
pub(super) struct NewestSegmentScan<'a> {
    pub(super) log: &'a LogBuilder,
    pub(super) file: Arc<dyn File>,
    pub(super) id: SegmentId,
    /// The result of [`used_len`].
    pub(super) len: u64,
    pub(super) content: SegmentContent,
}

/// End of the valid part of the segment.
struct ValidEnd {
    offset: u64,
    /// Start of the last group, or 0 without groups. Bytes from here on may not be durable.
    last_write: u64,
    /// Start of the last group with entries.
    last_entries: Option<u64>,
    case: RecoveryCase,
}

enum Scanned<'a> {
    /// The file has no valid header, and nothing after it.
    NoHeader,
    Valid(Box<NewestSegmentScan<'a>>, ValidEnd),
}

/// Returns the length of the newest segment in bytes, without the zeros at its end if it is prepared.
pub(crate) fn used_len(file: &dyn File, id: SegmentId) -> io::Result<u64> {
    let mut len = file.len()?;
    let header = file.read_vec_at(len.min(SEGMENT_HEADER_LEN) as usize, 0)?;
    if !SegmentHeader::is_prepared(&header, id) || planted!("prepared-length-trusted") {
        return Ok(len);
    }
    while len > SEGMENT_HEADER_LEN {
        let start = len.saturating_sub(CHUNK_LEN).max(SEGMENT_HEADER_LEN);
        let chunk = file.read_vec_at((len - start) as usize, start)?;
        if let Some(last) = chunk.iter().rposition(|&byte| byte != 0) {
            return Ok(start + last as u64 + 1);
        }
        len = start;
    }
    Ok(len)
}

fn scan(log: &mut LogBuilder, file: Arc<dyn File>, id: SegmentId, len: u64) -> Result<Scanned<'_>, Error> {
    let bytes = log.read(file.as_ref(), id, 0, len.min(SEGMENT_HEADER_LEN))?;
    let header = match log.decode_header(&bytes, id)? {
        Ok(header) => header,
        Err(_) if len <= SEGMENT_HEADER_LEN => {
            let expected = log.previous.map_or(1, |previous| previous.get() + 1);
            if id.get() == expected {
                return Ok(Scanned::NoHeader);
            }
            return Err(Error::MissingSegment {
                segment: SegmentId::new(id.get() - 1),
                successor: id,
            });
        }
        Err(reason) => return Err(recovery_failed(RecoveryCase::SegmentHeaderCorrupt, id, 0)(reason)),
    };
    log.check_successor(&header)?;
    let mut scan = NewestSegmentScan {
        log,
        file,
        id,
        len,
        content: SegmentContent::new(header),
    };
    let end = scan.groups()?;
    scan.verify_values(&end)?;
    Ok(Scanned::Valid(Box::new(scan), end))
}

/// Recovers the newest segment: truncates its torn end and makes the rest durable.
pub(super) fn recover(fs: &dyn Fs, log: &mut LogBuilder, id: SegmentId) -> Result<NewestSegment, Error> {
    let path = segment_path(&log.dir, id);
    let file = fs.open_write(&path).map_err(Error::io("open", &path))?;
    let len = used_len(file.as_ref(), id).map_err(Error::io("read", &path))?;
    let (scan, end) = match scan(log, file.clone(), id, len)? {
        Scanned::NoHeader => return rewrite_header(fs, log, file, id, len),
        Scanned::Valid(scan, end) => (scan, end),
    };
    scan.check_mark(&end, u64::MAX)?;
    scan.truncate_and_sync(&end)?;
    let content = scan.content;
    if end.case == RecoveryCase::SealedWithoutSuccessor {
        return create_successor(fs, log, content, len);
    }
    Ok(NewestSegment {
        file,
        content,
        end: end.offset,
        case: end.case,
        truncated: truncated_tail(id, end.offset, len),
    })
}

/// Reports what `recover` would do if the file and its durable mark were cut back to `len_max` bytes, without
/// changing anything.
pub(super) fn dry_run(
    fs: &dyn Fs,
    log: &mut LogBuilder,
    id: SegmentId,
    len_max: u64,
) -> Result<NewestSegment, Error> {
    let path = segment_path(&log.dir, id);
    let file = fs.open(&path).map_err(Error::io("open", &path))?;
    let len = used_len(file.as_ref(), id)
        .map_err(Error::io("read", &path))?
        .min(len_max);
    Ok(match scan(log, file.clone(), id, len)? {
        Scanned::NoHeader => NewestSegment {
            end: len,
            ..empty_segment(file, next_header(fs, log, id), no_header_case(len))
        },
        Scanned::Valid(scan, end) => {
            scan.check_mark(&end, len_max)?;
            NewestSegment {
                file,
                content: scan.content,
                end: end.offset,
                case: end.case,
                truncated: truncated_tail(id, end.offset, len)
                    .filter(|_| end.case != RecoveryCase::SealedWithoutSuccessor),
            }
        }
    })
}

fn truncated_tail(segment: SegmentId, offset: u64, len: u64) -> Option<TruncatedTail> {
    (offset < len).then(|| TruncatedTail {
        segment,
        offset,
        bytes: len - offset,
    })
}

fn no_header_case(len: u64) -> RecoveryCase {
    if len == 0 {
        RecoveryCase::NewSegmentEmpty
    } else {
        RecoveryCase::NewSegmentTorn
    }
}

/// The header of a segment `id` that continues `log`.
fn next_header(fs: &dyn Fs, log: &LogBuilder, id: SegmentId) -> SegmentHeader {
    SegmentHeader {
        segment: id,
        previous: log.previous,
        hard_state: log.hard_state.clone(),
        salt: fs.random(),
        has_mark: false,
    }
}

/// Completes a segment that a crash left without a valid header.
fn rewrite_header(
    fs: &dyn Fs,
    log: &LogBuilder,
    file: Arc<dyn File>,
    id: SegmentId,
    len: u64,
) -> Result<NewestSegment, Error> {
    let path = segment_path(&log.dir, id);
    let header = next_header(fs, log, id);
    file.write_all_at(&header.encode(), 0)
        .map_err(Error::io("write header of", &path))?;
    file.sync_data().map_err(Error::io("sync header of", &path))?;
    Ok(empty_segment(file, header, no_header_case(len)))
}

fn create_successor(
    fs: &dyn Fs,
    log: &mut LogBuilder,
    sealed: SegmentContent,
    len: u64,
) -> Result<NewestSegment, Error> {
    log.add_sealed(&sealed, len);
    let header = next_header(fs, log, SegmentId::new(sealed.segment.get() + 1));
    create(fs, &log.dir, header, RecoveryCase::SealedWithoutSuccessor)
}

/// Creates the first segment of the new log.
pub(super) fn create_first(fs: &dyn Fs, log: &LogBuilder) -> Result<NewestSegment, Error> {
    let header = next_header(fs, log, SegmentId::new(1));
    create(fs, &log.dir, header, RecoveryCase::NewLog)
}

fn create(
    fs: &dyn Fs,
    dir: &Path,
    header: SegmentHeader,
    case: RecoveryCase,
) -> Result<NewestSegment, Error> {
    let path = segment_path(dir, header.segment);
    let file =
        create_segment(fs, dir, &header, || {}).map_err(|(action, e)| Error::io(action.verb(), &path)(e))?;
    Ok(empty_segment(file, header, case))
}

fn empty_segment(file: Arc<dyn File>, header: SegmentHeader, case: RecoveryCase) -> NewestSegment {
    NewestSegment {
        file,
        content: SegmentContent::new(header),
        end: SEGMENT_HEADER_LEN,
        case,
        truncated: None,
    }
}

impl NewestSegmentScan<'_> {
    pub(super) fn fail<T>(&self, case: RecoveryCase, offset: u64, error: FrameError) -> Result<T, Error> {
        match error {
            FrameError::Corrupt(reason) => Err(recovery_failed(case, self.id, offset)(reason)),
            io => Err(io.at(&self.log.dir, self.id, offset)),
        }
    }

    pub(super) fn read(&self, at: u64, len: u64) -> Result<Vec<u8>, Error> {
        self.log.read(self.file.as_ref(), self.id, at, len)
    }

    /// Reads group after group and applies the frames, up to the end of the valid part.
    fn groups(&mut self) -> Result<ValidEnd, Error> {
        let mut reader = FrameReader::new(self.file.clone(), self.id, self.len);
        let mut offset = first_group_offset(self.content.has_mark);
        let mut last_write = 0;
        let mut last_entries = None;
        while offset < self.len {
            let end_with = |case| ValidEnd {
                offset,
                last_write,
                last_entries,
                case,
            };
            let header_len = GROUP_HEADER_LEN.min(self.len - offset);
            let bytes = match reader.bytes(offset, header_len) {
                Ok(bytes) => bytes,
                Err(e) => return self.fail(RecoveryCase::DurableDataCorrupt, offset, e),
            };
            let group = match GroupHeader::decode(&bytes, self.id, self.content.salt, offset) {
                Ok(group) => group,
                Err(reason) => return Ok(end_with(self.classify_invalid_header(offset, reason)?)),
            };
            if group.end() > self.len {
                return Ok(end_with(RecoveryCase::GroupTruncated));
            }
            let is_last = group.end() == self.len;
            let frames = match reader.group(&group, is_last) {
                Ok(frames) => frames,
                Err((at, e)) => return Ok(end_with(self.classify_invalid_group(&group, at, e)?)),
            };
            self.apply(&frames)?;
            if frames.iter().any(|frame| frame.header.kind.is_entry()) {
                last_entries = Some(offset);
            }
            last_write = offset;
            offset = group.end();
        }
        Ok(ValidEnd {
            offset,
            last_write,
            last_entries,
            case: RecoveryCase::CleanEnd,
        })
    }

    /// Verifies the values of the last group with entries, which may contain the last acknowledged write of a
    /// client. Earlier values are verified when they are read, so that a running member can repair them.
    fn verify_values(&self, end: &ValidEnd) -> Result<(), Error> {
        let upto = match end.case {
            // `groups` has verified the last group.
            RecoveryCase::CleanEnd => end.last_write,
            _ => end.offset,
        };
        let mut reader = FrameReader::new(self.file.clone(), self.id, self.len);
        let mut at = end.last_entries.unwrap_or(upto);
        while at < upto {
            let group = reader.group_header(self.content.salt, at).map_err(|e| (at, e));
            let verified = group.and_then(|group| reader.group(&group, true).map(|_| group.end()));
            at = match verified {
                Ok(end) => end,
                Err((at, e)) => return self.fail(RecoveryCase::DurableDataCorrupt, at, e),
            };
        }
        Ok(())
    }

    /// Checks that the valid part reaches the durable mark, or `len_max` if that is less.
    fn check_mark(&self, end: &ValidEnd, len_max: u64) -> Result<(), Error> {
        if !self.content.has_mark {
            return Ok(());
        }
        // The mark itself may end in zeros, which `self.len` leaves out.
        let path = segment_path(&self.log.dir, self.id);
        let file_len = self.file.len().map_err(Error::io("read", &path))?;
        let bytes = self.read(MARK_OFFSET, file_len.saturating_sub(MARK_OFFSET).min(MARK_LEN))?;
        match DurableMark::decode(&bytes, self.id, self.content.salt) {
            Ok(DurableMark { durable_len, .. }) if end.offset < durable_len.min(len_max) => {
                let failed = recovery_failed(RecoveryCase::EndsBeforeMark, self.id, end.offset);
                Err(failed(DecodeError::EndsBeforeMark { durable_len }))
            }
            _ => Ok(()),
        }
    }

    fn apply(&mut self, frames: &[Frame]) -> Result<(), Error> {
        for frame in frames {
            let applied = self
                .content
                .apply(&frame.header, frame.record_count(), frame.offset);
            applied.map_err(recovery_failed(RecoveryCase::Inconsistent, self.id, frame.offset))?;
        }
        Ok(())
    }

    /// Truncates the invalid end of the segment and its prepared zeros, and makes the rest durable.
    fn truncate_and_sync(&self, end: &ValidEnd) -> Result<(), Error> {
        let path = segment_path(&self.log.dir, self.id);
        let len = match end.case {
            RecoveryCase::SealedWithoutSuccessor => self.len,
            _ => end.offset,
        };
        // A crash can also leave the file too short, without the block of its durable mark.
        if len != self.file.len().map_err(Error::io("read", &path))? {
            self.file.set_len(len).map_err(Error::io("truncate", &path))?;
        }
        // After an earlier failed sync, these pages may be marked clean although the disk does not have them.
        // Rewriting them makes the sync below write them.
        let mut at = end.last_write;
        while at < len {
            let bytes = self.read(at, CHUNK_LEN.min(len - at))?;
            self.file
                .write_all_at(&bytes, at)
                .map_err(Error::io("rewrite the end of", &path))?;
            at += bytes.len() as u64;
        }
        // Crash here: the truncation or the rewrite is partly lost; recovery repeats both.
        self.file.sync_data().map_err(Error::io("sync", &path))
    }
}
