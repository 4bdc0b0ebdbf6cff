//! Keeps the [durable mark](crate::format) of the active segment up to date.
//!
//! A sync of its own for every mark would halve the rate of puts. So a mark names only what earlier syncs
//! have made durable, and shares the sync of a group: the last one before a write has waited a whole
//! interval. It gets a sync of its own only if the groups stop.

use std::io;
use std::time::{Duration, Instant};

use crate::format::{DurableMark, MARK_OFFSET};
use crate::fs::{File, is_out_of_space};

/// Writes marks, and knows when the next one is due.
#[derive(Debug)]
pub(super) struct MarkWriter {
    interval: Duration,
    /// When the previous group was written.
    last_group_at: Instant,
    /// When the oldest write that no mark covers was synced.
    unmarked_since: Option<Instant>,
}

impl MarkWriter {
    pub(super) fn new(interval: Duration) -> MarkWriter {
        MarkWriter {
            interval,
            last_group_at: Instant::now(),
            unmarked_since: None,
        }
    }

    /// Returns when the oldest write that no mark covers was synced.
    pub(super) fn unmarked_since(&self) -> Option<Instant> {
        self.unmarked_since
    }

    /// Records a group that is written at `now`. Returns whether it should carry the mark, because at the
    /// same pace, the next group would come too late.
    pub(super) fn record_group(&mut self, now: Instant) -> bool {
        let next_group_at = now + (now - std::mem::replace(&mut self.last_group_at, now));
        self.unmarked_since
            .is_some_and(|at| next_group_at - at >= self.interval)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_group_of_an_interval_carries_the_mark() {
        for (pace_ms, groups) in [(1, 99), (12, 8), (60, 1)] {
            let mut marks = MarkWriter::new(Duration::from_millis(100));
            marks.record_write();
            let synced_at = marks.unmarked_since().unwrap();
            marks.last_group_at = synced_at;
            let time_of = |group: u64| synced_at + Duration::from_millis(group * pace_ms);
            let carrier = (1..).find(|group| marks.record_group(time_of(*group)));
            assert_eq!(carrier, Some(groups), "a group every {pace_ms} ms");
        }
    }
}
