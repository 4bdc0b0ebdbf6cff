//! Adapts the copy rate of a gc job, so that it hardly slows the foreground.
//!
//! The foreground waits for the group commits of the log: one write and one sync each. A job copies for
//! [`COPY_TICKS`] and pauses for [`PAUSE_TICKS`]. The controller compares the mean latency of a group commit
//! in both phases, under the same load. If copying adds more than [`SLOWDOWN_PER_MILLE`], the rate decreases,
//! otherwise it increases. Without group commits the job is not limited and the rate does not change: the
//! next foreground load starts with the rate that suited the last one.

use std::time::Duration;

use nezha_gc::rate_limiter::UNBOUNDED;

/// Interval between two calls of [`RateController::next`].
pub(super) const TICK: Duration = Duration::from_millis(100);
/// Lengths of the two phases. The first sample of each phase is ignored, because it still belongs to the
/// other one.
const COPY_TICKS: u32 = 17;
const PAUSE_TICKS: u32 = 3;
/// Accepted increase of the group commit latency while a job copies, per 1000.
const SLOWDOWN_PER_MILLE: u64 = 100;
/// Minimum number of group commits for a mean latency. Smaller samples accumulate over several cycles.
const GROUPS_MIN: u64 = 5;
/// The foreground counts as idle after this many ticks without a group commit.
const IDLE_TICKS: u32 = 10;
/// Minimum rate of a job, in bytes per second.
const RATE_MIN: f64 = (4 << 20) as f64;
/// Initial rate, in bytes per second.
const RATE_START: f64 = (16 << 20) as f64;

/// Number of group commits, and the sum of their latencies in nanoseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) groups: u64,
    pub(super) nanos: u64,
}

impl Sample {
    fn add(&mut self, other: Sample) {
        self.groups += other.groups;
        self.nanos += other.nanos;
    }

    fn mean(self) -> Option<u64> {
        (self.groups >= GROUPS_MIN).then(|| self.nanos / self.groups)
    }
}

/// Inputs of the rate besides the latency of group commits.
#[derive(Debug, Clone, Copy)]
pub(super) struct RateInputs {
    /// A job is running.
    pub(super) copying: bool,
    /// Space is short: gc has priority over the foreground.
    pub(super) urgent: bool,
    /// Rate in bytes per second at which gc keeps up with writes.
    pub(super) needed: u64,
}

/// Invariant: the rate is between [`RATE_MIN`] and 1000 times [`RATE_START`].
#[derive(Debug)]
pub(super) struct RateController {
    rate: f64,
    tick: u32,
    copy: Sample,
    pause: Sample,
    /// Ticks since the last group commit.
    idle: u32,
}

impl RateController {
    pub(super) fn new() -> RateController {
        RateController {
            rate: RATE_START,
            tick: 0,
            copy: Sample::default(),
            pause: Sample::default(),
            idle: IDLE_TICKS,
        }
    }

    /// Takes the sample of the last tick, and returns the rate for the next one; 0 during a pause.
    pub(super) fn next(&mut self, sample: Sample, inputs: RateInputs) -> u64 {
        self.idle = match sample.groups {
            0 => self.idle.saturating_add(1),
            _ => 0,
        };
        if inputs.urgent || !inputs.copying || self.idle >= IDLE_TICKS {
            (self.tick, self.copy, self.pause) = (0, Sample::default(), Sample::default());
            return UNBOUNDED;
        }
        match self.tick {
            0 => {}
            tick if tick < COPY_TICKS => self.copy.add(sample),
            COPY_TICKS => {}
            _ => self.pause.add(sample),
        }
        self.tick += 1;
        if self.tick == COPY_TICKS + PAUSE_TICKS {
            self.adjust();
            self.tick = 0;
        }
        if self.tick >= COPY_TICKS {
            return 0;
        }
        let rate = self.rate.max(inputs.needed as f64) as u64;
        rate.min(UNBOUNDED - 1)
    }

    fn adjust(&mut self) {
        let (Some(copy), Some(pause)) = (self.copy.mean(), self.pause.mean()) else {
            return;
        };
        let slower_by = |per_mille: u64| copy.saturating_mul(1000) > pause.saturating_mul(1000 + per_mille);
        let factor = if slower_by(1000) {
            0.5
        } else if slower_by(SLOWDOWN_PER_MILLE) {
            0.8
        } else {
            1.25
        };
        self.rate = (self.rate * factor).clamp(RATE_MIN, RATE_START * 1000.0);
        (self.copy, self.pause) = (Sample::default(), Sample::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NORMAL: RateInputs = RateInputs {
        copying: true,
        urgent: false,
        needed: 0,
    };

    /// Runs cycles in which a group commit takes `copy` nanoseconds while a job copies and `pause` otherwise.
    /// Returns the last rate above 0.
    fn after_cycles(
        rate_controller: &mut RateController,
        cycles: u32,
        copy: u64,
        pause: u64,
        inputs: RateInputs,
    ) -> u64 {
        let (mut last, mut rate) = (0, rate_controller.next(Sample::default(), inputs));
        for _ in 0..cycles * (COPY_TICKS + PAUSE_TICKS) {
            let nanos = if rate == 0 { pause } else { copy };
            if rate > 0 {
                last = rate;
            }
            let sample = Sample {
                groups: 100,
                nanos: nanos * 100,
            };
            rate = rate_controller.next(sample, inputs);
        }
        last
    }

    #[test]
    fn rate_adapts_to_foreground_latency() {
        let start = RATE_START as u64;
        let mut rate_controller = RateController::new();
        assert!(after_cycles(&mut rate_controller, 10, 1_000_000, 1_000_000, NORMAL) > start * 4);
        assert!(after_cycles(&mut rate_controller, 60, 1_200_000, 1_000_000, NORMAL) < start / 2);
        assert_eq!(
            after_cycles(&mut rate_controller, 60, 1_200_000, 1_000_000, NORMAL),
            RATE_MIN as u64,
            "the rate has a minimum"
        );
        let needed = RateInputs {
            needed: 3 * start,
            ..NORMAL
        };
        assert_eq!(
            after_cycles(&mut rate_controller, 3, 1_200_000, 1_000_000, needed),
            3 * start
        );
    }

    #[test]
    fn rate_is_unlimited_without_foreground_or_when_urgent() {
        let mut rate_controller = RateController::new();
        let busy = Sample {
            groups: 100,
            nanos: 100,
        };
        assert_eq!(rate_controller.next(busy, NORMAL), RATE_START as u64);
        for _ in 1..IDLE_TICKS {
            assert!(
                rate_controller.next(Sample::default(), NORMAL) < UNBOUNDED,
                "only pauses"
            );
        }
        for _ in 0..10 * (COPY_TICKS + PAUSE_TICKS) {
            assert_eq!(rate_controller.next(Sample::default(), NORMAL), UNBOUNDED);
        }
        // Regression: a job kept its unlimited rate for minutes after the foreground load had started.
        assert_eq!(rate_controller.next(busy, NORMAL), RATE_START as u64);
        let urgent = RateInputs {
            urgent: true,
            ..NORMAL
        };
        for _ in 0..2 * (COPY_TICKS + PAUSE_TICKS) {
            assert_eq!(rate_controller.next(busy, urgent), UNBOUNDED, "no pauses either");
        }
    }

    #[test]
    fn small_samples_accumulate() {
        let mut rate_controller = RateController::new();
        let mut rate = rate_controller.next(Sample::default(), NORMAL);
        for tick in 0..20 * (COPY_TICKS + PAUSE_TICKS) {
            // At most one group per tick: a single pause has fewer than GROUPS_MIN.
            let groups = u64::from(tick % 4 != 3);
            let nanos = groups * if rate == 0 { 1_000_000 } else { 3_000_000 };
            rate = rate_controller.next(Sample { groups, nanos }, NORMAL);
        }
        assert_eq!(rate_controller.rate, RATE_MIN);
    }
}
