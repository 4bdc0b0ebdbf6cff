//! The state of this member that others need to rank it for leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nezha_api::peer::IdentifyResponse;
use nezha_store::Store;

use super::identity::PeerIdentity;
use crate::log::sync_monitor::{DiskLatency, SyncMonitor};

/// The sources of the state.
pub(crate) struct LocalState {
    pub(crate) identity: Arc<PeerIdentity>,
    pub(crate) store: Arc<Store>,
    pub(crate) syncs: Arc<SyncMonitor>,
    pub(crate) is_tie_breaker: bool,
    /// Whether this member would reject puts as the leader.
    pub(crate) lacks_space: AtomicBool,
}

impl LocalState {
    /// Returns the state of the disk. A log that waits for free space does not count as a hang.
    pub(crate) fn disk_latency(&self) -> DiskLatency {
        if self.store.log().disk_full().is_some() {
            return DiskLatency::default();
        }
        self.syncs.latency()
    }

    /// Returns the fields of a response to `Identify` that do not depend on the caller.
    pub(crate) fn describe(&self) -> IdentifyResponse {
        let (marks, disk) = (self.store.marks(), self.disk_latency());
        let (disk_bytes, available_bytes) = *self.store.measured_disk.lock();
        IdentifyResponse {
            node_id: self.identity.node_id,
            initialized: true,
            disk_bytes,
            available_bytes,
            put_bytes: Some(self.store.disk_budget().follower_put_bytes()),
            is_corrupt: marks.is_corrupt(),
            has_corrupt_index: marks.has_corrupt_index(),
            is_minority: marks.is_minority(),
            is_stopping: self.identity.is_stopping.load(Ordering::Relaxed),
            is_tie_breaker: self.is_tie_breaker,
            lacks_space: self.lacks_space.load(Ordering::Relaxed),
            is_disk_slow: disk.slow.is_some(),
            is_disk_hanging: disk.hanging.is_some(),
            sync_ms_max: disk.longest.as_millis() as u64,
            ..IdentifyResponse::default()
        }
    }
}
