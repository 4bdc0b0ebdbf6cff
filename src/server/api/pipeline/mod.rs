//! `PipelineService`: runs many concurrent single-key operations on one stream, and responds in completion
//! order.
//!
//! The point is to make each operation cheap. Writes are proposed in arrival order and a callback queues each
//! response, so they need no task, timer or channel. Gets wait in `gets` for the next read index. An
//! operation gets its own task only if it has to wait for another member, for disk space or for the disk.
//!
//! Each message is admitted by its size, like a unary call. A stream may have up to [`OPERATIONS_MAX`]
//! operations in flight, which are charged to its connection along with their requests and values. (I12)

mod gets;
mod responses;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use nezha_api::chunks::encode_stream;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::pipeline_response::Result as Outcome;
use nezha_api::v1::{PipelineRequest, ResponseHeader, WriteId};
use nezha_connection::memory::{Admitted, Count, Permit, PermitSlot, Purpose, Reply, grpc_body};
use nezha_store::txn::CommandResult;
use nezha_support::panics::spawn_isolated;
use nezha_vlog::Command;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Streaming;
use tonic::body::Body;

use super::kv::{delete_response, put_response, validate};
use crate::api::kv::KvHandler;
use crate::gate::any_method::AnyRequest;
use crate::gate::auth::Authorization;
use crate::gate::call_context::CallContext;
use crate::gate::methods::{DELETE, GET, PIPELINE, PUT};
use crate::gate::refusal::refusal_error;
use crate::gate::{Gate, Route};
use crate::metrics::calls::CallMetrics;
use gets::{Get, Gets};
pub use responses::VALUE_BYTES_MAX;
use responses::{OperationSlot, QueuedResponse, ResponseSender};

/// Maximum number of operations in flight on one stream, including unread responses.
const OPERATIONS_MAX: usize = 1024;
/// Memory of a queued response without its value, in bytes.
const OPERATION_BYTES: u64 = 256;

/// Serves a pipeline, and returns the body of its response. `permits` receives the permit of each request.
pub fn serve(
    gate: Arc<Gate>,
    kv: Arc<KvHandler>,
    requests: Streaming<PipelineRequest>,
    call: CallContext,
    permits: PermitSlot,
) -> Result<Body, CallError> {
    gate.route(PIPELINE.with(&()), &call)?;
    let (responses, stream) =
        responses::channel(kv.responder.clone(), call.account.charge(Purpose::Buffer, 0));
    let reader = Reader {
        gets: Gets::spawn(&kv, &responses),
        gate,
        kv,
        operations: call.account.charge(Purpose::Buffer, 0),
        call,
        permits,
        slots: Arc::new(Semaphore::new(OPERATIONS_MAX)),
        responses,
    };
    spawn_isolated(reader.run(requests));
    Ok(grpc_body(encode_stream(stream)))
}

/// Receives and starts the operations of one stream.
struct Reader {
    gate: Arc<Gate>,
    kv: Arc<KvHandler>,
    /// Metadata of the stream.
    call: CallContext,
    permits: PermitSlot,
    slots: Arc<Semaphore>,
    /// Counts the largest number of operations that were in flight.
    operations: Permit,
    responses: ResponseSender,
    gets: Gets,
}

impl Reader {
    /// Runs until the client closes the stream or violates the protocol.
    async fn run(self, requests: Streaming<PipelineRequest>) {
        let received = tokio::select! {
            biased;
            () = self.responses.closed() => return,
            received = self.receive(requests) => received,
        };
        let Err(error) = received else { return };
        // Releases the memory of the message that has not arrived completely.
        while self.permits.take().is_some() {}
        // The client repeats the operations without a response, so all that have arrived need theirs first.
        let _completed = self.slots.acquire_many(OPERATIONS_MAX as u32).await;
        self.responses.end(error);
    }

    /// Receives operations. Errors: the stream has failed, and its other operations may still run.
    async fn receive(&self, mut requests: Streaming<PipelineRequest>) -> Result<(), CallError> {
        // The call is copied, so that each operation verifies the token again. Without a valid user, the
        // stream stays open and each operation receives the error.
        let authorizer = &self.gate.authorizer;
        let mut authorization = authorizer.try_authorize(PIPELINE.with(&()), &mut self.call.clone());
        // Polled only after it has woken this task, and not for each operation.
        let mut revoked = FuturesUnordered::from_iter(authorization.as_mut().map(Authorization::revoked));
        while let Ok(slot) = self.slots.clone().acquire_owned().await {
            let request = tokio::select! {
                biased;
                Some(error) = revoked.next() => return Err(error),
                request = requests.message() => request?,
            };
            let Some(request) = request else { break };
            let in_flight = OPERATIONS_MAX - self.slots.available_permits();
            self.operations.cover(in_flight as u64 * OPERATION_BYTES);
            self.take(request, slot).await;
        }
        Ok(())
    }

    /// Starts an operation.
    async fn take(&self, request: PipelineRequest, permit: OwnedSemaphorePermit) {
        let timeout = Duration::from_millis(request.timeout_ms.into());
        let mut call = self.call.operation(timeout, self.permits.take());
        call.account.add(Count::Operations, 1);
        call.write_id = request.write_id.map(|id| WriteId { member: 0, ..id });
        let (path, authorization) = match &request.operation {
            Some(Operation::Put(put)) if self.kv.lacks_time_for(put) => (PUT.row.paths[0], None),
            Some(Operation::Put(put)) => self.try_admit(PUT.with(put), &mut call),
            Some(Operation::Delete(delete)) => self.try_admit(DELETE.with(delete), &mut call),
            Some(Operation::Get(get)) if get.revision == 0 => self.try_admit(GET.with(get), &mut call),
            Some(Operation::Get(_)) => (GET.row.paths[0], None),
            None => ("", None),
        };
        // Other operations pass the gate again in their task, which can wait for a leader.
        let kv = &self.kv;
        let is_local = authorization.is_some();
        let slot = OperationSlot {
            id: request.id,
            call: CallMetrics::start(path, call.arrived),
            authorization,
            permit,
        };
        match request.operation {
            Some(Operation::Put(put)) if is_local => {
                let outcome = |result: &_| Outcome::Put(put_response(None, result));
                self.propose(|call| kv.put_command(put, call), outcome, call, slot)
                    .await;
            }
            Some(Operation::Delete(delete)) if is_local => {
                let outcome = |result: &_| Outcome::Delete(delete_response(None, result));
                self.propose(|call| kv.delete_command(delete, call), outcome, call, slot)
                    .await;
            }
            Some(Operation::Get(request)) if is_local => match validate::get(&request) {
                Ok(is_stale) => self.gets.send(Get { request, call, slot }, is_stale),
                Err(error) => self.responses.send(QueuedResponse::new(slot, Err(error))),
            },
            operation => {
                let gate = self.gate.clone();
                let kv = self.kv.clone();
                let response =
                    async move { QueuedResponse::new(slot, serve_unary(&gate, &kv, operation, call).await) };
                self.responses.spawn(&self.call.account, Box::pin(response));
            }
        }
    }

    /// Returns the path of an operation, and its authorization if it can run on this member without a wait.
    fn try_admit(
        &self,
        request: AnyRequest<'_>,
        call: &mut CallContext,
    ) -> (&'static str, Option<Authorization>) {
        let gate = &self.gate;
        let is_local = matches!(gate.route(request, call), Ok(Route::Local));
        let authorization = is_local.then(|| gate.authorizer.try_authorize(request, call));
        (request.method.row().paths[0], authorization.flatten())
    }

    /// Proposes a put or a delete. Starts a task only if the write must wait for space or for compression.
    async fn propose(
        &self,
        command: impl FnOnce(&CallContext) -> Result<Command, CallError>,
        outcome: fn(&CommandResult) -> Outcome,
        mut call: CallContext,
        slot: OperationSlot,
    ) {
        let proposer = self.kv.proposer.clone();
        let responses = self.responses.clone();
        // A client with ids resolves an unknown outcome itself.
        let own_write = call.write_id.is_none().then(|| {
            let write = self
                .gate
                .outcomes
                .start(&mut call, &self.kv.responder.leader_info())?;
            Some(Box::new((
                write,
                self.gate.clone(),
                self.kv.responder.clone(),
                call.clone(),
            )))
        });
        let command = match command(&call) {
            Ok(command) => command,
            Err(error) => return responses.send(QueuedResponse::new(slot, Err(error))),
        };
        let is_ready = proposer.is_ready_for(&command);
        let proposing = proposer.propose(command, call, move |result| {
            let result = result.and_then(|result| result.map_err(refusal_error));
            let respond = move |result: Result<CommandResult, CallError>| {
                QueuedResponse::new(
                    slot,
                    result.map(|result| Admitted((result.revision, outcome(&result)), None)),
                )
            };
            let is_unknown = result
                .as_ref()
                .is_err_and(|error| error.reason == Some(Reason::OutcomeUnknown));
            let Some((write, gate, responder, call)) =
                own_write.flatten().filter(|_| is_unknown).map(|own| *own)
            else {
                return responses.send(respond(result));
            };
            let account = call.account.clone();
            let response = async move {
                let result = gate.outcomes.result(write, &call).await;
                respond(
                    result.and_then(|result| Ok(result.ok_or_else(|| responder.not_leader())?.to_result())),
                )
            };
            responses.spawn(&account, Box::pin(response));
        });
        if is_ready {
            proposing.await;
        } else {
            spawn_isolated(proposing);
        }
    }
}

/// Serves an operation like a unary call, on this member or on the leader. Replaces the header of the
/// response by its revision.
async fn serve_unary(
    gate: &Gate,
    kv: &KvHandler,
    operation: Option<Operation>,
    call: CallContext,
) -> Reply<(u64, Outcome)> {
    let revision = |header: Option<ResponseHeader>| header.map_or(0, |header| header.revision);
    Ok(match operation {
        Some(Operation::Put(put)) => {
            let Admitted(mut put, permit) = kv.serve_put(gate, put, call).await?;
            Admitted((revision(put.header.take()), Outcome::Put(put)), permit)
        }
        Some(Operation::Delete(delete)) => {
            let handler = |delete, call| kv.delete(delete, call);
            let Admitted(mut delete, permit) = gate.serve(&DELETE, delete, call, handler).await?;
            Admitted((revision(delete.header.take()), Outcome::Delete(delete)), permit)
        }
        Some(Operation::Get(get)) => {
            let handler = |get, call| kv.get(get, call);
            let Admitted(mut get, permit) = gate.serve(&GET, get, call, handler).await?;
            Admitted((revision(get.header.take()), Outcome::Get(get)), permit)
        }
        None => {
            return Err(errors::invalid_request(
                "operation",
                "is not set, or unknown to this version",
            ));
        }
    })
}
