//! Probes the links of this member with `Identify`. Each member probes the voters, and the leader also probes
//! the learners.
//!
//! Followers probe each other too, because the next election depends on links that carry no traffic until
//! then. Besides the open connection for votes, a new connection is tried after each `Timing::outage`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;

use nezha_api::peer::IdentifyResponse;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use super::failure::Failure;
use super::state::{Links, Probe};
use crate::leadership::contact::LeaderContact;
use crate::majority_clock::MajorityClock;
use crate::network::connections::{ConnectionClass, Connections};
use crate::network::identity::PeerIdentity;
use crate::network::read_calls::ReadCalls;
use crate::state_machine::Raft;
use crate::timing::Timing;
use crate::types::{NodeId, StoredMembership, is_voter};

/// Probes the links. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LinkMonitor {
    pub(in crate::network) raft: Raft,
    pub(in crate::network) timing: Timing,
    pub(in crate::network) identity: Arc<PeerIdentity>,
    pub(in crate::network) connections: Connections,
    pub(in crate::network) read_calls: Arc<ReadCalls>,
    pub(in crate::network) contact: LeaderContact,
    pub(in crate::network) links: Links,
    pub(in crate::network) clock: Arc<MajorityClock>,
}

/// The state of Raft that decides which members this one probes.
struct RaftState {
    membership: Arc<StoredMembership>,
    is_leader: bool,
}

impl LinkMonitor {
    /// Starts and stops the probes as the members and their addresses change. Returns when Raft has stopped.
    pub(crate) async fn run(self) {
        let mut probes = BTreeMap::<(NodeId, String), JoinSet<()>>::new();
        while let Some(RaftState {
            membership,
            is_leader,
        }) = self.raft_state()
        {
            let mut targets = BTreeMap::new();
            for (&id, node) in membership.nodes() {
                if id != self.identity.node_id && (is_leader || is_voter(&membership, id)) {
                    self.identity.set_member_addr(id, node);
                    targets.extend(self.identity.addr_of(id).map(|addr| (id, addr)));
                }
            }
            probes.retain(|(id, addr), _| targets.get(id) == Some(addr));
            self.clock.set_voters(membership.voter_ids().collect());
            self.links.set_targets(membership, is_leader, &targets);
            for target in targets {
                probes
                    .entry(target)
                    .or_insert_with_key(|(id, addr)| self.start_probes(*id, addr));
            }
            sleep(self.timing.probe_interval()).await;
        }
    }

    /// Returns `None` if Raft has stopped.
    fn raft_state(&self) -> Option<RaftState> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let state = RaftState {
            membership: metrics.membership_config.clone(),
            is_leader: metrics.state == ServerState::Leader,
        };
        metrics.running_state.is_ok().then_some(state)
    }

    fn start_probes(&self, id: NodeId, addr: &str) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        tasks.spawn(self.clone().probe_open_connection(id, addr.to_owned()));
        tasks.spawn(self.clone().probe_new_connections(id, addr.to_owned()));
        tasks
    }

    async fn probe_open_connection(self, id: NodeId, addr: String) {
        let timing = self.timing;
        let due = self.links.probe_due(id);
        loop {
            let call = self.connections.identify(id, &addr, ConnectionClass::Control);
            let responds = self.probe(Probe::Open, id, &addr, call).await;
            if responds && self.links.is_uncallable() {
                let _ = timeout(self.links.response_wait(id), self.adopt_leader_of(id)).await;
            }
            sleep(timing.heartbeat).await;
            if responds {
                let _ = timeout(timing.probe_interval() - timing.heartbeat, due.notified()).await;
            }
        }
    }

    async fn probe_new_connections(self, id: NodeId, addr: String) {
        loop {
            let call = self.connections.identify_on_new(id, &addr);
            if !self.probe(Probe::New, id, &addr, call).await {
                sleep(self.timing.redial()).await;
                continue;
            }
            // Opens the connection for entries, so that a voter that can win an election can also replicate.
            let may_be_elected = self
                .raft_state()
                .is_some_and(|state| !state.is_leader && is_voter(&state.membership, self.identity.node_id));
            if may_be_elected {
                let call = self.connections.identify(id, &addr, ConnectionClass::Bulk);
                let _ = timeout(self.links.response_wait(id), call).await;
            }
            sleep(self.timing.outage()).await;
        }
    }

    /// Records the result of `call`, and its silence until then. Returns whether the member has responded.
    async fn probe(
        &self,
        probe: Probe,
        id: NodeId,
        addr: &str,
        call: impl Future<Output = Result<IdentifyResponse, Status>>,
    ) -> bool {
        let fail = |status: Status| {
            let failure = Failure::new(&status, self.connections.lookup_error(addr));
            self.links.record_failure(probe, id, failure);
        };
        let silence = self.timing.silence().max(match probe {
            Probe::Open => self.timing.redial(),
            Probe::New => self.links.response_wait(id),
        });
        let sent = Instant::now();
        let mut call = pin!(call);
        while sent.elapsed() < self.timing.attempt_timeout() {
            match timeout(silence, &mut call).await {
                Ok(Ok(member)) => {
                    self.links.record_response(probe, &member, sent.elapsed());
                    self.clock.record(id, member.clock_ms, sent);
                    return true;
                }
                Ok(Err(status)) => {
                    fail(status);
                    break;
                }
                Err(_) => fail(Status::deadline_exceeded("timeout: no response")),
            }
        }
        false
    }

    /// Follows the leader of member `id` if it is a later one, because that leader cannot call this member.
    /// This is safe: it has the same effect as a delayed heartbeat of that leader.
    async fn adopt_leader_of(&self, id: NodeId) {
        let Ok(vote) = self.read_calls.current_vote(id).await else {
            return;
        };
        let own = self.raft.metrics().borrow_watched().vote;
        if !vote.committed || vote <= own || vote.leader_id.node_id == self.identity.node_id {
            return;
        }
        // Only the first call for a leader counts as contact with it.
        let lacks_quorum = true;
        self.contact.record_append(vote, lacks_quorum);
        let heartbeat = AppendEntriesRequest {
            vote,
            prev_log_id: None,
            leader_commit: None,
            entries: Vec::new(),
        };
        let _ = self.raft.append_entries(heartbeat).await;
    }
}
