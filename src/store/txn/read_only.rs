//! Runs read-only transactions, which need no log entry.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::log::Txn;

use super::compare::{Branch, Step, TxnState};
use super::count::{CountCache, page_keys};
use super::range::{Overlay, Pair, RangeError, RangeMemory, Visitor, collect_range, visit_range};
use super::result::{CommandResult, OperationResult, RangeRead, Refusal, TxnResult, check_revision};
use crate::index::{IndexEntryMeta, IndexError, IndexView, ScanRange};
use crate::{PinnedView, ReadTier, StoreError, SuperVersion};

/// Runs a transaction that contains only range reads, also in nested transactions, at one consistent state.
pub fn read(
    txn: &Txn,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    mut memory: RangeMemory,
    tier: ReadTier<'_>,
) -> Result<Result<CommandResult, Refusal>, RangeError> {
    let pinned = PinnedView::of(super_version.clone(), tier).map_err(StoreError::from)?;
    tier.with_view(pinned.view(), |view| {
        let branch = match Branch::choose(txn, &mut ViewState(view)) {
            Ok(branch) => branch,
            Err(error) => return Ok(Err(error.into_refusal().map_err(StoreError::from)?)),
        };
        let read = read_branch(&branch, super_version, counts, &mut memory, tier, view)?;
        Ok(read.map(|txn| CommandResult {
            revision: view.state().revision,
            log_index: view.state().applied.map_or(0, |id| id.index),
            txn,
            lease: None,
            super_version: Some(super_version.clone()),
            view: None,
        }))
    })
}

fn read_branch(
    branch: &Branch<'_>,
    super_version: &Arc<SuperVersion>,
    counts: &CountCache,
    memory: &mut RangeMemory,
    tier: ReadTier<'_>,
    view: &dyn IndexView,
) -> Result<Result<TxnResult, Refusal>, RangeError> {
    let state = view.state();
    let is_canceled = tier.is_canceled();
    let mut operations = Vec::with_capacity(branch.steps.len());
    for step in &branch.steps {
        let range = match step {
            Step::Range(range) => range,
            Step::Txn(nested) => {
                match read_branch(nested, super_version, counts, memory, tier, view)? {
                    Ok(result) => operations.push(OperationResult::Txn(result)),
                    refused => return Ok(refused),
                }
                continue;
            }
            // The transaction contains no other operations.
            Step::Put(_) | Step::DeleteRange(_) | Step::SetDeadline(_) => continue,
        };
        let revision = match check_revision(range.revision, state) {
            Ok(revision) => revision,
            Err(refused) => return Ok(Err(refused)),
        };
        if page_keys(range).is_some() {
            // A page also counts the keys after it, which are usually too many.
            tier.allow_blocking().map_err(StoreError::from)?;
        }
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
        let value = |(key, entry): &Pair| {
            tier.allow_blocking()?;
            super_version.read(entry, key)
        };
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
