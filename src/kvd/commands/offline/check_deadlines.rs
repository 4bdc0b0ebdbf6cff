//! Checks that the expiry queue has exactly the keys with a deadline. A key that it lacks would never expire.

use std::ops::ControlFlow;

use nezha_store::index::{IndexError, IndexView, ScanRange};
use nezha_store::system::QueuePosition;

use super::CheckReport;

/// Adds each difference to `report`. Blocking: reads the index.
pub(super) fn check_deadlines(view: &dyn IndexView, report: &mut CheckReport) -> Result<(), IndexError> {
    let mut with_deadline = 0_u64;
    view.scan_uncached(&ScanRange::all(), &mut |key, entry| {
        if entry.deadline_ms != 0 {
            with_deadline += 1;
            match view.is_queued(entry.deadline_ms, &key) {
                Ok(true) => {}
                Ok(false) => {
                    let reason = format!("key \"{}\" is missing in the expiry queue", key.escape_ascii());
                    report.problem(view.dir(), 0, reason);
                }
                Err(error) => report.problem(view.dir(), 0, error),
            }
        }
        ControlFlow::Continue(())
    })?;
    let mut queued = 0_u64;
    view.scan_deadlines(&QueuePosition::default(), u64::MAX, &mut |_| {
        queued += 1;
        ControlFlow::Continue(())
    })?;
    if queued != with_deadline {
        let reason = format!("the expiry queue has {queued} keys, but {with_deadline} have a deadline");
        report.problem(view.dir(), 0, reason);
    }
    Ok(())
}
