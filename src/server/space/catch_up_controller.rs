//! Chooses the rate at which lagging members receive log entries and snapshots.

use nezha_vlog::LogId;

use nezha_gc::rate_limiter::UNBOUNDED;

/// Minimum rate at which a lagging member catches up while clients write, in bytes per second. Without a
/// limit, the latency of clients is several times higher. Half this rate did not lower it further, but left
/// the cluster with one replica less for twice as long.
const RATE_MIN: u64 = 64 << 20;

/// Clients count as idle after this many ticks without a group commit, and commits as blocked after this many
/// ticks without progress. A slow disk can cause a few such ticks.
const IDLE_TICKS: u32 = 10;

/// State of this node at a tick.
#[derive(Debug, Clone, Copy)]
pub struct CatchUpInputs {
    /// Space is short. The log that a lagging member needs takes space until the member has caught up.
    pub urgent: bool,
    /// Group commits of the log since the last tick.
    pub groups: u64,
    /// Growth of the log in bytes per second.
    pub write_rate: u64,
    pub last: Option<LogId>,
    pub committed: Option<LogId>,
}

#[derive(Debug)]
pub struct CatchUpController {
    /// Committed log id at the last tick.
    committed: Option<LogId>,
    /// Ticks since the last group commit.
    idle: u32,
    /// Ticks during which entries waited and none was committed.
    blocked: u32,
}

impl CatchUpController {
    pub fn new() -> CatchUpController {
        CatchUpController {
            committed: None,
            idle: IDLE_TICKS,
            blocked: 0,
        }
    }

    /// Returns the rate until the next tick, in bytes per second; [`UNBOUNDED`] for no limit.
    pub fn next(&mut self, inputs: CatchUpInputs) -> u64 {
        let count = |ticks: u32, continues: bool| if continues { ticks.saturating_add(1) } else { 0 };
        self.idle = count(self.idle, inputs.groups == 0);
        let before = std::mem::replace(&mut self.committed, inputs.committed);
        let is_blocked = inputs.committed == before && inputs.last > inputs.committed;
        self.blocked = count(self.blocked, is_blocked);
        // If nothing is committed, the majority may need the lagging member.
        if inputs.urgent || self.blocked >= IDLE_TICKS || self.idle >= IDLE_TICKS {
            UNBOUNDED
        } else {
            // At a lower rate, a member would never catch up under heavy writes.
            RATE_MIN.max(2 * inputs.write_rate)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        let mut controller = CatchUpController::new();
        let mut next = |groups, urgent, last, committed| {
            controller.next(CatchUpInputs {
                urgent,
                groups,
                write_rate: 100 << 20,
                last: id(last),
                committed: id(committed),
            })
        };
        assert_eq!(next(0, false, 9, 9), UNBOUNDED, "no client writes");
        assert_eq!(next(100, false, 20, 19), 200 << 20);
        assert_eq!(next(100, false, 30, 19), 200 << 20, "the disk is slow");
        let last = (0..IDLE_TICKS).map(|_| next(100, false, 30, 19)).last();
        assert_eq!(last, Some(UNBOUNDED), "nothing was committed");
        assert_eq!(next(100, false, 40, 39), 200 << 20);
        assert_eq!(next(100, true, 50, 49), UNBOUNDED, "space is short");
        assert_eq!(next(0, false, 50, 50), 200 << 20, "a short pause");
        let last = (0..IDLE_TICKS).map(|_| next(0, false, 50, 50)).last();
        assert_eq!(last, Some(UNBOUNDED));
    }
}
