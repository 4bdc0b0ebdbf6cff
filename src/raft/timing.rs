//! Derives all waits between members from the heartbeat interval and the election timeout.
//! `docs/internals/timing.md` has them as a table.

use std::time::Duration;

/// The two configured times of a member, and the waits that follow from them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// Interval of heartbeats, and of the repetitions of a request that has failed. At least 20 ms.
    pub heartbeat: Duration,
    /// Time without a leader before the first election. At least four heartbeats.
    pub election: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(200),
            election: Duration::from_secs(1),
        }
    }
}

impl Timing {
    /// Time after a message of its leader in which a follower refuses its vote to others.
    pub fn lease(&self) -> Duration {
        self.election * 2 / 3
    }

    /// Time without a confirmation after which a member no longer has a leader.
    pub fn leader_timeout(&self) -> Duration {
        self.election * 4 / 3
    }

    /// Time without a response after which a request, name lookup or connection counts as silent. The caller
    /// then starts another attempt, or decides without this member. A late response still counts.
    pub fn silence(&self) -> Duration {
        self.election
    }

    /// Time after which a fault of a link or a disk is no short stall any more, and is reported.
    pub fn outage(&self) -> Duration {
        self.election * 3
    }

    /// Time after which a silent attempt ends. A transfer that makes progress is not silent. An election
    /// timeout below the default does not shorten it, because name servers and disks do not become faster.
    pub fn attempt_timeout(&self) -> Duration {
        self.election.max(Self::default().election) * 10
    }
}
