//! Transactions, in four steps. Each of them only computes; `storage/apply/` changes the index.
//!
//! 1. [`check`] validates the request of a client.
//! 2. [`prepare`] converts it for the Raft log. The leader reads the values that it compares or keeps, because apply reads no
//!    values.
//! 3. [`Branch::choose`] evaluates all comparisons on the state before the transaction, and returns the operations to run.
//! 4. [`select`] selects the keys of a range for the response.

mod branch;
mod check;
mod prepare;
mod read;
mod result;
mod select;

use std::ops::Bound;

use bytes::Bytes;
use nezha_api::log::{Request, request::Request as LogRequest};
use nezha_vlog::Draft;
use prost::Message;

pub use branch::{Branch, Step, TxnState};
pub use check::{
    InvalidRequest, check, check_delete_range, check_put, check_range, is_read_only, is_serializable,
    returned_ranges,
};
pub use prepare::{PrepareError, PreparedTxn, copied_keys, prepare, reads_values};
pub use read::read;
pub use result::{OperationResult, RangeRead, Refusal, RequestResult, TxnResult, check_revision};
pub use select::{
    Overlay, Pair, RANGES_BYTES_MAX, RangeError, RangeMemory, RangeResult, Visitor, has_filters, pair_bytes,
    range_bytes_max, select, visit_range,
};

use crate::storage::index::ScanRange;

/// Creates the proposal of a request.
pub fn request_draft(request: LogRequest, values: &[(Bytes, Bytes)]) -> Draft {
    let request = Request {
        request: Some(request),
    };
    Draft::request(&request.encode_to_vec(), values)
}

/// Returns the keys that `key` and `range_end` select in etcd's API.
///
/// Empty `range_end`: only `key`. One zero byte: all keys from `key` on.
pub fn key_range(key: &Bytes, range_end: &Bytes) -> ScanRange {
    let end = match &range_end[..] {
        [] => Bound::Included(key.clone()),
        [0] => Bound::Unbounded,
        _ => Bound::Excluded(range_end.clone()),
    };
    ScanRange {
        start: Bound::Included(key.clone()),
        end,
        reverse: false,
    }
}
