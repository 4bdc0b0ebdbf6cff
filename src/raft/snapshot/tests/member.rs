//! A receiving member without Raft, with injected faults on its connections.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use nezha_api::peer;
use nezha_api::peer::peer_service_server::{PeerService, PeerServiceServer};
use nezha_api::peer::snapshot_part::Part;
use nezha_store::data_dir::{DataDir, Identity};
use nezha_store::{Executor, Store};
use nezha_vlog::fs::{CrashFs, Fs};
use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming};

use crate::network::PeerIdentity;
use crate::snapshot::chunker::Snapshot;
use crate::snapshot::parts::SnapshotParts;
use crate::snapshot::{SnapshotInstaller, SnapshotReceiver, SnapshotResponses, TransferTimeouts};
use crate::state_machine::StateMachine;
use crate::tests::Storage;
use crate::types::Vote;

/// Fault of one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// Disconnects after this number of chunks.
    Disconnect(u64),
    /// Disconnects after this number of chunks, and the receiver loses its staged chunks.
    Restart(u64),
    /// Corrupts the chunk with this number.
    Corrupt(u64, CorruptField),
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CorruptField {
    Data,
    Checksum,
}

/// Installs into a state machine without Raft.
struct StateMachineInstaller {
    machine: Arc<tokio::sync::Mutex<StateMachine>>,
    vote: Mutex<Vote>,
}

impl SnapshotInstaller for StateMachineInstaller {
    fn vote(&self) -> Vote {
        *self.vote.lock()
    }

    fn install(&self, vote: Vote, snapshot: Snapshot) -> BoxFuture<'static, Result<Vote, Status>> {
        let machine = self.machine.clone();
        Box::pin(async move {
            let mut machine = machine.lock().await;
            let installed = machine.install_snapshot(&snapshot.meta, snapshot.snapshot).await;
            installed.map_err(|e| Status::internal(e.to_string()))?;
            Ok(vote)
        })
    }
}

/// The receiving member.
pub(super) struct TestMember {
    pub(super) store: Arc<Store>,
    installer: Arc<StateMachineInstaller>,
    timeouts: TransferTimeouts,
    snapshot_receiver: Mutex<SnapshotReceiver>,
    identity: Arc<PeerIdentity>,
    faults: Mutex<VecDeque<Fault>>,
    pub(super) connections: AtomicUsize,
    /// Numbers of the received chunks, by connection.
    pub(super) arrived: Arc<Mutex<BTreeMap<usize, Vec<u64>>>>,
}

pub(super) fn identity(node_id: u64) -> Arc<PeerIdentity> {
    let fs: Arc<dyn Fs> = Arc::new(CrashFs::new());
    fs.create_dir_all(Path::new("/peers")).unwrap();
    let data = DataDir::unlocked(fs, Path::new("/peers")).unwrap();
    let peers = data.peers().unwrap();
    // Members 1 and 2 have announced their starts to each other.
    let other = 3 - node_id;
    peers.record_start(other, other, 0, 1, "").unwrap();
    let me = Identity {
        cluster_id: 7,
        node_id,
        incarnation: node_id,
        name: format!("n{node_id}"),
    };
    let identity = PeerIdentity::new(&me, Arc::new(peers), Executor::default());
    identity.announced_to(other, 1);
    Arc::new(identity)
}

pub(super) fn vote(term: u64) -> Vote {
    Vote::new_committed(term, 1)
}

impl TestMember {
    pub(super) fn new(
        node: Storage,
        timeouts: TransferTimeouts,
        term: u64,
        faults: &[Fault],
    ) -> Arc<TestMember> {
        let installer = Arc::new(StateMachineInstaller {
            machine: Arc::new(tokio::sync::Mutex::new(node.machine)),
            vote: Mutex::new(vote(term)),
        });
        let snapshot_receiver = SnapshotReceiver::new(node.store.clone(), installer.clone(), timeouts);
        Arc::new(TestMember {
            store: node.store,
            installer,
            timeouts,
            snapshot_receiver: Mutex::new(snapshot_receiver),
            identity: identity(2),
            faults: Mutex::new(faults.iter().copied().collect()),
            connections: AtomicUsize::new(0),
            arrived: Arc::default(),
        })
    }

    /// Follows the leader of a later term.
    pub(super) fn follow(&self, term: u64) {
        *self.installer.vote.lock() = vote(term);
    }

    pub(super) fn arrived(&self) -> Vec<Vec<u64>> {
        self.arrived.lock().values().cloned().collect()
    }

    pub(super) fn stores(&self) -> Vec<u64> {
        self.store.data().stores().unwrap()
    }

    pub(super) async fn accept(
        self: Arc<Self>,
        from: u64,
        parts: SnapshotParts,
    ) -> Result<SnapshotResponses, Status> {
        let number = self.connections.fetch_add(1, Ordering::Relaxed);
        self.arrived.lock().insert(number, Vec::new());
        let fault = self.faults.lock().pop_front().unwrap_or(Fault::None);
        let (ended, end) = oneshot::channel::<()>();
        // Dropping the parts must not end the responses: the last one has not been sent yet.
        let end = async move {
            if end.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let arrived = self.arrived.clone();
        let mut ended = Some(ended);
        let mut seen = 0;
        let parts = parts.map(move |part| {
            let mut part = part?;
            let limit = match fault {
                Fault::Disconnect(chunks) | Fault::Restart(chunks) => chunks,
                Fault::Corrupt(..) | Fault::None => u64::MAX,
            };
            if let Some(Part::Chunk(chunk)) = &mut part.part {
                if seen == limit {
                    if let Some(ended) = ended.take() {
                        let _ = ended.send(());
                    }
                    return Err(Status::unavailable("disconnected"));
                }
                seen += 1;
                arrived.lock().get_mut(&number).unwrap().push(chunk.number);
                if let Fault::Corrupt(at, field) = fault
                    && at == chunk.number
                {
                    corrupt(chunk, field);
                }
            }
            Ok(part)
        });
        let snapshot_receiver = self.snapshot_receiver.lock().clone();
        let responses = snapshot_receiver.accept(from, Box::pin(parts)).await?;
        let member = self.clone();
        let disconnect = async move {
            end.await;
            if matches!(fault, Fault::Restart(_)) {
                let fresh =
                    SnapshotReceiver::new(member.store.clone(), member.installer.clone(), member.timeouts);
                *member.snapshot_receiver.lock() = fresh;
            }
        };
        let last = match fault {
            Fault::Disconnect(_) | Fault::Restart(_) => Some(Err(Status::unavailable("disconnected"))),
            _ => None,
        };
        Ok(Box::pin(
            responses.take_until(disconnect).chain(stream::iter(last)),
        ))
    }
}

fn corrupt(chunk: &mut peer::SnapshotChunk, field: CorruptField) {
    match field {
        CorruptField::Data => {
            let mut bytes = chunk.data.to_vec();
            *bytes.last_mut().unwrap() ^= 1;
            chunk.data = bytes.into();
        }
        CorruptField::Checksum => chunk.checksum ^= 1,
    }
}

/// Handler of one connection.
pub(super) type Accept =
    Arc<dyn Fn(u64, SnapshotParts) -> BoxFuture<'static, Result<SnapshotResponses, Status>> + Send + Sync>;

/// A peer service that only receives snapshots.
struct SnapshotOnlyService {
    identity: Arc<PeerIdentity>,
    accept: Accept,
}

fn unimplemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not needed by this test"))
}

#[tonic::async_trait]
impl PeerService for SnapshotOnlyService {
    type ReadIndexesStream = crate::call_stream::Responses;
    type CurrentVotesStream = crate::call_stream::Responses;
    type AppendStreamStream = stream::Pending<Result<peer::AppendResponse, Status>>;
    type InstallSnapshotStream = SnapshotResponses;

    async fn identify(
        &self,
        _: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyResponse>, Status> {
        unimplemented()
    }

    async fn announce_start(
        &self,
        _: Request<peer::AnnounceStartRequest>,
    ) -> Result<Response<peer::AnnounceStartResponse>, Status> {
        unimplemented()
    }

    async fn append_stream(
        &self,
        _: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        unimplemented()
    }

    async fn append(
        &self,
        _: Request<peer::AppendRequest>,
    ) -> Result<Response<peer::AppendResponse>, Status> {
        unimplemented()
    }

    async fn vote(&self, _: Request<peer::VoteRequest>) -> Result<Response<peer::VoteResponse>, Status> {
        unimplemented()
    }

    async fn pre_vote(&self, _: Request<peer::VoteRequest>) -> Result<Response<peer::VoteResponse>, Status> {
        unimplemented()
    }

    async fn probe_leader(
        &self,
        _: Request<peer::Vote>,
    ) -> Result<Response<peer::ProbeLeaderResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn fence(
        &self,
        _: Request<nezha_api::v1::WriteId>,
    ) -> Result<Response<peer::FenceResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn transfer_leader(
        &self,
        _: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
        unimplemented()
    }

    async fn read_indexes(
        &self,
        _: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<Self::ReadIndexesStream>, Status> {
        unimplemented()
    }

    async fn current_votes(
        &self,
        _: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<Self::CurrentVotesStream>, Status> {
        unimplemented()
    }

    async fn read_record(
        &self,
        _: Request<peer::ReadRecordRequest>,
    ) -> Result<Response<peer::ReadRecordResponse>, Status> {
        unimplemented()
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotPart>>,
    ) -> Result<Response<SnapshotResponses>, Status> {
        let from = self.identity.check(request.metadata())?;
        let responses = (self.accept)(from, Box::pin(request.into_inner())).await?;
        Ok(self.identity.respond(from, responses))
    }
}

/// Starts a server and returns its address.
pub(super) async fn serve(identity: Arc<PeerIdentity>, accept: Accept) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap().to_string();
    let service = PeerServiceServer::new(SnapshotOnlyService { identity, accept });
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming(TcpListenerStream::new(listener)),
    );
    addr
}

pub(super) async fn serve_member(member: &Arc<TestMember>) -> String {
    let serving = member.clone();
    let accept: Accept = Arc::new(move |from, parts| serving.clone().accept(from, parts).boxed());
    serve(member.identity.clone(), accept).await
}
