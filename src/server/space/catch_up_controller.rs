//! Chooses the rate at which lagging members receive log entries and snapshots.

use std::time::Duration;

use nezha_vlog::LogId;
use tokio::time::Instant;

use nezha_gc::rate_limiter::UNBOUNDED;

/// Minimum rate at which a lagging member catches up while clients write, in bytes per second. Without a
/// limit, the latency of clients is several times higher. Half this rate did not lower it further, but left
/// the cluster with one replica less for twice as long.
const RATE_MIN: u64 = 64 << 20;

/// The rate has no limit after this time without a commit: clients are idle, or the majority needs the
/// lagging member.
const IDLE: Duration = Duration::from_secs(1);

/// Weight of one sample in the moving average `idle_share`.
const SAMPLE_WEIGHT: f64 = 0.1;
/// Highest `idle_share`. It allows 16 times [`RATE_MIN`].
const IDLE_SHARE_MAX: f64 = 15.0 / 16.0;

/// State of this node.
#[derive(Debug, Clone, Copy)]
pub struct CatchUpInputs {
    pub now: Instant,
    /// Space is short. The log that a lagging member needs takes space until the member has caught up.
    pub urgent: bool,
    /// Growth of the log in bytes per second.
    pub write_rate: u64,
    pub committed: Option<LogId>,
    /// The last log entry. A write is in progress unless it is committed.
    pub last: Option<LogId>,
}

#[derive(Debug, Default)]
pub struct CatchUpController {
    committed: Option<LogId>,
    committed_at: Option<Instant>,
    /// Recent share of the time without a write in progress. It falls if a transfer delays the writes.
    idle_share: f64,
}

impl CatchUpController {
    /// Returns the rate until the next call, in bytes per second; [`UNBOUNDED`] for no limit.
    pub fn next(&mut self, inputs: CatchUpInputs) -> u64 {
        if inputs.committed != self.committed {
            self.committed = inputs.committed;
            self.committed_at = Some(inputs.now);
        }
        if inputs.urgent || self.committed_at.is_none_or(|at| inputs.now - at >= IDLE) {
            self.idle_share = 0.0;
            UNBOUNDED
        } else {
            let sample = if inputs.last == inputs.committed {
                IDLE_SHARE_MAX
            } else {
                0.0
            };
            self.idle_share += (sample - self.idle_share) * SAMPLE_WEIGHT;
            let rate = (RATE_MIN as f64 / (1.0 - self.idle_share)) as u64;
            // At a lower rate, a member would never catch up under heavy writes.
            rate.max(2 * inputs.write_rate)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_use_the_time_that_clients_leave() {
        let (mut controller, now) = (CatchUpController::default(), Instant::now());
        let id = |index| {
            Some(LogId {
                index,
                ..LogId::default()
            })
        };
        let factors = [1, 0, 1].map(|uncommitted| {
            let inputs = CatchUpInputs {
                now,
                urgent: false,
                write_rate: 1000,
                committed: id(7),
                last: id(7 + uncommitted),
            };
            for _ in 0..60 {
                controller.next(inputs);
            }
            controller.next(inputs) / RATE_MIN
        });
        assert_eq!(factors, [1, 15, 1]);
    }

    /// Regression: without the exception for uncommitted entries, a cluster whose majority needed a lagging
    /// member was unavailable for longer.
    #[test]
    fn catch_up_is_limited_while_writes_are_committed() {
        let id = |index| {
            Some(LogId {
                term: 1,
                node: 1,
                index,
            })
        };
        let mut controller = CatchUpController::default();
        let start = Instant::now();
        for (case, millis, urgent, committed, rate) in [
            ("clients write", 0, false, 19, 200 << 20),
            ("the disk is slow", 500, false, 19, 200 << 20),
            ("nothing is committed", 1000, false, 19, UNBOUNDED),
            ("commits continue", 1100, false, 39, 200 << 20),
            ("space is short", 1200, true, 49, UNBOUNDED),
        ] {
            let inputs = CatchUpInputs {
                now: start + Duration::from_millis(millis),
                urgent,
                write_rate: 100 << 20,
                committed: id(committed),
                last: id(committed + 1),
            };
            assert_eq!(controller.next(inputs), rate, "{case}");
        }
    }
}
