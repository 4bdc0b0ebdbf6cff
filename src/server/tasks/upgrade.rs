//! Completes a rolling upgrade: the leader raises the feature level when all members, learners included,
//! support a higher one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nezha_api::log::RaiseFeatureLevel;
use nezha_api::log::request::Request;

use nezha_raft::{NodeId, RaftHandle, ServerState};
use nezha_store::Store;
use nezha_store::command;
use nezha_store::index::feature_level;

/// Interval at which the leader requests the levels of the members.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the cluster has the highest feature level of this build.
pub async fn run(raft: RaftHandle, node_id: NodeId, store: Arc<Store>) {
    let current = || store.index().state().feature_level;
    let mut logged = Vec::new();
    while current() < feature_level::supported() {
        tokio::time::sleep(INTERVAL).await;
        let metrics = raft.metrics();
        if metrics.role != ServerState::Leader {
            continue;
        }
        // Earlier responses do not count: a member may have been downgraded since.
        let others = metrics
            .members
            .iter()
            .filter(|m| m.id != node_id && !m.is_unstarted());
        let levels = join_all(others.clone().map(|member| raft.feature_level_of(member))).await;
        let level = levels.iter().copied().fold(feature_level::supported(), u32::min);
        if level <= current() {
            let older = others.zip(levels).filter(|(_, level)| *level <= current());
            let members: Vec<_> = older.map(|(member, _)| member.node.name.clone()).collect();
            if members != logged {
                tracing::info!(?members, "upgrade waits for older or unreachable members");
                logged = members;
            }
            continue;
        }
        let membership_index = metrics.membership_at.map_or(0, |id| id.index);
        let raise = Request::RaiseFeatureLevel(RaiseFeatureLevel {
            level,
            membership_index,
        });
        // After a failure, this leader or the next one tries again.
        if let Ok(Ok(_)) = raft.write(command::request(raise)).await {
            tracing::info!(level, "raised the feature level of the cluster");
        }
    }
}
