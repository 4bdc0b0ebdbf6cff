//! Gets of a pipeline. Concurrent gets share a read index.

use std::sync::Arc;

use nezha_api::v1::{GetRequest, pipeline_response};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use super::responses::{OperationSlot, QueuedResponse, ResponseSender};
use crate::server::admission::Admitted;
use crate::server::call_context::CallContext;
use crate::server::kv::{KeyRead, KvHandler, TryRead};

/// Maximum number of gets that share a read index.
const ROUND_MAX: usize = 256;
/// Values of all sizes are counted, because a stream has many operations in flight.
const UNCOUNTED_BYTES_MAX: u64 = 0;

/// A validated get.
pub struct Get {
    pub request: GetRequest,
    /// Stale read, which needs no read index.
    pub stale: bool,
    pub call: CallContext,
    pub slot: OperationSlot,
}

/// Serves the gets in `queue` in batches, until its sender is dropped.
pub async fn serve(kv: Arc<KvHandler>, responses: ResponseSender, mut queue: mpsc::UnboundedReceiver<Get>) {
    let mut round = Vec::new();
    while queue.recv_many(&mut round, ROUND_MAX).await > 0 {
        let (stale, fresh): (Vec<Get>, Vec<Get>) = round.drain(..).partition(|get| get.stale);
        for (gets, stale) in [(stale, true), (fresh, false)] {
            let Some(until) = gets.iter().map(|get| get.call.deadline).max() else {
                continue;
            };
            match kv.node.read_point(stale, until).await {
                // In a separate task, so that the next batch can already request its read index.
                Ok(revision) => drop(tokio::spawn(read(kv.clone(), responses.clone(), gets, revision))),
                Err(status) => {
                    for get in gets {
                        responses.send(get_response(get.slot, Err(status.clone())));
                    }
                }
            }
        }
    }
}

/// Reads values that are in memory directly, and others in separate tasks.
async fn read(kv: Arc<KvHandler>, responses: ResponseSender, gets: Vec<Get>, revision: u64) {
    let confirmed = Instant::now();
    let super_version = kv.node.store.super_version();
    for get in gets {
        match kv.try_read(&super_version, &get.request, revision, UNCOUNTED_BYTES_MAX) {
            Ok(TryRead::Done(admitted)) => {
                kv.node.log_slow_read(get.call.arrived, confirmed);
                responses.send(get_response(get.slot, Ok(admitted)));
            }
            Err(status) => responses.send(get_response(get.slot, Err(status))),
            Ok(TryRead::Blocked(entry)) => {
                let found = entry.map(|entry| (super_version.clone(), entry));
                let (kv, responses) = (kv.clone(), responses.clone());
                tokio::spawn(async move {
                    let read = kv.read_blocked(found, get.request, revision, UNCOUNTED_BYTES_MAX, &get.call);
                    let read = read.await;
                    kv.node.log_slow_read(get.call.arrived, confirmed);
                    responses.send(get_response(get.slot, read));
                });
            }
        }
    }
}

fn get_response(slot: OperationSlot, read: Result<KeyRead, Status>) -> QueuedResponse {
    let reply = read.map(|read| {
        let response = pipeline_response::Result::Get(read.response);
        Admitted((read.revision, response), read.permit)
    });
    QueuedResponse::new(slot, reply)
}
