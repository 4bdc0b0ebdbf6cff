//! R25, R28: a connected majority commits within a time that follows from the conditions, in few terms.

use std::time::Duration;

use crate::runner::Runner;

/// Time limit until all members run after the repair, in a quick run.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(40);
/// Time without faults at the start of a slow run: once without load, and once with it.
const CALM: Duration = Duration::from_secs(10);
/// Highest term in which a new cluster commits its first entries.
const FIRST_TERM_MAX: u64 = 4;
/// Further terms without faults if the disks differ, because leadership may move to a faster one.
const TRANSFERS_MAX: u64 = 2;

impl Runner<'_> {
    /// Checks that a new cluster commits in an early term, and keeps its leader while only heartbeats confirm
    /// it. Returns false after a violation. (R28)
    pub(crate) fn check_idle_cluster(&mut self) -> bool {
        if !self.wait_at_most(
            "the new cluster commits (R28)",
            self.commit_limit(),
            Runner::is_converged,
        ) {
            return false;
        }
        let term = self.term();
        if term > FIRST_TERM_MAX {
            self.violated(format!(
                "R28: first commit in term {term}, limit {FIRST_TERM_MAX}"
            ));
        }
        self.check_terms("without load");
        self.result.violations.is_empty()
    }

    /// Checks that a cluster without faults keeps its leader under load, and acknowledges writes. (R28)
    pub(crate) fn check_loaded_cluster(&mut self) {
        self.check_terms("under load");
        self.wait_for_write("the cluster acknowledges a write (R28)");
    }

    fn check_terms(&mut self, phase: &str) {
        if self.conditions.is_quick() {
            return;
        }
        let (first, end) = (self.term(), self.sim.elapsed() + CALM);
        while self.sim.elapsed() < end {
            if !self.step() {
                return;
            }
        }
        let transfers = if self.conditions.has_equal_disks() {
            0
        } else {
            TRANSFERS_MAX
        };
        let (last, limit) = (self.term(), first + transfers);
        if last > limit {
            self.violated(format!(
                "R28: the term rose from {first} to {last} in {CALM:?} {phase}, limit {limit}"
            ));
        }
    }

    /// Checks that the other members acknowledge a write while a fault of the leader remains. (R25)
    pub(crate) fn check_progress(&mut self) {
        let is_settled = |runner: &Runner<'_>| runner.is_serving() && !runner.operator.is_busy();
        if self.wait_for("all members run", SETTLE_TIMEOUT, is_settled)
            && self.wait_for_write("the repaired cluster acknowledges a write (R25)")
            && self.wait_for("a member leads", SETTLE_TIMEOUT, is_settled)
            && self.inject_lasting_fault()
        {
            self.wait_for_write("the majority acknowledges a write (R25)");
            self.heal();
        }
    }

    /// Waits until a write that starts after this call is acknowledged.
    fn wait_for_write(&mut self, what: &str) -> bool {
        let invoked = self.recorder.invoked();
        self.wait_at_most(what, self.commit_limit(), |runner| {
            runner.recorder.has_write_after(invoked)
        })
    }

    /// Time in which a connected majority must commit. `docs/internals/simulation.md` explains the formula.
    fn commit_limit(&self) -> Duration {
        Duration::from_secs(10) + 20 * self.conditions.round()
    }
}
