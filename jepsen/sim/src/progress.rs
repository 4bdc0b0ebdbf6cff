//! R25, R28: a connected majority commits within a time that follows from the conditions, in few terms.

use std::sync::Arc;
use std::time::Duration;

use nezha_raft::SnapshotStep;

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
        let first = self.term();
        let end = self.sim.elapsed() + CALM;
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
        let last = self.term();
        let limit = first + transfers;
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
            && let Some(leader) = self.leader()
            && self.inject_lasting_fault()
        {
            self.wait_for_write_without(leader);
            self.heal();
        }
    }

    /// Waits until the members other than the host `faulty` acknowledge a write.
    ///
    /// They may first need a snapshot to form a majority. The time limit of a commit does not cover its many
    /// syncs, and therefore starts again after it.
    fn wait_for_write_without(&mut self, faulty: usize) {
        const WRITE: &str = "the majority acknowledges a write (R25)";
        let invoked = self.recorder.invoked();
        let has_write = |runner: &Runner<'_>| runner.recorder.has_write_after(invoked);
        let is_decided = |runner: &Runner<'_>| has_write(runner) || runner.majority_needs_snapshot(faulty);
        let what = format!("{WRITE}, or needs a snapshot");
        if !self.wait_at_most(&what, self.commit_limit(), is_decided) || has_write(self) {
            return;
        }
        let is_installed = |runner: &Runner<'_>| !runner.majority_needs_snapshot(faulty);
        if self.wait_for(
            "the majority has its snapshot (R25)",
            SETTLE_TIMEOUT,
            is_installed,
        ) {
            self.wait_for_write(WRITE);
        }
    }

    /// Whether no majority remains without the host `faulty` and the members that receive a snapshot.
    fn majority_needs_snapshot(&self, faulty: usize) -> bool {
        let others = self
            .members()
            .filter(|host| !Arc::ptr_eq(host, &self.hosts[faulty]));
        let steps = others.filter_map(|host| host.running()?.raft.monitor().incoming_snapshot().step());
        let receivers = steps
            .filter(|step| !matches!(step, SnapshotStep::Refused(_)))
            .count();
        let members = self.members().count();
        members - 1 - receivers <= members / 2
    }

    /// Waits until a write that starts after this call is acknowledged.
    fn wait_for_write(&mut self, what: &str) -> bool {
        let invoked = self.recorder.invoked();
        self.wait_at_most(what, self.commit_limit(), |runner| {
            runner.recorder.has_write_after(invoked)
        })
    }

    /// Time in which a connected majority must commit. `jepsen/sim/README.md` explains the formula.
    fn commit_limit(&self) -> Duration {
        Duration::from_secs(10) + 20 * self.conditions.round()
    }
}
