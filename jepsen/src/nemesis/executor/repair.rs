//! Runs the action that ends each kind of fault.

use std::time::Duration;

use anyhow::Result;

use super::Executor;
use crate::nemesis::target_cluster::{Api, TargetCluster};
use crate::nemesis::undo::{ActiveFault, Link, Undo};

impl<V: TargetCluster, A: Api> Executor<V, A> {
    /// Errors: the remaining action, and why it failed.
    pub(super) fn undo_now(&mut self, fault: &ActiveFault) -> Result<(), (Undo, anyhow::Error)> {
        let rest = |error| (fault.undo.clone(), error);
        match &fault.undo {
            Undo::Replace(member) => {
                self.transfer_leadership_from(*member);
                self.remove(*member).map_err(rest)?;
                self.join().map_err(|error| (Undo::Join, error))?;
                Ok(())
            }
            Undo::Remove(member) => self.remove(*member).map_err(rest),
            Undo::Join => self.join().map(drop).map_err(rest),
            undo => self.undo_local(undo).map_err(rest),
        }
    }

    /// Actions that need no other member.
    fn undo_local(&mut self, undo: &Undo) -> Result<()> {
        match undo {
            Undo::Nothing => {}
            Undo::Start(members) => {
                for member in members {
                    self.start(*member)?;
                }
            }
            Undo::Resume(members) => {
                for member in members {
                    if self.cluster.is_running(*member) {
                        self.cluster.resume(*member)?;
                    }
                    self.start(*member)?;
                }
            }
            Undo::Partition(links) => {
                for link in links {
                    self.heal_link(*link)?;
                }
            }
            Undo::Loss(links) => {
                for (from, to) in links {
                    self.cluster.loss(*from, *to, 0)?;
                }
            }
            Undo::Delay(links) => {
                for (from, to) in links {
                    self.cluster.delay(*from, *to, Duration::ZERO, Duration::ZERO)?;
                }
            }
            Undo::HalfOpen(links) => {
                for (from, to) in links {
                    self.cluster.half_open(*from, *to, false)?;
                }
            }
            Undo::ClosedPorts(member) => self.cluster.close_ports(*member, None)?,
            Undo::SlowSyncs(members) => {
                for member in members {
                    self.cluster.inject_syscall_faults(*member, None)?;
                    self.start(*member)?;
                }
            }
            Undo::DiskFull(member) => {
                self.cluster.disk_full(*member, false)?;
                self.start(*member)?;
            }
            Undo::DiskErrors(member) => {
                self.cluster.disk_errors(*member, false)?;
                self.start(*member)?;
            }
            Undo::SlowDisk(member) => {
                self.cluster.slow_disk(*member, None)?;
                self.start(*member)?;
            }
            Undo::LogOutput(member) => {
                if let Some(exit) = self.cluster.fail_log_output(*member, false)? {
                    self.stop_failed(*member, &exit);
                }
            }
            Undo::Neighbour => self.cluster.stop_neighbour()?,
            // Before the second half of the fault.
            Undo::KillAtInstall(member) => self.start(*member)?,
            Undo::SyscallFaults(member) => {
                self.cluster.inject_syscall_faults(*member, None)?;
                self.start(*member)?;
            }
            Undo::Replace(_) | Undo::Remove(_) | Undo::Join => {}
        }
        Ok(())
    }

    /// Transfers leadership away from a member before its removal, as an operator would. A leader with
    /// corrupt data cannot bring lagging members up to date, and without them it cannot be removed.
    fn transfer_leadership_from(&mut self, member: usize) {
        if self.leader() != Some(member) {
            return;
        }
        for other in self.members.clone() {
            if other != member && self.api.transfer(&self.name(other)).is_ok() {
                return;
            }
        }
    }

    fn start(&mut self, member: usize) -> Result<()> {
        if self.members.contains(&member) && !self.cluster.is_running(member) {
            self.cluster.start(member)?;
        }
        Ok(())
    }

    fn heal_link(&mut self, link: Link) -> Result<()> {
        let Some(count) = self.cuts.get_mut(&link) else {
            return Ok(());
        };
        *count -= 1;
        if *count == 0 {
            self.cuts.remove(&link);
            self.cluster.cut(link.0, link.1, false)?;
        }
        Ok(())
    }
}
