//! A pipeline's response stream: a queue that many tasks fill.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};

use futures::future::BoxFuture;
use nezha_api::errors::{self, CallError};
use nezha_api::v1::{OperationError, PipelineResponse, ResponseHeader, pipeline_response};
use nezha_connection::memory::{Account, Admitted, Permit, Purpose, Reply};
use nezha_support::panics::spawn_isolated;
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::{Code, Status};

use crate::gate::auth::Authorization;
use crate::metrics::calls::CallMetrics;
use crate::node_state::Responder;

/// Maximum value size on a pipeline: larger values would delay the operations after them.
pub const VALUE_BYTES_MAX: u64 = 1 << 20;
/// Gets pause while this many bytes of values are queued. A value is then sent while it is still in the
/// processor cache, and so is the buffer that the next one reuses.
const QUEUED_BYTES_MAX: u64 = 256 << 10;
/// Memory of a waiting task without its future, in bytes.
const TASK_BYTES: u64 = 2 << 10;

/// Slot of an operation in flight, and its call.
pub struct OperationSlot {
    /// Id of the operation on its stream.
    pub id: u64,
    /// Ends when the response is queued.
    pub call: CallMetrics,
    /// `None` if the operation passes the gate like a unary call.
    pub authorization: Option<Authorization>,
    /// Held until the connection has taken the response.
    pub permit: OwnedSemaphorePermit,
}

/// Response to one operation.
pub struct QueuedResponse {
    id: u64,
    revision: u64,
    response: pipeline_response::Result,
    /// Permit for the bytes of the value.
    permit: Option<Permit>,
    _slot: OwnedSemaphorePermit,
}

impl QueuedResponse {
    /// Creates the response to an operation from its revision and result, or from its error.
    pub fn new(slot: OperationSlot, reply: Reply<(u64, pipeline_response::Result)>) -> Self {
        let reply = match slot.authorization {
            Some(mut authorization) => authorization.finish(reply),
            None => reply,
        };
        let reply = reply.and_then(|reply| match &reply.0 {
            (_, pipeline_response::Result::Get(get)) if get.value.len() as u64 > VALUE_BYTES_MAX => {
                Err(errors::plain(Code::OutOfRange, format!(
                    "value too large for a pipeline: {} bytes, limit {VALUE_BYTES_MAX}; use KvService.Get",
                    get.value.len()
                )))
            }
            _ => Ok(reply),
        });
        slot.call
            .finish(reply.as_ref().map_or_else(|error| error.code, |_| Code::Ok));
        let Admitted((revision, response), permit) = reply.unwrap_or_else(|error| {
            let status = Status::from(error);
            let error = OperationError {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: status.details().to_vec().into(),
            };
            Admitted((0, pipeline_response::Result::Error(error)), None)
        });
        Self {
            id: slot.id,
            revision,
            response,
            permit,
            _slot: slot.permit,
        }
    }

    /// Returns the size of its value.
    fn value_bytes(&self) -> u64 {
        self.permit.as_ref().map_or(0, Permit::bytes)
    }
}

type Queued = Result<QueuedResponse, Status>;

/// The values that the connection has not taken yet.
#[derive(Default)]
struct Backlog {
    bytes: AtomicU64,
    has_room: Notify,
}

/// Sender of the response stream, which ends when the last clone is dropped.
#[derive(Clone)]
pub struct ResponseSender {
    queue: mpsc::UnboundedSender<Queued>,
    backlog: Arc<Backlog>,
}

impl ResponseSender {
    /// Queues a response. Does not block; the slots of operations limit the length of the queue.
    pub fn send(&self, response: QueuedResponse) {
        self.backlog
            .bytes
            .fetch_add(response.value_bytes(), Ordering::SeqCst);
        // The client may have disconnected.
        let _ = self.queue.send(Ok(response));
    }

    /// Whether another value should be read.
    pub fn has_room(&self) -> bool {
        self.backlog.bytes.load(Ordering::SeqCst) < QUEUED_BYTES_MAX
    }

    /// Waits until the queue [has room](ResponseSender::has_room).
    pub async fn wait_for_room(&self) {
        loop {
            let notified = self.backlog.has_room.notified();
            if self.has_room() {
                return;
            }
            notified.await;
        }
    }

    /// Runs an operation that must wait in a task, and queues its response. The task counts for `account`,
    /// and ends if the client disconnects. Without the box, it would have space for two copies of `response`.
    pub fn spawn(&self, account: &Account, response: BoxFuture<'static, QueuedResponse>) {
        let permit = account.charge(Purpose::Request, TASK_BYTES + size_of_val(&*response) as u64);
        let this = self.clone();
        spawn_isolated(async move {
            let _permit = permit;
            tokio::select! {
                biased;
                () = this.closed() => {}
                response = response => this.send(response),
            }
        });
    }

    /// Waits until the client has disconnected.
    pub async fn closed(&self) {
        self.queue.closed().await;
    }

    /// Whether the client has disconnected.
    pub fn is_closed(&self) -> bool {
        self.queue.is_closed()
    }

    /// Ends the stream with an error after the queued responses.
    pub fn end(&self, error: CallError) {
        let _ = self.queue.send(Err(error.into()));
    }
}

/// Creates the sender and the stream. `buffers` counts the memory that the stream keeps.
pub fn channel(responder: Arc<Responder>, buffers: Permit) -> (ResponseSender, ResponseStream) {
    let (sender, queue) = mpsc::unbounded_channel();
    let backlog = Arc::<Backlog>::default();
    let stream = ResponseStream {
        responder,
        queue,
        backlog: backlog.clone(),
        header: None,
        buffers,
    };
    (
        ResponseSender {
            queue: sender,
            backlog,
        },
        stream,
    )
}

/// Yields the queued responses. A response has a header only if it is the first one, or if the term or the
/// leader has changed.
pub struct ResponseStream {
    responder: Arc<Responder>,
    queue: mpsc::UnboundedReceiver<Queued>,
    backlog: Arc<Backlog>,
    /// The last sent header.
    header: Option<ResponseHeader>,
    /// Counts the value that the encoder holds, with the size of the largest one.
    buffers: Permit,
}

impl ResponseStream {
    /// Returns the header if it has changed since the last response.
    fn changed_header(&mut self, revision: u64) -> Option<ResponseHeader> {
        let leader_info = self.responder.leader_info();
        let known = self.header.as_ref().is_some_and(|header| {
            let leader = leader_info.leader.as_ref();
            header.term == leader_info.term && header.leader_id == leader.map_or(0, |leader| leader.id)
        });
        if known {
            return None;
        }
        let header = self.responder.header(revision);
        self.header = Some(header.clone());
        Some(header)
    }
}

impl Stream for ResponseStream {
    type Item = Result<PipelineResponse, Status>;

    fn poll_next(
        self: Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> Poll<Option<Result<PipelineResponse, Status>>> {
        let this = self.get_mut();
        let Some(next) = ready!(this.queue.poll_recv(cx)) else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(next.map(|response| {
            let header = this.changed_header(response.revision);
            let bytes = response.value_bytes();
            this.buffers.cover(bytes);
            let queued = this.backlog.bytes.fetch_sub(bytes, Ordering::SeqCst);
            if queued >= QUEUED_BYTES_MAX && queued - bytes < QUEUED_BYTES_MAX {
                this.backlog.has_room.notify_waiters();
            }
            PipelineResponse {
                id: response.id,
                header,
                revision: response.revision,
                result: Some(response.response),
            }
        })))
    }
}
