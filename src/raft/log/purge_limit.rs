//! Log index up to which members may purge their logs. The leader sends it with each append request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Log index up to which this member may purge its log. Cheap to clone.
///
/// A new leader starts with the limit of the last one, because members without known progress may need each
/// entry after it.
#[derive(Debug, Clone)]
pub(crate) struct PurgeLimit(Arc<AtomicU64>);

impl PurgeLimit {
    /// Starts at the purged index, because the progress of the other members is unknown.
    pub(crate) fn new(purged: u64) -> Self {
        Self(Arc::new(AtomicU64::new(purged)))
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, index: u64) {
        self.0.store(index, Ordering::Relaxed);
    }
}
