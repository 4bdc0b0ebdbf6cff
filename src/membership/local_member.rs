//! What membership changes need from the member that makes them.

use std::sync::Arc;

use futures::future::BoxFuture;
use nezha_api::errors::CallError;
use nezha_raft::{KnownLeader, LeaderTransfer, MemberInfo, NodeId, PeerQueries, RaftMembership, RaftMonitor};
use nezha_store::StoreReader;
use tokio::time::Instant;

/// The running member in this process.
pub struct LocalMember {
    /// Its `--name`, which errors state.
    pub name: String,
    /// Its Raft id.
    pub node_id: NodeId,
    /// Id of its cluster.
    pub cluster_id: u64,
    /// Commits the changes.
    pub membership: Arc<RaftMembership>,
    /// Reports the members, this member's role and its health.
    pub monitor: Arc<RaftMonitor>,
    /// Hands leadership over before this member is removed.
    pub leader_transfer: Arc<LeaderTransfer>,
    /// Finds the members whose index is corrupt.
    pub peer_queries: Arc<PeerQueries>,
    /// Knows the highest id that was ever assigned, and this member's corrupt files.
    pub store: Arc<StoreReader>,
    /// Everything else.
    pub server: Box<dyn ServerHooks>,
}

/// The steps of a membership change that belong to the server.
pub trait ServerHooks: Send + Sync {
    /// Whether the member has stopped accepting requests.
    fn is_stopping(&self) -> bool;

    /// Returns the error that sends a client to `leader`.
    fn redirect(&self, leader: Option<KnownLeader>) -> CallError;

    /// Waits until a majority confirms that this member is the leader.
    ///
    /// Errors: NOT_LEADER, NO_LEADER, NOT_READY, TIMED_OUT, STOPPING.
    fn confirm_leader(&self, deadline: Instant) -> BoxFuture<'_, Result<(), CallError>>;

    /// Replaces the key that signs login tokens if a removed member has a copy of it.
    fn rotate_token_key(&self) -> BoxFuture<'_, ()>;

    /// Checks that all `voters` have scrubbed their data since the first call for `corrupt`, and starts the
    /// missing scrubs. Errors: which voter the replacement of `corrupt` still waits for.
    fn check_scrubbed<'a>(
        &'a self,
        corrupt: NodeId,
        voters: &'a [&'a MemberInfo],
    ) -> BoxFuture<'a, Result<(), String>>;
}
