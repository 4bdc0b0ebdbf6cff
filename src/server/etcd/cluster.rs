//! `etcdserverpb.Cluster`.

use std::sync::Arc;

use nezha_api::etcd::cluster_client::ClusterClient;
use nezha_api::etcd::cluster_server::Cluster;
use nezha_api::etcd::{Member, MemberListRequest, MemberListResponse};
use tonic::{Request, Response, Status};

use super::{own_header, waits_for_leader, with_leader};
use crate::server::call_context::CallContext;
use crate::server::forward::CallKind;
use crate::server::node_state::NodeState;

/// Implements `Cluster`.
#[derive(Clone)]
pub struct ClusterServer {
    node: Arc<NodeState>,
    client_scheme: &'static str,
    peer_scheme: &'static str,
}

impl ClusterServer {
    /// Serves the members that `node` knows. The ports of all members use TLS as the ports of this one do.
    pub fn new(node: Arc<NodeState>, client_tls: bool, peer_tls: bool) -> Self {
        let scheme = |tls| if tls { "https" } else { "http" };
        Self {
            node,
            client_scheme: scheme(client_tls),
            peer_scheme: scheme(peer_tls),
        }
    }

    /// Returns the response of the leader; `None` if a quorum confirms that this member is the leader.
    async fn forward_or_confirm(
        &self,
        request: MemberListRequest,
        call: CallContext,
    ) -> Result<Option<Response<MemberListResponse>>, Status> {
        let send = async |channel, request| ClusterClient::new(channel).member_list(request).await;
        let forwarded = self
            .node
            .try_forward(&call, CallKind::Read, &request, send)
            .await?;
        if forwarded.is_none() {
            self.node.read_point(false, call.deadline).await?;
        }
        Ok(forwarded)
    }
}

#[tonic::async_trait]
impl Cluster for ClusterServer {
    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        let waits = waits_for_leader(&request);
        let (call, message) = self.node.admit(request)?;
        if message.linearizable {
            let forwarded = with_leader(waits, (message, call), |(message, call)| {
                self.forward_or_confirm(message, call)
            });
            if let Some(mut response) = forwarded.await? {
                let header = &mut response.get_mut().header;
                *header = own_header(&self.node, header.take());
                return Ok(response);
            }
        }
        let members = self.node.raft.metrics().members;
        let members = members.into_iter().map(|member| Member {
            id: member.id,
            name: member.node.name,
            peer_ur_ls: vec![format!("{}://{}", self.peer_scheme, member.node.peer_addr)],
            client_ur_ls: vec![format!("{}://{}", self.client_scheme, member.node.client_addr)],
            is_learner: !member.voter,
        });
        Ok(Response::new(MemberListResponse {
            header: Some(self.node.etcd_header(0)),
            members: members.collect(),
        }))
    }
}
