//! Validates requests as etcd does, in the same order, so that clients receive the same errors.

use std::collections::{BTreeMap, HashSet};

use bytes::{BufMut, Bytes, BytesMut};
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// Maximum number of transactions inside of each other. All members must be able to decode the log entry, and protobuf decoders
/// refuse messages with more than 100 levels, of which a nested transaction takes two.
const LEVELS_MAX: usize = 32;

/// Maximum number of comparisons and operations in total: three lists with the highest limit that kvd accepts. Bounds the time for
/// which a transaction blocks all others.
const TOTAL_MAX: usize = 30_000;

/// Why a request is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidRequest {
    /// A key is empty.
    #[error("key is empty; it needs at least one byte")]
    EmptyKey,
    /// A put has a value, but must keep the current one.
    #[error("`ignore_value` is set, so `value` must be empty")]
    ValueProvided,
    /// A put has a lease, but must keep the current one.
    #[error("`ignore_lease` is set, so `lease` must be 0")]
    LeaseProvided,
    /// A list is too long, or all lists together.
    #[error(
        "too many comparisons or operations: limit {list_max} per list (--max-txn-ops, reduced by the longest list of each enclosing transaction), {TOTAL_MAX} in total; split the transaction or raise --max-txn-ops"
    )]
    TooManyOperations {
        /// Limit of each list in this transaction.
        list_max: usize,
    },
    /// Too many transactions are inside of each other.
    #[error("transactions are nested too deeply: limit {LEVELS_MAX} levels")]
    TooDeep,
    /// Two operations could write the same key.
    #[error("two operations write the same key")]
    DuplicateKey,
    /// Order or target of sorting is unknown.
    #[error("unknown `sort_order` or `sort_target`")]
    UnknownSort,
    /// An operation is not set, or unknown to this version.
    #[error("an operation is not set, or unknown to this version")]
    NoOperation,
}

/// Validates a transaction whose lists have at most `max_txn_ops` comparisons or operations. In a nested transaction, the longest
/// list of each enclosing transaction reduces this limit.
pub fn check(txn: &TxnRequest, max_txn_ops: usize) -> Result<(), InvalidRequest> {
    check_lists(txn, max_txn_ops, LEVELS_MAX, &mut 0)?;
    check_writes(&txn.success)?;
    check_writes(&txn.failure).map(drop)
}

/// Validates a read of a range.
pub fn check_range(request: &RangeRequest) -> Result<(), InvalidRequest> {
    check_key(&request.key)?;
    if SortOrder::try_from(request.sort_order).is_err() || SortTarget::try_from(request.sort_target).is_err()
    {
        return Err(InvalidRequest::UnknownSort);
    }
    Ok(())
}

/// Validates a put.
pub fn check_put(request: &PutRequest) -> Result<(), InvalidRequest> {
    check_key(&request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(InvalidRequest::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(InvalidRequest::LeaseProvided);
    }
    Ok(())
}

/// Validates a delete.
pub fn check_delete_range(request: &DeleteRangeRequest) -> Result<(), InvalidRequest> {
    check_key(&request.key)
}

/// Whether a transaction contains only reads, so that it needs no log entry. As in etcd, a nested transaction counts as a write.
pub fn is_read_only(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))))
}

/// Whether a transaction contains only reads that accept what a member has applied, which may be old.
pub fn is_serializable(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure).peekable();
    // A transaction without operations is linearizable.
    operations.peek().is_some()
        && operations.all(|operation| match &operation.request {
            Some(Request::RequestRange(range)) => range.serializable,
            _ => false,
        })
}

/// Returns a read for each range whose keys the response may contain, in both branches.
pub fn returned_ranges(txn: &TxnRequest) -> Vec<RangeRequest> {
    let mut ranges = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestRange(range)) if !range.range_end.is_empty() => ranges.push(RangeRequest {
                revision: 0,
                ..range.clone()
            }),
            Some(Request::RequestDeleteRange(delete)) if delete.prev_kv && !delete.range_end.is_empty() => {
                ranges.push(RangeRequest {
                    key: delete.key.clone(),
                    range_end: delete.range_end.clone(),
                    ..RangeRequest::default()
                });
            }
            Some(Request::RequestTxn(nested)) => ranges.append(&mut returned_ranges(nested)),
            _ => {}
        }
    }
    ranges
}

fn check_key(key: &Bytes) -> Result<(), InvalidRequest> {
    if key.is_empty() {
        Err(InvalidRequest::EmptyKey)
    } else {
        Ok(())
    }
}

fn check_lists(
    txn: &TxnRequest,
    list_max: usize,
    levels_max: usize,
    total: &mut usize,
) -> Result<(), InvalidRequest> {
    let inner_levels = levels_max.checked_sub(1).ok_or(InvalidRequest::TooDeep)?;
    *total += txn.compare.len() + txn.success.len() + txn.failure.len();
    let too_many = InvalidRequest::TooManyOperations { list_max };
    if *total > TOTAL_MAX {
        return Err(too_many);
    }
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = list_max.checked_sub(longest).ok_or(too_many)?;
    for compare in &txn.compare {
        check_key(&compare.key)?;
    }
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete_range(delete)?,
            Some(Request::RequestTxn(nested)) => check_lists(nested, left, inner_levels, total)?,
            None => return Err(InvalidRequest::NoOperation),
        }
    }
    Ok(())
}

/// Keys that a list of operations could put and delete.
#[derive(Default)]
struct Writes {
    puts: HashSet<Bytes>,
    deletes: Intervals,
}

/// Checks that no key is put twice, or put and deleted. The two lists of one nested transaction exclude each other.
fn check_writes(operations: &[RequestOp]) -> Result<Writes, InvalidRequest> {
    let mut writes = Writes::default();
    for operation in operations {
        if let Some(Request::RequestDeleteRange(delete)) = &operation.request {
            writes.deletes.insert_range(&delete.key, &delete.range_end);
        }
    }
    for operation in operations {
        if let Some(Request::RequestTxn(nested)) = &operation.request {
            let success = check_writes(&nested.success)?;
            let failure = check_writes(&nested.failure)?;
            let other_puts = failure.puts.difference(&success.puts);
            for key in success.puts.iter().chain(other_puts) {
                writes.put(key)?;
            }
            for (start, end) in success.deletes.0.into_iter().chain(failure.deletes.0) {
                writes.deletes.insert(start, end);
            }
        }
    }
    for operation in operations {
        if let Some(Request::RequestPut(put)) = &operation.request {
            writes.put(&put.key)?;
        }
    }
    Ok(writes)
}

impl Writes {
    fn put(&mut self, key: &Bytes) -> Result<(), InvalidRequest> {
        if self.deletes.contains(key) || !self.puts.insert(key.clone()) {
            return Err(InvalidRequest::DuplicateKey);
        }
        Ok(())
    }
}

/// Disjoint key intervals: each start with its excluded end.
#[derive(Default)]
struct Intervals(BTreeMap<Bytes, Bytes>);

impl Intervals {
    /// Adds the keys that a delete selects. As in etcd, a delete without an upper bound (a `range_end` of one zero byte)
    /// adds no keys, so that the same transaction may also put them.
    fn insert_range(&mut self, key: &Bytes, range_end: &Bytes) {
        let mut end = range_end.clone();
        if end.is_empty() {
            let mut next = BytesMut::with_capacity(key.len() + 1);
            next.put_slice(key);
            next.put_u8(0);
            end = next.freeze();
        }
        if end > *key {
            self.insert(key.clone(), end);
        }
    }

    /// Adds an interval that is not empty, and merges it with those that it touches.
    fn insert(&mut self, mut start: Bytes, mut end: Bytes) {
        while let Some((other, other_end)) = self.0.range(..=end.clone()).next_back()
            && *other_end >= start
        {
            let other = other.clone();
            end = end.max(other_end.clone());
            self.0.remove(&other);
            start = start.min(other);
        }
        self.0.insert(start, end);
    }

    fn contains(&self, key: &Bytes) -> bool {
        let before = self.0.range(..=key.clone()).next_back();
        before.is_some_and(|(_, end)| key < end)
    }
}
