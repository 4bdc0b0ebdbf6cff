//! `etcdserverpb.Cluster`.

use std::sync::Arc;

use nezha_api::etcd::{Member, MemberListRequest, MemberListResponse};

use crate::node_state::NodeState;
use crate::raft::RaftHandle;
use crate::server::gate::call_context::CallContext;
use crate::server::memory::{Admitted, Reply};

/// Implements `Cluster`.
pub struct EtcdCluster {
    raft: RaftHandle,
    node: Arc<NodeState>,
    client_scheme: &'static str,
    peer_scheme: &'static str,
}

impl EtcdCluster {
    /// Serves the members that `node` knows. The ports of all members use TLS as the ports of this one do.
    pub fn new(node: Arc<NodeState>, client_tls: bool, peer_tls: bool, raft: RaftHandle) -> Self {
        let scheme = |tls| if tls { "https" } else { "http" };
        Self {
            node,
            client_scheme: scheme(client_tls),
            peer_scheme: scheme(peer_tls),
            raft,
        }
    }

    /// Returns the members.
    pub async fn member_list(
        &self,
        request: MemberListRequest,
        call: CallContext,
    ) -> Reply<MemberListResponse> {
        if request.linearizable {
            self.node.confirm_leader(call.deadline).await?;
        }
        let members = self.raft.metrics().members;
        let members = members.into_iter().map(|member| Member {
            id: member.id,
            name: member.node.name,
            peer_ur_ls: vec![format!("{}://{}", self.peer_scheme, member.node.peer_addr)],
            client_ur_ls: vec![format!("{}://{}", self.client_scheme, member.node.client_addr)],
            is_learner: !member.voter,
        });
        Ok(Admitted::from(MemberListResponse {
            header: Some(self.node.etcd_header(0)),
            members: members.collect(),
        }))
    }
}
