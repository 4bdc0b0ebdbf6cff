//! Results of transactions, without values.

use std::fmt;
use std::sync::Arc;

use nezha_api::etcd::{AlarmType, RangeRequest};
use tokio::sync::oneshot;

use super::select::{Pair, RangeError, RangeResult};
use crate::storage::SuperVersion;

/// Result of a request on the member that has proposed it.
pub struct RequestResult {
    /// Revision of the store after the request.
    pub revision: u64,
    /// Raft log index of the request.
    pub log_index: u64,
    /// Result of a transaction.
    pub txn: TxnResult,
    /// Keeps the files with the values of the returned pairs.
    pub super_version: Option<Arc<SuperVersion>>,
}

impl fmt::Debug for RequestResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestResult")
            .field("revision", &self.revision)
            .field("txn", &self.txn)
            .finish_non_exhaustive()
    }
}

/// Result of a transaction.
#[derive(Debug, Default)]
pub struct TxnResult {
    /// Whether all comparisons hold.
    pub succeeded: bool,
    /// Results of the operations that ran.
    pub operations: Vec<OperationResult>,
}

/// Result of an operation of a transaction, with the revision after it.
#[derive(Debug)]
pub enum OperationResult {
    /// The previous pair, if it was requested and the key existed.
    Put(u64, Option<Pair>),
    /// Number of deleted keys, and their pairs if they were requested.
    DeleteRange(u64, u64, Vec<Pair>),
    /// The keys of a range.
    Range(u64, RangeRequest, RangeRead),
    /// A nested transaction.
    Txn(TxnResult),
}

/// Keys of a range in a transaction that writes.
#[derive(Debug)]
pub enum RangeRead {
    /// The keys were read.
    Done(RangeResult),
    /// Another thread reads the range.
    Pending(oneshot::Receiver<Result<RangeResult, RangeError>>),
}

impl Default for RangeRead {
    fn default() -> Self {
        RangeRead::Done(RangeResult::default())
    }
}

/// Why a request has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A key has changed since the leader has read its value. It must prepare the transaction again.
    Conflict,
    /// No lease has this id.
    LeaseNotFound,
    /// A lease has this id.
    LeaseExists,
    /// The lease has too many keys.
    LeaseFull,
    /// A put must keep the value or the lease of a key that does not exist.
    KeyNotFound,
    /// Ranges select too many keys to delete or to compare.
    TooManyKeys,
    /// The previous values to return are too large.
    ResponseTooLarge,
    /// The requested revision is older than the store keeps.
    Compacted,
    /// The requested revision does not exist yet.
    FutureRevision,
    /// An alarm forbids the change.
    Alarm(AlarmType),
    /// Too many alarms are active.
    TooManyAlarms,
}

/// Checks the revision of a read. The store keeps only the current one.
pub fn check_revision(requested: i64, current: u64) -> Result<(), Refusal> {
    let current = current.cast_signed();
    match requested {
        0 => Ok(()),
        requested if requested > current => Err(Refusal::FutureRevision),
        requested if requested < current => Err(Refusal::Compacted),
        _ => Ok(()),
    }
}
