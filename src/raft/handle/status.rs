//! Reports this member's Raft state and the cluster's members.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_store::StoreReader;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{RaftMetrics, ServerState};

use super::pending_commit::OldestUncommitted;
use crate::leadership::contact::LeaderContact;
use crate::log::write_stages::{GroupTimes, StageTimes, WriteStages};
use crate::network::links::LinkStatus;
use crate::network::local_state::LocalState;
use crate::network::{NetworkFactory, PeerIdentity};
use crate::snapshot::IncomingSnapshot;
use crate::state_machine::Raft;
use crate::timing::Timing;
use crate::types::errors::AdminError;
use crate::types::{KnownLeader, LogId, MemberAddrs, NodeId, TypeConfig, is_quorum};

/// A voter or learner in the membership, with its progress if this member leads.
#[derive(Debug, Clone)]
pub struct MemberInfo {
    /// The member's id in the Raft membership.
    pub id: NodeId,
    /// Name and addresses, as the membership records them.
    pub node: MemberAddrs,
    /// True: voter; false: learner.
    pub voter: bool,
    /// Highest log index that the member has acknowledged; None if this member is not the leader.
    pub matched: Option<u64>,
}

impl MemberInfo {
    /// Whether the member was added by its peer address only, and has not reported its name and its client
    /// address yet.
    pub fn is_unstarted(&self) -> bool {
        !self.voter && self.node.client_addr.is_empty()
    }
}

/// State of Raft on this member.
#[derive(Debug, Clone)]
pub struct RaftStatus {
    /// Term of the known leader; without one, the term of this member.
    pub term: u64,
    /// Role of this member in Raft. A leader without a majority keeps it: see [`RaftStatus::is_leader`].
    pub role: ServerState,
    /// The leader, if a majority has recently confirmed it: see `leadership/contact.rs`.
    pub leader: Option<KnownLeader>,
    /// Last log index on this member. 0 if there is none, as in the fields below.
    pub last_log_index: u64,
    /// Committed log index, as far as this member knows.
    pub committed: u64,
    /// Index of the last entry that this member has applied.
    pub applied: u64,
    /// Applied log index that is flushed.
    pub flushed: u64,
    /// Index of the last entry that this member has purged from its log.
    pub purged: u64,
    /// Log index of the last snapshot.
    pub snapshot: u64,
    /// Voters and learners of the last membership in the log, ordered by id. It may be uncommitted.
    pub members: Vec<MemberInfo>,
    /// Log id of the entry that has set this membership; `None` before the cluster is initialized.
    pub membership_at: Option<LogId>,
    /// The last entry at which this membership is known to hold: the later of that entry and the applied one.
    pub membership_known_at: Option<LogId>,
    /// Whether this membership is a joint configuration, the first step of a promotion or removal.
    pub is_joint: bool,
    /// Error that stopped Raft, if any.
    pub stopped: Option<String>,
}

impl RaftStatus {
    /// Whether this member is the leader, and has a majority.
    pub fn is_leader(&self) -> bool {
        self.role == ServerState::Leader && self.leader.is_some()
    }

    /// Whether member `id` is a read replica.
    pub fn is_read_replica(&self, id: NodeId) -> bool {
        self.members.iter().any(|m| m.id == id && m.node.read_replica)
    }
}

/// Notifies about changes of the metrics.
pub struct MetricsWatcher(WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>);

impl MetricsWatcher {
    /// Waits for the next change. The first call may return an older one. Errors: Raft stopped.
    pub async fn next(&mut self) -> Result<(), AdminError> {
        self.0.changed().await.map_err(|e| AdminError::Unknown {
            reason: e.to_string(),
        })
    }
}

/// Reports the state of Raft on this member: role, leader, members, health and timing. It sends no message,
/// and changes nothing in Raft.
pub struct RaftMonitor {
    pub(super) raft: Raft,
    pub(super) store: Arc<StoreReader>,
    pub(super) network: NetworkFactory,
    pub(super) contact: LeaderContact,
    pub(super) local: Arc<LocalState>,
    pub(super) durable_term: Arc<AtomicU64>,
    pub(super) group_times: Arc<GroupTimes>,
    pub(super) stages: Arc<WriteStages>,
    pub(super) oldest_uncommitted: OldestUncommitted,
}

impl RaftMonitor {
    /// Whether this member and the voters that respond to it are a majority, and a leader could call it.
    pub fn may_reach_majority(&self) -> bool {
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let links = &self.network.links;
        is_quorum(&membership, |id| links.responds(id)) && !links.is_uncallable()
    }

    /// Returns the state of Raft from its last published metrics, without waiting for Raft.
    pub fn metrics(&self) -> RaftStatus {
        self.to_metrics(self.raft.metrics().borrow_watched().clone())
    }

    pub(super) fn to_metrics(&self, m: RaftMetrics<TypeConfig>) -> RaftStatus {
        let membership = m.membership_config.membership();
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let matched = |id: NodeId| {
            m.replication
                .as_ref()
                .map(|r| r.get(&id).and_then(|l| l.as_ref()).map_or(0, |l| l.index))
        };
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        let leader = self.contact.leader(&m);
        let is_deposed =
            m.state == ServerState::Leader && leader.is_some_and(|leader| leader.node_id != m.id);
        RaftStatus {
            term: leader.map_or(m.current_term, |leader| leader.term),
            role: if is_deposed {
                ServerState::Follower
            } else {
                m.state
            },
            leader: leader.and_then(|leader| {
                let id = leader.node_id;
                let node = membership.get_node(&id)?.clone();
                Some(KnownLeader { id, node })
            }),
            last_log_index: m.last_log_index.unwrap_or(0),
            committed: index(&m.local_committed),
            applied: index(&m.last_applied),
            flushed: self.store.index().flushed().map_or(0, |id| id.index),
            purged: index(&m.purged),
            snapshot: index(&m.snapshot),
            membership_at: *m.membership_config.log_id(),
            membership_known_at: m.last_applied.max(*m.membership_config.log_id()),
            is_joint: membership.get_joint_config().len() > 1,
            members: membership
                .nodes()
                .map(|(id, node)| MemberInfo {
                    id: *id,
                    node: node.clone(),
                    voter: voters.contains(id),
                    matched: matched(*id),
                })
                .collect(),
            stopped: m.running_state.err().map(|e| e.to_string()),
        }
    }

    /// Returns the links from this member to the other voters, and from a leader also to the learners.
    pub fn links(&self) -> Vec<LinkStatus> {
        self.network.links.statuses()
    }

    /// Returns a watcher of [`RaftMonitor::metrics`].
    pub fn changes(&self) -> MetricsWatcher {
        MetricsWatcher(self.raft.metrics())
    }

    /// Returns the highest durable term, for response headers. It cannot decrease after a crash.
    pub fn durable_term(&self) -> u64 {
        self.durable_term.load(Ordering::Relaxed)
    }

    /// Returns the identity of this member, which requests for the peer ports of others need.
    pub fn identity(&self) -> &Arc<PeerIdentity> {
        self.network.identity()
    }

    /// Returns the heartbeat interval and the election timeout, from which all waits between members follow.
    pub fn timing(&self) -> Timing {
        self.network.timing
    }

    /// Returns when the write with this log index reached each stage; `None` if it is too old.
    pub fn stages_of(&self, log_index: u64) -> Option<StageTimes> {
        self.stages.of(log_index, &self.group_times)
    }

    /// Returns the state of the snapshot that this member needs.
    pub fn incoming_snapshot(&self) -> &IncomingSnapshot {
        &self.local.incoming_snapshot
    }

    /// Returns the contact of this member with its leader.
    pub fn leader_contact(&self) -> &LeaderContact {
        &self.contact
    }
}
