//! The log's public handle, which submits writes and reports the log's state. Its read methods are in
//! `read/`.

pub(crate) mod entry_cache;
pub(crate) mod hard_state;
pub(crate) mod log_id_list;
pub(crate) mod log_inner;
pub(crate) mod log_state;
pub(crate) mod segment_content;
pub(crate) mod segment_files;
pub(crate) mod segment_ranges;

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use crate::entry::command::Command;
use crate::entry::{Entry, Payload};
use crate::error::{DecodeError, Error};
use crate::format::{APPEND_LEN_MAX, BODY_LEN_MAX, FRAME_HEADER_LEN, INDEX_MAX, segment_path};
use crate::fs::{FileCache, Fs};
use crate::ids::{LogId, SegmentId, Seq, Vote};
use crate::log::log_inner::LogInner;
use crate::log::segment_content::SegmentInfo;
use crate::log::segment_files::SegmentFiles;
use crate::options::Options;
use crate::recover::{self, RecoveryReport};
use crate::write::write_queue::SyncCallback;
use crate::write::writer::Writer;

/// A handle to the segmented Raft log. Clones share one log, which closes when the last of them is dropped.
///
/// Submitting a write only queues it, so it takes a mutex briefly and never waits for the disk. Writes reach
/// the disk in submission order (I1). The queue is unbounded: the caller's admission control must limit the
/// memory held by writes that are not yet durable.
#[derive(Clone, Debug)]
pub struct Log {
    pub(crate) shared: Arc<LogInner>,
    _close_on_drop: Arc<CloseOnDrop>,
}

/// Closes the log with its last handle, so that [`Writer::run`] returns.
#[derive(Debug)]
struct CloseOnDrop(Arc<LogInner>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Log {
    /// Opens the log in `dir`, creating it if necessary, and recovers from any earlier crash.
    ///
    /// Errors: `RecoveryFailed`, `UnknownVersion`, `MissingSegment` and `UnexpectedFile`, as listed in
    /// [`crate::recover`]; `OptionRange`; `Io`. Blocking: reads the headers and footers of sealed segments,
    /// and scans the active segment, skipping most values.
    pub fn open(
        fs: Arc<dyn Fs>,
        dir: &Path,
        options: Options,
    ) -> Result<(Log, Writer, RecoveryReport), Error> {
        options.validate()?;
        let recovered = recover::open(fs.as_ref(), dir)?;
        let files = SegmentFiles::new(fs, dir.to_path_buf(), options.open_files, options.table_bytes);
        let shared = Arc::new(LogInner::new(recovered.state, files, options));
        let writer = Writer::new(shared.clone(), recovered.file);
        let log = Log {
            shared: shared.clone(),
            _close_on_drop: Arc::new(CloseOnDrop(shared)),
        };
        Ok((log, writer, recovered.report))
    }

    /// Appends entries. They are readable when this returns, and durable when `callback` is called.
    ///
    /// An empty append acts as a barrier: `callback` is called once every earlier submission is durable.
    ///
    /// Errors: `NotConsecutive` unless the entries continue the log without a gap (an empty log may start
    /// anywhere above its purge point); `TooLarge`; `Malformed` for an index above 2^64 - 2; `Poisoned`;
    /// `Closed`. On an error, `callback` is dropped without being called. Panics if a command is not sealed.
    pub fn append(&self, entries: Vec<Entry>, callback: SyncCallback) -> Result<Seq, Error> {
        for entry in &entries {
            if let Payload::Command(command) = &entry.payload {
                assert!(matches!(command, Command::Sealed(_)), "cannot append a {command}");
            }
        }
        check_sizes(&entries)?;
        self.shared.submit(|state| state.append(entries, callback))
    }

    /// Saves a vote. It is durable when `callback` is called.
    pub fn save_vote(&self, vote: Vote, callback: SyncCallback) -> Result<Seq, Error> {
        self.shared.submit(|state| state.save_vote(vote, callback))
    }

    /// Saves the committed log id. It rides along with the next group instead of requesting a sync, so a
    /// crash may lose it.
    pub fn save_committed(&self, committed: Option<LogId>) -> Result<Seq, Error> {
        committed.map_or(Ok(()), check_index)?;
        self.shared.submit(|state| state.save_committed(committed))
    }

    /// Truncates the log after the entry at `index`; `None` removes all entries. Purged entries are not
    /// affected.
    pub fn truncate_after(&self, index: Option<u64>, callback: SyncCallback) -> Result<Seq, Error> {
        self.shared.submit(|state| state.truncate_after(index, callback))
    }

    /// Purges the entries up to `upto` from the Raft log. Their values stay readable until the segment is
    /// removed (I4).
    ///
    /// `upto` may lie beyond the last entry, in which case the log becomes empty and continues after `upto`.
    pub fn purge(&self, upto: LogId, callback: SyncCallback) -> Result<Seq, Error> {
        check_index(upto)?;
        self.shared.submit(|state| state.purge(upto, callback))
    }

    /// Seals the active segment and starts a new one, if the active one has at least `bytes_min` bytes.
    pub fn rotate(&self, bytes_min: u64, callback: SyncCallback) -> Result<Seq, Error> {
        self.shared.submit(|state| state.rotate(bytes_min, callback))
    }

    /// Seals segments at `bytes` from now on, or at [`Options::segment_bytes`] if that is less. Replaces the
    /// previous limit.
    pub fn limit_segment_bytes(&self, bytes: u64) {
        self.shared.limit_segment_bytes(bytes);
    }

    /// Returns the length at which segments are sealed, in bytes.
    pub fn segment_bytes_max(&self) -> u64 {
        self.shared.segment_bytes()
    }

    /// Gives the log a [durable mark](crate::format) from now on, in a new segment unless the active one is
    /// empty. This is opt-in because Nezha 0.5 cannot open such a segment.
    pub fn allow_durable_marks(&self) {
        if self.shared.allow_marks() {
            // An idle log must switch too. A log that is closed or poisoned has nothing left to mark.
            let _ = self.append(Vec::new(), Box::new(|_| {}));
        }
    }

    /// Deletes sealed segments, oldest first. Skips segments that do not exist.
    ///
    /// The caller must guarantee that no durable index refers to them, and that no reader still holds a
    /// [`crate::ValueRef`] into them (I5).
    ///
    /// Errors: `NotPurged` for the first segment that Raft may still need; `Io`. That segment and all later
    /// ones are kept. Blocking: one unlink per segment and one directory sync.
    pub fn remove_segments(&self, ids: &[SegmentId]) -> Result<(), Error> {
        let ids: BTreeSet<&SegmentId> = ids.iter().collect();
        let mut last = None;
        let result = self
            .segments()
            .iter()
            .filter(|segment| segment.sealed)
            .try_for_each(|segment| {
                last = last.max(segment.last);
                if ids.contains(&segment.id) {
                    self.remove_segment(segment.id, last)
                } else {
                    Ok(())
                }
            });
        let dir = &self.shared.files.dir;
        self.shared
            .files
            .fs
            .sync_dir(dir)
            .map_err(Error::io("sync", dir))?;
        result
    }

    /// `last` is the highest index of an entry in the segment and the ones before it.
    fn remove_segment(&self, id: SegmentId, last: Option<u64>) -> Result<(), Error> {
        if !self.shared.state().remove_sealed(id, last)? {
            return Ok(());
        }
        self.shared.files.evict(id);
        let path = segment_path(&self.shared.files.dir, id);
        let removed = self.shared.files.fs.remove(&path);
        removed.map_err(Error::io("remove", &path))
    }

    /// Closes the log: further submissions fail. [`Writer::run`] returns once the queued ones are written.
    pub fn close(&self) {
        self.shared.close();
    }

    /// Returns the id of the last entry, or the purge point if the log is empty.
    pub fn last_log_id(&self) -> Option<LogId> {
        self.shared.state().hard_state.last
    }

    /// Id of the last purged entry.
    pub fn purged(&self) -> Option<LogId> {
        self.shared.state().hard_state.purged
    }

    /// The latest vote.
    pub fn vote(&self) -> Option<Vote> {
        self.shared.state().hard_state.vote
    }

    /// Returns the most recently saved committed log id. Recovery caps it at the last durable entry (I3).
    pub fn committed(&self) -> Option<LogId> {
        self.shared.state().hard_state.committed
    }

    /// Returns the index of the first entry or, if the log is empty, the smallest index that is not purged.
    pub fn first_index(&self) -> u64 {
        self.shared.state().first_index()
    }

    /// Whether a write or sync failed, so that the log accepts no more writes (I7).
    pub fn is_poisoned(&self) -> bool {
        self.shared.state().poison.is_some()
    }

    /// Returns the write error if the writer is waiting for disk space, and `None` otherwise.
    pub fn disk_full(&self) -> Option<String> {
        self.shared.state().disk_full.clone()
    }

    /// Returns the sequence number of the latest durable submission.
    pub fn durable_seq(&self) -> Seq {
        self.shared.durable_seq()
    }

    /// Id of the last durable entry, or the durable purge point if that is higher.
    pub fn durable_log_id(&self) -> Option<LogId> {
        self.shared.state().durable_log_id()
    }

    /// Returns the submission that must be durable for all entries in `range` to be durable. Returns 0 if
    /// none of them is in the entry cache, because only durable entries are evicted.
    pub fn seq_of(&self, range: Range<u64>) -> Result<Seq, Error> {
        let state = self.shared.state();
        let cached = state
            .cache
            .iter_from(range.start)
            .take_while(|cached| cached.entry.log_id.index < range.end);
        Ok(cached.map(|cached| cached.seq).max().unwrap_or(0))
    }

    /// Ids of the entries in `range` that exist.
    pub fn log_ids(&self, range: Range<u64>) -> Vec<LogId> {
        let state = self.shared.state();
        let (start, end) = (
            range.start.max(state.first_index()),
            range.end.min(state.end_index()),
        );
        (start..end).filter_map(|index| state.log_id(index)).collect()
    }

    /// Returns the ids of the first entry, each later leader's first entry, and the last entry, all from
    /// memory.
    pub fn leader_starts(&self) -> Vec<LogId> {
        let state = self.shared.state();
        let range = state.first_index()..state.end_index();
        let last = state.hard_state.last.filter(|last| range.contains(&last.index));
        let mut ids = state.log_ids.leader_starts_in(range);
        ids.extend(last.filter(|last| ids.last() != Some(last)));
        ids
    }

    /// All segments, oldest first.
    pub fn segments(&self) -> Vec<SegmentInfo> {
        self.shared.state().segments()
    }

    /// Returns the sealed segments that a purge up to the entry at `index` makes removable, oldest first.
    pub fn segments_up_to(&self, index: u64) -> Vec<SegmentInfo> {
        let segments = self.segments().into_iter();
        let is_removable = |segment: &SegmentInfo| segment.sealed && segment.last <= Some(index);
        segments.take_while(is_removable).collect()
    }

    /// Id of the segment that receives the next entries.
    pub fn active_segment(&self) -> SegmentId {
        self.shared.state().active.segment
    }

    /// Returns the cache of open segment files, which a store shares with its value segments.
    pub fn file_cache(&self) -> &FileCache {
        &self.shared.files.file_cache
    }

    /// One segment; `None` if it does not exist.
    pub fn segment(&self, id: SegmentId) -> Option<SegmentInfo> {
        self.shared.state().segment(id)
    }

    /// Returns the entry cache's memory use in bytes, including entries that are not yet durable (I12).
    pub fn cached_bytes(&self) -> u64 {
        self.shared.state().cache.bytes()
    }

    /// Shrinks the entry cache to the most recent entries and those that its readers still need, given the
    /// index that each will read next. This holds until the next call, and never beyond
    /// [`Options::cache_bytes`].
    pub fn trim_cache(&self, next_indexes: &[u64]) {
        let mut state = self.shared.state();
        state.cache.set_needed(next_indexes);
        state.cache.evict(self.shared.options.cache_bytes);
    }

    /// Estimates the size of the durable log after the entry at `index`, in bytes, by assuming that all
    /// entries in a segment are equally large.
    pub fn bytes_since(&self, index: u64) -> u64 {
        self.bytes_since_capped(index, u64::MAX)
    }

    /// Like [`Log::bytes_since`], but stops counting at `bytes_max`, which bounds its cost on a long log.
    pub fn bytes_since_capped(&self, index: u64, bytes_max: u64) -> u64 {
        let state = self.shared.state();
        let active = state.active.info(state.active_bytes, false);
        let parts = state.durable.split(index.saturating_add(1)..u64::MAX);
        let mut bytes = 0;
        for part in parts {
            let segment = state.sealed.get(&part.segment).unwrap_or(&active);
            let entries = segment
                .first
                .zip(segment.last)
                .map_or(1, |(first, last)| last - first + 1);
            bytes += (u128::from(segment.bytes) * u128::from(part.last - part.first + 1)
                / u128::from(entries.max(1))) as u64;
            if bytes >= bytes_max {
                return bytes_max;
            }
        }
        bytes
    }
}

fn check_sizes(entries: &[Entry]) -> Result<(), Error> {
    let mut total: u64 = 0;
    for entry in entries {
        check_index(entry.log_id)?;
        let bytes = entry.encoded_len() - FRAME_HEADER_LEN;
        total = total.saturating_add(entry.encoded_len());
        if bytes > BODY_LEN_MAX {
            return Err(Error::TooLarge {
                what: "log entry",
                bytes,
                limit: BODY_LEN_MAX,
            });
        }
    }
    if total > APPEND_LEN_MAX {
        return Err(Error::TooLarge {
            what: "append",
            bytes: total,
            limit: APPEND_LEN_MAX,
        });
    }
    Ok(())
}

fn check_index(log_id: LogId) -> Result<(), Error> {
    if log_id.index <= INDEX_MAX {
        Ok(())
    } else {
        Err(DecodeError::InvalidField {
            field: "log index",
            value: log_id.index,
        }
        .into())
    }
}
