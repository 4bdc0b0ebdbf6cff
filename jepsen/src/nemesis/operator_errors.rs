//! Operator errors as faults. The cluster must refuse them or tolerate them.

use super::FaultKind;
use super::executor::{Executor, InjectError};
use super::inject::{Injected, postponed};
use super::links::rotate;
use super::schedule::PlannedFault;
use super::target_cluster::{Api, Refused, TargetCluster};
use super::undo::{REFUSED, Undo};

impl<V: TargetCluster, A: Api> Executor<V, A> {
    pub(super) fn restore_older_copy(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let target = self.free_targets(planned)?[0];
        let number = self.record(planned.kind, &[target], String::new());
        match self.cluster.restore_older_copy(target) {
            Ok(Some(exit)) if exit.code == Some(REFUSED) => {}
            Ok(Some(exit)) => self.stop_failed(target, &exit),
            Ok(None) => {
                let text = format!("{} runs with an older copy of its disk", self.name(target));
                self.report.findings.push(text);
            }
            Err(error) if error.downcast_ref::<Refused>().is_some() => {
                self.log(&format!("cannot start with an older copy: {error:#}"));
                self.uncount(planned.kind);
                return Ok(Injected::over(number));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(Injected {
            number,
            undo: Undo::Replace(target),
            holds: vec![target],
        })
    }

    /// Kills as many followers as the cluster can lose, and requests the removal of a live one, which must be
    /// refused.
    pub(super) fn request_removal(&mut self) -> Result<Injected, InjectError> {
        let leader = self.leader();
        let mut followers: Vec<usize> = self.free().into_iter().filter(|m| Some(*m) != leader).collect();
        let dead_count = (self.members.len() - 1) / 2;
        if self.members.len().is_multiple_of(2) || followers.len() <= dead_count {
            return postponed("the removal would leave a live majority, or members are under another fault");
        }
        let pick = self.draw();
        rotate(&mut followers, pick);
        let live = followers[dead_count];
        let dead = followers[..dead_count].to_vec();
        let detail = format!("removal of {} while others are dead", self.name(live));
        let number = self.record(FaultKind::RemoveLive, &dead, detail);
        for member in &dead {
            self.cluster.kill(*member)?;
        }
        if self.cluster.request_removal(live)? {
            let text = format!(
                "{} was removed, which left the cluster without a live majority",
                self.name(live)
            );
            self.report.findings.push(text);
        }
        Ok(Injected {
            number,
            undo: Undo::Start(dead.clone()),
            holds: dead,
        })
    }

    pub(super) fn fail_log_output(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let target = self.free_targets(planned)?[0];
        let number = self.record(
            planned.kind,
            &[target],
            "restarted with a failing log output".to_owned(),
        );
        if let Some(exit) = self.cluster.fail_log_output(target, true)? {
            self.stop_failed(target, &exit);
        }
        Ok(Injected {
            number,
            undo: Undo::LogOutput(target),
            holds: vec![target],
        })
    }
}
