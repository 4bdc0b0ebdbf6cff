//! `PeerService` of a node in all phases: it responds to `Identify` immediately, and to other calls when Raft
//! is running.
//!
//! The nodes of a new cluster find each other before any of them has an identity. Such a node responds to
//! `Identify` with node id 0 and its future incarnation.

use std::sync::{Arc, OnceLock};

use nezha_api::peer;
use nezha_api::peer::peer_service_server::PeerService;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};

use crate::config::addr_problem;
use crate::raft::PeerServer;

/// Implements `PeerService`, and forwards calls to [`PeerServer`] when it is available.
#[derive(Clone)]
pub struct PeerPort {
    own: Arc<OwnIdentity>,
    server: Arc<OnceLock<PeerServer>>,
}

struct OwnIdentity {
    name: String,
    peer_addr: String,
    client_addr: String,
    incarnation: u64,
    contents: DirContents,
    /// See [`PeerPort::caller`].
    caller: watch::Sender<Option<String>>,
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
    pub fn new(
        name: &str,
        peer_addr: &str,
        client_addr: &str,
        incarnation: u64,
        contents: DirContents,
    ) -> Self {
        let own = OwnIdentity {
            name: name.to_owned(),
            peer_addr: peer_addr.to_owned(),
            client_addr: client_addr.to_owned(),
            incarnation,
            contents,
            caller: watch::Sender::default(),
        };
        Self {
            own: Arc::new(own),
            server: Arc::default(),
        }
    }

    /// Returns the peer address of the last member that has called this empty node as a member of its
    /// cluster.
    pub fn caller(&self) -> watch::Receiver<Option<String>> {
        self.own.caller.subscribe()
    }

    /// Returns the response of a node without an identity.
    fn identify_as_new(&self, request: peer::IdentifyRequest) -> peer::IdentifyResponse {
        let own = &self.own;
        if let Some(known) = request.known_member
            && known.addr == own.peer_addr
            && addr_problem(&known.caller_addr, false).is_none()
        {
            own.caller.send_replace(Some(known.caller_addr));
        }
        peer::IdentifyResponse {
            incarnation: own.incarnation,
            // Empty nodes must not create a new cluster. A removed member would join it, and delete the last
            // copy of the data.
            initialized: own.contents == DirContents::RemovedMember || own.caller.borrow().is_some(),
            ..Default::default()
        }
    }

    /// Forwards all calls to `server` from now on. Later calls change nothing.
    pub fn open(&self, server: PeerServer) {
        drop(self.server.set(server));
    }

    /// Checks that a request is from a member of this cluster. Errors: see [`PeerIdentity::check`].
    ///
    /// [`PeerIdentity::check`]: crate::raft::PeerIdentity::check
    pub fn check_sender(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.server()?.identity().check(metadata).map(drop)
    }

    fn starting(&self) -> Status {
        Status::unavailable(format!("{} is still starting", self.own.name))
    }

    fn server(&self) -> Result<&PeerServer, Status> {
        self.server.get().ok_or_else(|| self.starting())
    }
}

#[tonic::async_trait]
impl PeerService for PeerPort {
    type AppendStreamStream = <PeerServer as PeerService>::AppendStreamStream;
    type InstallSnapshotStream = <PeerServer as PeerService>::InstallSnapshotStream;

    async fn identify(
        &self,
        request: Request<peer::IdentifyRequest>,
    ) -> Result<Response<peer::IdentifyResponse>, Status> {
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
        message.name.clone_from(&self.own.name);
        message.client_addr.clone_from(&self.own.client_addr);
        Ok(response)
    }

    async fn announce_start(
        &self,
        request: Request<peer::AnnounceStartRequest>,
    ) -> Result<Response<peer::AnnounceStartResponse>, Status> {
        self.server()?.announce_start(request).await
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

    async fn read_index(
        &self,
        request: Request<peer::ReadIndexRequest>,
    ) -> Result<Response<peer::ReadIndexResponse>, Status> {
        self.server()?.read_index(request).await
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
    use super::*;

    async fn identify(contents: DirContents) -> Result<Response<peer::IdentifyResponse>, Status> {
        let port = PeerPort::new("n1", "n1:2", "n1:1", 7, contents);
        port.identify(Request::new(peer::IdentifyRequest::default()))
            .await
    }

    #[test]
    fn only_a_call_for_its_own_address_stops_an_empty_node() {
        let port = PeerPort::new("n1", "n1:2", "n1:1", 7, DirContents::Empty);
        for (addr, is_stopped) in [("other:2", false), ("n1:2", true), ("other:2", true)] {
            let known_member = Some(peer::KnownMember {
                addr: addr.into(),
                caller_addr: "n4:2".into(),
            });
            let response = port.identify_as_new(peer::IdentifyRequest {
                known_member,
                ..Default::default()
            });
            assert_eq!(response.initialized, is_stopped, "{addr}");
        }
        assert_eq!(port.caller().borrow().as_deref(), Some("n4:2"));
    }

    #[tokio::test]
    async fn a_node_whose_records_are_not_loaded_does_not_respond_to_identify() {
        let blank = identify(DirContents::Empty).await.unwrap().into_inner();
        assert_eq!((blank.incarnation, blank.known_incarnation), (7, 0));
        let refused = identify(DirContents::Member).await.unwrap_err();
        assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused}");
    }
}
