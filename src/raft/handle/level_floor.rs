//! Raises the feature level of old data, and of a new cluster, before a leader serves any call.
//!
//! Every accepted peer supports [`OLDEST_PEER`], so the leader asks no member and waits for none that is
//! absent. Because its writes wait for the raise, no code has to write the formats of lower levels.
//! `tasks/upgrade.rs` raises the level further, once all members support that.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use nezha_api::log::RaiseFeatureLevel;
use nezha_api::log::request::Request;
use nezha_store::command;
use nezha_store::index::feature_level::OLDEST_PEER;
use openraft::metrics::WaitError;
use openraft::{RaftMetrics, ServerState};

use crate::Timing;
use crate::state_machine::Raft;
use crate::state_machine::recent_writes::RecentWrites;
use crate::types::TypeConfig;

/// Brings the cluster to the lowest feature level at which a leader serves.
pub(super) struct LevelFloor {
    raft: Raft,
    recent_writes: Arc<RecentWrites>,
    /// The highest level that all members of the initial membership are known to support.
    initial_level: AtomicU32,
}

impl LevelFloor {
    pub(super) fn new(raft: Raft, recent_writes: Arc<RecentWrites>) -> Self {
        Self {
            raft,
            recent_writes,
            initial_level: AtomicU32::new(OLDEST_PEER),
        }
    }

    /// Lets a new cluster start at `level`, which all its members support, if this member leads first.
    pub(super) fn set_initial_level(&self, level: u32) {
        self.initial_level.fetch_max(level, Ordering::Relaxed);
    }

    /// Whether this member has applied the raise. Takes no lock.
    pub(super) fn is_reached(&self) -> bool {
        self.recent_writes.feature_level() >= OLDEST_PEER
    }

    /// Waits while this member leads a cluster below the floor. A follower does not wait, because a leader of
    /// the previous release raises the level only when all members respond. Errors: Raft has stopped.
    pub(super) async fn wait_as_leader(&self) -> Result<(), WaitError> {
        if self.is_reached() {
            return Ok(());
        }
        let may_serve =
            |metrics: &RaftMetrics<TypeConfig>| self.is_reached() || metrics.state != ServerState::Leader;
        let wait = self.raft.wait(None);
        // Boxed, so that the futures of reads and writes stay small.
        Box::pin(wait.metrics(may_serve, "the feature level")).await?;
        Ok(())
    }

    /// Proposes the raise whenever this member leads. Runs until the floor is reached, or Raft stops.
    pub(super) async fn run(self: Arc<Self>, timing: Timing) {
        let wait = self.raft.wait(None);
        let is_due = |metrics: &RaftMetrics<TypeConfig>| self.is_reached() || leads_with_applied_log(metrics);
        while let Ok(metrics) = wait.metrics(is_due, "leadership").await {
            if self.is_reached() {
                return;
            }
            let membership_index = metrics.membership_config.log_id().map_or(0, |id| id.index);
            let level = if membership_index == 0 {
                self.initial_level.load(Ordering::Relaxed)
            } else {
                OLDEST_PEER
            };
            let raise = Request::RaiseFeatureLevel(RaiseFeatureLevel {
                level,
                membership_index,
            });
            // Without the time that precedes other writes: the history starts with the first one.
            match self.raft.client_write(command::request(raise)).await {
                Ok(written) if written.data.is_ok() => {
                    tracing::info!(level, "raised the feature level of the cluster");
                }
                // No majority has confirmed this leader yet, or the leader or the members have changed.
                _ => tokio::time::sleep(timing.heartbeat / 8).await,
            }
        }
    }
}

/// Whether this member leads, and has no entry left to apply. Such an entry could be an earlier raise.
fn leads_with_applied_log(metrics: &RaftMetrics<TypeConfig>) -> bool {
    let applied_index = metrics.last_applied.map(|id| id.index);
    metrics.state == ServerState::Leader && applied_index == metrics.last_log_index
}
