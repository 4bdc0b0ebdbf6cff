//! Unexpected process exits: finds the fault that explains each of them, and restarts the member.

use std::time::Duration;

use super::FaultKind;
use super::executor::Executor;
use super::target_cluster::{Api, Exit, TargetCluster};
use super::undo::{ActiveFault, Undo, explains_exit};
use nezha_checker::history::Fault;

/// How long after its end a fault may still cause an exit, such as while a member replays its log.
const AFTERMATH: Duration = Duration::from_secs(8);
/// Number of unexplained exits after which a member is not restarted.
const UNEXPLAINED_MAX: u32 = 3;

impl<V: TargetCluster, A: Api> Executor<V, A> {
    /// Handles an unexpected exit of a process.
    pub(super) fn ended(&mut self, member: usize, exit: &Exit) {
        let name = self.name(member);
        let how = match (exit.code, exit.signal) {
            (Some(code), _) => format!("exit code {code}"),
            (None, Some(signal)) => format!("signal {signal}"),
            (None, None) => "no exit code".to_owned(),
        };
        let cause = self
            .active
            .iter()
            .find(|fault| fault.holds.contains(&member) && explains_exit(fault.kind, exit.code, exit.signal))
            .map(|fault| (fault.kind, Some(fault.number)));
        let past = || {
            let (kind, at) = self.past.get(&member)?;
            let may = explains_exit(*kind, exit.code, exit.signal);
            // The exit may have followed directly after the last check: a membership change takes many
            // seconds.
            let soon = self.last_restart_check.saturating_duration_since(*at) < AFTERMATH;
            (soon && may).then_some((*kind, None))
        };
        let cause = cause.or_else(past);
        let detail = match cause {
            Some((kind, number)) => {
                self.fatal_faults.extend(number);
                format!("{how}, caused by {}", kind.name())
            }
            None => {
                *self.unexplained.entry(member).or_default() += 1;
                let finding = format!(
                    "{name} exited unexpectedly with {how}; end of its log:\n{}",
                    exit.log.trim_end()
                );
                self.report.findings.push(finding);
                format!("{how}, unexplained")
            }
        };
        self.log(&format!("{name} exited: {detail}"));
        let now = self.recorder.now();
        self.recorder.fault(Fault {
            kind: "exit".to_owned(),
            members: vec![name],
            detail,
            began: now,
            ended: Some(now),
        });
        // A member under a fault is started when the fault is undone.
        for fault in &mut self.active {
            // Other faults wait for its end.
            if fault.kind == FaultKind::KillAtInstall && Some((fault.kind, Some(fault.number))) == cause {
                fault.until = Duration::ZERO;
            }
        }
        if self.active.iter().any(|fault| fault.holds.contains(&member)) {
            return;
        }
        if self.is_abandoned(member) {
            self.log(&format!(
                "{} exits repeatedly and is not restarted",
                self.name(member)
            ));
            return;
        }
        if let Err(error) = self.cluster.start(member) {
            self.failed("restarting a member", &error);
        }
    }

    /// Whether an active fault has had an effect. Faults of system calls count only if the process has
    /// exited. Disk errors also count if the staging of a snapshot has failed, which a member survives.
    pub(super) fn had_effect(&mut self, fault: &ActiveFault) -> bool {
        if self.fatal_faults.contains(&fault.number) {
            return true;
        }
        if let Undo::DiskErrors(member) = fault.undo {
            return self.cluster.has_staging_failed(member).unwrap_or_else(|error| {
                self.failed("checking a disk", &error);
                false
            });
        }
        !matches!(
            fault.kind,
            FaultKind::Eio | FaultKind::KillAtCall | FaultKind::KillAtInstall
        )
    }

    /// Whether a member is not restarted any more, because of its unexplained exits.
    pub fn is_abandoned(&self, member: usize) -> bool {
        self.unexplained.get(&member).copied().unwrap_or(0) >= UNEXPLAINED_MAX
    }

    /// Records that a process did not exit cleanly after SIGTERM.
    pub(super) fn stop_failed(&mut self, member: usize, exit: &Exit) {
        let name = self.name(member);
        let how = format!("exit code {:?}, signal {:?}", exit.code, exit.signal);
        let log = exit.log.trim_end();
        self.report.findings.push(format!(
            "{name} did not stop cleanly on SIGTERM: {how}; end of its log:\n{log}"
        ));
    }
}
