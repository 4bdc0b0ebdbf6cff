//! Receives the leader's append requests, and passes them to Raft once the disk has space for their entries.

use std::pin::Pin;
use std::sync::Arc;

use futures::future::OptionFuture;
use futures::{Stream, StreamExt, stream};
use nezha_api::peer;
use nezha_vlog::{Log, LogId};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use parking_lot::Mutex;
use tonic::{Status, Streaming};

use super::identity::PeerIdentity;
use super::server::{Running, fatal, malformed};
use crate::log::conflict;
use crate::types::append::Append;
use crate::types::codec::{log_id_to_peer, log_id_to_vlog, vote_to_peer};
use crate::types::{NodeId, TypeConfig};

pub(super) type Responses = Pin<Box<dyn Stream<Item = Result<peer::AppendResponse, Status>> + Send>>;

/// Serves one append stream of the leader `from`.
pub(super) fn serve(
    running: Running,
    identity: &Arc<PeerIdentity>,
    from: NodeId,
    messages: Streaming<peer::AppendRequest>,
) -> Responses {
    let raft = running.raft.clone();
    let budget = running.store.disk_usage().disk_budget().clone();
    let log = running.store.log().clone();
    // Each response follows the sync of the oldest pending request.
    let (pending, finished) = std::sync::mpsc::channel();
    let broken = Arc::new(Mutex::new(None));
    let reported = broken.clone();
    let requests = messages
        .enumerate()
        // While the disk is full, entries stay in the connection, and flow control stops the sender.
        .then(move |(number, message)| {
            let bytes = message.as_ref().map_or(0, prost::Message::encoded_len) as u64;
            let mut append = message.and_then(|message| Append::decode(message).map_err(malformed));
            // Later requests follow entries that may not have reached the log yet.
            if number == 0 {
                append = append.map(|append| without_rejected_entries(&log, append));
            }
            let admitted = match &append {
                Ok(append) if !append.request.entries.is_empty() => {
                    Some(budget.clone().admit_append(bytes, append.has_puts()))
                }
                _ => None,
            };
            let pending = pending.clone();
            async move {
                let _ = pending.send(OptionFuture::from(admitted).await);
                append
            }
        })
        .map(move |append| accept_append(&running, append?))
        .scan(identity.open_append_stream(), move |_, item| {
            let item = item.inspect_err(|status| {
                tracing::warn!(from, %status, "append stream from the leader failed");
                *broken.lock() = Some(status.clone());
            });
            futures::future::ready(item.ok())
        });
    let responses = raft
        .stream_append(requests)
        .inspect(move |_| drop(finished.try_recv()))
        .map(|result| result.map(append_response).map_err(fatal));
    // The sender gets the error after the responses to the earlier requests.
    let tail =
        stream::once(async move { reported.lock().take().map(Err) }).filter_map(futures::future::ready);
    Box::pin(responses.chain(tail))
}

/// Drops the entries of a request that does not continue this member's log, because Raft will reject them
/// anyway. If they waited for disk space, a new leader would never learn that a full member needs a snapshot.
fn without_rejected_entries(log: &Log, mut append: Append) -> Append {
    let is_missing = |previous: LogId| {
        log.purged().is_none_or(|purged| purged.index < previous.index)
            && log.log_ids(previous.index..previous.index + 1) != [previous]
    };
    let previous = append.request.prev_log_id.as_ref().map(log_id_to_vlog);
    if previous.is_some_and(is_missing) {
        append.request.entries.clear();
    }
    append
}

/// Records what an append says about the leader. Errors: it contradicts a committed entry of this member, or
/// it has entries for a discarded store (I19).
pub(super) fn accept_append(
    running: &Running,
    append: Append,
) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
    let request = append.request;
    if !request.entries.is_empty() {
        if running.store.reader().is_discarded() {
            let text = "this member has discarded its store, and needs a snapshot";
            return Err(Status::unavailable(text));
        }
        running.probe.local.incoming_snapshot.forget_refusal();
    }
    running.purge_relay.set_leader_point(append.purge_limit);
    running.contact.record_append(request.vote, append.lacks_quorum);
    running.probe.local.health_monitor.record_append(&request);
    conflict::check(running.store.reader(), &request).map_err(Status::failed_precondition)?;
    Ok(request)
}

pub(super) fn append_response(result: AppendResult<TypeConfig>) -> peer::AppendResponse {
    use peer::append_response::Result as Response;
    let mut conflict_hint = Vec::new();
    let result = match result {
        Ok(log_id) => Response::Matched(peer::Matched {
            log_id: log_id.as_ref().map(log_id_to_peer),
        }),
        Err(AppendError::Conflict { log_id, hint }) => {
            conflict_hint.extend(hint.iter().flat_map(|hint| &hint.log_ids).map(log_id_to_peer));
            Response::Conflict(log_id_to_peer(&log_id))
        }
        Err(AppendError::HigherVote(vote)) => Response::HigherVote(vote_to_peer(&vote)),
    };
    peer::AppendResponse {
        result: Some(result),
        conflict_hint,
    }
}
