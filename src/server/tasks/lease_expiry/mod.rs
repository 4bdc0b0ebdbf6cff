//! The lessor, which revokes expired leases. Raft replicates the leases themselves (`store/system/lease.rs`),
//! but only the leader tracks their expiry times, and it revokes a lease by proposing a log entry.
//!
//! A lease is guaranteed to last at least its TTL, counted from when the client sent its last acknowledged
//! keep-alive. These rules keep that promise:
//!
//! - A keep-alive is acknowledged only after a majority has confirmed the leader, and a lease cannot expire
//!   while one of its keep-alives is waiting for that.
//! - A new leader gives each lease its full TTL (or the time remaining at its last checkpoint) plus one
//!   election timeout. So does a leader that regains its majority, since it could not acknowledge keep-alives
//!   without one.
//! - A leader also restarts all timers after an apply stall, during which it refuses keep-alive streams.
//! - If the process was paused, every lease is extended by the length of the pause, because keep-alives may
//!   still be waiting in the sockets.
//! - Leases do not expire during an import. Afterwards, the leader loads them all as it would after an
//!   election.

mod revocation;
mod timer_table;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::log::request::Request as LogRequest;
use nezha_api::log::{LeaseCheckpoint, lease_checkpoint};
use nezha_health::Check;
use nezha_raft::{RaftHandle, RaftMonitor, RaftReader, RaftWriter, ReadError};
use nezha_store::system::Lease;
use nezha_store::{StoreReader, command};
use nezha_support::panics::Mutex;

pub use timer_table::LeaseOwner;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};

use crate::metrics::LEASES;
use timer_table::{Timers, seconds_to_duration};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Minimum TTL in seconds. A shorter lease could expire during an election.
pub const TTL_MIN: i64 = 2;
/// Longest TTL in seconds, as in etcd.
pub const TTL_MAX: i64 = 9_000_000_000;
/// Maximum number of leases in one call of [`Lessor::renew`].
pub const RENEWALS_MAX: usize = CHECKPOINT_LEASES_MAX;

/// Interval at which the leader looks for expired leases.
const INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the leader records the remaining time of leases with a longer TTL.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of leases in one checkpoint.
const CHECKPOINT_LEASES_MAX: usize = 1000;

/// Revokes expired leases while this member is the leader.
pub struct Lessor {
    raft: Arc<RaftMonitor>,
    raft_reader: Arc<RaftReader>,
    raft_writer: Arc<RaftWriter>,
    store: Arc<StoreReader>,
    election_timeout: Duration,
    state: Mutex<LessorState>,
    /// Notified when the leases are loaded, and when a revocation or a checkpoint ends.
    changed: Notify,
}

#[derive(Default)]
struct LessorState {
    /// Term of this leader; `None` while this member does not lead a majority.
    term: Option<u64>,
    /// Whether `timers` has all leases.
    is_loaded: bool,
    /// Revision at which the last import had finished when the leases were loaded.
    import_revision: u64,
    timers: Timers,
    /// Leases that have expired at this time may be revoked. `None` while no revocation runs.
    revoking_until: Option<Instant>,
}

impl LessorState {
    /// Whether `timers` has all leases, including those of the import that has finished at this revision.
    fn has_leases_of(&self, import_revision: u64) -> bool {
        self.is_loaded && self.import_revision == import_revision
    }

    /// Forgets the timers of earlier terms. Does nothing if this term has already started.
    fn start_term(&mut self, term: u64) {
        if self.term < Some(term) {
            self.term = Some(term);
            self.is_loaded = false;
            planted!("lease-local-clock" => return);
            self.timers.clear();
        }
    }

    /// Starts the timer of a lease that the leader of `term` has granted.
    fn grant(&mut self, term: u64, id: i64, lease: &Lease, now: Instant) {
        // The leader may grant leases before `Lessor::run` notices its election.
        self.start_term(term);
        // `Lessor::load` may have found the lease first, and has then extended it like the leases of earlier
        // terms.
        self.timers.renew(id, lease, now);
    }

    /// Forgets all timers, because this member does not lead a majority, or cannot apply.
    fn stop(&mut self) {
        self.term = None;
        self.is_loaded = false;
        self.timers.clear();
    }
}

impl Lessor {
    /// Creates the lessor of a member. [`Lessor::run`] must run.
    pub(crate) fn new(raft: &RaftHandle, store: Arc<StoreReader>, election_timeout: Duration) -> Self {
        Self {
            raft: raft.monitor().clone(),
            raft_reader: raft.reader().clone(),
            raft_writer: raft.writer().clone(),
            store,
            election_timeout,
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Revokes expired leases while this member is the leader. Runs until Raft stops.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = Instant::now();
        let mut checkpointed = last;
        loop {
            ticks.tick().await;
            let now = Instant::now();
            let late = now.duration_since(last).saturating_sub(INTERVAL);
            last = now;
            let metrics = self.raft.metrics();
            if metrics.stopped.is_some() {
                return;
            }
            LEASES.set(self.lease_count() as i64);
            let import = self.store.system().import_state();
            if !metrics.is_leader() || self.raft.health().why_failing(Check::Apply).is_some() {
                planted!("lease-local-clock" => self.measure_as_follower().await; continue);
                let mut state = self.state.lock();
                state.stop();
                state.import_revision = import.finish_revision;
                continue;
            }
            let is_loaded = {
                let mut state = self.state.lock();
                if std::mem::replace(&mut state.import_revision, import.finish_revision)
                    != import.finish_revision
                {
                    state.stop();
                }
                state.is_loaded && state.term == Some(metrics.term)
            };
            if !is_loaded {
                self.load(metrics.term).await;
                last = Instant::now();
                checkpointed = last;
                continue;
            }
            if import.is_unfinished() {
                continue;
            }
            if late > self.election_timeout {
                tracing::warn!(
                    late_ms = late.as_millis(),
                    "lease timer was delayed, extending all leases"
                );
                self.state.lock().timers.extend_all(late);
                continue;
            }
            self.revoke_expired(now);
            if now.duration_since(checkpointed) >= CHECKPOINT_INTERVAL {
                checkpointed = now;
                self.checkpoint(now);
            }
        }
    }

    /// Starts to measure the time of all leases, when this leader has applied all entries that were proposed
    /// until now.
    async fn load(&self, term: u64) {
        // `granted` adds the leases of this term. Older ones are applied before the barrier.
        self.state.lock().start_term(term);
        if self.raft_reader.confirm_leader().await.is_err() {
            return;
        }
        // The barrier does not cover the revocations and checkpoints that this leader has proposed before it
        // lost its majority.
        let mut applied = pin!(self.raft_reader.wait_applied(self.raft.metrics().last_log_index));
        while tokio::time::timeout(INTERVAL, &mut applied).await.is_err() {
            if !self.raft.metrics().is_leader() {
                return;
            }
        }
        let Some(leases) = self.read_leases().await else {
            return;
        };
        let metrics = self.raft.metrics();
        if !metrics.is_leader() || metrics.term != term {
            return;
        }
        let now = Instant::now();
        let mut state = self.state.lock();
        for (id, lease) in &leases {
            let seconds = match lease.remaining_ttl {
                0 => lease.ttl,
                remaining => remaining,
            };
            let expires = now + seconds_to_duration(seconds) + self.election_timeout;
            state.timers.insert(*id, lease, expires);
        }
        state.is_loaded = true;
        drop(state);
        if !leases.is_empty() {
            tracing::info!(term, leases = leases.len(), "lease timers started");
        }
        self.changed.notify_waiters();
    }

    /// Reads all leases of the index.
    async fn read_leases(&self) -> Option<Vec<(i64, Lease)>> {
        let store = self.store.clone();
        let read = self
            .store
            .executor()
            .spawn_blocking(move || store.index().view()?.leases());
        match read.await {
            Ok(Ok(leases)) => return Some(leases),
            Ok(Err(error)) => tracing::error!(%error, "reading the leases failed, retrying"),
            Err(error) => tracing::error!(%error, "reading the leases failed, retrying"),
        }
        None
    }

    /// Records the remaining time of long leases, so that they end even if the leader often changes.
    fn checkpoint(self: &Arc<Self>, now: Instant) {
        let leases = self
            .state
            .lock()
            .timers
            .start_checkpoint(now, CHECKPOINT_INTERVAL);
        for leases in leases.chunks(CHECKPOINT_LEASES_MAX) {
            let ids: Vec<i64> = leases.iter().map(|lease| lease.id).collect();
            let leases = leases.iter().map(|lease| lease_checkpoint::Lease {
                id: lease.id,
                grant_index: lease.grant_index,
                remaining_ttl: seconds_rounded_up(lease.remaining),
            });
            let checkpoint = LogRequest::LeaseCheckpoint(LeaseCheckpoint {
                leases: leases.collect(),
            });
            let lessor = self.clone();
            // If it fails, the next checkpoint follows.
            tokio::spawn(async move {
                drop(lessor.raft_writer.write(command::request(checkpoint)).await);
                lessor.state.lock().timers.end_checkpoint(&ids);
                lessor.changed.notify_waiters();
            });
        }
    }

    /// Starts the timer of a lease that was just granted.
    pub(crate) fn granted(&self, id: i64, ttl: i64, grant_index: u64, owner: LeaseOwner) {
        let lease = Lease {
            ttl,
            grant_index,
            remaining_ttl: 0,
            ..Lease::default()
        };
        let term = self.raft.metrics().term;
        let mut state = self.state.lock();
        state.grant(term, id, &lease, Instant::now());
        state.timers.set_owner(id, owner);
    }

    /// Returns the lease counter of a user. It includes the leases that earlier leaders have granted.
    pub(crate) fn user_counter(&self, user_id: u64) -> Arc<()> {
        self.state.lock().timers.user_counter(user_id)
    }

    /// Removes the timer of a lease that the log entry `revoke_index` has revoked.
    pub(crate) fn revoked(&self, id: i64, revoke_index: u64) {
        self.state.lock().timers.remove(id, revoke_index);
    }

    /// Waits until the timers of all leases run. Returns false if this member is not the leader.
    pub(crate) async fn wait_loaded(&self) -> bool {
        loop {
            // Registers before the check, so that no notification is lost.
            let changed = self.changed.notified();
            if self
                .state
                .lock()
                .has_leases_of(self.store.system().import_state().finish_revision)
            {
                return true;
            }
            if !self.raft.metrics().is_leader() {
                return false;
            }
            let _ = tokio::time::timeout(INTERVAL, changed).await;
        }
    }

    /// Gives up to [`RENEWALS_MAX`] leases their whole TTL again. Returns the TTL of each; 0 if it does not
    /// exist.
    ///
    /// Errors: this member is not the leader, or cannot confirm it.
    pub(crate) async fn renew(&self, ids: &[i64]) -> Result<Vec<i64>, ReadError> {
        let _renewal = Renewal::start(self, ids);
        self.raft_reader.confirm_leader().await?;
        let mut ttls = Vec::with_capacity(ids.len());
        let mut checkpointed = Vec::new();
        for &id in ids {
            let lease = self.restart_timer(id).await?;
            ttls.push(lease.map_or(0, |lease| lease.ttl));
            if let Some(lease) = lease.filter(|lease| lease.remaining_ttl != 0) {
                checkpointed.push(lease_checkpoint::Lease {
                    id,
                    grant_index: lease.grant_index,
                    remaining_ttl: 0,
                });
            }
            // Raft needs this thread, too.
            tokio::task::consume_budget().await;
        }
        if !checkpointed.is_empty() {
            // A new leader must not use the remaining time of the last checkpoint after a renewal.
            let clear = LogRequest::LeaseCheckpoint(LeaseCheckpoint { leases: checkpointed });
            let written = self.raft_writer.write(command::request(clear)).await;
            written.map(drop).map_err(|error| ReadError::Unavailable {
                reason: error.to_string(),
            })?;
        }
        Ok(ttls)
    }

    /// Restarts the timer of a lease when no revocation or checkpoint of it is in flight. Returns the lease;
    /// `None` if it does not exist.
    async fn restart_timer(&self, id: i64) -> Result<Option<Lease>, ReadError> {
        loop {
            // Registers before the check, so that no notification is lost.
            let changed = self.changed.notified();
            let Some(lease) = self.read_lease(id)? else {
                return Ok(None);
            };
            let renewed = {
                let mut state = self.state.lock();
                state.is_loaded && state.timers.renew(id, &lease, Instant::now())
            };
            if renewed {
                // Reads the lease again: a checkpoint may have ended just before the renewal.
                let remaining_ttl = self.read_lease(id)?.map_or(0, |lease| lease.remaining_ttl);
                return Ok(Some(Lease {
                    remaining_ttl,
                    ..lease
                }));
            }
            if !self.raft.metrics().is_leader() {
                return Err(ReadError::NotLeader);
            }
            let _ = tokio::time::timeout(INTERVAL, changed).await;
        }
    }

    fn read_lease(&self, id: i64) -> Result<Option<Lease>, ReadError> {
        let lease = self.store.index().lease(id);
        lease.map_err(|error| ReadError::Unavailable {
            reason: error.to_string(),
        })
    }

    /// Returns the number of leases whose time this member measures.
    pub(crate) fn lease_count(&self) -> usize {
        self.state.lock().timers.len()
    }

    /// Returns the remaining time of a lease; `None` if this member does not measure it.
    pub(crate) fn remaining(&self, id: i64) -> Option<Duration> {
        self.state.lock().timers.remaining(id, Instant::now())
    }
}

/// Returns at least 1: a checkpoint with 0 means the whole TTL.
fn seconds_rounded_up(time: Duration) -> i64 {
    (time + Duration::from_nanos(999_999_999))
        .as_secs()
        .max(1)
        .cast_signed()
}

/// Keep-alives in progress. Their leases cannot expire until this is dropped.
struct Renewal<'a> {
    lessor: &'a Lessor,
    ids: &'a [i64],
}

impl<'a> Renewal<'a> {
    fn start(lessor: &'a Lessor, ids: &'a [i64]) -> Self {
        let mut state = lessor.state.lock();
        ids.iter().for_each(|id| state.timers.start_renewal(*id));
        Self { lessor, ids }
    }
}

impl Drop for Renewal<'_> {
    fn drop(&mut self) {
        let mut state = self.lessor.state.lock();
        self.ids.iter().for_each(|id| state.timers.end_renewal(*id));
    }
}

#[cfg(test)]
mod tests {
    use super::timer_table::ExpiredLease;
    use super::*;

    /// Regression: the expiry of a lease that was granted right after an election was one election timeout
    /// late.
    #[test]
    fn a_lease_that_is_granted_while_the_others_are_loaded_keeps_its_expiry() {
        let lease = Lease {
            ttl: 2,
            grant_index: 7,
            remaining_ttl: 0,
            ..Lease::default()
        };
        let now = Instant::now();
        let expires = now + Duration::from_secs(2);
        let load = |state: &mut LessorState| {
            state.start_term(5);
            state.timers.insert(1, &lease, expires + Duration::from_secs(1));
        };
        for is_loaded_first in [false, true] {
            let mut state = LessorState::default();
            if is_loaded_first {
                load(&mut state);
            }
            state.grant(5, 1, &lease, now);
            load(&mut state);
            let expired = ExpiredLease {
                id: 1,
                grant_index: 7,
            };
            assert_eq!(state.timers.take_expired(expires, 10), [expired]);

            state.start_term(6);
            assert_eq!(state.timers.remaining(1, now), None);
        }
    }
}
