//! Walks a log's files and verifies every checksum, without changing anything.
//!
//! `kvd check`, `kvd dump`, the scrub and tests use this. Unlike recovery, it does not stop at corrupt bytes,
//! but continues as long as it can still locate the next item.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::entry::record::{Record, decode_record};
use crate::error::{DecodeError, Error};
use crate::format::{
    FooterSummary, FrameHeader, GROUP_HEADER_LEN, GroupHeader, SEGMENT_HEADER_LEN, SUMMARY_LEN,
    SegmentHeader, VERSION, first_group_offset, segment_path,
};
use crate::fs::{File, Fs};
use crate::ids::{LogId, SegmentId, ValueRef};
use crate::log::segment_content::{SegmentContent, SegmentInfo};
use crate::read::frame_reader::{Frame, FrameError, FrameReader};
use crate::recover::recovery_case::RecoveryCase;
use crate::recover::{self, RecoveryReport};

/// Something that an inspection found. Items are reported in file order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    /// The start of a segment.
    Segment {
        /// Id of the segment, from its file name.
        segment: SegmentId,
        /// Length of the file in bytes, without prepared zeros.
        bytes: u64,
        /// The previous segment, according to the header.
        previous: Option<SegmentId>,
    },
    /// The start of a group, with its verified header.
    Group(GroupHeader),
    /// A verified frame.
    Frame {
        /// The segment that contains the frame.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// Kind, log id and body length of the frame.
        header: FrameHeader,
        /// See [`crate::Command::request`]; empty if the frame has no command.
        request: Bytes,
    },
    /// A verified value record of the previous frame.
    Record {
        /// Pointer to the record.
        value_ref: ValueRef,
        /// Id of the entry.
        log_id: LogId,
        /// The decoded record, with its key and its value.
        record: Record,
    },
    /// The footer of a sealed segment, verified and compared with the groups.
    Footer {
        /// The segment that the footer seals.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// Length of the footer in bytes.
        bytes: u64,
        /// Number of entries in the offset table.
        entries: u32,
    },
    /// The torn end of the newest segment, which recovery would truncate.
    Torn {
        /// The newest segment of the log.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// Number of bytes that recovery would remove.
        bytes: u64,
        /// The case in the table of [`crate::recover`].
        case: RecoveryCase,
    },
    /// Corrupt bytes.
    Corruption {
        /// The segment that contains the corrupt bytes.
        segment: SegmentId,
        /// Bytes from the segment start.
        offset: u64,
        /// What is wrong there.
        reason: DecodeError,
    },
}

/// Result of an inspection.
#[derive(Debug, Default)]
pub struct InspectReport {
    /// Number of inspected segments, corrupt ones included.
    pub segments: u64,
    /// Number of groups with a valid header.
    pub groups: u64,
    /// Number of verified frames.
    pub frames: u64,
    /// Number of value records.
    pub records: u64,
    /// Length of all files in bytes, without prepared zeros.
    pub bytes: u64,
    /// Number of [`Item::Corruption`] items.
    pub corruptions: u64,
    /// What recovery would do, or why it would fail; `None` if there is no segment.
    pub recovery: Option<Result<RecoveryReport, Error>>,
}

impl InspectReport {
    /// Whether nothing is corrupt and recovery would succeed.
    pub fn is_valid(&self) -> bool {
        self.corruptions == 0 && !matches!(self.recovery, Some(Err(_)))
    }
}

/// Reads all files of the log in `dir`, and calls `visit` with each item.
///
/// Errors: `Io`, `UnexpectedFile`, `UnknownVersion`. Corruption is reported as an item, not as an error.
/// Blocking: reads every file completely.
pub fn walk(fs: &dyn Fs, dir: &Path, visit: &mut dyn FnMut(Item)) -> Result<InspectReport, Error> {
    let ids = recover::list_segments(fs, dir)?;
    let recovery = match recover::dry_run(fs, dir, u64::MAX) {
        Err(e) if !e.is_corruption() => return Err(e),
        Err(e @ (Error::UnexpectedFile { .. } | Error::UnknownVersion { .. })) => return Err(e),
        other => other.transpose(),
    };
    let mut inspector = Inspector {
        dir,
        visit,
        report: InspectReport::default(),
    };
    let newest = ids.last().copied();
    for id in ids {
        let is_newest = Some(id) == newest;
        let recovered = recovery
            .as_ref()
            .and_then(|recovery| recovery.as_ref().ok())
            .filter(|_| is_newest);
        let path = segment_path(dir, id);
        let file = fs.open(&path).map_err(Error::io("open", &path))?;
        let len = if is_newest {
            recover::used_len(file.as_ref(), id)
        } else {
            file.len()
        };
        let len = len.map_err(Error::io("read", &path))?;
        inspector.segment(file, id, len, is_newest, recovered)?;
    }
    Ok(InspectReport {
        recovery,
        ..inspector.report
    })
}

/// Like [`walk`], for the durable part of one segment of an open log. Bypasses the page cache.
pub fn walk_segment(
    fs: &dyn Fs,
    dir: &Path,
    segment: &SegmentInfo,
    visit: &mut dyn FnMut(Item),
) -> Result<(), Error> {
    let path = segment_path(dir, segment.id);
    let file = fs.open_uncached(&path).map_err(Error::io("open", &path))?;
    let report = InspectReport::default();
    Inspector { dir, visit, report }.segment(file, segment.id, segment.bytes, !segment.sealed, None)
}

struct Inspector<'a> {
    dir: &'a Path,
    visit: &'a mut dyn FnMut(Item),
    report: InspectReport,
}

impl Inspector<'_> {
    fn report_corruption(&mut self, segment: SegmentId, offset: u64, reason: DecodeError) {
        self.report.corruptions += 1;
        (self.visit)(Item::Corruption {
            segment,
            offset,
            reason,
        });
    }

    /// Reports corrupt bytes, and returns other errors.
    fn read_failed(&mut self, segment: SegmentId, offset: u64, error: FrameError) -> Result<(), Error> {
        match error {
            FrameError::Corrupt(reason) => {
                self.report_corruption(segment, offset, reason);
                Ok(())
            }
            io => Err(io.at(self.dir, segment, offset)),
        }
    }

    fn read(&self, file: &dyn File, id: SegmentId, at: u64, len: u64) -> Result<Vec<u8>, Error> {
        let mut bytes = vec![0; len as usize];
        file.read_exact_at(&mut bytes, at)
            .map_err(Error::io("read", &segment_path(self.dir, id)))?;
        Ok(bytes)
    }

    /// Inspects `len` bytes of a segment. `recovered` is the result of recovery if it is the newest one.
    fn segment(
        &mut self,
        file: Arc<dyn File>,
        id: SegmentId,
        len: u64,
        is_newest: bool,
        recovered: Option<&RecoveryReport>,
    ) -> Result<(), Error> {
        let path = segment_path(self.dir, id);
        self.report.segments += 1;
        self.report.bytes += len;
        let case = recovered.map(|recovered| recovered.case);
        if let Some(case @ (RecoveryCase::NewSegmentEmpty | RecoveryCase::NewSegmentTorn)) = case {
            (self.visit)(Item::Torn {
                segment: id,
                offset: 0,
                bytes: len,
                case,
            });
            return Ok(());
        }
        let bytes = self.read(file.as_ref(), id, 0, len.min(SEGMENT_HEADER_LEN))?;
        let header = match SegmentHeader::decode(&bytes, id) {
            Ok(header) => header,
            Err(reason) => {
                if let Ok(found) = SegmentHeader::decode_version(&bytes)
                    && !SegmentHeader::is_supported(found)
                {
                    return Err(Error::UnknownVersion {
                        path,
                        found,
                        supported: VERSION,
                    });
                }
                self.report_corruption(id, 0, reason);
                return Ok(());
            }
        };
        (self.visit)(Item::Segment {
            segment: id,
            bytes: len,
            previous: header.previous,
        });

        let truncated = recovered.and_then(|recovered| recovered.truncated);
        let is_active = recovered.is_some() && case != Some(RecoveryCase::SealedWithoutSuccessor);
        let summary = if is_active {
            None
        } else {
            self.summary(file.as_ref(), id, header.salt, len, is_newest)?
        };
        let end = summary
            .as_ref()
            .map_or(truncated.map_or(len, |tail| tail.offset), |summary| {
                summary.offset
            });
        let mut content = SegmentContent::new(header);
        let complete = self.groups(file.clone(), id, end, &mut content)?;
        if let Some(summary) = summary {
            self.footer(file.as_ref(), id, &summary, &content, complete)?;
        }
        if let (Some(tail), Some(case)) = (truncated, case) {
            (self.visit)(Item::Torn {
                segment: id,
                offset: tail.offset,
                bytes: tail.bytes,
                case,
            });
        }
        Ok(())
    }

    /// Reads the footer summary of a segment; `None` if it is corrupt, or if the newest segment is not
    /// sealed.
    fn summary(
        &mut self,
        file: &dyn File,
        id: SegmentId,
        salt: u32,
        len: u64,
        is_newest: bool,
    ) -> Result<Option<FooterSummary>, Error> {
        let at = len.saturating_sub(SUMMARY_LEN);
        let bytes = self.read(file, id, at, len - at)?;
        match FooterSummary::decode(&bytes, id, salt, len) {
            Ok(summary) => Ok(Some(summary)),
            Err(_) if is_newest => Ok(None),
            Err(reason) => {
                self.report_corruption(id, at, reason);
                Ok(None)
            }
        }
    }

    fn footer(
        &mut self,
        file: &dyn File,
        id: SegmentId,
        summary: &FooterSummary,
        content: &SegmentContent,
        complete: bool,
    ) -> Result<(), Error> {
        let offset = summary.offset;
        let bytes = self.read(file, id, offset, summary.footer_len())?;
        let leader_starts = bytes.get(summary.table_len() as usize..).unwrap_or_default();
        if let Err(reason) = summary
            .decode_table(&bytes)
            .map(drop)
            .and(summary.decode_leader_starts(leader_starts).map(drop))
        {
            self.report_corruption(id, offset, reason);
        } else if complete && bytes != content.footer(offset).encode(content.salt) {
            self.report_corruption(id, offset, DecodeError::FooterMismatch);
        } else {
            let bytes = bytes.len() as u64;
            let entries = summary.count;
            (self.visit)(Item::Footer {
                segment: id,
                offset,
                bytes,
                entries,
            });
        }
        Ok(())
    }

    /// Inspects the groups up to `end`. Returns false if `content` lacks a frame, because it is corrupt.
    fn groups(
        &mut self,
        file: Arc<dyn File>,
        id: SegmentId,
        end: u64,
        content: &mut SegmentContent,
    ) -> Result<bool, Error> {
        let mut reader = FrameReader::new(file, id, end);
        let mut at = first_group_offset(content.has_mark);
        let mut complete = true;
        while at < end {
            let group = match reader.group_header(content.salt, at) {
                Ok(group) if group.end() <= end => group,
                Ok(group) => {
                    self.report_corruption(
                        id,
                        at,
                        DecodeError::TooShort {
                            needed: group.len,
                            got: end - at,
                        },
                    );
                    return Ok(false);
                }
                Err(e) => {
                    self.read_failed(id, at, e)?;
                    return Ok(false);
                }
            };
            self.report.groups += 1;
            at = group.end();
            (self.visit)(Item::Group(group.clone()));
            complete &= self.frames(&mut reader, id, &group, content)?;
        }
        Ok(complete)
    }

    fn frames(
        &mut self,
        reader: &mut FrameReader,
        id: SegmentId,
        group: &GroupHeader,
        content: &mut SegmentContent,
    ) -> Result<bool, Error> {
        let mut at = group.offset + GROUP_HEADER_LEN;
        for _ in 0..group.frames {
            let frame = match reader.frame(at) {
                Ok(frame) => frame,
                Err(e) => {
                    self.read_failed(id, at, e)?;
                    return Ok(false);
                }
            };
            self.report.frames += 1;
            (self.visit)(Item::Frame {
                segment: id,
                offset: at,
                header: frame.header.clone(),
                request: frame.command.request.clone(),
            });
            if let Err(reason) = content.apply(&frame.header, frame.record_count(), at) {
                self.report_corruption(id, at, reason);
                return Ok(false);
            }
            self.records(reader, id, &frame)?;
            at = frame.end();
        }
        if let Err(e) = reader.group_trailer(group, at) {
            self.read_failed(id, at, e)?;
            return Ok(false);
        }
        Ok(true)
    }

    fn records(&mut self, reader: &mut FrameReader, id: SegmentId, frame: &Frame) -> Result<(), Error> {
        for layout in &frame.command.records {
            let offset = frame.body_offset() + layout.offset;
            let bytes = match reader.bytes(offset, layout.header.record_len()) {
                Ok(bytes) => bytes,
                Err(e) => {
                    self.read_failed(id, offset, e)?;
                    continue;
                }
            };
            match decode_record(bytes) {
                Ok(record) if record.log_index != frame.header.log_id.index => {
                    let reason = DecodeError::Mismatch {
                        field: "log index",
                        expected: frame.header.log_id.index,
                        got: record.log_index,
                    };
                    self.report_corruption(id, offset, reason);
                }
                Ok(record) => {
                    self.report.records += 1;
                    (self.visit)(Item::Record {
                        value_ref: record.value_ref(id, offset),
                        log_id: frame.header.log_id,
                        record,
                    });
                }
                Err(Error::Malformed(reason)) => self.report_corruption(id, offset, reason),
                Err(other) => return Err(other),
            }
        }
        Ok(())
    }
}
