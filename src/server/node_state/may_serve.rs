//! Decides whether this member may serve a call right now. Reads do their waiting in `gate/read_point.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nezha_api::errors::{self, CallError};
use nezha_raft::{RaftMonitor, RaftReader, ReadError};
use nezha_store::StoreReader;
use nezha_store::index::IndexError;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::responder::{LeaderInfo, Responder};
use crate::metrics::LEADER_CHANGES;

/// Minimum interval between leader updates, because Raft's metrics change with every write.
const LEADER_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum interval between leader updates, because losing the leader does not change the metrics.
const LEADER_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// How long a stale read or progress notification waits for a revision that this member has already returned.
pub const REVISION_WAIT: Duration = Duration::from_secs(1);

/// Whether this member has started or is stopping, has a leader, and has applied what it has returned.
pub struct Readiness {
    pub(crate) responder: Arc<Responder>,
    pub(crate) raft: Arc<RaftMonitor>,
    pub(crate) raft_reader: Arc<RaftReader>,
    pub(crate) store: Arc<StoreReader>,
    /// Whether this node has had no leader for [`nezha_raft::Timing::leaderless`].
    is_leaderless: watch::Sender<bool>,
    /// Notified when the leader or [`Readiness::expects_leader`] changes, and when this node stops.
    pub(crate) leader_changed: Notify,
    stopping: AtomicBool,
    stopped: Notify,
    ready: AtomicBool,
    /// Highest revision that the leader had after a call that this node has forwarded.
    leader_revision: AtomicU64,
}

impl Readiness {
    pub(super) fn new(responder: Arc<Responder>, raft_reader: Arc<RaftReader>) -> Self {
        Self {
            raft: responder.raft.clone(),
            raft_reader,
            store: responder.store.clone(),
            responder,
            is_leaderless: watch::Sender::new(false),
            leader_changed: Notify::new(),
            stopping: AtomicBool::new(false),
            stopped: Notify::new(),
            ready: AtomicBool::new(false),
            leader_revision: AtomicU64::new(0),
        }
    }

    /// Rejects all further requests.
    pub fn stop_admission(&self) {
        self.stopping.store(true, Ordering::Release);
        self.stopped.notify_waiters();
        self.leader_changed.notify_waiters();
    }

    /// Waits until a stream or a waiting call must end, and returns its error: this node is stopping, or has
    /// lost the leader that the call requires.
    pub(crate) async fn interrupted(&self, requires_leader: bool) -> CallError {
        let stopped = self.stopped.notified();
        if let Err(error) = self.check_not_stopping() {
            return error;
        }
        let leaderless = async { drop(self.is_leaderless.subscribe().wait_for(|is_lost| *is_lost).await) };
        tokio::select! {
            biased;
            () = stopped => errors::stopping(&self.responder.name),
            () = leaderless, if requires_leader => self.responder.not_leader(),
        }
    }

    /// Waits until this node has had no leader for longer than an election takes. Waits at least one election
    /// timeout, so that calls that need no leader can finish.
    pub async fn wait_leaderless(&self) {
        tokio::time::sleep(self.raft.timing().election).await;
        drop(self.is_leaderless.subscribe().wait_for(|is_lost| *is_lost).await);
    }

    /// Whether a transfer or an election will soon give this node a new leader. `info` must be the
    /// one in which the caller has looked for the leader.
    pub(crate) fn expects_leader(&self, info: &LeaderInfo) -> bool {
        info.is_electing || self.raft.leader_contact().is_changing()
    }

    /// Waits until this node has no leader and expects none.
    pub(crate) async fn wait_no_majority(&self) {
        loop {
            let changed = self.leader_changed.notified();
            let info = self.responder.leader_info();
            if info.leader.is_none() && !self.expects_leader(&info) {
                return;
            }
            changed.await;
        }
    }

    /// Checks that this node has a leader or is about to have one, if a call requires that. It fails at the
    /// latest when [`Readiness::interrupted`] cancels the running calls. Errors: NO_LEADER.
    pub(crate) fn check_leader(&self, requires_leader: bool) -> Result<(), CallError> {
        let info = self.responder.leader.load();
        if requires_leader
            && info.leader.is_none()
            && (*self.is_leaderless.borrow() || !self.expects_leader(&info))
        {
            return Err(self.responder.not_leader());
        }
        Ok(())
    }

    /// Records the revision in the response to a forwarded call. A follower passes that response on without
    /// waiting to apply the write, so that its disk adds no latency. Stale reads and new watches use the
    /// recorded revision instead, or a client could write a key and then fail to see it.
    pub(crate) fn record_leader_revision(&self, revision: u64) {
        self.leader_revision.fetch_max(revision, Ordering::Relaxed);
    }

    /// Returns a revision that covers every write this node has acknowledged or returned, including forwarded
    /// writes that it has not applied yet. A watch that starts after this revision never reports a write that
    /// its client has already completed.
    pub(crate) fn known_revision(&self) -> u64 {
        let leader_revision = self.leader_revision.load(Ordering::Relaxed);
        leader_revision.max(self.store.index().revision())
    }

    /// Waits until this node has applied the [`Readiness::known_revision`]: for at most [`REVISION_WAIT`],
    /// and at most half of the time until `deadline`. Returns the revision that it then has.
    ///
    /// Errors: STOPPING if Raft stops during the wait.
    pub(crate) async fn wait_known_revision(&self, deadline: Instant) -> Result<u64, CallError> {
        let wanted = self.leader_revision.load(Ordering::Relaxed);
        let applied = self.store.index().revision();
        if applied >= wanted {
            return Ok(applied);
        }
        let limit = REVISION_WAIT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let mut changes = self.raft.changes();
        let wait = async {
            while self.store.index().revision() < wanted {
                changes
                    .next()
                    .await
                    .map_err(|_| errors::stopping(&self.responder.name))?;
            }
            Ok(())
        };
        // Boxed, so that the future of other reads stays small.
        match Box::pin(tokio::time::timeout(limit, wait)).await {
            Ok(Err(error)) => Err(error),
            Ok(Ok(())) | Err(_) => Ok(self.store.index().revision()),
        }
    }

    /// Checks that a read of `revision` does not call it a future revision after this node has returned it.
    /// Errors: TIMED_OUT.
    pub(crate) fn check_applied(&self, revision: u64) -> Result<(), CallError> {
        let returned = self.leader_revision.load(Ordering::Relaxed);
        if (1..=returned).contains(&revision) && revision > self.store.index().revision() {
            let what = format!("this member to apply revision {revision}");
            return Err(errors::timed_out(&self.responder.name, &what));
        }
        Ok(())
    }

    /// Allows local reads, because this node has replayed its log.
    pub(crate) fn set_ready(&self) {
        self.ready.store(true, Ordering::Release);
    }

    /// Whether this node accepts requests and local reads.
    pub fn is_ready(&self) -> bool {
        self.was_ready() && !self.stopping.load(Ordering::Acquire)
    }

    /// Whether this node has caught up since its start. It may be stopping now.
    pub fn was_ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }

    /// Checks that this node accepts requests. Errors: STOPPING (proposed=false).
    pub(crate) fn check_not_stopping(&self) -> Result<(), CallError> {
        if self.stopping.load(Ordering::Acquire) {
            Err(errors::stopping(&self.responder.name))
        } else {
            Ok(())
        }
    }

    /// Checks that this node accepts local reads. Errors: STOPPING; NOT_READY until it has caught up.
    pub(crate) fn check_local_read(&self) -> Result<(), CallError> {
        self.check_not_stopping()?;
        if self.ready.load(Ordering::Acquire) {
            Ok(())
        } else {
            Err(errors::not_ready(&self.responder.name, "still catching up"))
        }
    }

    /// Checks that this node has its keys, and that no majority has other ones. Errors: NOT_READY.
    pub(crate) fn check_has_keys(&self) -> Result<(), CallError> {
        if self.store.is_minority() {
            return Err(self
                .responder
                .with_leader(errors::in_minority(&self.responder.name)));
        }
        if self.store.is_discarded() {
            return Err(self.responder.store_error(&IndexError::Discarded.into()));
        }
        Ok(())
    }

    /// Waits until a majority confirms that this member is the leader, for a read of state that only the
    /// leader has. Errors: as `Readiness::as_leader`.
    pub async fn confirm_leader(&self, deadline: Instant) -> Result<(), CallError> {
        self.check_has_keys()?;
        self.as_leader(deadline, self.raft_reader.confirm_leader()).await
    }

    /// Runs an operation that confirms the leadership. Errors: NOT_LEADER, NO_LEADER, TIMED_OUT, STOPPING.
    pub(crate) async fn as_leader<T>(
        &self,
        deadline: Instant,
        operation: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, CallError> {
        match timeout_at(deadline, operation).await {
            Ok(result) => result.map_err(|error| self.responder.read_error(&error)),
            Err(_) => Err(errors::timed_out(
                &self.responder.name,
                "a majority to confirm the leader",
            )),
        }
    }

    /// Updates the leader from the metrics of Raft. Returns the reason when Raft has stopped.
    pub async fn follow_raft(&self) -> String {
        let mut changes = self.raft.changes();
        let mut last_leader = None;
        let mut had_leader = Instant::now();
        let mut has_expected = false;
        loop {
            let metrics = self.raft.metrics();
            self.raft.track_commits();
            let mut info = LeaderInfo::from(&metrics);
            if info.leader.is_some() {
                had_leader = Instant::now();
            }
            let is_leaderless = had_leader.elapsed() > self.raft.timing().leaderless();
            if is_leaderless != *self.is_leaderless.borrow() {
                self.is_leaderless.send_replace(is_leaderless);
                if is_leaderless && last_leader.is_some() {
                    tracing::warn!(term = info.term, "still no leader");
                }
            }
            info.is_electing = info.leader.is_none()
                && last_leader.is_some()
                && had_leader.elapsed() < self.raft.timing().attempt_timeout()
                && self.raft.may_reach_majority();
            if info != **self.responder.leader.load() {
                if info.leader != self.responder.leader.load().leader {
                    match &info.leader {
                        Some(leader) => {
                            if last_leader.replace(leader.id) != Some(leader.id) {
                                LEADER_CHANGES.inc();
                            }
                            tracing::info!(term = info.term, leader = leader.id, "leader changed");
                        }
                        None if self.raft.leader_contact().is_changing() => {
                            tracing::info!(term = info.term, "waiting for the next leader");
                        }
                        None => tracing::warn!(term = info.term, "no leader"),
                    }
                }
                self.responder.leader.store(Arc::new(info));
                self.raft.leader_contact().notify_change();
                self.leader_changed.notify_waiters();
            }
            let expects_leader = self.expects_leader(&self.responder.leader.load());
            if std::mem::replace(&mut has_expected, expects_leader) != expects_leader {
                self.leader_changed.notify_waiters();
            }
            if let Some(reason) = metrics.stopped {
                return reason;
            }
            tokio::time::sleep(LEADER_INTERVAL).await;
            // Both the timeout and a change lead to the next iteration.
            drop(tokio::time::timeout(LEADER_INTERVAL_MAX, changes.next()).await);
        }
    }
}
