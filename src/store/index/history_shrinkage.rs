//! Tracks how far the store has shrunk recently. The history may exceed its limit by that much, so that a
//! large delete can be undone: the deleted values are on disk already.
//!
//! Each **window** runs from its start until now. The leader starts a new one at regular intervals, which
//! retires the oldest. It follows its monotonic clock, so a wrong wall clock cannot drop revisions.

use std::time::Duration;

use super::HistoryState;

/// Time between the starts of two windows.
pub const SHRINKAGE_INTERVAL: Duration = Duration::from_mins(10);
/// Enough for the oldest window to cover an hour.
const WINDOWS_MAX: usize = 7;

/// How the store has shrunk since the start of a window, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ShrinkageWindow {
    /// How far the store is below its largest size.
    #[prost(uint64, tag = "1")]
    current: u64,
    /// The maximum of `current`. It stays while a revert refills the store.
    #[prost(uint64, tag = "2")]
    largest: u64,
}

impl HistoryState {
    /// Returns the largest amount by which the store has shrunk within the last hour or so, in bytes; 0 if
    /// the history does not keep it.
    pub fn shrinkage_bytes(&self) -> u64 {
        self.shrinkage.first().map_or(0, |oldest| oldest.largest)
    }

    /// Records that one log entry has shrunk the store by `bytes`, which is negative if it has grown.
    pub fn add_shrinkage(&mut self, bytes: i64) {
        if self.keeps_shrinkage && bytes > 0 && self.shrinkage.is_empty() {
            self.shrinkage.push(ShrinkageWindow::default());
        }
        for window in &mut self.shrinkage {
            window.current = window.current.saturating_add_signed(bytes);
            window.largest = window.largest.max(window.current);
        }
    }

    /// Starts a new window, and retires the oldest one if the others cover an hour.
    pub fn age_shrinkage(&mut self) {
        self.shrinkage.push(ShrinkageWindow::default());
        if self.shrinkage.len() > WINDOWS_MAX {
            self.shrinkage.remove(0);
        }
        if self.shrinkage_bytes() == 0 {
            self.shrinkage.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(changes: &[i64]) -> HistoryState {
        let mut history = HistoryState {
            keeps_shrinkage: true,
            ..HistoryState::default()
        };
        changes.iter().for_each(|bytes| history.add_shrinkage(*bytes));
        history
    }

    #[test]
    fn only_the_largest_fall_from_an_earlier_size_counts() {
        let shrinkage = |changes| after(changes).shrinkage_bytes();
        assert_eq!(shrinkage(&[-90, 30, 30, -5, 30]), 85, "a delete in parts");
        assert_eq!(shrinkage(&[90, -90]), 90, "a revert");
        assert_eq!(shrinkage(&[-5, 5, -5, 5, -5, 5]), 5, "a queue");
        assert_eq!(shrinkage(&[-90, 0, 0]), 0, "overwrites");
    }

    #[test]
    fn each_shrinkage_counts_for_an_hour() {
        let mut history = after(&[90]);
        history.age_shrinkage();
        history.add_shrinkage(20);
        let every_ten_minutes = [(); 7].map(|()| {
            history.age_shrinkage();
            history.shrinkage_bytes()
        });
        assert_eq!(every_ten_minutes, [110, 110, 110, 110, 110, 20, 0]);
        assert_eq!(history.shrinkage, []);
    }
}
