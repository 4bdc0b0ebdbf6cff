//! The deadlines of a restored state, some of which have passed since the backup.

use std::ops::ControlFlow;

use nezha_api::log::PostponeDeadlines;
use nezha_api::log::request::Request;
use nezha_raft::OfflineStore;
use nezha_store::system::QueuePosition;
use nezha_store::{StoreError, command};

/// A log entry postpones keys of about this many bytes.
const ENTRY_BYTES: usize = 1 << 20;

/// Adds `delay_ms` to all deadlines. Blocking.
pub(super) fn postpone(store: &mut OfflineStore, delay_ms: u64) -> Result<(), StoreError> {
    let index = store.store.reader().index();
    // The view keeps the old queue, so that no key is postponed twice.
    let view = index.view()?;
    let mut next = Some(QueuePosition::default());
    while let Some(start) = next.take() {
        let mut keys = Vec::new();
        let mut bytes = 0;
        view.scan_deadlines(&start, u64::MAX, &mut |position| {
            if bytes >= ENTRY_BYTES {
                next = Some(position);
                return ControlFlow::Break(());
            }
            bytes += size_of_val(&position.key) + position.key.len();
            keys.push(position.key);
            ControlFlow::Continue(())
        })?;
        if !keys.is_empty() {
            let request = Request::PostponeDeadlines(PostponeDeadlines { keys, delay_ms });
            store.write([command::request(request)])?;
        }
    }
    Ok(())
}

/// Returns the number of keys whose deadline is not after `time_ms`. Blocking.
pub(super) fn count_due(store: &OfflineStore, time_ms: u64) -> Result<u64, StoreError> {
    let index = store.store.reader().index();
    let mut keys = 0;
    let mut count = |_| {
        keys += 1;
        ControlFlow::Continue(())
    };
    index
        .view()?
        .scan_deadlines(&QueuePosition::default(), time_ms + 1, &mut count)?;
    Ok(keys)
}
