//! Compares keys and history of this member with those of the leader, slowly and in the background, so that inconsistent
//! replicas are found while others still have the right data.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::{HashRequest, HashResponse};
use tokio::time::sleep;
use tonic::{Request, Status};

use crate::server::call_context::CallContext;
use crate::server::forward::{Access, Forwarder, Route};
use crate::server::maintenance::Hasher;
use crate::server::node_state::NodeState;

/// Delay between two ranges.
const INTERVAL: Duration = Duration::from_secs(10);
/// Keys, and changes of the history, per range. Values are not read, because checksums protect them.
const RANGE_KEYS: u64 = 20_000;
/// Maximum time for both members to reach the log index at which they are compared.
const WAIT_MS: u64 = 1_000;
/// Initial distance to this log index while the members receive writes.
const AHEAD_MIN: u64 = 16;

/// Compares this member with the leader, and stores the first difference.
pub struct ReplicaCheck {
    node: Arc<NodeState>,
    forwarder: Arc<Forwarder>,
    hasher: Hasher,
    inconsistency: ArcSwap<String>,
}

impl ReplicaCheck {
    /// Creates the check for `node`.
    pub fn new(node: Arc<NodeState>, forwarder: Arc<Forwarder>, hasher: Hasher) -> Self {
        Self {
            node,
            forwarder,
            hasher,
            inconsistency: ArcSwap::default(),
        }
    }

    /// Returns a description of the difference; empty if none was found.
    pub fn inconsistency(&self) -> String {
        String::clone(&self.inconsistency.load())
    }

    fn set_inconsistency(&self, text: String) {
        self.inconsistency.store(Arc::new(text));
    }

    /// Compares one range after another until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut range = HashRequest {
            wait_ms: WAIT_MS,
            keys_only: true,
            limit_keys: RANGE_KEYS,
            history_start: 1,
            ..HashRequest::default()
        };
        let (mut ahead, mut is_clean) = (0, true);
        loop {
            sleep(INTERVAL).await;
            if !self.node.is_ready() {
                continue;
            }
            range.applied_index = self.node.raft.metrics().committed + ahead;
            let (ours, theirs) = match self.both(&range).await {
                Ok(Some(both)) => both,
                // This member is the leader: the others compare themselves with it.
                Ok(None) => {
                    self.set_inconsistency(String::new());
                    (range.start, is_clean) = (Bytes::new(), true);
                    continue;
                }
                Err(status) => {
                    ahead = match ApiError::from_status(&status).reason {
                        // One of the members has already passed the index.
                        Some(Reason::InvalidState) => AHEAD_MIN.max(ahead * 4),
                        _ => ahead / 4,
                    };
                    continue;
                }
            };
            if ours.hash != theirs.hash {
                is_clean = false;
                self.differs(&range, &ours, &theirs);
            } else {
                // After a difference, the same changes are compared again, so that it stays reported until they are compacted.
                range.history_start = ours.history_next.max(1);
            }
            if ours.keys.max(theirs.keys) == RANGE_KEYS {
                let last = ours.last_key.max(theirs.last_key);
                range.start = Bytes::from([&last[..], &[0]].concat());
            } else {
                if is_clean {
                    self.set_inconsistency(String::new());
                }
                (range.start, is_clean) = (Bytes::new(), true);
            }
        }
    }

    /// Returns the hashes of this member and of the leader; `None` if this member is the leader.
    async fn both(&self, range: &HashRequest) -> Result<Option<(HashResponse, HashResponse)>, Status> {
        let call = CallContext::of(&Request::new(())).with_path("/nezha.v1.MaintenanceService/Hash");
        let Route::Forward(leader) = self.forwarder.route(Access::LeaderRead, &call)? else {
            return Ok(None);
        };
        let (ours, theirs) = tokio::join!(
            self.hasher.hash(range.clone(), &call),
            self.forwarder
                .forward(&leader, Access::LeaderRead, range.clone(), &call)
        );
        Ok(Some((ours?, theirs?.0)))
    }

    fn differs(&self, range: &HashRequest, ours: &HashResponse, theirs: &HashResponse) {
        let from = range.start.escape_ascii();
        let text = format!(
            "current or past keys differ from leader {}: {} keys starting at '{from}', {} at the leader, log index {}; run `kvctl check replicas`",
            theirs.name, ours.keys, theirs.keys, ours.applied_index
        );
        tracing::error!("{text}");
        self.set_inconsistency(text);
    }
}
