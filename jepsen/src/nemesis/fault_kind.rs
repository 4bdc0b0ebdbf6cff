use std::collections::BTreeSet;

/// Kind of an injected fault. The simulator uses the same names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FaultKind {
    /// SIGKILL.
    Kill,
    /// SIGSTOP, later SIGCONT.
    Pause,
    /// SIGTERM, later a start.
    Restart,
    /// Lost messages between members.
    Partition,
    /// Lost messages between clients and members.
    ClientCut,
    /// Packet loss.
    Loss,
    /// Packet delay.
    Delay,
    /// Connections that stay open but transfer no data.
    HalfOpen,
    /// Ports that accept no connection, while outgoing connections work.
    ClosedPorts,
    /// No space left on the disk.
    DiskFull,
    /// Failed syncs on a disk that still accepts writes.
    FsyncErrors,
    /// Throttled writes.
    SlowDisk,
    /// Slow syncs on several members.
    SlowSyncs,
    /// Syncs that do not return.
    HungDisk,
    /// A write or sync that fails with EIO.
    Eio,
    /// SIGKILL at a system call.
    KillAtCall,
    /// SIGKILL during the installation of a snapshot, right before it becomes the live store.
    KillAtInstall,
    /// Loss of unsynced data.
    PowerCut,
    /// Flipped bits in cold files.
    BitRot,
    /// Addition of a member.
    Grow,
    /// Removal of a member.
    Shrink,
    /// Replacement of a member by a new one with an empty disk.
    Replace,
    /// Leadership transfer.
    Transfer,
    /// Gc on all members.
    Gc,
    /// Log purge on all members.
    Purge,
    /// Gc or purge right before a kill, a power cut or a leadership transfer.
    Burst,
    /// Start with an older copy of the disk.
    OlderCopy,
    /// Request to remove a live member while others are dead.
    RemoveLive,
    /// Log output that fails.
    LogOutput,
    /// A client that misbehaves.
    BadNeighbour,
}

/// Group of fault kinds, for `--only`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultGroup {
    /// Faults of processes.
    Process,
    /// Faults of the network.
    Network,
    /// Faults of disks.
    Disk,
    /// Membership changes.
    Membership,
    /// Calls of the API.
    Api,
}

use FaultGroup::{Api, Disk, Membership, Network, Process};

/// Kind, name, group, description.
const TABLE: [(FaultKind, &str, FaultGroup, &str); 30] = [
    (
        FaultKind::Kill,
        "kill",
        Process,
        "SIGKILL of one member, the leader, a minority, a majority or all",
    ),
    (
        FaultKind::Pause,
        "pause",
        Process,
        "SIGSTOP, later SIGCONT; same targets as kill",
    ),
    (FaultKind::Restart, "restart", Process, "SIGTERM, later a start"),
    (
        FaultKind::Partition,
        "partition",
        Network,
        "members split into halves, isolated leader, bridge, or one-way loss",
    ),
    (
        FaultKind::ClientCut,
        "client-cut",
        Network,
        "clients cannot reach a member, other members can",
    ),
    (FaultKind::Loss, "loss", Network, "packet loss of 5 to 40 %"),
    (
        FaultKind::Delay,
        "delay",
        Network,
        "packet delay and jitter of up to 300 ms",
    ),
    (
        FaultKind::HalfOpen,
        "half-open",
        Network,
        "connections stay open but transfer no data",
    ),
    (
        FaultKind::ClosedPorts,
        "closed-ports",
        Network,
        "the ports of a member refuse or drop connections, while its outgoing ones work",
    ),
    (
        FaultKind::DiskFull,
        "disk-full",
        Disk,
        "no space left on the disk",
    ),
    (
        FaultKind::FsyncErrors,
        "fsync-errors",
        Disk,
        "fsync fails with EIO; later a restart on a working disk",
    ),
    (FaultKind::SlowDisk, "slow-disk", Disk, "writes are throttled"),
    (
        FaultKind::SlowSyncs,
        "slow-syncs",
        Disk,
        "each sync of a majority or of all members takes 100 to 500 ms",
    ),
    (FaultKind::HungDisk, "hung-disk", Disk, "syncs do not return"),
    (
        FaultKind::Eio,
        "eio",
        Disk,
        "the n-th write or sync fails with EIO",
    ),
    (
        FaultKind::KillAtCall,
        "kill-at-call",
        Process,
        "SIGKILL at the n-th write, sync, rename or unlink",
    ),
    (
        FaultKind::KillAtInstall,
        "kill-at-install",
        Process,
        "SIGKILL of a lagging member right before an installed snapshot becomes its live store",
    ),
    (
        FaultKind::PowerCut,
        "power-cut",
        Disk,
        "unsynced data is lost; same targets as kill",
    ),
    (
        FaultKind::BitRot,
        "bit-rot",
        Disk,
        "bits of cold files flip on one member, which is replaced later",
    ),
    (
        FaultKind::Grow,
        "grow",
        Membership,
        "a new member joins and is removed later",
    ),
    (
        FaultKind::Shrink,
        "shrink",
        Membership,
        "a member is removed, and a new one joins later",
    ),
    (
        FaultKind::Replace,
        "replace",
        Membership,
        "a member is removed, and a new one joins immediately",
    ),
    (FaultKind::Transfer, "transfer", Api, "leadership is transferred"),
    (FaultKind::Gc, "gc", Api, "gc runs on all members"),
    (
        FaultKind::Purge,
        "purge",
        Api,
        "the logs of all members are purged",
    ),
    (
        FaultKind::Burst,
        "burst",
        Process,
        "gc or purge right before a kill, a power cut or a leadership transfer",
    ),
    (
        FaultKind::OlderCopy,
        "older-copy",
        Disk,
        "a member starts with an older copy of its disk, must refuse it, and is replaced later",
    ),
    (
        FaultKind::RemoveLive,
        "remove-live",
        Membership,
        "the removal of a live member must be refused while others are dead",
    ),
    (
        FaultKind::LogOutput,
        "log-output",
        Process,
        "a member restarts with a log output that fails",
    ),
    (
        FaultKind::BadNeighbour,
        "bad-neighbour",
        Network,
        "a client of one member stops reading or sending, opens very many calls, or cancels them at once",
    ),
];

impl FaultKind {
    /// All kinds.
    pub fn all() -> impl Iterator<Item = FaultKind> {
        TABLE.iter().map(|row| row.0)
    }

    /// Name on the command line, in histories and in reports.
    pub fn name(self) -> &'static str {
        self.row().1
    }

    /// Returns the group whose name also selects this kind in `--only`.
    pub fn group(self) -> FaultGroup {
        self.row().2
    }

    /// Returns the line that describes this kind in `nezha-jepsen list`.
    pub fn about(self) -> &'static str {
        self.row().3
    }

    fn row(self) -> &'static (FaultKind, &'static str, FaultGroup, &'static str) {
        TABLE
            .iter()
            .find(|row| row.0 == self)
            .expect("the table has every kind")
    }

    /// Parses a comma-separated list of kinds, groups, `all` and `none`.
    ///
    /// Errors: an unknown name.
    pub fn parse_list(names: &str) -> Result<Vec<FaultKind>, String> {
        let mut chosen = BTreeSet::new();
        for name in names.split(',').map(str::trim).filter(|name| !name.is_empty()) {
            let before = chosen.len();
            chosen.extend(TABLE.iter().filter(|row| row.1 == name).map(|row| row.0));
            chosen.extend(TABLE.iter().filter(|row| row.2.name() == name).map(|row| row.0));
            match name {
                "all" => chosen.extend(FaultKind::all()),
                "none" => {}
                _ if chosen.len() == before && !FaultKind::is_name(name) => {
                    let known: Vec<&str> = TABLE.iter().map(|row| row.1).collect();
                    return Err(format!(
                        "unknown fault {name:?}; known faults: {}; groups: process, network, disk, \
                         membership, api; or all, none",
                        known.join(", ")
                    ));
                }
                _ => {}
            }
        }
        Ok(chosen.into_iter().collect())
    }

    fn is_name(name: &str) -> bool {
        TABLE.iter().any(|row| row.1 == name || row.2.name() == name)
    }
}

impl FaultGroup {
    /// Name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Process => "process",
            Network => "network",
            Disk => "disk",
            Membership => "membership",
            Api => "api",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_in_the_order_of_the_kinds() {
        for (position, kind) in FaultKind::all().enumerate() {
            assert_eq!(kind as usize, position);
        }
        assert_eq!(FaultKind::BadNeighbour as usize + 1, TABLE.len());
    }

    #[test]
    fn names_and_groups_select() {
        assert_eq!(
            FaultKind::parse_list("kill,partition").unwrap(),
            [FaultKind::Kill, FaultKind::Partition]
        );
        assert_eq!(
            FaultKind::parse_list("api").unwrap(),
            [FaultKind::Transfer, FaultKind::Gc, FaultKind::Purge]
        );
        assert_eq!(FaultKind::parse_list("api, gc,gc").unwrap().len(), 3);
        assert_eq!(FaultKind::parse_list("all").unwrap().len(), TABLE.len());
        assert!(FaultKind::parse_list("none").unwrap().is_empty());
        assert!(FaultKind::parse_list("kil").unwrap_err().contains("kill, pause"));
    }
}
