use std::time::Duration;

use super::FaultKind;
use super::target_cluster::Side;

/// A directed link.
pub type Link = (Side, Side);

/// Action that ends a fault.
#[derive(Clone, Debug, PartialEq)]
pub enum Undo {
    /// The fault has already ended.
    Nothing,
    /// Start the members that do not run.
    Start(Vec<usize>),
    /// Resume the members.
    Resume(Vec<usize>),
    /// Repair the cut links.
    Partition(Vec<Link>),
    /// End the packet loss.
    Loss(Vec<Link>),
    /// End the packet delay.
    Delay(Vec<Link>),
    /// Resume the data transfer on open connections.
    HalfOpen(Vec<Link>),
    /// Open the ports of the member.
    ClosedPorts(usize),
    /// End the delay of the syncs.
    SlowSyncs(Vec<usize>),
    /// Free the space of the disk.
    DiskFull(usize),
    /// Repair the disk.
    DiskErrors(usize),
    /// End the throttling of the disk.
    SlowDisk(usize),
    /// Restart the member with a working log output.
    LogOutput(usize),
    /// Stop the bad neighbour.
    Neighbour,
    /// End the faults of system calls.
    SyscallFaults(usize),
    /// Start the member, to kill it while it installs a snapshot: the second half of the fault.
    KillAtInstall(usize),
    /// Remove the member and add a new one.
    Replace(usize),
    /// Remove the member.
    Remove(usize),
    /// Add a new member.
    Join,
}

impl Undo {
    /// Whether the action is a membership change, which needs a majority.
    pub fn is_membership(&self) -> bool {
        matches!(self, Undo::Replace(_) | Undo::Remove(_) | Undo::Join)
    }
}

/// An injected fault that has not ended.
#[derive(Clone, Debug)]
pub struct ActiveFault {
    /// Decides which process exits the fault explains.
    pub kind: FaultKind,
    /// Number of the fault in the history.
    pub number: usize,
    /// End of the fault, since the start of the nemesis.
    pub until: Duration,
    /// How the fault is undone.
    pub undo: Undo,
    /// Members whose processes no other fault may affect.
    pub holds: Vec<usize>,
}

/// Exit codes of `kvd` that faults may cause: other errors, no space, a failed write or sync of the log,
/// corrupt data, a removed member or an older copy of the data.
const OTHER: i32 = 1;
const NO_SPACE: i32 = 10;
const LOG_FAILED: i32 = 11;
const CORRUPT: i32 = 12;
pub const REFUSED: i32 = 13;
/// Number of SIGKILL.
const KILLED: i32 = 9;

/// Whether a fault of this kind explains that a process ended with this exit code or signal.
pub fn explains_exit(kind: FaultKind, code: Option<i32>, signal: Option<i32>) -> bool {
    match (code, signal) {
        (Some(code), _) => match kind {
            FaultKind::DiskFull => matches!(code, NO_SPACE | LOG_FAILED),
            // A failed write during the start has no exit code of its own. Some kernels return ENOSPC for a
            // failing disk.
            FaultKind::FsyncErrors => matches!(code, NO_SPACE | LOG_FAILED | OTHER),
            FaultKind::Eio => matches!(code, LOG_FAILED | OTHER),
            FaultKind::BitRot => matches!(code, CORRUPT | REFUSED),
            // A removal may succeed after the timeout of its request.
            FaultKind::Grow | FaultKind::Shrink | FaultKind::Replace | FaultKind::OlderCopy => {
                code == REFUSED
            }
            _ => false,
        },
        (None, Some(signal)) => {
            matches!(kind, FaultKind::KillAtCall | FaultKind::KillAtInstall) && signal == KILLED
        }
        (None, None) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_and_unexpected_exits() {
        assert!(explains_exit(FaultKind::Eio, Some(11), None));
        assert!(explains_exit(FaultKind::BitRot, Some(12), None));
        assert!(explains_exit(FaultKind::KillAtCall, None, Some(9)));
        for kind in FaultKind::all() {
            assert!(
                !explains_exit(kind, Some(101), None),
                "{kind:?}: a panic is a finding"
            );
            assert!(
                !explains_exit(kind, Some(134), None) && !explains_exit(kind, None, Some(6)),
                "{kind:?}: abort"
            );
            assert_eq!(
                explains_exit(kind, Some(12), None),
                kind == FaultKind::BitRot,
                "{kind:?}: corrupt data"
            );
        }
    }
}
