//! Serves single keys and short ranges from memory, without a hop to a blocking thread.
//!
//! Each step returns `None` if it would have to wait for the disk or for memory, and `read.rs` then takes the
//! general path for that step.

use bytes::Bytes;
use nezha_api::errors::CallError;
use nezha_api::etcd::{RangeRequest, RangeResponse};
use nezha_connection::memory::{Account, Admitted, Permit, Purpose, UNCOUNTED_BYTES_MAX};
use nezha_store::ValueReader;
use nezha_store::txn::{self, CommandResult, OperationResult, RangeRead};

use super::TxnHandler;
use super::response::ResponseSize;
use crate::gate::call_context::CallContext;

impl TxnHandler {
    /// Reads a single key, if this member has its index entry and its value in memory.
    pub(super) fn try_read_key(
        &self,
        request: &RangeRequest,
        account: &Account,
    ) -> Result<Option<Admitted<RangeResponse>>, CallError> {
        if !request.range_end.is_empty() || request.revision > 0 || txn::has_filters(request) {
            return Ok(None);
        }
        let super_version = self.store.super_version();
        let found = super_version.index().try_get_at_revision(&request.key);
        let Some((revision, entry)) = found.map_err(|error| self.responder.store_error(&error.into()))?
        else {
            return Ok(None);
        };
        let mut response = RangeResponse {
            header: Some(self.responder.etcd_header(revision)),
            count: i64::from(entry.is_some()),
            ..RangeResponse::default()
        };
        let mut permit = None;
        if let Some(entry) = entry.filter(|_| !request.count_only) {
            let mut value = Bytes::new();
            if !request.keys_only {
                if entry.original_len() as u64 > UNCOUNTED_BYTES_MAX {
                    permit = account.try_acquire(Purpose::Response, entry.original_len() as u64);
                    if permit.is_none() {
                        return Ok(None);
                    }
                }
                let read = super_version.try_read(&entry, &request.key);
                match read.map_err(|error| self.responder.store_error(&error))? {
                    Some(read) => value = read,
                    None => return Ok(None),
                }
            }
            response.kvs.push(entry.key_value(request.key.clone(), value));
        }
        Ok(Some(Admitted(response, permit)))
    }

    /// Like [`Self::read_keys`] for a short range, if its index entries are in memory.
    pub(super) async fn try_read_range(
        &self,
        request: &RangeRequest,
        call: &CallContext,
    ) -> Result<Option<(CommandResult, Permit)>, CallError> {
        if !txn::needs_only_its_keys(request) {
            return Ok(None);
        }
        let Some(_turn) = self.readers.turn(call).await else {
            return Ok(None);
        };
        let read = txn::try_read_range(request, &self.store.super_version());
        let Some(result) = read.map_err(|error| self.responder.store_error(&error))? else {
            return Ok(None);
        };
        let permit = call
            .account
            .try_acquire(Purpose::Keys, ResponseSize::of(&result.txn).pairs);
        Ok(permit.map(|permit| (result, permit)))
    }

    /// Creates the response to the only range of `result`, if it is short and its values are in memory.
    pub(super) async fn try_range_response(
        &self,
        result: &mut CommandResult,
        call: &CallContext,
    ) -> Option<Admitted<RangeResponse>> {
        let _turn = self.readers.turn(call).await?;
        let permit = call
            .account
            .try_acquire(Purpose::Response, ResponseSize::of(&result.txn).total())?;
        let [
            OperationResult::Range {
                keys_only,
                read: RangeRead::Done(selected),
                ..
            },
        ] = &mut result.txn.operations[..]
        else {
            return None;
        };
        let mut values = ValueReader::new(result.super_version.clone()?).try_read_all(&selected.pairs)?;
        // Only a range that is sorted by value has read them.
        if *keys_only {
            values.fill(Bytes::new());
        }
        let pairs = std::mem::take(&mut selected.pairs).into_iter().zip(values);
        let response = RangeResponse {
            header: Some(self.responder.etcd_header(result.revision)),
            kvs: Vec::from_iter(pairs.map(|((key, entry), value)| entry.key_value(key, value))),
            more: selected.more,
            count: selected.count.cast_signed(),
        };
        Some(Admitted(response, Some(permit)))
    }
}
