//! Transaction results in a form that a member can keep, in case the client loses the response and asks
//! again.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use nezha_api::log::LeaseGrant;
use prost::Message;

use super::range::{RangeError, RangeMemory};
use super::result::{CommandResult, OperationResult, RangeRead, TxnResult, check_revision};
use crate::index::{IndexEntry, ValueLocation};
use crate::read::super_version::find_write;
use crate::{PinnedView, ReadTier, StoreError, SuperVersion};

/// Memory of an operation, or of a key with its index entry, without the bytes of keys and values.
const ITEM_BYTES: usize = 256;

/// A [`CommandResult`] that pins no files, so that it never delays GC. Cheap to clone.
#[derive(Debug, Clone)]
pub struct DetachedResult {
    revision: u64,
    /// `None` for a single put without a previous value, which is the most common write.
    details: Option<Arc<Details>>,
}

#[derive(Debug)]
struct Details {
    txn: TxnResult,
    lease: Option<LeaseGrant>,
    /// The value locations in `txn` are valid as long as this is the current SuperVersion.
    files: Weak<SuperVersion>,
}

impl DetachedResult {
    /// Whether a command has changed nothing but may have read, so that it may run again.
    pub fn is_repeatable(result: &CommandResult) -> bool {
        !result.txn.operations.is_empty() && !has_changed_keys(&result.txn)
    }

    /// Copies `result`. Returns `None` if [`DetachedResult::heap_bytes`] would exceed `bytes_max`.
    pub fn of(result: &CommandResult, bytes_max: usize) -> Option<Self> {
        let details = match result.txn.operations[..] {
            [OperationResult::Put { previous: None, .. }] if result.txn.succeeded => None,
            _ if ITEM_BYTES + txn_bytes(&result.txn) > bytes_max => return None,
            _ => Some(Arc::new(Details {
                txn: deep_copy(&result.txn),
                lease: result.lease,
                files: result
                    .super_version
                    .as_ref()
                    .map_or_else(Weak::new, Arc::downgrade),
            })),
        };
        let revision = result.revision;
        Some(Self { revision, details })
    }

    /// Returns the memory that it takes on the heap, in bytes.
    pub fn heap_bytes(&self) -> usize {
        self.details
            .as_ref()
            .map_or(0, |details| ITEM_BYTES + txn_bytes(&details.txn))
    }

    /// Returns the result without files. Its keys and values cannot be read.
    pub fn to_result(&self) -> CommandResult {
        let revision = self.revision;
        let previous = None;
        let put = || TxnResult {
            succeeded: true,
            operations: vec![OperationResult::Put { revision, previous }],
        };
        CommandResult {
            revision,
            log_index: 0,
            lease: self.details.as_ref().and_then(|details| details.lease),
            txn: self
                .details
                .as_ref()
                .map_or_else(put, |details| details.txn.clone()),
            super_version: None,
            view: None,
        }
    }

    /// Returns the result with its values in `current`, and reads its pending ranges from the history. `None`
    /// if the history no longer has them.
    ///
    /// Blocking: reads the index, until `is_canceled` returns true.
    pub fn attach(
        &self,
        current: Arc<SuperVersion>,
        memory: RangeMemory,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<Option<CommandResult>, RangeError> {
        let files = self.details.as_ref().map(|details| details.files.as_ptr());
        let is_moved = files != Some(Arc::as_ptr(&current));
        let mut result = self.to_result();
        let view = PinnedView::of(current.clone(), ReadTier::DISK).map_err(StoreError::from)?;
        for read in result.txn.range_reads() {
            if let RangeRead::Pending(range) = read {
                if range.request.revision == 0 {
                    range.request.revision = result.revision.cast_signed() - 1;
                }
                if check_revision(range.request.revision, view.view().state()).is_err() {
                    return Ok(None);
                }
            }
        }
        let mut has_values = Ok(true);
        visit_keys(&mut result.txn, &mut |key, entry| {
            let entry = entry.filter(|entry| is_moved && matches!(entry.location, ValueLocation::At(_)));
            if let (Some(entry), Ok(true)) = (entry, &has_values) {
                let found = find_write(view.view(), key, entry.log_index, entry.mod_revision);
                has_values = found.map(|found| found.map(|found| entry.location = found.location).is_some());
            }
        });
        if !has_values.map_err(StoreError::from)? {
            return Ok(None);
        }
        result.super_version = Some(current);
        result.view = Some(view);
        result.read_pending(memory, is_canceled)?;
        Ok(Some(result))
    }
}

fn has_changed_keys(txn: &TxnResult) -> bool {
    txn.operations.iter().any(|operation| match operation {
        OperationResult::Put { .. } => true,
        OperationResult::DeleteRange { deleted, .. } => *deleted > 0,
        OperationResult::SetDeadline { keys } => *keys > 0,
        OperationResult::Range { .. } => false,
        OperationResult::Txn(nested) => has_changed_keys(nested),
    })
}

/// Copies all keys and inline values. A clone would keep the whole log entry that they are a part of.
fn deep_copy(txn: &TxnResult) -> TxnResult {
    let copy = |bytes: &mut Bytes| *bytes = Bytes::copy_from_slice(bytes);
    let mut txn = txn.clone();
    for read in txn.range_reads() {
        if let RangeRead::Pending(range) = read {
            copy(&mut range.request.key);
            copy(&mut range.request.range_end);
        }
    }
    visit_keys(&mut txn, &mut |key, entry| {
        copy(key);
        if let Some(ValueLocation::Inline(value)) = entry.map(|entry| &mut entry.location) {
            copy(value);
        }
    });
    txn
}

fn txn_bytes(txn: &TxnResult) -> usize {
    let pair_bytes = |key: &Bytes, entry: Option<&IndexEntry>| match entry.map(|entry| &entry.location) {
        Some(ValueLocation::Inline(value)) => ITEM_BYTES + key.len() + value.len(),
        _ => ITEM_BYTES + key.len(),
    };
    let sum = |pairs: &[(Bytes, IndexEntry)]| -> usize {
        pairs
            .iter()
            .map(|(key, entry)| pair_bytes(key, Some(entry)))
            .sum()
    };
    let operations = txn.operations.iter().map(|operation| match operation {
        OperationResult::Put { previous, .. } => sum(previous.as_slice()),
        OperationResult::DeleteRange { previous, .. } => sum(previous),
        OperationResult::Range {
            read: RangeRead::Done(read),
            ..
        } => sum(&read.pairs),
        OperationResult::Range {
            read: RangeRead::Pending(range),
            ..
        } => {
            let written = range
                .overlay
                .iter()
                .map(|(key, entry)| pair_bytes(key, entry.as_ref()));
            range.request.encoded_len() + written.sum::<usize>()
        }
        OperationResult::SetDeadline { .. } => 0,
        OperationResult::Txn(nested) => txn_bytes(nested),
    });
    operations.map(|bytes| ITEM_BYTES + bytes).sum()
}

/// Calls `visit` with each key in `txn`, and with its index entry unless the transaction has deleted it.
fn visit_keys(txn: &mut TxnResult, visit: &mut dyn FnMut(&mut Bytes, Option<&mut IndexEntry>)) {
    for operation in &mut txn.operations {
        let pairs = match operation {
            OperationResult::Put { previous, .. } => previous.as_mut_slice(),
            OperationResult::DeleteRange { previous, .. } => previous,
            OperationResult::Range {
                read: RangeRead::Done(read),
                ..
            } => &mut read.pairs,
            OperationResult::Range {
                read: RangeRead::Pending(range),
                ..
            } => {
                for (mut key, mut entry) in std::mem::take(&mut range.overlay) {
                    visit(&mut key, entry.as_mut());
                    range.overlay.insert(key, entry);
                }
                continue;
            }
            OperationResult::SetDeadline { .. } => continue,
            OperationResult::Txn(nested) => {
                visit_keys(nested, visit);
                continue;
            }
        };
        pairs.iter_mut().for_each(|(key, entry)| visit(key, Some(entry)));
    }
}

#[cfg(test)]
mod tests {
    use nezha_api::etcd::RangeRequest;

    use super::*;
    use crate::txn::pending::PendingRange;

    #[test]
    fn a_copy_does_not_keep_its_log_entry() {
        let entry = Bytes::from(vec![1; 1 << 20]);
        let range = PendingRange {
            request: RangeRequest {
                key: entry.slice(..1),
                ..RangeRequest::default()
            },
            overlay: [(entry.slice(..2), None)].into(),
        };
        let operations = vec![OperationResult::Range {
            revision: 1,
            keys_only: false,
            read: RangeRead::Pending(Box::new(range)),
        }];
        let _copy = deep_copy(&TxnResult {
            succeeded: true,
            operations,
        });
        assert!(entry.is_unique());
    }
}
