//! Serves the multi-key calls of `KvService` as transactions, and translates their results back.

use std::ops::ControlFlow;
use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{RangeRequest, RequestOp, TxnRequest, TxnResponse};
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{
    BatchGetRequest, BatchGetResponse, BatchOperation, BatchWriteRequest, BatchWriteResponse,
    DeleteRangeRequest, DeleteRangeResponse, KeyRange, ResponseHeader, SetDeadlineRequest,
    SetDeadlineResponse,
};
use nezha_api::{DELETED_KEYS_MAX, log};
use nezha_connection::memory::Purpose;
use nezha_store::txn::{self, CommandResult, OperationResult, PreparedTxn, RangeMemory};
use nezha_store::{StoreError, WriteSize};

use super::batch_txn::BatchTxn;
use super::layout::ResponseType;
use super::{Failure, TxnHandler, TxnReply, admit_lists, unconditional_txn};
use crate::api::kv::validate;
use crate::api::readers::Steps;
use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::etcd_range;
use crate::gate::refusal::refusal_error;

impl TxnHandler {
    /// Reads several keys at one revision. Streams a large response.
    pub(crate) async fn batch_get(
        self: &Arc<Self>,
        request: BatchGetRequest,
        call: CallContext,
    ) -> Result<TxnReply<BatchGetResponse>, CallError> {
        self.check_batch_len("keys", request.keys.len())?;
        request.keys.iter().try_for_each(|key| validate::key(key))?;
        let is_stale = validate::is_stale(request.consistency)?;
        let txn = unconditional_txn(request.keys.into_iter().map(|key| {
            TxnOperation::RequestRange(RangeRequest {
                key,
                // A negative revision would read the current state.
                revision: i64::try_from(request.revision).unwrap_or(i64::MAX),
                ..RangeRequest::default()
            })
        }));
        self.readiness.read_point(is_stale, &call).await?;
        let response_type = ResponseType::BatchGet {
            revision: request.revision,
            keys_only: request.keys_only,
        };
        self.respond(txn, response_type, call).await
    }

    /// Applies a batch if all of its preconditions hold. Only a batch that writes needs the leader.
    pub(crate) async fn batch_write(
        self: &Arc<Self>,
        request: BatchWriteRequest,
        call: CallContext,
    ) -> Result<BatchWriteResponse, CallError> {
        let result = self.run_batch(request, call).await?;
        Ok(batch_response(self.responder.header(result.revision), &result))
    }

    /// Serves `SetDeadline` as a batch with one operation.
    pub(crate) async fn set_deadline(
        self: &Arc<Self>,
        request: SetDeadlineRequest,
        call: CallContext,
    ) -> Result<SetDeadlineResponse, CallError> {
        let operation = Some(Operation::SetDeadline(request));
        let operations = vec![BatchOperation { operation }];
        let result = self.run_batch(BatchWriteRequest { operations }, call).await?;
        Ok(set_deadline_response(
            self.responder.header(result.revision),
            &result,
        ))
    }

    async fn run_batch(
        self: &Arc<Self>,
        request: BatchWriteRequest,
        mut call: CallContext,
    ) -> Result<CommandResult, CallError> {
        if request.needs_deadlines() {
            self.kv.wait_for_time(&call).await?;
        }
        let batch = self.translate_batch(request)?;
        let _lists = admit_lists(&batch.txn, &call)?;
        super::validate::txn(&batch.txn, self.max_txn_ops)?;
        super::validate::sizes(&batch.txn, self.value_bytes_max)?;
        self.prefetch_index(&batch.txn, &call).await?;
        if batch.only_reads() {
            return self.check_batch(batch, &call).await;
        }
        let ranges = batch.deadline_ranges();
        if let cost @ 1.. = super::write_cost(&batch.txn).max((!ranges.is_empty()).into()) {
            self.proposer.admit_range_write(cost, &mut call).await?;
        }
        if !ranges.is_empty() {
            call.range_index_bytes = self.measure_ranges(ranges, &call).await?;
        }
        let prepared = self.prepare_batch(batch)?;
        self.propose_txn(prepared, &call).await?.map_err(refusal_error)
    }

    /// Validates the operations of a batch, and returns them as a transaction.
    pub(crate) fn translate_batch(&self, request: BatchWriteRequest) -> Result<BatchTxn, CallError> {
        self.check_batch_len("operations", request.operations.len())?;
        BatchTxn::of(request, &self.kv, self.kv.clock.now())
    }

    fn prepare_batch(&self, batch: BatchTxn) -> Result<PreparedTxn, CallError> {
        let prepared = batch.prepare(&self.store.super_version());
        prepared.map_err(|error| self.call_error(error.into()))
    }

    /// Evaluates a batch that has only preconditions.
    async fn check_batch(&self, batch: BatchTxn, call: &CallContext) -> Result<CommandResult, CallError> {
        self.readiness.read_point(false, call).await?;
        let checks = self.prepare_batch(batch)?.txn;
        let counts = self.counts.clone();
        let mut steps = Steps::pooled(&self.readers);
        let read = self.with_memory(Purpose::Keys, &mut steps, call, move |files, grow, tier| {
            let read = txn::read(&checks, files, &counts, RangeMemory::growing(grow), tier);
            read.map_err(Failure::Range)?.map_err(Failure::Refused)
        });
        read.await?.0.map_err(|failure| self.call_error(failure))
    }

    /// Returns the disk space that the index needs for new deadlines in `ranges`. A few bytes in the log can
    /// rewrite a million index entries.
    async fn measure_ranges(
        &self,
        ranges: Vec<log::SetDeadline>,
        call: &CallContext,
    ) -> Result<u64, CallError> {
        let store = self.store.clone();
        let measured = self.readers.run_cancelable(call, move |is_canceled| {
            let index = store.index();
            let view = index.view()?;
            let mut keys = 0;
            let mut bytes = 0;
            for set in ranges {
                view.scan(&txn::key_range(&set.key, &set.range_end), &mut |key, _| {
                    keys += 1;
                    bytes += WriteSize::index_bytes_of(&key);
                    if keys > DELETED_KEYS_MAX || is_canceled() {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                })?;
            }
            Ok::<_, StoreError>((keys, bytes))
        });
        match measured
            .await?
            .map_err(|error| self.responder.store_error(&error))?
        {
            (keys, _) if keys > DELETED_KEYS_MAX => Err(refusal_error(txn::Refusal::TooManyKeys)),
            (_, bytes) => Ok(bytes),
        }
    }

    /// Checks the length of a request's list, before a translation multiplies its memory.
    fn check_batch_len(&self, field: &str, len: usize) -> Result<(), CallError> {
        let limit = self.max_txn_ops;
        if len > limit {
            let text = format!("has {len} items, limit {limit} (--max-txn-ops); split the batch");
            return Err(errors::invalid_request(field, &text));
        }
        Ok(())
    }
}

/// Returns the transaction that deletes a prefix or a range.
pub(crate) fn delete_range_txn(request: DeleteRangeRequest) -> Result<TxnRequest, CallError> {
    let DeleteRangeRequest { prefix, start, end } = request;
    let (start, end) = etcd_range(&KeyRange { prefix, start, end })?;
    Ok(TxnRequest::when([], [RequestOp::delete_range(start, end)]))
}

/// Creates the response to a batch.
pub(super) fn batch_response(header: ResponseHeader, result: &CommandResult) -> BatchWriteResponse {
    let mut response = BatchWriteResponse {
        header: Some(header),
        succeeded: result.txn.succeeded,
        ..BatchWriteResponse::default()
    };
    for operation in &result.txn.operations {
        match operation {
            OperationResult::DeleteRange { deleted, .. } => response.deleted += deleted,
            OperationResult::SetDeadline { keys } => response.deadlines_set += keys,
            OperationResult::Put { .. } | OperationResult::Range { .. } | OperationResult::Txn(_) => {}
        }
    }
    response
}

/// Creates the response to a `SetDeadline`.
pub(super) fn set_deadline_response(header: ResponseHeader, result: &CommandResult) -> SetDeadlineResponse {
    let batch = batch_response(header, result);
    SetDeadlineResponse {
        header: batch.header,
        keys: batch.deadlines_set,
    }
}

/// Converts the response to a batch that was sent as a transaction.
pub(crate) fn batch_write_response(header: ResponseHeader, txn: &TxnResponse) -> BatchWriteResponse {
    BatchWriteResponse {
        header: Some(header),
        succeeded: txn.succeeded,
        deleted: count_deleted(txn),
        deadlines_set: 0,
    }
}

/// Converts the response to a [`delete_range_txn`].
pub(crate) fn delete_range_response(header: ResponseHeader, txn: &TxnResponse) -> DeleteRangeResponse {
    DeleteRangeResponse {
        header: Some(header),
        deleted: count_deleted(txn),
    }
}

fn count_deleted(txn: &TxnResponse) -> u64 {
    let counts = txn.responses.iter().map(|operation| match &operation.response {
        Some(OperationResponse::ResponseDeleteRange(delete)) => delete.deleted.cast_unsigned(),
        _ => 0,
    });
    counts.sum()
}
