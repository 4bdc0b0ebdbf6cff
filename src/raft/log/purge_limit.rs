//! Log index up to which members may purge their logs. The leader sends it with each append request.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Log index up to which this member may purge its log. Cheap to clone.
///
/// A new leader starts with the limit of the last one, because members without known progress may need each
/// entry after it.
#[derive(Debug, Clone)]
pub(crate) struct PurgeLimit {
    limit: Arc<AtomicU64>,
    /// Highest index whose purge was requested. A repair may exceed the limit.
    requested: Arc<AtomicU64>,
}

impl PurgeLimit {
    /// Starts at the purged index, because the progress of the other members is unknown.
    pub(crate) fn new(purged: u64) -> Self {
        Self {
            limit: Arc::new(AtomicU64::new(purged)),
            requested: Arc::default(),
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.limit.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, index: u64) {
        self.limit.store(index, Ordering::Relaxed);
    }

    pub(crate) fn record_request(&self, index: u64) {
        self.requested.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a requested purge includes the entry after `index`.
    pub(crate) fn is_requested_after(&self, index: u64) -> bool {
        index < self.requested.load(Ordering::Relaxed)
    }
}
