//! Multiplexes the puts, deletes and gets of all callers onto one stream per connection, which avoids the
//! overhead of a gRPC call for each.

use std::sync::Arc;
use std::time::Duration;

use futures::stream;
use nezha_api::errors::{ApiError, Reason, is_safe_to_retry};
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::pipeline_service_client::PipelineServiceClient;
use nezha_api::v1::{PipelineRequest, PipelineResponse, ResponseHeader, WriteId, pipeline_response};
use nezha_transport::MemberChannel;
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::responses::{Responses, hiding_bodies};

/// Larger values bypass the pipeline, because they would hold up the operations behind them.
pub(crate) const VALUE_BYTES_MAX: usize = 1 << 20;
/// Largest response, in bytes: a value and its metadata.
const RESPONSE_BYTES_MAX: usize = VALUE_BYTES_MAX + (64 << 10);
/// How long to wait before reopening a pipeline that the server has rejected.
const REOPEN_DELAY: Duration = Duration::from_secs(1);
/// Capacity of the send queue, in operations. Callers block while it is full.
const QUEUE_CAPACITY: usize = 256;

type PipelineResult = Result<(ResponseHeader, pipeline_response::Result), PipelineError>;

/// Why an operation has no response.
pub(crate) enum PipelineError {
    /// The operation was not sent: use a unary call.
    NotSent,
    /// The error that a unary call would have returned.
    Failed(Status),
}

/// One stream to one server. It closes when all clones are dropped and no request is pending.
#[derive(Clone)]
pub(crate) struct Pipeline {
    queue: mpsc::Sender<PipelineRequest>,
    pending: Arc<Mutex<PendingRequests>>,
}

/// Callers that wait for a response, by request id.
#[derive(Default)]
struct PendingRequests {
    callers: Slab<oneshot::Sender<PipelineResult>>,
    /// Set when the stream has closed: no request may be added.
    closed: Option<CloseReason>,
}

#[derive(Clone)]
enum CloseReason {
    /// The server rejected the stream. Operations without a response were not received, and can be repeated.
    Rejected,
    /// The stream failed; the outcome of pending requests is unknown.
    Failed(Status),
}

impl CloseReason {
    fn to_error(&self) -> PipelineError {
        match self {
            CloseReason::Rejected => PipelineError::NotSent,
            CloseReason::Failed(status) => PipelineError::Failed(status.clone()),
        }
    }
}

impl Pipeline {
    /// Opens a stream on `channel`; operations can be sent at once.
    pub(crate) fn open(channel: MemberChannel) -> Pipeline {
        let (queue, requests) = mpsc::channel(QUEUE_CAPACITY);
        let pending = Arc::<Mutex<PendingRequests>>::default();
        tokio::spawn(run(channel, requests, pending.clone()));
        Pipeline { queue, pending }
    }

    /// Whether the stream has closed and a new one may work.
    pub(crate) fn should_reopen(&self, opened: Instant) -> bool {
        match self.pending.lock().closed {
            None => false,
            Some(CloseReason::Rejected) => opened.elapsed() >= REOPEN_DELAY,
            Some(CloseReason::Failed(_)) => true,
        }
    }

    /// Sends one operation and waits for its response. `timeout` is for the server: the caller has to stop
    /// waiting itself.
    pub(crate) async fn call(
        &self,
        operation: Operation,
        timeout: Duration,
        write_id: Option<WriteId>,
    ) -> PipelineResult {
        // Reserve first: a caller that times out while the queue is full has sent nothing.
        let Ok(permit) = self.queue.reserve().await else {
            return Err(PipelineError::NotSent);
        };
        let (sender, result) = oneshot::channel();
        let id = {
            let mut pending = self.pending.lock();
            if pending.closed.is_some() {
                return Err(PipelineError::NotSent);
            }
            pending.callers.insert(sender)
        };
        permit.send(PipelineRequest {
            id: id as u64,
            timeout_ms: u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX).max(1),
            operation: Some(operation),
            write_id,
        });
        result
            .await
            .unwrap_or_else(|_| Err(local_error("the client is shutting down").to_error()))
    }
}

/// Runs the stream until it closes, then fails all pending requests.
async fn run(
    channel: MemberChannel,
    requests: mpsc::Receiver<PipelineRequest>,
    pending: Arc<Mutex<PendingRequests>>,
) {
    let requests = stream::unfold(requests, |mut requests| async move {
        let request = requests.recv().await?;
        Some((request, requests))
    });
    let mut client = PipelineServiceClient::new(hiding_bodies(channel));
    let opened = async { Responses::of(client.pipeline(requests).await?, RESPONSE_BYTES_MAX).await };
    let reason = match opened.await {
        Ok(responses) => receive(responses.into_inner(), &pending).await,
        // Another program may listen at this address. A unary call then reports that.
        Err(status) if is_safe_to_retry(&status) || status.code() == Code::Unimplemented => {
            CloseReason::Rejected
        }
        Err(status) => StreamError::Remote(status).into(),
    };
    let mut pending = pending.lock();
    for caller in pending.callers.drain() {
        // The caller may have timed out.
        let _ = caller.send(Err(reason.to_error()));
    }
    pending.closed = Some(reason);
}

/// Passes the responses to their callers, and returns why the stream closed.
async fn receive(
    mut responses: Responses<PipelineResponse>,
    pending: &Mutex<PendingRequests>,
) -> CloseReason {
    let mut header = ResponseHeader::default();
    loop {
        let response = match responses.message().await {
            Ok(Some(response)) => response,
            Ok(None) => return local_error("the server closed the stream"),
            Err(status) => match ApiError::from_status(&status).reason {
                // The server sends these only after it has responded to all operations that it has started.
                Some(Reason::Overloaded | Reason::InvalidToken | Reason::UserRequired) => {
                    return CloseReason::Rejected;
                }
                _ => return StreamError::Remote(status).into(),
            },
        };
        if let Some(changed) = response.header {
            header = changed;
        }
        header.revision = response.revision;
        let result = match response.result {
            Some(pipeline_response::Result::Error(error)) => Err(PipelineError::Failed(
                Status::with_details(Code::from_i32(error.code), error.message, error.details),
            )),
            Some(result) => Ok((header.clone(), result)),
            None => Err(local_error("unknown kind of response").to_error()),
        };
        let id = response.id;
        let caller = usize::try_from(id)
            .ok()
            .and_then(|id| pending.lock().callers.try_remove(id));
        let Some(caller) = caller else {
            return local_error(&format!("response to request {id}, which is not pending"));
        };
        // The caller may have timed out.
        let _ = caller.send(result);
    }
}

/// A failure of the whole stream. Error details such as `proposed=false` are about the stream and not about
/// its operations, so only the cause is kept.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error("{0}")]
    Local(String),
    #[error("the stream failed: {}", .0.message())]
    Remote(#[source] Status),
}

impl From<StreamError> for CloseReason {
    fn from(error: StreamError) -> CloseReason {
        // Not Status::from_error: it would return the status in the source chain.
        let mut status = Status::unknown(error.to_string());
        status.set_source(Arc::new(error));
        CloseReason::Failed(status)
    }
}

fn local_error(text: &str) -> CloseReason {
    StreamError::Local(text.to_owned()).into()
}
