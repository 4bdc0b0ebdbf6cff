use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::codec::{AnyMessage, Method};
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::{
    DeleteRequest, DeleteResponse, GetRequest, GetResponse, KvServiceMethods, PutRequest, PutResponse,
    ResponseHeader, WriteId, pipeline_response,
};
use nezha_transport::MemberChannel;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::login::{Credentials, Login};
use super::pipeline::{Pipeline, PipelineError, VALUE_BYTES_MAX};
use crate::rpc::UnaryRequest;

/// A timeout is extended if the connection has transferred at least this many bytes during it. Pings alone
/// stay below this.
const PROGRESS_BYTES_MIN: u64 = 1 << 10;

/// A failure replaces the pipeline only if it is at least this old, because many calls may fail at once.
const PIPELINE_AGE_MIN: Duration = Duration::from_secs(1);

/// A connection to one server, with the pipeline for puts, deletes and gets.
pub(crate) struct Connection {
    pub(crate) channel: MemberChannel,
    pub(crate) login: Option<Login>,
    transferred: Arc<AtomicU64>,
    /// Each waiting call has a clone.
    waiting: Arc<()>,
    pipelined: bool,
    pipeline: Mutex<Option<OpenPipeline>>,
    position: Mutex<Option<ReceivedPosition>>,
    /// Held by the call that requests a new position.
    pub(crate) renewing: tokio::sync::Mutex<()>,
    /// Set once the member has responded to a request for its member list.
    pub(crate) discovered: tokio::sync::OnceCell<()>,
}

/// The pipeline that new operations use.
struct OpenPipeline {
    pipeline: Pipeline,
    opened_at: Instant,
}

/// The last position that the server has returned.
#[derive(Clone, Copy)]
struct ReceivedPosition {
    position: Position,
    at: Instant,
}

/// The leader and the log index from which the client creates the ids of writes.
#[derive(Clone, Copy)]
pub(crate) struct Position {
    pub(crate) term: u64,
    pub(crate) leader_id: u64,
    pub(crate) log_index: u64,
}

/// A put, delete or get, which can use a pipeline or a unary call.
pub(crate) trait PointRequest: Message + Clone + 'static {
    type Response: Message + Default + Clone + 'static;
    const METHOD: Method<Self, Self::Response>;

    fn into_operation(self) -> Operation;

    /// Returns the response of a pipeline; `None` if it belongs to another kind of request.
    fn response(header: ResponseHeader, result: pipeline_response::Result) -> Option<Self::Response>;
}

impl Connection {
    /// `transferred` counts the bytes of the connection.
    pub(crate) fn new(
        mut channel: MemberChannel,
        transferred: Arc<AtomicU64>,
        pipelined: bool,
        credentials: Option<Credentials>,
    ) -> Connection {
        Connection {
            login: credentials.map(|credentials| Login::new(credentials, &mut channel)),
            channel,
            transferred,
            waiting: Arc::default(),
            pipelined,
            pipeline: Mutex::default(),
            position: Mutex::default(),
            renewing: tokio::sync::Mutex::default(),
            discovered: tokio::sync::OnceCell::new(),
        }
    }

    /// Returns the position, unless it has reached `age_max`.
    pub(crate) fn position(&self, age_max: Duration) -> Option<Position> {
        let received = (*self.position.lock())?;
        (received.at.elapsed() < age_max).then_some(received.position)
    }

    pub(crate) fn set_position(&self, position: Position) {
        let at = Instant::now();
        *self.position.lock() = Some(ReceivedPosition { position, at });
    }

    /// Makes the next write request a position, because the leader may have changed.
    pub(crate) fn forget_position(&self) {
        *self.position.lock() = None;
    }

    /// Returns whether the request may succeed after a new login; see [`Login::expire`].
    pub(crate) fn expire_login(&self, status: &Status, sent_at: Instant) -> bool {
        let login = self.login.as_ref();
        login.is_some_and(|login| login.expire(status, sent_at))
    }

    /// Makes later operations use a new pipeline. The old one stays open for its pending operations.
    pub(crate) fn replace_pipeline(&self) {
        *self.pipeline.lock() = None;
    }

    /// Replaces the pipeline of a member that hangs or has no leader. A balancer may then choose another one.
    pub(crate) fn replace_failed_pipeline(&self) {
        let mut pipeline = self.pipeline.lock();
        pipeline.take_if(|open| open.opened_at.elapsed() >= PIPELINE_AGE_MIN);
    }

    /// Waits for a call on this connection. Returns `None` after `timeout` without progress, or at
    /// `deadline`.
    ///
    /// All traffic of the connection counts as progress, because other calls may delay this one. The timeout
    /// is extended until the largest message of each call could have been transferred.
    pub(crate) async fn wait<T>(
        &self,
        timeout: Duration,
        deadline: Option<Instant>,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let mut call = pin!(call);
        let _waiting = self.waiting.clone();
        let first = self.transferred.load(Ordering::Relaxed);
        let mut last = first;
        loop {
            let stalled = Instant::now() + timeout;
            let until = deadline.map_or(stalled, |deadline| deadline.min(stalled));
            if let Ok(result) = tokio::time::timeout_at(until, &mut call).await {
                return Some(result);
            }
            let transferred = self.transferred.load(Ordering::Relaxed);
            let calls = Arc::strong_count(&self.waiting) - 1;
            let has_progress = transferred - last >= PROGRESS_BYTES_MIN
                && transferred - first < (calls * MESSAGE_BYTES_MAX) as u64;
            if !has_progress || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return None;
            }
            last = transferred;
        }
    }

    /// Returns if the traffic stops for `timeout` before `bytes` have been transferred.
    pub(crate) async fn stalls_before(&self, bytes: usize, timeout: Duration) {
        let first = self.transferred.load(Ordering::Relaxed);
        let mut last = first;
        loop {
            tokio::time::sleep(timeout).await;
            let transferred = self.transferred.load(Ordering::Relaxed);
            if transferred - first >= bytes as u64 {
                return std::future::pending().await;
            }
            if transferred - std::mem::replace(&mut last, transferred) < PROGRESS_BYTES_MIN {
                return;
            }
        }
    }

    /// Sends a put, delete or get through the pipeline, or as a unary call if the pipeline cannot take it.
    pub(crate) async fn send<Q: PointRequest>(
        &self,
        request: Q,
        timeout: Duration,
        id: Option<WriteId>,
    ) -> Result<Response<Q::Response>, Status> {
        if self.pipelined {
            let operation = request.clone().into_operation();
            let too_large = matches!(&operation, Operation::Put(put) if put.value.len() > VALUE_BYTES_MAX);
            if !too_large {
                match self.pipeline().call(operation, timeout, id).await {
                    Ok((header, result)) => {
                        return Q::response(header, result)
                            .map(Response::new)
                            .ok_or_else(|| Status::unknown("response to another kind of request"));
                    }
                    // The value of a get is too large for the pipeline.
                    Err(PipelineError::Failed(status)) if status.code() == Code::OutOfRange => {}
                    Err(PipelineError::Failed(status)) => return Err(status),
                    Err(PipelineError::NotSent) => {}
                }
            }
        }
        let request = UnaryRequest::new(Q::METHOD, request);
        Ok(request
            .send(&self.channel, Some(timeout), id)
            .await?
            .map(AnyMessage::downcast))
    }

    /// Returns the open pipeline; opens one if there is none.
    fn pipeline(&self) -> Pipeline {
        let mut current = self.pipeline.lock();
        match &*current {
            Some(open) if !open.pipeline.should_reopen(open.opened_at) => open.pipeline.clone(),
            _ => {
                let pipeline = Pipeline::open(self.channel.clone());
                *current = Some(OpenPipeline {
                    pipeline: pipeline.clone(),
                    opened_at: Instant::now(),
                });
                pipeline
            }
        }
    }
}

macro_rules! impl_point_request {
    ($request:ident, $response:ident, $operation:ident, $method:ident) => {
        impl PointRequest for $request {
            type Response = $response;
            const METHOD: Method<Self, $response> = KvServiceMethods::$method;

            fn into_operation(self) -> Operation {
                Operation::$operation(self)
            }

            fn response(header: ResponseHeader, result: pipeline_response::Result) -> Option<$response> {
                match result {
                    pipeline_response::Result::$operation(response) => Some($response {
                        header: Some(header),
                        ..response
                    }),
                    _ => None,
                }
            }
        }
    };
}

impl_point_request!(PutRequest, PutResponse, Put, PUT);
impl_point_request!(DeleteRequest, DeleteResponse, Delete, DELETE);
impl_point_request!(GetRequest, GetResponse, Get, GET);
