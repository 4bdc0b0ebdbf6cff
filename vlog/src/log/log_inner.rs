//! The state that the log's handles share with its writer, and how they wake the writer up.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Instant;

use crate::error::Error;
use crate::ids::Seq;
use crate::log::log_state::{LogState, Poison};
use crate::log::segment_files::SegmentFiles;
use crate::options::Options;
use crate::write::write_queue::{Submission, run_callbacks};

/// Why [`LogInner::wait_for_group`] returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wakeup {
    /// The next group is ready, or the log is poisoned.
    Group,
    /// The log is idle, and the durable mark is overdue or a write is queued that needs no sync.
    Idle,
    Closed,
}

const NOT_POISONED: &str = "no thread panics while it holds the log's state";

/// State shared by [`crate::Log`] and [`crate::Writer`].
#[derive(Debug)]
pub(crate) struct LogInner {
    /// A lock of std, not of parking_lot: if a thread panics while it changes the state, the others must stop
    /// as well.
    state: Mutex<LogState>,
    /// Notified when the writer may have to write a group, and when the log is closed.
    writer_wakeup: Condvar,
    durable_seq: AtomicU64,
    are_marks_allowed: AtomicBool,
    /// Length at which the writer seals a segment; at most [`Options::segment_bytes`].
    segment_bytes: AtomicU64,
    pub(crate) files: SegmentFiles,
    pub(crate) options: Options,
}

impl LogInner {
    pub(crate) fn new(state: LogState, files: SegmentFiles, options: Options) -> LogInner {
        LogInner {
            are_marks_allowed: AtomicBool::new(state.active.has_mark),
            state: Mutex::new(state),
            writer_wakeup: Condvar::new(),
            durable_seq: AtomicU64::new(0),
            segment_bytes: AtomicU64::new(options.segment_bytes),
            files,
            options,
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, LogState> {
        self.state.lock().expect(NOT_POISONED)
    }

    /// Submits a write, and wakes the writer if it has to do something.
    pub(crate) fn submit(
        &self,
        submission: impl FnOnce(&mut LogState) -> Result<Seq, Error>,
    ) -> Result<Seq, Error> {
        let (seq, wake) = {
            let mut state = self.state();
            // The first sync request starts the writer's wait for a group.
            let was_idle = !state.queue.needs_sync();
            let seq = submission(&mut state)?;
            let ready = was_idle || state.is_group_ready(self.options.group_bytes);
            (seq, state.queue.needs_sync() && ready || state.is_writer_asleep)
        };
        if wake {
            self.writer_wakeup.notify_one();
        }
        Ok(seq)
    }

    pub(crate) fn durable_seq(&self) -> Seq {
        self.durable_seq.load(Ordering::Acquire)
    }

    pub(crate) fn set_durable_seq(&self, seq: Seq) {
        self.durable_seq.fetch_max(seq, Ordering::Release);
    }

    pub(crate) fn limit_segment_bytes(&self, bytes: u64) {
        let bytes = bytes.min(self.options.segment_bytes);
        self.segment_bytes.store(bytes, Ordering::Relaxed);
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Relaxed)
    }

    /// Returns whether this call has allowed them.
    pub(crate) fn allow_marks(&self) -> bool {
        !self.are_marks_allowed.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn are_marks_allowed(&self) -> bool {
        self.are_marks_allowed.load(Ordering::Relaxed)
    }

    /// Blocks until a sync is requested, and then, for `group_wait` at most, until the group is large enough.
    /// Without a request, blocks until a queued write, or the mark for a write that was synced at
    /// `unmarked_since`, has waited for `idle_wait`.
    pub(crate) fn wait_for_group(&self, unmarked_since: Option<Instant>) -> Wakeup {
        let mut state = self.state();
        let mut idle_since = unmarked_since.unwrap_or_else(Instant::now);
        let mut requested = None;
        while !state.closed && state.poison.is_none() {
            let left = if state.queue.needs_sync() {
                let waited = requested.get_or_insert_with(Instant::now).elapsed();
                let left = self.options.group_wait.saturating_sub(waited);
                if left.is_zero() || state.is_group_ready(self.options.group_bytes) {
                    return Wakeup::Group;
                }
                left
            } else {
                self.options.idle_wait.saturating_sub(idle_since.elapsed())
            };
            if !left.is_zero() {
                let woken = self.writer_wakeup.wait_timeout(state, left);
                state = woken.expect(NOT_POISONED).0;
            } else if state.queue.is_empty() && unmarked_since.is_none() {
                state.is_writer_asleep = true;
                state = self.writer_wakeup.wait(state).expect(NOT_POISONED);
                state.is_writer_asleep = false;
                idle_since = Instant::now();
            } else {
                return Wakeup::Idle;
            }
        }
        if state.closed {
            Wakeup::Closed
        } else {
            Wakeup::Group
        }
    }

    /// Poisons the log after a failed write or sync: `group`, all queued writes and all later ones fail.
    pub(crate) fn poison(&self, poison: Poison, mut group: Vec<Submission>) -> Error {
        {
            let mut state = self.state();
            group.extend(state.queue.take_all());
            state.poison = Some(poison.clone());
        }
        run_callbacks(&mut group, || Err(poison.error()));
        poison.error()
    }

    /// Rejects further submissions. The writer still writes the queued ones.
    pub(crate) fn close(&self) {
        self.state().closed = true;
        self.writer_wakeup.notify_all();
    }

    /// Closes the log and fails the queued writes, because there is no writer any more.
    pub(crate) fn abort(&self) {
        self.close();
        let mut queued = self.state().queue.take_all();
        run_callbacks(&mut queued, || Err(Error::Closed));
    }
}
