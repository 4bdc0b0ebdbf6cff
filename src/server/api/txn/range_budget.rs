//! Limits the memory for the keys that all range reads and transactions of a node return. (I12)
//!
//! The size of a range is unknown until it is read. Each call therefore first reads with a small reservation.
//! If the keys do not fit, the call reads again with the next larger one. At the end, it releases the bytes
//! that it has not used. Each size has its own share of the budget, so that a small range does not wait
//! behind large ones.

use std::time::Duration;

use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{RangeRequest, TxnRequest};

use crate::server::gate::methods::Access;
use crate::server::memory::admission::Budget;
use nezha_store::txn::RANGES_BYTES_MAX;

/// Sizes of the reservations below [`RANGES_BYTES_MAX`], in bytes.
const SMALL_BYTES: u64 = 2 << 20;
const MEDIUM_BYTES: u64 = 16 << 20;

/// The memory for the keys of ranges on one node.
pub struct RangeBudget {
    small_reads: Budget,
    /// Separate from the reads, because writes may wait long for a majority.
    small_writes: Budget,
    medium: Budget,
    /// Fits one read of [`RANGES_BYTES_MAX`], and some responses that slow clients still receive.
    pub large: Budget,
}

impl RangeBudget {
    /// Creates the budget of the node called `node`. Calls wait at most `wait` for a reservation.
    pub fn new(node: &str, wait: Duration) -> Self {
        Self {
            small_reads: Budget::new("small ranges", node, 64 * SMALL_BYTES, wait),
            small_writes: Budget::new("small ranges of writes", node, 64 * SMALL_BYTES, wait),
            medium: Budget::new("medium ranges", node, 4 * MEDIUM_BYTES, wait),
            large: Budget::new("large ranges", node, RANGES_BYTES_MAX + (64 << 20), wait),
        }
    }

    /// Returns the reservations that a call tries in this order: the share, and the number of bytes.
    pub fn reservations(&self, access: Access) -> [(&Budget, u64); 3] {
        let small = if access == Access::LeaderWrite {
            &self.small_writes
        } else {
            &self.small_reads
        };
        [
            (small, SMALL_BYTES),
            (&self.medium, MEDIUM_BYTES),
            (&self.large, RANGES_BYTES_MAX),
        ]
    }
}

/// Returns a read for each range whose keys the response may contain, in both branches.
pub fn returned_ranges(txn: &TxnRequest) -> Vec<RangeRequest> {
    let mut ranges = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match &operation.request {
            Some(Request::RequestRange(range)) if !range.range_end.is_empty() => ranges.push(range.clone()),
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
