//! Serves the watch streams of both APIs on this member. `src/watch/` provides their events.

mod slow_responses;
mod stream;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::errors;
use nezha_api::etcd::WatchRequest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::body::Body;
use tonic::{Status, Streaming};

use super::etcd;
use crate::config::Config;
use crate::node_state::NodeState;
use crate::raft::RaftHandle;
use crate::server::gate::Gate;
use crate::server::gate::call_context::CallContext;
use crate::server::gate::methods::WATCH;
use crate::server::gate::watch_connection::WatchConnection;
use crate::server::memory::response_writer::ResponseWriter;
use crate::watch::Watcher;
use nezha_store::Store;
use stream::{StreamContext, WatchStream};

pub use stream::read_error;

/// Maximum number of watch streams, waiting locks and observed elections on this member.
const STREAMS_MAX: usize = 65_536;
/// Retry delay for clients above the limit of streams.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Serves watches.
pub struct WatchHandler {
    store: Arc<Store>,
    raft: RaftHandle,
    node: Arc<NodeState>,
    gate: Arc<Gate>,
    streams: Arc<Semaphore>,
    context: StreamContext,
}

impl WatchHandler {
    /// Creates the handler.
    pub fn new(
        config: &Config,
        node: Arc<NodeState>,
        gate: Arc<Gate>,
        store: Arc<Store>,
        raft: RaftHandle,
    ) -> Self {
        Self {
            context: StreamContext::new(config, node.clone()),
            node,
            gate,
            streams: Arc::new(Semaphore::new(STREAMS_MAX)),
            store,
            raft,
        }
    }

    /// Starts a watch stream, and returns the body of its response.
    ///
    /// Errors: those of the gate, and OVERLOADED.
    pub async fn watch(
        self: Arc<Self>,
        requests: Streaming<WatchRequest>,
        call: CallContext,
    ) -> Result<Body, Status> {
        self.gate.admit(&WATCH, &WatchRequest::default(), &call)?;
        let (watcher, slot) = self.open(&call).await?;
        let (mut writer, body) = ResponseWriter::new();
        tokio::spawn(async move {
            let stream = WatchStream::new(&self.context, watcher, &mut writer);
            let requests = requests.map(|request| {
                let request = request?;
                self.gate
                    .admit(&WATCH, &request, &call.operation(Duration::ZERO, None))?;
                Ok(request)
            });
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

    /// Creates the watcher of a call that waits for changes. The call keeps the returned slot until it ends.
    ///
    /// Errors: OVERLOADED.
    pub async fn open(&self, call: &CallContext) -> Result<(Watcher, OwnedSemaphorePermit), Status> {
        let node = &self.node;
        let Ok(slot) = self.streams.clone().try_acquire_owned() else {
            let what = format!("{STREAMS_MAX} watch streams are open");
            return Err(errors::overloaded(&node.name, &what, RETRY_AFTER));
        };
        let group = call.watch_connection.as_ref().map_or(0, WatchConnection::number);
        Ok((Watcher::new(self.raft.watch_hub().clone(), group).await, slot))
    }

    /// Waits until a call must end, and returns its error: as [`NodeState::interrupted`], or this member is
    /// in the minority.
    pub async fn interrupted(&self, call: &CallContext) -> Status {
        tokio::select! {
            biased;
            status = self.node.interrupted(call.requires_leader) => status,
            () = self.store.wait_minority() => errors::in_minority(&self.node.name),
        }
    }
}
