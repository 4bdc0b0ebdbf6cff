//! The history's replicated clock, which follows the leader's wall clock.
//!
//! Lookups by time need times that ascend with revisions, but a change keeps the time with which it was
//! stored. If the wall clock goes back, the times on one side of that **step** are wrong. We trust the newest
//! clock, and so assume that the earlier times were ahead, unless the clock later jumps back to them.
//! [`HistoryState::corrected_ms`] moves each wrong time to the nearest right one, so that times ascend again.

use nezha_api::CLOCK_INTERVAL_MS;

use super::HistoryState;

/// The time ignores a clock that is up to this much behind it, such as that of a new leader.
const SKEW_MAX_MS: u64 = 1000;
/// A clock that passes the time before a step from further behind than this has jumped.
const JUMP_MIN_MS: u64 = 5000;
/// Maximum number of steps. The oldest ones are merged.
const STEPS_MAX: usize = 16;

/// The time went back from `before_ms` to `after_ms`.
#[derive(Clone, Copy, PartialEq, Eq, prost::Message)]
pub struct ClockStep {
    /// First revision after the step.
    #[prost(uint64, tag = "1")]
    revision: u64,
    #[prost(uint64, tag = "2")]
    before_ms: u64,
    #[prost(uint64, tag = "3")]
    after_ms: u64,
    /// Whether the clock has jumped forward again, so that the times after the step were wrong.
    #[prost(bool, tag = "4")]
    is_reverted: bool,
}

impl HistoryState {
    /// Sets the time of the changes from `revision` on.
    pub fn set_clock(&mut self, clock_ms: u64, revision: u64) {
        let before_ms = self.time_ms;
        if (clock_ms..=clock_ms.saturating_add(SKEW_MAX_MS)).contains(&before_ms) {
            return;
        }
        self.time_ms = clock_ms;
        for step in &mut self.clock_steps {
            let has_jumped = before_ms.saturating_add(JUMP_MIN_MS) < step.before_ms;
            step.is_reverted = clock_ms >= step.before_ms && (step.is_reverted || has_jumped);
            if clock_ms >= step.before_ms && !step.is_reverted {
                // The clock has passed this time without a jump, so a later jump belongs to another step.
                step.before_ms = 0;
            }
        }
        if clock_ms < before_ms {
            self.clock_steps.push(ClockStep {
                revision,
                before_ms,
                after_ms: clock_ms,
                is_reverted: false,
            });
        }
        if self.clock_steps.len() > STEPS_MAX {
            let oldest = self.clock_steps.remove(0);
            let next = &mut self.clock_steps[0];
            // No clock can revert the merged step.
            next.before_ms = 0;
            next.is_reverted = false;
            next.after_ms = next.after_ms.min(oldest.after_ms);
        }
    }

    /// Like [`HistoryState::set_clock`] for the stamp of a command. It never goes back, because commands may
    /// overtake each other on their way into the log.
    pub fn stamp(&mut self, time_ms: u64, revision: u64) {
        self.set_clock(time_ms.max(self.time_ms), revision);
        if self.exact_from == 0 {
            self.exact_from = revision;
            self.exact_from_ms = self.time_ms;
        }
    }

    /// Returns the time to which the clock last went back; 0 if it never has.
    pub fn last_step_ms(&self) -> u64 {
        self.clock_steps.last().map_or(0, |step| step.after_ms)
    }

    /// Returns the time of a change of `revision` that was stored with `time_ms`. A time before the first
    /// stamp may be early, so it counts as the latest one at which the change can have been sent.
    pub fn corrected_ms(&self, revision: u64, time_ms: u64) -> u64 {
        let time_ms = self.without_steps(revision, time_ms);
        let latest_ms = time_ms.saturating_add(CLOCK_INTERVAL_MS);
        match self.exact_from {
            0 => latest_ms,
            first if revision < first => latest_ms.min(self.without_steps(first, self.exact_from_ms)),
            _ => time_ms,
        }
    }

    fn without_steps(&self, revision: u64, time_ms: u64) -> u64 {
        self.clock_steps.iter().fold(time_ms, |time_ms, step| {
            match (step.is_reverted, revision < step.revision) {
                (false, true) => time_ms.min(step.after_ms),
                (true, false) => time_ms.max(step.before_ms),
                _ => time_ms,
            }
        })
    }

    /// Whether the leader must log its clock even without a write: it has gone back, or it reaches the time
    /// before a step. Without entries shortly before this time, a pause between two writes would look like a
    /// jump.
    pub fn needs_clock(&self, clock_ms: u64) -> bool {
        let is_reached = |step: &ClockStep| {
            self.time_ms < step.before_ms && step.before_ms <= clock_ms.saturating_add(JUMP_MIN_MS)
        };
        clock_ms.saturating_add(SKEW_MAX_MS) < self.time_ms || self.clock_steps.iter().any(is_reached)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    /// Writes one revision at each of `seconds`, and returns their corrected times. No client writes during
    /// `idle`.
    fn corrected(seconds: &[u64], idle: std::ops::Range<u64>) -> Vec<u64> {
        let mut clock = HistoryState::default();
        clock.stamp(0, 1);
        let mut stored = Vec::new();
        for (revision, second) in (1..).zip(seconds) {
            clock.set_clock(second * 1000, revision);
            stored.push((revision, clock.time_ms));
            for second in idle.clone().filter(|_| *second == idle.start) {
                if clock.needs_clock(second * 1000) {
                    clock.set_clock(second * 1000, revision + 1);
                }
            }
        }
        let corrected = stored
            .into_iter()
            .map(|(revision, time_ms)| clock.corrected_ms(revision, time_ms));
        corrected.map(|time_ms| time_ms / 1000).collect()
    }

    #[test]
    fn a_wrong_clock_changes_only_the_times_of_its_own_writes() {
        assert_eq!(corrected(&[500, 901, 902, 503], 0..0), [500, 503, 503, 503]);
        assert_eq!(corrected(&[500, 1, 2, 503], 0..0), [500, 500, 500, 503]);
        assert_eq!(
            corrected(&[500, 901, 502, 903, 504], 0..0),
            [500, 502, 502, 504, 504]
        );
        assert_eq!(corrected(&[500, 1, 502, 3, 504], 0..0), [500, 500, 502, 502, 504]);
        // The right clock passes the wrong time while no client writes.
        assert_eq!(corrected(&[500, 601, 502, 700], 502..700), [500, 502, 502, 700]);
        // A second wrong clock leaves the first correction in place.
        assert_eq!(
            corrected(&[500, 601, 502, 700, 1, 710], 502..700),
            [500, 502, 502, 700, 700, 710]
        );
    }

    #[test]
    fn a_time_before_the_first_stamp_counts_as_a_second_later() {
        let mut clock = HistoryState::default();
        clock.set_clock(7000, 3);
        assert_eq!(clock.corrected_ms(3, 7000), 8000);
        clock.stamp(7300, 4);
        let times = [(2, 5000), (3, 7000), (4, 7300)].map(|(revision, ms)| clock.corrected_ms(revision, ms));
        assert_eq!(times, [6000, 7300, 7300]);
        clock.stamp(2000, 5);
        assert_eq!((clock.time_ms, clock.last_step_ms()), (7300, 0), "a late command");
    }

    #[test]
    fn corrected_times_ascend_and_end_at_the_clock() {
        let mut rng = StdRng::seed_from_u64(5);
        for _ in 0..2000 {
            let seconds: Vec<u64> = (0..rng.random_range(1..60))
                .map(|_| rng.random_range(0..20) * 2)
                .collect();
            let times = corrected(&seconds, 0..0);
            assert!(
                times.is_sorted() && times.last() == seconds.last(),
                "{seconds:?}: {times:?}"
            );
        }
    }
}
