//! Serves `PeerService` throughout a node's life: `Identify` right away, and the other calls once Raft is
//! running.
//!
//! `Identify` has to work early because the nodes of a new cluster must find each other before any of them
//! has an identity. Such a node answers with node id 0 and the incarnation that it is going to use.

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};

use http_body_util::{BodyExt, Limited};
use nezha_api::peer::peer_service_server::{PeerService, PeerServiceServer};
use nezha_api::v1::WriteId;
use nezha_api::{MESSAGE_BYTES_MAX, UNCHECKED_PEER_PATHS, peer};
use nezha_config::Config;
use nezha_raft::{PeerServer, addr_problem, call_stream};
use nezha_store::index::feature_level;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::bootstrap::{CopyGuard, MemberCall, PeerCaller, initial_options};

/// Maximum size of the requests to [`UNCHECKED_PEER_PATHS`]: up to four addresses of about 260 bytes.
const UNCHECKED_BYTES_MAX: usize = 4 << 10;
/// The method that delivers log entries.
const APPEND_STREAM_PATH: &str = "/nezha.peer.v1.PeerService/AppendStream";

/// Implements `PeerService`, and forwards calls to [`PeerServer`] when it is available.
#[derive(Clone)]
pub struct PeerPort {
    own: Arc<OwnIdentity>,
    server: Arc<OnceLock<PeerServer>>,
    copies: Arc<CopyGuard>,
}

struct OwnIdentity {
    config: Config,
    incarnation: u64,
    contents: DirContents,
    /// See [`PeerPort::caller`].
    caller: watch::Sender<Option<MemberCall>>,
    /// See [`PeerPort::etcd_caller`].
    etcd_caller: watch::Sender<Option<String>>,
}

/// Contents of the data directory when the node starts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DirContents {
    /// No identity.
    Empty,
    /// The identity of this member. Its file PEERS may contain records, which are not loaded yet.
    Member,
    /// The data of a removed member, which the node keeps until it joins again.
    RemovedMember,
}

impl PeerPort {
    /// Creates the service of a node that is starting. `incarnation`: the existing or future one.
    pub fn new(config: &Config, peer_caller: PeerCaller, incarnation: u64, contents: DirContents) -> Self {
        let own = OwnIdentity {
            config: config.clone(),
            incarnation,
            contents,
            caller: watch::Sender::default(),
            etcd_caller: watch::Sender::default(),
        };
        Self {
            own: Arc::new(own),
            server: Arc::default(),
            copies: Arc::new(CopyGuard::new(peer_caller)),
        }
    }

    /// Returns a member that has called this empty node as a member of its cluster.
    pub fn caller(&self) -> watch::Receiver<Option<MemberCall>> {
        self.own.caller.subscribe()
    }

    /// Returns the peer URLs of the last member of etcd that has called this node as a member of its cluster.
    pub fn etcd_caller(&self) -> watch::Receiver<Option<String>> {
        self.own.etcd_caller.subscribe()
    }

    /// Returns the refusal of `request` if it belongs to the peer protocol of etcd.
    pub fn refuse_etcd(&self, request: &http::Request<Body>) -> Option<http::Response<Body>> {
        const TEXT: &str = "kvd and etcd cannot form one cluster; to move the data, see docs/migration.md";
        let urls = request.headers().get("x-peerurls");
        let urls = urls.map(|urls| format!("{:.300}", urls.to_str().unwrap_or_default()));
        // An etcd that joins a cluster first requests the members, and does not identify itself.
        if urls.is_none() && request.uri().path() != "/members" {
            return None;
        }
        tracing::warn!(peer = urls, "refused a call of etcd: {TEXT}");
        if urls.is_some() && request.uri().path().starts_with("/raft") {
            self.own.etcd_caller.send_replace(urls);
        }
        let mut response = http::Response::new(Body::new(TEXT.to_owned()));
        // After the status 403 or 410, etcd would conclude that it was removed, and stop.
        *response.status_mut() = http::StatusCode::NOT_IMPLEMENTED;
        Some(response)
    }

    /// Returns the response of a node without an identity.
    fn identify_as_new(&self, request: peer::IdentifyRequest) -> peer::IdentifyResponse {
        let own = &self.own;
        if let Some(known) = request.known_member
            && known.addr == own.config.advertise_peer
            && addr_problem(&known.caller_addr, false).is_none()
            && let Some(call) = MemberCall::new(&own.config, request.cluster_id, known)
        {
            own.caller.send_modify(|caller| call.replace(caller));
        }
        let is_called = own.caller.borrow().as_ref().is_some_and(MemberCall::is_current);
        peer::IdentifyResponse {
            incarnation: own.incarnation,
            // Empty nodes must not create a new cluster. A removed member would join it, and delete the last
            // copy of the data.
            initialized: own.contents == DirContents::RemovedMember || is_called,
            restore_hash: match own.contents {
                DirContents::Empty => own.config.restore.hash(),
                _ => 0,
            },
            ..Default::default()
        }
    }

    /// Forwards all calls to `server` from now on. Later calls change nothing.
    pub fn open(&self, server: PeerServer) {
        drop(self.server.set(server));
    }

    /// Serves a call of `PeerService`. Checks the sender before it reads the request, because a decoded
    /// message can need many times its size in memory.
    pub fn serve(&self, request: http::Request<Body>) -> BoxFuture<http::Response<Body>, Infallible> {
        let server = PeerServiceServer::new(self.clone()).max_encoding_message_size(MESSAGE_BYTES_MAX);
        if UNCHECKED_PEER_PATHS.contains(&request.uri().path()) {
            // The limit of a message alone is not enough: tonic also decodes all messages after the first.
            let request = request.map(|body| Body::new(Limited::new(body, UNCHECKED_BYTES_MAX)));
            return server
                .max_decoding_message_size(UNCHECKED_BYTES_MAX)
                .call(request);
        }
        let (mut parts, mut body) = request.into_parts();
        let metadata = MetadataMap::from_headers(parts.headers);
        if let Err(status) = self.check_sender(&metadata) {
            return Box::pin(async move { Ok(status.into_http()) });
        }
        parts.headers = metadata.into_headers();
        if parts.uri.path() == APPEND_STREAM_PATH
            && let Some(receiver) = self.server.get().cloned()
        {
            body = Body::new(body.map_frame(move |frame| {
                receiver.record_frame(frame.data_ref().map_or(0, |data| data.len()));
                frame
            }));
        }
        let request = http::Request::from_parts(parts, body);
        server.max_decoding_message_size(MESSAGE_BYTES_MAX).call(request)
    }

    /// Checks that a request is from a member of this cluster. Errors: see [`PeerIdentity::check`].
    ///
    /// [`PeerIdentity::check`]: nezha_raft::PeerIdentity::check
    pub fn check_sender(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.server()?.identity().check(metadata).map(drop)
    }

    fn starting(&self) -> Status {
        Status::unavailable(format!("{} is still starting", self.own.config.name))
    }

    fn server(&self) -> Result<&PeerServer, Status> {
        self.server.get().ok_or_else(|| self.starting())
    }
}

#[tonic::async_trait]
impl PeerService for PeerPort {
    type AppendStreamStream = <PeerServer as PeerService>::AppendStreamStream;
    type ReadIndexesStream = call_stream::Responses;
    type CurrentVotesStream = call_stream::Responses;
    type InstallSnapshotStream = <PeerServer as PeerService>::InstallSnapshotStream;

    async fn identify(
        &self,
        request: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyResponse>, Status> {
        let is_forming = request.get_ref().cluster_id == 0 && request.get_ref().node_id != 0;
        let mut response = match self.server.get() {
            Some(server) => server.identify(request).await?,
            // The response "no record of this member" would be wrong, and could accept a member whose disk
            // was wiped.
            None if self.own.contents == DirContents::Member => {
                return Err(self.starting());
            }
            None => Response::new(self.identify_as_new(request.into_inner())),
        };
        let message = response.get_mut();
        let config = &self.own.config;
        message.name.clone_from(&config.name);
        message.client_addr.clone_from(&config.advertise_client);
        message.feature_level = feature_level::supported();
        message.token_ttl_ms = config.auth.token_ttl_ms();
        if is_forming {
            message.initial_options.extend(initial_options(config));
        }
        Ok(response)
    }

    async fn announce_start(
        &self,
        request: Request<peer::AnnounceStartRequest>,
    ) -> Result<Response<peer::AnnounceStartResponse>, Status> {
        let server = self.server()?;
        self.copies.check(server.identity(), request.get_ref()).await?;
        if request.get_ref().is_dry_run {
            return Ok(Response::new(peer::AnnounceStartResponse {}));
        }
        server.announce_start(request).await
    }

    async fn append_stream(
        &self,
        request: Request<Streaming<peer::AppendRequest>>,
    ) -> Result<Response<Self::AppendStreamStream>, Status> {
        self.server()?.append_stream(request).await
    }

    async fn append(
        &self,
        request: Request<peer::AppendRequest>,
    ) -> Result<Response<peer::AppendResponse>, Status> {
        self.server()?.append(request).await
    }

    async fn read_indexes(
        &self,
        request: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<call_stream::Responses>, Status> {
        self.server()?.read_indexes(request).await
    }

    async fn current_votes(
        &self,
        request: Request<Streaming<peer::CallMessage>>,
    ) -> Result<Response<call_stream::Responses>, Status> {
        self.server()?.current_votes(request).await
    }

    async fn vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        self.server()?.vote(request).await
    }

    async fn pre_vote(
        &self,
        request: Request<peer::VoteRequest>,
    ) -> Result<Response<peer::VoteResponse>, Status> {
        self.server()?.pre_vote(request).await
    }

    async fn transfer_leader(
        &self,
        request: Request<peer::TransferLeaderRequest>,
    ) -> Result<Response<peer::TransferLeaderResponse>, Status> {
        self.server()?.transfer_leader(request).await
    }

    async fn probe_leader(
        &self,
        request: Request<peer::Vote>,
    ) -> Result<Response<peer::ProbeLeaderResponse>, Status> {
        self.server()?.probe_leader(request).await
    }

    async fn fence(&self, request: Request<WriteId>) -> Result<Response<peer::FenceResponse>, Status> {
        self.server()?.fence(request).await
    }

    async fn read_record(
        &self,
        request: Request<peer::ReadRecordRequest>,
    ) -> Result<Response<peer::ReadRecordResponse>, Status> {
        self.server()?.read_record(request).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<peer::SnapshotPart>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        self.server()?.install_snapshot(request).await
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use futures::{StreamExt, stream};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use nezha_raft::PeerIdentity;
    use nezha_store::Executor;
    use nezha_store::data_dir::{DataDir, Identity};
    use nezha_vlog::fs::{CrashFs, Fs};
    use tonic::Code;

    use super::*;

    fn config() -> Config {
        let options = [
            ("name", "n1"),
            ("data-dir", "d"),
            ("advertise-peer", "n1:2"),
            ("cluster-token", "new"),
        ];
        nezha_config::Options::from(options).resolve(|_| None).unwrap()
    }

    fn new_port(incarnation: u64, contents: DirContents) -> PeerPort {
        let caller = PeerCaller::new(&Default::default(), &config());
        PeerPort::new(&config(), caller, incarnation, contents)
    }

    /// Sends 100 KB of empty messages as `sender`: member id and incarnation. Returns the error, and the
    /// number of bytes that the port has read.
    async fn flood(port: &PeerPort, method: &str, sender: Option<(u64, u64)>) -> (Status, usize) {
        let read = Arc::new(AtomicUsize::new(0));
        let counter = read.clone();
        let frames = stream::repeat(Bytes::from_static(&[0; 100]))
            .take(1000)
            .map(move |bytes| {
                counter.fetch_add(bytes.len(), Ordering::Relaxed);
                Ok::<_, Status>(Frame::data(bytes))
            });
        let mut request = http::Request::post(format!("/nezha.peer.v1.PeerService/{method}"));
        if let Some((id, incarnation)) = sender {
            request = request
                .header("nezha-from", id)
                .header("nezha-from-incarnation", incarnation)
                .header("nezha-from-start", 1);
        }
        let request = request.body(Body::new(StreamBody::new(frames))).unwrap();
        let response = port.serve(request).await.unwrap();
        let status = Status::from_header_map(response.headers()).expect(method);
        (status, read.load(Ordering::Relaxed))
    }

    /// Returns the service of member 1, which has recorded start 1 of member 2 with incarnation 20.
    fn server() -> PeerServer {
        let fs = Arc::new(CrashFs::new());
        let dir = Path::new("/data");
        fs.create_dir_all(dir).unwrap();
        let peers = DataDir::unlocked(fs, dir).unwrap().peers().unwrap();
        peers.record_start(2, 20, 0, 1, "n2:2").unwrap();
        let identity = Identity {
            cluster_id: 7,
            node_id: 1,
            incarnation: 10,
            name: "n1".to_owned(),
        };
        let identity = PeerIdentity::new(&identity, Arc::new(peers), Executor::default());
        identity.announced_to(2, 1);
        PeerServer::new(Arc::new(identity), true)
    }

    /// Regression: the port decoded up to 68 MiB of any sender.
    #[tokio::test]
    async fn only_a_checked_member_can_send_a_large_request() {
        let [starting, open] = [(); 2].map(|()| new_port(10, DirContents::Member));
        open.open(server());
        for (port, sender, code, is_refused) in [
            (&starting, Some((2, 20)), Code::Unavailable, false),
            (&open, None, Code::InvalidArgument, false),
            (&open, Some((3, 30)), Code::Unavailable, false),
            (&open, Some((2, 21)), Code::FailedPrecondition, true),
        ] {
            for method in [
                "Append",
                "AppendStream",
                "Vote",
                "InstallSnapshot",
                "ReadRecord",
                "ReadIndexes",
                "CurrentVotes",
            ] {
                let (status, read) = flood(port, method, sender).await;
                assert_eq!(
                    (status.code(), read),
                    (code, 0),
                    "{method} of {sender:?}: {status}"
                );
                assert_eq!(status.metadata().contains_key("nezha-refused"), is_refused);
            }
            for method in ["Identify", "AnnounceStart"] {
                let (_, read) = flood(port, method, sender).await;
                assert_eq!(read, UNCHECKED_BYTES_MAX.next_multiple_of(100), "{method}");
            }
        }
        assert_eq!(flood(&open, "Append", Some((2, 20))).await.1, 100_000);
    }

    async fn identify(contents: DirContents) -> Result<Response<peer::IdentifyResponse>, Status> {
        let port = new_port(7, contents);
        port.identify(Request::new(peer::IdentifyRequest::default()))
            .await
    }

    /// Regression: members of an earlier cluster with another token prevented a new one for ever.
    #[tokio::test(start_paused = true)]
    async fn only_a_call_for_its_own_address_and_token_stops_an_empty_node_for_ever() {
        let port = new_port(7, DirContents::Empty);
        for (addr, token, is_stopped) in [
            ("other:2", Some("new"), false),
            ("n1:2", Some("old"), false),
            ("n1:2", None, true),
            ("other:2", None, false),
            ("n1:2", Some("new"), true),
            ("n1:2", None, true),
            ("other:2", None, true),
        ] {
            let known_member = Some(peer::KnownMember {
                addr: addr.into(),
                caller_addr: "n4:2".into(),
                cluster_token: token.map(Into::into),
            });
            let response = port.identify_as_new(peer::IdentifyRequest {
                known_member,
                ..Default::default()
            });
            assert_eq!(response.initialized, is_stopped, "{addr} {token:?}");
            tokio::time::advance(std::time::Duration::from_mins(1)).await;
        }
    }

    #[tokio::test]
    async fn a_node_whose_records_are_not_loaded_does_not_respond_to_identify() {
        let blank = identify(DirContents::Empty).await.unwrap().into_inner();
        assert_eq!((blank.incarnation, blank.known_incarnation), (7, 0));
        let refused = identify(DirContents::Member).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");
    }
}
