//! Tracks the members that catch up from the log. The log stays for them while they make progress.

use std::time::{Duration, Instant};

use super::state::{LogHolder, LogPin, Settings, State};

/// A member is far behind if it lacks more bytes of log than this, or than `--lagging-log-bytes-max`.
const FAR_BYTES: u64 = 64 << 20;
/// A member has no progress after this time without a new entry.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);
/// A shorter catch-up is not reported.
const REPORTED_AFTER: Duration = Duration::from_secs(5);

/// A follower that is far behind, and makes progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CatchUp {
    /// Its node id.
    pub member: u64,
    /// Size of the entries that it lacks, in bytes.
    pub missing_bytes: u64,
    /// Bytes by which `missing_bytes` has fallen; 0 if clients write faster.
    pub gained_bytes: u64,
    /// Time in which it has gained them.
    pub elapsed: Duration,
}

#[derive(Debug, Clone, Copy)]
struct Progress {
    started: Instant,
    advanced_at: Instant,
    /// The largest lag since the start, in bytes, and its time.
    peak: (u64, Instant),
}

/// The pins that were far behind at the last decision.
///
/// Only an advance of such a pin is progress, so a member that stops while it is up to date has none.
#[derive(Debug, Clone, Default)]
pub(super) struct CatchUps(Vec<(LogPin, Option<Progress>)>);

impl CatchUps {
    pub(super) fn update(&mut self, settings: &Settings, state: &State) {
        let far_bytes = FAR_BYTES.min(settings.lagging_log_bytes_max);
        let is_far = |pin: &&LogPin| pin.bytes > far_bytes && pin.index >= state.log.purged;
        let far = state.log.pins.iter().filter(is_far);
        self.0 = far.map(|pin| (*pin, self.progress_at(pin, state.now))).collect();
    }

    fn progress_at(&self, pin: &LogPin, now: Instant) -> Option<Progress> {
        // A holder may have several pins.
        let earlier = self
            .0
            .iter()
            .filter(|(old, _)| old.holder == pin.holder && old.index <= pin.index);
        let (old, progress) = earlier.max_by_key(|(old, _)| old.index)?;
        if old.index == pin.index {
            return progress.filter(|progress| now - progress.advanced_at < PROGRESS_TIMEOUT);
        }
        let lag = (pin.bytes, now);
        Some(Progress {
            started: progress.map_or(now, |progress| progress.started),
            advanced_at: now,
            peak: progress.map_or(lag, |progress| progress.peak.max(lag)),
        })
    }

    pub(super) fn has_progress(&self, pin: &LogPin) -> bool {
        self.0
            .iter()
            .any(|(far, progress)| far == pin && progress.is_some())
    }

    pub(super) fn report(&self) -> Vec<CatchUp> {
        let catch_up = |&(pin, progress): &(LogPin, Option<Progress>)| {
            let (LogHolder::Member(member), Some(progress)) = (pin.holder, progress) else {
                return None;
            };
            let (peak_bytes, peak_at) = progress.peak;
            (progress.advanced_at - progress.started >= REPORTED_AFTER).then_some(CatchUp {
                member,
                missing_bytes: pin.bytes,
                gained_bytes: peak_bytes.saturating_sub(pin.bytes),
                elapsed: progress.advanced_at - peak_at,
            })
        };
        self.0.iter().filter_map(catch_up).collect()
    }
}
