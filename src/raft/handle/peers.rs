//! Asks the other members for their feature level, their disk space and the state of their index.

use std::sync::Arc;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use nezha_gc::policy::{ClusterDisks, MemberDisk};
use nezha_store::{DiskUsage, StoreReader};

use super::status::{MemberInfo, RaftMonitor, RaftStatus};
use crate::network::NetworkFactory;
use crate::state_machine::Raft;
use crate::types::NodeId;
use crate::types::errors::ReadError;

/// The free disk space of a follower, as the leader has requested it.
#[derive(Debug, Clone)]
pub struct FollowerSpace {
    /// Name of the follower in the membership, for messages.
    pub name: String,
    /// Bytes of puts that the follower can store after it has caught up.
    pub put_bytes: u64,
}

/// Asks the other members for their state, and for copies of corrupt records.
pub struct PeerQueries {
    pub(super) monitor: Arc<RaftMonitor>,
    pub(super) raft: Raft,
    store: Arc<StoreReader>,
    pub(super) network: NetworkFactory,
    disk_usage: Arc<DiskUsage>,
}

impl PeerQueries {
    pub(super) fn new(monitor: &Arc<RaftMonitor>, disk_usage: Arc<DiskUsage>) -> Self {
        Self {
            monitor: monitor.clone(),
            raft: monitor.raft.clone(),
            store: monitor.store.clone(),
            network: monitor.network.clone(),
            disk_usage,
        }
    }

    /// Requests the highest feature level that `member` supports. Returns 0 if it does not respond.
    pub async fn feature_level_of(&self, member: &MemberInfo) -> u32 {
        self.network.describe(member.id, &member.node).await.feature_level
    }

    /// Returns the disks of the members, and requests them from the others. Omits read replicas, whose
    /// disks must not shorten the history of the voters.
    pub async fn cluster_disks(&self) -> ClusterDisks {
        let disk = async |member: MemberInfo| {
            let (total_bytes, usable_bytes) = if member.id == *self.raft.node_id() {
                let own = *self.disk_usage.measured_disk.lock();
                (own.total_bytes, own.usable_bytes)
            } else {
                let other = self.network.describe(member.id, &member.node).await;
                (other.disk_bytes, other.usable_bytes())
            };
            (total_bytes > 0).then_some(MemberDisk {
                is_voter: member.voter,
                total_bytes,
                usable_bytes,
            })
        };
        let mut members = self.monitor.metrics().members;
        members.retain(|member| !member.node.read_replica && !member.is_unstarted());
        let voters = members.iter().filter(|member| member.voter).count();
        let disks = join_all(members.into_iter().map(disk)).await;
        ClusterDisks {
            majority: voters / 2 + 1,
            members: disks.into_iter().flatten().collect(),
        }
    }

    /// Requests the free disk space of the other voters. Returns the fullest one that a majority needs;
    /// `None` if this member needs no follower.
    ///
    /// `is_urgent`: does not wait for more responses than a majority needs. Errors: too few voters have
    /// responded.
    pub async fn fullest_needed_follower(&self, is_urgent: bool) -> Result<Option<FollowerSpace>, ReadError> {
        let RaftStatus {
            term,
            committed,
            members,
            ..
        } = self.monitor.metrics();
        let voters = members.iter().filter(|member| member.voter);
        let needed = voters.clone().count() / 2;
        let log = self.store.log();
        // The caller counts this leader's uncommitted writes, but not the entries that it has inherited.
        let is_own = |id: nezha_vlog::LogId| (id.term, id.node) == (term, *self.raft.node_id());
        let own_after = log.committed().is_some_and(is_own).then_some(committed);
        let requests = voters
            .filter(|member| member.id != *self.raft.node_id())
            .map(|member| async move {
                let response = self.network.describe(member.id, &member.node).await;
                // A new leader does not know the progress of its followers yet, and 0.5 does not report it.
                let mut positions = member.matched.into_iter().chain([response.last_log_index]);
                let matched = positions.find(|index| *index > 0).unwrap_or(committed);
                let counted = own_after.map_or(0, |index| log.bytes_since(index));
                let backlog = log.bytes_since(matched).saturating_sub(counted);
                Some(FollowerSpace {
                    name: member.node.name.clone(),
                    put_bytes: response.put_bytes?.saturating_sub(backlog),
                })
            });
        let responses = FuturesUnordered::from_iter(requests).filter_map(std::future::ready);
        let wanted = if is_urgent { needed } else { usize::MAX };
        let mut followers: Vec<FollowerSpace> = responses.take(wanted).collect().await;
        if followers.len() < needed {
            let reason = "too few voters have reported their free space".into();
            return Err(ReadError::Unavailable { reason });
        }
        followers.sort_by_key(|follower| std::cmp::Reverse(follower.put_bytes));
        followers.truncate(needed);
        Ok(followers.pop())
    }

    /// Returns another member that reports a corrupt index.
    pub async fn member_with_corrupt_index(&self) -> Option<NodeId> {
        let mut others = self.monitor.metrics().members;
        others.retain(|member| member.id != *self.raft.node_id());
        // A learner blocks the replacement of a voter.
        others.sort_by_key(|member| member.voter);
        let states = join_all(
            others
                .iter()
                .map(|member| self.network.describe(member.id, &member.node)),
        )
        .await;
        Some(states.iter().find(|state| state.has_corrupt_index)?.node_id)
    }
}
