//! `ClusterService`: changes and lists the members, and transfers leadership.

mod auto_membership;
mod leadership;

use std::sync::Arc;

use nezha_api::errors;
use nezha_api::v1::{
    LeaderTransferRequest, LeaderTransferResponse, Member, MemberAddRequest, MemberAddResponse,
    MemberListRequest, MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use tonic::Status;

use crate::config::{addr_problem, name_problem};
use crate::raft::{AdminError, MemberAddrs, MemberInfo, NodeId, RaftHandle, RaftStatus};
use crate::server::gate::call_context::CallContext;
use crate::server::gate::node_state::NodeState;
use crate::server::memory::admission::{Admitted, Reply};

pub use auto_membership::AutoMembership;
pub use leadership::Leadership;

/// Implements `ClusterService`, used by `kvctl member` and `kvctl leader`.
pub struct ClusterHandler {
    node: Arc<NodeState>,
    /// Serializes adding members, so that two calls do not assign the same id.
    adding: tokio::sync::Mutex<()>,
}

fn to_proto(member: &MemberInfo, leader: Option<NodeId>) -> Member {
    Member {
        id: member.id,
        name: member.node.name.clone(),
        peer_endpoint: member.node.peer_addr.clone(),
        client_endpoint: member.node.client_addr.clone(),
        voter: member.voter,
        leader: leader == Some(member.id),
        matched_index: member.matched.unwrap_or(0),
    }
}

/// Finds a member by id, or by name if the id is 0.
fn find<'m>(members: &'m [MemberInfo], id: u64, name: &str) -> Result<&'m MemberInfo, Status> {
    if id == 0 && name.is_empty() {
        return Err(errors::invalid_request("name", "neither id nor name is set"));
    }
    let found = members
        .iter()
        .find(|m| if id == 0 { m.node.name == name } else { m.id == id });
    found.ok_or_else(|| {
        let known: Vec<&str> = members.iter().map(|m| m.node.name.as_str()).collect();
        let who = if id == 0 { name.to_owned() } else { id.to_string() };
        errors::member_not_found(&who, &known)
    })
}

/// Checks that name and addresses are valid and not used by another member.
fn check_node<'m>(others: impl IntoIterator<Item = &'m MemberInfo>, new: &MemberAddrs) -> Result<(), Status> {
    if let Some(problem) = name_problem(&new.name) {
        return Err(errors::invalid_request("name", &problem));
    }
    for (field, addr) in [
        ("peer_endpoint", &new.peer_addr),
        ("client_endpoint", &new.client_addr),
    ] {
        if let Some(problem) = addr_problem(addr, false) {
            return Err(errors::invalid_request(field, &format!("'{addr}': {problem}")));
        }
    }
    if new.peer_addr == new.client_addr {
        let problem = format!(
            "'{}' is also the peer address; a member needs two separate ports",
            new.client_addr
        );
        return Err(errors::invalid_request("client_endpoint", &problem));
    }
    for member in others {
        let MemberAddrs {
            name,
            peer_addr,
            client_addr,
        } = &member.node;
        let clash = [
            ("name", name, &new.name),
            ("peer address", peer_addr, &new.peer_addr),
            ("client address", client_addr, &new.client_addr),
        ];
        if let Some((what, taken, _)) = clash.into_iter().find(|(_, taken, wanted)| taken == wanted) {
            return Err(errors::member_exists(
                taken,
                &format!("it is the {what} of member {} ({name})", member.id),
            ));
        }
    }
    Ok(())
}

/// Checks that at least one voter remains.
fn check_remove(members: &[MemberInfo], member: &MemberInfo) -> Result<(), Status> {
    let others = members.iter().filter(|m| m.voter && m.id != member.id).count();
    if member.voter && others == 0 {
        let text = "it is the only voter; promote another member first";
        return Err(errors::invalid_state(&member.node.name, text, None));
    }
    Ok(())
}

impl ClusterHandler {
    /// Serves `node`.
    pub fn new(node: Arc<NodeState>) -> Self {
        Self {
            node,
            adding: Default::default(),
        }
    }

    fn header(&self) -> Option<ResponseHeader> {
        Some(self.node.local_header())
    }

    fn failure_status(&self, subject: &str, error: AdminError) -> Status {
        match error {
            AdminError::NotLeader { leader } => self.node.redirect(leader),
            AdminError::Refused { reason, lag } => errors::invalid_state(subject, &reason, lag),
            AdminError::Unknown { reason } => errors::outcome_unknown(&self.node.name, &reason),
        }
    }

    /// Runs a change, and waits for it until the deadline of the caller. The change continues after the deadline.
    async fn change<T: Send + 'static, F>(
        &self,
        call: &CallContext,
        subject: &str,
        work: impl FnOnce(RaftHandle) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, AdminError>> + Send + 'static,
    {
        let task = tokio::spawn(work(self.node.raft.clone()));
        match tokio::time::timeout_at(call.deadline, task).await {
            Ok(Ok(result)) => result.map_err(|error| self.failure_status(subject, error)),
            Ok(Err(e)) => Err(errors::internal(
                &self.node.name,
                &format!("the task of the change failed: {e}"),
                true,
            )),
            Err(_) => Err(errors::outcome_unknown(
                &self.node.name,
                "the deadline expired during the change",
            )),
        }
    }

    /// Returns the committed members, at or after the call. The local membership may be outdated or uncommitted, and
    /// must not be returned to clients as certain.
    async fn agreed_members(&self, call: &CallContext) -> Result<Vec<MemberInfo>, Status> {
        self.node.read_point(false, call.deadline).await?;
        let settled = self.node.raft.committed_members();
        match tokio::time::timeout_at(call.deadline, settled).await {
            Ok(members) => members.map_err(|_| errors::stopping(&self.node.name)),
            Err(_) => Err(errors::timed_out(
                &self.node.name,
                "the last change of members to be committed",
            )),
        }
    }

    fn list(&self, members: &[MemberInfo], leader: Option<NodeId>) -> Admitted<MemberListResponse> {
        Admitted::from(MemberListResponse {
            header: self.header(),
            members: members.iter().map(|member| to_proto(member, leader)).collect(),
        })
    }

    /// Returns the members.
    pub async fn member_list(
        &self,
        request: MemberListRequest,
        call: CallContext,
    ) -> Reply<MemberListResponse> {
        if request.local {
            let RaftStatus { members, leader, .. } = self.node.raft.metrics();
            return Ok(self.list(&members, leader.map(|(id, _)| id)));
        }
        let members = self.agreed_members(&call).await?;
        Ok(self.list(&members, Some(self.node.node_id)))
    }

    /// Adds a learner with a new id.
    pub async fn member_add(&self, request: MemberAddRequest, call: CallContext) -> Reply<MemberAddResponse> {
        let node = MemberAddrs {
            name: request.name,
            peer_addr: request.peer_endpoint,
            client_addr: request.client_endpoint,
        };
        let added = self.add(node, &call).await?;
        Ok(Admitted::from(MemberAddResponse {
            header: self.header(),
            member: Some(to_proto(&added, None)),
        }))
    }

    async fn add(&self, node: MemberAddrs, call: &CallContext) -> Result<MemberInfo, Status> {
        let Ok(_adding) = tokio::time::timeout_at(call.deadline, self.adding.lock()).await else {
            return Err(errors::timed_out(&self.node.name, "another member to be added"));
        };
        // The id must be above all ids that were ever used. After the read barrier, this node has applied all of them.
        let members = self.agreed_members(call).await?;
        check_node(&members, &node)?;
        let highest = members.iter().map(|m| m.id).max().unwrap_or(0);
        let id = self.node.store.index().state().max_node_id.max(highest) + 1;
        let added = node.clone();
        self.change(call, &node.name, move |raft| async move {
            raft.add_learner(id, added).await
        })
        .await?;
        tracing::info!(id, member = %node, "member added as learner");
        Ok(MemberInfo {
            id,
            node,
            voter: false,
            matched: None,
        })
    }

    /// Promotes a learner to a voter.
    pub async fn member_promote(
        &self,
        request: MemberPromoteRequest,
        call: CallContext,
    ) -> Reply<MemberPromoteResponse> {
        let members = self.agreed_members(&call).await?;
        // Also for a voter: promoting it again changes nothing.
        self.promote(find(&members, request.id, &request.name)?, &call)
            .await?;
        Ok(Admitted::from(MemberPromoteResponse {
            header: self.header(),
        }))
    }

    async fn promote(&self, member: &MemberInfo, call: &CallContext) -> Result<(), Status> {
        let id = member.id;
        self.change(call, &member.node.name, move |raft| async move {
            raft.promote(id).await
        })
        .await?;
        tracing::info!(id, name = member.node.name, "member promoted to voter");
        Ok(())
    }

    /// Changes the addresses of a member.
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
        call: CallContext,
    ) -> Reply<MemberUpdateResponse> {
        let members = self.agreed_members(&call).await?;
        let mut member = find(&members, request.id, &request.name)?.clone();
        let id = member.id;
        let is_moved = !request.peer_endpoint.is_empty();
        for (addr, wanted) in [
            (&mut member.node.peer_addr, request.peer_endpoint),
            (&mut member.node.client_addr, request.client_endpoint),
        ] {
            if !wanted.is_empty() {
                *addr = wanted;
            }
        }
        check_node(members.iter().filter(|other| other.id != id), &member.node)?;
        let node = member.node.clone();
        // A wrong address would disconnect the member, and possibly lose the majority.
        if is_moved && !self.node.raft.is_reachable_at(id, &node.peer_addr).await {
            let reason = format!(
                "no response at {}; start the member there first, or correct the address",
                node.peer_addr
            );
            return Err(errors::invalid_state(&node.name, &reason, None));
        }
        self.change(&call, &member.node.name, move |raft| async move {
            raft.update_member(id, node).await
        })
        .await?;
        tracing::info!(id, member = %member.node, "member updated");
        Ok(Admitted::from(MemberUpdateResponse {
            header: self.header(),
            member: Some(to_proto(&member, Some(self.node.node_id))),
        }))
    }

    /// Removes a member.
    pub async fn member_remove(
        &self,
        request: MemberRemoveRequest,
        call: CallContext,
    ) -> Reply<MemberRemoveResponse> {
        let members = self.agreed_members(&call).await?;
        let member = find(&members, request.id, &request.name)?;
        check_remove(&members, member)?;
        self.remove(member, &call).await?;
        Ok(Admitted::from(MemberRemoveResponse {
            header: self.header(),
        }))
    }

    async fn remove(&self, member: &MemberInfo, call: &CallContext) -> Result<(), Status> {
        let id = member.id;
        self.change(call, &member.node.name, move |raft| async move {
            raft.remove(id).await
        })
        .await?;
        tracing::info!(id, name = member.node.name, "member removed");
        Ok(())
    }

    /// Transfers leadership to a voter.
    pub async fn leader_transfer(
        &self,
        request: LeaderTransferRequest,
        call: CallContext,
    ) -> Reply<LeaderTransferResponse> {
        let metrics = self.node.raft.metrics();
        let target = match (request.id, request.name.as_str()) {
            (0, "") => None,
            (id, name) => Some(find(&metrics.members, id, name)?),
        };
        let subject = target
            .map_or("leader", |member| member.node.name.as_str())
            .to_owned();
        let id = target.map(|member| member.id);
        let leader_id = self
            .change(&call, &subject, move |raft| async move {
                raft.transfer_leader(id).await
            })
            .await?;
        Ok(Admitted::from(LeaderTransferResponse {
            header: self.header(),
            leader_id,
        }))
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::errors::{ApiError, Reason};

    use super::*;

    pub fn member(id: u64, voter: bool) -> MemberInfo {
        let node = MemberAddrs {
            name: format!("n{id}"),
            peer_addr: format!("h{id}:7380"),
            client_addr: format!("h{id}:7379"),
        };
        MemberInfo {
            id,
            node,
            voter,
            matched: None,
        }
    }

    fn reason(status: &Status) -> Option<Reason> {
        ApiError::from_status(status).reason
    }

    #[test]
    fn an_unknown_member_is_rejected_with_the_known_names() {
        let members = [member(1, true), member(2, true)];
        assert_eq!(find(&members, 2, "").unwrap().node.name, "n2");
        assert_eq!(find(&members, 0, "n1").unwrap().id, 1);
        let status = find(&members, 0, "n9").unwrap_err();
        assert_eq!(reason(&status), Some(Reason::MemberNotFound));
        assert!(status.message().contains("n1, n2"), "{}", status.message());
        assert_eq!(
            reason(&find(&members, 0, "").unwrap_err()),
            Some(Reason::InvalidRequest)
        );
    }

    #[test]
    fn a_new_member_must_differ_from_all_others() {
        let members = [member(1, true)];
        let new = |name: &str, peer: &str, client: &str| MemberAddrs {
            name: name.into(),
            peer_addr: peer.into(),
            client_addr: client.into(),
        };
        assert!(check_node(&members, &new("n4", "h4:7380", "h4:7379")).is_ok());
        for clash in [
            new("n1", "h4:1", "h4:2"),
            new("n4", "h1:7380", "h4:2"),
            new("n4", "h4:1", "h1:7379"),
        ] {
            assert_eq!(
                reason(&check_node(&members, &clash).unwrap_err()),
                Some(Reason::MemberExists)
            );
        }
        for bad in [
            new("", "h4:1", "h4:2"),
            new("n4", "h4", "h4:2"),
            new("n4", "h4:1", "h4:0"),
            new("n4", "h4:1", "h4:1"),
        ] {
            assert_eq!(
                reason(&check_node(&members, &bad).unwrap_err()),
                Some(Reason::InvalidRequest)
            );
        }
    }

    #[test]
    fn the_last_voter_stays() {
        let members = [member(1, true), member(2, false)];
        let status = check_remove(&members, &members[0]).unwrap_err();
        assert_eq!(reason(&status), Some(Reason::InvalidState));
        assert!(check_remove(&members, &members[1]).is_ok());
    }
}
