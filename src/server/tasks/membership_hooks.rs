//! Connects the `nezha_membership` crate to the rest of this member.

use std::sync::Arc;

use futures::future::BoxFuture;
use nezha_api::errors::CallError;
use nezha_membership::{LocalMember, ServerHooks};
use nezha_raft::{KnownLeader, MemberInfo, NodeId};
use tokio::time::Instant;

use super::scrub::VoterScrubs;
use crate::node_state::NodeState;

/// Returns the view of `node` that membership changes have.
pub(super) fn local_member(node: &Arc<NodeState>, scrubs: VoterScrubs) -> LocalMember {
    LocalMember {
        name: node.name.clone(),
        node_id: node.node_id,
        cluster_id: node.responder.local_header().cluster_id,
        membership: node.raft.membership().clone(),
        monitor: node.raft.monitor().clone(),
        leader_transfer: node.raft.leader_transfer().clone(),
        peer_queries: node.raft.peer_queries().clone(),

        store: node.store.reader().clone(),
        server: Box::new(Hooks {
            node: node.clone(),
            scrubs,
        }),
    }
}

struct Hooks {
    node: Arc<NodeState>,
    scrubs: VoterScrubs,
}

impl ServerHooks for Hooks {
    fn is_stopping(&self) -> bool {
        self.node.readiness.check_not_stopping().is_err()
    }

    fn redirect(&self, leader: Option<KnownLeader>) -> CallError {
        self.node.responder.redirect(leader)
    }

    fn confirm_leader(&self, deadline: Instant) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(self.node.readiness.confirm_leader(deadline))
    }

    fn rotate_token_key(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.node.token_keys.rotate_if_exposed())
    }

    fn check_scrubbed<'a>(
        &'a self,
        corrupt: NodeId,
        voters: &'a [&'a MemberInfo],
    ) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(self.scrubs.check(corrupt, voters))
    }
}
