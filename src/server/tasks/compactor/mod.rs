//! Proposes the history limit chosen by `nezha_gc::policy`, and compacts old revisions. It runs only on the
//! leader, and makes every change through a log entry.

mod schedule;

use std::sync::Arc;
use std::time::Duration;

use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_config::HistoryConfig;
use nezha_gc::policy::{HistoryDecision, HistoryLimit};
use nezha_raft::{PeerQueries, RaftHandle, RaftMonitor, RaftWriter, ServerState, WriteError};
use nezha_store::index::{HistoryState, SHRINKAGE_INTERVAL, feature_level};
use nezha_store::{StoreReader, command};
use nezha_support::panics::Mutex;
use tokio::time::Instant;

use crate::tasks::gc::GcWorker;
use schedule::Schedule;

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// Number of changes trimmed per log entry. Other writes have to wait for such an entry.
const TRIMMED_CHANGES: u32 = 1024;

/// Decides which past revisions the cluster keeps.
pub struct Compactor {
    config: HistoryConfig,
    raft: Arc<RaftMonitor>,
    raft_writer: Arc<RaftWriter>,
    peer_queries: Arc<PeerQueries>,
    store: Arc<StoreReader>,
    gc: Arc<GcWorker>,
    /// When this member last dropped revisions for lack of space.
    shortened_at: Mutex<Option<Instant>>,
}

impl Compactor {
    /// Creates the compactor of a node.
    pub(crate) fn new(
        config: HistoryConfig,
        raft: &RaftHandle,
        store: Arc<StoreReader>,
        gc: Arc<GcWorker>,
    ) -> Self {
        Self {
            config,
            raft: raft.monitor().clone(),
            raft_writer: raft.writer().clone(),
            peer_queries: raft.peer_queries().clone(),
            store,
            gc,
            shortened_at: Mutex::default(),
        }
    }

    /// Whether this member has dropped revisions for lack of space in the last hour.
    pub(crate) fn has_shortened(&self) -> bool {
        self.shortened_at
            .lock()
            .is_some_and(|at| at.elapsed() < Duration::from_hours(1))
    }

    /// Checks the history once per second. Runs until the runtime ends.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut schedule = Schedule::new(self.config.retention, Instant::now());
        let mut aged_at = Instant::now();
        loop {
            tokio::time::sleep(INTERVAL).await;
            // Followers follow the schedule too, so that elections do not postpone compactions.
            let expired = schedule.next(Instant::now(), self.store.index().revision());
            if self.raft.metrics().role == ServerState::Leader {
                // After a failure, this leader or the next one tries again.
                let _ = self.check(expired, &mut aged_at).await;
            } else {
                self.gc.set_cluster_disks(None);
                // A new leader waits a whole interval, so that shrinkage never ages too fast.
                aged_at = Instant::now();
            }
        }
    }

    /// Updates limit and time of the history, and compacts it at the revision `expired` unless this is done.
    async fn check(&self, expired: Option<u64>, aged_at: &mut Instant) -> Result<(), WriteError> {
        let history = self.store.index().state().history;
        let clock_ms = self.store.executor().clock_ms();
        // Backups use the time even while the history is off.
        if history.needs_clock(clock_ms) {
            self.write(Request::ClockMs(clock_ms)).await?;
        }
        if self.config.limit().bytes(0) == 0 && !history.is_on() {
            return Ok(());
        }
        self.update_limit(aged_at).await?;
        if self.store.system().alarms().check(false).is_err() {
            return Ok(());
        }
        if let Some(lost) = self.store.marks().lost_revision() {
            self.drop_changes(lost).await?;
        }
        let revision = expired.unwrap_or(0);
        if revision > self.store.index().state().compacted().max(1) {
            tracing::debug!(revision, "compacting the history");
            // Apply refuses the entry if a client has compacted more in the meantime.
            self.write(Request::Compact(revision.cast_signed())).await?;
        }
        let started = Instant::now();
        while self.store.index().state().history.trim_from > 0 && started.elapsed() < INTERVAL {
            self.write(Request::TrimHistory(TRIMMED_CHANGES)).await?;
        }
        Ok(())
    }

    /// Proposes the limit if it has changed, or if the shrinkage was last aged an interval ago.
    async fn update_limit(&self, aged_at: &mut Instant) -> Result<(), WriteError> {
        self.gc
            .set_cluster_disks(Some(self.peer_queries.cluster_disks().await));
        let decided = self.gc.history_limit().await;
        let state = self.store.index().state();
        let current = limit_of(&state.history);
        let mut limit = decided.unwrap_or(current);
        limit.keeps_shrinkage &= state.feature_level >= feature_level::V0_6;
        let ages_shrinkage = state.history.shrinkage_bytes() > 0 && aged_at.elapsed() >= SHRINKAGE_INTERVAL;
        if ages_shrinkage {
            *aged_at = Instant::now();
        }
        if limit != current || ages_shrinkage {
            self.set_limit(limit, ages_shrinkage).await?;
        }
        if limit != current {
            tracing::info!(bytes_max = limit.bytes_max, "limit of the history changed");
            let configured = self.config.limit();
            let is_for_space = limit.bytes_max < configured.bytes(state.live_bytes)
                || configured == HistoryLimit::Relative && current.keeps_shrinkage;
            if is_for_space && !limit.keeps_shrinkage && limit.bytes_max < state.history.bytes() {
                *self.shortened_at.lock() = Some(Instant::now());
            }
        }
        Ok(())
    }

    /// Drops the bucket with the changes of `revision`, because no snapshot can be sent while the history
    /// refers to a lost value. Needs a second call if clients write in the meantime.
    async fn drop_changes(&self, revision: u64) -> Result<(), WriteError> {
        let state = self.store.index().state();
        if state.history.bucket_of(revision).is_none() {
            return Ok(());
        }
        tracing::warn!(revision, "compacting the history early: it has a lost value");
        let next = state.history.buckets_from(revision).get(1);
        let compacted = next.map_or(state.revision, |next| next.first);
        if compacted > revision.max(state.compacted()) {
            return self.write(Request::Compact(compacted.cast_signed())).await;
        }
        // A compaction keeps the changes of the current revision, unless they exceed the limit.
        let none = HistoryDecision {
            bytes_max: 1,
            keeps_shrinkage: false,
        };
        self.set_limit(none, false).await?;
        self.set_limit(limit_of(&state.history), false).await
    }

    async fn set_limit(&self, limit: HistoryDecision, ages_shrinkage: bool) -> Result<(), WriteError> {
        self.write(Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max: limit.bytes_max,
            clock_ms: self.store.executor().clock_ms(),
            keeps_shrinkage: limit.keeps_shrinkage,
            ages_shrinkage,
        }))
        .await
    }

    async fn write(&self, request: Request) -> Result<(), WriteError> {
        self.raft_writer.write(command::request(request)).await.map(drop)
    }
}

fn limit_of(history: &HistoryState) -> HistoryDecision {
    HistoryDecision {
        bytes_max: history.bytes_max,
        keeps_shrinkage: history.keeps_shrinkage,
    }
}
