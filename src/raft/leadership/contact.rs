//! Decides whether this member has a leader. Routing, streams, leases, metrics, the status and probes all
//! share this definition.
//!
//! A member has a leader if a majority has confirmed that leader within the longest election timeout.
//! openraft's own state cannot tell us this: with pre-votes, a partitioned follower never forgets its leader,
//! and a leader without a majority keeps its role and goes on sending heartbeats to the minority. So the
//! leader says in every append whether it still has a majority.

use std::sync::{Arc, OnceLock};

use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, RaftMetrics, ServerState};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::timing::Timing;
use crate::types::{LeaderId, NodeId, TypeConfig, Vote};

/// Contact of this member with its leader, or of this leader with its majority. Clones share it.
#[derive(Clone)]
pub struct LeaderContact {
    timing: Timing,
    metrics: Arc<OnceLock<WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>>>,
    state: Arc<Mutex<ContactState>>,
    changed: Arc<Notify>,
}

#[derive(Default)]
struct ContactState {
    last_append: Option<LastAppend>,
    /// Until when this member expects a new leader to start serving.
    changing_until: Option<Instant>,
}

/// The contact with the newest leader that has sent an append.
#[derive(Clone, Copy)]
struct LastAppend {
    vote: Vote,
    /// Time of its first append, or of the last one in which it has stated that it has a majority.
    at: Instant,
}

impl LeaderContact {
    pub(crate) fn new(timing: Timing) -> Self {
        Self {
            timing,
            metrics: Arc::default(),
            state: Arc::default(),
            changed: Arc::default(),
        }
    }

    /// Connects the metrics of Raft, which starts after its network.
    pub(crate) fn attach(&self, metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>) {
        let _ = self.metrics.set(metrics);
    }

    /// Returns the leader that this member has; `None` if it has none.
    pub(crate) fn leader(&self, metrics: &RaftMetrics<TypeConfig>) -> Option<LeaderId> {
        let voted = metrics.vote.leader_id;
        planted!("stale-read-deposed" => return metrics.current_leader.map(|_| voted));
        planted!("read-index-reused" => return metrics.current_leader.map(|_| voted));
        match self.state.lock().last_append {
            // Raft adopts a later leader only after a sync, which may hang.
            Some(LastAppend { vote, at }) if vote.leader_id >= voted => {
                (at.elapsed() <= self.timing.leader_timeout()).then_some(vote.leader_id)
            }
            _ => (metrics.current_leader == Some(metrics.id) && self.has_quorum(metrics)).then_some(voted),
        }
    }

    /// Like [`LeaderContact::leader`], with the current metrics.
    pub(crate) fn current_leader(&self) -> Option<NodeId> {
        Some(self.leader(&self.metrics.get()?.borrow_watched())?.node_id)
    }

    /// Whether a leader with a majority has sent a message to this member after `time`.
    pub fn has_heard_leader_since(&self, time: Instant) -> bool {
        self.state.lock().last_append.is_some_and(|last| last.at > time)
    }

    /// Whether this member still has `vote`, as a candidate or as the leader.
    pub(crate) fn is_current(&self, vote: &Vote) -> bool {
        // The metrics may not show this vote yet.
        let metrics = self.metrics.get();
        metrics.is_some_and(|metrics| metrics.borrow_watched().vote <= *vote)
    }

    /// Waits until this member has another leader than `leader`, or has had none for two election timeouts.
    pub async fn wait_replaced(&self, leader: NodeId) {
        let mut last_seen = Instant::now();
        loop {
            let changed = self.changed.notified();
            match self.current_leader() {
                Some(current) if current == leader => last_seen = Instant::now(),
                None if last_seen.elapsed() < self.timing.leaderless() => {}
                _ => return,
            }
            let _ = tokio::time::timeout(self.timing.heartbeat, changed).await;
        }
    }

    /// Returns a future for the next [`LeaderContact::notify_change`] after this call.
    pub fn next_change(&self) -> impl Future<Output = ()> {
        self.changed.notified()
    }

    /// Wakes the tasks that wait for another leader. The server calls it when the leader changes.
    pub fn notify_change(&self) {
        self.changed.notify_waiters();
    }

    fn has_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> bool {
        let mut voters = metrics.membership_config.membership().voter_ids();
        let acked = metrics.last_quorum_acked;
        metrics.state == ServerState::Leader
            && (voters.all(|id| id == metrics.id)
                || acked.is_some_and(|acked| acked.into_inner().elapsed() <= self.timing.leader_timeout()))
    }

    /// Whether this member must tell its followers that no majority has confirmed it recently.
    pub(crate) fn lacks_quorum(&self) -> bool {
        let metrics = self.metrics.get();
        metrics.is_some_and(|metrics| !self.has_quorum(&metrics.borrow_watched()))
    }

    /// Whether this member is a leader that a majority has confirmed before, but not recently.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.metrics.get().is_some_and(|metrics| {
            let metrics = metrics.borrow_watched();
            metrics.last_quorum_acked.is_some() && !self.has_quorum(&metrics)
        })
    }

    /// Records an append or a heartbeat of the leader with this vote.
    pub(crate) fn record_append(&self, vote: Vote, lacks_quorum: bool) {
        let now = Instant::now();
        let mut state = self.state.lock();
        match &mut state.last_append {
            Some(last) if vote == last.vote && !lacks_quorum => last.at = now,
            Some(last) if vote <= last.vote => {}
            // A majority has just elected this leader. It serves calls when the responses to its first
            // appends arrive.
            _ => {
                state.last_append = Some(LastAppend { vote, at: now });
                state.changing_until = Some(now + self.timing.leader_timeout());
            }
        }
    }

    /// Records that the leader is stopping or transferring leadership.
    pub fn expect_successor(&self) {
        self.state.lock().changing_until = Some(Instant::now() + self.timing.outage());
    }

    /// Whether a leader is about to start serving, so that calls should wait for it.
    pub fn is_changing(&self) -> bool {
        let until = self.state.lock().changing_until;
        until.is_some_and(|until| Instant::now() < until)
    }
}
