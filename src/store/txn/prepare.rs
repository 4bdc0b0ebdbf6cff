//! Converts a transaction into its Raft log form, and reads the values that it compares or keeps.

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareTarget, TargetUnion};
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{self, PutRequest, RequestOp, TxnRequest};
use nezha_api::log;
use nezha_api::log::operation::Operation;
use nezha_vlog::format::BODY_LEN_MAX;
use nezha_vlog::record_len;

use super::compare::compare_values;
use super::range::{RangeError, RangeMemory};
use super::result::PrepareError;
use crate::{StoreError, SuperVersion};

/// A transaction as in the log.
#[derive(Debug, Clone, Default)]
pub struct PreparedTxn {
    /// Comparisons and operations, without the values.
    pub txn: log::Txn,
    /// Key and value of each put.
    pub values: Vec<(Bytes, Bytes)>,
}

/// Converts `txn`. The values come from `state`; apply detects if they have changed since. `memory` counts
/// each compared value while it is read, and the copied ones for good.
///
/// Blocking: reads values if a comparison or `ignore_value` needs them, until `is_canceled` returns true.
pub fn prepare(
    txn: TxnRequest,
    state: &SuperVersion,
    memory: &mut RangeMemory,
    is_canceled: &dyn Fn() -> bool,
) -> Result<PreparedTxn, PrepareError> {
    let mut preparer = Preparer {
        state,
        memory,
        is_canceled,
        values: Vec::new(),
        value_bytes: 0,
    };
    let txn = preparer.txn(txn)?;
    Ok(PreparedTxn {
        txn,
        values: preparer.values,
    })
}

/// Whether [`prepare`] reads values.
pub fn reads_values(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    txn.compare
        .iter()
        .any(|compare| compare.target() == CompareTarget::Value)
        || operations.any(|operation| match &operation.request {
            Some(Request::RequestPut(put)) => put.ignore_value,
            Some(Request::RequestTxn(nested)) => reads_values(nested),
            _ => false,
        })
}

/// Returns the single keys whose values [`prepare`] compares.
pub fn compared_keys(txn: &TxnRequest) -> Vec<Bytes> {
    let compares = txn
        .compare
        .iter()
        .filter(|compare| compare.target() == CompareTarget::Value && compare.range_end.is_empty());
    let mut keys = Vec::from_iter(compares.map(|compare| compare.key.clone()));
    for operation in txn.success.iter().chain(&txn.failure) {
        if let Some(Request::RequestTxn(nested)) = &operation.request {
            keys.append(&mut compared_keys(nested));
        }
    }
    keys
}

/// Returns the keys whose values [`prepare`] copies into the transaction.
pub fn copied_keys(txn: &TxnRequest) -> Vec<Bytes> {
    let mut keys = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestPut(put)) if put.ignore_value => keys.push(put.key.clone()),
            Some(Request::RequestTxn(nested)) => keys.append(&mut copied_keys(nested)),
            _ => {}
        }
    }
    keys
}

struct Preparer<'a, 'm> {
    state: &'a SuperVersion,
    memory: &'a mut RangeMemory<'m>,
    is_canceled: &'a dyn Fn() -> bool,
    values: Vec<(Bytes, Bytes)>,
    /// Size of the records of all puts.
    value_bytes: u64,
}

impl Preparer<'_, '_> {
    fn txn(&mut self, txn: TxnRequest) -> Result<log::Txn, PrepareError> {
        let compare = txn.compare.into_iter().map(|compare| self.compare(compare));
        Ok(log::Txn {
            compare: compare.collect::<Result<_, _>>()?,
            success: self.operations(txn.success)?,
            failure: self.operations(txn.failure)?,
        })
    }

    fn operations(&mut self, operations: Vec<RequestOp>) -> Result<Vec<log::Operation>, PrepareError> {
        let convert = |operation: RequestOp| {
            let operation = match operation.request {
                Some(Request::RequestPut(put)) => Some(Operation::Put(self.put(put)?)),
                Some(Request::RequestDeleteRange(delete)) => Some(Operation::DeleteRange(delete)),
                Some(Request::RequestRange(range)) => Some(Operation::Range(range)),
                Some(Request::RequestTxn(nested)) => Some(Operation::Txn(self.txn(nested)?)),
                None => None,
            };
            Ok(log::Operation { operation })
        };
        operations.into_iter().map(convert).collect()
    }

    fn put(&mut self, put: PutRequest) -> Result<log::Put, PrepareError> {
        let mut value = put.value;
        let mut value_revision = None;
        if put.ignore_value {
            let (revision, current) = self.copy_value(&put.key)?;
            value_revision = Some(revision);
            value = current;
        }
        self.value_bytes += record_len(put.key.len(), value.len());
        if self.value_bytes > BODY_LEN_MAX {
            return Err(PrepareError::TooLarge);
        }
        self.values.push((put.key, value));
        Ok(log::Put {
            // The validation limits the number of operations.
            position: self.values.len() as u32 - 1,
            lease: put.lease,
            prev_kv: put.prev_kv,
            ignore_lease: put.ignore_lease,
            value_revision,
            ..log::Put::default()
        })
    }

    /// Returns the revision and the value of `key`; 0 and an empty value if it does not exist.
    fn copy_value(&mut self, key: &[u8]) -> Result<(u64, Bytes), RangeError> {
        let Some(entry) = self.state.index().get(key).map_err(StoreError::from)? else {
            return Ok((0, Bytes::new()));
        };
        let value = self
            .memory
            .while_reading(&entry, || self.state.read(&entry, key))?;
        self.memory.add(value.len() as u64)?;
        Ok((entry.mod_revision, value))
    }

    fn compare(&mut self, mut compare: etcd::Compare) -> Result<log::Compare, PrepareError> {
        let mut values = None;
        // Never in the log: a comparison of a number ignores a value, which may be large.
        let requested = match compare
            .target_union
            .take_if(|operand| matches!(operand, TargetUnion::Value(_)))
        {
            Some(TargetUnion::Value(value)) => value,
            _ => Bytes::new(),
        };
        if CompareTarget::try_from(compare.target) == Ok(CompareTarget::Value) {
            values = Some(compare_values(
                &compare,
                &requested,
                self.state,
                self.memory,
                self.is_canceled,
            )?);
        }
        Ok(log::Compare {
            compare: Some(compare),
            values,
            keys: None,
        })
    }
}
