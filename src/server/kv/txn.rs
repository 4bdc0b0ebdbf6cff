//! Transactions, range reads and range deletes.

mod response;

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::errors::{self, Reason};
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{
    AlarmType, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use nezha_api::log::request::Request as LogRequest;
use nezha_api::v1::txn_service_client::TxnServiceClient;
use nezha_vlog::Draft;
use nezha_vlog::format::BODY_LEN_MAX;
use tonic::Status;

use super::KvStore;
use super::read::UNCOUNTED_BYTES_MAX;
use super::validate;
use crate::server::admission::{Permit, PermitSlot};
use crate::server::call_context::CallContext;
use crate::server::forward::{CallKind, Route};
use crate::storage::ApplyResult;
use crate::txn::{
    self, InvalidRequest, PrepareError, PreparedTxn, RANGES_BYTES_MAX, RangeError, RangeMemory, Refusal,
    RequestResult, request_draft,
};

use response::key_value;

/// Maximum number of attempts of a transaction whose compared values change while it is proposed.
const ATTEMPTS_MAX: usize = 64;
/// Error message of writes while the alarm CORRUPT is active.
pub const CORRUPT_ALARM: &str = "the alarm CORRUPT is active, so all writes are rejected; compare the members with `kvctl check \
                                 replicas`, then run `etcdctl alarm disarm`";

/// Response to a transaction, with the permit for the bytes of its values.
#[derive(Debug, Default)]
pub struct AdmittedTxn {
    /// The response.
    pub response: TxnResponse,
    /// Held until the response was sent.
    pub permit: Option<Permit>,
}

impl AdmittedTxn {
    /// Returns the result of the only operation, with the header of the transaction.
    pub fn into_single_response(
        mut self,
    ) -> (Option<ResponseHeader>, Option<OperationResponse>, Option<Permit>) {
        let only = self.response.responses.pop().and_then(|only| only.response);
        (self.response.header, only, self.permit)
    }
}

/// Returns a transaction without comparisons.
fn unconditional_txn(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let operations = operations.into_iter().map(Some);
    TxnRequest {
        success: operations.map(|request| RequestOp { request }).collect(),
        ..TxnRequest::default()
    }
}

/// Converts the error of an invalid request.
pub fn invalid(error: InvalidRequest) -> Status {
    let field = match error {
        InvalidRequest::EmptyKey => return errors::key_empty(),
        InvalidRequest::ValueProvided => "value",
        InvalidRequest::LeaseProvided => "lease",
        InvalidRequest::UnknownSort => "sort_order",
        _ => "success",
    };
    errors::invalid_request(field, &error.to_string())
}

/// Returns the error for a request that has changed nothing.
pub fn refused(refusal: Refusal) -> Status {
    let (reason, text) = match refusal {
        Refusal::Conflict => (
            Reason::Overloaded,
            "the compared values changed too often; nothing was changed, retry",
        ),
        Refusal::LeaseNotFound => (
            Reason::LeaseNotFound,
            "lease not found: it has expired, or was revoked",
        ),
        Refusal::LeaseExists => (
            Reason::LeaseExists,
            "a lease already has this id; choose another one",
        ),
        Refusal::LeaseFull => (
            Reason::LimitExceeded,
            "the lease has too many keys: limit 1,000,000 keys or 128 MiB; use another lease",
        ),
        Refusal::KeyNotFound => (
            Reason::KeyNotFound,
            "key not found: `ignore_value` and `ignore_lease` need an existing key",
        ),
        Refusal::TooManyKeys => (
            Reason::LimitExceeded,
            "too many keys in one request: limit 1,000,000 keys, or 128 MiB of keys; use smaller ranges, and fewer range reads in a \
             transaction that writes",
        ),
        Refusal::ResponseTooLarge => (
            Reason::LimitExceeded,
            "response too large: limit 64 MiB of previous values; use smaller ranges, or do not request `prev_kv`",
        ),
        Refusal::Compacted => (Reason::RevisionCompacted, "the store no longer has this revision"),
        Refusal::FutureRevision => (Reason::RevisionInFuture, "this revision does not exist yet"),
        Refusal::Alarm(AlarmType::Corrupt) => (Reason::CorruptCluster, CORRUPT_ALARM),
        Refusal::Alarm(_) => (
            Reason::NoSpace,
            "the alarm NOSPACE is active, so only deletes are accepted; free disk space, then run `etcdctl alarm disarm`",
        ),
        Refusal::TooManyAlarms => (
            Reason::LimitExceeded,
            "too many active alarms: limit 100; run `etcdctl alarm disarm`",
        ),
    };
    errors::refused(reason, text)
}

impl KvStore {
    /// Reads a range on this node or on the leader.
    pub async fn range(
        self: &Arc<Self>,
        mut request: RangeRequest,
        call: CallContext,
    ) -> Result<(RangeResponse, Option<Permit>), Status> {
        // As in etcd, except within a transaction.
        request.revision = request.revision.max(0);
        txn::check_range(&request).map_err(invalid)?;
        if let Some(read) = self.try_read_key(&request, &call).await? {
            return Ok(read);
        }
        let read = self
            .txn(unconditional_txn([Operation::RequestRange(request)]), call)
            .await?;
        match read.into_single_response() {
            (header, Some(OperationResponse::ResponseRange(response)), permit) => {
                Ok((RangeResponse { header, ..response }, permit))
            }
            _ => Err(self.no_response()),
        }
    }

    /// Reads a single key, if this node serves the request and has index entry and value in memory.
    async fn try_read_key(
        &self,
        request: &RangeRequest,
        call: &CallContext,
    ) -> Result<Option<(RangeResponse, Option<Permit>)>, Status> {
        self.node.check_admission()?;
        let is_plain = request.range_end.is_empty() && request.revision == 0 && !txn::has_filters(request);
        if !is_plain || !request.serializable && self.node.route(call)? != Route::Local {
            return Ok(None);
        }
        self.node.read_point(request.serializable, call.deadline).await?;
        let super_version = self.node.store.super_version();
        let found = super_version.index().try_get_at_revision(&request.key);
        let Some((revision, entry)) = found.map_err(|error| self.node.store_error(&error.into()))? else {
            return Ok(None);
        };
        let mut response = RangeResponse {
            header: Some(self.node.etcd_header(revision)),
            count: i64::from(entry.is_some()),
            ..RangeResponse::default()
        };
        let mut permit = None;
        if let Some(entry) = entry.filter(|_| !request.count_only) {
            let mut value = Bytes::new();
            if !request.keys_only {
                if entry.value_len() as u64 > UNCOUNTED_BYTES_MAX {
                    permit = self.responses.try_acquire(entry.value_len() as u64);
                    if permit.is_none() {
                        return Ok(None);
                    }
                }
                let read = super_version.try_read(&entry, &request.key);
                match read.map_err(|error| self.node.store_error(&error))? {
                    Some(read) => value = read,
                    None => return Ok(None),
                }
            }
            response.kvs.push(key_value(request.key.clone(), &entry, value));
        }
        Ok(Some((response, permit)))
    }

    /// Writes a key on this node or on the leader.
    pub async fn put(
        self: &Arc<Self>,
        request: PutRequest,
        call: CallContext,
    ) -> Result<(PutResponse, Option<Permit>), Status> {
        let written = self
            .txn(unconditional_txn([Operation::RequestPut(request)]), call)
            .await?;
        match written.into_single_response() {
            (header, Some(OperationResponse::ResponsePut(response)), permit) => {
                Ok((PutResponse { header, ..response }, permit))
            }
            _ => Err(self.no_response()),
        }
    }

    /// Deletes a range on this node or on the leader.
    pub async fn delete_range(
        self: &Arc<Self>,
        request: DeleteRangeRequest,
        call: CallContext,
    ) -> Result<(DeleteRangeResponse, Option<Permit>), Status> {
        let deleted = self
            .txn(unconditional_txn([Operation::RequestDeleteRange(request)]), call)
            .await?;
        match deleted.into_single_response() {
            (header, Some(OperationResponse::ResponseDeleteRange(response)), permit) => {
                Ok((DeleteRangeResponse { header, ..response }, permit))
            }
            _ => Err(self.no_response()),
        }
    }

    fn no_response(&self) -> Status {
        errors::internal(
            &self.node.name,
            "the transaction has no response to its operation",
            true,
        )
    }
}

/// Why a transaction has failed.
enum Failure {
    Refused(Refusal),
    Prepare(PrepareError),
    Range(RangeError),
}

fn is_too_large(read: &Result<RequestResult, Failure>) -> bool {
    matches!(read, Err(Failure::Range(RangeError::TooLarge(_))))
}

impl KvStore {
    /// Validates a transaction.
    pub fn check_txn(&self, request: &TxnRequest) -> Result<(), txn::InvalidRequest> {
        txn::check(request, self.limits.max_txn_ops)
    }

    /// Runs a transaction on this node or on the leader.
    pub async fn txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: CallContext,
    ) -> Result<AdmittedTxn, Status> {
        self.check_txn(&request).map_err(invalid)?;
        self.check_sizes(&request)?;
        self.node.check_admission()?;
        let only_reads = txn::is_read_only(&request);
        let is_stale = txn::is_serializable(&request);
        if !is_stale && let Route::Forward(leader) = self.node.route(&call)? {
            let kind = if only_reads {
                CallKind::Read
            } else {
                CallKind::Write
            };
            let slot = PermitSlot::default();
            let send = async |channel, request| {
                let counted = self.count_response(channel, kind, slot.clone(), call.deadline);
                let client = TxnServiceClient::new(counted).max_decoding_message_size(usize::MAX);
                client
                    .max_encoding_message_size(MESSAGE_BYTES_MAX)
                    .txn(request)
                    .await
            };
            let response = self.node.forward(leader, &call, kind, request, send).await?;
            return Ok(AdmittedTxn {
                response: response.into_inner(),
                permit: slot.take(),
            });
        }
        if only_reads {
            self.node.read_point(is_stale, call.deadline).await?;
            let (result, permit) = self.read_txn(request, &call).await?;
            return self.txn_response(result, permit, &call).await;
        }
        let permit = self.admit_ranges(&request, &call).await?;
        let result = self.write_txn(request, &call).await?;
        let response = self.txn_response(result, permit, &call).await;
        response.map_err(|status| errors::response_failed(&self.node.name, &status))
    }

    /// Reserves memory for the ranges that a transaction returns after it has written. A write cannot be repeated with a larger
    /// reservation, so this reads the ranges in advance, unless their limits bound their size.
    async fn admit_ranges(&self, request: &TxnRequest, call: &CallContext) -> Result<Option<Permit>, Status> {
        let ranges = txn::returned_ranges(request);
        if ranges.is_empty() {
            return Ok(None);
        }
        let bound = ranges
            .iter()
            .map(txn::range_bytes_max)
            .sum::<u64>()
            .min(RANGES_BYTES_MAX);
        let reads = unconditional_txn(ranges.into_iter().map(Operation::RequestRange));
        for (share, bytes) in self.range_budget.reservations(CallKind::Write) {
            let permit = share.acquire(bytes, call.deadline).await?;
            if bound <= bytes || !is_too_large(&self.read_within(reads.clone(), bytes, call).await?) {
                return Ok(Some(permit));
            }
        }
        unreachable!("the last reservation has the maximum size")
    }

    /// Checks the keys and values of all puts.
    fn check_sizes(&self, request: &TxnRequest) -> Result<(), Status> {
        for operation in request.success.iter().chain(&request.failure) {
            match &operation.request {
                Some(Operation::RequestPut(put)) => {
                    validate::key(&put.key)?;
                    validate::value(&put.value, self.limits.value_bytes_max)?;
                }
                Some(Operation::RequestTxn(nested)) => self.check_sizes(nested)?,
                _ => {}
            }
        }
        Ok(())
    }

    /// Runs a transaction that only reads. Also returns the reservation for its ranges.
    async fn read_txn(
        &self,
        request: TxnRequest,
        call: &CallContext,
    ) -> Result<(RequestResult, Option<Permit>), Status> {
        let has_ranges = !txn::returned_ranges(&request).is_empty();
        for (step, (share, bytes)) in self
            .range_budget
            .reservations(CallKind::Read)
            .into_iter()
            .enumerate()
        {
            let mut permit = None;
            // Reads of a few single keys do not wait behind ranges.
            if has_ranges || step > 0 {
                permit = Some(share.acquire(bytes, call.deadline).await?);
            }
            let read = self.read_within(request.clone(), bytes, call).await?;
            if !is_too_large(&read) {
                return Ok((read.map_err(|failure| self.failed(failure))?, permit));
            }
        }
        Err(self.failed(Failure::Range(RangeError::TooLarge(RANGES_BYTES_MAX))))
    }

    /// Runs a transaction that only reads, with at most `bytes_max` of memory for its keys.
    async fn read_within(
        &self,
        request: TxnRequest,
        bytes_max: u64,
        call: &CallContext,
    ) -> Result<Result<RequestResult, Failure>, Status> {
        let super_version = self.node.store.super_version();
        let read = self.on_cancelable_reader(call, move |is_canceled| {
            for _ in 0..ATTEMPTS_MAX {
                let prepared = txn::prepare(request.clone(), &super_version, is_canceled);
                let (prepared, memory) = (prepared.map_err(Failure::Prepare)?, RangeMemory::new(bytes_max));
                match txn::read(&prepared.txn, &super_version, memory, is_canceled).map_err(Failure::Range)? {
                    Err(Refusal::Conflict) => {}
                    result => return result.map_err(Failure::Refused),
                }
            }
            Err(Failure::Refused(Refusal::Conflict))
        });
        read.await
    }

    async fn write_txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: &CallContext,
    ) -> Result<RequestResult, Status> {
        let super_version = self.node.store.super_version();
        if !txn::reads_values(&request) {
            let prepared = txn::prepare(request, &super_version, &|| false);
            let prepared = prepared.map_err(|error| self.failed(Failure::Prepare(error)))?;
            return self.propose_txn(prepared, call).await?.map_err(refused);
        }
        drop(super_version);
        for _ in 0..ATTEMPTS_MAX {
            let call = self.admit_copies(&request, call).await?;
            let (request, super_version) = (request.clone(), self.node.store.super_version());
            let prepared = self
                .on_cancelable_reader(&call, move |is_canceled| {
                    txn::prepare(request, &super_version, is_canceled)
                })
                .await?;
            let prepared = prepared.map_err(|error| self.failed(Failure::Prepare(error)))?;
            match self.propose_txn(prepared, &call).await? {
                Err(Refusal::Conflict) => {}
                result => return result.map_err(refused),
            }
        }
        Err(refused(Refusal::Conflict))
    }

    /// Reserves memory for the values that `ignore_value` copies into the log entry. The returned context has the permit.
    async fn admit_copies(&self, request: &TxnRequest, call: &CallContext) -> Result<CallContext, Status> {
        let (mut call, keys) = (call.clone(), txn::copied_keys(request));
        if keys.is_empty() {
            return Ok(call);
        }
        let super_version = self.node.store.super_version();
        let read = move || super_version.index().multi_get_meta(&keys);
        let metas = self.on_reader(&call, read).await?;
        let metas = metas.map_err(|error| self.node.store_error(&error.into()))?;
        let bytes = metas.iter().flatten().map(|meta| meta.value_len as u64).sum();
        if bytes > BODY_LEN_MAX {
            return Err(self.failed(Failure::Prepare(PrepareError::TooLarge)));
        }
        call.copies = Some(self.responses.acquire(bytes, call.deadline).await?);
        Ok(call)
    }

    async fn propose_txn(
        self: &Arc<Self>,
        prepared: PreparedTxn,
        call: &CallContext,
    ) -> Result<Result<RequestResult, Refusal>, Status> {
        let draft = request_draft(LogRequest::Txn(prepared.txn), &prepared.values);
        // Two copies of large values would exceed the budget.
        drop(prepared.values);
        if draft.encoded_len() > BODY_LEN_MAX {
            return Err(self.failed(Failure::Prepare(PrepareError::TooLarge)));
        }
        self.write_request(draft, call).await
    }

    /// Proposes a request, and waits for its result.
    pub async fn write_request(
        self: &Arc<Self>,
        draft: Draft,
        call: &CallContext,
    ) -> Result<Result<RequestResult, Refusal>, Status> {
        match self.write(draft, call.clone()).await? {
            ApplyResult::Request(result) => Ok(result.map(|result| *result)),
            other => unreachable!("a request has the result {other:?}"),
        }
    }

    fn failed(&self, failure: Failure) -> Status {
        match failure {
            Failure::Refused(refusal) => refused(refusal),
            Failure::Prepare(PrepareError::Store(error)) | Failure::Range(RangeError::Store(error)) => {
                self.node.store_error(&error)
            }
            Failure::Prepare(error) => errors::refused(Reason::LimitExceeded, &error.to_string()),
            Failure::Range(error) => errors::refused(Reason::LimitExceeded, &error.to_string()),
        }
    }
}
