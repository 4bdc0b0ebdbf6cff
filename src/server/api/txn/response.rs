//! Builds the response to a write or to nested transactions as one message, because the leader returns it to
//! the member that has forwarded the call.

use std::sync::Arc;

use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, ResponseHeader, ResponseOp, TxnResponse,
};
use nezha_connection::memory::{Admitted, Permit, Purpose, Reply};
use nezha_store::txn::{
    CommandResult, OperationResult, Pair, RANGES_BYTES_MAX, RangeMemory, RangeRead, TxnResult, pair_bytes,
};
use nezha_store::{Cursor, ReadTier, StoreError, SuperVersion};

use super::layout::WHOLE_BYTES_MAX;
use super::{Failure, TxnHandler};
use crate::api::readers::revoked_error;
use crate::gate::call_context::CallContext;

/// Memory that a response needs, in bytes.
#[derive(Default)]
struct ResponseSize {
    /// Keys with their index entries.
    pairs: u64,
    values: u64,
}

impl ResponseSize {
    fn of(txn: &TxnResult) -> Self {
        let mut size = Self::default();
        size.add_txn(txn);
        size
    }

    fn total(&self) -> u64 {
        self.pairs + self.values
    }

    fn add_txn(&mut self, txn: &TxnResult) {
        for operation in &txn.operations {
            match operation {
                OperationResult::Put { previous, .. } => self.add(previous.as_slice(), false),
                OperationResult::DeleteRange { previous, .. } => self.add(previous, false),
                OperationResult::Range { keys_only, read, .. } => {
                    if let RangeRead::Done(selected) = read {
                        self.add(&selected.pairs, *keys_only);
                    }
                }
                OperationResult::SetDeadline { .. } => {}
                OperationResult::Txn(nested) => self.add_txn(nested),
            }
        }
    }

    fn add(&mut self, pairs: &[Pair], keys_only: bool) {
        self.pairs += pairs.iter().map(pair_bytes).sum::<u64>();
        if !keys_only {
            self.values += pairs
                .iter()
                .map(|(_, entry)| entry.original_len() as u64)
                .sum::<u64>();
        }
    }
}

impl TxnHandler {
    /// Creates the response to a transaction. Reads its values on a blocking thread, when there is memory for
    /// them. `key_permit` is the reservation for its keys, if it has ranges.
    pub(super) async fn txn_response(
        self: &Arc<Self>,
        result: CommandResult,
        key_permit: Option<Permit>,
        call: &CallContext,
    ) -> Reply<TxnResponse> {
        let header = Some(self.responder.etcd_header(result.revision));
        let (response, permit) = if result.txn.has_pairs() {
            let result = self.read_pending(result, call).await?;
            let size = ResponseSize::of(&result.txn);
            let bytes = size.values;
            let limit = self.values_bytes_max;
            if bytes > limit {
                let text = format!(
                    "response too large: {bytes} bytes of values, limit {limit}; use \
                     `limit`, or a separate Range call"
                );
                return Err(errors::refused(Reason::LimitExceeded, &text));
            }
            // The encoded message is a second copy. If it is large, it cannot reuse the memory of other
            // values.
            let copies = if bytes > WHOLE_BYTES_MAX { 2 } else { 1 };
            // Until the deadline, because the transaction may already have written.
            let reserving = call.reserve_until_deadline(Purpose::Response, copies * size.total());
            let pin = self.store.reader_pins().register("response");
            let reserved = pin.handle().unless_revoked(reserving).await;
            let permit = reserved.map_err(|_| revoked_error(call))??;
            drop(key_permit);
            let this = self.clone();
            // The thread holds the permit, because it continues if the client disconnects.
            let convert = move || (this.convert(result.txn, result.super_version.as_ref()), permit);
            let (response, permit) = self.readers.run(call, convert).await?;
            (response?, Some(permit))
        } else {
            (self.convert(result.txn, None)?, None)
        };
        Ok(Admitted(TxnResponse { header, ..response }, permit))
    }

    /// Reads the ranges that apply has left pending, until the deadline or until the client disconnects.
    async fn read_pending(
        &self,
        mut result: CommandResult,
        call: &CallContext,
    ) -> Result<CommandResult, CallError> {
        if result.view.is_none() {
            return Ok(result);
        }
        let read = self.readers.run_cancelable(call, move |is_canceled| {
            result
                .read_pending(RangeMemory::new(RANGES_BYTES_MAX), is_canceled)
                .map(|()| result)
        });
        read.await?
            .map_err(|error| self.call_error(Failure::Range(error)))
    }

    /// Converts the result of a transaction. Blocking if it has pairs: reads their values.
    fn convert(
        &self,
        txn: TxnResult,
        super_version: Option<&Arc<SuperVersion>>,
    ) -> Result<TxnResponse, CallError> {
        let mut gets = Cursor::over_gets(txn.gets(), super_version.cloned());
        self.convert_operations(txn, super_version, &mut gets)
    }

    /// The next rows of `gets` belong to the gets of `txn`.
    fn convert_operations(
        &self,
        txn: TxnResult,
        super_version: Option<&Arc<SuperVersion>>,
        gets: &mut Cursor,
    ) -> Result<TxnResponse, CallError> {
        let mut responses = Vec::with_capacity(txn.operations.len());
        for operation in txn.operations {
            let is_get = operation.as_get().is_some();
            let mut pairs = |pairs: Vec<Pair>, keys_only: bool| {
                let count = pairs.len();
                let rows = if is_get {
                    read_rows(gets, count)
                } else {
                    let values = super_version.filter(|_| !keys_only).cloned();
                    read_rows(&mut Cursor::over(pairs, values), count)
                };
                rows.map_err(|error| self.responder.store_error(&error))
            };
            let response = match operation {
                OperationResult::Put { revision, previous } => OperationResponse::ResponsePut(PutResponse {
                    header: Some(inner_header(revision)),
                    prev_kv: pairs(previous.into_iter().collect(), false)?.pop(),
                }),
                OperationResult::DeleteRange {
                    revision,
                    deleted,
                    previous,
                } => OperationResponse::ResponseDeleteRange(DeleteRangeResponse {
                    header: Some(inner_header(revision)),
                    deleted: deleted.cast_signed(),
                    prev_kvs: pairs(previous, false)?,
                }),
                OperationResult::Range {
                    revision,
                    keys_only,
                    read,
                } => {
                    let RangeRead::Done(selected) = read else { continue };
                    OperationResponse::ResponseRange(RangeResponse {
                        header: Some(inner_header(revision)),
                        kvs: pairs(selected.pairs, keys_only)?,
                        more: selected.more,
                        count: selected.count.cast_signed(),
                    })
                }
                // Only a batch has this operation, and its response is not built here.
                OperationResult::SetDeadline { .. } => continue,
                OperationResult::Txn(nested) => OperationResponse::ResponseTxn(TxnResponse {
                    header: Some(ResponseHeader::default()),
                    ..self.convert_operations(nested, super_version, gets)?
                }),
            };
            responses.push(ResponseOp {
                response: Some(response),
            });
        }
        Ok(TxnResponse {
            header: None,
            succeeded: txn.succeeded,
            responses,
        })
    }
}

/// Returns the next `count` rows of `cursor`. Blocking.
fn read_rows(cursor: &mut Cursor, count: usize) -> Result<Vec<KeyValue>, StoreError> {
    let mut rows = Vec::with_capacity(count);
    for _ in 0..count {
        rows.extend(cursor.next_row(u64::MAX, ReadTier::DISK)?.map(|(pair, _)| pair));
    }
    Ok(rows)
}

/// As in etcd, the headers inside of a transaction have only a revision.
pub(super) fn inner_header(revision: u64) -> ResponseHeader {
    ResponseHeader {
        revision: revision.cast_signed(),
        ..ResponseHeader::default()
    }
}
