//! Passes the leader's permission to discard a store from `handle/stranded.rs` to the sender of snapshots.

use std::sync::Arc;

use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;

use crate::types::{LogId, NodeId, TypeConfig};

/// The one member that may currently discard its store. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct DiscardPermit(Arc<Mutex<Option<Granted>>>);

/// A permission, and the state of Raft for which it was checked.
pub(crate) struct Granted {
    pub(crate) member: NodeId,
    /// A majority of the voters has applied this log index without `member`.
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) membership_at: Option<LogId>,
    pub(crate) metrics: WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>,
}

impl DiscardPermit {
    /// Replaces the permission.
    pub(crate) fn set(&self, granted: Option<Granted>) {
        *self.0.lock() = granted;
    }

    /// Returns the applied index below which `member` may discard its store. It is 0 for other members, and
    /// as soon as the term or the membership changes.
    pub(crate) fn discard_before(&self, member: NodeId) -> u64 {
        let is_valid = |granted: &&Granted| {
            let now = granted.metrics.borrow_watched();
            granted.member == member
                && granted.term == now.current_term
                && granted.membership_at == *now.membership_config.log_id()
        };
        let granted = self.0.lock();
        granted.as_ref().filter(is_valid).map_or(0, |valid| valid.index)
    }
}
