//! Rotates the token signing key when a backup or a former member may hold a copy of it.
//!
//! The decision depends only on replicated state, so a leader change cannot make the cluster forget it.

use std::sync::Arc;

use nezha_api::log::auth_change::Change;
use nezha_api::log::request::Request;
use nezha_api::log::{AuthChange, TokenKey};
use nezha_raft::{NodeId, RaftHandle, RaftMonitor, RaftWriter};
use nezha_store::system::auth::token_key;
use nezha_store::{StoreReader, command};
use tokio::sync::Mutex;

/// Creates and replaces the key of tokens.
pub struct TokenKeys {
    node_id: NodeId,
    raft: Arc<RaftMonitor>,
    raft_writer: Arc<RaftWriter>,
    store: Arc<StoreReader>,
    /// Held during a rotation, so that one cause replaces the key only once.
    rotating: Mutex<()>,
}

impl TokenKeys {
    pub(super) fn new(node_id: NodeId, raft: &RaftHandle, store: Arc<StoreReader>) -> Self {
        Self {
            node_id,
            raft: raft.monitor().clone(),
            raft_writer: raft.writer().clone(),
            store,
            rotating: Mutex::default(),
        }
    }

    /// Checks the key regularly, until the runtime ends.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            tokio::time::sleep(self.raft.timing().heartbeat).await;
            self.rotate_if_exposed().await;
        }
    }

    /// Returns a new key.
    pub(crate) fn generate(&self) -> TokenKey {
        // During a change of the members, 0 causes one more rotation at most.
        token_key::generate(self.former_members().unwrap_or(0))
    }

    /// Returns the number of members that were ever removed; `None` until the last change of the members is
    /// applied. The leader has closed its streams to these members by then. Ids are never reused.
    fn former_members(&self) -> Option<u64> {
        let raft = self.raft.metrics();
        let state = self.store.index().state();
        let is_applied = raft.membership_at.map(|id| id.index) == state.membership_log_id.map(|id| id.index);
        // A leader that has removed itself would write the key to its own log.
        let is_member = raft.members.iter().any(|member| member.id == self.node_id);
        (is_applied && is_member).then(|| state.max_node_id.saturating_sub(raft.members.len() as u64))
    }

    /// On the leader: replaces the key if it is not private, or older than the last removal of a member.
    /// After a failure, the next check tries again.
    pub(crate) async fn rotate_if_exposed(&self) {
        let _rotating = self.rotating.lock().await;
        let old = self.store.system().auth().state().settings.token_key.clone();
        let Some(old) = old.filter(|_| self.raft.metrics().is_leader()) else {
            return;
        };
        let is_exposed = |former| !old.is_private || old.former_members != former;
        if self.former_members().is_some_and(is_exposed) {
            let change = Some(Change::ReplaceTokenKey(self.generate()));
            let command = command::request(Request::Auth(AuthChange { change }));
            if let Ok(Ok(_)) = self.raft_writer.write(command).await {
                tracing::info!("replaced the key that signs tokens; clients log in again");
            }
        }
    }
}
