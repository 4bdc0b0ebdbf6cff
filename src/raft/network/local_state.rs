//! Collects this member's faults, and reports its state to the others, which rank it for leadership.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use nezha_api::peer::IdentifyResponse;
use nezha_health::{Health, MemberFault};
use nezha_store::Store;

use super::identity::PeerIdentity;
use super::links::Links;
use crate::leadership::backoff::LastTransfer;
use crate::log::sync_monitor::{DiskLatency, SyncMonitor};
use crate::snapshot::IncomingSnapshot;
use crate::state_machine::health::{HealthMonitor, add_data_faults, add_sync_faults};

/// The faults that put the data of a member in doubt.
const MARKS: [MemberFault; 4] = [
    MemberFault::Corruption,
    MemberFault::CorruptAlarm,
    MemberFault::Inconsistency,
    MemberFault::Minority,
];

/// The sources from which this member reports its health, its disk and its links.
pub(crate) struct LocalState {
    pub(crate) identity: Arc<PeerIdentity>,
    pub(crate) store: Arc<Store>,
    pub(crate) syncs: Arc<SyncMonitor>,
    pub(crate) last_transfer: LastTransfer,
    pub(crate) links: Links,
    pub(crate) is_tie_breaker: bool,
    /// Whether this member would reject puts as the leader.
    pub(crate) lacks_space: AtomicBool,
    pub(crate) health_monitor: HealthMonitor,
    pub(crate) incoming_snapshot: IncomingSnapshot,
}

impl LocalState {
    /// Returns the state of the disk. A log that waits for free space does not count as a hang.
    pub(crate) fn disk_latency(&self) -> DiskLatency {
        if self.store.log().disk_full().is_some() {
            return DiskLatency::default();
        }
        self.syncs.latency()
    }

    /// Returns the faults that this member has now.
    pub(crate) fn health(&self) -> Health {
        let mut health = Health::default();
        add_sync_faults(&mut health, &self.disk_latency());
        add_data_faults(&mut health, &self.store);
        self.health_monitor.add_faults(&mut health);
        let is_stopping = self.identity.is_stopping.load(Ordering::Relaxed);
        health.add_if(is_stopping, MemberFault::Stopping);
        health.add_if(self.is_tie_breaker, MemberFault::TieBreaker);
        health.add_if(self.lacks_space.load(Ordering::Relaxed), MemberFault::DiskFull);
        health.add_if(self.links.are_too_few_to_lead(), MemberFault::BrokenLinks);
        health
    }

    /// Returns the fields of a response to `Identify` that do not depend on the caller.
    pub(crate) fn describe(&self) -> IdentifyResponse {
        let disk = self.disk_latency();
        let space = *self.store.disk_usage().measured_disk.lock();
        let backoff = self.last_transfer.backoff(Some(MemberFault::SlowDisk));
        let health = self.health();
        let is_discarded = self.store.reader().is_discarded();
        // The deletes that would free space are behind entries that do not fit.
        let is_stranded = self.incoming_snapshot.lacks_space()
            || self.health_monitor.waits_for_space() && space.usable_bytes == 0;
        // Its free space is no use to a majority, because it appends nothing.
        let put_bytes = if is_discarded || is_stranded {
            0
        } else {
            self.store.disk_usage().disk_budget().follower_put_bytes()
        };
        let is_intact = !is_discarded && !MARKS.into_iter().any(|mark| health.has(mark));
        IdentifyResponse {
            node_id: self.identity.node_id,
            disk_bytes: space.total_bytes,
            usable_bytes: Some(space.usable_bytes),
            put_bytes: Some(put_bytes),
            last_log_index: self.store.log().last_log_id().map_or(0, |id| id.index),
            intact_index: if is_intact {
                self.store.reader().applied_index()
            } else {
                0
            },
            snapshot_space_bytes: is_stranded.then_some(space.snapshot_space_bytes),
            is_discarded,
            clock_ms: self.store.executor().clock_ms(),
            sync_cost_us: Some(disk.sync_cost.map_or(0, |cost| cost.as_micros().max(1) as u64)),
            transfer_delay_ms: backoff.delay.as_millis() as u64,
            transfer_elapsed_ms: backoff.elapsed.as_millis() as u64,
            unreachable_ids: self.links.unreachable_ids(),
            ..health.to_peer()
        }
    }
}
