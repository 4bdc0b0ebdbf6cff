//! Keeps the [durable mark](crate::format) of the active segment up to date.
//!
//! A sync of its own for every mark would halve the rate of puts. So a mark names only what earlier syncs
//! have made durable, and shares the sync of a group, once per interval. It gets a sync of its own only if a
//! write has waited a whole interval for such a group.

use std::io;
use std::time::{Duration, Instant};

use crate::format::{DurableMark, MARK_OFFSET};
use crate::fs::{File, is_out_of_space};

/// Writes marks, and knows when the next one is due.
#[derive(Debug)]
pub(super) struct MarkWriter {
    interval: Duration,
    /// When the writer last began to write a mark.
    marked_at: Option<Instant>,
    /// When the oldest write that no mark covers was synced.
    unmarked_since: Option<Instant>,
}

impl MarkWriter {
    pub(super) fn new(interval: Duration) -> MarkWriter {
        MarkWriter {
            interval,
            marked_at: None,
            unmarked_since: None,
        }
    }

    /// Returns when the oldest write that no mark covers was synced.
    pub(super) fn unmarked_since(&self) -> Option<Instant> {
        self.unmarked_since
    }

    /// Whether the next sync should include a mark.
    pub(super) fn is_due(&self) -> bool {
        self.unmarked_since.is_some() && self.marked_at.is_none_or(|at| at.elapsed() >= self.interval)
    }

    /// Whether the mark cannot wait for a group any longer.
    pub(super) fn is_overdue(&self) -> bool {
        self.unmarked_since
            .is_some_and(|at| at.elapsed() >= self.interval)
    }

    /// Records that a write was synced, and needs a mark.
    pub(super) fn record_write(&mut self) {
        self.unmarked_since.get_or_insert_with(Instant::now);
    }

    /// Writes `mark`, unless the last one already covers every write. Returns whether it did, in which case
    /// the caller must sync `file`. Blocking.
    pub(super) fn write(&mut self, file: &dyn File, mark: &DurableMark, salt: u32) -> io::Result<bool> {
        if self.unmarked_since.take().is_none() {
            return Ok(false);
        }
        self.marked_at = Some(Instant::now());
        match file.write_all_at(&mark.encode(salt), MARK_OFFSET) {
            // A copy-on-write file system needs space even for an overwrite. Try again after an interval.
            Err(error) if is_out_of_space(&error) => {
                self.record_write();
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }

    /// Records that the segment is sealed. Its footer does the job of the mark.
    pub(super) fn record_footer(&mut self) {
        self.unmarked_since = None;
    }
}
