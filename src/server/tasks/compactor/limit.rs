//! Adapts the limit of the history to the disks of the members.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::{HISTORY_BYTES_MIN, HistoryConfig};
use crate::space::Space;
use nezha_raft::MemberDisk;
use nezha_store::index::AppliedState;

/// Time for which a disk must be short of space before the limit falls. Other files often fill a disk only
/// briefly.
const SHORTAGE_GRACE: Duration = Duration::from_mins(5);
/// Time for which the default limit stays after the live bytes have fallen, so that a large delete can be
/// undone.
const PEAK_PERIOD: Duration = Duration::from_hours(1);

/// Computes the limit of the history while this member leads.
pub(super) struct LimitController {
    config: HistoryConfig,
    /// Since when the limit has been too high for the fullest disk.
    short_since: Option<Instant>,
    /// Default limits of the last [`PEAK_PERIOD`], each with the last time at which it applied. Times ascend,
    /// and limits descend.
    peaks: VecDeque<(Instant, u64)>,
}

impl LimitController {
    pub(super) fn new(config: HistoryConfig) -> Self {
        Self {
            config,
            short_since: None,
            peaks: VecDeque::new(),
        }
    }

    /// Returns the limit in bytes; 0 switches the history off.
    ///
    /// It falls at once if the leader and a majority are short of space, and otherwise after
    /// [`SHORTAGE_GRACE`].
    pub(super) fn next(&mut self, now: Instant, state: &AppliedState, disks: &[MemberDisk]) -> u64 {
        let (current, wanted) = (state.history.bytes_max, self.wanted(now, state));
        let limit = |space| wanted.min(share(current, space));
        let free = |disk: &MemberDisk| limit(disk.available_bytes.saturating_add(state.history.bytes()));
        let for_sizes = disks
            .iter()
            .map(|disk| limit(disk.total_bytes.saturating_sub(state.live_bytes)))
            .fold(wanted, u64::min);
        let for_all = disks.iter().map(free).fold(for_sizes, u64::min);
        if for_all >= current.min(wanted) {
            self.short_since = None;
            return for_all;
        }
        if now - *self.short_since.get_or_insert(now) >= SHORTAGE_GRACE {
            return for_all;
        }
        let mut voters: Vec<u64> = disks.iter().filter(|disk| disk.is_voter).map(free).collect();
        voters.sort_unstable();
        let for_majority = voters.iter().rev().nth(voters.len() / 2).copied();
        let for_leader = disks.iter().find(|disk| disk.is_local).map(free);
        let needed = for_majority.max(for_leader).unwrap_or(wanted).min(current);
        // A small disk counts at once only if this drops no revision: on some file systems, other files
        // reduce the reported size.
        if state.history.bytes() <= for_sizes {
            needed.min(for_sizes)
        } else {
            needed
        }
    }

    /// Returns the limit for large disks. The default follows the highest live bytes of the last
    /// [`PEAK_PERIOD`].
    fn wanted(&mut self, now: Instant, state: &AppliedState) -> u64 {
        let limit = self.config.limit(state.live_bytes);
        if limit == 0 || self.config.bytes_max.is_some() {
            return limit;
        }
        if self.peaks.is_empty() {
            // A new leader has not seen the earlier live bytes.
            self.peaks.push_back((now, state.history.bytes_max));
        }
        self.peaks
            .retain(|(at, peak)| *peak > limit && now - *at < PEAK_PERIOD);
        self.peaks.push_back((now, limit));
        self.peaks[0].1
    }
}

/// Returns the limit for a disk that has `space` bytes for the history, for garbage and for new data.
fn share(current: u64, space: u64) -> u64 {
    // The history may take an eighth to a quarter, so that its limit seldom changes.
    if (space / 8..=space / 4).contains(&current) {
        current.max(HISTORY_BYTES_MIN)
    } else {
        (space / 5).max(HISTORY_BYTES_MIN)
    }
}

/// Returns the lowest limit for the next step. The space limit of the store falls with it, and gc needs time
/// to follow.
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
    use nezha_gc::plan::{Limits, SpaceState, Usage, pressure};

    use super::*;
    use crate::config::{HistoryMode, Retention};
    use crate::space::WriteController;
    use nezha_store::index::Bucket;

    const LARGE: u64 = 1 << 20;

    fn controller(bytes_max: Option<u64>) -> LimitController {
        LimitController::new(HistoryConfig {
            mode: HistoryMode::On,
            bytes_max,
            retention: Retention::Unlimited,
        })
    }

    /// Returns a state with these live bytes and this limit, in MiB.
    fn state(live: u64, limit: u64) -> AppliedState {
        let mut state = AppliedState {
            live_bytes: live << 20,
            ..AppliedState::default()
        };
        state.history.bytes_max = limit << 20;
        state
    }

    /// Returns the limit at each of `minutes`, for voters with these total and free sizes. The first one
    /// leads. All sizes are in MiB.
    fn limits<const N: usize>(state: &AppliedState, disks: &[(u64, u64)], minutes: [u64; N]) -> [u64; N] {
        let disk = |(i, (total, free)): (usize, &(u64, u64))| MemberDisk {
            is_voter: true,
            is_local: i == 0,
            total_bytes: total << 20,
            available_bytes: free << 20,
        };
        let disks = Vec::from_iter(disks.iter().enumerate().map(disk));
        let (mut controller, start) = (controller(None), Instant::now());
        minutes.map(|minute| controller.next(start + Duration::from_mins(minute), state, &disks) >> 20)
    }

    #[test]
    fn the_limit_follows_live_bytes_and_free_space() {
        assert_eq!(limits(&state(0, 0), &[(LARGE, LARGE)], [0]), [1024]);
        assert_eq!(limits(&state(40 << 10, 1024), &[(LARGE, LARGE)], [0]), [10 << 10]);
        assert_eq!(limits(&state(0, 1024), &[(LARGE, 1000)], [0]), [200]);
        assert_eq!(limits(&state(0, 200), &[(LARGE, 1200)], [0]), [200]);
        assert_eq!(limits(&state(0, 1024), &[(LARGE, 0)], [0]), [1]);
    }

    #[test]
    fn the_default_limit_falls_an_hour_after_a_delete() {
        let (mut leader, start) = (controller(None), Instant::now());
        let limits = [(0, 40), (1, 36), (59, 36), (60, 0), (118, 0), (119, 0)].map(|(minute, live_gib)| {
            leader.next(
                start + Duration::from_mins(minute),
                &state(live_gib << 10, 1024),
                &[],
            ) >> 30
        });
        assert_eq!(limits, [10, 10, 10, 9, 9, 1]);
    }

    #[test]
    fn a_new_leader_keeps_the_limit_for_an_hour_unless_an_option_sets_it() {
        let deleted = state(0, 9000);
        assert_eq!(
            limits(&deleted, &[(LARGE, LARGE)], [0, 59, 60]),
            [9000, 9000, 1024]
        );
        assert_eq!(
            controller(Some(1 << 20)).next(Instant::now(), &deleted, &[]),
            1 << 20
        );
    }

    #[test]
    fn a_shortage_lowers_the_limit_at_once_only_on_the_leader_and_a_majority() {
        let (empty, full, before) = ((LARGE, LARGE), (LARGE, 0), state(0, 1024));
        for disks in [
            &[empty, full, empty][..],
            &[empty, full, full],
            &[empty, full],
            &[full, empty, empty],
        ] {
            assert_eq!(limits(&before, disks, [0, 4, 5]), [1024, 1024, 1], "{disks:?}");
        }
        assert_eq!(limits(&before, &[full, full, empty], [0]), [1]);
        assert_eq!(limits(&before, &[full, full], [0]), [1]);
        // The limit does not rise during a shortage.
        assert_eq!(limits(&state(0, 200), &[empty, full, empty], [0]), [200]);
    }

    #[test]
    fn a_small_disk_lowers_the_limit_at_once_only_if_the_history_fits() {
        let (disks, mut before) = ([(LARGE, LARGE), (1000, 500)], state(0, 1024));
        assert_eq!(limits(&before, &disks, [0, 5]), [200, 100]);
        before.history.buckets.push(Bucket {
            first: 1,
            bytes: 300 << 20,
        });
        assert_eq!(limits(&before, &disks, [0, 5]), [1024, 160]);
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
