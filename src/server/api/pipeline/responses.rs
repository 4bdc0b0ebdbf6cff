//! Response stream of a pipeline: a queue that many tasks fill.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Poll, ready};

use nezha_api::v1::{OperationError, PipelineResponse, ResponseHeader, pipeline_response};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio_stream::Stream;
use tonic::{Code, Status};

use crate::metrics::calls::CallMetrics;
use crate::server::api::kv::KvHandler;
use crate::server::memory::admission::{Admitted, Permit, Reply};
use crate::server::memory::chunked_body::SentChunks;

/// Maximum value size on a pipeline: larger values would delay the operations after them.
pub const VALUE_BYTES_MAX: u64 = 1 << 20;

/// Slot of an operation in flight, and its call.
pub struct OperationSlot {
    /// Id of the operation on its stream.
    pub id: u64,
    /// Ends when the response is queued.
    pub call: CallMetrics,
    /// Held until the response was sent.
    pub permit: OwnedSemaphorePermit,
}

/// Response to one operation.
pub struct QueuedResponse {
    id: u64,
    revision: u64,
    response: pipeline_response::Result,
    /// Permit for the bytes of the value.
    permit: Option<Permit>,
    slot: OwnedSemaphorePermit,
}

impl QueuedResponse {
    /// Creates the response to an operation from its revision and result, or from its error.
    pub fn new(slot: OperationSlot, reply: Reply<(u64, pipeline_response::Result)>) -> Self {
        let reply = reply.and_then(|reply| match &reply.0 {
            (_, pipeline_response::Result::Get(get)) if get.value.len() as u64 > VALUE_BYTES_MAX => {
                Err(Status::out_of_range(format!(
                    "value too large for a pipeline: {} bytes, limit {VALUE_BYTES_MAX}; use KvService.Get",
                    get.value.len()
                )))
            }
            _ => Ok(reply),
        });
        slot.call
            .finish(reply.as_ref().map_or_else(Status::code, |_| Code::Ok));
        let Admitted((revision, response), permit) = reply.unwrap_or_else(|status| {
            let error = OperationError {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: status.details().to_vec().into(),
            };
            (0, pipeline_response::Result::Error(error)).into()
        });
        Self {
            id: slot.id,
            revision,
            response,
            permit,
            slot: slot.permit,
        }
    }
}

const QUEUE_EMPTY: u64 = u64::MAX;

type Queued = Result<QueuedResponse, Status>;

/// Sender of the response stream, which ends when the last clone is dropped.
#[derive(Clone)]
pub struct ResponseSender {
    queue: mpsc::UnboundedSender<Queued>,
    shared: Arc<ResponseQueue>,
}

/// The queue. It is shared, so that [`ResponseSender::abort`] can drop the responses of a client that does
/// not read them.
struct ResponseQueue {
    queue: Mutex<mpsc::UnboundedReceiver<Queued>>,
    /// Number of responses that were queued, and that the stream has taken.
    sent: AtomicU64,
    taken: AtomicU64,
    /// Parts of responses that the connection has taken.
    sent_chunks: SentChunks,
    /// Progress at the last check; [`QUEUE_EMPTY`] if the queue was empty.
    seen: AtomicU64,
    aborted: Mutex<Option<Status>>,
}

impl ResponseSender {
    /// Queues a response. Does not block; the slots of operations limit the length of the queue.
    pub fn send(&self, response: QueuedResponse) {
        self.shared.sent.fetch_add(1, Ordering::Relaxed);
        // The client may have disconnected.
        let _ = self.queue.send(Ok(response));
    }

    /// Ends the stream with an error after the queued responses.
    pub fn end(&self, status: Status) {
        let _ = self.queue.send(Err(status));
    }

    /// Returns the counter for the body of the stream.
    pub fn sent_chunks(&self) -> SentChunks {
        self.shared.sent_chunks.clone()
    }

    /// Whether the client reads its responses: it has taken a part of one since the last call, or the queue
    /// was empty then.
    pub fn is_client_reading(&self) -> bool {
        let taken = self.shared.taken.load(Ordering::Relaxed);
        let wait = self.shared.sent.load(Ordering::Relaxed) > taken;
        let progress = taken + self.shared.sent_chunks.get();
        let seen = if wait { progress } else { QUEUE_EMPTY };
        self.shared.seen.swap(seen, Ordering::Relaxed) != progress
    }

    /// Drops all queued and future responses, and ends the stream with an error. The transport does not poll
    /// the stream while its client does not read, so it would keep them.
    pub fn abort(&self, status: Status) {
        *self.shared.aborted.lock() = Some(status);
        self.shared.close();
    }
}

impl ResponseQueue {
    /// Drops all queued and future responses, with their slots and memory.
    fn close(&self) {
        let mut queue = self.queue.lock();
        queue.close();
        while queue.try_recv().is_ok() {}
    }

    fn poll(&self, cx: &mut std::task::Context<'_>) -> Poll<Option<Queued>> {
        let next = ready!(self.queue.lock().poll_recv(cx));
        if matches!(next, Some(Ok(_))) {
            self.taken.fetch_add(1, Ordering::Relaxed);
        }
        Poll::Ready(next.or_else(|| self.aborted.lock().take().map(Err)))
    }
}

fn queue() -> (ResponseSender, Arc<ResponseQueue>) {
    let (queue, responses) = mpsc::unbounded_channel();
    let shared = Arc::new(ResponseQueue {
        queue: Mutex::new(responses),
        sent: AtomicU64::new(0),
        taken: AtomicU64::new(0),
        sent_chunks: SentChunks::default(),
        seen: AtomicU64::new(QUEUE_EMPTY),
        aborted: Mutex::default(),
    });
    let responses = ResponseSender {
        queue,
        shared: shared.clone(),
    };
    (responses, shared)
}

/// Creates the sender and the stream.
pub fn channel(kv: Arc<KvHandler>) -> (ResponseSender, ResponseStream) {
    let (sender, shared) = queue();
    let stream = ResponseStream {
        kv,
        shared,
        header: None,
        sending: None,
        ended: false,
    };
    (sender, stream)
}

/// The response stream.
pub struct ResponseStream {
    kv: Arc<KvHandler>,
    shared: Arc<ResponseQueue>,
    /// The last sent header.
    header: Option<ResponseHeader>,
    /// Permit and slot of the last response; held until the connection polls for the next one.
    sending: Option<(Option<Permit>, OwnedSemaphorePermit)>,
    ended: bool,
}

/// The connection drops the stream when it is lost.
impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl ResponseStream {
    /// Returns the header if it has changed since the last response.
    fn changed_header(&mut self, revision: u64) -> Option<ResponseHeader> {
        let leader_info = self.kv.node.leader_info();
        let known = self.header.as_ref().is_some_and(|header| {
            let leader = leader_info.leader.as_ref();
            header.term == leader_info.term && header.leader_id == leader.map_or(0, |leader| leader.id)
        });
        if known {
            return None;
        }
        let header = self.kv.node.header(revision);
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
        if this.ended {
            return Poll::Ready(None);
        }
        this.sending = None;
        let Some(next) = ready!(this.shared.poll(cx)) else {
            return Poll::Ready(None);
        };
        Poll::Ready(Some(match next {
            Ok(response) => {
                let header = this.changed_header(response.revision);
                this.sending = Some((response.permit, response.slot));
                Ok(PipelineResponse {
                    id: response.id,
                    header,
                    revision: response.revision,
                    result: Some(response.response),
                })
            }
            Err(status) => {
                this.ended = true;
                Err(status)
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use nezha_api::v1::PutResponse;
    use tokio::sync::Semaphore;
    use tokio::time::Instant;

    use super::*;
    use crate::server::memory::admission::Budget;

    fn response(budget: &Budget, slots: &Arc<Semaphore>) -> QueuedResponse {
        let slot = OperationSlot {
            id: 1,
            call: CallMetrics::start("", Instant::now()),
            permit: slots.clone().try_acquire_owned().unwrap(),
        };
        let done = pipeline_response::Result::Put(PutResponse::default());
        QueuedResponse::new(slot, Ok(Admitted((1, done), budget.try_acquire(100))))
    }

    /// Regression: the responses to a client that did not read them kept their bytes in the budget until it
    /// disconnected.
    #[tokio::test]
    async fn abort_releases_all_permits_and_slots() {
        let budget = Budget::new("responses", "n1", 1000, Duration::ZERO);
        let slots = Arc::new(Semaphore::new(8));
        let (responses, shared) = queue();
        assert!(responses.is_client_reading(), "the queue is empty");
        assert!(responses.is_client_reading(), "still empty");
        (0..3).for_each(|_| responses.send(response(&budget, &slots)));
        assert!(responses.is_client_reading(), "they were just queued");
        drop(poll_fn(|cx| shared.poll(cx)).await);
        assert!(responses.is_client_reading(), "one was taken");
        assert!(!responses.is_client_reading(), "none was taken since");
        assert_eq!((budget.acquired(), slots.available_permits()), (200, 6));
        responses.abort(Status::aborted("aborted"));
        assert_eq!((budget.acquired(), slots.available_permits()), (0, 8));
        responses.send(response(&budget, &slots));
        assert_eq!(
            (budget.acquired(), slots.available_permits()),
            (0, 8),
            "a late response is dropped"
        );
        let end = poll_fn(|cx| shared.poll(cx)).await;
        assert!(matches!(end, Some(Err(status)) if status.message() == "aborted"));
        assert!(poll_fn(|cx| shared.poll(cx)).await.is_none());
    }
}
