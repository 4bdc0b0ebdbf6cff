//! Calls to other members that Nezha makes itself, outside openraft.

use nezha_api::errors::is_connection_refused;
use nezha_api::peer;
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::v1::WriteId;
use nezha_transport::MemberChannel;
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use super::{ConnectionClass, NetworkFactory};
use crate::types::codec::vote_to_peer;
use crate::types::{MemberAddrs, NodeId, Vote};

impl NetworkFactory {
    /// Returns whether a member responds at this address, and belongs to an initialized cluster.
    pub(crate) async fn is_reachable_at(&self, target: NodeId, addr: &str) -> bool {
        self.identify(target, addr)
            .await
            .is_some_and(|member| member.initialized)
    }

    /// Requests the state of a member with `Identify`. All fields have their defaults if it does not respond.
    pub(crate) async fn describe(&self, target: NodeId, node: &MemberAddrs) -> peer::IdentifyResponse {
        let addr = self.current_addr(target, node);
        self.identify(target, &addr).await.unwrap_or_default()
    }

    /// Requests a value record from a member. Errors: `NotFound` if it has no intact copy.
    pub(crate) async fn read_record(
        &self,
        target: NodeId,
        node: &MemberAddrs,
        request: peer::ReadRecordRequest,
    ) -> Result<bytes::Bytes, tonic::Code> {
        // A large record must not delay heartbeats or log entries.
        let client = self.client(target, node, ConnectionClass::Snapshot);
        let mut rpc = client.rpc(client.class).map_err(|_| tonic::Code::Unavailable)?;
        let response = rpc.read_record(client.request(request)).await;
        Ok(response.map_err(|status| status.code())?.into_inner().record)
    }

    /// The member may have moved since the membership recorded its address.
    fn current_addr(&self, target: NodeId, node: &MemberAddrs) -> String {
        self.identity.addr_of(target).unwrap_or(node.peer_addr.clone())
    }

    async fn identify(&self, target: NodeId, addr: &str) -> Option<peer::IdentifyResponse> {
        let call = self.connections.identify(target, addr, ConnectionClass::Control);
        timeout(self.links.response_wait(target), call).await.ok()?.ok()
    }

    /// Returns whether the peer port of a member refuses connections.
    pub(crate) async fn is_refused_by(&self, target: NodeId, node: &MemberAddrs) -> bool {
        let addr = self.current_addr(target, node);
        // On a shared channel, each earlier call would first need a round trip for its own refusal.
        let call = self.connections.identify_on_new(target, &addr);
        let response = timeout(self.links.response_wait(target), call).await;
        matches!(response, Ok(Err(status)) if is_connection_refused(&status))
    }

    /// Calls `ProbeLeader`. Returns `None` if the member does not respond.
    pub(crate) async fn probe_leader(
        &self,
        target: NodeId,
        node: &MemberAddrs,
        leader: &Vote,
    ) -> Option<peer::ProbeLeaderResponse> {
        let probe = |mut rpc: Rpc, request| async move { rpc.probe_leader(request).await };
        let call = self.call(target, node, vote_to_peer(leader), probe);
        timeout(self.links.response_wait(target), call).await.ok()?.ok()
    }

    /// Asks the member `request.to` to start an election. Returns whether it has accepted.
    pub(crate) async fn request_transfer(
        &self,
        node: &MemberAddrs,
        request: peer::TransferLeaderRequest,
    ) -> bool {
        let transfer = |mut rpc: Rpc, request| async move { rpc.transfer_leader(request).await };
        self.call(request.to, node, request, transfer)
            .await
            .is_ok_and(|response| response.accepted)
    }

    /// Calls `Fence` at the leader of a write. Returns `None` if it does not respond, or no longer leads.
    pub(crate) async fn fence(&self, node: &MemberAddrs, id: WriteId) -> Option<peer::FenceResponse> {
        let fence = |mut rpc: Rpc, request| async move { rpc.fence(request).await };
        self.call(id.leader_id, node, id, fence).await.ok()
    }

    /// Makes a small call on the connection for heartbeats. Only `target` serves it.
    async fn call<Q, A, F: Future<Output = Result<Response<A>, Status>>>(
        &self,
        target: NodeId,
        node: &MemberAddrs,
        message: Q,
        send: impl FnOnce(Rpc, Request<Q>) -> F,
    ) -> Result<A, Status> {
        let client = self.client(target, node, ConnectionClass::Control);
        let rpc = client
            .rpc(client.class)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        let response = timeout(self.timing.attempt_timeout(), send(rpc, client.request(message))).await;
        let response = response.map_err(|elapsed| Status::deadline_exceeded(elapsed.to_string()))??;
        Ok(response.into_inner())
    }
}

type Rpc = PeerServiceClient<MemberChannel>;
