//! Serves the watch streams of both APIs on this member. `src/server/watch/` provides their events.

mod context;
mod stream;

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::WatchRequest;
use tonic::Streaming;
use tonic::body::Body;

use super::etcd;
use crate::gate::call_context::CallContext;
use crate::gate::methods::WATCH;
use crate::memory::response_writer::ResponseWriter;
use crate::memory::{Permit, Purpose};
use crate::platform::isolate;
use crate::watch::Watcher;
use stream::WatchStream;

pub use context::{EventMemory, WatchHandler};
pub use stream::read_error;

/// Memory of a watcher with the task of its call, in bytes.
const WATCHER_BYTES: u64 = 4 << 10;

impl WatchHandler {
    /// Starts a watch stream, and returns the body of its response.
    ///
    /// Errors: those of the gate, and OVERLOADED.
    pub async fn watch(
        self: Arc<Self>,
        requests: Streaming<WatchRequest>,
        mut call: CallContext,
    ) -> Result<Body, CallError> {
        self.gate
            .admit(WATCH.with(&WatchRequest::default()), &mut call)
            .await?;
        let (watcher, permit) = self.open(&call, 0).await?;
        let (mut writer, body) = ResponseWriter::new(call.account.clone());
        tokio::spawn(isolate(async move {
            let closed = writer.closed();
            let stream = WatchStream::new(&self, &call, watcher, &mut writer);
            // Polled only after it has woken this task, and not for each event.
            let mut interrupted = FuturesUnordered::from_iter([self.interrupted(&call)]);
            let error = tokio::select! {
                biased;
                Some(error) = interrupted.next() => error,
                error = closed => error,
                Err(error) = stream.run(requests) => error,
            };
            // After a reset, clients watch again from their last revision.
            writer.finish(etcd::stream_status(&call, error)).await;
            drop(permit);
        }));
        Ok(body)
    }

    /// Creates the watcher of a call that waits for changes. The call keeps the permit until it ends. The
    /// permit includes `extra_bytes`.
    ///
    /// Errors: OVERLOADED.
    pub async fn open(&self, call: &CallContext, extra_bytes: usize) -> Result<(Watcher, Permit), CallError> {
        let permit = call
            .account
            .acquire(
                Purpose::LongLived,
                WATCHER_BYTES + extra_bytes as u64,
                call.deadline,
            )
            .await?;
        let group = call.account.id.number;
        Ok((Watcher::new(self.watch_hub.clone(), group).await, permit))
    }

    /// Waits until a call must end, and returns its error: as [`Readiness::interrupted`], or this member is
    /// in the minority.
    pub async fn interrupted(&self, call: &CallContext) -> CallError {
        tokio::select! {
            biased;
            error = self.readiness.interrupted(call.requires_leader) => error,
            () = self.store.wait_minority() => errors::in_minority(&self.responder.name),
        }
    }
}
