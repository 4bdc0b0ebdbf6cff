//! Single-key puts and deletes.

use nezha_api::errors::CallError;
use nezha_api::v1::{DeleteRequest, DeleteResponse, PutRequest, PutResponse, ResponseHeader};
use nezha_connection::memory::Reply;
use nezha_store::command::{self, WriteResult};
use nezha_store::txn::CommandResult;
use nezha_vlog::Command;

use super::{KvHandler, validate};
use crate::gate::Gate;
use crate::gate::call_context::CallContext;
use crate::gate::methods::PUT;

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
        validate::value(&put.value, self.value_bytes_max)?;
        let precondition = validate::precondition(put.precondition.as_ref())?;
        let options = self.put_options(&put, put.expiry.and_then(|_| self.clock.now()))?;
        Ok(command::put_with(
            call.author(),
            put.key,
            put.value,
            options,
            precondition,
        ))
    }

    /// Validates a delete and returns its command.
    pub fn delete_command(&self, delete: DeleteRequest, call: &CallContext) -> Result<Command, CallError> {
        validate::key(&delete.key)?;
        let precondition = validate::precondition(delete.precondition.as_ref())?;
        Ok(command::delete(call.author(), &delete.key, precondition))
    }

    /// Passes a put through `gate`, which runs it here or at the leader.
    pub(crate) async fn serve_put(
        &self,
        gate: &Gate,
        put: PutRequest,
        call: CallContext,
    ) -> Reply<PutResponse> {
        if put.expiry.is_some() {
            self.require_deadlines(&call).await?;
        }
        gate.serve(&PUT, put, call, |put, call| self.put(put, call)).await
    }

    /// Writes one key if its precondition holds. Returns after apply.
    async fn put(&self, put: PutRequest, call: CallContext) -> Result<PutResponse, CallError> {
        if self.lacks_time_for(&put) {
            self.wait_for_time(&call).await?;
        }
        let command = self.put_command(put, &call)?;
        let result = self.proposer.write(command, call).await?;
        Ok(put_response(
            Some(self.responder.header(result.revision)),
            &result,
        ))
    }

    /// Deletes one key if its precondition holds. Returns after apply.
    pub async fn delete(
        &self,
        delete: DeleteRequest,
        call: CallContext,
    ) -> Result<DeleteResponse, CallError> {
        let command = self.delete_command(delete, &call)?;
        let result = self.proposer.write(command, call).await?;
        Ok(delete_response(
            Some(self.responder.header(result.revision)),
            &result,
        ))
    }
}
