//! `LeaseService`: grants, renews and revokes leases on the leader.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors;
use nezha_api::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, ResponseHeader,
};
use nezha_api::log::request::Request as LogRequest;
use nezha_api::log::{LeaseGrant, LeaseRevoke};
use nezha_api::v1::lease_service_client::LeaseServiceClient;
use nezha_api::v1::lease_service_server::LeaseService;
use tokio::sync::oneshot;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::admission::PermitSlot;
use super::call_context::CallContext;
use super::forward::CallKind;
use super::kv::txn::refused;
use super::kv::{KvStore, with_permit};
use super::node_state::NodeState;
use crate::lease::{Lessor, TTL_MAX, TTL_MIN};
use crate::raft::ReadError;
use crate::storage::ApplyResult;
use crate::storage::index::{IndexError, IndexView};
use crate::txn::{Refusal, RequestResult, request_draft};

/// Memory that each item of a list of leases or keys takes, without the bytes of a key.
const ITEM_BYTES: u64 = 64;

/// Implements `LeaseService`.
#[derive(Clone)]
pub struct LeaseServer {
    kv: Arc<KvStore>,
    lessor: Arc<Lessor>,
}

impl LeaseServer {
    /// Serves the leases of `kv`. `lessor` has their timers.
    pub fn new(kv: Arc<KvStore>, lessor: Arc<Lessor>) -> Self {
        Self { kv, lessor }
    }

    /// Returns the state of this member.
    pub fn node(&self) -> &NodeState {
        &self.kv.node
    }

    fn header(&self) -> Option<ResponseHeader> {
        let node = &self.kv.node;
        Some(node.etcd_header(node.store.index().revision()))
    }

    /// Reads the leases at a state that contains all acknowledged changes.
    async fn view<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl Fn(&dyn IndexView) -> Result<T, IndexError> + Send + 'static,
    ) -> Result<T, Status> {
        let node = self.node();
        node.read_point(false, call.deadline).await?;
        let loaded = tokio::time::timeout_at(call.deadline, self.lessor.wait_loaded()).await;
        if loaded != Ok(true) {
            return Err(node.not_leader());
        }
        let super_version = node.store.super_version();
        self.kv
            .on_reader(call, move || {
                let mut result = None;
                super_version
                    .index()
                    .view(&mut |view| result = Some(read(view)))?;
                result.expect("a view calls its reader")
            })
            .await?
            .map_err(|error: IndexError| node.store_error(&error.into()))
    }

    /// Writes a request, and calls `done` with its result even if the client has disconnected.
    async fn write(
        &self,
        request: LogRequest,
        call: &CallContext,
        done: impl FnOnce(&Lessor, &RequestResult) + Send + 'static,
    ) -> Result<Result<Box<RequestResult>, Refusal>, Status> {
        let (responded, response) = oneshot::channel();
        let lessor = self.lessor.clone();
        let respond = move |result: Result<ApplyResult, Status>| {
            if let Ok(ApplyResult::Request(Ok(result))) = &result {
                done(&lessor, result);
            }
            let _ = responded.send(result);
        };
        let draft = request_draft(request, &[]);
        self.kv.clone().propose(draft, call.clone(), respond).await;
        match self.kv.result_of(response, call.deadline).await? {
            ApplyResult::Request(result) => Ok(result),
            other => unreachable!("a request has the result {other:?}"),
        }
    }
}

#[tonic::async_trait]
impl LeaseService for LeaseServer {
    async fn grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let (call, message) = self.node().admit(request)?;
        if message.ttl > TTL_MAX {
            let text = format!("is {} s, limit {TTL_MAX} s", message.ttl);
            return Err(errors::invalid_request("TTL", &text));
        }
        let send = async |channel, request| LeaseServiceClient::new(channel).grant(request).await;
        let node = self.node();
        if let Some(response) = node.try_forward(&call, CallKind::Write, &message, send).await? {
            return Ok(response);
        }
        let is_chosen = message.id != 0;
        let ttl = message.ttl.max(TTL_MIN);
        loop {
            let id = if is_chosen {
                message.id
            } else {
                rand::random_range(1..=i64::MAX)
            };
            let grant = LogRequest::LeaseGrant(LeaseGrant { id, ttl });
            let done =
                move |lessor: &Lessor, result: &RequestResult| lessor.granted(id, ttl, result.log_index);
            let revision = match self.write(grant, &call, done).await? {
                Ok(result) => result.revision,
                Err(Refusal::LeaseExists) if !is_chosen => continue,
                Err(refusal) => return Err(refused(refusal)),
            };
            return Ok(Response::new(LeaseGrantResponse {
                header: Some(self.kv.node.etcd_header(revision)),
                id,
                ttl,
                error: String::new(),
            }));
        }
    }

    async fn revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let (call, message) = self.node().admit(request)?;
        let send = async |channel, request| LeaseServiceClient::new(channel).revoke(request).await;
        let node = self.node();
        if let Some(response) = node.try_forward(&call, CallKind::Write, &message, send).await? {
            return Ok(response);
        }
        let id = message.id;
        let revoke = LogRequest::LeaseRevoke(LeaseRevoke { id, grant_index: 0 });
        let done = move |lessor: &Lessor, result: &RequestResult| lessor.revoked(id, result.log_index);
        let result = self.write(revoke, &call, done).await?.map_err(refused)?;
        Ok(Response::new(LeaseRevokeResponse {
            header: Some(self.kv.node.etcd_header(result.revision)),
        }))
    }

    async fn keep_alive(
        &self,
        request: Request<LeaseKeepAliveRequest>,
    ) -> Result<Response<LeaseKeepAliveResponse>, Status> {
        let (call, message) = self.node().admit(request)?;
        let send = async |channel, request| LeaseServiceClient::new(channel).keep_alive(request).await;
        let node = self.node();
        if let Some(response) = node.try_forward(&call, CallKind::Read, &message, send).await? {
            return Ok(response);
        }
        // Before the renewal: if the lease ends later, its deletes have a higher revision.
        let header = self.header();
        let renewed = tokio::time::timeout_at(call.deadline, self.lessor.renew(message.id)).await;
        let ttl = match renewed {
            Ok(Ok(ttl)) => ttl.unwrap_or(0),
            Ok(Err(ReadError::Stopped { .. })) => return Err(errors::stopping(&node.name)),
            Ok(Err(ReadError::NotLeader { .. } | ReadError::Unavailable { .. })) => {
                return Err(node.not_leader());
            }
            Err(_) => return Err(errors::timed_out(&node.name, "a majority to confirm the leader")),
        };
        Ok(Response::new(LeaseKeepAliveResponse {
            header,
            id: message.id,
            ttl,
        }))
    }

    async fn time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let (call, message) = self.node().admit(request)?;
        let slot = PermitSlot::default();
        let send = async |channel: Channel, request| {
            let counted = self
                .kv
                .count_response(channel, CallKind::Read, slot.clone(), call.deadline);
            let client = LeaseServiceClient::new(counted);
            client
                .max_decoding_message_size(usize::MAX)
                .time_to_live(request)
                .await
        };
        let node = self.node();
        if let Some(response) = node.try_forward(&call, CallKind::Read, &message, send).await? {
            return Ok(with_permit(response.into_inner(), slot.take()));
        }
        let id = message.id;
        let mut lease = self.view(&call, move |view| view.lease(id)).await?;
        let (mut keys, mut permit) = (Vec::new(), None);
        if let Some(found) = lease.filter(|lease| message.keys && lease.keys > 0) {
            let bytes = found.key_bytes + found.keys * ITEM_BYTES;
            permit = Some(self.kv.responses.acquire(bytes, call.deadline).await?);
            let read = move |view: &dyn IndexView| Ok((view.lease(id)?, view.lease_keys(id)?));
            (lease, keys) = self.view(&call, read).await?;
        }
        let remaining = self.lessor.remaining(id).unwrap_or(Duration::ZERO);
        let response = LeaseTimeToLiveResponse {
            header: self.header(),
            id,
            ttl: lease.map_or(-1, |_| remaining.as_secs().cast_signed()),
            granted_ttl: lease.map_or(0, |lease| lease.ttl),
            keys,
        };
        Ok(with_permit(response, permit))
    }

    async fn list(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        let (call, message) = self.node().admit(request)?;
        let slot = PermitSlot::default();
        let send = async |channel: Channel, request| {
            let counted = self
                .kv
                .count_response(channel, CallKind::Read, slot.clone(), call.deadline);
            let client = LeaseServiceClient::new(counted);
            client.max_decoding_message_size(usize::MAX).list(request).await
        };
        let node = self.node();
        if let Some(response) = node.try_forward(&call, CallKind::Read, &message, send).await? {
            return Ok(with_permit(response.into_inner(), slot.take()));
        }
        let bytes = self.lessor.lease_count() as u64 * ITEM_BYTES;
        let permit = self.kv.responses.acquire(bytes, call.deadline).await?;
        let mut leases = self.view(&call, |view| view.leases()).await?;
        // By expiry, as in etcd.
        leases.sort_by_cached_key(|(id, _)| self.lessor.remaining(*id));
        let leases = leases.into_iter().map(|(id, _)| LeaseStatus { id });
        let response = LeaseLeasesResponse {
            header: self.header(),
            leases: leases.collect(),
        };
        Ok(with_permit(response, Some(permit)))
    }
}
