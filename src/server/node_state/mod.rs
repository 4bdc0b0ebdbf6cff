//! The parts of this node that the gate, the handlers and the background tasks share.

mod fault_effects;
mod may_serve;
mod member_proofs;
mod responder;
mod slow_requests;
mod token_key;

use std::sync::Arc;

use arc_swap::ArcSwap;
use nezha_config::Config;
use nezha_connection::guard::PeerGuard;
use nezha_raft::{NodeId, RaftHandle};
use nezha_store::Store;
use nezha_store::data_dir::Identity;
use nezha_watch::WatchHub;

pub use may_serve::{REVISION_WAIT, Readiness};
pub(crate) use member_proofs::MemberProofs;
pub use responder::{LeaderInfo, Responder};
pub use token_key::TokenKeys;

/// All parts of this node. A handler receives only those that it needs: see `Services::new`.
pub struct NodeState {
    /// The `--name` of this node, unique in the cluster.
    pub(crate) name: String,
    /// Raft id of this member; never 0, and never reused in the cluster.
    pub node_id: NodeId,
    /// Proposes writes, confirms reads, and reports the state of Raft.
    pub raft: RaftHandle,
    /// Log, values and index.
    pub store: Arc<Store>,
    /// Receives the changes from apply.
    pub(crate) watch_hub: Arc<WatchHub>,
    /// Creates headers and errors.
    pub responder: Arc<Responder>,
    /// Decides whether a call may be served now.
    pub readiness: Arc<Readiness>,
    pub(crate) token_keys: Arc<TokenKeys>,
    pub(crate) member_proofs: Arc<MemberProofs>,
}

impl NodeState {
    /// Creates the state of the node with `raft` and `store`.
    pub fn new(
        config: &Config,
        identity: &Identity,
        raft: RaftHandle,
        store: Arc<Store>,
        watch_hub: Arc<WatchHub>,
        guard: Arc<PeerGuard>,
    ) -> Self {
        let name = config.name.clone();
        let node_id = identity.node_id;
        let responder = Arc::new(Responder {
            name: name.clone(),
            node_id,
            cluster_id: identity.cluster_id,
            leader: ArcSwap::from_pointee(LeaderInfo::from(&raft.monitor().metrics())),
            raft: raft.monitor().clone(),
            store: store.reader().clone(),
            slow_request: config.slow_request,
        });
        Self {
            readiness: Arc::new(Readiness::new(responder.clone(), raft.reader().clone())),
            token_keys: Arc::new(TokenKeys::new(node_id, &raft, store.reader().clone())),
            member_proofs: Arc::new(MemberProofs::new(guard, &raft, store.reader().clone())),
            name,
            node_id,
            raft,
            store,
            watch_hub,
            responder,
        }
    }
}
