//! Runs read-only transactions, which need no log entry.

use std::cell::Cell;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::RangeRequest;
use nezha_api::etcd::range_request::SortTarget;
use nezha_api::log::Txn;

use super::compare::{Branch, Step, TxnState};
use super::count::{CountCache, page_keys};
use super::range::{Overlay, Pair, RangeError, RangeMemory, Visitor, collect_range, key_range, visit_range};
use super::result::{CommandResult, OperationResult, RangeRead, Refusal, TxnResult, check_revision};
use crate::index::{AppliedState, IndexEntryMeta, IndexError, IndexView, ScanRange};
use crate::read::value_reader::{SHORT_BYTES_MAX, SHORT_ROWS_MAX};
use crate::{StoreError, SuperVersion};

/// Runs a transaction that contains only range reads, also in nested transactions, at one consistent state.
///
/// Blocking: reads the index, until `is_canceled` returns true.
pub fn read(
    txn: &Txn,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    mut memory: RangeMemory,
    is_canceled: &dyn Fn() -> bool,
) -> Result<Result<CommandResult, Refusal>, RangeError> {
    let read = super_version
        .index()
        .with_view(|view| read_view(txn, super_version, counts, &mut memory, is_canceled, view));
    read.map_err(StoreError::from)?
}

/// Whether `request` selects a range of the current state, and needs nothing but one pass over its index
/// entries. A page also needs the count of the keys after it, and sorting by value needs the values.
pub fn needs_only_its_keys(request: &RangeRequest) -> bool {
    request.revision == 0
        && !request.range_end.is_empty()
        && page_keys(request).is_none()
        && request.sort_target() != SortTarget::Value
}

/// Like [`read`] for a single range that [`needs_only_its_keys`], but never blocks: `None` if the range is
/// not short, or if its part of the index is not in memory.
pub fn try_read_range(
    request: &RangeRequest,
    super_version: &Arc<SuperVersion>,
) -> Result<Option<CommandResult>, StoreError> {
    assert!(
        needs_only_its_keys(request),
        "{request:?} must be read on a thread"
    );
    let view = match super_version.index().view_nonblocking() {
        Err(IndexError::WouldBlock) => return Ok(None),
        view => view?,
    };
    let range = key_range(&request.key, &request.range_end);
    let visit = |visitor: &mut Visitor<'_>| Ok(view.scan_nonblocking(&range, visitor)?);
    let keys = Cell::new(0);
    let is_long = || keys.replace(keys.get() + 1) >= SHORT_ROWS_MAX;
    let no_value = |_: &Pair| unreachable!("the range is not sorted by value");
    let mut memory = RangeMemory::new(SHORT_BYTES_MAX);
    let selected = match collect_range(request, &mut memory, visit, &no_value, &is_long) {
        Ok(selected) => selected,
        Err(
            RangeError::Canceled
            | RangeError::TooLarge(_)
            | RangeError::Store(StoreError::Index(IndexError::WouldBlock)),
        ) => return Ok(None),
        Err(RangeError::Store(error)) => return Err(error),
    };
    let txn = TxnResult {
        succeeded: true,
        operations: vec![OperationResult::Range {
            revision: view.state().revision,
            keys_only: request.keys_only,
            read: RangeRead::Done(selected),
        }],
    };
    Ok(Some(command_result(txn, view.state(), super_version)))
}

fn command_result(txn: TxnResult, state: &AppliedState, super_version: &Arc<SuperVersion>) -> CommandResult {
    CommandResult {
        revision: state.revision,
        log_index: state.applied.map_or(0, |id| id.index),
        txn,
        lease: None,
        super_version: Some(super_version.clone()),
        view: None,
    }
}

fn read_view(
    txn: &Txn,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    memory: &mut RangeMemory,
    is_canceled: &dyn Fn() -> bool,
    view: &dyn IndexView,
) -> Result<Result<CommandResult, Refusal>, RangeError> {
    let branch = match Branch::choose(txn, &mut ViewState(view)) {
        Ok(branch) => branch,
        Err(error) => return Ok(Err(error.into_refusal().map_err(StoreError::from)?)),
    };
    let read = read_branch(&branch, super_version, counts, memory, is_canceled, view)?;
    Ok(read.map(|txn| command_result(txn, view.state(), super_version)))
}

fn read_branch(
    branch: &Branch<'_>,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    memory: &mut RangeMemory,
    is_canceled: &dyn Fn() -> bool,
    view: &dyn IndexView,
) -> Result<Result<TxnResult, Refusal>, RangeError> {
    let state = view.state();
    let mut operations = Vec::with_capacity(branch.steps.len());
    for step in &branch.steps {
        let range = match step {
            Step::Range(range) => range,
            Step::Txn(nested) => {
                match read_branch(nested, super_version, counts, memory, is_canceled, view)? {
                    Ok(result) => operations.push(OperationResult::Txn(result)),
                    refused => return Ok(refused),
                }
                continue;
            }
            // The transaction contains no other operations.
            Step::Put(_) | Step::DeleteRange(_) => continue,
        };
        let revision = match check_revision(range.revision, state) {
            Ok(revision) => revision,
            Err(refused) => return Ok(Err(refused)),
        };
        let mut keys_left = page_keys(range).unwrap_or(u64::MAX);
        let visit_page = |visitor: &mut Visitor<'_>| {
            visit_range(range, view, &Overlay::new(), is_canceled, &mut |key, entry| {
                visitor(key, entry)?;
                keys_left -= 1;
                if keys_left == 0 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            })
        };
        let value = |(key, entry): &Pair| super_version.read(entry, key);
        let mut selected = collect_range(range, memory, visit_page, &value, is_canceled)?;
        if keys_left == 0 {
            selected.count = counts.count(range, revision, view, is_canceled)?;
        }
        operations.push(OperationResult::Range {
            revision: state.revision,
            keys_only: range.keys_only,
            read: RangeRead::Done(selected),
        });
    }
    Ok(Ok(TxnResult {
        succeeded: branch.succeeded,
        operations,
    }))
}

struct ViewState<'a>(&'a dyn IndexView);

impl TxnState for ViewState<'_> {
    fn meta(&mut self, key: &Bytes) -> Result<Option<IndexEntryMeta>, IndexError> {
        Ok(self.0.get(key)?.map(|entry| entry.meta()))
    }

    fn visit(
        &mut self,
        range: &ScanRange,
        visit: &mut dyn FnMut(IndexEntryMeta) -> bool,
    ) -> Result<(), IndexError> {
        self.0.scan(range, &mut |_, entry| {
            if visit(entry.meta()) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })
    }
}
