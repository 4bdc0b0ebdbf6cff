//! The handshake in which this member announces its start to one other member.
//!
//! [`nezha_store::data_dir::Peers`] describes the numbers involved, and why a crash at any point is harmless.
//! All checks run before the first write, because a refused copy that had already raised its number could
//! later pass for the latest directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::try_join;
use nezha_api::errors::{describe_status, is_transport_error};
use nezha_api::peer::peer_service_client::PeerServiceClient;
use nezha_api::peer::{AnnounceStartRequest, IdentifyRequest, IdentifyResponse, KnownMember};
use nezha_config::Config;
use nezha_raft::{NodeId, PeerIdentity};
use nezha_store::data_dir::{Identity, OlderCopy, PeerRecords, Peers, RecordError, StartRecord};
use nezha_support::panics::Mutex;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::addresses::{Addresses, UnrecordedAddrs};
use super::calls::{PeerCaller, identify_on};
use super::copies::Occupant;
use super::{BootstrapError, configured_hash};

/// Error of an attempt to announce the start.
pub(super) enum AttemptError {
    /// No other member responds at the address.
    Unreachable(String),
    /// The member responds, but the start cannot be recorded now.
    Retry(String),
    /// This member must not run.
    Fatal(BootstrapError),
}

/// Another member that has no objection to this start.
pub(super) struct CheckedMember {
    channel: Channel,
    response: IdentifyResponse,
}

/// The side of the starting member.
pub(super) struct Handshake {
    pub(super) caller: PeerCaller,
    pub(super) identity: Arc<PeerIdentity>,
    pub(super) addresses: Arc<Addresses>,
    name: String,
    dir: String,
    token_ttl_ms: u64,
    is_first_start: bool,
    /// `None` unless this token has created the cluster: a member that has joined needs none.
    cluster_token: Option<String>,
    /// Held while a member records this start. Two addresses may lead to it, and a second number would
    /// supersede the first.
    recording: Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<()>>>>,
}

impl Handshake {
    pub(super) fn new(caller: PeerCaller, identity: Arc<PeerIdentity>, config: &Config) -> Self {
        let is_initial = configured_hash(config) == Some(Identity::config_hash_of(identity.cluster_id));
        Self {
            addresses: Arc::new(Addresses::new(caller.clone(), identity.clone(), config)),
            is_first_start: !identity.peers.has_announced_start(),
            caller,
            identity,
            name: config.name.clone(),
            dir: config.data_dir.display().to_string(),
            token_ttl_ms: config.auth.token_ttl_ms(),
            cluster_token: is_initial.then(|| config.cluster_token.clone()),
            recording: Mutex::default(),
        }
    }

    /// Returns the first request to the member at `addr`.
    pub(super) fn request(&self, addr: &str) -> IdentifyRequest {
        let identity = &self.identity;
        let is_at_addr = |(id, _): &(NodeId, String)| identity.recorded_addrs(*id).contains(addr);
        let is_known = identity.peers.addrs().iter().any(is_at_addr);
        IdentifyRequest {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            known_member: is_known.then(|| KnownMember {
                addr: addr.to_owned(),
                caller_addr: self.addresses.peer_addr(),
                cluster_token: self.cluster_token.clone(),
            }),
            ..IdentifyRequest::default()
        }
    }

    /// Returns the fields of an announcement that are the same for all members.
    fn announcement(&self) -> AnnounceStartRequest {
        AnnounceStartRequest {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            incarnation: self.identity.incarnation,
            run_id: self.identity.run_id,
            peer_addr: self.addresses.peer_addr(),
            token_ttl_ms: self.token_ttl_ms,
            is_first_start: self.is_first_start,
            ..AnnounceStartRequest::default()
        }
    }

    /// Checks that no other process responds as this member at `addr`.
    pub(super) async fn check_own_addr(&self, addr: &str) -> Result<(), AttemptError> {
        match Occupant::at(&self.caller, &self.identity, &self.announcement(), addr).await {
            Occupant::OtherProcess => Err(self.already_running(addr)),
            _ => Ok(()),
        }
    }

    /// Asks the member at `addr` whether this process may run. Changes no file.
    pub(super) async fn check(&self, addr: &str) -> Result<CheckedMember, AttemptError> {
        let identity = &self.identity;
        let before = identity.peers.records();
        let request = &self.request(addr);
        let identify = |channel: Channel| async move {
            let response = identify_on(channel.clone(), request).await?;
            Ok(CheckedMember { channel, response })
        };
        let member = self.caller.call(addr, identify).await.map_err(call_failed)?;
        let other = &member.response;
        if other.cluster_id != identity.cluster_id || [0, identity.node_id].contains(&other.node_id) {
            return Err(AttemptError::Unreachable(format!(
                "unexpected member {} of cluster {:016x}",
                other.node_id, other.cluster_id
            )));
        }
        identity
            .check_member_release(other)
            .map_err(|refused| AttemptError::Retry(refused.message().to_owned()))?;
        self.compare_records(addr, &before, other)?;
        identity.set_token_ttl_ms(other.node_id, other.token_ttl_ms);
        self.addresses.record_response(other);
        // A new member has no membership yet, and the other one may announce an outdated address.
        if identity.addr_of(other.node_id).is_none() {
            identity.set_addr(other.node_id, addr);
        }
        if identity.is_announced_to(other.node_id) {
            return Ok(member);
        }
        if other.caller_addr.is_empty() || other.caller_addr == self.addresses.peer_addr() {
            self.send(&member, None).await?;
        } else {
            // The link from that member to the original may be broken.
            try_join(self.check_own_addr(&other.caller_addr), self.send(&member, None)).await?;
        }
        Ok(member)
    }

    /// Lets `member` record this start, unless it has done so, and returns its id.
    pub(super) async fn announce(&self, member: &CheckedMember) -> Result<NodeId, AttemptError> {
        let (id, incarnation) = (member.response.node_id, member.response.incarnation);
        let recording = self.recording.lock().entry(id).or_default().clone();
        let _recording = recording.lock().await;
        if self.identity.is_announced_to(id) {
            return Ok(id);
        }
        let start = self
            .record(move |peers| peers.next_own_start(id, incarnation))
            .await?;
        // If the outcome is unknown, the next attempt first asks what the other member has recorded.
        self.send(member, Some(start)).await?;
        self.record(move |peers| peers.own_start_recorded(id, incarnation, start))
            .await?;
        self.identity.announced_to(id, start);
        tracing::debug!(member = id, start, "announced this start");
        Ok(id)
    }

    /// Sends the peer and client address to `member`. It must have recorded this start, so that a copy cannot
    /// change the addresses of its original.
    pub(super) async fn advertise(
        &self,
        member: CheckedMember,
        addrs: UnrecordedAddrs,
    ) -> Result<(), AttemptError> {
        let request = IdentifyRequest {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            incarnation: self.identity.incarnation,
            peer_addr: addrs.peer_addr,
            client_addr: addrs.client_addr,
            known_member: None,
        };
        identify_on(member.channel, &request).await.map_err(call_failed)?;
        Ok(())
    }

    /// Calls `AnnounceStart`, as a dry run if `start` is `None`. The call has no timeout, because its syncs
    /// wait behind those for all other members, and a repetition would only add more.
    async fn send(&self, member: &CheckedMember, start: Option<u64>) -> Result<(), AttemptError> {
        let mut request = Request::new(AnnounceStartRequest {
            recorded_start: member.response.recorded_start,
            start: start.unwrap_or(0),
            is_dry_run: start.is_none(),
            ..self.announcement()
        });
        // The channel may reconnect to another member, for which the number is wrong.
        self.identity
            .sign(request.metadata_mut(), member.response.node_id);
        match PeerServiceClient::new(member.channel.clone())
            .announce_start(request)
            .await
        {
            Ok(_) => Ok(()),
            Err(status) if status.code() == Code::AlreadyExists => {
                Err(self.already_running(status.message()))
            }
            Err(status) if is_transport_error(&status) => Err(call_failed(status)),
            Err(status) => Err(AttemptError::Retry(describe_status(&status))),
        }
    }

    /// Checks that this data directory is neither wiped nor older than the records of the other member.
    fn compare_records(
        &self,
        addr: &str,
        before: &PeerRecords,
        other: &IdentifyResponse,
    ) -> Result<(), AttemptError> {
        // `other` has announced a start to a copy of this member. That must not end an accepted process.
        if self.identity.is_announced_to(other.node_id)
            && !other.lost_log
            && other.confirmed_start > self.identity.peers.starts(other.node_id).recorded
        {
            return Err(AttemptError::Retry(format!(
                "{} has run with another copy of this member. Next: stop all copies",
                other.name
            )));
        }
        let ours = self.identity.incarnation;
        if ![0, ours].contains(&other.known_incarnation) {
            return Err(AttemptError::Fatal(BootstrapError::Wiped {
                name: self.name.clone(),
                id: self.identity.node_id,
                by: addr.to_owned(),
                known: other.known_incarnation,
                ours,
            }));
        }
        if other.removed {
            return Err(AttemptError::Fatal(self.removed()));
        }
        let theirs = StartRecord {
            recorded: other.recorded_start,
            announced: other.announced_start,
            confirmed: other.confirmed_start,
        };
        match self.identity.peers.find_older_copy(before, other.node_id, theirs) {
            OlderCopy::None if !other.lost_log => Ok(()),
            // That member detects this itself, and stops.
            OlderCopy::Peer => Err(AttemptError::Retry(format!(
                "member {} runs with an older copy of its data directory",
                other.name
            ))),
            OlderCopy::None | OlderCopy::Local => Err(AttemptError::Fatal(BootstrapError::OlderCopy {
                name: self.name.clone(),
                dir: self.dir.clone(),
                by: other.name.clone(),
            })),
        }
    }

    /// Changes the file PEERS on a blocking thread.
    async fn record<T: Send + 'static>(
        &self,
        change: impl FnOnce(&Peers) -> Result<T, RecordError> + Send + 'static,
    ) -> Result<T, AttemptError> {
        let peers = self.identity.peers.clone();
        let changed = self
            .identity
            .executor
            .spawn_blocking(move || change(&peers))
            .await;
        let changed = changed.map_err(|error| AttemptError::Retry(error.to_string()))?;
        changed.map_err(|error| AttemptError::Retry(error.to_string()))
    }

    pub(super) fn removed(&self) -> BootstrapError {
        BootstrapError::Removed {
            name: self.name.clone(),
        }
    }

    fn already_running(&self, addr: &str) -> AttemptError {
        AttemptError::Fatal(BootstrapError::AlreadyRunning {
            name: self.name.clone(),
            dir: self.dir.clone(),
            addr: addr.to_owned(),
        })
    }
}

fn call_failed(status: Status) -> AttemptError {
    AttemptError::Unreachable(describe_status(&status))
}
