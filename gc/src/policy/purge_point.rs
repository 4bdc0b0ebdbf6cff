//! Decides how much of the Raft log may be purged.
//!
//! Lagging members, outgoing snapshots and continuous backups each pin the entries that they still need, and
//! the purge point stops at the oldest pin. A pin no longer counts once it exceeds its size limit, or if it
//! is old and the disk needs the garbage behind it. Neither applies to a member that a majority needs.
//!
//! `src/raft/handle/log_usage.rs` reports the pins. The purge itself waits until a GC job needs it.

use std::collections::VecDeque;
use std::time::Instant;

use nezha_vlog::SegmentId;

use super::catch_up::CatchUps;
use super::measure::Measurements;
use super::pins::{LONG_PIN, can_collect, is_needed, must_yield};
use super::state::{LogHolder, LogPin, LogUsage, Settings, State};
use crate::plan::{Limits, PRICE_MAX, pressure};

/// The last log entry that may be purged.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PurgePoint {
    /// Its index; never above the applied index (I4).
    pub index: u64,
    /// The holder of the pin that keeps the next entry.
    pub holder: Option<LogHolder>,
}

impl PurgePoint {
    fn before<'a>(log: &LogUsage, pins: impl Iterator<Item = &'a LogPin>) -> PurgePoint {
        // A snapshot or a backup also holds back the members and the leader, so it is the cause to name.
        let is_member = |pin: &LogPin| matches!(pin.holder, LogHolder::Member(_) | LogHolder::Leader);
        let first = pins.min_by_key(|pin| (pin.index, is_member(pin)));
        let index = first.map_or(log.applied, |pin| pin.index.max(log.purged));
        PurgePoint {
            index: index.min(log.applied),
            holder: first.map(|pin| pin.holder),
        }
    }

    /// Returns a test for the log segments that Raft still needs.
    fn keeps(&self, log: &LogUsage) -> impl Fn(SegmentId) -> bool + use<> {
        let purgeable = log
            .segment_ends
            .iter()
            .take_while(|end| end.last_index <= self.index);
        let last = purgeable.last().map(|end| end.segment);
        move |id| id.is_log() && Some(id) > last
    }

    /// Hides the log segments that Raft still needs from the planner.
    pub(super) fn exclude_later_segments(&self, state: &mut State) {
        let keeps = self.keeps(&state.log);
        for stat in &mut state.segments {
            stat.eligible &= !keeps(stat.id);
        }
    }
}

/// The garbage that is worth a job, in bytes.
#[derive(Debug, Default)]
struct Garbage {
    /// In segments that a job may collect.
    eligible: u64,
    /// In log segments after the purge point.
    in_log: u64,
}

impl Garbage {
    fn of(state: &State, purge_point: &PurgePoint) -> Garbage {
        let keeps = purge_point.keeps(&state.log);
        let mut garbage = Garbage::default();
        for stat in &state.segments {
            if stat.live_bytes as f64 > PRICE_MAX * stat.garbage_bytes() as f64 {
                continue;
            }
            if keeps(stat.id) {
                garbage.in_log += stat.garbage_bytes();
            } else if stat.eligible {
                garbage.eligible += stat.garbage_bytes();
            }
        }
        garbage
    }
}

/// The result of [`decide`].
pub(super) struct Purge {
    pub(super) point: PurgePoint,
    /// Garbage that a job may collect with this purge point, in bytes.
    pub(super) eligible_bytes: u64,
    /// See [`Decisions::usable_bytes`](super::Decisions::usable_bytes).
    pub(super) usable_bytes: u64,
}

/// How the log and its pins have advanced over the recent decisions.
#[derive(Debug, Clone, Default)]
pub(super) struct LogProgress {
    applied: RecentlyApplied,
    pub(super) catch_ups: CatchUps,
}

/// Chooses the purge point. The log yields only if revoking readers would not free enough, because a member
/// without its log needs a snapshot.
pub(super) fn decide(
    settings: &Settings,
    state: &State,
    measured: &Measurements,
    progress: &mut LogProgress,
) -> Purge {
    let lagging_below = progress.applied.update(state);
    progress.catch_ups.update(settings, state);

    let log = &state.log;
    let pins = valid_log_pins(settings, state, &measured.limits, &progress.catch_ups);
    let mut point = PurgePoint::before(log, pins.iter());
    let mut garbage = Garbage::of(state, &point);

    let unpinned_bytes = garbage.eligible + state.obsolete_bytes;
    if can_collect(settings, state) && must_yield(state, measured, garbage.in_log, unpinned_bytes) {
        let stays = |pin: &&LogPin| pin.index >= lagging_below || is_needed(log, pin.holder);
        point = PurgePoint::before(log, pins.iter().filter(stays));
        garbage = Garbage::of(state, &point);
    }

    let all_garbage = garbage.eligible + garbage.in_log + state.obsolete_bytes + state.active_garbage_bytes();
    Purge {
        point,
        eligible_bytes: garbage.eligible,
        usable_bytes: state.disk.available_after(all_garbage),
    }
}

/// Returns the pins that are within their limits, and whose entries still exist.
fn valid_log_pins(settings: &Settings, state: &State, limits: &Limits, catch_ups: &CatchUps) -> Vec<LogPin> {
    let log = &state.log;
    let bytes_max = settings.lagging_log_bytes_max;
    let pressure = pressure(&[], state.usage, limits);
    let mut backup_bytes_max = bytes_max.min(limits.available_bytes);
    if settings.is_automatic {
        backup_bytes_max = backup_bytes_max.min((pressure.limit_bytes - pressure.live_bytes) / 2);
    }
    let garbage = |pin: &LogPin| Garbage::of(state, &PurgePoint::before(log, std::iter::once(pin))).in_log;
    let may_lag =
        |pin: &LogPin| pin.bytes <= bytes_max || catch_ups.has_progress(pin) || garbage(pin) <= bytes_max;
    let is_valid = |pin: &LogPin| match pin.holder {
        // This pin stands for several members, and some of them may need only later entries.
        LogHolder::Leader => may_lag(pin),
        _ if pin.index < log.purged => false,
        LogHolder::Member(_) => may_lag(pin) || is_needed(log, pin.holder),
        LogHolder::Snapshot(_) => true,
        LogHolder::Backup => pin.bytes <= backup_bytes_max,
    };
    log.pins.iter().copied().filter(is_valid).collect()
}

/// The applied index at the recent decisions.
#[derive(Debug, Clone, Default)]
struct RecentlyApplied {
    recent: VecDeque<(Instant, u64)>,
    older: u64,
}

impl RecentlyApplied {
    /// Returns the index that was applied [`LONG_PIN`] ago.
    fn update(&mut self, state: &State) -> u64 {
        self.recent.push_back((state.now, state.log.applied));
        while let Some(&(at, index)) = self.recent.front()
            && state.now - at >= LONG_PIN
        {
            self.older = index;
            self.recent.pop_front();
        }
        self.older
    }
}
