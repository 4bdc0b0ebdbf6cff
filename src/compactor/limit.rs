//! Adapts the limit of the history to the disks of the members.

use std::time::Duration;

use tokio::time::Instant;

use crate::config::{HISTORY_BYTES_MIN, HistoryConfig};
use crate::gc::Space;
use crate::raft::MemberDisk;
use crate::storage::index::AppliedState;

/// Time for which a minority must be short of space before the limit falls. Other files often fill a disk only briefly.
const SHORTAGE_GRACE: Duration = Duration::from_mins(5);

/// Computes the limit of the history while this member leads.
pub(super) struct LimitController {
    config: HistoryConfig,
    /// Since when the limit has been too high for the fullest disk.
    short_since: Option<Instant>,
}

impl LimitController {
    pub(super) fn new(config: HistoryConfig) -> Self {
        Self {
            config,
            short_since: None,
        }
    }

    /// Returns the limit in bytes; 0 switches the history off.
    ///
    /// It follows the size of each disk at once, and the free space of the majority, which writes need.
    pub(super) fn next(&mut self, now: Instant, state: &AppliedState, disks: &[MemberDisk]) -> u64 {
        let space = |disk: &MemberDisk| disk.available_bytes.saturating_add(state.history.bytes());
        let mut voters: Vec<u64> = disks.iter().filter(|disk| disk.is_voter).map(space).collect();
        voters.sort_unstable();
        let of_majority = voters
            .iter()
            .rev()
            .nth(voters.len() / 2)
            .copied()
            .unwrap_or(u64::MAX);
        let sizes = disks
            .iter()
            .map(|disk| disk.total_bytes.saturating_sub(state.live_bytes));
        let needed = sizes.fold(of_majority, u64::min);
        let for_all = self.limit(state, disks.iter().map(space).fold(needed, u64::min));
        if for_all >= state.history.bytes_max {
            self.short_since = None;
        } else if now - *self.short_since.get_or_insert(now) < SHORTAGE_GRACE {
            return self.limit(state, needed).min(state.history.bytes_max);
        }
        for_all
    }

    /// Returns the limit for a disk that has `space` bytes for the history, for garbage and for new data.
    fn limit(&self, state: &AppliedState, space: u64) -> u64 {
        // The history may take an eighth to a quarter, so that its limit seldom changes.
        let current = state.history.bytes_max;
        let share = if (space / 8..=space / 4).contains(&current) {
            current
        } else {
            space / 5
        };
        self.config
            .limit(state.live_bytes)
            .min(share.max(HISTORY_BYTES_MIN))
    }
}

/// Returns the lowest limit for the next step. The space limit of the store falls with it, and gc needs time to follow.
pub(super) fn lowest_limit(current: u64, space: &Space) -> u64 {
    let pressure = space
        .pressure
        .filter(|_| !space.disk.low && current > HISTORY_BYTES_MIN);
    // Between these two thresholds, gc has priority and writes are not delayed.
    let used = pressure.map_or(0.0, |now| {
        now.file_bytes as f64 / now.urgent_bytes.midpoint(now.slow_bytes) as f64
    });
    (current as f64 * used.min(1.0)) as u64
}

#[cfg(test)]
mod tests {
    use nezha_values::gc_plan::{Limits, SpaceState, Usage, pressure};

    use super::*;
    use crate::config::{HistoryMode, Retention};
    use crate::gc::WriteController;

    const LARGE: u64 = 1 << 20;

    /// Returns the limit at each of `minutes`, for voters with these total and free sizes. All sizes are in MiB.
    fn limits<const N: usize>(live: u64, before: u64, disks: &[(u64, u64)], minutes: [u64; N]) -> [u64; N] {
        let mut controller = LimitController::new(HistoryConfig {
            mode: HistoryMode::On,
            bytes_max: None,
            retention: Retention::Unlimited,
        });
        let mut state = AppliedState {
            live_bytes: live << 20,
            ..AppliedState::default()
        };
        state.history.bytes_max = before << 20;
        let disk = |(total, free): &(u64, u64)| MemberDisk {
            is_voter: true,
            total_bytes: total << 20,
            available_bytes: free << 20,
        };
        let (disks, start) = (Vec::from_iter(disks.iter().map(disk)), Instant::now());
        minutes.map(|minute| controller.next(start + Duration::from_mins(minute), &state, &disks) >> 20)
    }

    #[test]
    fn the_limit_follows_live_bytes_and_free_space() {
        assert_eq!(limits(0, 0, &[(LARGE, LARGE)], [0]), [1024]);
        assert_eq!(limits(40 << 10, 1024, &[(LARGE, LARGE)], [0]), [10 << 10]);
        assert_eq!(limits(0, 1024, &[(LARGE, 1000)], [0]), [200]);
        assert_eq!(limits(0, 200, &[(LARGE, 1200)], [0]), [200]);
        assert_eq!(limits(0, 1024, &[(LARGE, 0)], [0]), [1]);
    }

    #[test]
    fn a_minority_lowers_the_limit_only_with_a_small_disk_or_a_lasting_shortage() {
        let (empty, full, small) = ((LARGE, LARGE), (LARGE, 0), (1000, 500));
        assert_eq!(limits(0, 1024, &[empty, full, empty], [0, 4, 5]), [1024, 1024, 1]);
        assert_eq!(limits(0, 1024, &[empty, small, empty], [0, 5]), [200, 100]);
        assert_eq!(limits(0, 1024, &[empty, full, full], [0]), [1]);
        assert_eq!(limits(0, 1024, &[empty, full], [0]), [1]);
        // The limit does not rise during a shortage.
        assert_eq!(limits(0, 200, &[empty, full, empty], [0]), [200]);
    }

    #[test]
    fn a_lower_limit_does_not_stall_writes() {
        let measure = |file_bytes, history_headroom_bytes| {
            pressure(
                &[],
                Usage {
                    file_bytes,
                    live_bytes: 0,
                },
                &Limits {
                    history_headroom_bytes,
                    ..Limits::default()
                },
            )
        };
        // Regression: the limit continued to fall while gc freed nothing.
        for file_bytes in [0, 800 << 20, 1650 << 20] {
            let mut limit = 1 << 30;
            for _ in 0..100 {
                let space = Space {
                    pressure: Some(measure(file_bytes, limit)),
                    ..WriteController::new(0, std::sync::Arc::default()).space()
                };
                limit = lowest_limit(limit, &space);
            }
            let state = measure(file_bytes, limit).state;
            assert!(
                limit < 950 << 20 && state < SpaceState::Slow,
                "{file_bytes}: {limit}"
            );
        }
    }
}
