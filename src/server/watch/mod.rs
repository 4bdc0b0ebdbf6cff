//! Serves the watch streams of both APIs on this member. `src/watch/` provides their events.

mod slow_responses;
mod stream;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::errors::{self, ApiError, Reason};
use nezha_api::etcd::{RangeRequest, WatchRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep_until};
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::call_context::CallContext;
use super::etcd;
use super::internal_client::InternalClient;
use super::node_state::NodeState;
use super::response_writer::ResponseWriter;
use super::watch_connection::WatchConnection;
use crate::config::Config;
use crate::watch::Watcher;
use stream::{StreamContext, WatchStream};

pub use stream::read_error;

/// Maximum number of watch streams, waiting locks and observed elections on this member.
const STREAMS_MAX: usize = 65_536;
/// Minimum number of election timeouts without a leader after which streams that require one end, as in etcd.
const LEADERLESS_TIMEOUTS: u32 = 3;
/// Retry delay for clients above the limit of streams.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Serves watches.
pub struct WatchHandler {
    node: Arc<NodeState>,
    client: InternalClient,
    streams: Arc<Semaphore>,
    context: StreamContext,
    /// Whether this member has lost its leader. It is checked only while a call subscribes to it.
    is_leaderless: watch::Sender<bool>,
}

impl WatchHandler {
    /// Creates the handler, and starts the task that checks for a leader.
    pub fn spawn(config: &Config, node: Arc<NodeState>, client: InternalClient) -> Arc<Self> {
        let handler = Arc::new(Self {
            context: StreamContext::new(config, node.clone()),
            node,
            client,
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            is_leaderless: watch::Sender::new(false),
        });
        tokio::spawn(handler.clone().check_leader(config.election_timeout));
        handler
    }

    /// Starts a watch stream, and returns the body of its response.
    ///
    /// Errors: as [`WatchHandler::open`].
    pub async fn watch(
        self: Arc<Self>,
        requests: Streaming<WatchRequest>,
        call: CallContext,
    ) -> Result<Body, Status> {
        let (watcher, slot) = self.open(&call).await?;
        let (mut writer, body) = ResponseWriter::new();
        tokio::spawn(async move {
            let stream = WatchStream::new(&self.context, watcher, &mut writer);
            // Polled only after it has woken this task, and not for each event.
            let mut interrupted = FuturesUnordered::from_iter([self.interrupted(&call)]);
            let status = tokio::select! {
                biased;
                Some(status) = interrupted.next() => status,
                Err(status) = stream.run(requests) => status,
            };
            if writer.has_partial_message() {
                // Clients then watch again from their last revision.
                writer.reset(status).await;
            } else {
                writer
                    .finish(if call.is_etcd {
                        etcd::convert(status)
                    } else {
                        status
                    })
                    .await;
            }
            drop(slot);
        });
        Ok(body)
    }

    /// Admits a call that waits for changes. The call keeps the returned slot until it ends.
    ///
    /// Errors: STOPPING; NOT_READY; OVERLOADED; NO_LEADER if the call requires a leader.
    pub(super) async fn open(&self, call: &CallContext) -> Result<(Watcher, OwnedSemaphorePermit), Status> {
        let node = &self.node;
        // Go's client retries after this error, but not after NO_LEADER.
        node.check_local_read()?;
        node.check_not_minority()?;
        if call.requires_leader && (*self.is_leaderless.borrow() || node.leader_info().leader.is_none()) {
            return Err(self.no_leader());
        }
        let Ok(slot) = self.streams.clone().try_acquire_owned() else {
            let what = format!("{STREAMS_MAX} watch streams are open");
            return Err(errors::overloaded(&node.name, &what, RETRY_AFTER));
        };
        let group = call.watch_connection.as_ref().map_or(0, WatchConnection::number);
        Ok((Watcher::new(node.raft.watch_hub().clone(), group).await, slot))
    }

    /// Waits until a call must end, and returns its error: this member is stopping, is in the minority, or has lost the leader that the call requires.
    pub(super) async fn interrupted(&self, call: &CallContext) -> Status {
        let leaderless = async { drop(self.is_leaderless.subscribe().wait_for(|is_lost| *is_lost).await) };
        tokio::select! {
            biased;
            () = self.node.wait_stopping() => errors::stopping(&self.node.name),
            () = self.node.store.wait_minority() => errors::in_minority(&self.node.name),
            () = leaderless, if call.requires_leader => self.no_leader(),
        }
    }

    fn no_leader(&self) -> Status {
        errors::not_leader(&self.node.name, self.node.leader_info().term, None)
    }

    /// Updates `is_leaderless` once per election timeout. The state of Raft is not sufficient: a member that is
    /// cut off keeps its leader, and a leader without a majority keeps its role.
    async fn check_leader(self: Arc<Self>, election_timeout: Duration) {
        let mut failures = 0;
        loop {
            let next = Instant::now() + election_timeout;
            let is_needed = self.is_leaderless.receiver_count() > 0 || *self.is_leaderless.borrow();
            let has_failed = is_needed && !self.reaches_leader(election_timeout).await;
            failures = if has_failed { failures + 1 } else { 0 };
            let is_leaderless = failures > LEADERLESS_TIMEOUTS;
            if is_leaderless != *self.is_leaderless.borrow() {
                tracing::info!(has_leader = !is_leaderless, "contact with the leader changed");
                self.is_leaderless.send_replace(is_leaderless);
            }
            sleep_until(next).await;
        }
    }

    /// Whether the leader responds, and has a majority. A linearizable read may also time out because apply is slow; this does not count.
    async fn reaches_leader(&self, timeout: Duration) -> bool {
        let read = async |serializable| {
            let request = RangeRequest {
                serializable,
                ..any_read()
            };
            let call = CallContext::internal("/nezha.v1.TxnService/Range", timeout);
            ApiError::from_status(&self.client.range(request, call).await.err()?).reason
        };
        let (response, majority) = tokio::join!(read(true), read(false));
        let lacks_leader = |reason| matches!(reason, Some(Reason::NotLeader | Reason::NoLeader));
        !lacks_leader(response) && response != Some(Reason::TimedOut) && !lacks_leader(majority)
    }
}

/// Returns a cheap read.
fn any_read() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(&[0]),
        count_only: true,
        ..RangeRequest::default()
    }
}
