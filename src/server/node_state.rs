//! State of this node that all services share: identity, leader, readiness.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use nezha_api::errors::{self, LeaderHint};
use nezha_api::etcd;
use nezha_api::v1::ResponseHeader;
use tokio::sync::Notify;
use tonic::Status;

use super::certificates::Certificates;
use crate::config::Config;
use crate::data_dir::Identity;
use crate::metrics::LEADER_CHANGES;
use crate::raft::{MemberAddrs, NodeId, RaftHandle, RaftStatus, ReadError};
use crate::storage::index::IndexError;
use crate::storage::{Store, StoreError};

/// Minimum interval between updates of the leader, because the metrics of Raft change with each write.
const LEADER_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum interval, in case a change was missed.
const LEADER_INTERVAL_MAX: Duration = Duration::from_millis(50);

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
    cluster_id: u64,
    /// Certificates of the ports.
    pub certificates: Certificates,
    leader: ArcSwap<LeaderInfo>,
    stopping: AtomicBool,
    stopped: Notify,
    ready: AtomicBool,
    /// Highest revision that the leader had after a call that this node has forwarded.
    leader_revision: AtomicU64,
    /// Duration from which a request is logged.
    pub(super) slow_request: Duration,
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

/// Returns the leader to which node `me` redirects clients. Never `me` itself, which Raft may still name while it steps
/// down or transfers leadership.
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
        certificates: Certificates,
    ) -> Self {
        Self {
            name: config.name.clone(),
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            leader: ArcSwap::from_pointee(LeaderInfo::from(&raft.metrics())),
            raft,
            store,
            certificates,
            stopping: AtomicBool::new(false),
            stopped: Notify::new(),
            ready: AtomicBool::new(false),
            leader_revision: AtomicU64::new(0),
            slow_request: config.slow_request,
        }
    }

    /// Rejects all further requests.
    pub fn stop_admission(&self) {
        self.stopping.store(true, Ordering::Release);
        self.stopped.notify_waiters();
    }

    /// Waits until this node rejects requests because it is stopping.
    pub async fn wait_stopping(&self) {
        let stopped = self.stopped.notified();
        if !self.stopping.load(Ordering::Acquire) {
            stopped.await;
        }
    }

    /// Records the revision in the response to a forwarded call.
    pub fn record_leader_revision(&self, revision: u64) {
        self.leader_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Returns a revision that includes all writes that this node has acknowledged or returned, even if it has forwarded them and
    /// not applied them yet. A watch that starts after it does not report a write that its client has already completed.
    pub fn known_revision(&self) -> u64 {
        let leader_revision = self.leader_revision.load(Ordering::Relaxed);
        leader_revision.max(self.store.index().revision())
    }

    /// Allows local reads, because this node has replayed its log.
    pub fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Whether this node accepts requests and local reads.
    pub fn is_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire) && !self.stopping.load(Ordering::Acquire)
    }

    /// Checks that this node accepts requests. Errors: STOPPING (proposed=false).
    pub fn check_not_stopping(&self) -> Result<(), Status> {
        if self.stopping.load(Ordering::Acquire) {
            Err(errors::stopping(&self.name))
        } else {
            Ok(())
        }
    }

    /// Checks that this node accepts local reads. Errors: STOPPING; NOT_READY while it replays its log.
    pub fn check_local_read(&self) -> Result<(), Status> {
        self.check_not_stopping()?;
        if self.ready.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(errors::not_ready(&self.name, "still replaying the Raft log"))
        }
    }

    /// Checks that no majority has other keys than this node. Errors: NOT_READY.
    pub fn check_not_minority(&self) -> Result<(), Status> {
        if self.store.is_minority() {
            return Err(errors::in_minority(&self.name));
        }
        Ok(())
    }

    /// Waits until this node may serve a read, at most until `deadline`. Returns a revision: the read sees all writes
    /// up to it.
    ///
    /// Errors: NOT_LEADER, NO_LEADER, TIMED_OUT, NOT_READY, STOPPING.
    pub async fn read_point(&self, stale: bool, deadline: tokio::time::Instant) -> Result<u64, Status> {
        self.check_not_minority()?;
        if stale {
            self.check_local_read()?;
            return Ok(self.store.index().revision());
        }
        let barrier = tokio::time::timeout_at(deadline, self.raft.read_barrier());
        let Ok(point) = barrier.await else {
            return Err(errors::timed_out(&self.name, "a majority to confirm the leader"));
        };
        match point {
            Ok(_) => Ok(self.store.index().revision()),
            Err(ReadError::NotLeader { .. }) => Err(self.not_leader()),
            Err(ReadError::Unavailable { reason }) => {
                tracing::debug!(reason, "read barrier failed");
                Err(errors::not_leader(&self.name, self.leader_info().term, None))
            }
            Err(ReadError::Stopped { .. }) => Err(errors::stopping(&self.name)),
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
        loop {
            let metrics = self.raft.metrics();
            self.raft.track_commits();
            let info = LeaderInfo::from(&metrics);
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
    pub fn not_leader(&self) -> Status {
        let info = self.leader_info();
        let other = info.leader.clone().filter(|leader| leader.id != self.node_id);
        errors::not_leader(&self.name, info.term, other)
    }

    /// Like [`NodeState::not_leader`], with the leader that Raft returned in its error.
    pub fn redirect(&self, leader: Option<(NodeId, MemberAddrs)>) -> Status {
        errors::not_leader(
            &self.name,
            self.leader_info().term,
            other_leader(self.node_id, leader),
        )
    }

    /// Converts an error of the store to the error for the client, and marks corrupt files.
    pub fn store_error(&self, error: &StoreError) -> Status {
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
        };
        assert_eq!(other_leader(1, Some((1, node.clone()))), None);
        assert_eq!(other_leader(2, Some((1, node))).unwrap().endpoint, "h1:7379");
        assert_eq!(other_leader(1, None), None);
    }
}
