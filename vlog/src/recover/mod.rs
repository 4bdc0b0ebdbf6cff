//! Crash recovery: reopens the log from its files, or fails with the segment and offset of the corruption.
//!
//! The hard part is telling a write that a crash interrupted, which is safe to drop, from a corrupted write
//! that a client may have seen acknowledged. The order of writes makes this possible. A group or footer is
//! written only after the previous group was synced. A segment is created only after the previous footer was
//! synced, and its header and directory entry are synced before its first group. A crash therefore leaves at
//! most one unfinished write, in the newest segment. Recovery truncates nothing else, and truncates that
//! write only if it is visibly unfinished (I9): either the file ends within it, or one of its sectors was
//! lost and reads as zeros.
//!
//! The length of a [prepared](crate::format) segment says nothing about what was written, so such a file is
//! taken to *end* after its last nonzero byte, and recovery removes the zeros without reporting them. The
//! last byte of every group and footer has several bits set, so a bit flip cannot make it look unfinished.
//!
//! | Case | Found | Result |
//! |---|---|---|
//! | `NewLog` | no segment | creates segment 1 |
//! | `CleanEnd` | the newest segment ends with a complete, valid group or with its header | continues there |
//! | `NewSegmentEmpty` | the newest file is empty | writes its header |
//! | `NewSegmentTorn` | the newest file is not longer than a header, and has no valid one | writes its header |
//! | `SealedWithoutSuccessor` | the newest segment ends with the footer that matches its groups | creates the next segment |
//! | `FooterTorn` | after the last group, the start of a footer that is not valid | truncates |
//! | `ZeroTail` | after the last group of a segment that is not prepared, only zeros | truncates |
//! | `GroupHeaderTorn` | after the last group, a group header with a lost sector, and no valid group after it | truncates |
//! | `GroupTruncated` | the last group is longer than the rest of the file | truncates |
//! | `GroupTorn` | the last group is invalid, and a sector of it is lost | truncates |
//! | `TruncationAcrossSegments` | a truncation removes entries of earlier segments | noted |
//! | `CommittedCorrected` | the committed log id is above the last entry | set to the last entry (I3) |
//! | `PurgedSegmentsMissing` | a segment is missing, and all its entries are purged | noted |
//! | `LastGroupCorrupt` | the last group is invalid, but no sector of it is lost | error |
//! | `DurableDataCorrupt` | a corrupt group, frame or record, followed by a valid group, a footer or other bytes | error |
//! | `EndsBeforeMark` | the valid groups of the newest segment end before its durable mark | error |
//! | `SegmentHeaderCorrupt` | a corrupt header of a segment that is not the newest, or that is longer than a header | error |
//! | `FooterCorrupt` | a segment that is not the newest does not end with a valid footer | error |
//! | `Inconsistent` | valid bytes that contradict earlier ones | error |
//! | `MissingSegment` | a segment is missing, and not all its entries are purged | error |
//! | `UnknownVersion` | a segment has an unknown format version | error |
//! | `UnexpectedFile` | a file is not a segment | error |
//!
//! A crash is not the only cause of a short file or a zeroed sector: a disk that loses a synced block leaves
//! the same traces. The [durable mark](crate::format) tells them apart, because it lies in another block and
//! names only synced bytes. It trails the log by up to [`crate::Options::idle_wait`], so the caller must
//! still report [`RecoveryReport::truncated`] to the operator.
//!
//! A group is also known to have been durable if another one follows it. Recovery verifies every checksum in
//! the last group, and in the last group that contains entries.
//!
//! Data that can be read after a restart is not necessarily durable. After a kill or a failed sync, the end
//! of the log may exist only in the page cache, possibly in pages marked clean. Recovery therefore rewrites
//! the last group (or the header) in place, and syncs the file and the directory before it returns.

mod intact_log;
mod log_builder;
mod newest_segment;
pub(crate) mod recovery_case;
mod unfinished_write;

use std::path::Path;
use std::sync::Arc;

use crate::error::Error;
use crate::format::parse_segment_name;
use crate::fs::{File, Fs};
use crate::ids::{LogId, SegmentId, Vote};
use crate::log::log_state::LogState;
use crate::log::segment_content::SegmentInfo;
use crate::recover::recovery_case::RecoveryCase;
use log_builder::LogBuilder;
use newest_segment::NewestSegment;

pub use intact_log::{IntactLog, LaterKey};
pub use newest_segment::TruncatedTail;
pub(crate) use newest_segment::used_len;

/// What recovery found and did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// How the newest segment ended.
    pub case: RecoveryCase,
    /// Further cases that applied.
    pub notes: Vec<RecoveryCase>,
    /// The unfinished write that was removed.
    pub truncated: Option<TruncatedTail>,
    /// All segments, oldest first.
    pub segments: Vec<SegmentInfo>,
    /// Id of the last entry; the purge point if the log is empty.
    pub last: Option<LogId>,
    /// Id of the last purged entry.
    pub purged: Option<LogId>,
    /// The latest vote.
    pub vote: Option<Vote>,
    /// The committed log id, at most the last entry.
    pub committed: Option<LogId>,
}

pub(crate) struct RecoveredLog {
    pub(crate) state: LogState,
    /// The active segment, open for writing.
    pub(crate) file: Arc<dyn File>,
    pub(crate) report: RecoveryReport,
}

/// Opens the log in `dir`, or creates it.
pub(crate) fn open(fs: &dyn Fs, dir: &Path) -> Result<RecoveredLog, Error> {
    if !fs.exists(dir).map_err(Error::io("look for", dir))? {
        fs.create_dir_all(dir).map_err(Error::io("create", dir))?;
    }
    // Even if the directory exists: the process that created it may have crashed before this sync.
    if let Some(parent) = dir.parent().filter(|parent| !parent.as_os_str().is_empty()) {
        fs.sync_dir(parent).map_err(Error::io("sync", parent))?;
    }
    let ids = list_segments(fs, dir)?;
    let mut log = LogBuilder::new(dir);
    let newest = match ids.split_last() {
        None => newest_segment::create_first(fs, &log)?,
        Some((newest, sealed)) => {
            for &id in sealed {
                log.read_sealed(fs, id)?;
            }
            let newest = newest_segment::recover(fs, &mut log, *newest)?;
            fs.sync_dir(dir).map_err(Error::io("sync", dir))?;
            newest
        }
    };
    finish(log, newest)
}

/// Reports what `open` would do if the newest segment and its durable mark were cut back to `len_max` bytes,
/// without changing anything; `None` if there is no segment.
pub(crate) fn dry_run(fs: &dyn Fs, dir: &Path, len_max: u64) -> Result<Option<RecoveryReport>, Error> {
    let ids = list_segments(fs, dir)?;
    let mut log = LogBuilder::new(dir);
    let Some((newest, sealed)) = ids.split_last() else {
        return Ok(None);
    };
    for &id in sealed {
        log.read_sealed(fs, id)?;
    }
    let newest = newest_segment::dry_run(fs, &mut log, *newest, len_max)?;
    Ok(Some(finish(log, newest)?.report))
}

fn finish(log: LogBuilder, newest: NewestSegment) -> Result<RecoveredLog, Error> {
    let (state, notes) = log.finish(newest.content, newest.end)?;
    let report = RecoveryReport {
        case: newest.case,
        notes,
        truncated: newest.truncated,
        segments: state.segments(),
        last: state.hard_state.last,
        purged: state.hard_state.purged,
        vote: state.hard_state.vote,
        committed: state.hard_state.committed,
    };
    Ok(RecoveredLog {
        state,
        file: newest.file,
        report,
    })
}

/// Lists the segments of a directory, oldest first. Errors: `UnexpectedFile`.
pub(crate) fn list_segments(fs: &dyn Fs, dir: &Path) -> Result<Vec<SegmentId>, Error> {
    let names = fs.list(dir).map_err(Error::io("list", dir))?;
    let mut ids = Vec::new();
    for name in names {
        let unexpected = || Error::UnexpectedFile {
            path: dir.join(&name),
        };
        ids.push(parse_segment_name(name.as_os_str()).ok_or_else(unexpected)?);
    }
    ids.sort();
    Ok(ids)
}
