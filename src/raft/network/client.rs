//! `RaftNetworkV2` over gRPC, with separate connections for replication, control messages and snapshots.

mod append_stream;
mod attempts;
mod commit_delay;
mod control;
mod lent_stream;
mod own_calls;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;

use futures::{FutureExt, Stream, stream};
use nezha_api::peer;
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_transport::{Dialer, MemberChannel};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming};

use self::commit_delay::CommitDelay;
use super::connections::{ConnectionClass, Connections, client_with_stream};
use super::discard_permit::DiscardPermit;
use super::identity::PeerIdentity;
use super::links::{LinkMonitor, Links};
use super::read_calls::ReadCalls;
use crate::leadership::contact::LeaderContact;
use crate::log::purge_relay::PurgeRelay;
use crate::majority_clock::MajorityClock;
use crate::metrics::{PEER_ROUND_TRIP_SECONDS, PEER_SEND_FAILURES};
use crate::settings::RaftSettings;
use crate::snapshot::{Snapshot, SnapshotData, SnapshotSender, SnapshotTransport, TransferLimits};
use crate::state_machine::Raft;
use crate::timing::Timing;
use crate::types::codec::{entry_to_peer, log_id_to_peer, vote_to_peer};
use crate::types::{MemberAddrs, NodeId, TypeConfig, Vote};

/// Creates clients for peers.
#[derive(Clone)]
pub struct NetworkFactory {
    identity: Arc<PeerIdentity>,
    pub(crate) timing: Timing,
    /// On streams of entries and snapshots, only the receiver checks this limit.
    message_bytes_max: usize,
    transfer_limits: TransferLimits,
    purge_relay: PurgeRelay,
    contact: LeaderContact,
    pub(crate) links: Links,
    connections: Connections,
    pub(super) read_calls: Arc<ReadCalls>,
    pub(crate) commit_delay: CommitDelay,
    pub(crate) discard_permit: DiscardPermit,
}

impl NetworkFactory {
    pub(crate) fn new(
        identity: Arc<PeerIdentity>,
        settings: &RaftSettings,
        transfer_limits: TransferLimits,
        dialer: Dialer,
        purge_relay: PurgeRelay,
        contact: LeaderContact,
    ) -> Self {
        let connections = Connections::new(dialer, identity.clone(), settings.timing);
        Self {
            read_calls: Arc::new(ReadCalls::new(identity.clone(), connections.clone())),
            connections,
            links: Links::new(identity.node_id, settings.timing),
            identity,
            timing: settings.timing,
            message_bytes_max: settings.message_bytes_max,
            transfer_limits,
            purge_relay,
            contact,
            commit_delay: CommitDelay::default(),
            discard_permit: DiscardPermit::default(),
        }
    }

    /// Returns the monitor that updates [`NetworkFactory::links`].
    pub(crate) fn link_monitor(&self, raft: Raft, clock: Arc<MajorityClock>) -> LinkMonitor {
        LinkMonitor {
            raft,
            timing: self.timing,
            identity: self.identity.clone(),
            connections: self.connections.clone(),
            read_calls: self.read_calls.clone(),
            contact: self.contact.clone(),
            links: self.links.clone(),
            clock,
        }
    }

    pub(crate) fn identity(&self) -> &Arc<PeerIdentity> {
        &self.identity
    }

    fn client(&self, target: NodeId, node: &MemberAddrs, class: ConnectionClass) -> PeerClient {
        self.identity.set_member_addr(target, node);
        // Creates the series, so that a rate includes their first event.
        PEER_ROUND_TRIP_SECONDS.with_label_values(&[target.to_string()]);
        PEER_SEND_FAILURES.with_label_values(&[target.to_string()]);
        PeerClient {
            network: self.clone(),
            target,
            class,
            streams_without_progress: Arc::default(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for NetworkFactory {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &MemberAddrs) -> PeerClient {
        self.client(target, node, ConnectionClass::Bulk)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &MemberAddrs) -> PeerClient {
        self.client(target, node, ConnectionClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &MemberAddrs) -> PeerClient {
        self.client(target, node, ConnectionClass::Snapshot)
    }
}

/// Client of one peer.
pub struct PeerClient {
    network: NetworkFactory,
    target: NodeId,
    class: ConnectionClass,
    /// Counts the append streams since the last accepted request.
    streams_without_progress: Arc<AtomicU32>,
}

impl PeerClient {
    /// Current address. It may have changed since openraft created this client.
    fn addr(&self) -> String {
        self.network.identity.addr_of(self.target).unwrap_or_default()
    }

    fn rpc(&self, class: ConnectionClass) -> Result<PeerServiceClient<MemberChannel>, RPCError<TypeConfig>> {
        Ok(PeerServiceClient::new(self.channel(class)?)
            .max_decoding_message_size(self.network.message_bytes_max)
            .max_encoding_message_size(self.network.message_bytes_max))
    }

    fn channel(&self, class: ConnectionClass) -> Result<MemberChannel, RPCError<TypeConfig>> {
        let channel = self.network.connections.channel(self.target, &self.addr(), class);
        channel.map_err(|e| RPCError::Unreachable(Unreachable::new(&e)))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        self.network.identity.sign(request.metadata_mut(), self.target);
        request
    }

    /// Converts a status to an error that makes openraft pause (`Unreachable`) or retry immediately
    /// (`Network`).
    fn to_rpc_error(&self, status: Status) -> RPCError<TypeConfig> {
        self.network.identity.stop_if_refused(&status);
        self.network.links.probe_due(self.target).notify_one();
        self.network.read_calls.round_trips.lock().remove(&self.target);
        PEER_SEND_FAILURES
            .with_label_values(&[self.target.to_string()])
            .inc();
        let error = io::Error::other(format!("peer {} at {}: {status}", self.target, self.addr()));
        match status.code() {
            Code::Cancelled | Code::DataLoss => RPCError::Network(NetworkError::new(&error)),
            _ => RPCError::Unreachable(Unreachable::new(&error)),
        }
    }

    fn network_error(&self, error: io::Error) -> RPCError<TypeConfig> {
        RPCError::Network(NetworkError::new(&error))
    }
}

#[tonic::async_trait]
impl SnapshotTransport for PeerClient {
    fn target(&self) -> NodeId {
        self.target
    }

    fn discard_before(&self) -> u64 {
        self.network.discard_permit.discard_before(self.target)
    }

    async fn open_snapshot_stream(
        &self,
        parts: mpsc::Receiver<peer::SnapshotPart>,
    ) -> Result<Streaming<peer::SnapshotResponse>, Status> {
        let channel = self
            .channel(ConnectionClass::Snapshot)
            .map_err(|e| Status::invalid_argument(e.to_string()))?;
        let opened = client_with_stream(channel, ReceiverStream::new(parts))
            .install_snapshot(self.request(stream::empty()))
            .await?;
        self.network.identity.verify(opened.metadata(), self.target)?;
        Ok(opened.into_inner())
    }

    fn to_streaming_error(&self, status: Status) -> StreamingError<TypeConfig> {
        match self.to_rpc_error(status) {
            RPCError::Timeout(e) => StreamingError::Timeout(e),
            RPCError::Unreachable(e) => StreamingError::Unreachable(e),
            RPCError::Network(e) => StreamingError::Network(e),
            RPCError::RemoteError(e) => StreamingError::Network(NetworkError::new(&e)),
        }
    }
}

fn append_to_peer(
    request: AppendEntriesRequest<TypeConfig>,
    purge_relay: &PurgeRelay,
    contact: &LeaderContact,
) -> peer::AppendRequest {
    peer::AppendRequest {
        purge_limit: purge_relay.leader_point(),
        lacks_quorum: contact.lacks_quorum(),
        vote: Some(vote_to_peer(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_peer),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_peer),
        entries: request.entries.into_iter().map(entry_to_peer).collect(),
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.heartbeat(rpc).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        match self.class {
            ConnectionClass::Bulk => self.stream_append_pipelined(input).boxed(),
            ConnectionClass::Control | ConnectionClass::Snapshot => {
                stream_append_sequential(self, input, option)
            }
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_vote(rpc).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.request_pre_vote(rpc).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::SnapshotStream(snapshot_stream) = snapshot.snapshot else {
            let error = io::Error::new(io::ErrorKind::InvalidInput, "only a snapshot stream can be sent");
            return Err(StreamingError::Unreachable(Unreachable::new(&error)));
        };
        let snapshot_stream = snapshot_stream.for_member(self.target);
        let sender = SnapshotSender::new(self, self.network.transfer_limits.clone(), &vote, snapshot_stream);
        tokio::select! {
            closed = cancel => {
                tracing::info!(peer = self.target, %closed, "snapshot transfer cancelled");
                Err(StreamingError::Closed(closed))
            }
            vote = sender.run() => Ok(SnapshotResponse::new(vote?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.announce_transfer(req).await
    }
}
