//! `etcdserverpb.Maintenance`.

use std::sync::Arc;

use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::maintenance_server::Maintenance;
use nezha_api::etcd::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse,
    ResponseHeader, StatusRequest, StatusResponse,
};
use nezha_api::log::request::Request as LogRequest;
use nezha_api::v1;
use nezha_api::v1::maintenance_service_server::MaintenanceService;
use tonic::{Code, Request, Response, Status};

use super::errors::error;
use super::{VERSION, waits_for_leader, with_leader};
use crate::raft::{AdminError, ServerState};
use crate::server::call_context::CallContext;
use crate::server::forward::CallKind;
use crate::server::kv::KvStore;
use crate::server::kv::txn::refused;
use crate::server::maintenance::{self, Hasher};
use crate::server::node_state::NodeState;
use crate::txn::{check_revision, request_draft};

/// Implements `Maintenance`.
#[derive(Clone)]
pub struct MaintenanceServer {
    kv: Arc<KvStore>,
    maintenance: maintenance::MaintenanceServer,
    hasher: Hasher,
}

impl MaintenanceServer {
    /// Translates the calls of `maintenance`. Alarms are written by `kv`.
    pub fn new(kv: Arc<KvStore>, maintenance: maintenance::MaintenanceServer, hasher: Hasher) -> Self {
        Self {
            kv,
            maintenance,
            hasher,
        }
    }

    fn node(&self) -> &NodeState {
        &self.kv.node
    }

    /// Runs a request on the leader. Returns the active alarms, or the alarm that the request has changed.
    async fn run_alarm(&self, request: AlarmRequest, call: CallContext) -> Result<Vec<AlarmMember>, Status> {
        let (node, action) = (self.node(), request.action());
        let kind = match action {
            AlarmAction::Get => CallKind::Read,
            AlarmAction::Activate | AlarmAction::Deactivate => CallKind::Write,
        };
        let send = async |channel, request| MaintenanceClient::new(channel).alarm(request).await;
        if let Some(response) = node.try_forward(&call, kind, &request, send).await? {
            return Ok(response.into_inner().alarms);
        }
        node.read_point(false, call.deadline).await?;
        let active = node.store.index().state().alarms;
        let alarm = AlarmMember {
            member_id: request.member_id,
            alarm: request.alarm,
        };
        match action {
            AlarmAction::Get => Ok(active),
            AlarmAction::Activate if alarm.alarm() == AlarmType::None => Ok(Vec::new()),
            AlarmAction::Deactivate if !active.contains(&alarm) => Ok(Vec::new()),
            AlarmAction::Activate | AlarmAction::Deactivate => {
                let draft = request_draft(LogRequest::Alarm(request), &[]);
                self.kv.write_request(draft, &call).await?.map_err(refused)?;
                tracing::warn!(
                    action = action.as_str_name(),
                    alarm = alarm.alarm().as_str_name(),
                    member = alarm.member_id,
                    "alarm changed by a client"
                );
                Ok(vec![alarm])
            }
        }
    }

    fn header(&self) -> ResponseHeader {
        self.node().etcd_header(self.node().store.index().revision())
    }

    /// Hashes all keys and values of this member. Returns the hash and its revision.
    async fn hash_all(&self, call: &CallContext) -> Result<(u32, u64), Status> {
        let hashed = self.hasher.hash(v1::HashRequest::default(), call).await?;
        let hashed = hashed.into_inner();
        let hash = hashed
            .hash
            .first_chunk()
            .map_or(0, |first| u32::from_le_bytes(*first));
        Ok((hash, hashed.header.map_or(0, |header| header.revision)))
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceServer {
    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        let waits = waits_for_leader(&request);
        let (call, message) = self.node().admit(request)?;
        if AlarmAction::try_from(message.action).is_err() || AlarmType::try_from(message.alarm).is_err() {
            return Err(error(Code::InvalidArgument, "unknown alarm or action"));
        }
        let mut alarms = with_leader(waits, call, |call| self.run_alarm(message, call)).await?;
        if message.action() == AlarmAction::Get {
            self.maintenance.add_local_alarms(&mut alarms);
            alarms.retain(|alarm| [AlarmType::None, alarm.alarm()].contains(&message.alarm()));
        }
        Ok(Response::new(AlarmResponse {
            header: Some(self.header()),
            alarms,
        }))
    }

    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let status = self
            .maintenance
            .status(Request::new(v1::StatusRequest::default()));
        let status = status.await?.into_inner();
        let node = self.node();
        let metrics = node.raft.metrics();
        let leader = metrics.leader.filter(|_| !node.raft.has_lost_quorum());
        let leader = leader.map_or(0, |(id, _)| id);
        let mut alarms = node.store.index().state().alarms;
        self.maintenance.add_local_alarms(&mut alarms);
        // In the text format of protobuf, as in etcd.
        let mut errors: Vec<String> = alarms
            .iter()
            .map(|alarm| {
                format!(
                    "memberID:{} alarm:{} ",
                    alarm.member_id,
                    alarm.alarm().as_str_name()
                )
            })
            .collect();
        if leader == 0 {
            errors.insert(0, "etcdserver: no leader".to_owned());
        }
        Ok(Response::new(StatusResponse {
            header: Some(self.header()),
            version: VERSION.to_owned(),
            db_size: status.disk_bytes.cast_signed(),
            leader,
            raft_index: status.committed_index,
            raft_term: node.raft.durable_term(),
            raft_applied_index: status.applied_index,
            errors,
            db_size_in_use: status.live_bytes.cast_signed(),
            is_learner: metrics.role == ServerState::Learner,
            storage_version: String::new(),
            db_size_quota: 0,
        }))
    }

    /// Gc frees space continuously, so there is nothing to do.
    async fn defragment(
        &self,
        _: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        Ok(Response::new(DefragmentResponse::default()))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        let (hash, revision) = self.hash_all(&CallContext::of(&request)).await?;
        Ok(Response::new(HashResponse {
            header: Some(self.node().etcd_header(revision)),
            hash,
        }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        let call = CallContext::of(&request);
        let (hash, revision) = self.hash_all(&call).await?;
        let requested = request.get_ref().revision;
        check_revision(requested, revision).map_err(refused)?;
        Ok(Response::new(HashKvResponse {
            header: Some(self.node().etcd_header(revision)),
            hash,
            compact_revision: revision.cast_signed(),
            hash_revision: revision.cast_signed(),
        }))
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        let target = request.get_ref().target_id;
        match self.node().raft.transfer_leader(Some(target)).await {
            Ok(_) => Ok(Response::new(MoveLeaderResponse::default())),
            Err(AdminError::NotLeader { .. }) => Err(error(Code::FailedPrecondition, "not leader")),
            Err(AdminError::Refused { reason, .. }) => {
                tracing::info!(reason, "refused to transfer leadership");
                Err(error(Code::FailedPrecondition, "bad leader transferee"))
            }
            Err(AdminError::Unknown { .. }) => Err(error(Code::Unavailable, "request timed out")),
        }
    }
}
