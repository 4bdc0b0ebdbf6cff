//! The problems that a report can list, each with advice on what to do next.

use nezha_health::MemberFault;
use serde::Serialize;

/// The class of a [`Problem`]: a member's own fault, or a verdict that needs a view of the whole cluster or
/// concerns a member's start. JSON has the name of the variant, or of the fault, in snake case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProblemKind {
    /// No endpoint has returned its status.
    NoResponse,
    /// The endpoints belong to different clusters.
    MixedClusters,
    /// At most half of the voters have responded.
    NoMajority,
    /// A majority has responded, but no confirmed leader.
    NoLeader,
    /// An import is unfinished.
    Importing,
    /// The leader rejects writes.
    WritesRejected,
    /// A log entry waits too long for its commit.
    SlowCommit,
    /// Linearizable reads through a member fail.
    ReadsFail,
    /// No endpoint has returned the list of members.
    NoMemberList,
    /// A member runs, but waits for something before it serves.
    Waiting,
    /// A member was added through the etcd API, and has not joined yet.
    Unstarted,
    /// A member cannot reach another one.
    PeerUnreachable,
    /// A member is still catching up, from the log or from a snapshot.
    NotReady,
    /// An endpoint is not in the list of members.
    NotMember,
    /// The cluster is still healthy, but needs action. The text has the next step.
    Warning,
    /// A member has this fault, or one that [`MemberFault::effects`] reports under its name.
    #[serde(untagged)]
    Fault(MemberFault),
}

impl ProblemKind {
    fn advice(self) -> &'static str {
        match self {
            Self::NoResponse => {
                "If the members are starting, read their logs. Otherwise check that kvd runs, and check \
                 `--endpoints` and the certificates."
            }
            Self::MixedClusters => "List only the members of one cluster in `--endpoints`.",
            Self::NoMajority => {
                "Start or reconnect the unreachable voters. If they are running, ask them for the status: \
                 they may form a majority. If their disks are lost, follow docs/operating/recovery.md."
            }
            Self::NoLeader => {
                "Wait until a majority has caught up and confirmed a leader. If this does not happen, \
                 check the connections between the peer ports, and read the logs of the members."
            }
            Self::Importing => {
                "Wait until `kvctl import` has finished. If it has failed, run it again, or discard its data \
                 with `kvctl import --abort`."
            }
            Self::WritesRejected => {
                "Remove the cause that the message names. `kvctl gc status` shows what uses the disks."
            }
            Self::SlowCommit => {
                "Check the disks and the network of the slow members. Writes continue when a majority has \
                 the entry."
            }
            Self::ReadsFail => {
                "Use the other members for now. Check the errors and the lag of this member, and its \
                 connection to the leader."
            }
            Self::NoMemberList => "Try again. If the list stays unavailable, read the log of the leader.",
            Self::Waiting => {
                "The member runs. If it keeps waiting, its log has the details and the next step."
            }
            Self::Unstarted => {
                "Start the member with the variables that `etcdctl member add` has printed, or run \
                 `kvctl member remove ID`. If the member runs, read its log."
            }
            Self::PeerUnreachable => {
                "Check the network, the peer addresses and the peer certificates of both members."
            }
            Self::NotReady => "Wait until the member has caught up. It needs a leader for this.",
            Self::NotMember => "Check the address, and compare it with `kvctl member list`.",
            Self::Warning => "",
            Self::Fault(fault) => fault_advice(fault),
        }
    }
}

fn fault_advice(fault: MemberFault) -> &'static str {
    match fault {
        MemberFault::Unreachable => {
            "Start the member if it has stopped; otherwise check its address, certificates and log. If \
             its disk is lost, replace it (docs/operating/recovery.md)."
        }
        MemberFault::Corruption => "Check the disk of the member. See docs/operating/integrity.md.",
        MemberFault::Inconsistency => {
            "Run `kvctl check replicas` before you delete any data. See docs/operating/recovery.md."
        }
        MemberFault::DiskFull => {
            "Delete keys, enlarge the disk, or remove other files from it. Never delete files of the \
             data directory, except the folders removed-N."
        }
        MemberFault::DiskHang => {
            "Check the disk of the member, and the log of its kernel. If the disk does not recover, stop \
             the member, and replace it once the others are a healthy majority \
             (docs/operating/recovery.md)."
        }
        MemberFault::FileError => {
            "Check the disk of the member, its quota and inodes, and the permissions of its data \
             directory. The member repeats the write."
        }
        MemberFault::ApplyStall => {
            "Use the other members for now. Check the disk of this member, and its connection to the \
             leader."
        }
        // The status reports the other faults under one of these names, or not at all.
        _ => "",
    }
}

/// A problem of the cluster or of one member.
#[derive(Clone, Debug, Serialize)]
pub struct Problem {
    /// Selects the advice. Each kind except [`ProblemKind::Warning`] makes the cluster unhealthy.
    pub kind: ProblemKind,
    /// Name of the member, or its endpoint if the name is unknown. `None`: the whole cluster.
    pub member: Option<String>,
    /// What is wrong, for people to read. For a problem of the whole cluster, it is the summary.
    pub text: String,
    /// What to do, with commands in backticks. Empty for a warning.
    pub advice: &'static str,
}

impl Problem {
    pub(super) fn new(kind: ProblemKind, member: Option<&str>, text: &str) -> Self {
        Self {
            kind,
            member: member.map(str::to_owned),
            text: text.to_owned(),
            advice: kind.advice(),
        }
    }
}
