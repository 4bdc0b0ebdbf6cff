//! Adapts the history size limit to the members' disks.
//!
//! The history is replicated state, so the leader sets one limit that must fit every disk. Garbage counts as
//! free space here, because it is reclaimed before any history is dropped.
//!
//! With the default limit and ample space, the history also keeps the store's recent shrinkage, such as the
//! values of a large delete. These bytes count as data here, so that a delete does not move the limit.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::state::{ClusterDisks, MemberDisk, State};

/// A lack of disk space never pushes the history limit below this many bytes.
pub const HISTORY_BYTES_MIN: u64 = 1 << 20;
/// Default history limit for a small store, in bytes.
const HISTORY_BYTES_DEFAULT: u64 = 1 << 30;
/// How long a minority must be low on disk space before the limit falls. Other programs often fill a disk
/// only briefly, and dropped revisions do not come back.
const SHORTAGE_GRACE: Duration = Duration::from_mins(5);
/// How long the default limit stays up after the data has shrunk, so that a large delete drops no revision.
const PEAK_PERIOD: Duration = Duration::from_hours(1);

/// The history size limit that the operator has configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HistoryLimit {
    /// About a quarter of the size of the current keys and values, but at least 1 GiB.
    #[default]
    Relative,
    /// A limit in bytes; 0 turns the history off.
    Fixed(u64),
}

impl HistoryLimit {
    /// Returns the limit in bytes for `data_bytes` of current keys and values, assuming ample disk space.
    pub fn bytes(self, data_bytes: u64) -> u64 {
        match self {
            Self::Fixed(bytes) => bytes,
            Self::Relative => {
                // The limit grows in steps, so that it seldom changes.
                let quarter = data_bytes / HISTORY_BYTES_DEFAULT * (HISTORY_BYTES_DEFAULT / 4);
                quarter.max(HISTORY_BYTES_DEFAULT)
            }
        }
    }
}

/// The history limit that the leader should propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryDecision {
    /// The limit in bytes; 0 turns the history off.
    pub bytes_max: u64,
    /// Whether the history may also hold the amount by which the store has recently shrunk.
    pub keeps_shrinkage: bool,
}

/// What this member has observed since it became the leader.
#[derive(Debug, Clone, Default)]
pub(super) struct Trend {
    /// Since when the limit has been too high for the fullest disk.
    short_since: Option<Instant>,
    /// Relative limits of the last [`PEAK_PERIOD`], each with the last time at which it applied. Times
    /// ascend, and limits descend.
    peaks: VecDeque<(Instant, u64)>,
}

impl Trend {
    /// Returns the limit, or `None` if this member is not the leader.
    pub(super) fn decide(&mut self, configured: HistoryLimit, state: &State) -> Option<HistoryDecision> {
        let Some(disks) = &state.history.disks else {
            *self = Trend::default();
            return None;
        };
        let wanted = self.wanted(configured, state);
        let bytes_max = self.limit_for_disks(wanted, disks, state);
        let has_space = bytes_max >= wanted.min(state.history.bytes_max).max(HISTORY_BYTES_DEFAULT);
        Some(HistoryDecision {
            bytes_max,
            keeps_shrinkage: configured == HistoryLimit::Relative && has_space,
        })
    }

    /// Returns the limit in bytes. It falls immediately if it is too high for a disk that the majority needs,
    /// and otherwise after [`SHORTAGE_GRACE`].
    fn limit_for_disks(&mut self, wanted: u64, disks: &ClusterDisks, state: &State) -> u64 {
        let current = state.history.bytes_max;
        let limit = |space| wanted.min(limit_for_space(current, space));
        let by_size = |disk: &MemberDisk| limit(disk.total_bytes.saturating_sub(state.data_bytes));
        let used_bytes = state.history.bytes.min(current);
        let by_space = |disk: &MemberDisk| limit(disk.usable_bytes.saturating_add(used_bytes));
        let for_sizes = disks.members.iter().map(by_size).fold(wanted, u64::min);
        let for_all = disks.members.iter().map(by_space).fold(for_sizes, u64::min);
        if for_all >= current.min(wanted) {
            self.short_since = None;
            return for_all;
        }
        if state.now - *self.short_since.get_or_insert(state.now) >= SHORTAGE_GRACE {
            return for_all;
        }
        let mut voters = Vec::from_iter(disks.members.iter().filter(|disk| disk.is_voter).map(by_space));
        voters.sort_unstable();
        let for_majority = voters.into_iter().rev().nth(disks.majority.saturating_sub(1));
        let needed = for_majority.unwrap_or(wanted).min(current);
        // A small disk counts at once only if this drops no revision: on some file systems, other files
        // reduce the reported size.
        if state.history.bytes <= for_sizes {
            needed.min(for_sizes)
        } else {
            needed
        }
    }

    /// Returns the limit for large disks. A relative one follows the largest data of the last
    /// [`PEAK_PERIOD`].
    fn wanted(&mut self, configured: HistoryLimit, state: &State) -> u64 {
        let limit = configured.bytes(state.data_bytes);
        if configured != HistoryLimit::Relative {
            return limit;
        }
        if self.peaks.is_empty() {
            // A new leader has not seen the earlier sizes.
            self.peaks.push_back((state.now, state.history.bytes_max));
        }
        self.peaks
            .retain(|(at, peak)| *peak > limit && state.now - *at < PEAK_PERIOD);
        self.peaks.push_back((state.now, limit));
        self.peaks.front().map_or(limit, |(_, peak)| *peak)
    }
}

/// Returns the limit for a disk that has `space` bytes for the history, for garbage and for new data.
fn limit_for_space(current: u64, space: u64) -> u64 {
    // The history may take an eighth to a quarter, so that its limit seldom changes.
    if (space / 8..=space / 4).contains(&current) {
        current.max(HISTORY_BYTES_MIN)
    } else {
        (space / 5).max(HISTORY_BYTES_MIN)
    }
}
