//! Commits membership changes. Each must first pass `majority_check.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use nezha_store::StoreReader;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};

use super::level_floor::LevelFloor;
use super::status::{MemberInfo, RaftMonitor, RaftStatus};
use crate::network::NetworkFactory;
use crate::state_machine::{Raft, was_removed};
use crate::types::errors::{AdminError, admin_error};
use crate::types::{MemberAddrs, NodeId};

/// Creates the cluster, and adds, promotes, updates and removes its members.
pub struct RaftMembership {
    monitor: Arc<RaftMonitor>,
    pub(super) raft: Raft,
    pub(super) store: Arc<StoreReader>,
    pub(super) network: NetworkFactory,
    floor: Arc<LevelFloor>,
}

impl RaftMembership {
    pub(super) fn new(monitor: &Arc<RaftMonitor>, floor: Arc<LevelFloor>) -> Self {
        Self {
            monitor: monitor.clone(),
            raft: monitor.raft.clone(),
            store: monitor.store.clone(),
            network: monitor.network.clone(),
            floor,
        }
    }

    /// Returns the state of Raft, against which a caller plans its change.
    pub fn monitor(&self) -> &Arc<RaftMonitor> {
        &self.monitor
    }

    /// Returns whether this member has a log or a vote. Errors: Raft stopped.
    pub async fn is_initialized(&self) -> Result<bool, AdminError> {
        self.raft.is_initialized().await.map_err(|e| AdminError::Unknown {
            reason: e.to_string(),
        })
    }

    /// Initializes a new cluster with these members, all of which support the feature level `level`. Errors:
    /// this member already has a log.
    pub async fn initialize(
        &self,
        members: BTreeMap<NodeId, MemberAddrs>,
        level: u32,
    ) -> Result<(), AdminError> {
        self.floor.set_initial_level(level);
        let initialized = self.raft.initialize(members).await;
        initialized.map_err(|error| AdminError::Refused {
            reason: error.to_string(),
            lag: None,
        })
    }

    /// Adds a learner, which starts to catch up immediately.
    pub async fn add_learner(&self, id: NodeId, node: MemberAddrs) -> Result<(), AdminError> {
        let metrics = self.complete_change().await?;
        self.check_majority(&metrics, &[], &[]).await?;
        self.change(
            &metrics,
            ChangeMembers::AddNodes(BTreeMap::from([(id, node)])),
            true,
        )
        .await
    }

    /// Removes a voter or learner. Its id is never reused.
    pub async fn remove(&self, id: NodeId) -> Result<(), AdminError> {
        let metrics = self.complete_change().await?;
        let voter = metrics.members.iter().any(|m| m.id == id && m.voter);
        let ids = BTreeSet::from([id]);
        let change = if voter {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.check_majority(&metrics, &[], &[id]).await?;
        self.change(&metrics, change, false).await
    }

    /// Completes a promotion or removal whose leader has failed between its two log entries, as data
    /// of 0.2.0 may contain. Until then, each commit needs a majority of both the old and the new voters.
    ///
    /// Each change starts with this call, and is checked against the returned status, which has no joint
    /// configuration.
    pub async fn complete_change(&self) -> Result<RaftStatus, AdminError> {
        loop {
            let metrics = self.monitor.metrics();
            if !metrics.is_joint {
                return Ok(metrics);
            }
            // A running change may still append its second log entry.
            tokio::time::sleep(self.monitor.timing().silence()).await;
            if self.monitor.metrics().membership_at == metrics.membership_at {
                self.change(&metrics, ChangeMembers::AddVoterIds(BTreeSet::new()), false)
                    .await?;
            }
        }
    }

    /// Changes the addresses of a member, unless it has changed since the caller has read `old`.
    pub async fn update_member(&self, old: &MemberInfo, node: MemberAddrs) -> Result<(), AdminError> {
        let id = old.id;
        let metrics = self.complete_change().await?;
        // openraft would add a missing member.
        if !metrics.members.iter().any(|m| m.id == id && m.node == old.node) {
            let reason = format!("member {id} was changed or removed during the request; try again");
            return Err(AdminError::Refused { reason, lag: None });
        }
        self.check_majority(&metrics, &[], &[]).await?;
        let addr = node.peer_addr.clone();
        self.change(
            &metrics,
            ChangeMembers::SetNodes(BTreeMap::from([(id, node)])),
            true,
        )
        .await?;
        // openraft does not reconnect to existing members.
        self.network.identity().set_addr(id, &addr);
        Ok(())
    }

    /// Waits until the last membership in this member's log is committed, because it could still be reverted,
    /// and returns the members. After `kvd recover`, also waits until the leader has recorded its addresses.
    ///
    /// Errors: Raft stopped.
    pub async fn committed_members(&self) -> Result<Vec<MemberInfo>, AdminError> {
        let mut changes = self.monitor.changes();
        loop {
            let now = self.raft.metrics().borrow_watched().clone();
            if *now.membership_config.log_id() <= now.local_committed {
                let members = self.monitor.to_metrics(now).members;
                if members.iter().all(|member| !member.node.peer_addr.is_empty()) {
                    return Ok(members);
                }
            }
            changes.next().await?;
        }
    }

    /// Returns whether member `id` responds at this peer address. Waits about one second.
    pub async fn is_reachable_at(&self, id: NodeId, peer_addr: &str) -> bool {
        self.network.is_reachable_at(id, peer_addr).await
    }

    /// Returns whether a committed change has removed member `id`.
    pub fn was_removed(&self, id: NodeId) -> bool {
        was_removed(&self.store, id).unwrap_or(false)
    }

    /// Returns whether member `id` may have failed. The leader knows this from its last probe. Another
    /// member assumes it while no leader replicates to it.
    pub fn has_lost_contact(&self, id: NodeId) -> bool {
        if self.monitor.metrics().role == ServerState::Leader {
            !self.network.links.responds(id)
        } else {
            !self.network.identity().has_append_stream()
        }
    }

    /// Changes the membership, unless it has changed since `metrics`, for which the change was checked.
    pub(super) async fn change(
        &self,
        metrics: &RaftStatus,
        change: ChangeMembers<NodeId, MemberAddrs>,
        retain: bool,
    ) -> Result<(), AdminError> {
        let unchanged = Precondition::LastMembershipLogId {
            last_membership_log_id: metrics.membership_at,
        };
        let changed = self.raft.change_membership_if(change, retain, [unchanged]).await;
        changed.map(drop).map_err(admin_error)
    }
}
