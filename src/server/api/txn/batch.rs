//! Translates the multi-key calls of `KvService` into transactions, and their results back.
//!
//! The member that receives a call translates it, so the leader only ever sees an ordinary transaction, and
//! may be of a version that lacks these calls.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{self, Compare, RangeRequest, RequestOp, TxnRequest, TxnResponse};
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{
    BatchGetRequest, BatchGetResponse, BatchWriteRequest, BatchWriteResponse, DeleteRangeRequest,
    DeleteRangeResponse, ResponseHeader, ScanRequest,
};

use super::layout::ResponseType;
use super::{TxnHandler, TxnReply, unconditional_txn};
use crate::api::kv::validate;
use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::scan_range;

/// In etcd's ranges, one zero byte is the first possible key, and as an end it sets no bound.
const UNBOUNDED: Bytes = Bytes::from_static(b"\0");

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

    /// Returns the transaction that applies a batch if all of its preconditions hold.
    pub(crate) fn batch_write_txn(&self, batch: BatchWriteRequest) -> Result<TxnRequest, CallError> {
        self.check_batch_len("operations", batch.operations.len())?;
        let mut txn = TxnRequest::default();
        for operation in batch.operations {
            let (key, precondition, write) = match operation.operation {
                Some(Operation::Put(put)) => {
                    let request = Some(TxnOperation::RequestPut(etcd::PutRequest {
                        key: put.key.clone(),
                        value: put.value,
                        lease: put.lease,
                        ..etcd::PutRequest::default()
                    }));
                    (put.key, put.precondition, Some(RequestOp { request }))
                }
                Some(Operation::Delete(delete)) => {
                    let write = RequestOp::delete_range(delete.key.clone(), Bytes::new());
                    (delete.key, delete.precondition, Some(write))
                }
                // The default is invalid, so a check without a precondition is refused.
                Some(Operation::Check(check)) => {
                    (check.key, Some(check.precondition.unwrap_or_default()), None)
                }
                None => {
                    let text = "is not set, or unknown to this version";
                    return Err(errors::invalid_request("operation", text));
                }
            };
            validate::key(&key)?;
            let revision = validate::precondition(precondition.as_ref())?;
            txn.compare
                .extend(revision.map(|revision| Compare::mod_revision_is(key, revision)));
            txn.success.extend(write);
        }
        Ok(txn)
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
    if request == DeleteRangeRequest::default() {
        let text = "is empty, and so are start and end; to delete ALL keys, set start to one zero byte";
        return Err(errors::invalid_range("prefix", text));
    }
    if request.end == UNBOUNDED {
        // The transaction would read this end as no bound at all.
        return Err(errors::invalid_range(
            "end",
            "is the first possible key, so the range is empty",
        ));
    }
    let range = scan_range(&ScanRequest {
        prefix: request.prefix,
        start: request.start,
        end: request.end,
        ..ScanRequest::default()
    })?;
    let [start, end] = [range.start, range.end].map(|bound| match bound {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => UNBOUNDED,
    });
    Ok(TxnRequest::when([], [RequestOp::delete_range(start, end)]))
}

/// Converts the response to a [`TxnHandler::batch_write_txn`].
pub(crate) fn batch_write_response(header: ResponseHeader, txn: &TxnResponse) -> BatchWriteResponse {
    BatchWriteResponse {
        header: Some(header),
        succeeded: txn.succeeded,
        deleted: count_deleted(txn),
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
