//! State of this node that all services share: identity, leader, readiness.

mod slow_requests;
mod start_phase;
mod token_key;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use nezha_api::errors::{self, CallError, LeaderHint};
use nezha_api::etcd;
use nezha_api::v1::ResponseHeader;
use nezha_raft::{MemberAddrs, NodeId, RaftHandle, RaftStatus, ReadError};
use nezha_store::data_dir::Identity;
use nezha_store::index::IndexError;
use nezha_store::{Store, StoreError};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::config::Config;
use crate::metrics::LEADER_CHANGES;
use crate::watch::Hub;
pub use start_phase::{Phase, StartPhase};

/// Minimum interval between updates of the leader, because the metrics of Raft change with each write.
const LEADER_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum interval, because the loss of the leader does not change the metrics.
const LEADER_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// Number of election timeouts without a leader after which the streams that require one end. With the time
/// until the loss of the leader is noticed, this is at least three, as in etcd.
const LEADERLESS_TIMEOUTS: u32 = 2;
/// Maximum time for which a stale read or a progress notification waits for a revision that this member has
/// returned.
pub const REVISION_WAIT: Duration = Duration::from_secs(1);

/// Error message of writes while the alarm CORRUPT is active.
pub const CORRUPT_ALARM: &str = "the alarm CORRUPT is active, so all writes are rejected; compare the \
                                 members with `kvctl check replicas`, then run `etcdctl alarm disarm`";

/// Identity, leader and readiness of this node.
pub struct NodeState {
    /// Name of this node.
    pub name: String,
    /// Id of this node.
    pub node_id: NodeId,
    /// Raft.
    pub raft: RaftHandle,
    /// Log, values and index.
    pub store: Arc<Store>,
    /// Receives the changes from apply.
    pub watch_hub: Arc<Hub>,
    cluster_id: u64,
    leader: ArcSwap<LeaderInfo>,
    /// Whether this node has had no leader for [`LEADERLESS_TIMEOUTS`].
    is_leaderless: watch::Sender<bool>,
    election_timeout: Duration,
    stopping: AtomicBool,
    stopped: Notify,
    ready: AtomicBool,
    /// Highest revision that the leader had after a call that this node has forwarded.
    leader_revision: AtomicU64,
    /// Duration from which a request is logged.
    slow_request: Duration,
    /// Held during a rotation, so that one cause replaces the key only once.
    rotating_token_key: tokio::sync::Mutex<()>,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Raft term of this node.
    pub term: u64,
    /// Id and client address of the leader.
    pub leader: Option<LeaderHint>,
    /// Peer address of the leader, to which this node forwards calls.
    pub leader_peer_addr: Option<String>,
}

impl From<&RaftStatus> for LeaderInfo {
    fn from(metrics: &RaftStatus) -> Self {
        let leader = metrics.leader.as_ref();
        Self {
            term: metrics.term,
            leader: leader.map(|(id, node)| LeaderHint {
                id: *id,
                endpoint: node.client_addr.clone(),
            }),
            leader_peer_addr: leader.map(|(_, node)| node.peer_addr.clone()),
        }
    }
}

/// Returns the leader to which node `me` redirects clients. Never `me` itself, which Raft may still name
/// while it steps down or transfers leadership.
fn other_leader(me: NodeId, leader: Option<(NodeId, MemberAddrs)>) -> Option<LeaderHint> {
    leader.filter(|(id, _)| *id != me).map(|(id, node)| LeaderHint {
        id,
        endpoint: node.client_addr,
    })
}

impl NodeState {
    /// Creates the state of the node with `raft` and `store`.
    pub fn new(
        config: &Config,
        identity: &Identity,
        raft: RaftHandle,
        store: Arc<Store>,
        watch_hub: Arc<Hub>,
    ) -> Self {
        Self {
            name: config.name.clone(),
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            leader: ArcSwap::from_pointee(LeaderInfo::from(&raft.metrics())),
            raft,
            store,
            watch_hub,
            is_leaderless: watch::Sender::new(false),
            election_timeout: config.election_timeout,
            stopping: AtomicBool::new(false),
            stopped: Notify::new(),
            ready: AtomicBool::new(false),
            leader_revision: AtomicU64::new(0),
            slow_request: config.slow_request,
            rotating_token_key: Default::default(),
        }
    }

    /// Rejects all further requests.
    pub fn stop_admission(&self) {
        self.stopping.store(true, Ordering::Release);
        self.stopped.notify_waiters();
    }

    /// Waits until a stream or a waiting call must end, and returns its error: this node is stopping, or has
    /// lost the leader that the call requires.
    pub async fn interrupted(&self, requires_leader: bool) -> CallError {
        let stopped = self.stopped.notified();
        if let Err(error) = self.check_not_stopping() {
            return error;
        }
        let leaderless = async { drop(self.is_leaderless.subscribe().wait_for(|is_lost| *is_lost).await) };
        tokio::select! {
            biased;
            () = stopped => errors::stopping(&self.name),
            () = leaderless, if requires_leader => self.not_leader(),
        }
    }

    /// Waits until this node has had no leader for longer than an election takes. Waits at least one election
    /// timeout, so that calls that need no leader can finish.
    pub async fn wait_leaderless(&self) {
        tokio::time::sleep(self.election_timeout).await;
        drop(self.is_leaderless.subscribe().wait_for(|is_lost| *is_lost).await);
    }

    /// Checks that this node has a leader or is about to have one, if a call requires that. Errors:
    /// NO_LEADER.
    pub fn check_leader(&self, requires_leader: bool) -> Result<(), CallError> {
        if requires_leader && self.leader.load().leader.is_none() && !self.raft.is_leader_changing() {
            return Err(self.not_leader());
        }
        Ok(())
    }

    /// Records the revision in the response to a forwarded call.
    pub fn record_leader_revision(&self, revision: u64) {
        self.leader_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Returns a revision that includes all writes that this node has acknowledged or returned, even if it
    /// has forwarded them and not applied them yet. A watch that starts after it does not report a write that
    /// its client has already completed.
    pub fn known_revision(&self) -> u64 {
        let leader_revision = self.leader_revision.load(Ordering::Relaxed);
        leader_revision.max(self.store.index().revision())
    }

    /// Waits until this node has applied the [`NodeState::known_revision`]: for at most [`REVISION_WAIT`],
    /// and at most half of the time until `deadline`. Returns the revision that it then has.
    ///
    /// Errors: STOPPING if Raft stops during the wait.
    pub async fn wait_known_revision(&self, deadline: Instant) -> Result<u64, CallError> {
        let (wanted, applied) = (
            self.leader_revision.load(Ordering::Relaxed),
            self.store.index().revision(),
        );
        if applied >= wanted {
            return Ok(applied);
        }
        let limit = REVISION_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let mut changes = self.raft.changes();
        let wait = async {
            while self.store.index().revision() < wanted {
                changes.next().await.map_err(|_| errors::stopping(&self.name))?;
            }
            Ok(())
        };
        // Boxed, so that the future of other reads stays small.
        match Box::pin(tokio::time::timeout(limit, wait)).await {
            Ok(Err(error)) => Err(error),
            Ok(Ok(())) | Err(_) => Ok(self.store.index().revision()),
        }
    }

    /// Checks that a read of `revision` does not call it a future revision after this node has returned it.
    /// Errors: TIMED_OUT.
    pub fn check_applied(&self, revision: u64) -> Result<(), CallError> {
        let returned = self.leader_revision.load(Ordering::Relaxed);
        if (1..=returned).contains(&revision) && revision > self.store.index().revision() {
            let what = format!("this member to apply revision {revision}");
            return Err(errors::timed_out(&self.name, &what));
        }
        Ok(())
    }

    /// Allows local reads, because this node has replayed its log.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Whether this node accepts requests and local reads.
    pub fn is_ready(&self) -> bool {
        self.was_ready() && !self.stopping.load(Ordering::Acquire)
    }

    /// Whether this node has caught up since its start. It may be stopping now.
    pub fn was_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Checks that this node accepts requests. Errors: STOPPING (proposed=false).
    pub fn check_not_stopping(&self) -> Result<(), CallError> {
        if self.stopping.load(Ordering::Acquire) {
            Err(errors::stopping(&self.name))
        } else {
            Ok(())
        }
    }

    /// Checks that this node accepts local reads. Errors: STOPPING; NOT_READY while it replays its log.
    pub fn check_local_read(&self) -> Result<(), CallError> {
        self.check_not_stopping()?;
        if self.ready.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(errors::not_ready(&self.name, "still replaying the Raft log"))
        }
    }

    /// Describes the corruption that this member has found. Monitoring needs no client certificate, so the
    /// text contains neither keys nor files.
    ///
    /// Corrupt segments do not count: one lost value would otherwise make all members unready.
    pub fn corruption(&self) -> Option<&'static str> {
        let marks = self.store.marks();
        if marks.is_minority() {
            Some("keys differ from those of the majority, see `kvctl status`")
        } else if marks.difference().is_some() {
            Some(
                "the members have different keys, and no majority shows which are correct, see `kvctl \
                 status`",
            )
        } else if marks.has_corrupt_index() {
            Some("the index is corrupt, see `kvctl status`")
        } else {
            let alarms = self.store.alarms();
            alarms.has(etcd::AlarmType::Corrupt).then_some(CORRUPT_ALARM)
        }
    }

    /// Checks that no majority has other keys than this node. Errors: NOT_READY.
    pub fn check_not_minority(&self) -> Result<(), CallError> {
        if self.store.is_minority() {
            return Err(self.with_leader(errors::in_minority(&self.name)));
        }
        Ok(())
    }

    /// Waits until a majority confirms that this member is the leader, for a read of state that only the
    /// leader has. Errors: as [`NodeState::as_leader`].
    pub async fn confirm_leader(&self, deadline: Instant) -> Result<(), CallError> {
        self.check_not_minority()?;
        self.as_leader(deadline, self.raft.confirm_leader()).await
    }

    /// Runs an operation that confirms the leadership. Errors: NOT_LEADER, NO_LEADER, TIMED_OUT, STOPPING.
    pub async fn as_leader<T>(
        &self,
        deadline: Instant,
        operation: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, CallError> {
        match timeout_at(deadline, operation).await {
            Ok(result) => result.map_err(|error| self.read_error(&error)),
            Err(_) => Err(errors::timed_out(&self.name, "a majority to confirm the leader")),
        }
    }

    /// Converts the error of a read barrier to the error for the client.
    pub fn read_error(&self, error: &ReadError) -> CallError {
        tracing::debug!(%error, "read barrier failed");
        match error {
            ReadError::NotLeader | ReadError::Unavailable { .. } => self.not_leader(),
            ReadError::Lagging => self.with_leader(errors::timed_out(
                &self.name,
                "this member to apply the leader's log",
            )),
            ReadError::Stopped { .. } => errors::stopping(&self.name),
        }
    }

    /// The leader, as far as this node knows.
    pub fn leader_info(&self) -> Arc<LeaderInfo> {
        self.leader.load_full()
    }

    /// Updates the leader from the metrics of Raft. Returns the reason when Raft has stopped.
    pub async fn follow_raft(&self) -> String {
        let mut changes = self.raft.changes();
        let mut last_leader = None;
        let mut had_leader = Instant::now();
        loop {
            let metrics = self.raft.metrics();
            self.raft.track_commits();
            let info = LeaderInfo::from(&metrics);
            if info.leader.is_some() {
                had_leader = Instant::now();
            }
            let is_leaderless = had_leader.elapsed() > LEADERLESS_TIMEOUTS * self.election_timeout;
            if is_leaderless != *self.is_leaderless.borrow() {
                self.is_leaderless.send_replace(is_leaderless);
            }
            if info != **self.leader.load() {
                if info.leader != self.leader.load().leader {
                    match &info.leader {
                        Some(leader) => {
                            if last_leader.replace(leader.id) != Some(leader.id) {
                                LEADER_CHANGES.inc();
                            }
                            tracing::info!(term = info.term, leader = leader.id, "leader changed");
                        }
                        None => tracing::warn!(term = info.term, "no leader"),
                    }
                }
                self.leader.store(Arc::new(info));
            }
            if let Some(reason) = metrics.stopped {
                return reason;
            }
            tokio::time::sleep(LEADER_INTERVAL).await;
            // Both the timeout and a change lead to the next iteration.
            drop(tokio::time::timeout(LEADER_INTERVAL_MAX, changes.next()).await);
        }
    }

    /// Returns the header of a response with this revision.
    pub fn header(&self, revision: u64) -> ResponseHeader {
        let info = self.leader_info();
        let leader = info.leader.as_ref();
        let (leader_id, leader_endpoint) = leader.map_or((0, String::new()), |l| (l.id, l.endpoint.clone()));
        ResponseHeader {
            cluster_id: self.cluster_id,
            node_id: self.node_id,
            term: info.term,
            revision,
            leader_id,
            leader_endpoint,
        }
    }

    /// Returns the header of a response in etcd's form.
    pub fn etcd_header(&self, revision: u64) -> etcd::ResponseHeader {
        etcd::ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.node_id,
            revision: revision.cast_signed(),
            raft_term: self.raft.durable_term(),
        }
    }

    /// Returns the header of a response in etcd's form, with the revision of this node.
    pub fn local_etcd_header(&self) -> etcd::ResponseHeader {
        self.etcd_header(self.store.index().revision())
    }

    /// Returns the header of a response with the revision of this node.
    pub fn local_header(&self) -> ResponseHeader {
        self.header(self.store.index().revision())
    }

    /// Returns the error NOT_LEADER or NO_LEADER (proposed=false), with the leader that this node knows.
    pub fn not_leader(&self) -> CallError {
        errors::not_leader(&self.name, self.leader_info().term, self.leader_hint())
    }

    /// Adds the leader to the error of a call that only this member cannot serve, unless it is the leader.
    pub fn with_leader(&self, mut error: CallError) -> CallError {
        error.leader = self.leader_hint();
        error
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        let leader = self.leader.load().leader.clone();
        leader.filter(|leader| leader.id != self.node_id)
    }

    /// Like [`NodeState::not_leader`], with the leader that Raft returned in its error.
    pub fn redirect(&self, leader: Option<(NodeId, MemberAddrs)>) -> CallError {
        errors::not_leader(
            &self.name,
            self.leader_info().term,
            other_leader(self.node_id, leader),
        )
    }

    /// Converts an error of the store to the error for the client, and marks corrupt files. A follower names
    /// the leader, so that clients repeat their read there.
    pub fn store_error(&self, error: &StoreError) -> CallError {
        self.with_leader(self.local_store_error(error))
    }

    /// Like [`NodeState::store_error`], for a call about this member, which no other member can serve.
    pub fn local_store_error(&self, error: &StoreError) -> CallError {
        if let StoreError::Index(IndexError::Canceled) = error {
            return errors::timed_out(&self.name, "the keys to be read");
        }
        let StoreError::Corruption { file, offset, reason } = error else {
            tracing::error!(%error, "reading from the store failed");
            return errors::internal(
                &self.name,
                &format!("reading from the store failed: {error}"),
                false,
            );
        };
        self.store.marks().record_other(error);
        errors::data_corrupt(&self.name, &file.display().to_string(), *offset, reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_never_redirects_to_itself() {
        let node = MemberAddrs {
            name: "n1".into(),
            peer_addr: "h1:7380".into(),
            client_addr: "h1:7379".into(),
            ..MemberAddrs::default()
        };
        assert_eq!(other_leader(1, Some((1, node.clone()))), None);
        assert_eq!(other_leader(2, Some((1, node))).unwrap().endpoint, "h1:7379");
        assert_eq!(other_leader(1, None), None);
    }
}
