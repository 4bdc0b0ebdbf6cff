//! The gRPC service that other members call.

use std::io;
use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use futures::future::BoxFuture;
use nezha_api::peer;
use nezha_api::peer::peer_service_server::PeerService;
use nezha_api::v1::WriteId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest, VoteResponse};
use tonic::{Request, Response, Status, Streaming};

use super::appends::{self, accept_append, append_response};
use super::call_stream;
use super::dead_leader::LeaderProbe;
use super::fences::Fences;
use super::identity::PeerIdentity;
use crate::leadership::contact::LeaderContact;
use crate::leadership::takeover::accept_transfer;
use crate::log::purge_relay::PurgeRelay;
use crate::network::read_index::ReadIndex;
use crate::snapshot::Snapshot;
use crate::snapshot::{SnapshotInstaller, SnapshotReceiver, SnapshotResponses};
use crate::state_machine::{Raft, was_removed};
use crate::types::addr_problem;
use crate::types::append::Append;
use crate::types::codec::{log_id_from_peer, log_id_to_peer, vote_from_peer, vote_from_vlog, vote_to_peer};
use crate::types::{NodeId, TypeConfig, Vote};
use nezha_store::Store;
use nezha_store::data_dir::RecordError;

/// State that exists after Raft has started. Until then, only `Identify` and `AnnounceStart` work.
#[derive(Clone)]
pub(crate) struct Running {
    pub(crate) raft: Raft,
    pub(crate) store: Arc<Store>,
    pub(crate) snapshot_receiver: SnapshotReceiver,
    pub(crate) purge_relay: PurgeRelay,
    pub(crate) contact: LeaderContact,
    pub(crate) reads: ReadIndex,
    pub(crate) probe: LeaderProbe,
    pub(crate) fences: Arc<Fences>,
}

/// Implements the peer protocol. Cheap to clone. May be served before Raft has started.
#[derive(Clone)]
pub struct PeerServer {
    identity: Arc<PeerIdentity>,
    /// Whether this member belonged to an initialized cluster before it started.
    was_initialized: bool,
    running: Arc<OnceLock<Running>>,
}

impl PeerServer {
    /// Creates the service. `was_initialized`: whether this member belonged to an initialized cluster before
    /// it started.
    pub fn new(identity: Arc<PeerIdentity>, was_initialized: bool) -> Self {
        Self {
            identity,
            was_initialized,
            running: Arc::default(),
        }
    }

    /// Returns the identity against which the service checks each request.
    pub fn identity(&self) -> &Arc<PeerIdentity> {
        &self.identity
    }

    /// Records an HTTP/2 frame of an append stream. A slow transfer is not a stall.
    pub fn record_frame(&self, bytes: usize) {
        if let Some(running) = self.running.get() {
            running.probe.local.health_monitor.record_frame(bytes);
        }
    }

    /// Enables all calls. Errors: Raft was already attached.
    pub(crate) fn attach(&self, running: Running) -> Result<(), &'static str> {
        self.running.set(running).map_err(|_| "Raft was started twice")
    }

    fn running(&self) -> Result<&Running, Status> {
        self.running
            .get()
            .ok_or_else(|| Status::unavailable("this member is still starting"))
    }
}

pub(super) fn malformed(error: io::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

pub(super) fn fatal(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft stopped on this member: {error}"))
}

/// Returns whether this member has a vote or a log. Does not ask Raft, which waits for the sync of each vote.
fn is_initialized(running: &Running) -> Result<bool, Status> {
    let state = running.raft.metrics().borrow_watched().running_state.clone();
    state.map_err(fatal)?;
    let log = running.store.log();
    let has_voted = log
        .vote()
        .is_some_and(|vote| vote_from_vlog(vote).leader_id.term > 0);
    Ok(has_voted || log.last_log_id().is_some())
}

async fn read_index(running: Arc<Running>, from: NodeId, vote: peer::Vote) -> peer::ReadIndexResponse {
    let log_index = match vote_from_peer(Some(vote)) {
        Ok(vote) => running.reads.for_member(from, vote).await.ok(),
        Err(_) => None,
    };
    peer::ReadIndexResponse {
        log_index,
        is_leader_changing: log_index.is_none() && running.contact.is_changing(),
    }
}

fn vote_request(message: peer::VoteRequest) -> io::Result<VoteRequest<TypeConfig>> {
    let mut request = VoteRequest::new(
        vote_from_peer(message.vote)?,
        message.last_log_id.map(log_id_from_peer),
    );
    if message.transfer_from.is_some() {
        request.leadership_transfer_from = Some(vote_from_peer(message.transfer_from)?);
    }
    Ok(request)
}

fn vote_response(response: &VoteResponse<TypeConfig>) -> peer::VoteResponse {
    peer::VoteResponse {
        vote: Some(vote_to_peer(&response.vote)),
        last_log_id: response.last_log_id.as_ref().map(log_id_to_peer),
        granted: response.vote_granted,
    }
}

impl SnapshotInstaller for Raft {
    fn vote(&self) -> Vote {
        self.metrics().borrow_watched().vote
    }

    fn install(&self, vote: Vote, snapshot: Snapshot) -> BoxFuture<'static, Result<Vote, Status>> {
        let raft = self.clone();
        Box::pin(async move {
            let installed = raft.install_full_snapshot(vote, snapshot).await;
            Ok(installed.map_err(fatal)?.vote)
        })
    }
}

#[tonic::async_trait]
impl PeerService for PeerServer {
    type AppendStreamStream = appends::Responses;
    type ReadIndexesStream = call_stream::Responses;
    type CurrentVotesStream = call_stream::Responses;
    type InstallSnapshotStream = SnapshotResponses;

    async fn identify(
        &self,
        request: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyResponse>, Status> {
        let identity = &self.identity;
        let caller = request.into_inner();
        // A node without an identity asks about its initial id.
        let is_member = [0, identity.cluster_id].contains(&caller.cluster_id) && caller.node_id != 0;
        let (initialized, removed) = match self.running.get() {
            Some(running) => (
                is_initialized(running)?,
                is_member && was_removed(running.store.reader(), caller.node_id).map_err(fatal)?,
            ),
            None => (self.was_initialized, false),
        };
        let known_incarnation = identity.peers.known(caller.node_id).unwrap_or(0);
        let starts = identity.peers.starts(caller.node_id);
        let are_addrs =
            [&caller.peer_addr, &caller.client_addr].map(|addr| addr_problem(addr, false)) == [None, None];
        // Anyone may call `Identify`, also a copy whose start was refused.
        let is_recorded = || {
            identity
                .recorded_addrs(caller.node_id)
                .contains(&caller.peer_addr)
        };
        if is_member && known_incarnation == caller.incarnation && are_addrs && is_recorded() {
            identity.set_advertised_addrs(caller.node_id, &caller.peer_addr, &caller.client_addr);
        }
        let local = self.running.get().map(|running| running.probe.local.describe());
        Ok(Response::new(peer::IdentifyResponse {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            run_id: identity.run_id,
            initialized,
            known_incarnation,
            recorded_start: starts.recorded,
            announced_start: starts.announced,
            confirmed_start: starts.confirmed,
            removed,
            caller_addr: identity.addr_of(caller.node_id).unwrap_or_default(),
            lost_log: identity.has_lost_log(caller.node_id),
            ..local.unwrap_or_default()
        }))
    }

    async fn announce_start(
        &self,
        request: Request<peer::AnnounceStartRequest>,
    ) -> Result<Response<peer::AnnounceStartResponse>, Status> {
        let caller = request.into_inner();
        if caller.cluster_id != self.identity.cluster_id || caller.node_id == 0 {
            return Err(Status::failed_precondition(format!(
                "wrong cluster: this member belongs to {:016x}, the caller to {:016x}",
                self.identity.cluster_id, caller.cluster_id
            )));
        }
        if let Some(problem) = addr_problem(&caller.peer_addr, false) {
            return Err(Status::invalid_argument(format!("peer_addr: {problem}")));
        }
        let peers = self.identity.peers.clone();
        let id = caller.node_id;
        let token_ttl_ms = caller.token_ttl_ms;
        let record = move || {
            peers.record_start(
                caller.node_id,
                caller.incarnation,
                caller.recorded_start,
                caller.start,
                &caller.peer_addr,
            )
        };
        let recorded = self.identity.executor.spawn_blocking(record).await;
        match recorded.map_err(|error| Status::internal(error.to_string()))? {
            Ok(()) => {
                self.identity.set_token_ttl_ms(id, token_ttl_ms);
                Ok(Response::new(peer::AnnounceStartResponse {}))
            }
            Err(RecordError::Rejected(refused)) => Err(Status::failed_precondition(refused.to_string())),
            Err(error) => Err(Status::internal(format!("recording a start failed: {error}"))),
        }
    }

    async fn append_stream(
        &self,
        request: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        let from = self.identity.check(request.metadata())?;
        let running = self.running()?.clone();
        let responses = appends::serve(running, &self.identity, from, request.into_inner());
        Ok(self.identity.respond(from, responses))
    }

    async fn append(
        &self,
        request: Request<peer::AppendRequest>,
    ) -> Result<Response<peer::AppendResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let running = self.running()?;
        let lacks_quorum = request.get_ref().lacks_quorum;
        let request = accept_append(running, Append::decode(request.into_inner()).map_err(malformed)?)?;
        // A leader that has lost its majority must not keep this member from electing another one. The
        // response lets it regain the majority.
        if lacks_quorum
            && request.entries.is_empty()
            && running.contact.current_leader().is_none()
            && running.store.log().vote().map(vote_from_vlog) == Some(request.vote)
        {
            return Ok(self
                .identity
                .respond(from, append_response(Ok(request.prev_log_id))));
        }
        let result = running.raft.append_entries(request).await.map_err(fatal)?;
        Ok(self.identity.respond(from, append_response(result)))
    }

    async fn read_indexes(
        &self,
        request: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<call_stream::Responses>, Status> {
        let running = Arc::new(self.running()?.clone());
        call_stream::serve(&self.identity, request, move |from, vote| {
            read_index(running.clone(), from, vote).map(|response| (response, ()))
        })
    }

    async fn current_votes(
        &self,
        request: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<call_stream::Responses>, Status> {
        let log = self.running()?.store.log().clone();
        call_stream::serve(&self.identity, request, move |_, ()| {
            let vote = log.vote().map(|vote| vote_to_peer(&vote_from_vlog(vote)));
            std::future::ready((vote.unwrap_or_default(), ()))
        })
    }

    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let running = self.running()?;
        let message = request.into_inner();
        let request = vote_request(message).map_err(malformed)?;
        if message.leader_transfer {
            running.contact.expect_successor();
        }
        let response = running.raft.vote(request).await.map_err(fatal)?;
        Ok(self.identity.respond(from, vote_response(&response)))
    }

    async fn pre_vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let request = vote_request(request.into_inner()).map_err(malformed)?;
        let response = self.running()?.raft.pre_vote(request).await.map_err(fatal)?;
        Ok(self.identity.respond(from, vote_response(&response)))
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let message = request.into_inner();
        let from_leader = vote_from_peer(message.from_leader).map_err(malformed)?;
        self.running()?.contact.expect_successor();
        let request =
            TransferLeaderRequest::new(from_leader, message.to, message.last_log_id.map(log_id_from_peer));
        let running = self.running()?;
        let timing = running.probe.network.timing;
        let accepted = accept_transfer(&running.raft, running.store.reader(), timing, request);
        let accepted = accepted.await.map_err(fatal)?;
        Ok(self
            .identity
            .respond(from, peer::TransferLeaderResponse { accepted }))
    }

    async fn probe_leader(
        &self,
        request: Request<peer::Vote>,
    ) -> Result<Response<peer::ProbeLeaderResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let leader = vote_from_peer(Some(request.into_inner())).map_err(malformed)?;
        let running = self.running()?;
        let response = running.probe.probe(leader).await;
        if response.is_refused {
            // The caller is choosing a successor, with which an election of this member would compete.
            running.contact.expect_successor();
        }
        Ok(self.identity.respond(from, response))
    }

    async fn fence(&self, request: Request<WriteId>) -> Result<Response<peer::FenceResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let running = self.running()?;
        let fence = running.fences.set(&running.raft, request.get_ref()).await;
        let fence = fence.ok_or_else(|| Status::unavailable("this member is not the leader of the write"))?;
        running.probe.network.commit_delay.expedite(from, fence.log_index);
        Ok(self.identity.respond(from, fence))
    }

    async fn read_record(
        &self,
        request: Request<peer::ReadRecordRequest>,
    ) -> Result<Response<peer::ReadRecordResponse>, Status> {
        let from = self.identity.check(request.metadata())?;
        let super_version = self.running()?.store.reader().super_version();
        let wanted = request.into_inner();
        let find = move || {
            let applied = super_version.index().state().applied;
            let marks = super_version.marks();
            let is_current = applied.is_some_and(|id| id.index >= wanted.log_index) && !marks.is_minority();
            match super_version.find_record(&wanted.key, wanted.log_index, wanted.mod_revision) {
                Ok(Some(record)) => Ok(record),
                // The caller treats the record as lost if all voters return NOT_FOUND.
                Ok(None) if is_current => Err(Status::not_found("this member no longer has the record")),
                Err(error) if marks.is_quarantined(&error) => Err(Status::not_found(error.to_string())),
                _ => Err(Status::unavailable("this member cannot read the record now")),
            }
        };
        let found = self.identity.executor.spawn_blocking(find).await;
        let record = found.map_err(|error| Status::unavailable(error.to_string()))??;
        Ok(self.identity.respond(from, peer::ReadRecordResponse { record }))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotPart>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        let from = self.identity.check(request.metadata())?;
        let snapshot_receiver = &self.running()?.snapshot_receiver;
        let responses = snapshot_receiver
            .accept(from, Box::pin(request.into_inner()))
            .await?;
        Ok(self.identity.respond(from, responses))
    }
}
