//! Serves ranges and transactions that only read, on the member that was called.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::request_op::Request as TxnOperation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{RangeRequest, RangeResponse, TxnRequest, TxnResponse};
use nezha_store::txn::{self, CommandResult, RANGES_BYTES_MAX, RangeError, RangeMemory, Refusal};
use tonic::Status;
use tonic::body::Body;

use super::range_budget::returned_ranges;
use super::streamed::ResponseType;
use super::{ATTEMPTS_MAX, Failure, TxnHandler, is_too_large, unconditional_txn, validate};
use crate::server::gate::call_context::CallContext;
use crate::server::gate::methods::Access;
use crate::server::memory::admission::{Admitted, Permit, UNCOUNTED_BYTES_MAX};

/// The response to a range or a transaction.
pub enum TxnReply<A> {
    /// A message in memory.
    Whole(Admitted<A>),
    /// The body of a large message, which is encoded while it is sent: see `streamed.rs`.
    Streamed(Body),
}

/// The keys that a transaction has read.
pub(super) struct KeysRead {
    pub(super) result: CommandResult,
    /// The reservation for its ranges.
    pub(super) permit: Option<Permit>,
    /// Whether the smallest reservation was too small.
    is_large: bool,
}

/// Returns the reads of a transaction without nested ones.
fn reads(txn: &TxnRequest) -> impl Iterator<Item = &RangeRequest> {
    let operations = txn.success.iter().chain(&txn.failure);
    operations.filter_map(|operation| match &operation.request {
        Some(TxnOperation::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Whether a transaction needs no read index. As in etcd, a transaction without operations is linearizable.
pub(super) fn is_stale(txn: &TxnRequest) -> bool {
    reads(txn).next().is_some() && reads(txn).all(|range| range.serializable)
}

impl TxnHandler {
    /// Reads a range. Streams a large response, unless it has a single key.
    pub async fn range(
        self: &Arc<Self>,
        mut request: RangeRequest,
        call: CallContext,
    ) -> Result<TxnReply<RangeResponse>, Status> {
        validate::range(&request)?;
        self.node.read_point(request.serializable, &call).await?;
        if let Some(read) = self.try_read_key(&request)? {
            return Ok(TxnReply::Whole(read));
        }
        // As in etcd, except within a transaction.
        request.revision = request.revision.max(0);
        let counts_values = !request.range_end.is_empty();
        let txn = unconditional_txn([TxnOperation::RequestRange(request)]);
        let read = self.read_keys(txn, counts_values, &call).await?;
        if read.is_large {
            return Ok(TxnReply::Streamed(
                self.stream(read, ResponseType::Range, call).await?,
            ));
        }
        let Admitted(mut txn, permit) = self.txn_response(read.result, read.permit, &call).await?;
        let Some(OperationResponse::ResponseRange(only)) = txn.responses.remove(0).response else {
            unreachable!("a response has the type of its operation")
        };
        let header = txn.header;
        Ok(TxnReply::Whole(Admitted(
            RangeResponse { header, ..only },
            permit,
        )))
    }

    /// Runs a transaction that only reads. Streams a large response.
    pub async fn read_only_txn(
        self: &Arc<Self>,
        request: TxnRequest,
        call: CallContext,
    ) -> Result<TxnReply<TxnResponse>, Status> {
        validate::txn(&request, self.max_txn_ops)?;
        self.node.read_point(is_stale(&request), &call).await?;
        let read = self.read_keys(request, true, &call).await?;
        Ok(if read.is_large {
            TxnReply::Streamed(self.stream(read, ResponseType::Txn, call).await?)
        } else {
            TxnReply::Whole(self.txn_response(read.result, read.permit, &call).await?)
        })
    }

    /// Reads a single key, if this member has its index entry and its value in memory.
    fn try_read_key(&self, request: &RangeRequest) -> Result<Option<Admitted<RangeResponse>>, Status> {
        if !request.range_end.is_empty() || request.revision > 0 || txn::has_filters(request) {
            return Ok(None);
        }
        let super_version = self.store.super_version();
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
                    permit = self.kv.responses.try_acquire(entry.value_len() as u64);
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
            response.kvs.push(entry.key_value(request.key.clone(), value));
        }
        Ok(Some(Admitted(response, permit)))
    }

    /// Reads the keys of a transaction that only reads, after its read point. With `counts_values`, the
    /// values must also fit the smallest reservation.
    pub(super) async fn read_keys(
        &self,
        request: TxnRequest,
        counts_values: bool,
        call: &CallContext,
    ) -> Result<KeysRead, Status> {
        validate::sizes(&request, self.kv.value_bytes_max())?;
        for range in reads(&request) {
            self.node.check_applied(range.revision.cast_unsigned())?;
        }
        let has_ranges = !returned_ranges(&request).is_empty();
        let reservations = self.range_budget.reservations(Access::Local);
        for (step, (share, bytes)) in reservations.into_iter().enumerate() {
            // Streamed responses keep only the larger shares, so small ranges do not wait for their slow
            // clients.
            let is_large = step > 0;
            let permit = if is_large {
                // etcd's Go client does not repeat a call after OVERLOADED.
                Some(share.acquire_until(bytes, call.deadline).await?)
            } else if has_ranges {
                Some(share.acquire(bytes, call.deadline).await?)
            } else {
                // Reads of a few single keys do not wait behind ranges.
                None
            };
            let mut memory = RangeMemory::new(bytes);
            memory.counts_values = counts_values && !is_large;
            let read = self.read_within(request.clone(), memory, call).await?;
            if !is_too_large(&read) {
                let result = read.map_err(|failure| self.failure_status(failure))?;
                return Ok(KeysRead {
                    result,
                    permit,
                    is_large,
                });
            }
        }
        Err(self.failure_status(Failure::Range(RangeError::TooLarge(RANGES_BYTES_MAX))))
    }

    /// Runs a transaction that only reads, within `memory`.
    pub(super) async fn read_within(
        &self,
        request: TxnRequest,
        memory: RangeMemory,
        call: &CallContext,
    ) -> Result<Result<CommandResult, Failure>, Status> {
        let super_version = self.store.super_version();
        let counts = self.counts.clone();
        let read = self.kv.on_cancelable_reader(call, move |is_canceled| {
            for _ in 0..ATTEMPTS_MAX {
                let prepared = txn::prepare(request.clone(), &super_version, is_canceled);
                let prepared = prepared.map_err(Failure::Prepare)?;
                match txn::read(
                    &prepared.txn,
                    &super_version,
                    &counts,
                    memory.clone(),
                    is_canceled,
                )
                .map_err(Failure::Range)?
                {
                    Err(Refusal::Conflict) => {}
                    result => return result.map_err(Failure::Refused),
                }
            }
            Err(Failure::Refused(Refusal::Conflict))
        });
        read.await
    }
}
