//! The faults of the simulation, and their parameters.

use std::time::Duration;

use nezha_jepsen::cluster::ClosedPorts;
use nezha_jepsen::nemesis::FaultKind;
use nezha_vlog::fs::FsOperation;

/// Speed of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskSpeed {
    /// No fault.
    Normal,
    /// Each operation takes up to 0.4 s.
    Slow,
    /// The log is not written.
    Hung,
}

/// What a crash ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrashKind {
    /// Only the process: the page cache survives.
    Kill,
    /// The machine: unsynced data is randomly lost, torn or kept.
    PowerCut,
}

/// Disk operation at which the power is cut.
#[derive(Clone, Copy, Debug)]
pub enum PowerCutPoint {
    /// An operation of this kind, after so many others of the kind.
    Operation(FsOperation, u64),
    /// An operation on a path that contains this text, after so many others.
    Path(&'static str, u64),
}

/// Member that a fault affects.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    /// The leader, or the first member if there is none.
    Leader,
    /// The member at this position.
    Member(usize),
}

/// An operator's call to the API.
#[derive(Clone, Copy, Debug)]
pub enum AdminCall {
    /// Transfers leadership.
    Transfer,
    /// Starts a gc job.
    Gc,
    /// Purges the log.
    Purge,
}

/// An injected failure with its parameters.
#[derive(Clone, Debug)]
pub enum Fault {
    /// The process is killed, or its machine loses power.
    Crash {
        /// Affected member.
        target: Target,
        /// What survives.
        kind: CrashKind,
        /// Time until the next start.
        downtime: Duration,
    },
    /// The machine loses power at a later disk operation.
    PowerCutAtCall {
        /// Affected member.
        target: Target,
        /// The disk operation.
        point: PowerCutPoint,
    },
    /// All machines lose power at once.
    PowerCutAll {
        /// Time until the next start.
        downtime: Duration,
    },
    /// All machines lose power at once, and one bit of the last write in the log of a member is flipped.
    /// Later, a new member replaces this one.
    CorruptLastWrite {
        /// Affected member.
        target: Target,
        /// Time until the next start.
        downtime: Duration,
        /// Time until the replacement.
        duration: Duration,
    },
    /// The process stops gracefully and starts again.
    Restart {
        /// Affected member.
        target: Target,
    },
    /// Messages between the targets and all other members are lost.
    Partition {
        /// Positions of the affected members.
        targets: Vec<usize>,
        /// Whether only messages from the targets are lost.
        one_way: bool,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// The ports of a member accept no connection, while its outgoing connections work.
    ClosedPorts {
        /// Affected member.
        target: Target,
        /// How the ports are closed.
        ports: ClosedPorts,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// Links hold messages back and release them in another order.
    Delay {
        /// Each link as the positions of its two members.
        links: Vec<(usize, usize)>,
        /// Minimum delay.
        duration: Duration,
    },
    /// Links lose single messages, together with the messages behind them.
    Loss {
        /// Each link as the positions of its two members.
        links: Vec<(usize, usize)>,
        /// Lost messages per thousand.
        per_mille: u32,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// One disk operation fails with EIO.
    Eio {
        /// Affected member.
        target: Target,
        /// Kind of the operation.
        operation: FsOperation,
        /// Number of operations of this kind that succeed before.
        skip: u64,
    },
    /// The disk is almost full.
    DiskFull {
        /// Affected member.
        target: Target,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// The disk is slow, or hangs.
    SlowDisk {
        /// Speed of the disk.
        speed: DiskSpeed,
        /// Affected member.
        target: Target,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// An operator calls a member's API.
    Admin {
        /// Called member.
        target: Target,
        /// The method that the operator calls.
        call: AdminCall,
    },
    /// The clock jumps forward, as after a pause of the machine.
    ClockJump {
        /// Affected member.
        target: Target,
        /// Time that the clock skips.
        by: Duration,
    },
    /// The date is wrong. Timers are not affected.
    WrongClock {
        /// Affected member.
        target: Target,
        /// How far the clock is ahead; negative if it is behind.
        years: i32,
        /// Simulated time from the injection until the fault is undone.
        duration: Duration,
    },
    /// Members are killed, and start with each other's addresses. Their names follow later.
    SwapAddresses {
        /// Positions of the affected members.
        targets: Vec<usize>,
        /// Time until the names are right.
        duration: Duration,
    },
    /// A new member joins with an empty disk.
    Grow,
    /// A member is removed, and its process continues to run for a while.
    Shrink {
        /// Removed member.
        target: Target,
        /// How long the process continues to run.
        runs_on: Duration,
    },
    /// One bit of a cold file is flipped. Later, a new member replaces the member.
    BitRot {
        /// Affected member.
        target: Target,
        /// Time until the replacement.
        duration: Duration,
    },
}

impl Fault {
    /// Name in reports: that of the fault harness if it injects the same fault.
    pub fn name(&self) -> &'static str {
        let kind = match self {
            Fault::PowerCutAtCall { .. } => return "power-cut-at-call",
            Fault::ClockJump { .. } => return "clock-jump",
            Fault::WrongClock { .. } => return "wrong-clock",
            Fault::SwapAddresses { .. } => return "swap-addresses",
            Fault::CorruptLastWrite { .. } => return "corrupt-last-write",
            Fault::Crash { kind, .. } => match kind {
                CrashKind::Kill => FaultKind::Kill,
                CrashKind::PowerCut => FaultKind::PowerCut,
            },
            Fault::PowerCutAll { .. } => FaultKind::PowerCut,
            Fault::Restart { .. } => FaultKind::Restart,
            Fault::Partition { .. } => FaultKind::Partition,
            Fault::ClosedPorts { .. } => FaultKind::ClosedPorts,
            Fault::Delay { .. } => FaultKind::Delay,
            Fault::Loss { .. } => FaultKind::Loss,
            Fault::Eio { .. } => FaultKind::Eio,
            Fault::DiskFull { .. } => FaultKind::DiskFull,
            Fault::SlowDisk {
                speed: DiskSpeed::Hung,
                ..
            } => FaultKind::HungDisk,
            Fault::SlowDisk { .. } => FaultKind::SlowDisk,
            Fault::Admin { call, .. } => match call {
                AdminCall::Transfer => FaultKind::Transfer,
                AdminCall::Gc => FaultKind::Gc,
                AdminCall::Purge => FaultKind::Purge,
            },
            Fault::Grow => FaultKind::Grow,
            Fault::Shrink { .. } => FaultKind::Shrink,
            Fault::BitRot { .. } => FaultKind::BitRot,
        };
        kind.name()
    }
}
