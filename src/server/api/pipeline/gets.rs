//! Serves a pipeline's gets. Concurrent gets share a read index.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use nezha_api::errors::CallError;
use nezha_api::v1::{GetRequest, pipeline_response};
use nezha_connection::memory::Admitted;
use nezha_support::panics::spawn_isolated;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use super::responses::{OperationSlot, QueuedResponse, ResponseSender};
use crate::api::kv::KvHandler;
use crate::gate::call_context::CallContext;

/// Maximum number of gets that share a read index.
const BATCH_GETS_MAX: usize = 256;
/// A batch waits at most this long for the connection to take earlier values. Behind a slow client, a get
/// would otherwise reach its deadline before it goes to the disk.
const BACKLOG_WAIT_MAX: Duration = Duration::from_millis(50);
/// Zero, because a stream has so many operations in flight that even small values add up.
const UNCOUNTED_BYTES_MAX: u64 = 0;

/// A validated get.
pub struct Get {
    pub request: GetRequest,
    pub call: CallContext,
    pub slot: OperationSlot,
}

/// Queues the gets of one pipeline. Stale gets have their own queue, so that they never wait for a read
/// index.
pub struct Gets {
    linearizable: mpsc::UnboundedSender<Get>,
    stale: mpsc::UnboundedSender<Get>,
}

impl Gets {
    /// Starts the tasks that serve the queues. They end when the result is dropped.
    pub fn spawn(kv: &Arc<KvHandler>, responses: &ResponseSender) -> Self {
        let [linearizable, stale] = [false, true].map(|is_stale| {
            let (sender, queue) = mpsc::unbounded_channel();
            spawn_isolated(serve(kv.clone(), responses.clone(), queue, is_stale));
            sender
        });
        Self { linearizable, stale }
    }

    /// Queues a get. Does not block; the slots of operations limit the length of the queues.
    pub fn send(&self, get: Get, is_stale: bool) {
        let queue = if is_stale { &self.stale } else { &self.linearizable };
        // The receiver is dropped only after this sender.
        let _ = queue.send(get);
    }
}

/// Serves the gets in `queue` in batches, until its sender is dropped.
async fn serve(
    kv: Arc<KvHandler>,
    responses: ResponseSender,
    mut queue: mpsc::UnboundedReceiver<Get>,
    is_stale: bool,
) {
    let mut gets = Vec::new();
    while queue.recv_many(&mut gets, BATCH_GETS_MAX).await > 0 {
        let kv = kv.clone();
        let responses = responses.clone();
        let gets = std::mem::take(&mut gets);
        let latest = gets.iter().max_by_key(|get| get.call.deadline);
        let call = latest.expect("a batch is not empty").call.clone();
        if is_stale {
            // The waits of several batches for a revision must not add up.
            spawn_isolated(async move {
                read(&kv, &responses, gets, kv.readiness.read_point(true, &call).await).await
            });
        } else {
            let read_point = kv.readiness.read_point(false, &call).await;
            // In a separate task, so that the next batch can already request its read index.
            spawn_isolated(async move { read(&kv, &responses, gets, read_point).await });
        }
    }
}

/// Reads values that are in memory directly, and others in separate tasks.
async fn read(
    kv: &Arc<KvHandler>,
    responses: &ResponseSender,
    gets: Vec<Get>,
    read_point: Result<u64, CallError>,
) {
    if let Err(error) = read_point {
        let fail = |get: Get| responses.send(QueuedResponse::new(get.slot, Err(error.clone())));
        return gets.into_iter().for_each(fail);
    }
    let confirmed = Instant::now();
    for get in gets {
        if !responses.has_room() {
            // Even after the wait has expired, because Raft needs the thread too.
            tokio::task::yield_now().await;
            let _ = timeout_at(confirmed + BACKLOG_WAIT_MAX, responses.wait_for_room()).await;
        }
        if responses.is_closed() {
            return;
        }
        let account = get.call.account.clone();
        let mut response = Box::pin(respond(kv.clone(), get, confirmed));
        match (&mut response).now_or_never() {
            Some(response) => responses.send(response),
            None => responses.spawn(&account, response),
        }
    }
}

async fn respond(kv: Arc<KvHandler>, get: Get, confirmed: Instant) -> QueuedResponse {
    let read = kv.read_key(&get.request, UNCOUNTED_BYTES_MAX, &get.call).await;
    kv.responder.log_slow_read(get.call.arrived, confirmed);
    let reply = read.map(|read| {
        let revision = read.revision;
        let Admitted(response, permit) = read.into_response();
        Admitted((revision, pipeline_response::Result::Get(response)), permit)
    });
    QueuedResponse::new(get.slot, reply)
}
