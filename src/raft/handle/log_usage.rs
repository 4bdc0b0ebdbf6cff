//! Reports which members and backups still need the log, and purges it. How much to keep is decided in
//! `gc/src/policy/purge_point.rs`.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use nezha_gc::policy::{LogHolder, LogPin, LogUsage};
use nezha_store::{SnapshotPins, StoreReader};
use openraft::metrics::WaitError;
use openraft::{RaftMetrics, ServerState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::status::{RaftMonitor, RaftStatus};
use crate::log::catch_up_limiter::CatchUpLimiter;
use crate::log::purge_relay::PurgeRelay;
use crate::network::NetworkFactory;
use crate::state_machine::Raft;
use crate::types::errors::AdminError;
use crate::types::{NodeId, TypeConfig};

/// How long to wait for a purge.
const PURGE_WAIT: Duration = Duration::from_secs(60);
/// Interval after which snapshot and purge are requested from openraft again.
const PURGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reports who still needs the log, purges it, and limits how fast lagging members read it.
pub struct LogRetention {
    monitor: Arc<RaftMonitor>,
    raft: Raft,
    store: Arc<StoreReader>,
    network: NetworkFactory,
    snapshot_pins: SnapshotPins,
    purge_relay: PurgeRelay,
    durable_purge: watch::Receiver<Option<u64>>,
    catch_up_limiter: CatchUpLimiter,
}

impl LogRetention {
    pub(super) fn new(
        monitor: &Arc<RaftMonitor>,
        snapshot_pins: SnapshotPins,
        purge_relay: PurgeRelay,
        durable_purge: watch::Receiver<Option<u64>>,
        catch_up_limiter: CatchUpLimiter,
    ) -> Self {
        Self {
            monitor: monitor.clone(),
            raft: monitor.raft.clone(),
            store: monitor.store.clone(),
            network: monitor.network.clone(),
            snapshot_pins,
            purge_relay,
            durable_purge,
            catch_up_limiter,
        }
    }

    /// Returns the log of this member, with its pins. The caller adds `segment_ends` if it needs them.
    pub fn log_usage(&self) -> LogUsage {
        let status = self.monitor.metrics();
        let log = self.store.log();
        let purged = log.purged().map_or(0, |at| at.index);
        let pin = |(holder, index)| LogPin {
            holder,
            index,
            bytes: log.bytes_since(index),
        };
        LogUsage {
            purged,
            applied: status.applied,
            segment_ends: Vec::new(),
            pins: self.log_holders(&status, purged).into_iter().map(pin).collect(),
            needed_members: self.needed_followers(&status),
        }
    }

    /// Sets the log index up to which the followers of this leader may purge. Has no effect on a follower.
    pub fn set_purge_point(&self, index: u64) {
        if self.monitor.metrics().role == ServerState::Leader {
            self.purge_relay.set_leader_point(index);
        }
    }

    /// Lets the entry cache drop what this member has applied and, on a leader, what every responding
    /// follower has received.
    pub fn trim_entry_cache(&self) {
        let status = self.monitor.metrics();
        let responding = status
            .members
            .iter()
            .filter(|member| self.network.links.responds(member.id));
        let positions = responding
            .filter_map(|member| member.matched)
            .chain([status.applied]);
        let next_indexes = Vec::from_iter(positions.map(|index| index + 1));
        self.store.log().trim_cache(&next_indexes);
    }

    /// Returns each holder of a pin, with the index of its last entry.
    fn log_holders(&self, status: &RaftStatus, purged: u64) -> Vec<(LogHolder, u64)> {
        let mut holders = Vec::new();
        if status.role == ServerState::Leader {
            // A new leader has no progress of some members yet. They have all entries up to the purge point
            // of the last leader.
            let unknown = self.purge_relay.leader_point().max(purged);
            for member in &status.members {
                if member.id != *self.raft.node_id() && !member.is_unstarted() {
                    let matched = member.matched.filter(|matched| *matched > 0);
                    holders.push((LogHolder::Member(member.id), matched.unwrap_or(unknown)));
                }
            }
        } else {
            holders.push((LogHolder::Leader, self.purge_relay.leader_point()));
        }
        // A removed member needs no entries.
        let matched = |id: NodeId| {
            let member = status.members.iter().find(|member| member.id == id);
            member.map_or(Some(status.applied), |member| member.matched)
        };
        let pins = &self.snapshot_pins;
        for pinned in pins.log_indices(matched) {
            // A receiver without progress has the limit of a lagging member.
            let stalled = pinned
                .receiver
                .filter(|id| pins.is_stalled(*id, std::time::Instant::now()));
            holders.push((
                stalled.map_or(LogHolder::Snapshot(pinned.receiver), LogHolder::Member),
                pinned.log_index,
            ));
        }
        let clock_ms = self.store.executor().clock_ms();
        for index in self.store.system().backup_log_indices(clock_ms) {
            holders.push((LogHolder::Backup, index));
        }
        holders
    }

    /// Returns the most advanced followers that respond, as many as this leader needs for a majority.
    fn needed_followers(&self, status: &RaftStatus) -> Vec<NodeId> {
        if status.role != ServerState::Leader {
            return Vec::new();
        }
        let mut voters = Vec::from_iter(status.members.iter().filter(|member| member.voter));
        let needed = voters.len() / 2;
        voters.retain(|member| member.id != *self.raft.node_id() && self.network.links.responds(member.id));
        voters.sort_by_key(|member| Reverse(member.matched));
        voters.iter().take(needed).map(|member| member.id).collect()
    }

    /// Builds a snapshot (metadata only) and purges the log up to `upto`, but not beyond the snapshot. 0:
    /// purges all flushed entries. Deletes no files. Returns the purged index once it is durable.
    pub async fn purge(&self, upto: u64) -> Result<u64, AdminError> {
        let unknown = |e: &dyn std::fmt::Display| AdminError::Unknown {
            reason: e.to_string(),
        };
        // The metrics may still lack a write that was already acknowledged.
        let applied = self.store.index().state().applied.map_or(0, |id| id.index);
        if applied == 0 {
            return Err(AdminError::Refused {
                reason: "no log entry has been applied yet".into(),
                lag: None,
            });
        }
        let wanted = if upto == 0 { applied } else { upto.min(applied) };
        let deadline = Instant::now() + PURGE_WAIT;
        let covered = loop {
            // openraft ignores the request while it builds a snapshot, which may end before `wanted`.
            self.raft.trigger().snapshot().await.map_err(|e| unknown(&e))?;
            let is_covered = |m: &RaftMetrics<TypeConfig>| m.snapshot.is_some_and(|s| s.index >= wanted);
            let covered = self.raft.wait(Some(PURGE_RETRY_INTERVAL));
            match covered
                .metrics(is_covered, "the snapshot covers the entries to purge")
                .await
            {
                Ok(metrics) => break metrics,
                Err(WaitError::Timeout(..)) if Instant::now() < deadline => {}
                Err(error) => return Err(unknown(&error)),
            }
        };
        let goal = wanted.min(covered.snapshot.map_or(0, |s| s.index));
        let mut durable = self.durable_purge.clone();
        let mut index = wanted;
        let purged = loop {
            self.raft
                .trigger()
                .purge_log(index)
                .await
                .map_err(|e| unknown(&e))?;
            self.purge_relay.record_request(goal);
            let purged = timeout(PURGE_RETRY_INTERVAL, durable.wait_for(|at| *at >= Some(goal))).await;
            match purged {
                Ok(purged) => break *purged.map_err(|e| unknown(&e))?,
                Err(elapsed) if Instant::now() >= deadline => return Err(unknown(&elapsed)),
                // A leader postpones the purge of entries that it replicates. If it loses leadership,
                // openraft forgets the purge, and ignores a second request for the same index. The entry
                // after it is in the snapshot as well, or stays.
                Err(_) if self.monitor.metrics().role != ServerState::Leader => index = wanted + 1,
                Err(_) => {}
            }
        };
        Ok(purged.unwrap_or(0))
    }

    /// Rate limiter of the log entries and snapshots for lagging members.
    pub fn catch_up_limiter(&self) -> &CatchUpLimiter {
        &self.catch_up_limiter
    }
}
