//! Serves ranges and read-only transactions on the member that received them.

use std::cell::Cell;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::{RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse};
use nezha_api::v1::GetRequest;
use nezha_connection::memory::{Admitted, Permit, Purpose, Reply, UNCOUNTED_BYTES_MAX};
use nezha_store::index::IndexError;
use nezha_store::txn::{self, CommandResult, CountCache, RANGES_BYTES_MAX, RangeError, RangeMemory, Refusal};
use nezha_store::{ReadTier, StoreError, SuperVersion};
use tonic::Code;

use super::layout::{ResponseType, WHOLE_BYTES_MAX};
use super::{ATTEMPTS_MAX, Failure, TxnHandler, TxnReply, unconditional_txn, validate};
use crate::api::readers::Steps;
use crate::gate::call_context::CallContext;

/// Initial memory reservation for a read's keys, in bytes. It grows as they are read.
const FIRST_BYTES: u64 = 16 << 10;
/// Maximum step by which that reservation grows, in bytes.
const STEP_BYTES_MAX: u64 = 1 << 20;

/// Returns the bytes that a read may use, given those that it needs: see [`RangeMemory::growing`].
type Grow<'a> = &'a dyn Fn(u64) -> u64;

/// Returns the reads of a transaction, including nested ones.
fn reads(txn: &TxnRequest) -> Vec<&RangeRequest> {
    let operations = txn.success.iter().chain(&txn.failure);
    let reads = operations.flat_map(|operation| match &operation.request {
        Some(TxnOperation::RequestRange(range)) => vec![range],
        Some(TxnOperation::RequestTxn(nested)) => reads(nested),
        _ => Vec::new(),
    });
    reads.collect()
}

fn has_nested(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.any(|operation| matches!(operation.request, Some(TxnOperation::RequestTxn(_))))
}

/// Returns a hash of the reads of a transaction.
pub(super) fn hash_reads(txn: &TxnRequest) -> u64 {
    let mut hasher = DefaultHasher::new();
    reads(txn).hash(&mut hasher);
    hasher.finish()
}

/// Whether a transaction needs no read index. As in etcd, a transaction without operations or with nested
/// ones is linearizable.
pub(super) fn is_stale(txn: &TxnRequest) -> bool {
    let reads = reads(txn);
    !reads.is_empty() && !has_nested(txn) && reads.iter().all(|range| range.serializable)
}

impl TxnHandler {
    /// Serves etcd's Range.
    pub(crate) async fn range(
        self: &Arc<Self>,
        mut request: RangeRequest,
        call: CallContext,
    ) -> Result<TxnReply<RangeResponse>, CallError> {
        validate::range(&request)?;
        self.readiness.read_point(request.serializable, &call).await?;
        // As in etcd, except within a transaction.
        request.revision = request.revision.max(0);
        if request.range_end.is_empty() && !txn::has_filters(&request) {
            return self.single_key(request, &call).await.map(TxnReply::Whole);
        }
        let txn = unconditional_txn([TxnOperation::RequestRange(request)]);
        // Boxed, so that the future of a single key stays small.
        Box::pin(self.respond(txn, ResponseType::Range, call)).await
    }

    async fn single_key(&self, request: RangeRequest, call: &CallContext) -> Reply<RangeResponse> {
        let get = GetRequest {
            key: request.key,
            revision: request.revision.cast_unsigned(),
            keys_only: request.keys_only || request.count_only,
            ..GetRequest::default()
        };
        let read = self.kv.read_key(&get, UNCOUNTED_BYTES_MAX, call).await?;
        let count = i64::from(read.entry.is_some());
        let returned = read.entry.filter(|_| !request.count_only);
        let response = RangeResponse {
            header: Some(self.responder.etcd_header(read.revision)),
            kvs: Vec::from_iter(returned.map(|entry| entry.key_value(get.key, read.value))),
            more: false,
            count,
        };
        Ok(Admitted(response, read.permit))
    }

    /// Serves etcd's `RangeStream`: the response of [`Self::range`] in several messages, of any total size.
    pub(crate) async fn range_stream(
        self: &Arc<Self>,
        mut request: RangeRequest,
        call: CallContext,
    ) -> Result<TxnReply<RangeStreamResponse>, CallError> {
        validate::range(&request)?;
        let order = request.sort_order();
        let is_by_key = request.sort_target() == SortTarget::Key;
        if order == SortOrder::Descend || order == SortOrder::Ascend && !is_by_key {
            return Err(errors::plain(
                Code::Unimplemented,
                "RangeStream does not support custom sort orders",
            ));
        }
        if txn::has_filters(&request) {
            return Err(errors::plain(
                Code::Unimplemented,
                "RangeStream does not support revision filters",
            ));
        }
        self.readiness.read_point(request.serializable, &call).await?;
        request.revision = request.revision.max(0);
        if is_by_key && !request.count_only && !request.range_end.is_empty() {
            let body = self.kv.range_stream(request, self.counts.clone(), call).await?;
            return Ok(TxnReply::Streamed(body));
        }
        // A count and a single key need only one message. etcd accepts a `sort_target` without an order, but
        // sorts only within each message. With one message, the whole result is sorted.
        let txn = unconditional_txn([TxnOperation::RequestRange(request)]);
        self.respond(txn, ResponseType::RangeStream, call).await
    }

    /// Runs a transaction that only reads. Streams a large response, unless it has nested transactions.
    pub(crate) async fn read_only_txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: CallContext,
    ) -> Result<TxnReply<TxnResponse>, CallError> {
        validate::txn(&request, self.max_txn_ops)?;
        self.readiness.read_point(is_stale(&request), &call).await?;
        if has_nested(&request) {
            return self.read_whole(request, &call).await.map(TxnReply::Whole);
        }
        self.respond(request, ResponseType::Txn, call).await
    }

    /// Runs a transaction that only reads, after its read point, and builds its response like that of a
    /// write.
    pub(super) async fn read_whole(
        self: &Arc<Self>,
        request: TxnRequest,
        call: &CallContext,
    ) -> Reply<TxnResponse> {
        let mut steps = Steps::pooled(&self.readers);
        let (result, keys) = self.read_keys(request, &mut steps, call, |result| result).await?;
        self.txn_response(result, Some(keys), call).await
    }

    /// Reads the keys of a transaction that only reads, and passes them to `finish` in the same step. Also
    /// returns their permit.
    pub(super) async fn read_keys<T: Send + 'static>(
        &self,
        request: TxnRequest,
        steps: &mut Steps,
        call: &CallContext,
        finish: impl Fn(CommandResult) -> T + Send + Sync + 'static,
    ) -> Result<(T, Permit), CallError> {
        for range in reads(&request) {
            self.readiness.check_applied(range.revision.cast_unsigned())?;
        }
        self.prefetch_index(&request, call).await?;
        let counts = self.counts.clone();
        let read = self.with_memory(Purpose::Keys, steps, call, move |files, grow, tier| {
            read(&request, files, &counts, grow, tier).map(&finish)
        });
        let (result, permit) = read.await?;
        Ok((result.map_err(|failure| self.call_error(failure))?, permit))
    }

    /// Runs `read` as a step, with a permit that it can grow. If the permit cannot grow, releases it, waits
    /// for a larger one, and starts again.
    pub(super) async fn with_memory<T: Send + 'static>(
        &self,
        purpose: Purpose,
        steps: &mut Steps,
        call: &CallContext,
        read: impl Fn(&Arc<SuperVersion>, Grow, ReadTier) -> Result<T, Failure> + Send + Sync + 'static,
    ) -> Result<(Result<T, Failure>, Permit), CallError> {
        let mut bytes = FIRST_BYTES;
        let read = Arc::new(read);
        loop {
            // etcd's Go client does not repeat a call after OVERLOADED.
            let permit = call.reserve_until_deadline(purpose, bytes).await?;
            let read = read.clone();
            let super_version = self.store.super_version();
            let step = steps.run(call, permit, move |permit, tier| {
                let last_needed = Cell::new(0);
                let grow = |needed: u64| {
                    last_needed.set(needed);
                    if needed > permit.bytes() {
                        permit.try_grow((needed + needed.min(STEP_BYTES_MAX)).min(RANGES_BYTES_MAX));
                    }
                    permit.bytes()
                };
                match read(&super_version, &grow, tier) {
                    Err(Failure::Range(RangeError::Store(
                        miss @ StoreError::Index(IndexError::WouldBlock),
                    ))) => Err(miss),
                    result => Ok((result, last_needed.get())),
                }
            });
            let (permit, (result, needed)) = step.await?;
            match result {
                Err(Failure::Range(RangeError::TooLarge(max))) if max < RANGES_BYTES_MAX => {
                    bytes = needed.max(2 * max).clamp(WHOLE_BYTES_MAX, RANGES_BYTES_MAX);
                }
                result => return Ok((result, permit)),
            }
        }
    }
}

/// Runs a transaction that only reads.
pub(super) fn read(
    request: &TxnRequest,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    grow: Grow<'_>,
    tier: ReadTier<'_>,
) -> Result<CommandResult, Failure> {
    if txn::reads_values(request) {
        tier.allow_blocking()?;
    }
    for _ in 0..ATTEMPTS_MAX {
        let mut memory = RangeMemory::growing(grow);
        let prepared = txn::prepare(request.clone(), super_version, &mut memory, tier.is_canceled())?;
        match txn::read(&prepared.txn, super_version, counts, memory, tier).map_err(Failure::Range)? {
            Err(Refusal::Conflict) => {}
            result => return result.map_err(Failure::Refused),
        }
    }
    Err(Failure::Refused(Refusal::Conflict))
}
