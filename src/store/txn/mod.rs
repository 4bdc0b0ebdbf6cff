//! Evaluates transactions. This module only reads; `store/apply/txn.rs` makes the changes to the index.
//!
//! 1. [`prepare()`] converts a valid transaction into its Raft log form. Apply never reads values, so the
//!    leader reads those that the transaction compares or keeps.
//! 2. [`Branch::choose`] evaluates all comparisons against the state before the transaction, and returns the
//!    operations to run.
//! 3. [`collect_range`] collects a range's keys for the response.

mod auth_error;
mod compare;
mod count;
mod detached;
mod pending;
mod prepare;
mod range;
mod read_only;
mod result;

pub use auth_error::AuthError;
pub use compare::{Branch, Step, TxnState};
pub use count::CountCache;
pub use detached::DetachedResult;
pub use pending::PendingRange;
pub use prepare::{PreparedTxn, compared_keys, copied_keys, prepare, reads_values};
pub use range::{
    Overlay, Pair, RANGES_BYTES_MAX, RangeError, RangeMemory, RangeResult, Visitor, collect_range,
    has_filters, key_range, pair_bytes, range_bytes_max, visit_range,
};
pub use read_only::read;
pub use result::{
    CommandError, CommandResult, OperationResult, PrepareError, RangeRead, Refusal, TxnResult, check_revision,
};

/// Maximum number of transactions inside of each other. All members must be able to decode the log entry, and
/// protobuf decoders refuse messages with more than 100 levels, of which a nested transaction takes two.
pub const LEVELS_MAX: usize = 32;
