//! Reads the ranges that a writing transaction returns. Apply only pins their state, so that a long range
//! does not delay later entries.

use std::sync::Arc;

use nezha_api::etcd::RangeRequest;

use super::range::{
    Overlay, Pair, RangeError, RangeMemory, RangeResult, Visitor, collect_range, visit_range,
};
use crate::SuperVersion;
use crate::index::{IndexError, IndexView};

type BorrowedView<'a> = Box<dyn IndexView + 'a>;

self_cell::self_cell!(
    /// A view of an index together with the SuperVersion that it borrows, so that it can move to another
    /// thread.
    pub struct PinnedView {
        owner: Arc<SuperVersion>,
        #[covariant]
        dependent: BorrowedView,
    }
);

/// A range to read in the state before its transaction.
#[derive(Debug)]
pub struct PendingRange {
    pub(crate) request: RangeRequest,
    /// The earlier writes of the transaction.
    pub(crate) overlay: Overlay,
}

impl PinnedView {
    /// Pins the current state of the index of `super_version`.
    pub(crate) fn of(super_version: Arc<SuperVersion>) -> Result<Self, IndexError> {
        Self::try_new(super_version, |super_version| super_version.index().view())
    }

    /// Selects the keys of `range`. Blocking.
    pub(super) fn read(
        &self,
        PendingRange { request, overlay }: &PendingRange,
        memory: &mut RangeMemory,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<RangeResult, RangeError> {
        let view = self.borrow_dependent().as_ref();
        let visit = |visitor: &mut Visitor<'_>| visit_range(request, view, overlay, is_canceled, visitor);
        let value = |(key, entry): &Pair| self.borrow_owner().read(entry, key);
        collect_range(request, memory, visit, &value, is_canceled)
    }
}
