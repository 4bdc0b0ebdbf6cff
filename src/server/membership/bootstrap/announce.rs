//! Announces each start of this member to the other members, and checks whether it may still run.
//!
//! The other members reject Raft messages of a start that they have not recorded. This member stops if
//! another one has recorded a later start than its own data directory: the directory is then an older copy.
//! [`nezha_store::data_dir::Peers`] describes the numbers, and why a crash at any point is harmless.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use nezha_api::peer::{AnnounceStartRequest, IdentifyRequest, IdentifyResponse, KnownMember};
use nezha_raft::{MemberAddrs, MemberInfo, NodeId, PeerIdentity, RaftHandle, RaftStatus, ServerState};
use nezha_store::data_dir::{Identity, OlderCopy, PeerRecords, Peers, RecordError, StartRecord};
use nezha_store::index::feature_level;
use nezha_transport::Dialer;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

use super::discovery::{CALL_INTERVAL, RETRY_DELAY, WAIT_LOG_INTERVAL, identify, peer};
use super::{BootstrapError, configured_hash};
use crate::config::Config;
use crate::platform::Mutex;

/// After this many intervals, it asks all members whether it was removed: the leader sends nothing to a
/// removed member.
const CHECK_ALL_TICKS: u64 = 25;
/// Maximum time to record new addresses in the membership.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(5);

/// Announces one start of this member.
#[derive(Clone)]
pub struct Announcer {
    dialer: Dialer,
    identity: Arc<PeerIdentity>,
    me: MemberAddrs,
    dir: String,
    is_etcd: bool,
    token_ttl_ms: u64,
    /// `None` unless this token has created the cluster: a member that has joined needs none.
    cluster_token: Option<String>,
    /// The peer address at which each other member reaches this one. Members of 0.2.0 do not report it.
    reached_at: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

/// Error of an attempt to announce the start.
enum AttemptError {
    /// Transient: retry.
    Retry(String),
    /// This member must not run.
    Fatal(BootstrapError),
}

impl Announcer {
    /// Creates the announcer for the member with this identity and configuration.
    pub fn new(dialer: Dialer, identity: Arc<PeerIdentity>, config: &Config) -> Self {
        let me = MemberAddrs {
            name: config.name.clone(),
            peer_addr: config.advertise_peer.clone(),
            client_addr: config.advertise_client.clone(),
            read_replica: config.read_replica,
            ..MemberAddrs::default()
        };
        identity.set_token_ttl_ms(identity.node_id, config.auth.token_ttl_ms());
        let is_initial = configured_hash(config) == Some(Identity::config_hash_of(identity.cluster_id));
        Self {
            is_etcd: config.etcd.is_enabled,
            token_ttl_ms: config.auth.token_ttl_ms(),
            cluster_token: is_initial.then(|| config.cluster_token.clone()),
            reached_at: Arc::default(),
            dialer,
            identity,
            me,
            dir: config.data_dir.display().to_string(),
        }
    }

    /// Announces the start to the members at these peer addresses, until at least `needed` members have
    /// recorded it.
    ///
    /// Errors: a member rejects the data directory. Waits at most a second for an unreachable member.
    pub async fn announce(&self, addrs: &[String], needed: usize) -> Result<(), BootstrapError> {
        let mut logged = Instant::now();
        loop {
            let attempts = join_all(addrs.iter().map(|addr| self.attempt(addr, !self.is_etcd))).await;
            // Two names may lead to the same member while addresses change.
            let mut recorded = BTreeSet::new();
            let mut problem = String::new();
            for attempt in attempts {
                match attempt {
                    Ok(id) => drop(recorded.insert(id)),
                    Err(AttemptError::Retry(reason)) => problem = reason,
                    Err(AttemptError::Fatal(error)) => return Err(error),
                }
            }
            let recorded = recorded.len();
            if recorded >= needed {
                return Ok(());
            }
            if logged.elapsed() > WAIT_LOG_INTERVAL {
                logged = Instant::now();
                tracing::info!(recorded, needed, problem, "waiting for the other members");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Announces the start to members that were down or were added later, and sends the addresses of this
    /// member to the leader. `others`: peer addresses to use until Raft knows the members. Returns the reason
    /// when this member must stop.
    pub async fn run(mut self, raft: RaftHandle, others: Vec<String>) -> BootstrapError {
        let mut attempts = JoinSet::new();
        let mut in_flight = BTreeSet::new();
        let mut extra_calls = JoinSet::new();
        let (mut is_recorded, mut has_client_addr, mut is_configured) = (false, false, false);
        for tick in 1u64.. {
            sleep(CALL_INTERVAL).await;
            while let Some(attempt) = attempts.try_join_next() {
                match attempt {
                    Ok((_, Err(AttemptError::Fatal(error)))) => return error,
                    Ok((addr, _)) => drop(in_flight.remove(&addr)),
                    Err(error) => tracing::warn!(%error, "announcing the start failed"),
                }
            }
            while extra_calls.try_join_next().is_some() {}
            if raft.was_removed(self.identity.node_id) {
                return self.removed();
            }
            let metrics = raft.metrics();
            let me = self.identity.node_id;
            let own = metrics.members.iter().find(|member| member.id == me);
            if let Some(own) = own {
                if !std::mem::replace(&mut is_configured, true) {
                    self.compare_options(own).await;
                }
                // After its first record, only an operator changes the client address.
                has_client_addr |= own.node.client_addr == self.me.client_addr;
                if has_client_addr {
                    self.me.client_addr.clone_from(&own.node.client_addr);
                }
            }
            is_recorded |= own.is_some_and(|own| {
                own.node.peer_addr == self.me.peer_addr && own.node.client_addr == self.me.client_addr
            });
            if own.is_some() && !is_recorded {
                self.identity
                    .set_advertised_addrs(me, &self.me.peer_addr, &self.me.client_addr);
            }
            // Members without contact may have lost their disks, and must learn in time that the cluster
            // exists.
            let is_due = |id| {
                !is_recorded
                    || !self.identity.is_announced_to(id)
                    || raft.has_lost_contact(id)
                    || tick.is_multiple_of(CHECK_ALL_TICKS)
            };
            let members = metrics.members.iter().filter(|member| member.id != me);
            let due = members.filter(|member| is_due(member.id));
            let mut addrs: BTreeSet<String> = due
                .clone()
                .map(|member| {
                    self.identity
                        .addr_of(member.id)
                        .unwrap_or(member.node.peer_addr.clone())
                })
                .collect();
            // Members that have moved at the same time find each other only at these addresses.
            addrs.extend(due.filter_map(|member| member.node.planned_peer_addr.clone()));
            if metrics.members.is_empty() {
                addrs.extend(others.iter().cloned());
            }
            // A member that was added while this one was down is missing from the membership here. It sends
            // no log and accepts no vote until this start is announced to it. The current leader may be
            // another member, so this check also runs periodically.
            if metrics.leader.is_none() || tick.is_multiple_of(CHECK_ALL_TICKS) {
                let recorded = self.identity.peers.addrs().into_iter();
                let unannounced =
                    recorded.filter(|(id, _)| !self.identity.is_announced_to(*id) && !raft.was_removed(*id));
                addrs.extend(unannounced.map(|(_, addr)| addr));
            }
            for addr in addrs {
                if in_flight.insert(addr.clone()) {
                    let (this, with_addrs) = (self.clone(), !is_recorded);
                    attempts.spawn(async move {
                        let attempt = this.attempt(&addr, with_addrs).await;
                        (addr, attempt)
                    });
                } else {
                    // An attempt whose packets were dropped lasts longer than empty members wait for a call.
                    // This call announces nothing, so it may overlap. Its timeouts limit such calls to 15 per
                    // address.
                    let (dialer, request) = (self.dialer.clone(), self.request(&addr, false));
                    extra_calls.spawn(async move { identify(&dialer, &addr, request).await });
                }
            }
            let mut announced = self.identity.advertised_addrs();
            if tick.is_multiple_of(CHECK_ALL_TICKS) {
                self.identity.retain_token_ttls(|id| !raft.was_removed(id));
                // The address from an operator may start to work without a restart of its member.
                announced.extend(metrics.members.iter().filter_map(|MemberInfo { id, node, .. }| {
                    Some((*id, node.planned_peer_addr.clone()?, node.client_addr.clone()))
                }));
            }
            self.record_addrs(&raft, &metrics, announced).await;
        }
        unreachable!("the counter does not overflow within the lifetime of a process")
    }

    /// Compares the options of this member with its entry in the membership.
    async fn compare_options(&mut self, own: &MemberInfo) {
        let (node, advertised) = (&own.node, &self.me.peer_addr);
        if node.read_replica != self.me.read_replica {
            // Not fatal: after `kvd recover`, a former read replica is the only voter.
            tracing::warn!(
                is_read_replica = node.read_replica,
                "--read-replica differs from the membership, keeping the role; correct the option, or remove \
                 this member and add it again"
            );
        }
        match &node.planned_peer_addr {
            Some(planned) if planned == advertised => return,
            Some(planned) => tracing::warn!(
                planned,
                advertised,
                "peer address differs from `etcdctl member update`; correct the advertised address"
            ),
            None => {}
        }
        // etcd reads this flag only at its first start, so it may be outdated.
        if self.is_etcd
            && node.peer_addr != *advertised
            && self.name_at(&node.peer_addr, own.id).await.is_some()
        {
            let recorded = node.peer_addr.clone();
            tracing::warn!(advertised, recorded, "ignoring --initial-advertise-peer-urls");
            self.me.peer_addr = recorded;
        }
    }

    /// Returns the first request to the member at `addr`. With `with_addrs`, it includes the addresses of
    /// this member.
    fn request(&self, addr: &str, with_addrs: bool) -> IdentifyRequest {
        let identity = &self.identity;
        let included = |addr: &String| if with_addrs { addr.clone() } else { String::new() };
        // A member may have announced an outdated address.
        let is_at = |(id, announced): &(NodeId, String)| {
            announced == addr || identity.addr_of(*id).is_some_and(|current| current == addr)
        };
        let is_known = identity.peers.addrs().iter().any(is_at);
        IdentifyRequest {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            peer_addr: included(&self.me.peer_addr),
            client_addr: included(&self.me.client_addr),
            known_member: is_known.then(|| KnownMember {
                addr: addr.to_owned(),
                caller_addr: self.me.peer_addr.clone(),
                cluster_token: self.cluster_token.clone(),
            }),
        }
    }

    /// Announces the start to the member at `addr`, and returns its id.
    async fn attempt(&self, addr: &str, with_addrs: bool) -> Result<NodeId, AttemptError> {
        let identity = &self.identity;
        let before = identity.peers.records();
        let found = identify(&self.dialer, addr, self.request(addr, with_addrs))
            .await
            .map_err(AttemptError::Retry)?;
        let other = found.response;
        if other.cluster_id != identity.cluster_id || [0, identity.node_id].contains(&other.node_id) {
            return Err(AttemptError::Retry(format!(
                "unexpected member {} of cluster {:016x} at {addr}",
                other.node_id, other.cluster_id
            )));
        }
        self.check(addr, &before, &other)?;
        identity.set_token_ttl_ms(other.node_id, other.token_ttl_ms);
        if other.feature_level >= feature_level::V0_3 {
            self.reached_at.lock().insert(other.node_id, other.caller_addr);
        }
        if identity.is_announced_to(other.node_id) {
            return Ok(other.node_id);
        }
        let (id, incarnation) = (other.node_id, other.incarnation);
        let start = self
            .record(move |peers| peers.next_own_start(id, incarnation))
            .await?;
        let mut announcement = Request::new(AnnounceStartRequest {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            incarnation: identity.incarnation,
            peer_addr: self.me.peer_addr.clone(),
            recorded_start: other.recorded_start,
            start,
            token_ttl_ms: self.token_ttl_ms,
        });
        // The name may now lead to another member, for which the number is wrong.
        identity.sign(announcement.metadata_mut(), id);
        let mut client = peer(&self.dialer, addr).await.map_err(AttemptError::Retry)?;
        // If the outcome is unknown, the next attempt first asks what the other member has recorded.
        let announced = client.announce_start(announcement).await;
        announced.map_err(|status| AttemptError::Retry(status.message().to_owned()))?;
        self.record(move |peers| peers.own_start_recorded(id, incarnation, start))
            .await?;
        identity.announced_to(id, start);
        tracing::debug!(member = id, start, "announced this start");
        Ok(id)
    }

    /// Checks that this data directory is neither wiped nor older than the records of the other member.
    fn check(&self, addr: &str, before: &PeerRecords, other: &IdentifyResponse) -> Result<(), AttemptError> {
        let ours = self.identity.incarnation;
        if ![0, ours].contains(&other.known_incarnation) {
            return Err(AttemptError::Fatal(BootstrapError::Wiped {
                name: self.me.name.clone(),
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
                name: self.me.name.clone(),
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

    fn removed(&self) -> BootstrapError {
        BootstrapError::Removed {
            name: self.me.name.clone(),
        }
    }

    /// Connects to members at the addresses that they have announced. The leader also records these addresses
    /// in the membership, and the name of a member after its first start.
    async fn record_addrs(
        &self,
        raft: &RaftHandle,
        metrics: &RaftStatus,
        announced: Vec<(NodeId, String, String)>,
    ) {
        for (id, mut peer_addr, client_addr) in announced {
            let Some(member) = metrics.members.iter().find(|member| member.id == id) else {
                continue;
            };
            let mut node = member.node.clone();
            // A wrong address would disconnect the member.
            if node.peer_addr != peer_addr && !self.is_reached_at(member, &peer_addr, metrics).await {
                if node.planned_peer_addr.as_ref() != Some(&peer_addr) {
                    let text = "ignoring an announced peer address: no other member has reached it";
                    tracing::warn!(member = id, peer_addr, "{text}");
                }
                peer_addr.clone_from(&node.peer_addr);
            }
            if (&node.peer_addr, &node.client_addr) == (&peer_addr, &client_addr) {
                self.identity.remove_advertised_addrs(id);
                continue;
            }
            if node.peer_addr != peer_addr {
                // Do not wait for the leader to record it: without this member, there may be no majority.
                self.identity.set_addr(id, &peer_addr);
            }
            if metrics.role != ServerState::Leader {
                continue;
            }
            if member.is_unstarted() {
                // The member repeats its addresses until they are recorded.
                self.identity.remove_advertised_addrs(id);
                let Some(name) = self.name_at(&peer_addr, id).await else {
                    continue;
                };
                // Not `metrics`, which lacks the names that this loop has recorded.
                if raft.metrics().members.iter().any(|other| other.node.name == name) {
                    tracing::warn!(
                        id,
                        name,
                        "new member has the name of another one; remove one of them"
                    );
                    continue;
                }
                node.name = name;
            }
            node.move_to(peer_addr);
            node.client_addr = client_addr;
            match timeout(UPDATE_TIMEOUT, raft.update_member(member, node.clone())).await {
                Ok(Ok(())) => {
                    self.identity.remove_advertised_addrs(id);
                    tracing::info!(id, member = %node, "updated the addresses of a member");
                }
                Ok(Err(error)) => {
                    tracing::warn!(id, %error, "updating the addresses of a member failed, retrying")
                }
                Err(_) => tracing::warn!(id, "updating the addresses of a member timed out, retrying"),
            }
        }
    }

    /// Whether a member other than `member` reaches it at `peer_addr`.
    async fn is_reached_at(&self, member: &MemberInfo, peer_addr: &str, metrics: &RaftStatus) -> bool {
        if member.id == self.identity.node_id {
            let mut reports = self.reached_at.lock().clone();
            reports.retain(|id, _| metrics.members.iter().any(|other| other.id == *id));
            // `kvd recover` records no address.
            if member.node.peer_addr.is_empty() || reports.values().any(|reached| reached == peer_addr) {
                return true;
            }
            // Without a member that can report, this member calls itself.
            if !reports.is_empty() || self.is_etcd && metrics.members.len() == 1 {
                return false;
            }
        }
        self.name_at(peer_addr, member.id).await.is_some()
    }

    /// Returns the name of member `id`, if it responds at `peer_addr`.
    async fn name_at(&self, peer_addr: &str, id: NodeId) -> Option<String> {
        let found = identify(&self.dialer, peer_addr, IdentifyRequest::default()).await;
        let found = found.ok()?.response;
        ((found.cluster_id, found.node_id) == (self.identity.cluster_id, id)).then_some(found.name)
    }
}
