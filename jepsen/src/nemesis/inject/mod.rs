//! Injects each kind of fault: chooses the affected members, applies the fault, and decides how it will be
//! undone.

mod network;

use std::time::{Duration, Instant};

use super::FaultKind;
use super::executor::{Executor, InjectError};
use super::links::rotate;
use super::schedule::{
    BurstFault, Maintenance, Parameters, PlannedFault, PowerCut, Stalled, Syscalls, Target,
};
use super::target_cluster::{Api, TargetCluster};
use super::undo::{ActiveFault, Undo};

/// Marks faults of the leader in the detail of a recorded fault.
pub const OF_THE_LEADER: &str = "of the leader";

/// Extra downtime of the last member after a power cut, so that the others have elected a leader.
const LAST_EXTRA_DOWNTIME: Duration = Duration::from_millis(3000);

/// Injection that blocks syncs until it ends.
const HUNG_SYNCS: &str = "fsync,fdatasync:delay_enter=600s";

/// Result of an injection.
pub(super) struct Injected {
    pub(super) number: usize,
    pub(super) undo: Undo,
    pub(super) holds: Vec<usize>,
}

impl Injected {
    /// The fault has already ended.
    pub(super) fn over(number: usize) -> Injected {
        Injected {
            number,
            undo: Undo::Nothing,
            holds: Vec::new(),
        }
    }
}

/// Whether the fault loses a disk or changes members. Only one of these is active at a time, so that a
/// majority of the others has the data before the next disk is lost.
fn is_exclusive(kind: FaultKind) -> bool {
    matches!(
        kind,
        FaultKind::FsyncErrors
            | FaultKind::BitRot
            | FaultKind::OlderCopy
            | FaultKind::Replace
            | FaultKind::Grow
            | FaultKind::Shrink
    )
}

/// Whether the fault can only be injected into a healthy cluster: it waits until all active faults have
/// ended, and later faults wait until it is injected.
fn needs_healthy_cluster(kind: FaultKind) -> bool {
    matches!(
        kind,
        FaultKind::Grow
            | FaultKind::Shrink
            | FaultKind::Replace
            | FaultKind::FsyncErrors
            | FaultKind::KillAtInstall
            | FaultKind::OlderCopy
            | FaultKind::RemoveLive
    )
}

pub(super) fn postponed<T>(why: &str) -> Result<T, InjectError> {
    Err(InjectError::Postponed(why.to_owned()))
}

impl<V: TargetCluster, A: Api> Executor<V, A> {
    /// Injects a planned fault.
    pub(super) fn inject(&mut self, planned: &PlannedFault, started: Instant) -> Result<(), InjectError> {
        let kind = planned.kind;
        if is_exclusive(kind) && self.active.iter().any(|fault| is_exclusive(fault.kind)) {
            return postponed("another member is being replaced or repaired");
        }
        if needs_healthy_cluster(kind) && (!self.active.is_empty() || self.leader().is_none()) {
            return Err(InjectError::ClusterNotHealthy);
        }
        let injected = match kind {
            FaultKind::Kill | FaultKind::Pause | FaultKind::Restart | FaultKind::PowerCut => {
                self.inject_process_fault(planned, started)?
            }
            FaultKind::Partition | FaultKind::ClientCut => self.partition_links(planned)?,
            FaultKind::Loss | FaultKind::Delay | FaultKind::HalfOpen => self.degrade_links(planned)?,
            FaultKind::DiskFull
            | FaultKind::FsyncErrors
            | FaultKind::SlowDisk
            | FaultKind::HungDisk
            | FaultKind::Eio
            | FaultKind::KillAtCall => self.inject_disk_fault(planned)?,
            FaultKind::ClosedPorts => self.close_ports(planned)?,
            FaultKind::SlowSyncs => self.delay_syncs(planned)?,
            FaultKind::KillAtInstall => self.kill_follower_for_install(planned)?,
            FaultKind::BitRot => self.rot(planned)?,
            FaultKind::Grow | FaultKind::Shrink | FaultKind::Replace => self.change_members(planned)?,
            FaultKind::Transfer => {
                self.transfer()?;
                return Ok(());
            }
            FaultKind::Gc => return self.run_maintenance(kind, Maintenance::Gc),
            FaultKind::Purge => return self.run_maintenance(kind, Maintenance::Purge),
            FaultKind::Burst => self.burst(planned)?,
            FaultKind::OlderCopy => self.restore_older_copy(planned)?,
            FaultKind::RemoveLive => self.request_removal()?,
            FaultKind::LogOutput => self.fail_log_output(planned)?,
            FaultKind::BadNeighbour => self.start_neighbour(planned)?,
        };
        if injected.undo == Undo::Nothing {
            let now = self.recorder.now();
            self.recorder
                .change_fault(injected.number, |fault| fault.ended = Some(now));
            return Ok(());
        }
        self.active.push(ActiveFault {
            kind,
            number: injected.number,
            until: self.cluster.now() - started + planned.duration,
            undo: injected.undo,
            holds: injected.holds,
        });
        Ok(())
    }

    /// Running members whose processes no other fault affects.
    pub(super) fn free(&mut self) -> Vec<usize> {
        let held: Vec<usize> = self.active.iter().flat_map(|fault| fault.holds.clone()).collect();
        let members = self.members.clone();
        members
            .into_iter()
            .filter(|member| !held.contains(member) && self.cluster.is_running(*member))
            .collect()
    }

    /// Members of `among` that `target` selects.
    fn resolve(&mut self, target: Target, mut among: Vec<usize>) -> Vec<usize> {
        let all = self.members.len();
        match target {
            Target::All => among,
            Target::Leader => match self.leader() {
                Some(leader) if among.contains(&leader) => vec![leader],
                // There is no leader, or another fault affects it: any member.
                _ => {
                    let pick = self.draw();
                    rotate(&mut among, pick);
                    among.truncate(1);
                    among
                }
            },
            Target::One { pick } => {
                rotate(&mut among, pick);
                among.truncate(1);
                among
            }
            Target::Minority { pick } => {
                rotate(&mut among, pick);
                among.truncate((all - 1) / 2);
                among
            }
            Target::Majority { pick } => {
                rotate(&mut among, pick);
                among.truncate(all / 2 + 1);
                among
            }
        }
    }

    pub(super) fn free_targets(&mut self, planned: &PlannedFault) -> Result<Vec<usize>, InjectError> {
        let free = self.free();
        let targets = self.resolve(planned.target, free);
        if targets.is_empty() {
            postponed("every member is under another fault")
        } else {
            Ok(targets)
        }
    }

    fn inject_process_fault(
        &mut self,
        planned: &PlannedFault,
        started: Instant,
    ) -> Result<Injected, InjectError> {
        let targets = self.free_targets(planned)?;
        let detail = match planned.kind {
            FaultKind::Kill => "SIGKILL",
            FaultKind::Pause => "SIGSTOP",
            FaultKind::Restart => "SIGTERM",
            _ => "power cut",
        };
        let detail = match planned.parameters {
            Parameters::None => detail.to_owned(),
            _ => format!("{detail} {}", planned.parameters),
        };
        let detail = self.mention_leader(detail, &targets);
        let number = self.record(planned.kind, &targets, detail);
        let mut undo = Undo::Start(targets.clone());
        let mut holds = targets.clone();
        match planned.kind {
            FaultKind::Kill => {
                for target in &targets {
                    self.cluster.kill(*target)?;
                }
            }
            FaultKind::Pause => {
                for target in &targets {
                    self.cluster.pause(*target)?;
                }
                undo = Undo::Resume(targets.clone());
            }
            FaultKind::Restart => {
                for target in &targets {
                    if let Some(exit) = self.cluster.terminate(*target)? {
                        self.stop_failed(*target, &exit);
                    }
                }
            }
            _ => {
                if let Parameters::PowerCut(cut) = planned.parameters
                    && let Some(last) = self.power_cut(cut, &targets)?
                {
                    holds.retain(|member| *member != last);
                    undo = Undo::Start(holds.clone());
                    self.active.push(ActiveFault {
                        kind: planned.kind,
                        number,
                        until: self.cluster.now() - started + planned.duration + LAST_EXTRA_DOWNTIME,
                        undo: Undo::Start(vec![last]),
                        holds: vec![last],
                    });
                }
            }
        }
        Ok(Injected { number, undo, holds })
    }

    /// Stalls the disks of `targets` and cuts their power. Returns the member that must restart last, if any.
    fn power_cut(&mut self, cut: PowerCut, targets: &[usize]) -> Result<Option<usize>, InjectError> {
        let leader = self.leader();
        let last = leader.filter(|leader| cut.leader_last && targets.len() > 1 && targets.contains(leader));
        let stalled = targets.iter().copied().filter(|target| Some(*target) != last);
        for member in stalled {
            match cut.stalled {
                Stalled::None => {}
                Stalled::Disks => self.cluster.stall_disk(member)?,
                Stalled::Logs => self.cluster.stall_log(member)?,
            }
        }
        if cut.stalled == Stalled::Logs {
            self.run_maintenance_on_all(Maintenance::Purge);
        }
        self.cluster.sleep(cut.stall);
        self.cluster.power_cut(targets)?;
        Ok(last)
    }

    /// Marks `detail` if the leader is among the targets.
    fn mention_leader(&mut self, detail: String, targets: &[usize]) -> String {
        match self.leader() {
            Some(leader) if targets.contains(&leader) => format!("{detail} {OF_THE_LEADER}"),
            _ => detail,
        }
    }

    fn inject_disk_fault(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let target = self.free_targets(planned)?[0];
        let number = self.record(planned.kind, &[target], planned.parameters.to_string());
        let undo = match (planned.kind, planned.parameters) {
            (FaultKind::DiskFull, _) => {
                self.cluster.disk_full(target, true)?;
                Undo::DiskFull(target)
            }
            (FaultKind::SlowDisk, Parameters::Throttle { bytes_per_second }) => {
                self.cluster.slow_disk(target, Some(bytes_per_second))?;
                Undo::SlowDisk(target)
            }
            (FaultKind::HungDisk, _) => {
                self.cluster.inject_syscall_faults(target, Some(HUNG_SYNCS))?;
                Undo::SyscallFaults(target)
            }
            (kind, Parameters::Call { calls, nth }) => {
                self.cluster
                    .inject_syscall_faults(target, Some(&injection(kind, calls, nth)))?;
                Undo::SyscallFaults(target)
            }
            _ => {
                self.cluster.disk_errors(target, true)?;
                Undo::DiskErrors(target)
            }
        };
        Ok(Injected {
            number,
            undo,
            holds: vec![target],
        })
    }

    fn delay_syncs(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let Parameters::SlowSyncs(sync) = planned.parameters else {
            return postponed("the parameters are missing");
        };
        let targets = self.free_targets(planned)?;
        let number = self.record(planned.kind, &targets, planned.parameters.to_string());
        let injection = format!("fsync,fdatasync:delay_enter={}ms", sync.as_millis());
        for target in &targets {
            self.cluster.inject_syscall_faults(*target, Some(&injection))?;
        }
        Ok(Injected {
            number,
            undo: Undo::SlowSyncs(targets.clone()),
            holds: targets,
        })
    }

    /// Kills a follower until it lags so far that it needs a snapshot.
    fn kill_follower_for_install(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let leader = self.leader();
        let free: Vec<usize> = self.free().into_iter().filter(|m| Some(*m) != leader).collect();
        let Some(member) = self.resolve(planned.target, free).first().copied() else {
            return postponed("every follower is under another fault");
        };
        let number = self.record(planned.kind, &[member], "SIGKILL".to_owned());
        self.cluster.kill(member)?;
        Ok(Injected {
            number,
            undo: Undo::KillAtInstall(member),
            holds: vec![member],
        })
    }

    fn rot(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let target = self.free_targets(planned)?[0];
        let seed = self.draw();
        let Some(place) = self.cluster.rot(target, seed)? else {
            return postponed("there is no cold file yet");
        };
        let number = self.record(planned.kind, &[target], place);
        Ok(Injected {
            number,
            undo: Undo::Replace(target),
            holds: vec![target],
        })
    }

    fn transfer(&mut self) -> Result<(), InjectError> {
        let Some(leader) = self.leader() else {
            return postponed("there is no leader");
        };
        let others: Vec<usize> = self.members.iter().copied().filter(|m| *m != leader).collect();
        if others.is_empty() {
            return postponed("there is no other member");
        }
        let to = others[(self.draw() % others.len() as u64) as usize];
        let name = self.name(to);
        let began = self.recorder.now();
        if let Err(error) = self.api.transfer(&name) {
            return postponed(&format!("leadership transfer failed: {error:#}"));
        }
        let now = self.recorder.now();
        let number = self.record(FaultKind::Transfer, &[leader], format!("to {name}"));
        self.recorder.change_fault(number, |fault| {
            fault.began = began;
            fault.ended = Some(now);
        });
        Ok(())
    }

    fn run_maintenance(&mut self, kind: FaultKind, what: Maintenance) -> Result<(), InjectError> {
        let members = self.members.clone();
        let number = self.record(kind, &members, "requested".to_owned());
        let done = self.run_maintenance_on_all(what);
        let now = self.recorder.now();
        self.recorder.change_fault(number, |fault| {
            fault.ended = Some(now);
            fault.detail = format!("accepted by {done} of {}", members.len());
        });
        if done == 0 {
            self.uncount(kind);
        }
        Ok(())
    }

    /// Requests maintenance from every member. Returns how many accepted it.
    pub(super) fn run_maintenance_on_all(&mut self, what: Maintenance) -> usize {
        let endpoints = self.cluster.endpoints();
        let ordered = self.members.iter().map(|member| match what {
            Maintenance::Gc => self.api.gc(&endpoints[*member]),
            Maintenance::Purge => self.api.purge(&endpoints[*member]),
        });
        ordered.filter(Result::is_ok).count()
    }

    pub(super) fn uncount(&mut self, kind: FaultKind) {
        if let Some(done) = self.report.done.get_mut(kind.name()) {
            *done -= 1;
        }
    }

    fn burst(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let Parameters::Burst {
            maintenance,
            fault,
            pause,
        } = planned.parameters
        else {
            return postponed("the parameters are missing");
        };
        let targets = self.free_targets(planned)?;
        let number = self.record(planned.kind, &targets, planned.parameters.to_string());
        self.run_maintenance_on_all(maintenance);
        self.cluster.sleep(pause);
        match fault {
            BurstFault::Kill => {
                for target in &targets {
                    self.cluster.kill(*target)?;
                }
            }
            BurstFault::PowerCut(cut) => drop(self.power_cut(cut, &targets)?),
            BurstFault::Transfer => {
                let name = self.name(targets[0]);
                // If the target already leads, or there is no leader, the maintenance alone is the fault.
                let _ = self.api.transfer(&name);
                return Ok(Injected::over(number));
            }
        }
        Ok(Injected {
            number,
            undo: Undo::Start(targets.clone()),
            holds: targets,
        })
    }
}

/// Argument of strace's option `inject`.
fn injection(kind: FaultKind, calls: Syscalls, nth: u32) -> String {
    let calls = match calls {
        // Without `write`, which writes to eventfds and sockets.
        Syscalls::Write if kind == FaultKind::Eio => "pwrite64,pwritev,pwritev2",
        Syscalls::Write => "write,writev,pwrite64,pwritev",
        Syscalls::Sync => "fsync,fdatasync",
        Syscalls::Rename => "rename,renameat,renameat2,unlink,unlinkat",
    };
    match kind {
        FaultKind::KillAtCall => format!("{calls}:signal=KILL:when={nth}"),
        _ => format!("{calls}:error=EIO:when={nth}"),
    }
}
