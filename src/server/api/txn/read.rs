//! Serves ranges and read-only transactions on the member that received them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{RangeRequest, RangeResponse, RangeStreamResponse, TxnRequest, TxnResponse};
use nezha_connection::memory::{Admitted, Permit, Purpose, Reply};
use nezha_store::SuperVersion;
use nezha_store::txn::{self, CommandResult, CountCache, RANGES_BYTES_MAX, RangeError, RangeMemory, Refusal};
use tonic::Code;
use tonic::body::Body;

use super::response::ResponseSize;
use super::streamed::{ResponseType, reject_first_retry};
use super::{ATTEMPTS_MAX, Failure, TxnHandler, unconditional_txn, validate};
use crate::gate::call_context::CallContext;

/// Initial memory reservation for a read's keys, in bytes. It grows as they are read.
const FIRST_BYTES: u64 = 16 << 10;
/// Maximum step by which that reservation grows, in bytes.
const STEP_BYTES_MAX: u64 = 1 << 20;
/// Responses with more bytes of keys and values than this are streamed.
pub(super) const WHOLE_BYTES_MAX: u64 = 2 << 20;

/// The response to a range or a transaction.
pub enum TxnReply<A> {
    /// A message in memory.
    Whole(Admitted<A>),
    /// The body of a large message, which is encoded while it is sent: see `streamed.rs`.
    Streamed(Body),
}

/// Whether the response with `result` is streamed. `keys` counts its keys.
pub(super) fn is_large(result: &CommandResult, keys: &Permit) -> bool {
    // The first check avoids a pass over many keys.
    keys.bytes() > WHOLE_BYTES_MAX || ResponseSize::of(&result.txn).total() > WHOLE_BYTES_MAX
}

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
    /// Reads a range. Streams a large response, unless it has a single key.
    pub(crate) async fn range(
        self: &Arc<Self>,
        mut request: RangeRequest,
        call: CallContext,
    ) -> Result<TxnReply<RangeResponse>, CallError> {
        validate::range(&request)?;
        self.readiness.read_point(request.serializable, &call).await?;
        if let Some(read) = self.try_read_key(&request, &call.account)? {
            return Ok(TxnReply::Whole(read));
        }
        // As in etcd, except within a transaction.
        request.revision = request.revision.max(0);
        let is_range = !request.range_end.is_empty();
        let cached = self.try_read_range(&request, &call).await?;
        let txn = unconditional_txn([TxnOperation::RequestRange(request)]);
        let hash = hash_reads(&txn);
        reject_first_retry(&call, hash)?;
        let (mut result, keys) = match cached {
            Some(cached) => cached,
            None => self.read_keys(txn, &call).await?,
        };
        if is_range && is_large(&result, &keys) {
            return Ok(TxnReply::Streamed(
                self.stream(result, keys, ResponseType::Range, hash, call).await?,
            ));
        }
        if is_range && let Some(response) = self.try_range_response(&mut result, &call).await {
            return Ok(TxnReply::Whole(response));
        }
        self.range_response(result, keys, &call)
            .await
            .map(TxnReply::Whole)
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
        let (result, keys) = self.read_keys(txn, &call).await?;
        let Admitted(range, permit) = self.range_response(result, keys, &call).await?;
        let range_response = Some(range);
        Ok(TxnReply::Whole(Admitted(
            RangeStreamResponse { range_response },
            permit,
        )))
    }

    /// Creates the response to the only range of `result`, in memory. `keys` counts its keys.
    async fn range_response(
        self: &Arc<Self>,
        result: CommandResult,
        keys: Permit,
        call: &CallContext,
    ) -> Reply<RangeResponse> {
        let Admitted(mut txn, permit) = self.txn_response(result, Some(keys), call).await?;
        let Some(OperationResponse::ResponseRange(only)) = txn.responses.remove(0).response else {
            unreachable!("a response has the type of its operation")
        };
        let header = txn.header;
        Ok(Admitted(RangeResponse { header, ..only }, permit))
    }

    /// Runs a transaction that only reads. Streams a large response, unless it has nested transactions.
    pub(crate) async fn read_only_txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: CallContext,
    ) -> Result<TxnReply<TxnResponse>, CallError> {
        validate::txn(&request, self.max_txn_ops)?;
        self.readiness.read_point(is_stale(&request), &call).await?;
        let hash = hash_reads(&request);
        let is_nested = has_nested(&request);
        reject_first_retry(&call, hash)?;
        let (result, keys) = self.read_keys(request, &call).await?;
        Ok(if !is_nested && is_large(&result, &keys) {
            TxnReply::Streamed(self.stream(result, keys, ResponseType::Txn, hash, call).await?)
        } else {
            TxnReply::Whole(self.txn_response(result, Some(keys), &call).await?)
        })
    }

    /// Reads the keys of a transaction that only reads, after its read point. Also returns their permit.
    pub(super) async fn read_keys(
        &self,
        request: TxnRequest,
        call: &CallContext,
    ) -> Result<(CommandResult, Permit), CallError> {
        validate::sizes(&request, self.value_bytes_max)?;
        for range in reads(&request) {
            self.readiness.check_applied(range.revision.cast_unsigned())?;
        }
        self.prefetch_index(&request, call).await?;
        let (result, permit) = self.read_counted(request, call).await?;
        Ok((result.map_err(|failure| self.call_error(failure))?, permit))
    }

    /// Runs a transaction that only reads. Its permit grows with the keys.
    pub(super) async fn read_counted(
        &self,
        request: TxnRequest,
        call: &CallContext,
    ) -> Result<(Result<CommandResult, Failure>, Permit), CallError> {
        let counts = self.counts.clone();
        self.count_keys(call, move |files, grow, is_canceled| {
            read(&request, files, &counts, grow, is_canceled)
        })
        .await
    }

    /// Runs `read` on a blocking thread, with a permit for its keys that it can grow. If the permit cannot
    /// grow, releases it, waits for a larger one, and starts again.
    pub(super) async fn count_keys<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl Fn(&Arc<SuperVersion>, &dyn Fn(u64) -> u64, &dyn Fn() -> bool) -> Result<T, Failure>
        + Send
        + Sync
        + 'static,
    ) -> Result<(Result<T, Failure>, Permit), CallError> {
        let mut bytes = FIRST_BYTES;
        let read = Arc::new(read);
        loop {
            // etcd's Go client does not repeat a call after OVERLOADED.
            let permit = call.reserve_until_deadline(Purpose::Keys, bytes).await?;
            let read = read.clone();
            let super_version = self.store.super_version();
            let read = self.readers.run_cancelable(call, move |is_canceled| {
                let grow = |needed: u64| {
                    if needed > permit.bytes() {
                        permit.try_grow((needed + needed.min(STEP_BYTES_MAX)).min(RANGES_BYTES_MAX));
                    }
                    permit.bytes()
                };
                (read(&super_version, &grow, is_canceled), permit)
            });
            match read.await? {
                (Err(Failure::Range(RangeError::TooLarge(max))), _) if max < RANGES_BYTES_MAX => {
                    bytes = (2 * max).clamp(WHOLE_BYTES_MAX, RANGES_BYTES_MAX);
                }
                read => return Ok(read),
            }
        }
    }
}

/// Runs a transaction that only reads. Blocking. `grow`: see [`RangeMemory::growing`].
fn read(
    request: &TxnRequest,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    grow: &dyn Fn(u64) -> u64,
    is_canceled: &dyn Fn() -> bool,
) -> Result<CommandResult, Failure> {
    for _ in 0..ATTEMPTS_MAX {
        let prepared = txn::prepare(request.clone(), super_version, is_canceled).map_err(Failure::Prepare)?;
        let read = txn::read(
            &prepared.txn,
            super_version,
            counts,
            RangeMemory::growing(grow),
            is_canceled,
        );
        match read.map_err(Failure::Range)? {
            Err(Refusal::Conflict) => {}
            result => return result.map_err(Failure::Refused),
        }
    }
    Err(Failure::Refused(Refusal::Conflict))
}
