//! Builds this member's response headers and errors.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use nezha_api::errors::{self, CallError, LeaderHint};
use nezha_api::etcd;
use nezha_api::v1::ResponseHeader;
use nezha_raft::{KnownLeader, NodeId, RaftMonitor, RaftStatus, ReadError};
use nezha_store::index::IndexError;
use nezha_store::{StoreError, StoreReader};

/// States in each response which member has sent it, and which leader this member knows.
pub struct Responder {
    /// The `--name` of this node, which its errors state.
    pub name: String,
    /// Raft id of this member, which each response header states.
    pub node_id: NodeId,
    pub(super) cluster_id: u64,
    pub(super) leader: ArcSwap<LeaderInfo>,
    pub(super) raft: Arc<RaftMonitor>,
    pub(super) store: Arc<StoreReader>,
    /// Duration from which a request is logged.
    pub(super) slow_request: Duration,
}

/// The leader, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderInfo {
    /// Raft term of this node.
    pub(crate) term: u64,
    /// Id and client address of the leader.
    pub leader: Option<LeaderHint>,
    /// Peer address of the leader, to which this node forwards calls.
    pub(crate) leader_peer_addr: Option<String>,
    /// Whether this node has lost its leader recently, and reaches a majority. It changes together with
    /// `leader`: a call that saw neither a leader nor an election would fail.
    pub(crate) is_electing: bool,
}

impl From<&RaftStatus> for LeaderInfo {
    fn from(metrics: &RaftStatus) -> Self {
        let leader = metrics.leader.as_ref();
        Self {
            term: metrics.term,
            leader: leader.map(|leader| LeaderHint {
                id: leader.id,
                endpoint: leader.node.client_addr.clone(),
            }),
            leader_peer_addr: leader.map(|leader| leader.node.peer_addr.clone()),
            is_electing: false,
        }
    }
}

/// Returns the leader to which node `me` redirects clients. Never `me` itself, which Raft may still name
/// while it steps down or transfers leadership.
fn other_leader(me: NodeId, leader: Option<KnownLeader>) -> Option<LeaderHint> {
    leader.filter(|leader| leader.id != me).map(|leader| LeaderHint {
        id: leader.id,
        endpoint: leader.node.client_addr,
    })
}

impl Responder {
    /// The leader, as far as this node knows.
    pub fn leader_info(&self) -> Arc<LeaderInfo> {
        self.leader.load_full()
    }

    /// Returns the header of a response with this revision.
    pub(crate) fn header(&self, revision: u64) -> ResponseHeader {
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
    pub(crate) fn local_header(&self) -> ResponseHeader {
        self.header(self.store.index().revision())
    }

    /// Returns the error NOT_LEADER or NO_LEADER (proposed=false), with the leader that this node knows.
    pub(crate) fn not_leader(&self) -> CallError {
        errors::not_leader(&self.name, self.leader_info().term, self.leader_hint())
    }

    /// Returns the error NOT_LEADER (proposed=false) for a write whose client must create a new id.
    pub(crate) fn outdated_write_id(&self) -> CallError {
        errors::outdated_write_id(&self.name, self.leader.load().leader.clone())
    }

    /// Adds the leader to the error of a call that only this member cannot serve, unless it is the leader.
    pub(crate) fn with_leader(&self, mut error: CallError) -> CallError {
        error.leader = self.leader_hint();
        error
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        let leader = self.leader.load().leader.clone();
        leader.filter(|leader| leader.id != self.node_id)
    }

    /// Like [`Responder::not_leader`], with the leader that Raft returned in its error.
    pub(crate) fn redirect(&self, leader: Option<KnownLeader>) -> CallError {
        errors::not_leader(
            &self.name,
            self.leader_info().term,
            other_leader(self.node_id, leader),
        )
    }

    /// Converts the error of a read barrier to the error for the client.
    pub(crate) fn read_error(&self, error: &ReadError) -> CallError {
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

    /// Returns the error INVALID_STATE for a snapshot that a client was downloading.
    pub fn snapshot_aborted(&self, reason: &str) -> CallError {
        errors::invalid_state(&self.name, &format!("the snapshot was aborted: {reason}"), None)
    }

    /// Converts the error of a thread that exports a snapshot. It may wrap a store error or a call's error.
    pub fn export_error(&self, error: std::io::Error) -> CallError {
        match error.downcast::<StoreError>() {
            Ok(error) => self.local_store_error(&error),
            Err(error) => error
                .downcast()
                .unwrap_or_else(|error| self.snapshot_aborted(&error.to_string())),
        }
    }

    /// Converts an error of the store to the error for the client, and marks corrupt files. A follower names
    /// the leader, so that clients repeat their read there.
    pub(crate) fn store_error(&self, error: &StoreError) -> CallError {
        self.with_leader(self.local_store_error(error))
    }

    /// Like [`Responder::store_error`], for a call about this member, which no other member can serve.
    pub(crate) fn local_store_error(&self, error: &StoreError) -> CallError {
        if let StoreError::Index(IndexError::Canceled) = error {
            return errors::timed_out(&self.name, "the keys to be read");
        }
        if let StoreError::Index(IndexError::Discarded) = error {
            return errors::unhealthy(&self.name, &error.to_string());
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
    use nezha_raft::MemberAddrs;

    use super::*;

    #[test]
    fn a_follower_never_redirects_to_itself() {
        let node = MemberAddrs {
            name: "n1".into(),
            peer_addr: "h1:7380".into(),
            client_addr: "h1:7379".into(),
            ..MemberAddrs::default()
        };
        let leader = KnownLeader { id: 1, node };
        assert_eq!(other_leader(1, Some(leader.clone())), None);
        assert_eq!(other_leader(2, Some(leader)).unwrap().endpoint, "h1:7379");
        assert_eq!(other_leader(1, None), None);
    }
}
