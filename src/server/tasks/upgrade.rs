//! Completes a rolling upgrade: the leader raises the feature level when all members, learners included,
//! support a higher one.

use std::sync::Arc;

use futures::future::join_all;
use nezha_api::log::RaiseFeatureLevel;
use nezha_api::log::request::Request;
use tokio::time::Instant;

use nezha_raft::{NodeId, PeerQueries, RaftMonitor, RaftWriter, ServerState};
use nezha_store::StoreReader;
use nezha_store::command;
use nezha_store::index::feature_level;

use crate::node_state::MemberProofs;

/// Number of heartbeat intervals between two requests for the levels of the members.
const INTERVAL_HEARTBEATS: u32 = 5;

/// Runs until the cluster has the highest feature level of this build.
pub(crate) async fn run(
    raft: Arc<RaftMonitor>,
    writer: Arc<RaftWriter>,
    peers: Arc<PeerQueries>,
    node_id: NodeId,
    store: Arc<StoreReader>,
    member_proofs: Arc<MemberProofs>,
) {
    let current = || store.index().state().feature_level;
    let timing = raft.timing();
    let mut logged = Vec::new();
    let mut leads_since = Instant::now();
    while current() < feature_level::supported() {
        tokio::time::sleep(timing.heartbeat * INTERVAL_HEARTBEATS).await;
        let metrics = raft.metrics();
        if metrics.role != ServerState::Leader {
            leads_since = Instant::now();
            continue;
        }
        // Earlier responses do not count: a member may have been downgraded since.
        let others = metrics
            .members
            .iter()
            .filter(|m| m.id != node_id && !m.is_unstarted());
        let levels = join_all(others.clone().map(|member| peers.feature_level_of(member))).await;
        let level = levels.iter().copied().fold(feature_level::supported(), u32::min);
        // A new cluster reaches the level with its first entries, and so during this iteration.
        if current() >= feature_level::supported() {
            return;
        }
        if level <= current() {
            // The members of a new cluster do not respond (level 0) until they have started.
            let is_overdue = leads_since.elapsed() > timing.attempt_timeout();
            let is_reported = |level| level <= current() && (level > 0 || is_overdue);
            let older = others.zip(levels).filter(|(_, level)| is_reported(*level));
            let members: Vec<_> = older.map(|(member, _)| member.node.name.clone()).collect();
            if !members.is_empty() && members != logged {
                tracing::info!(?members, "upgrade waits for older or unreachable members");
                logged = members;
            }
            continue;
        }
        if let Err(problem) = member_proofs.check_raise(level) {
            tracing::warn!(problem, "upgrade waits, and the peer ports stay open to anyone");
            continue;
        }
        let membership_index = metrics.membership_at.map_or(0, |id| id.index);
        let raise = Request::RaiseFeatureLevel(RaiseFeatureLevel {
            level,
            membership_index,
        });
        // After a failure, this leader or the next one tries again.
        if let Ok(Ok(_)) = writer.write(command::request(raise)).await {
            tracing::info!(level, "raised the feature level of the cluster");
        }
    }
}
