//! Hashes key ranges to compare replicas. Each hash reads one SuperVersion on a blocking thread. Memory: the
//! largest value.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{Agreement, HashRequest, HashResponse, ScanRequest};
use nezha_store::{HashError, HashOptions, Store};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::scan_range;
use crate::gate::refusal::refusal_error;
use crate::node_state::NodeState;

/// Hashes key ranges of this node.
#[derive(Clone)]
pub struct Hasher {
    store: Arc<Store>,
    node: Arc<NodeState>,
}

impl Hasher {
    /// Creates the hasher of `node`.
    pub fn new(node: Arc<NodeState>, store: Arc<Store>) -> Self {
        Self { store, node }
    }

    /// Hashes a key range of this node.
    ///
    /// Stops at the deadline or when the client disconnects, because the SuperVersion keeps obsolete files.
    /// Errors: OVERLOADED without memory for its thread; INVALID_STATE if the requested log index has
    /// passed; TIMED_OUT if it is not reached, or the range not read, in time; DATA_CORRUPT; STOPPING.
    pub async fn hash(&self, request: HashRequest, call: &CallContext) -> Result<HashResponse, CallError> {
        let node = &self.node;
        let asked = request.applied_index;
        let hash_options = hash_options(request, call)?;
        if asked == 0 {
            node.wait_known_revision(call.deadline).await?;
        }
        let slot = tokio::time::timeout_at(call.deadline, call.account.hashes.clone().acquire_owned()).await;
        let slot =
            slot.map_err(|_| errors::timed_out(&node.name, "the earlier hashes of this connection"))?;
        let thread = call.account.acquire_thread(call.deadline).await?;
        let (sender, hashed) = oneshot::channel();
        let (store, deadline) = (self.store.clone(), call.deadline);
        self.store.executor().spawn_detached(move || {
            let _permits = (slot, thread);
            let result = store.hash(&hash_options, &mut || {
                !sender.is_closed() && Instant::now() < deadline
            });
            // The client may have disconnected.
            let _ = sender.send(result);
        });
        let result = hashed
            .await
            .map_err(|_| errors::internal(&node.name, "the thread of the hash failed", false))?;
        let hashed = result.map_err(|error| match error {
            HashError::AlreadyApplied { applied } => {
                let what =
                    format!("log index {asked} has passed, {applied} is applied; request a future index");
                errors::invalid_state(&node.name, &what, None)
            }
            HashError::NotApplied { applied } => {
                errors::timed_out(&node.name, &format!("log index {asked}; {applied} is applied"))
            }
            HashError::Refused(refusal) => refusal_error(refusal),
            HashError::Canceled => errors::timed_out(&node.name, "the rest of the range"),
            HashError::Store(error) => node.local_store_error(&error),
        })?;
        let agreement = match self.store.marks().difference() {
            Some(found) if found.is_minority => Agreement::Minority,
            Some(_) => Agreement::Disputed,
            None => Agreement::Unspecified,
        };
        Ok(HashResponse {
            agreement: agreement.into(),
            header: Some(node.header(hashed.revision)),
            name: node.name.clone(),
            applied_index: hashed.applied_index,
            hash: hashed.digest.to_vec().into(),
            keys: hashed.keys,
            bytes: hashed.bytes,
            last_key: hashed.last_key,
            history_next: hashed.history_next,
            system_next: hashed.system_next,
            compacted_revision: hashed.compacted,
        })
    }
}

fn hash_options(request: HashRequest, call: &CallContext) -> Result<HashOptions, CallError> {
    let deadline = call.deadline.into_std();
    let wait_until = match request.wait_ms {
        0 => deadline,
        wait_ms => std::time::Instant::now()
            .checked_add(Duration::from_millis(wait_ms))
            .map_or(deadline, |until| until.min(deadline)),
    };
    Ok(HashOptions {
        applied_index: request.applied_index,
        wait_until,
        keys_only: request.keys_only,
        keys_max: request.limit_keys,
        revision: request.revision,
        history_start: request.history_start,
        system_start: request.system_start,
        range: scan_range(&ScanRequest {
            prefix: request.prefix,
            start: request.start,
            end: request.end,
            ..ScanRequest::default()
        })?,
    })
}
