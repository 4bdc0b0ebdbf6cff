//! `ClusterService`: changes and lists the members, and transfers leadership.

use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::peer::{JoinRequest, JoinResponse};
use nezha_api::v1::{
    LeaderTransferRequest, LeaderTransferResponse, Member, MemberAddRequest, MemberAddResponse,
    MemberListRequest, MemberListResponse, MemberListVersion, MemberPromoteRequest, MemberPromoteResponse,
    MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use nezha_membership::{AutoMembership, MemberChanges, check_node, check_remove, find_member};
use nezha_raft::{LeaderTransfer, MemberAddrs, MemberInfo, NodeId, RaftMonitor, RaftStatus};

use crate::gate::call_context::CallContext;
use crate::node_state::Responder;

/// Implements `ClusterService`, used by `kvctl member` and `kvctl leader`, and `JoinService`.
pub struct ClusterHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) raft: Arc<RaftMonitor>,
    pub(super) leader_transfer: Arc<LeaderTransfer>,
    pub(super) changes: Arc<MemberChanges>,
    pub(super) auto_membership: Arc<AutoMembership>,
}

/// Converts a member to its message in the API.
pub fn to_proto(member: &MemberInfo, leader: Option<NodeId>) -> Member {
    Member {
        id: member.id,
        name: member.node.name.clone(),
        peer_endpoint: member.node.peer_addr.clone(),
        client_endpoint: member.node.client_addr.clone(),
        voter: member.voter,
        leader: leader == Some(member.id),
        matched_index: member.matched.unwrap_or(0),
        read_replica: member.node.read_replica,
    }
}

fn list_version(status: &RaftStatus) -> MemberListVersion {
    let version = status.membership_known_at.map(|id| MemberListVersion {
        term: id.leader_id.term,
        leader_id: id.leader_id.node_id,
        index: id.index,
    });
    version.unwrap_or_default()
}

impl ClusterHandler {
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.responder.local_header())
    }

    fn list(&self, members: &[MemberInfo], leader: Option<NodeId>) -> MemberListResponse {
        MemberListResponse {
            header: self.header(),
            members: members.iter().map(|member| to_proto(member, leader)).collect(),
            version: None,
        }
    }

    /// Returns the members that the leader has confirmed, or with `local` those that this member knows.
    pub async fn member_list(
        &self,
        request: MemberListRequest,
        call: CallContext,
    ) -> Result<MemberListResponse, CallError> {
        if request.local {
            let status = self.raft.metrics();
            return Ok(MemberListResponse {
                version: Some(list_version(&status)),
                ..self.list(&status.members, status.leader.map(|leader| leader.id))
            });
        }
        let members = self.changes.agreed_members(call.deadline).await?;
        Ok(self.list(&members, Some(self.responder.node_id)))
    }

    /// Adds a learner with a new id.
    pub async fn member_add(
        &self,
        request: MemberAddRequest,
        call: CallContext,
    ) -> Result<MemberAddResponse, CallError> {
        let node = MemberAddrs {
            name: request.name,
            peer_addr: request.peer_endpoint,
            client_addr: request.client_endpoint,
            read_replica: request.read_replica,
            ..MemberAddrs::default()
        };
        self.auto_membership.check_read_replica_name(&node)?;
        let added = self.changes.add(node, call.deadline).await?;
        Ok(MemberAddResponse {
            header: self.header(),
            member: Some(to_proto(&added, None)),
        })
    }

    /// Adds a node that asks to join: see [`AutoMembership::join`].
    pub async fn join(&self, request: JoinRequest, call: CallContext) -> Result<JoinResponse, CallError> {
        self.auto_membership.join(request, call.deadline).await
    }

    /// Promotes a learner to a voter.
    pub async fn member_promote(
        &self,
        request: MemberPromoteRequest,
        call: CallContext,
    ) -> Result<MemberPromoteResponse, CallError> {
        let members = self.changes.agreed_members(call.deadline).await?;
        // Also for a voter: promoting it again changes nothing.
        self.changes
            .promote(find_member(&members, request.id, &request.name)?, call.deadline)
            .await?;
        Ok(MemberPromoteResponse {
            header: self.header(),
        })
    }

    /// Changes the addresses of a member.
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
        call: CallContext,
    ) -> Result<MemberUpdateResponse, CallError> {
        let members = self.changes.agreed_members(call.deadline).await?;
        let mut member = find_member(&members, request.id, &request.name)?.clone();
        let id = member.id;
        let old = member.clone();
        let is_moved = !request.peer_endpoint.is_empty();
        if member.is_unstarted() {
            let reason = "it has not started; use `etcdctl member update`, or remove it";
            return Err(errors::invalid_state(&member.node.name, reason, None));
        }
        if is_moved {
            member.node.move_to(request.peer_endpoint);
        }
        if !request.client_endpoint.is_empty() {
            member.node.client_addr = request.client_endpoint;
        }
        let others = Vec::from_iter(members.into_iter().filter(|other| other.id != id));
        check_node(&others, &member.node)?;
        let node = &member.node;
        // A wrong address would disconnect the member, and possibly lose the majority.
        if is_moved && !self.changes.may_move(id, &node.peer_addr, &others).await {
            let reason = format!(
                "no response at {}; start the member there first, or correct the address",
                node.peer_addr
            );
            return Err(errors::invalid_state(&node.name, &reason, None));
        }
        self.changes.update(old, &member, call.deadline).await?;
        Ok(MemberUpdateResponse {
            header: self.header(),
            member: Some(to_proto(&member, Some(self.responder.node_id))),
        })
    }

    /// Removes a member by id or name, unless it is the only voter.
    pub async fn member_remove(
        &self,
        request: MemberRemoveRequest,
        call: CallContext,
    ) -> Result<MemberRemoveResponse, CallError> {
        let members = self.changes.agreed_members(call.deadline).await?;
        let member = find_member(&members, request.id, &request.name)?;
        check_remove(&members, member)?;
        self.changes.remove(member, call.deadline).await?;
        Ok(MemberRemoveResponse {
            header: self.header(),
        })
    }

    /// Transfers leadership to a voter.
    pub async fn leader_transfer(
        &self,
        request: LeaderTransferRequest,
        call: CallContext,
    ) -> Result<LeaderTransferResponse, CallError> {
        let metrics = self.raft.metrics();
        let target = match (request.id, request.name.as_str()) {
            (0, "") => None,
            (id, name) => Some(find_member(&metrics.members, id, name)?),
        };
        let subject = target
            .map_or("leader", |member| member.node.name.as_str())
            .to_owned();
        let id = target.map(|member| member.id);
        let leader_transfer = self.leader_transfer.clone();
        let transfer = async move { leader_transfer.transfer_leader(id).await };
        let leader_id = self.changes.run(call.deadline, &subject, transfer).await?;
        Ok(LeaderTransferResponse {
            header: self.header(),
            leader_id,
        })
    }
}
