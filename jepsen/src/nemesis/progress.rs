//! Checks that a healthy, connected majority acknowledges writes while the faults of the others remain.

use std::time::{Duration, Instant};

use super::executor::Executor;
use super::target_cluster::{Api, Side, TargetCluster};
use super::undo::{Link, Undo};

/// Time limit until the majority acknowledges a write.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(30);

/// Since when the end of a fault waits for a write, and the number of operations before that time.
pub(super) type Progress = Option<(Instant, usize)>;

impl<V: TargetCluster, A: Api> Executor<V, A> {
    /// Whether the faults that are due at `now` must remain, because no later write was acknowledged yet. An
    /// earlier write proves nothing: a fault takes effect a moment after its injection. Records a finding
    /// after the time limit.
    pub(super) fn waits_for_progress(&mut self, now: Duration) -> bool {
        let start = (self.cluster.now(), self.recorder.invoked());
        let (since, invoked) = self.progress.take().unwrap_or(start);
        let is_due = self.active.iter().any(|fault| fault.until <= now);
        if !is_due
            || invoked == 0
            || !self.report.findings.is_empty()
            || self.recorder.has_write_after(invoked)
        {
            return false;
        }
        let Some(majority) = self.healthy_majority() else {
            return false;
        };
        if self.cluster.now() - since < PROGRESS_TIMEOUT {
            self.progress = Some((since, invoked));
            return true;
        }
        let names = Vec::from_iter(majority.into_iter().map(|member| self.name(member))).join(",");
        let faults = self.recorder.active_faults().join(",");
        self.report.findings.push(format!(
            "no progress: {names} are healthy and connected, but acknowledged no write for \
             {PROGRESS_TIMEOUT:?}; active faults: {faults}"
        ));
        false
    }

    /// Returns a majority without faults of its processes, its disks, and the links among it and to clients.
    fn healthy_majority(&mut self) -> Option<Vec<usize>> {
        let mut free = self.free();
        let mut bad_links: Vec<Link> = Vec::new();
        for fault in &self.active {
            match &fault.undo {
                Undo::Partition(links) | Undo::Loss(links) | Undo::Delay(links) | Undo::HalfOpen(links) => {
                    bad_links.extend(links);
                }
                Undo::ClosedPorts(member) => bad_links.push((Side::Clients, Side::Member(*member))),
                // The default timeouts must work with these disks.
                Undo::SlowSyncs(members) => free.extend(members),
                // The voters are not known exactly during a change.
                undo if undo.is_membership() => return None,
                _ => {}
            }
        }
        let subset = |bits: u32| {
            let positions = (0..free.len()).filter(|at| bits >> at & 1 == 1);
            Vec::from_iter(positions.map(|at| free[at]))
        };
        (0..1 << free.len()).map(subset).find(|members| {
            let is_inside = |side: &Side| !matches!(side, Side::Member(member) if !members.contains(member));
            2 * members.len() > self.members.len()
                && !bad_links
                    .iter()
                    .any(|(from, to)| is_inside(from) && is_inside(to))
        })
    }
}
