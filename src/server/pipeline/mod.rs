//! `PipelineService`: many concurrent point operations on one stream, with responses in the order of completion.
//!
//! Each message is admitted by its size, like a unary call (see `admission`). Writes are proposed in their order, and a
//! callback queues the response: they need no task, timer or channel. Gets wait in `gets` for the next read index. Only
//! operations that wait for another member, disk space or the disk have their own task.
//!
//! Memory of one stream: [`OPERATIONS_MAX`] operations, whose requests and values the budgets count, and one response
//! that is being sent. If a client reads no responses for [`UNREAD_WAIT`], they are dropped and their bytes released.
//! (I12)

mod gets;
mod responses;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors;
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::pipeline_response;
use nezha_api::v1::pipeline_service_server::PipelineService;
use nezha_api::v1::{DeleteResponse, GetRequest, PipelineRequest, PutResponse};
use nezha_tls::PROGRESS_TIMEOUT;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::MissedTickBehavior;
use tonic::{Request, Response, Status, Streaming};

use super::admission::PermitSlot;
use super::call_context::CallContext;
use super::calls::Call;
use super::forward::Route;
use super::kv::KvStore;
use super::kv::txn::AdmittedTxn;
use super::kv::validate;
use super::kv::{CheckedWrite, WriteRequest, write_result};
use gets::Get;
use responses::{OperationResponse, ResponseSender, ResponseStream};

/// Maximum value size on a pipeline: larger values would delay the operations after them.
pub const VALUE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of operations in flight on one stream, including unread responses.
const OPERATIONS_MAX: usize = 1024;
/// Maximum number of open pipelines.
const PIPELINES_MAX: usize = 1024;
/// Retry delay for clients above this limit.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// If a client reads no responses for this time, up to twice as long, the stream is aborted.
const UNREAD_WAIT: Duration = PROGRESS_TIMEOUT;

/// Implements `PipelineService`.
#[derive(Clone)]
pub struct PipelineServer {
    kv: Arc<KvStore>,
    /// Slots of open pipelines.
    slots: Arc<Semaphore>,
}

impl PipelineServer {
    /// Serves the keys of `kv`.
    pub fn new(kv: Arc<KvStore>) -> Self {
        Self {
            kv,
            slots: Arc::new(Semaphore::new(PIPELINES_MAX)),
        }
    }
}

#[tonic::async_trait]
impl PipelineService for PipelineServer {
    type PipelineStream = ResponseStream;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let kv = &self.kv;
        kv.node.check_admission()?;
        let Ok(open) = self.slots.clone().try_acquire_owned() else {
            let what = format!("{PIPELINES_MAX} pipelines are open");
            return Err(errors::overloaded(&kv.node.name, &what, RETRY_AFTER));
        };
        let call = CallContext::of_stream(&request);
        let permits = request.extensions().get::<PermitSlot>().cloned();
        let (responses, stream) = responses::channel(kv.clone());
        let (gets, queue) = mpsc::unbounded_channel();
        tokio::spawn(gets::serve(kv.clone(), responses.clone(), queue));
        let reader = Reader {
            kv: kv.clone(),
            call,
            permits: permits.unwrap_or_default(),
            slots: Arc::new(Semaphore::new(OPERATIONS_MAX)),
            responses,
            gets,
            _open: open,
        };
        let mut response = Response::new(stream);
        response.extensions_mut().insert(reader.responses.sent_chunks());
        tokio::spawn(reader.run(request.into_inner()));
        Ok(response)
    }
}

/// Slot of an operation in flight, and its call.
pub struct Slot {
    /// Ends when the response is queued.
    call: Call,
    /// Held until the response was sent.
    permit: OwnedSemaphorePermit,
}

/// Receives and starts the operations of one stream.
struct Reader {
    kv: Arc<KvStore>,
    /// Metadata of the stream.
    call: CallContext,
    permits: PermitSlot,
    slots: Arc<Semaphore>,
    responses: ResponseSender,
    gets: mpsc::UnboundedSender<Get>,
    _open: OwnedSemaphorePermit,
}

impl Reader {
    /// Runs until the client ends the stream, violates the protocol, sends too slowly, or does not read its responses.
    async fn run(self, requests: Streaming<PipelineRequest>) {
        let Err(status) = self.receive(requests).await else {
            return;
        };
        // Releases the memory of the message that has not arrived completely.
        while self.permits.take().is_some() {}
        // The client repeats the operations without a response, so all that have arrived need theirs first.
        let mut completed = pin!(self.slots.acquire_many(OPERATIONS_MAX as u32));
        while tokio::time::timeout(UNREAD_WAIT, &mut completed).await.is_err() {
            if !self.responses.is_client_reading() {
                let what = "the operations before an error on their stream";
                let status = errors::outcome_unknown(&self.kv.node.name, what);
                return self.responses.abort(status);
            }
        }
        self.responses.end(status);
    }

    /// Receives operations. Errors: the stream has failed, and its other operations may still run.
    async fn receive(&self, mut requests: Streaming<PipelineRequest>) -> Result<(), Status> {
        let mut watch = tokio::time::interval(UNREAD_WAIT);
        watch.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let next = async {
                let slot = self.slots.clone().acquire_owned().await;
                // Never happens: the semaphore is not closed.
                let slot = slot.map_err(|e| Status::internal(e.to_string()))?;
                Ok(requests.message().await?.map(|request| (request, slot)))
            };
            tokio::select! {
                biased;
                next = next => match next {
                    Ok(Some((request, slot))) => self.take(request, slot).await,
                    Ok(None) => return Ok(()),
                    Err(status) => return Err(status),
                },
                _ = watch.tick() => if !self.responses.is_client_reading() {
                    tracing::debug!("client does not read the responses of its pipeline, aborting the stream");
                    let what = "the client to read its responses";
                    self.responses.abort(errors::timed_out(&self.kv.node.name, what));
                    return Ok(());
                },
            }
        }
    }

    async fn take(&self, request: PipelineRequest, permit: OwnedSemaphorePermit) {
        let PipelineRequest {
            id,
            timeout_ms,
            operation,
        } = request;
        let timeout = Duration::from_millis(timeout_ms.into());
        let call = self.call.operation(timeout, self.permits.take());
        let path = match &operation {
            Some(Operation::Put(_)) => "/nezha.v1.KvService/Put",
            Some(Operation::Delete(_)) => "/nezha.v1.KvService/Delete",
            Some(Operation::Get(_)) => "/nezha.v1.KvService/Get",
            Some(Operation::Txn(_)) => "/nezha.v1.TxnService/Txn",
            None => "",
        };
        let slot = Slot {
            call: Call::start(path, call.arrived),
            permit,
        };
        match operation {
            Some(Operation::Put(put)) => self.write(id, put, call, slot).await,
            Some(Operation::Delete(delete)) => self.write(id, delete, call, slot).await,
            Some(Operation::Get(get)) => self.get(id, get, call, slot),
            Some(Operation::Txn(txn)) => {
                let (kv, responses) = (self.kv.clone(), self.responses.clone());
                tokio::spawn(async move {
                    responses.send(match kv.txn(txn, call).await {
                        Ok(AdmittedTxn { mut response, permit }) => {
                            let header = response.header.take();
                            let revision = header.map_or(0, |header| header.revision.cast_unsigned());
                            let response = pipeline_response::Result::Txn(response);
                            OperationResponse::done(id, revision, response, slot).with_permit(permit)
                        }
                        Err(status) => OperationResponse::failed(id, status, slot),
                    });
                });
            }
            None => {
                let status = errors::invalid_request("operation", "is not set, or unknown to this version");
                self.responses.send(OperationResponse::failed(id, status, slot));
            }
        }
    }

    async fn write<Q: PipelineWrite>(&self, id: u64, message: Q, call: CallContext, slot: Slot) {
        let kv = self.kv.clone();
        match kv.check_write(message, &call) {
            Err(status) => self.responses.send(OperationResponse::failed(id, status, slot)),
            Ok(CheckedWrite::Local(draft)) => {
                let (responses, has_space) = (self.responses.clone(), kv.has_space(&draft));
                let proposing = kv.propose(draft, call, move |written| {
                    responses.send(match written.and_then(write_result) {
                        Ok(written) => {
                            let (_, response) = Q::pipeline_result(Q::response(None, &written));
                            OperationResponse::done(id, written.revision, response, slot)
                        }
                        Err(status) => OperationResponse::failed(id, status, slot),
                    });
                });
                if has_space {
                    proposing.await
                } else {
                    drop(tokio::spawn(proposing))
                }
            }
            Ok(CheckedWrite::Forward(leader, message)) => {
                let responses = self.responses.clone();
                tokio::spawn(async move {
                    let mut call = call;
                    let permit = call.permit.take();
                    let response = kv.forward_write(leader, message, &call).await;
                    drop(permit);
                    responses.send(match response {
                        Ok(response) => {
                            let (revision, response) = Q::pipeline_result(response);
                            OperationResponse::done(id, revision, response, slot)
                        }
                        Err(status) => OperationResponse::failed(id, status, slot),
                    });
                });
            }
        }
    }

    fn get(&self, id: u64, request: GetRequest, call: CallContext, slot: Slot) {
        let kv = &self.kv;
        let stale = match validate::get(&request) {
            Ok(stale) => stale,
            Err(status) => return self.responses.send(OperationResponse::failed(id, status, slot)),
        };
        let route = kv.node.check_admission().and_then(|()| {
            if stale {
                Ok(Route::Local)
            } else {
                kv.node.route(&call)
            }
        });
        let get = Get {
            id,
            request,
            stale,
            call,
            slot,
        };
        match route {
            Err(status) => self
                .responses
                .send(OperationResponse::failed(id, status, get.slot)),
            // The receiver is dropped only after this sender.
            Ok(Route::Local) => {
                let _ = self.gets.send(get);
            }
            Ok(Route::Forward(leader)) => {
                tokio::spawn(get.forward(kv.clone(), self.responses.clone(), leader));
            }
        }
    }
}

/// Converts the response to a write for a pipeline.
trait PipelineWrite: WriteRequest {
    /// Returns the revision from the header (0 without a header) and the response without the header.
    fn pipeline_result(response: Self::Response) -> (u64, pipeline_response::Result);
}

impl PipelineWrite for nezha_api::v1::PutRequest {
    fn pipeline_result(mut response: PutResponse) -> (u64, pipeline_response::Result) {
        let header = response.header.take();
        (revision(header), pipeline_response::Result::Put(response))
    }
}

impl PipelineWrite for nezha_api::v1::DeleteRequest {
    fn pipeline_result(mut response: DeleteResponse) -> (u64, pipeline_response::Result) {
        let header = response.header.take();
        (revision(header), pipeline_response::Result::Delete(response))
    }
}

fn revision(header: Option<nezha_api::v1::ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision)
}
