//! Records why peers are unreachable, for the status of this member.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::types::NodeId;

/// Time after which a failure is reported. An election, or the restart of a member, takes seconds.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// Time after which a failure is outdated, because this member has not tried again: only leaders and
/// candidates contact others.
const OUTDATED_AFTER: Duration = Duration::from_secs(10);

/// An outage of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerFailure {
    /// Time of the first failure since the last response.
    pub since: Instant,
    last: Instant,
    /// Cause of the last failure.
    pub cause: String,
}

/// Failures by member. Clones share them.
#[derive(Clone, Default)]
pub struct PeerFailures(Arc<Mutex<BTreeMap<NodeId, PeerFailure>>>);

impl PeerFailures {
    pub(super) fn record(&self, peer: NodeId, cause: String) {
        let now = Instant::now();
        let mut failures = self.0.lock();
        // After a pause, this member does not know whether the outage has lasted.
        let current = failures
            .get(&peer)
            .filter(|failure| failure.last.elapsed() < OUTDATED_AFTER);
        let since = current.map_or(now, |failure| failure.since);
        let last = now;
        failures.insert(peer, PeerFailure { since, last, cause });
    }

    pub(super) fn clear(&self, peer: NodeId) {
        self.0.lock().remove(&peer);
    }

    /// Forgets all failures. A member that follows a leader sends no requests, so it cannot notice when an
    /// outage ends.
    pub(super) fn clear_all(&self) {
        self.0.lock().clear();
    }

    /// Returns whether the last request to `peer` has failed.
    pub(crate) fn has_failed(&self, peer: NodeId) -> bool {
        self.0.lock().contains_key(&peer)
    }

    /// Returns the members that have not responded for some seconds.
    pub fn reportable(&self) -> Vec<(NodeId, PeerFailure)> {
        let failures = self.0.lock();
        let reportable = failures.iter().filter(|(_, failure)| {
            failure.last - failure.since > REPORTED_AFTER && failure.last.elapsed() < OUTDATED_AFTER
        });
        reportable
            .map(|(peer, failure)| (*peer, failure.clone()))
            .collect()
    }
}
