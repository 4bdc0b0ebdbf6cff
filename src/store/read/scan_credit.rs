//! Keeps the credit that scans have earned for sorting each segment. It lives in memory only, so scans start
//! again at zero after a restart.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_gc::credit::{ScanRead, earned};
use nezha_vlog::SegmentId;
use parking_lot::Mutex;

/// The credit of the segments of one store.
#[derive(Debug, Default)]
pub(crate) struct ScanCredit {
    by_segment: Mutex<BTreeMap<SegmentId, u64>>,
    total_bytes: AtomicU64,
}

impl ScanCredit {
    /// Adds what the `reads` of one batch have earned. They must be ordered by segment.
    pub(super) fn add(&self, reads: &[ScanRead]) {
        let mut by_segment = None;
        let mut total_bytes = 0;
        for (segment, bytes) in earned(reads) {
            let by_segment = by_segment.get_or_insert_with(|| self.by_segment.lock());
            *by_segment.entry(segment).or_default() += bytes;
            total_bytes += bytes;
        }
        self.total_bytes.fetch_add(total_bytes, Ordering::Relaxed);
    }

    /// Returns all that scans have earned since the store was opened, in bytes.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed)
    }

    /// Returns the credit of each segment in bytes, and forgets the segments that are not in `live`.
    pub(crate) fn of_segments(&self, live: &BTreeMap<SegmentId, u64>) -> BTreeMap<SegmentId, u64> {
        let mut by_segment = self.by_segment.lock();
        by_segment.retain(|id, _| live.contains_key(id));
        by_segment.clone()
    }
}
