//! The results and errors of transactions, before any values are read.

use std::fmt;
use std::sync::Arc;

use nezha_api::etcd::AlarmType;
use nezha_api::log::LeaseGrant;
use nezha_vlog::format::BODY_LEN_MAX;

use super::auth_error::AuthError;
use super::pending::PendingRange;
use super::range::{Pair, RangeError, RangeMemory, RangeResult};
use crate::index::{AppliedState, IndexError};
use crate::{PinnedView, SuperVersion};

/// Result of a command. It has the results of its operations only if apply was asked for them.
pub struct CommandResult {
    /// Revision of the store after the command.
    pub revision: u64,
    /// Raft log index of the command.
    pub log_index: u64,
    /// Result of a transaction.
    pub txn: TxnResult,
    /// The lease that the command has granted.
    pub lease: Option<LeaseGrant>,
    /// Keeps the files with the values of the returned pairs.
    pub super_version: Option<Arc<SuperVersion>>,
    /// The state before the command, as long as a range is pending.
    pub view: Option<PinnedView>,
}

impl CommandResult {
    /// Reads the pending ranges, within `memory` for all of them, and releases the view.
    ///
    /// Blocking: reads the index, until `is_canceled` returns true.
    pub fn read_pending(
        &mut self,
        mut memory: RangeMemory,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), RangeError> {
        let Some(view) = self.view.take() else {
            return Ok(());
        };
        for read in self.txn.range_reads() {
            if let RangeRead::Pending(range) = read {
                *read = RangeRead::Done(view.read(range, &mut memory, is_canceled)?);
            }
        }
        Ok(())
    }
}

impl fmt::Debug for CommandResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CommandResult")
            .field("revision", &self.revision)
            .field("txn", &self.txn)
            .finish_non_exhaustive()
    }
}

/// Result of a transaction.
#[derive(Debug, Clone, Default)]
pub struct TxnResult {
    /// Whether all comparisons hold.
    pub succeeded: bool,
    /// Results of the operations that ran.
    pub operations: Vec<OperationResult>,
}

impl TxnResult {
    /// Returns the reads of all ranges in their order, including those of nested transactions.
    pub(crate) fn range_reads(&mut self) -> Vec<&mut RangeRead> {
        let mut reads = Vec::new();
        for operation in &mut self.operations {
            match operation {
                OperationResult::Range { read, .. } => reads.push(read),
                OperationResult::Txn(nested) => reads.append(&mut nested.range_reads()),
                OperationResult::Put { .. }
                | OperationResult::DeleteRange { .. }
                | OperationResult::SetDeadline { .. } => {}
            }
        }
        reads
    }

    /// Returns the pairs of all [gets](OperationResult::as_get) in their order, including those of nested
    /// transactions. One cursor reads their values, so that the disk works on many of them at once.
    pub fn gets(&self) -> Vec<Pair> {
        let mut gets = Vec::new();
        for operation in &self.operations {
            match operation {
                OperationResult::Txn(nested) => gets.append(&mut nested.gets()),
                other => gets.extend(other.as_get().cloned()),
            }
        }
        gets
    }

    /// Whether the response may contain keys.
    pub fn has_pairs(&self) -> bool {
        self.operations.iter().any(|operation| match operation {
            OperationResult::Put { previous, .. } => previous.is_some(),
            OperationResult::DeleteRange { previous, .. } => !previous.is_empty(),
            OperationResult::Range { read, .. } => match read {
                RangeRead::Done(selected) => !selected.pairs.is_empty(),
                RangeRead::Pending(_) => true,
            },
            OperationResult::SetDeadline { .. } => false,
            OperationResult::Txn(nested) => nested.has_pairs(),
        })
    }
}

/// Result of an operation of a transaction, with the revision after it.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "each variant describes its fields")]
pub enum OperationResult {
    /// `previous`: if it was requested and the key existed.
    Put { revision: u64, previous: Option<Pair> },
    /// `deleted`: number of keys. `previous`: if they were requested.
    DeleteRange {
        revision: u64,
        deleted: u64,
        previous: Vec<Pair>,
    },
    /// `keys`: number of selected keys that exist. The revision stays the same.
    SetDeadline { keys: u64 },
    /// `keys_only`: the response needs no values.
    Range {
        revision: u64,
        keys_only: bool,
        read: RangeRead,
    },
    /// A nested transaction.
    Txn(TxnResult),
}

impl OperationResult {
    /// Returns the pair of a get: an operation whose response has exactly one value.
    pub fn as_get(&self) -> Option<&Pair> {
        let pairs = match self {
            Self::Put { previous, .. } => previous.as_slice(),
            Self::DeleteRange { previous, .. } => previous.as_slice(),
            Self::Range {
                keys_only: false,
                read: RangeRead::Done(selected),
                ..
            } => selected.pairs.as_slice(),
            Self::Range { .. } | Self::SetDeadline { .. } | Self::Txn(_) => return None,
        };
        pairs.first().filter(|_| pairs.len() == 1)
    }
}

/// Keys of a range in a transaction that writes.
#[derive(Debug, Clone)]
pub enum RangeRead {
    /// The keys were read.
    Done(RangeResult),
    /// [`CommandResult::read_pending`] has not read them yet.
    Pending(Box<PendingRange>),
}

/// Why a command has no result.
#[derive(Debug)]
pub enum CommandError {
    /// All replicas refuse it, and continue with the next one.
    Refused(Refusal),
    /// The index of this member has failed.
    Index(IndexError),
}

impl CommandError {
    /// Returns the refusal for the client. Errors: the index has failed.
    pub fn into_refusal(self) -> Result<Refusal, IndexError> {
        match self {
            CommandError::Refused(refusal) => Ok(refusal),
            CommandError::Index(error) => Err(error),
        }
    }
}

impl From<Refusal> for CommandError {
    fn from(refusal: Refusal) -> Self {
        CommandError::Refused(refusal)
    }
}

impl From<AuthError> for CommandError {
    fn from(error: AuthError) -> Self {
        Refusal::Auth(error).into()
    }
}

impl From<IndexError> for CommandError {
    fn from(error: IndexError) -> Self {
        CommandError::Index(error)
    }
}

/// Why a command has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refusal {
    /// A value or the membership has changed since the leader has read it. The leader must prepare the
    /// command again.
    Conflict,
    /// No lease has this id.
    LeaseNotFound,
    /// A lease has this id.
    LeaseExists,
    /// The lease has too many keys.
    LeaseFull,
    /// A key whose deadline shall change has a lease.
    HasLease,
    /// A put must keep the value or the lease of a key that does not exist.
    KeyNotFound,
    /// Ranges select too many keys to delete or to compare.
    TooManyKeys,
    /// The previous values to return are too large.
    ResponseTooLarge,
    /// The requested revision is compacted. Contains the oldest revision that can be read.
    Compacted(u64),
    /// The requested revision does not exist yet. Contains the current revision.
    FutureRevision(u64),
    /// An import needs a store without keys and leases.
    NotEmpty,
    /// The users of an import conflict with those of the store.
    HasUsers,
    /// An import is unfinished.
    Importing,
    /// A step does not belong to the import that has begun last.
    ImportReplaced,
    /// The store has other numbers of keys or leases than the last step of the import states.
    ImportIncomplete,
    /// An alarm forbids the change.
    Alarm(AlarmType),
    /// Too many alarms are active.
    TooManyAlarms,
    /// The command needs this feature level, which the cluster does not have yet.
    FeatureLevel(u32),
    /// The caller lacks a permission, or a change of users or roles is invalid.
    Auth(AuthError),
}

/// Returns the revision at which a request reads; `requested` 0 means the current one. Errors: the store does
/// not have it. (I14)
pub fn check_revision(requested: impl Into<i128>, state: &AppliedState) -> Result<u64, Refusal> {
    match u64::try_from(requested.into()) {
        Ok(0) => Ok(state.revision),
        Ok(requested) if requested > state.revision => Err(Refusal::FutureRevision(state.revision)),
        Ok(requested) if requested >= state.compacted() => Ok(requested),
        _ => Err(Refusal::Compacted(state.compacted())),
    }
}

/// Why a transaction cannot be prepared.
#[derive(Debug, thiserror::Error)]
pub enum PrepareError {
    /// It does not fit into a log entry.
    #[error("transaction too large: limit {BODY_LEN_MAX} bytes; split it")]
    TooLarge,
    /// A value cannot be read, or has no memory, or the caller no longer waits.
    #[error(transparent)]
    Read(#[from] RangeError),
}
