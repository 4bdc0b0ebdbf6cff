//! The log writer, which does group commit and rotates segments.

use std::io::{self, IoSlice};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::entry::Entry;
use crate::error::Error;
use crate::format::{
    COMPRESSED_BIT, DurableMark, FrameHeader, SEGMENT_HEADER_LEN, SegmentHeader, first_group_offset,
    segment_path,
};
use crate::fs::{File, Preallocation, is_out_of_space};
use crate::ids::{SegmentId, Seq};
use crate::log::entry_cache::FrameRef;
use crate::log::log_inner::{LogInner, Wakeup};
use crate::log::log_state::Poison;
use crate::log::segment_content::SegmentContent;
use crate::log::segment_files::{Action, OffsetTable, create_segment};
use crate::options::Options;
use crate::write::extra_syncs::ExtraSyncs;
use crate::write::group_builder::{EncodedGroup, GroupBuilder, PushedFrame};
use crate::write::mark_writer::MarkWriter;
use crate::write::preparation::{self, Preparation};
use crate::write::segment_version;
use crate::write::space_wait::SpaceWait;
use crate::write::write_queue::{LogWrite, Submission, run_callbacks};

/// Makes the writes submitted to a [`crate::Log`] durable, one group per sync. Each log has exactly one
/// writer.
///
/// Dropping it closes the log and fails the queued submissions.
#[derive(Debug)]
pub struct Writer {
    shared: Arc<LogInner>,
    /// File of the active segment.
    file: Arc<dyn File>,
    segment: SegmentId,
    salt: u32,
    /// End of the last durable group, in bytes from the segment start.
    end: u64,
    preallocation: Preallocation,
    preparation: Preparation,
    /// Whether this writer has set [`COMPRESSED_BIT`] in the active segment.
    has_compressed_bit: bool,
    /// Whether the active segment has a durable mark.
    has_mark: bool,
    marks: MarkWriter,
    /// A group that could not be written for lack of space.
    postponed: Option<Vec<Submission>>,
    space_wait: SpaceWait,
    extra_syncs: ExtraSyncs,
}

/// How long the writer waits before it retries a group on a full disk.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(200);

/// Why a group is not durable.
enum GroupError {
    /// There is no space. The durable part of the segment is intact, so the same group can be written again.
    NoSpace(Poison),
    /// It is unknown what the disk contains. Retrying a failed sync would prove nothing, because the kernel
    /// may already have marked the unwritten pages as clean. (I7)
    Fatal(Poison),
}

/// A frame of the group being written.
struct WrittenFrame {
    seq: Seq,
    header: FrameHeader,
    /// Number of value records.
    record_count: u32,
    offset: u64,
}

impl Writer {
    pub(crate) fn new(shared: Arc<LogInner>, file: Arc<dyn File>) -> Writer {
        let (segment, salt, has_mark, end) = {
            let state = shared.state();
            let active = &state.active;
            (active.segment, active.salt, active.has_mark, state.active_bytes)
        };
        let mut marks = MarkWriter::new(shared.options.idle_wait);
        if has_mark {
            // Recovery may have kept groups beyond the mark, and Raft may acknowledge them without a write.
            marks.record_write();
        }
        Writer {
            shared,
            file,
            segment,
            salt,
            end,
            preallocation: Preallocation::default(),
            preparation: Preparation::default(),
            has_compressed_bit: false,
            has_mark,
            marks,
            postponed: None,
            space_wait: SpaceWait::default(),
            extra_syncs: ExtraSyncs::default(),
        }
    }

    /// Sets a callback that receives the error when the writer starts waiting for disk space, and `None` when
    /// it can write again.
    pub fn on_disk_full(&mut self, callback: impl FnMut(Option<&str>) + Send + 'static) {
        self.space_wait.on_disk_full = Some(Box::new(callback));
    }

    /// Sets a callback that runs after each sync that makes no group durable, such as those of a new segment.
    pub fn on_extra_sync(&mut self, callback: impl Fn() + Send + 'static) {
        self.extra_syncs.callback = Some(Box::new(callback));
    }

    /// Writes one group: takes the queued submissions (up to `group_bytes`), writes and syncs them once, then
    /// runs the callbacks.
    ///
    /// Returns the latest submission that is now durable. Returns `None` if nothing needs a sync, or if the
    /// disk is full, in which case the next call retries the same group.
    ///
    /// Errors: `Poisoned` if this or an earlier write or sync failed; all queued callbacks have then been
    /// called. Blocking: waits for the disk, but never for a submission.
    pub fn step(&mut self) -> Result<Option<Seq>, Error> {
        self.write_next_group(false)
    }

    /// Like `step`, but also writes the durable mark, and a group that needs no sync. [`Writer::run`] does
    /// this when the log is idle: see [`Options::idle_wait`].
    pub fn flush(&mut self) -> Result<Option<Seq>, Error> {
        self.write_next_group(true)
    }

    /// Options of the log.
    pub fn options(&self) -> &Options {
        &self.shared.options
    }

    /// As `step`, or with `force` as `flush`.
    fn write_next_group(&mut self, force: bool) -> Result<Option<Seq>, Error> {
        let force = force || self.marks.is_overdue();
        let mut group = {
            let mut state = self.shared.state();
            if let Some(poison) = &state.poison {
                return Err(poison.error());
            }
            let postponed = self.postponed.take();
            postponed.unwrap_or_else(|| state.queue.take_group(self.shared.options.group_bytes, force))
        };
        let Some(last) = group.last() else {
            if force && let Err(poison) = self.sync_mark() {
                return Err(self.shared.poison(poison, group));
            }
            return Ok(None);
        };
        let seq = last.seq;
        match self.write_group(&mut group, force) {
            Ok(()) => self.space_wait.end(&self.shared),
            Err(GroupError::NoSpace(mut poison)) => {
                if !self.space_wait.must_wait(&self.shared, &group, &mut poison) {
                    return Err(self.shared.poison(poison, group));
                }
                // The wait may be long, and the mark needs no space.
                if let Err(poison) = self.sync_mark() {
                    return Err(self.shared.poison(poison, group));
                }
                self.postponed = Some(group);
                return Ok(None);
            }
            Err(GroupError::Fatal(poison)) => return Err(self.shared.poison(poison, group)),
        }
        self.shared.set_durable_seq(seq);
        run_callbacks(&mut group, || Ok(()));
        Ok(Some(seq))
    }

    /// Writes groups until the log is closed and the queue is empty. Unlike `step`, it waits for a group to
    /// fill: see [`crate::Options::group_wait`].
    ///
    /// Calls `on_durable` after the callbacks of each group, with the time from the start of the write to the
    /// last callback.
    /// Errors: as `step`; `Io`. Blocking: until the log is closed.
    pub fn run(mut self, mut on_durable: impl FnMut(Seq, Duration)) -> Result<(), Error> {
        loop {
            let wakeup = match self.postponed {
                None => self.shared.wait_for_group(self.marks.unmarked_since()),
                // Dropping the writer fails the postponed group with `Closed`.
                Some(_) if self.shared.state().closed => return Ok(()),
                Some(_) => {
                    std::thread::sleep(NO_SPACE_PAUSE);
                    Wakeup::Group
                }
            };
            let started = Instant::now();
            match self.write_next_group(wakeup != Wakeup::Group)? {
                Some(seq) => on_durable(seq, started.elapsed()),
                None if wakeup == Wakeup::Closed && self.postponed.is_none() => return self.finish(),
                None => {}
            }
        }
    }

    /// Removes the prepared zeros after the last group of a closed log.
    fn finish(self) -> Result<(), Error> {
        let path = segment_path(&self.shared.files.dir, self.segment);
        preparation::undo(self.file.as_ref(), self.end).map_err(Error::io("truncate", &path))
    }

    /// Writes and syncs `group`, and updates the log's state. `force` also writes a mark that is not due.
    fn write_group(&mut self, group: &mut [Submission], force: bool) -> Result<(), GroupError> {
        self.choose_segment(group)?;
        let mut builder = GroupBuilder::new(self.segment, self.salt, self.end);
        let frames = encode_group(group, &mut builder);
        if builder.is_empty() {
            // Only barriers: everything before them is already durable.
            return Ok(());
        }
        let EncodedGroup { slices, end } = builder.finish();
        let entries = frames.iter().filter(|frame| frame.header.kind.is_entry()).count();
        self.preparation.record_group(entries as u64, end - self.end);
        self.write_slices(slices, end)
            .map_err(|e| self.write_error(Action::Write("write"), &e))?;
        if !self.has_compressed_bit && entries_of(group).any(Entry::has_compressed_values) {
            // Only older releases need the bit, so it can share the sync of the group.
            segment_version::set_bit(self.file.as_ref(), COMPRESSED_BIT)
                .map_err(|e| self.write_error(Action::Write("write format version of"), &e))?;
            self.has_compressed_bit = true;
        }
        if self.marks.record_group(Instant::now()) || force {
            self.write_mark().map_err(GroupError::Fatal)?;
        }
        // Crash here: the group is torn or missing; recovery truncates it. No client has received a
        // response. (I2)
        planted!("ack-before-fsync" => run_callbacks(group, || Ok(())));
        self.file
            .sync_data()
            .map_err(|e| self.write_error(Action::Sync("sync"), &e))?;
        // Crash here: the group is durable but not acknowledged; recovery keeps it.
        self.end = end;
        if self.has_mark && group.iter().any(|submission| submission.write.needs_sync()) {
            self.marks.record_write();
        }
        self.publish(&frames, end);
        Ok(())
    }

    /// Starts a new segment if `group` needs one, and gives it a durable mark if that is allowed.
    fn choose_segment(&mut self, group: &[Submission]) -> Result<(), GroupError> {
        let needs_mark = self.shared.are_marks_allowed();
        // The mark has a fixed place, which only an empty segment still has free.
        let blocks_mark = needs_mark && !self.has_mark && self.end > SEGMENT_HEADER_LEN;
        let is_due = |each: &Submission| matches!(each.write, LogWrite::Rotate(bytes) if self.end >= bytes);
        if blocks_mark || self.end >= self.shared.segment_bytes() || group.iter().any(is_due) {
            self.rotate()?;
        }
        if needs_mark && !self.has_mark {
            segment_version::add_mark(self.file.as_ref())
                .map_err(|e| self.write_error(Action::Write("write format version of"), &e))?;
            // Crash here: the segment has no groups, in either version.
            self.file
                .sync_data()
                .map_err(|e| self.write_error(Action::Sync("sync format version of"), &e))?;
            self.extra_syncs.report();
            self.has_mark = true;
            self.end = first_group_offset(true);
            let mut state = self.shared.state();
            state.active.has_mark = true;
            state.active_bytes = self.end;
        }
        Ok(())
    }

    /// Writes the durable mark without a sync, unless it already covers every write. Returns whether it did.
    fn write_mark(&mut self) -> Result<bool, Poison> {
        let mark = DurableMark {
            segment: self.segment,
            durable_len: self.end,
        };
        self.marks
            .write(self.file.as_ref(), &mark, self.salt)
            .map_err(|e| self.poison_in(self.segment, "write durable mark of", &e))
    }

    /// Writes the durable mark with a sync of its own.
    fn sync_mark(&mut self) -> Result<(), Poison> {
        if self.write_mark()? {
            self.file
                .sync_data()
                .map_err(|e| self.poison_in(self.segment, "sync", &e))?;
            self.extra_syncs.report();
        }
        Ok(())
    }

    /// Writes an encoded group that ends at `end`, and prepares blocks for the next groups.
    fn write_slices(&mut self, mut slices: Vec<IoSlice<'_>>, end: u64) -> io::Result<()> {
        let options = &self.shared.options;
        let file = self.file.as_ref();
        self.preallocation
            .extend_to(file, end, self.shared.segment_bytes());
        // Readahead can load prepared blocks into the page cache. It could race with a direct write, and
        // leave stale zeros there.
        if end - self.end >= options.uncached_group_bytes && !self.preparation.covers(self.end) {
            file.write_all_uncached_at(&slices, self.end)?;
        } else {
            slices.push(self.preparation.padding(end));
            file.write_all_vectored_at(&slices, self.end)?;
        }
        self.preparation.extend(&self.shared, file, end)
    }

    /// Adds the durable frames to the log's state.
    fn publish(&self, frames: &[WrittenFrame], end: u64) {
        let mut state = self.shared.state();
        for frame in frames {
            let WrittenFrame {
                seq,
                header,
                record_count,
                offset,
            } = frame;
            let applied = state.active.apply(header, *record_count, *offset);
            assert!(
                applied.is_ok(),
                "{:?} at {offset} of {}: {applied:?}",
                header,
                self.segment
            );
            if header.kind.is_entry() {
                let frame = FrameRef {
                    segment: self.segment,
                    offset: *offset,
                };
                state.set_durable(header.log_id, *seq, frame);
            }
        }
        state.active_bytes = end;
        state.cache.evict(self.shared.options.cache_bytes);
    }

    /// Seals the active segment and creates the next one.
    fn rotate(&mut self) -> Result<(), GroupError> {
        let (footer, hard_state) = {
            let state = self.shared.state();
            (state.active.footer(self.end), state.active.hard_state.clone())
        };
        let bytes = footer.encode(self.salt);
        self.file
            .write_all_at(&bytes, self.end)
            .map_err(|e| self.write_error(Action::Write("write footer of"), &e))?;
        let sealed_len = self.end + bytes.len() as u64;
        if self.preparation.covers(sealed_len) && !planted!("seal-keeps-zeros") {
            // Readers find the footer at the end of the file.
            self.file
                .set_len(sealed_len)
                .map_err(|e| self.write_error(Action::Write("truncate"), &e))?;
        }
        self.file
            .sync_data()
            .map_err(|e| self.write_error(Action::Sync("sync footer of"), &e))?;
        self.extra_syncs.report();
        self.file.release_preallocated();
        // Crash here: the segment is sealed and has no successor; recovery creates it.
        let next = SegmentId::new(self.segment.get() + 1);
        let header = SegmentHeader {
            segment: next,
            previous: Some(self.segment),
            hard_state,
            salt: self.shared.files.fs.random(),
            has_mark: false,
        };
        let files = &self.shared.files;
        let file = create_segment(files.fs.as_ref(), &files.dir, &header, || {
            self.extra_syncs.report()
        })
        .map_err(|(action, e)| self.write_error_in(next, action, &e))?;
        let table = OffsetTable {
            first: footer.summary.first,
            offsets: footer.offsets,
            start: first_group_offset(self.has_mark),
            end: self.end,
            salt: self.salt,
        };
        files.cache_offset_table(self.segment, Arc::new(table));
        let mut state = self.shared.state();
        let sealed = state.active.info(sealed_len, true);
        state.sealed.insert(self.segment, sealed);
        self.salt = header.salt;
        state.active = SegmentContent::new(header);
        state.active_bytes = SEGMENT_HEADER_LEN;
        drop(state);
        self.file = file;
        self.preallocation = Preallocation::default();
        self.preparation = Preparation::default();
        self.has_compressed_bit = false;
        self.has_mark = false;
        self.marks.record_footer();
        self.segment = next;
        self.end = SEGMENT_HEADER_LEN;
        Ok(())
    }

    fn write_error(&self, action: Action, error: &io::Error) -> GroupError {
        self.write_error_in(self.segment, action, error)
    }

    fn write_error_in(&self, segment: SegmentId, action: Action, error: &io::Error) -> GroupError {
        let poison = self.poison_in(segment, action.verb(), error);
        if is_out_of_space(error) && matches!(action, Action::Write(_)) {
            GroupError::NoSpace(poison)
        } else {
            GroupError::Fatal(poison)
        }
    }

    fn poison_in(&self, segment: SegmentId, verb: &str, error: &io::Error) -> Poison {
        let path = segment_path(&self.shared.files.dir, segment);
        Poison {
            kind: error.kind(),
            reason: format!("cannot {verb} {}: {error}", path.display()),
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        run_callbacks(self.postponed.as_deref_mut().unwrap_or_default(), || {
            Err(Error::Closed)
        });
        self.shared.abort();
    }
}

fn entries_of(group: &[Submission]) -> impl Iterator<Item = &Entry> + Clone {
    group.iter().flat_map(|submission| match &submission.write {
        LogWrite::Entries(entries) => &entries[..],
        _ => &[],
    })
}

fn encode_group(group: &[Submission], builder: &mut GroupBuilder) -> Vec<WrittenFrame> {
    let entries = entries_of(group);
    builder.reserve(entries.clone());
    let mut frames = Vec::with_capacity(entries.count() + group.len());
    for Submission { seq, write, .. } in group {
        let mut add = |PushedFrame { header, offset }, record_count| {
            frames.push(WrittenFrame {
                seq: *seq,
                header,
                record_count,
                offset,
            });
        };
        if let LogWrite::Entries(entries) = write {
            for entry in entries {
                add(builder.push_entry(entry), entry.record_count());
            }
        } else if let Some(header) = write.control_frame() {
            let offset = builder.push_control(&header);
            add(PushedFrame { header, offset }, 0);
        }
    }
    frames
}
