//! The time by which deadlines are set and judged: the one that a majority of the voters' clocks have
//! reached. One wrong clock among three therefore changes nothing, whichever member has it.
//!
//! Each member reads the voters' clocks from the responses to its link probes. Their median is known only
//! within bounds, because a response takes time, and a silent voter's clock could show anything. The member's
//! own monotonic clock carries the time forward, and the bounds correct it only if it leaves them. So if one
//! voter is down and the other two disagree, the time simply continues.
//!
//! A lone voter has no second opinion. It reads its wall clock once, and ignores later jumps.

use std::collections::BTreeMap;
use std::time::Duration;

use nezha_store::Executor;
use nezha_support::panics::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::timing::Timing;
use crate::types::NodeId;

/// A reading counts for this many probe intervals. A voter that stays silent may have changed its clock.
const READING_PROBES: u32 = 4;
/// A member logs a warning if its wall clock may differ from the time by more than this, in milliseconds.
const WARNED_SKEW_MS: i64 = 2000;

/// Bounds of the time, in milliseconds since 1970. They are usually a few milliseconds apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeBounds {
    /// Judges deadlines, so that no key expires early.
    pub earliest_ms: u64,
    /// Starts TTLs, for the same reason.
    pub latest_ms: u64,
}

/// Bounds of a clock's lead over this member's monotonic clock, in milliseconds. They stay valid as time
/// passes.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Offset {
    min: i64,
    max: i64,
}

const UNKNOWN: Offset = Offset {
    min: i64::MIN,
    max: i64::MAX,
};

/// Follows the clocks of the voters.
pub struct MajorityClock {
    node_id: NodeId,
    executor: Executor,
    /// Zero of the monotonic clock.
    origin: Instant,
    reading_age_max: Duration,
    readings: Mutex<Readings>,
    /// `None` until a majority has responded.
    estimate: watch::Sender<Option<Estimate>>,
}

#[derive(Clone, Copy)]
struct Estimate {
    offset: Offset,
    /// When the readings that have last confirmed it become too old.
    confirmed_until: Instant,
}

#[derive(Default)]
struct Readings {
    voters: Vec<NodeId>,
    /// The last reading of each other member, and when it arrived.
    by_id: BTreeMap<NodeId, (Offset, Instant)>,
    has_warned: bool,
}

impl MajorityClock {
    /// `executor` has the wall clock of the member `node_id`.
    pub(crate) fn new(node_id: NodeId, executor: Executor, timing: Timing) -> Self {
        Self {
            node_id,
            executor,
            origin: Instant::now(),
            reading_age_max: timing.probe_interval() * READING_PROBES,
            readings: Mutex::default(),
            estimate: watch::Sender::new(None),
        }
    }

    /// Returns the time; `None` until a majority of the voters has responded since this member started.
    pub fn now(&self) -> Option<TimeBounds> {
        planted!("deadline-local-clock" => return Some(TimeBounds {
            earliest_ms: self.executor.clock_ms(),
            latest_ms: self.executor.clock_ms(),
        }));
        let Estimate {
            offset,
            confirmed_until,
        } = (*self.estimate.borrow())?;
        let now = Instant::now();
        let time_ms = |at, offset: i64| (self.monotonic_ms(at) + offset).max(0).cast_unsigned();
        Some(TimeBounds {
            // The monotonic clock alone must not expire keys either.
            earliest_ms: time_ms(now.min(confirmed_until), offset.min),
            latest_ms: time_ms(now, offset.max) + 1,
        })
    }

    /// Waits until [`MajorityClock::now`] knows the time, and returns it.
    pub async fn wait_known(&self) -> TimeBounds {
        let mut changes = self.estimate.subscribe();
        loop {
            if let Some(time) = self.now() {
                return time;
            }
            // The sender is a part of `self`.
            let _ = changes.changed().await;
        }
    }

    /// Sets the members whose clocks count.
    pub(crate) fn set_voters(&self, voters: Vec<NodeId>) {
        let mut readings = self.readings.lock();
        readings.by_id.retain(|id, _| voters.contains(id));
        readings.voters = voters;
        self.update(&mut readings);
    }

    /// Records the clock in a response that has just arrived; 0: unknown. `sent` is the time of the request.
    pub(crate) fn record(&self, id: NodeId, clock_ms: u64, sent: Instant) {
        if clock_ms == 0 {
            return;
        }
        let mut readings = self.readings.lock();
        let reading = (self.offset_of(clock_ms, sent), Instant::now());
        readings.by_id.insert(id, reading);
        self.update(&mut readings);
    }

    fn update(&self, readings: &mut Readings) {
        let before = Instant::now();
        let own = self.offset_of(self.executor.clock_ms(), before);
        let offset_of = |id: &NodeId| match readings.by_id.get(id) {
            _ if *id == self.node_id => own,
            Some((offset, at)) if at.elapsed() <= self.reading_age_max => *offset,
            _ => UNKNOWN,
        };
        let bounds = median(&Vec::from_iter(readings.voters.iter().map(offset_of)));
        if bounds == UNKNOWN {
            return;
        }
        let offset = match *self.estimate.borrow() {
            None => bounds,
            Some(last) if readings.voters == [self.node_id] => last.offset,
            Some(last) => Offset {
                min: last.offset.min.clamp(bounds.min, bounds.max),
                max: last.offset.max.clamp(bounds.min, bounds.max),
            },
        };
        let confirmed_until = before + self.reading_age_max;
        self.estimate.send_replace(Some(Estimate {
            offset,
            confirmed_until,
        }));
        let skew_ms = (own.min - offset.min).max(offset.max - own.max);
        let is_skewed = skew_ms > WARNED_SKEW_MS;
        if is_skewed && !readings.has_warned {
            tracing::warn!(
                skew_ms,
                "the clock may differ from the time of deadlines; check NTP on all members"
            );
        }
        readings.has_warned = is_skewed;
    }

    /// Returns the offset of a clock that has shown `clock_ms` between `before` and now.
    fn offset_of(&self, clock_ms: u64, before: Instant) -> Offset {
        // Far above any real clock, and far below an overflow.
        let clock_ms = clock_ms.min(1 << 60).cast_signed();
        // Both clocks are rounded down.
        Offset {
            min: clock_ms - self.monotonic_ms(Instant::now()) - 1,
            max: clock_ms - self.monotonic_ms(before) + 1,
        }
    }

    /// Includes the sleep of a laptop, which would otherwise look like a jump of its wall clock.
    fn monotonic_ms(&self, at: Instant) -> i64 {
        (at.duration_since(self.origin) + self.executor.suspended()).as_millis() as i64
    }
}

/// Returns the bounds of the median: a majority has reached `min`, and a majority has not passed `max`.
fn median(clocks: &[Offset]) -> Offset {
    let mut mins = Vec::from_iter(clocks.iter().map(|clock| clock.min));
    let mut maxes = Vec::from_iter(clocks.iter().map(|clock| clock.max));
    mins.sort_unstable_by_key(|min| std::cmp::Reverse(*min));
    maxes.sort_unstable();
    let last_of_majority = clocks.len() / 2;
    match (mins.get(last_of_majority), maxes.get(last_of_majority)) {
        (Some(&min), Some(&max)) => Offset { min, max },
        _ => UNKNOWN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: i64 = 3_600_000;

    /// Returns the clock of member 1, whose wall clock is this machine's.
    fn clock(voters: &[NodeId]) -> MajorityClock {
        let clock = MajorityClock::new(1, Executor::default(), Timing::default());
        clock.set_voters(voters.to_vec());
        clock
    }

    fn respond(clock: &MajorityClock, id: NodeId, hours_ahead: i64) {
        let sent = Instant::now();
        let clock_ms = clock
            .executor
            .clock_ms()
            .saturating_add_signed(hours_ahead * HOUR_MS);
        clock.record(id, clock_ms, sent);
    }

    fn fall_silent(clock: &MajorityClock, id: NodeId) {
        clock.readings.lock().by_id.remove(&id);
    }

    /// Returns both bounds, in hours ahead of the member's wall clock.
    fn hours_ahead(clock: &MajorityClock) -> Option<[i64; 2]> {
        let time = clock.now()?;
        let own_ms = clock.executor.clock_ms().cast_signed();
        let hours = |ms: u64| (ms.cast_signed() - own_ms + HOUR_MS / 2).div_euclid(HOUR_MS);
        Some([time.earliest_ms, time.latest_ms].map(hours))
    }

    #[test]
    fn one_wrong_clock_among_three_changes_nothing() {
        for (others, expected) in [([5, 0], 0), ([-5, 0], 0), ([5, 5], 5), ([-5, -5], -5)] {
            let clock = clock(&[1, 2, 3]);
            assert_eq!(hours_ahead(&clock), None);
            respond(&clock, 2, others[0]);
            respond(&clock, 3, others[1]);
            assert_eq!(hours_ahead(&clock), Some([expected; 2]), "{others:?}");
        }
    }

    #[test]
    fn the_time_continues_if_one_voter_is_silent_and_another_is_wrong() {
        for wrong in [5, -5] {
            let clock = clock(&[1, 2, 3]);
            respond(&clock, 2, 0);
            respond(&clock, 3, 0);
            fall_silent(&clock, 3);
            respond(&clock, 2, wrong);
            assert_eq!(hours_ahead(&clock), Some([0, 0]));
        }
    }

    #[test]
    fn a_member_that_cannot_tell_which_clock_is_right_errs_on_the_late_side() {
        let clock = clock(&[1, 2, 3]);
        respond(&clock, 2, 5);
        // A learner does not count.
        respond(&clock, 4, 5);
        assert_eq!(hours_ahead(&clock), Some([0, 5]));
    }

    #[test]
    fn a_lone_voter_ignores_a_jump() {
        let clock = clock(&[1]);
        assert_eq!(hours_ahead(&clock), Some([0, 0]));
        // As if the wall clock had jumped an hour ahead.
        clock.estimate.send_modify(|estimate| {
            let offset = &mut estimate.as_mut().unwrap().offset;
            offset.min -= HOUR_MS;
            offset.max -= HOUR_MS;
        });
        clock.set_voters(vec![1]);
        assert_eq!(hours_ahead(&clock), Some([-1, -1]));
    }
}
