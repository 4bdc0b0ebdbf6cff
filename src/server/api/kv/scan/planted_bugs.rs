//! The planted bug `scan-two-revisions`.

use std::ops::Bound;
use std::sync::Arc;

use nezha_store::{PinnedView, ReadTier};

use super::RunningScan;

impl RunningScan {
    /// Reads the rest of the range from the current state, but keeps the revision of the header.
    pub(super) fn continue_in_newest_state(&mut self) {
        let plan = &mut self.plan;
        let view = PinnedView::of(self.kv.store.super_version(), ReadTier::DISK);
        let (Ok(view), rows @ 1..) = (view, std::mem::take(&mut self.rows)) else {
            return;
        };
        let bound = if plan.range.reverse {
            &mut plan.range.end
        } else {
            &mut plan.range.start
        };
        *bound = Bound::Excluded(self.last_key.clone());
        plan.options.limit_rows = plan.options.limit_rows.saturating_sub(rows);
        let revision = view.view().state().revision;
        self.cursor = plan.cursor(Arc::new(view), revision);
    }
}
