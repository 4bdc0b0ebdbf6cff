//! `--auto-membership` on the leader: adds nodes that ask to join, replaces members that lost their data,
//! promotes learners, and removes surplus members. It makes one change at a time and keeps no state of its
//! own, so a new leader simply picks up from the current membership.
//!
//! A member is never removed just for being unresponsive. It is replaced only when an empty node responds at
//! its address, and removed only when it is surplus or reports a corrupt index, in which case it rejoins (see
//! `node/replacement.rs`). Read replicas are never promoted or surplus, and no change waits for them.
//!
//! Without the option, the leader only finishes interrupted changes and promotes learners that were added as
//! voters through the etcd API.
//!
//! This takes the place of a Kubernetes operator: the leader already orders all membership changes, and it
//! does so on plain machines too.

mod checks;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use nezha_api::errors::{self, CallError};
use nezha_api::peer::{IdentifyRequest, JoinRequest, JoinResponse, Promotion};
use nezha_api::v1::{StatusRequest, StatusResponse};
use nezha_config::Config;
use nezha_health::{Check, MemberFault};
use nezha_raft::{MemberAddrs, MemberInfo, RaftMembership, ServerState};
use nezha_store::data_dir::Identity;
use nezha_transport::Dialer;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use crate::changes::{MemberChanges, check_node};
use crate::cluster_size::ClusterSize;
use crate::local_member::LocalMember;
use crate::{bootstrap, member_client};
use checks::{check_address, check_majority, check_no_learner, check_role, follows, is_or_becomes_voter};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Interval at which the leader looks for learners to promote and for surplus members.
const INTERVAL: Duration = Duration::from_millis(500);
/// Delay after a change has failed.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Implements `JoinService`, and changes the membership in the background.
pub struct AutoMembership {
    is_enabled: bool,
    /// Hash of `--initial-cluster` and `--cluster-token` of this member.
    config_hash: Option<u32>,
    size: Option<Arc<ClusterSize>>,
    changes: Arc<MemberChanges>,
    node: Arc<LocalMember>,
    dialer: Dialer,
    caller: bootstrap::PeerCaller,
    /// Held from the checks of a change until its end.
    changing: Mutex<()>,
}

impl AutoMembership {
    /// Changes the membership through `changes`. `dialer` connects to peer ports.
    pub fn new(
        config: &Config,
        size: Option<Arc<ClusterSize>>,
        changes: Arc<MemberChanges>,
        node: Arc<LocalMember>,
        dialer: Dialer,
    ) -> Self {
        Self {
            is_enabled: config.auto_membership,
            config_hash: bootstrap::configured_hash(config),
            size,
            changes,
            node,
            caller: bootstrap::PeerCaller::new(&dialer, config),
            dialer,
            changing: Mutex::default(),
        }
    }

    /// Adds a node without data as a learner with a new id. First removes the member with the same name, if
    /// there is one. A node that was added by its peer address keeps that id.
    ///
    /// Errors: INVALID_STATE with the reason if the node must wait.
    pub async fn join(&self, request: JoinRequest, deadline: Instant) -> Result<JoinResponse, CallError> {
        let mut node = MemberAddrs {
            name: request.name.clone(),
            peer_addr: request.peer_addr.clone(),
            client_addr: request.client_addr.clone(),
            read_replica: request.read_replica,
            ..MemberAddrs::default()
        };
        let refused = |reason: String| errors::invalid_state(&request.name, &reason, None);
        let is_caller =
            |member: &MemberInfo| member.is_unstarted() && member.node.peer_addr == node.peer_addr;
        // etcdctl prints another --initial-cluster for a member that it has added.
        let was_added = self.node.monitor.metrics().members.iter().any(is_caller);
        if !was_added {
            self.check_options(&request).map_err(refused)?;
        }
        self.check_cluster(&request).map_err(refused)?;
        // The old data of the node may be the correct copy.
        if let Some(difference) = self.node.store.marks().difference() {
            let leader = &self.node.name;
            return Err(refused(format!(
                "no node joins while the leader {leader} reports: {}",
                difference.description
            )));
        }
        let _changing = self.lock(deadline).await?;
        let members = self.changes.agreed_members(deadline).await?;
        if was_added {
            let added = members.iter().find(|member| is_caller(member));
            let added = added.ok_or_else(|| refused("the membership has changed".to_owned()))?;
            let others = members.iter().filter(|member| member.id != added.id);
            check_node(others.clone(), &node)?;
            check_role(added, &node).map_err(refused)?;
            self.check_no_identity(&request).await.map_err(refused)?;
            let others = Vec::from_iter(others.filter(|m| is_or_becomes_voter(m)));
            self.check_deletion(&request, added.id, &others)
                .await
                .map_err(refused)?;
            return Ok(self.join_response(&request, added, &others));
        }
        let (lost, others): (Vec<_>, Vec<_>) = members.iter().partition(|m| m.node.name == node.name);
        check_node(others.iter().copied(), &node)?;
        self.check_read_replica_name(&node)?;
        let others: Vec<&MemberInfo> = others.into_iter().filter(|m| is_or_becomes_voter(m)).collect();
        self.check_ordinal(&node.name, &others).await.map_err(refused)?;
        self.check_no_identity(&request).await.map_err(refused)?;
        if !planted!("replace-two-at-once") {
            check_no_learner(&others).map_err(refused)?;
        }
        // The incarnation stands in for the id of a member that is already removed.
        let id = lost.first().map_or(request.incarnation, |lost| lost.id);
        self.check_deletion(&request, id, &others)
            .await
            .map_err(refused)?;
        if let Some(lost) = lost.first() {
            check_address(lost, &node).map_err(refused)?;
            check_role(lost, &node).map_err(refused)?;
            // No majority depends on a learner. If it had to wait for a lost voter, each would block the
            // other.
            if lost.voter && !planted!("replace-two-at-once") {
                if request.has_data {
                    self.node
                        .server
                        .check_scrubbed(lost.id, &others)
                        .await
                        .map_err(refused)?;
                }
                self.check_other_voters(lost, &others).await.map_err(refused)?;
            }
            tracing::warn!(
                id = lost.id,
                name = node.name,
                "replacing a member that lost its data"
            );
            self.changes.remove(lost, deadline).await?;
            if !lost.voter {
                node.promotion = lost.node.promotion;
            }
        }
        let added = self.changes.add(node, deadline).await?;
        Ok(self.join_response(&request, &added, &others))
    }

    /// Checks that a node without space for its old data may delete it: the cluster has committed all of its
    /// entries, and the values of the `voters` are intact. `id` identifies the scrubs that show this.
    async fn check_deletion(
        &self,
        request: &JoinRequest,
        id: u64,
        voters: &[&MemberInfo],
    ) -> Result<(), String> {
        if !request.lacks_space {
            return Ok(());
        }
        let log = self.node.store.log();
        let committed = self.node.monitor.metrics().committed;
        let is_committed = request.last_entry.is_some_and(|last| {
            let ours = log.log_ids(last.index..last.index.saturating_add(1)).pop();
            last.index <= committed && follows(ours.or(log.purged()), &last)
        });
        if !is_committed {
            return Err(
                "the disk of this node has no space for a new copy next to its old data, which may \
                        have the only copy of a write. Next: enlarge the disk, or stop the node and move its \
                        data directory to another disk"
                    .to_owned(),
            );
        }
        self.node.server.check_scrubbed(id, voters).await?;
        self.check_intact(&request.name, voters).await
    }

    /// `request` must have passed [`Self::check_deletion`].
    fn join_response(
        &self,
        request: &JoinRequest,
        added: &MemberInfo,
        others: &[&MemberInfo],
    ) -> JoinResponse {
        JoinResponse {
            cluster_id: self.node.cluster_id,
            node_id: added.id,
            may_delete_data: request.lacks_space,
            other_peer_addrs: others.iter().map(|other| other.node.peer_addr.clone()).collect(),
        }
    }

    /// Checks that a new read replica does not take a name that scaling needs for a voter.
    pub fn check_read_replica_name(&self, node: &MemberAddrs) -> Result<(), CallError> {
        let ordinal = self
            .size
            .as_ref()
            .and_then(|size| size.scalable_ordinal(&node.name));
        if node.read_replica && ordinal.is_some() {
            let reason = "--cluster-size-from reserves this name for a voter. Next: use another prefix";
            return Err(errors::invalid_state(&node.name, reason, None));
        }
        Ok(())
    }

    async fn lock(&self, deadline: Instant) -> Result<MutexGuard<'_, ()>, CallError> {
        let locked = timeout_at(deadline, self.changing.lock()).await;
        locked.map_err(|_| errors::timed_out(&self.node.name, "another membership change"))
    }

    fn check_options(&self, request: &JoinRequest) -> Result<(), String> {
        let leader = &self.node.name;
        // This member has another list than the first members if etcdctl has added it.
        let first = Identity::config_hash_of(self.node.cluster_id);
        let has_same_config = |ours| [0, ours, first].contains(&request.config_hash);
        if !self.is_enabled {
            Err(format!(
                "the leader {leader} runs without --auto-membership. Next: set it on all members"
            ))
        } else if !self.config_hash.is_none_or(has_same_config) {
            Err(format!(
                "the leader {leader} has another --initial-cluster or --cluster-token. Next: use the same \
                 values on all members"
            ))
        } else {
            Ok(())
        }
    }

    fn check_cluster(&self, request: &JoinRequest) -> Result<(), String> {
        let cluster_id = self.node.cluster_id;
        if request.has_data && request.cluster_id == 0 {
            Err(format!(
                "IDENTITY of this node is corrupt, and its data may not belong to cluster {cluster_id:016x}. \
                 Next: start all members; if this error remains while `kvctl status` shows a healthy \
                 majority, move its data directory away"
            ))
        } else if ![0, cluster_id].contains(&request.cluster_id) {
            Err(format!(
                "the data of this node belongs to cluster {:016x}, not to {cluster_id:016x}. Next: if \
                 `kvctl status` shows a healthy majority with the right data, move its data directory away",
                request.cluster_id
            ))
        } else {
            Ok(())
        }
    }

    /// Checks that the desired size includes the node, and that it is the next one to add.
    async fn check_ordinal(&self, name: &str, others: &[&MemberInfo]) -> Result<(), String> {
        let Some((size, ordinal)) = self
            .size
            .as_ref()
            .and_then(|size| Some((size, size.scalable_ordinal(name)?)))
        else {
            return Ok(());
        };
        let desired = size.read().await?;
        if ordinal >= desired {
            return Err(format!(
                "the cluster size is {desired} (--cluster-size-from). Next: raise it, or stop this node"
            ));
        }
        match ordinal
            .checked_sub(1)
            .and_then(|previous| size.scalable_name(previous))
        {
            Some(previous) if !others.iter().any(|other| other.node.name == previous) => {
                Err(format!("{previous} must join first"))
            }
            _ => Ok(()),
        }
    }

    /// Checks that the sender of `request` responds at its peer address, and has no identity. A delayed copy
    /// of a request therefore cannot remove a member that has received log entries.
    async fn check_no_identity(&self, request: &JoinRequest) -> Result<(), String> {
        let addr = &request.peer_addr;
        match self.caller.identify(addr, &IdentifyRequest::default()).await {
            Ok(found) if (found.node_id, found.incarnation) == (0, request.incarnation) => Ok(()),
            Ok(_) => Err(format!(
                "another node responds at {addr}. Next: check --advertise-peer"
            )),
            // Its release is too old.
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                Err(status.message().to_owned())
            }
            Err(status) => Err(format!(
                "the leader cannot reach this node at {addr}: {}",
                errors::describe_status(&status)
            )),
        }
    }

    /// Checks that the other voters can replace `lost` safely: they are a majority, and all are alive and
    /// without corruption.
    async fn check_other_voters(&self, lost: &MemberInfo, others: &[&MemberInfo]) -> Result<(), String> {
        check_majority(others)?;
        self.check_intact(&lost.node.name, others).await
    }

    /// Checks that the voters besides the member `lost` are alive and without corruption.
    async fn check_intact(&self, lost: &str, others: &[&MemberInfo]) -> Result<(), String> {
        let health = self.node.monitor.health();
        let corrupt_file = health
            .has(MemberFault::Corruption)
            .then_some("see `kvctl status`");
        if let Some(corruption) = health.why_failing(Check::DataCorruption).or(corrupt_file) {
            return Err(format!(
                "the leader {} reports corruption: {corruption}",
                self.node.name
            ));
        }
        let followers = others.iter().filter(|other| other.id != self.node.node_id);
        let checks = followers.map(async |follower| {
            let name = &follower.node.name;
            let status = self.status(follower).await.map_err(|reason| {
                format!(
                    "the old member is replaced only while all other voters are alive, and {name} is not \
                     ({reason}). Next: start {name}; if its data is lost too, run `{}`",
                    nezha_support::shell::member_remove(name)
                )
            })?;
            if is_unmarked(&status) {
                return Ok(());
            }
            Err(format!(
                "the old member is not replaced while {name} is corrupt. Next: see `kvctl status`; restore \
                 the lost disk, or run `{}`",
                nezha_support::shell::member_remove(lost)
            ))
        });
        join_all(checks).await.into_iter().collect()
    }

    /// Returns the status of another member. Errors: it does not respond with its id, or is not ready.
    async fn status(&self, member: &MemberInfo) -> Result<StatusResponse, String> {
        let request = async {
            let mut client = member_client::connect(&self.dialer, &self.node.monitor, member).await?;
            let response = client.status(StatusRequest::default()).await;
            response.map_err(|status| status.message().to_owned())
        };
        let limit = self.node.monitor.timing().attempt_timeout();
        match timeout(limit, request).await {
            Ok(Ok(status)) if status.get_ref().ready => Ok(status.into_inner()),
            Ok(Ok(_)) => Err("still catching up".to_owned()),
            Ok(Err(reason)) => Err(reason),
            Err(_) => Err(format!("no response within {limit:?}")),
        }
    }

    /// Returns whether this node is a surplus member. Waits at most three seconds; false if the size is
    /// unknown.
    pub async fn is_surplus(&self) -> bool {
        let name = &self.node.name;
        match &self.size {
            Some(size) if size.scalable_ordinal(name).is_some() => size
                .read()
                .await
                .is_ok_and(|desired| size.is_surplus(name, desired)),
            _ => false,
        }
    }

    /// Promotes learners and removes surplus members while this node is the leader. Runs until the node
    /// stops.
    pub async fn run(self: Arc<Self>) {
        while !self.node.server.is_stopping() {
            let is_leader = self.node.monitor.metrics().role == ServerState::Leader;
            if is_leader && let Err(error) = self.step().await.and(self.remove_corrupt().await) {
                tracing::warn!(
                    %error,
                    "automatic membership change failed, retrying"
                );
                sleep(RETRY_DELAY).await;
            }
            sleep(INTERVAL).await;
        }
    }

    /// Removes a member with a corrupt index, under the same conditions as one that lost its data.
    async fn remove_corrupt(&self) -> Result<(), CallError> {
        if !self.is_enabled {
            return Ok(());
        }
        let Some(id) = self.node.peer_queries.member_with_corrupt_index().await else {
            return Ok(());
        };
        let deadline = Instant::now() + self.node.monitor.timing().change_timeout();
        let _changing = self.lock(deadline).await?;
        let members = self.changes.agreed_members(deadline).await?;
        let Some(corrupt) = members.iter().find(|member| member.id == id) else {
            return Ok(());
        };
        let name = &corrupt.node.name;
        if corrupt.voter {
            let refused = |reason: String| errors::invalid_state(name, &reason, None);
            let others = Vec::from_iter(members.iter().filter(|m| m.id != id && is_or_becomes_voter(m)));
            check_no_learner(&others).map_err(refused)?;
            self.node
                .server
                .check_scrubbed(id, &others)
                .await
                .map_err(refused)?;
            self.check_other_voters(corrupt, &others).await.map_err(refused)?;
        }
        tracing::warn!(id, name, "replacing a member with a corrupt index");
        self.changes.remove(corrupt, deadline).await
    }

    /// Makes the next change, if one is due.
    async fn step(&self) -> Result<(), CallError> {
        let deadline = Instant::now() + self.node.monitor.timing().change_timeout();
        let _changing = self.lock(deadline).await?;
        let metrics = self.node.monitor.metrics();
        let is_automatic = |member: &MemberInfo| match member.node.promotion {
            Promotion::Unspecified => self.is_enabled && !member.node.read_replica,
            Promotion::Automatic => true,
            Promotion::OnRequest => false,
        };
        if metrics.is_joint {
            let complete = |raft: Arc<RaftMembership>| async move { raft.complete_change().await.map(drop) };
            return self.changes.change(deadline, "cluster", complete).await;
        }
        // Promotions come first: the size may be unknown, and a removal may need the new voter.
        let mut learners = FuturesUnordered::new();
        for learner in metrics.members.iter().filter(|m| !m.voter && is_automatic(m)) {
            if self.node.membership.has_caught_up(&metrics, learner) {
                learners.push(async move { (learner, self.status(learner).await) });
            }
        }
        while let Some((learner, status)) = learners.next().await {
            if status.is_ok_and(|status| is_unmarked(&status)) {
                return self.changes.promote(learner, deadline).await;
            }
        }
        let surplus = self
            .surplus(&metrics.members)
            .await
            .map_err(|text| errors::plain(Code::Unavailable, text))?;
        if surplus.iter().any(|member| member.id == self.node.node_id) {
            return self.transfer_leadership(&metrics.members, &surplus).await;
        }
        // A member that is down is removed first, because the majority may depend on the other surplus
        // members until then.
        let limit = self.node.monitor.timing().outage();
        let statuses = join_all(surplus.iter().map(|member| timeout(limit, self.status(member)))).await;
        let down = statuses.iter().rposition(|status| !matches!(status, Ok(Ok(_))));
        match down.map(|at| &surplus[at]).or(surplus.last()) {
            Some(member) => self.changes.remove(member, deadline).await,
            None => Ok(()),
        }
    }

    /// Returns the surplus members, by ordinal. Reads the size only if scaling has added a member.
    async fn surplus<'m>(&self, members: &'m [MemberInfo]) -> Result<Vec<&'m MemberInfo>, String> {
        let Some(size) = &self.size else {
            return Ok(Vec::new());
        };
        let mut scalable: Vec<&MemberInfo> = members
            .iter()
            .filter(|m| !m.node.read_replica && size.scalable_ordinal(&m.node.name).is_some())
            .collect();
        scalable.sort_by_key(|member| size.scalable_ordinal(&member.node.name));
        planted!("remove-restarting-member" => if let Some(m) = self.down(&scalable).await { return Ok(m) });
        if !scalable.is_empty() {
            let desired = size.read().await?;
            scalable.retain(|member| size.is_surplus(&member.node.name, desired));
        }
        Ok(scalable)
    }

    /// Transfers leadership to the most up-to-date voter that stays, because removing the leader would cost
    /// an election timeout.
    async fn transfer_leadership(
        &self,
        members: &[MemberInfo],
        surplus: &[&MemberInfo],
    ) -> Result<(), CallError> {
        let stays = |member: &&MemberInfo| member.voter && surplus.iter().all(|other| other.id != member.id);
        let mut voters: Vec<&MemberInfo> = members.iter().filter(stays).collect();
        voters.sort_by_key(|voter| Reverse(voter.matched));
        let mut result = Err(errors::plain(Code::FailedPrecondition, "all voters are surplus"));
        for voter in voters {
            let transferred = self.node.leader_transfer.transfer_leader(Some(voter.id)).await;
            result = transferred.map_err(|error| self.changes.call_error(&voter.node.name, error));
            if result.is_ok() {
                tracing::info!(
                    to = voter.node.name,
                    reason = "surplus member",
                    "transferred leadership"
                );
                break;
            }
        }
        result.map(drop)
    }
}

fn is_unmarked(status: &StatusResponse) -> bool {
    status.corrupt_files.is_empty() && status.inconsistency.is_empty()
}
