//! Serves transactions for both APIs, including etcd's Range, Put and DeleteRange, which are treated as
//! single-operation transactions, and the batches of `KvService`.
//!
//! This module validates requests, bounds their memory and builds the responses; `store/txn/` evaluates them.

pub(crate) mod batch;
mod batch_txn;
mod layout;
mod lost_response;
mod prefetch;
mod read;
mod response;
mod streamed;
pub(crate) mod validate;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RequestOp, TxnRequest,
    TxnResponse,
};
use nezha_connection::memory::{Admitted, Permit, Purpose, Reply};
use nezha_store::index::IndexError;
use nezha_store::txn::{
    self, CommandResult, CountCache, PrepareError, PreparedTxn, RangeError, RangeMemory, Refusal,
};
use nezha_store::{ApplyResult, StoreReader, command};
use nezha_vlog::format::BODY_LEN_MAX;
use tokio::time::timeout;

use super::kv::KvHandler;
use crate::api::proposer::Proposer;
use crate::api::readers::{Readers, Steps};
use crate::gate::call_context::CallContext;
use crate::gate::methods::{Access, TXN};
use crate::gate::refusal::refusal_error;
use crate::node_state::{Readiness, Responder};

pub use streamed::TxnReply;

/// Maximum number of attempts for a transaction whose compared values keep changing before it is applied.
const ATTEMPTS_MAX: usize = 64;
/// After this many attempts, a transaction waits until it can hold its keys.
const ATTEMPTS_BEFORE_QUEUE: usize = 4;
/// A transaction releases its keys if reading values takes longer than this, because its client could drag
/// that out.
const HELD_PREPARATION_MAX: Duration = Duration::from_millis(100);
/// For admission, this many comparisons and operations cost as much as one range delete.
const ITEMS_PER_SLOT: usize = 512;
/// Lists up to this many bytes are never refused, and ranges up to this size are not read in advance.
const SMALL_BYTES: u64 = 256 << 10;

/// Serves the transactions of this member. The caller has routed them to it.
pub struct TxnHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) store: Arc<StoreReader>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) readers: Arc<Readers>,
    pub(super) kv: Arc<KvHandler>,
    pub(super) counts: Arc<CountCache>,
    /// See [`nezha_config::Config`].
    pub(super) max_txn_ops: usize,
    pub(super) value_bytes_max: u64,
    pub(super) values_bytes_max: u64,
    pub(super) scan_lifetime: Duration,
}

/// Returns a transaction without comparisons.
pub fn unconditional_txn(operations: impl IntoIterator<Item = TxnOperation>) -> TxnRequest {
    let operations = operations.into_iter().map(Some);
    TxnRequest {
        success: operations.map(|request| RequestOp { request }).collect(),
        ..TxnRequest::default()
    }
}

/// Returns the bytes of memory that a transaction's lists take, excluding keys and values.
fn list_bytes(txn: &TxnRequest) -> usize {
    let operations = txn.success.iter().chain(&txn.failure);
    let nested = operations.map(|operation| match &operation.request {
        Some(TxnOperation::RequestTxn(nested)) => list_bytes(nested),
        _ => 0,
    });
    let lists = size_of_val(&*txn.compare) + size_of_val(&*txn.success) + size_of_val(&*txn.failure);
    lists + nested.sum::<usize>()
}

/// Counts the lists of a transaction before it is routed: they may be 70 times as large as in the admitted
/// message.
///
/// Errors: OVERLOADED, without a wait, because the lists are already in memory.
pub fn admit_lists(txn: &TxnRequest, call: &CallContext) -> Result<Permit, CallError> {
    admit_list_bytes(list_bytes(txn), call)
}

/// Like [`admit_lists`], for any request whose lists take `bytes`.
pub fn admit_list_bytes(bytes: usize, call: &CallContext) -> Result<Permit, CallError> {
    // The gate and a reader thread may each keep a copy.
    let bytes = 3 * bytes as u64;
    let account = &call.account;
    if bytes <= SMALL_BYTES {
        return Ok(account.charge(Purpose::Request, bytes));
    }
    let permit = account.try_acquire(Purpose::Request, bytes);
    permit.ok_or_else(|| account.overloaded(bytes))
}

/// Returns a read for each range whose keys the response may contain, in both branches.
fn returned_ranges(txn: &TxnRequest) -> Vec<RangeRequest> {
    let mut ranges = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(TxnOperation::RequestRange(range)) if !range.range_end.is_empty() => {
                ranges.push(range.clone())
            }
            Some(TxnOperation::RequestDeleteRange(delete))
                if delete.prev_kv && !delete.range_end.is_empty() =>
            {
                ranges.push(RangeRequest {
                    key: delete.key.clone(),
                    range_end: delete.range_end.clone(),
                    ..RangeRequest::default()
                });
            }
            Some(TxnOperation::RequestTxn(nested)) => ranges.append(&mut returned_ranges(nested)),
            _ => {}
        }
    }
    ranges
}

/// Returns the number of comparisons and operations, in all branches.
fn count_items(txn: &TxnRequest) -> usize {
    let operations = txn.success.iter().chain(&txn.failure);
    let counts = operations.map(|operation| match &operation.request {
        Some(TxnOperation::RequestTxn(nested)) => 1 + count_items(nested),
        _ => 1,
    });
    txn.compare.len() + counts.sum::<usize>()
}

/// Returns the cost of applying a transaction, for [`Proposer::admit_range_write`]; 0 if it is cheap.
fn write_cost(txn: &TxnRequest) -> usize {
    validate::range_overlap(txn).max(count_items(txn) / ITEMS_PER_SLOT)
}

/// Why a transaction has failed.
enum Failure {
    Refused(Refusal),
    /// It does not fit into a log entry.
    TooLarge,
    Range(RangeError),
}

impl From<PrepareError> for Failure {
    fn from(error: PrepareError) -> Self {
        match error {
            PrepareError::TooLarge => Failure::TooLarge,
            PrepareError::Read(error) => Failure::Range(error),
        }
    }
}

impl From<IndexError> for Failure {
    fn from(error: IndexError) -> Self {
        Failure::Range(RangeError::Store(error.into()))
    }
}

impl TxnHandler {
    /// Runs a transaction. Its response is not streamed.
    pub async fn txn(self: &Arc<Self>, request: TxnRequest, call: CallContext) -> Reply<TxnResponse> {
        validate::txn(&request, self.max_txn_ops)?;
        if (TXN.access)(&request) == Access::LeaderWrite {
            return self.write(request, call).await;
        }
        self.readiness.read_point(read::is_stale(&request), &call).await?;
        self.read_whole(request, &call).await
    }

    /// Serves etcd's Put as a transaction with one operation.
    pub(crate) async fn put(self: &Arc<Self>, request: PutRequest, call: CallContext) -> Reply<PutResponse> {
        validate::put(&request)?;
        let lease = request.lease;
        let txn = unconditional_txn([TxnOperation::RequestPut(request)]);
        let written = self.write(txn, call).await;
        let Admitted(mut txn, permit) = written.map_err(|error| self.put_error(error, lease))?;
        let Some(OperationResponse::ResponsePut(only)) = txn.responses.remove(0).response else {
            unreachable!("a response has the type of its operation")
        };
        let header = txn.header;
        Ok(Admitted(PutResponse { header, ..only }, permit))
    }

    /// Serves DeleteRange as a transaction with one operation.
    pub(crate) async fn delete_range(
        self: &Arc<Self>,
        request: DeleteRangeRequest,
        call: CallContext,
    ) -> Reply<DeleteRangeResponse> {
        validate::key(&request.key)?;
        let txn = unconditional_txn([TxnOperation::RequestDeleteRange(request)]);
        let Admitted(mut txn, permit) = self.write(txn, call).await?;
        let Some(OperationResponse::ResponseDeleteRange(only)) = txn.responses.remove(0).response else {
            unreachable!("a response has the type of its operation")
        };
        let header = txn.header;
        Ok(Admitted(DeleteRangeResponse { header, ..only }, permit))
    }

    /// Converts the error of a put. As in etcd, an unknown lease precedes an unknown key, except in a
    /// transaction.
    fn put_error(&self, error: CallError, lease: i64) -> CallError {
        let is_key_missing = error.reason == Some(Reason::KeyNotFound);
        if is_key_missing && lease != 0 && matches!(self.store.index().lease(lease), Ok(None)) {
            return refusal_error(Refusal::LeaseNotFound);
        }
        error
    }

    /// Runs a transaction that writes, and whose structure is valid.
    async fn write(self: &Arc<Self>, request: TxnRequest, mut call: CallContext) -> Reply<TxnResponse> {
        validate::sizes(&request, self.value_bytes_max)?;
        self.prefetch_index(&request, &call).await?;
        let permit = self.admit_ranges(&request, &call).await?;
        if let cost @ 1.. = write_cost(&request) {
            self.proposer.admit_range_write(cost, &mut call).await?;
        }
        let result = self.write_txn(request, &call).await?;
        // The response may wait for a slow client.
        call.range_write = None;
        let response = self.txn_response(result, permit, &call).await;
        response.map_err(|error| errors::response_failed(&self.responder.name, &error))
    }

    /// Reserves memory for the ranges that a transaction returns after it has written. A write cannot be
    /// repeated with a larger reservation, so this reads the ranges in advance, unless their limits bound
    /// their size.
    async fn admit_ranges(
        &self,
        request: &TxnRequest,
        call: &CallContext,
    ) -> Result<Option<Permit>, CallError> {
        let mut ranges = returned_ranges(request);
        if ranges.is_empty() {
            return Ok(None);
        }
        // An invalid revision in the branch that does not run must not hide the size of the other ranges.
        let state = self.store.index().state();
        for range in ranges
            .iter_mut()
            .filter(|range| txn::check_revision(range.revision, &state).is_err())
        {
            range.revision = 0;
        }
        let bound: u64 = ranges.iter().map(txn::range_bytes_max).sum();
        if bound <= SMALL_BYTES {
            return call
                .account
                .acquire(Purpose::Keys, bound, call.deadline)
                .await
                .map(Some);
        }
        let reads = unconditional_txn(ranges.into_iter().map(TxnOperation::RequestRange));
        let counts = self.counts.clone();
        let mut steps = Steps::pooled(&self.readers);
        let read = self.with_memory(Purpose::Keys, &mut steps, call, move |files, grow, tier| {
            read::read(&reads, files, &counts, grow, tier).map(drop)
        });
        Ok(Some(read.await?.1))
    }

    async fn write_txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: &CallContext,
    ) -> Result<CommandResult, CallError> {
        if !txn::reads_values(&request) {
            let prepared = txn::prepare(
                request,
                &self.store.super_version(),
                &mut RangeMemory::new(0),
                &|| false,
            );
            let prepared = prepared.map_err(|error| self.call_error(error.into()))?;
            return self.propose_txn(prepared, call).await?.map_err(refusal_error);
        }
        let keys = [txn::compared_keys(&request), txn::copied_keys(&request)].concat();
        let mut hold = None;
        for attempt in 0..ATTEMPTS_MAX {
            if attempt > 0 && hold.is_none() {
                let holding = self.proposer.key_holds.hold(&keys);
                // Many transactions often compare one value, and all but one fail at their next attempt.
                hold = if attempt < ATTEMPTS_BEFORE_QUEUE {
                    holding.now_or_never().flatten()
                } else {
                    call.wait_for("earlier transactions on the same key", holding)
                        .await?
                };
            }
            let mut preparing = pin!(self.prepare_values(&request, call));
            let in_time = timeout(HELD_PREPARATION_MAX, &mut preparing).await;
            let (prepared, mut call) = if let Ok(result) = in_time {
                result?
            } else {
                hold = None;
                preparing.await?
            };
            call.holds_keys = hold.is_some();
            match self.propose_txn(prepared, &call).await? {
                Err(Refusal::Conflict) => {}
                result => return result.map_err(refusal_error),
            }
        }
        Err(refusal_error(Refusal::Conflict))
    }

    /// Reads the values that a transaction compares or copies. The returned context has their memory.
    async fn prepare_values(
        &self,
        request: &TxnRequest,
        call: &CallContext,
    ) -> Result<(PreparedTxn, CallContext), CallError> {
        let request = request.clone();
        let mut steps = Steps::pooled(&self.readers);
        let read = self.with_memory(Purpose::Response, &mut steps, call, move |files, grow, tier| {
            tier.allow_blocking()?;
            let mut memory = RangeMemory::growing(grow);
            let prepared = txn::prepare(request.clone(), files, &mut memory, tier.is_canceled())?;
            Ok((prepared, memory.used()))
        });
        let (prepared, permit) = read.await?;
        let (prepared, copied_bytes) = prepared.map_err(|failure| self.call_error(failure))?;
        permit.resize(copied_bytes);
        let mut call = call.clone();
        call.copies = Some(permit);
        Ok((prepared, call))
    }

    async fn propose_txn(
        self: &Arc<Self>,
        prepared: PreparedTxn,
        call: &CallContext,
    ) -> Result<ApplyResult, CallError> {
        let command = command::txn(call.author(), prepared.txn, &prepared.values);
        // Two copies of large values would exceed the budget.
        drop(prepared.values);
        if command.size() > BODY_LEN_MAX {
            return Err(self.call_error(Failure::TooLarge));
        }
        self.proposer.write_then(command, call.clone(), |_| {}).await
    }

    fn call_error(&self, failure: Failure) -> CallError {
        match failure {
            Failure::Refused(refusal) => refusal_error(refusal),
            Failure::TooLarge => errors::refused(Reason::LimitExceeded, &PrepareError::TooLarge.to_string()),
            Failure::Range(RangeError::Store(error)) => self.responder.store_error(&error),
            Failure::Range(error) => errors::refused(Reason::LimitExceeded, &error.to_string()),
        }
    }
}
