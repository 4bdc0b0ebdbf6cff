//! Puts and deletes of one key, and the proposal of all commands of clients.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_api::v1::{DeleteRequest, DeleteResponse, PutRequest, PutResponse, ResponseHeader};
use nezha_raft::WriteError;
use nezha_store::ApplyResult;
use nezha_store::command::{self, WriteResult};
use nezha_store::txn::CommandResult;
use nezha_vlog::Command;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::timeout_at;

use super::{KvHandler, validate};
use crate::gate::call_context::CallContext;
use crate::gate::refusal::refusal_error;
use crate::memory::{PROPOSED_BYTES_MAX, RANGE_WRITES_MAX, Reply};
use crate::metrics::{PROPOSALS_FAILED, PROPOSALS_PENDING};

/// Added to the size of each proposal, in bytes.
const PROPOSAL_OVERHEAD_BYTES: u64 = 1 << 10;
/// Maximum size of a small proposal, in bytes.
const SMALL_PROPOSAL_BYTES: u32 = 64 << 10;
/// Retry delay for clients if too many bytes are proposed.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Creates the response to a put.
pub fn put_response(header: Option<ResponseHeader>, result: &CommandResult) -> PutResponse {
    let written = WriteResult::from(result);
    PutResponse {
        header,
        succeeded: written.succeeded,
        mod_revision: written.mod_revision,
    }
}

/// Creates the response to a delete.
pub fn delete_response(header: Option<ResponseHeader>, result: &CommandResult) -> DeleteResponse {
    let written = WriteResult::from(result);
    DeleteResponse {
        header,
        succeeded: written.succeeded,
        deleted: written.deleted,
        mod_revision: written.mod_revision,
    }
}

impl KvHandler {
    /// Validates a put and returns its command. Drops the request: two copies of a large value would exceed
    /// the budget.
    pub fn put_command(&self, put: PutRequest, call: &CallContext) -> Result<Command, CallError> {
        validate::key(&put.key)?;
        validate::value(&put.value, self.limits.value_bytes_max)?;
        let precondition = validate::precondition(put.precondition.as_ref())?;
        Ok(command::put(
            call.caller,
            put.key,
            put.value,
            put.lease,
            precondition,
        ))
    }

    /// Validates a delete and returns its command.
    pub fn delete_command(&self, delete: DeleteRequest, call: &CallContext) -> Result<Command, CallError> {
        validate::key(&delete.key)?;
        let precondition = validate::precondition(delete.precondition.as_ref())?;
        Ok(command::delete(call.caller, &delete.key, precondition))
    }

    /// Writes one key.
    pub async fn put(self: &Arc<Self>, put: PutRequest, call: CallContext) -> Reply<PutResponse> {
        let command = self.put_command(put, &call)?;
        let result = self.write(command, call).await?.map_err(refusal_error)?;
        Ok(put_response(Some(self.node.header(result.revision)), &result).into())
    }

    /// Deletes one key.
    pub async fn delete(self: &Arc<Self>, delete: DeleteRequest, call: CallContext) -> Reply<DeleteResponse> {
        let command = self.delete_command(delete, &call)?;
        let result = self.write(command, call).await?.map_err(refusal_error)?;
        Ok(delete_response(Some(self.node.header(result.revision)), &result).into())
    }

    /// Proposes `command` when there is disk space for it, and calls `done` with the result, or with an error
    /// if there was no space in time. `done` runs on a task of Raft and must not block.
    ///
    /// The bytes of the call remain counted until the outcome is known, even if the caller has stopped
    /// waiting. (I12)
    pub async fn propose(
        self: Arc<Self>,
        command: Command,
        call: CallContext,
        done: impl FnOnce(Result<ApplyResult, CallError>) + Send + 'static,
    ) {
        let disk_space = match self.space_for(&command, &call).await {
            Ok(pending) => pending,
            Err(error) => return done(Err(error)),
        };
        let window = match self.admit_proposal(&command, &call).await {
            Ok(window) => window,
            Err(error) => return done(Err(error)),
        };
        if !call.holds_keys {
            self.key_holds.wait(&command).await;
        }
        planted!("event-before-commit" => self.node.watch_hub.publish_early(&command));
        let (raft, arrived) = (self.raft.clone(), call.arrived);
        // Also keeps the account of a forwarded call open, so that canceled calls count toward its limits.
        let permits = (call, disk_space, window);
        PROPOSALS_PENDING.inc();
        let respond = move |result: Result<ApplyResult, WriteError>| {
            drop(permits);
            PROPOSALS_PENDING.dec();
            match &result {
                Ok(Ok(result)) => self.node.log_slow_write(arrived, result.log_index),
                Ok(Err(_refusal)) => {}
                Err(_) => PROPOSALS_FAILED.inc(),
            }
            done(result.map_err(|error| self.proposal_error(error)));
        };
        raft.propose(command, respond).await;
    }

    /// Waits until `call` may propose a command for which apply reads many keys. A range has a `cost` of 1.
    /// Errors: TIMED_OUT.
    pub async fn admit_range_write(&self, cost: usize, call: &mut CallContext) -> Result<(), CallError> {
        let slots = self
            .slots(call)
            .range_writes
            .acquire_many_owned(cost.min(RANGE_WRITES_MAX) as u32);
        let timed_out = |_| errors::timed_out(&self.node.name, "earlier writes of this connection or user");
        call.range_write = timeout_at(call.deadline, slots)
            .await
            .map_err(timed_out)?
            .ok()
            .map(Arc::new);
        Ok(())
    }

    /// Waits until earlier proposals have left space for `command`. Errors: OVERLOADED.
    async fn admit_proposal(
        &self,
        command: &Command,
        call: &CallContext,
    ) -> Result<[OwnedSemaphorePermit; 2], CallError> {
        let limit = self.limits.values_bytes_max;
        let bytes = (command.size() + PROPOSAL_OVERHEAD_BYTES).min(limit) as u32;
        let (own, own_bytes) = (&call.account.proposals, bytes.min(PROPOSED_BYTES_MAX));
        let shared = &self.proposals[usize::from(bytes > SMALL_PROPOSAL_BYTES)];
        if let Ok(own) = own.clone().try_acquire_many_owned(own_bytes)
            && let Ok(shared) = shared.clone().try_acquire_many_owned(bytes)
        {
            return Ok([own, shared]);
        }
        let permits = Box::pin(timeout_at(self.admission_deadline(call), async {
            let own = own.clone().acquire_many_owned(own_bytes).await.ok()?;
            Some([own, shared.clone().acquire_many_owned(bytes).await.ok()?])
        }));
        permits.await.ok().flatten().ok_or_else(|| {
            let what = "too many bytes of writes wait for their commit";
            errors::overloaded(&self.node.name, what, RETRY_AFTER)
        })
    }

    /// Proposes `command`, and waits for the result until the deadline of the call.
    pub async fn write(
        self: &Arc<Self>,
        command: Command,
        call: CallContext,
    ) -> Result<ApplyResult, CallError> {
        self.write_then(command, call, |_| {}).await
    }

    /// Like [`KvHandler::write`]. If the command takes effect, calls `applied`, even if the caller has
    /// stopped waiting.
    pub async fn write_then(
        self: &Arc<Self>,
        command: Command,
        call: CallContext,
        applied: impl FnOnce(&CommandResult) + Send + 'static,
    ) -> Result<ApplyResult, CallError> {
        let (tx, rx) = oneshot::channel();
        let deadline = call.deadline;
        let done = move |result| {
            if let Ok(Ok(result)) = &result {
                applied(result);
            }
            let _ = tx.send(result);
        };
        self.clone().propose(command, call, done).await;
        match timeout_at(deadline, rx).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(errors::outcome_unknown(&self.node.name, "Raft stopped")),
            Err(_) => Err(errors::outcome_unknown(
                &self.node.name,
                "the deadline expired after the write was proposed",
            )),
        }
    }

    /// Converts an error of Raft to the error for the client.
    fn proposal_error(&self, error: WriteError) -> CallError {
        match error {
            WriteError::NotLeader { leader } => self.node.redirect(leader),
            WriteError::Unknown { reason } => errors::outcome_unknown(&self.node.name, &reason),
        }
    }
}
