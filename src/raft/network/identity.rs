//! Identity checks between members. Every message names the cluster, the receiver, and the sender with its
//! incarnation and start, and a member rejects any message that contradicts its records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use nezha_api::peer::IdentifyResponse;
use nezha_store::Executor;
use nezha_store::data_dir::{Identity, PeerError, Peers};
use nezha_store::index::feature_level;
use nezha_transport::{CLUSTER_ID_HEADER, FROM_HEADER, TO_HEADER};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::{Code, Status};

use crate::types::{MemberAddrs, NodeId};

/// Exit code if the cluster rejects the data directory.
pub const EXIT_REFUSED: i32 = 13;

const FROM_INCARNATION: &str = "nezha-from-incarnation";
const FROM_START: &str = "nezha-from-start";
/// Set on an error after which the caller must stop.
const REFUSED: &str = "nezha-refused";

/// Identity of this member, and the addresses of the others.
pub struct PeerIdentity {
    /// Cluster id from the file IDENTITY of the data directory. Messages of other clusters are rejected.
    pub cluster_id: u64,
    /// The id of this member in the Raft membership.
    pub node_id: NodeId,
    /// Random number of the data directory. A wiped directory gets a new one.
    pub incarnation: u64,
    /// Random number of this process. A copy of the directory runs with another one.
    pub run_id: u64,
    /// Persistent records about the other members.
    pub peers: Arc<Peers>,
    /// Runs blocking work, and stops the process.
    pub executor: Executor,
    known_peers: Mutex<KnownPeers>,
    /// Number of open append streams from leaders.
    append_streams: AtomicUsize,
    /// Notified when one of them has ended.
    pub(super) append_stream_ended: Notify,
    /// Whether this member has begun a planned stop.
    pub(crate) is_stopping: AtomicBool,
}

/// The addresses that a member advertises. They may differ from those in the membership.
#[derive(Debug, Clone)]
pub struct AdvertisedAddrs {
    /// The member's id in the Raft membership.
    pub id: NodeId,
    /// Address for the other members, `host:port`.
    pub peer_addr: String,
    /// Address for clients, `host:port`.
    pub client_addr: String,
}

/// State of the other members that is not persisted.
#[derive(Default)]
struct KnownPeers {
    /// Number under which each member has recorded this start.
    announced: BTreeMap<NodeId, u64>,
    /// Current peer addresses.
    addrs: BTreeMap<NodeId, String>,
    /// Peer and client addresses that members advertise, until the membership contains them.
    advertised_addrs: BTreeMap<NodeId, AdvertisedAddrs>,
    /// Members that lost log entries after acknowledging them to this member.
    lost_log: BTreeSet<NodeId>,
    /// Lifetime of the tokens that each member issues, in milliseconds. Includes this member.
    token_ttls_ms: BTreeMap<NodeId, u64>,
}

/// An open append stream from a leader.
pub(super) struct OpenAppendStream(Arc<PeerIdentity>);

impl Drop for OpenAppendStream {
    fn drop(&mut self) {
        self.0.append_streams.fetch_sub(1, Ordering::Relaxed);
        self.0.append_stream_ended.notify_one();
    }
}

fn number(metadata: &MetadataMap, name: &'static str) -> Result<u64, Status> {
    metadata
        .get(name)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.parse().ok())
        .ok_or_else(|| Status::invalid_argument(format!("metadata {name} is missing or not a number")))
}

impl PeerIdentity {
    /// Creates the identity. `peers`: the records in the data directory.
    pub fn new(identity: &Identity, peers: Arc<Peers>, executor: Executor) -> Self {
        Self {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            run_id: rand::random_range(1..=u64::MAX),
            peers,
            executor,
            known_peers: Mutex::default(),
            append_streams: AtomicUsize::new(0),
            append_stream_ended: Notify::new(),
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Returns whether a leader has an open append stream to this member.
    pub(crate) fn has_append_stream(&self) -> bool {
        self.append_streams.load(Ordering::Relaxed) > 0
    }

    /// Counts an append stream until the result is dropped.
    pub(super) fn open_append_stream(self: &Arc<Self>) -> OpenAppendStream {
        self.append_streams.fetch_add(1, Ordering::Relaxed);
        OpenAppendStream(self.clone())
    }

    /// Returns whether member `id` has recorded this start. Until then it accepts no messages.
    pub fn is_announced_to(&self, id: NodeId) -> bool {
        self.known_peers.lock().announced.contains_key(&id)
    }

    /// Records that member `id` has recorded this start with the number `start`.
    pub fn announced_to(&self, id: NodeId, start: u64) {
        let mut known_peers = self.known_peers.lock();
        let announced = known_peers.announced.entry(id).or_default();
        *announced = start.max(*announced);
    }

    /// Returns the current peer address of member `id`, if it is known.
    pub fn addr_of(&self, id: NodeId) -> Option<String> {
        self.known_peers.lock().addrs.get(&id).cloned()
    }

    /// Returns the current peer address of member `id`, and that of its last recorded start. Either may be
    /// outdated.
    pub fn recorded_addrs(&self, id: NodeId) -> BTreeSet<String> {
        let announced = self.peers.addrs().into_iter().filter(|(member, _)| *member == id);
        let current = self.addr_of(id).filter(|addr| !addr.is_empty());
        announced.map(|(_, addr)| addr).chain(current).collect()
    }

    /// Sets the peer address of member `id` from the membership, unless the member advertises another one,
    /// or was reached at its planned one.
    pub fn set_member_addr(&self, id: NodeId, addrs: &MemberAddrs) {
        let mut known_peers = self.known_peers.lock();
        let is_newer = |known: &String| {
            known_peers.advertised_addrs.contains_key(&id) || addrs.planned_peer_addr.as_ref() == Some(known)
        };
        if !known_peers.addrs.get(&id).is_some_and(is_newer) {
            known_peers.addrs.insert(id, addrs.peer_addr.clone());
        }
    }

    /// Sets the peer address of member `id`. Open connections stay open.
    pub fn set_addr(&self, id: NodeId, addr: &str) {
        self.known_peers.lock().addrs.insert(id, addr.to_owned());
    }

    /// Records the addresses that member `id` advertises. The leader adds them to the membership.
    pub fn set_advertised_addrs(&self, id: NodeId, peer_addr: &str, client_addr: &str) {
        let addrs = AdvertisedAddrs {
            id,
            peer_addr: peer_addr.to_owned(),
            client_addr: client_addr.to_owned(),
        };
        self.known_peers.lock().advertised_addrs.insert(id, addrs);
    }

    /// Returns the advertised addresses of all members that have any, ordered by id.
    pub fn advertised_addrs(&self) -> Vec<AdvertisedAddrs> {
        let known_peers = self.known_peers.lock();
        known_peers.advertised_addrs.values().cloned().collect()
    }

    /// Removes the advertised addresses of member `id`.
    pub fn remove_advertised_addrs(&self, id: NodeId) {
        self.known_peers.lock().advertised_addrs.remove(&id);
    }

    /// Records the lifetime of the tokens that member `id` issues.
    pub fn set_token_ttl_ms(&self, id: NodeId, ttl_ms: u64) {
        self.known_peers.lock().token_ttls_ms.insert(id, ttl_ms);
    }

    /// Forgets the lifetimes of tokens of all but the members for which `is_member` returns true.
    pub fn retain_token_ttls(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut known_peers = self.known_peers.lock();
        known_peers
            .token_ttls_ms
            .retain(|id, _| *id == self.node_id || is_member(*id));
    }

    /// Returns the longest lifetime of the tokens that a member issues, in milliseconds.
    pub fn token_ttl_ms_max(&self) -> u64 {
        let known_peers = self.known_peers.lock();
        known_peers.token_ttls_ms.values().copied().max().unwrap_or(0)
    }

    /// Records that member `id` lost log entries that it had acknowledged to this member. Returns true the
    /// first time.
    pub fn lost_log(&self, id: NodeId) -> bool {
        self.known_peers.lock().lost_log.insert(id)
    }

    /// Returns whether member `id` lost log entries that it had acknowledged to this member.
    pub(crate) fn has_lost_log(&self, id: NodeId) -> bool {
        self.known_peers.lock().lost_log.contains(&id)
    }

    /// Like [`check_release`], for a member of this cluster. This start then counts as not announced to a
    /// refused member, so [`PeerIdentity::check`] rejects its requests.
    pub fn check_member_release(&self, member: &IdentifyResponse) -> Result<(), Status> {
        check_release(member).inspect_err(|_| {
            self.known_peers.lock().announced.remove(&member.node_id);
        })
    }

    fn insert(&self, metadata: &mut MetadataMap, to: NodeId) {
        let start = self.known_peers.lock().announced.get(&to).copied().unwrap_or(0);
        for (name, value) in [
            (CLUSTER_ID_HEADER, self.cluster_id),
            (FROM_HEADER, self.node_id),
            (FROM_INCARNATION, self.incarnation),
            (FROM_START, start),
        ] {
            metadata.insert(name, MetadataValue::from(value));
        }
    }

    /// Adds sender and receiver to a request.
    pub fn sign(&self, metadata: &mut MetadataMap, to: NodeId) {
        self.insert(metadata, to);
        metadata.insert(TO_HEADER, MetadataValue::from(to));
    }

    /// Creates a response to member `to` that contains the identity of this member.
    pub(crate) fn respond<T>(&self, to: NodeId, message: T) -> tonic::Response<T> {
        let mut response = tonic::Response::new(message);
        self.insert(response.metadata_mut(), to);
        response
    }

    /// Checks that a request is from a recorded start of a member of this cluster, and returns the sender.
    /// The port has already rejected requests for another member or cluster
    /// (`server/router/addressee.rs`).
    ///
    /// Errors: FAILED_PRECONDITION with the difference; UNAVAILABLE until both members have announced their
    /// starts to each other.
    pub fn check(&self, metadata: &MetadataMap) -> Result<NodeId, Status> {
        let from = number(metadata, FROM_HEADER)?;
        self.check_sender(from, metadata).map_err(|refused| {
            let mut status = refusal(&refused);
            // A superseded sender compares the records itself, because this member may be the copy.
            if matches!(refused, PeerError::OtherIncarnation { .. }) {
                status
                    .metadata_mut()
                    .insert(REFUSED, MetadataValue::from_static("directory"));
            }
            status
        })?;
        // The sender would reject the response. This also keeps out a release that is too old, to which this
        // member never announces its start.
        if !self.is_announced_to(from) {
            return Err(Status::unavailable(format!(
                "member {} has not announced its start to member {from} yet",
                self.node_id
            )));
        }
        Ok(from)
    }

    /// Checks that a response is from a recorded start of member `target`.
    pub(crate) fn verify(&self, metadata: &MetadataMap, target: NodeId) -> Result<(), Status> {
        let cluster = number(metadata, CLUSTER_ID_HEADER)?;
        let from = number(metadata, FROM_HEADER)?;
        if cluster != self.cluster_id || from != target {
            return Err(Status::failed_precondition(format!(
                "wrong member: expected {target} of cluster {:016x}, connected to {from} of cluster \
                 {cluster:016x}",
                self.cluster_id
            )));
        }
        self.check_sender(from, metadata)
            .map_err(|refused| refusal(&refused))
    }

    fn check_sender(&self, from: NodeId, metadata: &MetadataMap) -> Result<(), PeerError> {
        // A member that has announced nothing does not send them.
        let value = |name| number(metadata, name).unwrap_or(0);
        self.peers.check(from, value(FROM_INCARNATION), value(FROM_START))
    }

    /// Stops the process if a peer rejected its data directory, because it was wiped. Otherwise acknowledged
    /// entries could be lost.
    pub(crate) fn stop_if_refused(&self, status: &Status) {
        if status.code() != Code::FailedPrecondition || status.metadata().get(REFUSED).is_none() {
            return;
        }
        tracing::error!(
            reason = status.message(),
            "data directory rejected by the cluster, stopping the process"
        );
        self.executor.exit(EXIT_REFUSED);
    }
}

/// Checks the release of the node that sent `response`. As in etcd, a cluster mixes only neighbouring
/// releases. A refusal never stops this member, because one outdated learner could otherwise take down a
/// healthy cluster.
///
/// Errors: FAILED_PRECONDITION if the node lacks [`feature_level::OLDEST_PEER`].
pub fn check_release(response: &IdentifyResponse) -> Result<(), Status> {
    if response.feature_level < feature_level::OLDEST_PEER {
        return Err(Status::failed_precondition(format!(
            "{} runs Nezha 0.4 or older, which cannot share a cluster with releases after 0.5. Next: \
             upgrade through 0.5, on all members; see docs/operating/upgrades.md",
            response.name
        )));
    }
    Ok(())
}

fn refusal(refused: &PeerError) -> Status {
    match refused {
        PeerError::Unannounced { .. } => Status::unavailable(refused.to_string()),
        _ => Status::failed_precondition(refused.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use nezha_store::data_dir::DataDir;
    use nezha_vlog::fs::CrashFs;

    use super::*;

    fn member(cluster_id: u64, node_id: NodeId) -> PeerIdentity {
        let data = DataDir::unlocked(Arc::new(CrashFs::new()), "/data".as_ref()).unwrap();
        let name = String::new();
        let incarnation = 5;
        let identity = Identity {
            cluster_id,
            node_id,
            incarnation,
            name,
        };
        let member = PeerIdentity::new(&identity, Arc::new(data.peers().unwrap()), Executor::default());
        member.announced_to(1, 1);
        member
    }

    /// The leader would otherwise count an acknowledgement for a member that lacks the entry.
    #[test]
    fn the_response_of_another_member_or_cluster_is_rejected() {
        let leader = member(7, 1);
        for id in [2, 3] {
            leader.peers.record_start(id, 5, 0, 1, "").unwrap();
        }
        let is_from_2 = |from: PeerIdentity| leader.verify(from.respond(1, ()).metadata(), 2).is_ok();
        assert!(is_from_2(member(7, 2)));
        assert!(!is_from_2(member(7, 3)) && !is_from_2(member(8, 2)));
    }

    /// The previous process of the follower has recorded the start of the old leader.
    #[test]
    fn a_member_of_an_old_release_is_rejected_until_it_is_upgraded() {
        let follower = member(7, 1);
        follower.peers.record_start(2, 5, 0, 1, "").unwrap();
        let mut request = MetadataMap::new();
        member(7, 2).sign(&mut request, 1);
        let leader = |feature_level| IdentifyResponse {
            node_id: 2,
            feature_level,
            ..IdentifyResponse::default()
        };
        assert!(follower.check(&request).is_err(), "its release is unknown");
        // The highest levels of 0.2 and 0.4.
        for level in [3, 6] {
            let refused = follower.check_member_release(&leader(level)).unwrap_err();
            assert!(refused.message().contains("upgrade through 0.5"), "{refused}");
            assert!(follower.check(&request).is_err());
        }

        follower.check_member_release(&leader(7)).unwrap();
        follower.announced_to(2, 1);
        follower.check(&request).unwrap();

        follower.check_member_release(&leader(6)).unwrap_err();
        assert!(follower.check(&request).is_err(), "it was downgraded");
    }
}
