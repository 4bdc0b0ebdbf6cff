//! Takes the measurements for [`nezha_gc::policy`], and carries out the decisions that need no GC job.

use std::sync::Arc;

use nezha_gc::policy::{self, ClusterDisks, Decisions, HistoryUsage, JobRequest, State, Worker};
use nezha_store::{Disk, MeasuredDisk, StoreError};
use tokio::time::{Instant, sleep, timeout};

use super::idle::{Activity, rounded_sizes};
use super::worker::{GcWorker, JobError, JobProgress, Next, PlannedJob};
use crate::space::catch_up_controller::{CatchUpController, CatchUpInputs};

impl GcWorker {
    /// Repeats the decisions of the policy, sets the rate of catch-up, and trims the entry cache. Runs until
    /// the runtime ends.
    pub(crate) async fn monitor_space(self: Arc<Self>) {
        let mut catch_up_controller = CatchUpController::default();
        loop {
            if let Err(error) = self.decide(None).await {
                tracing::warn!(%error, "cannot measure disk space, retrying");
                self.write_controller.set_pace(None);
                sleep(policy::INTERVAL_MAX).await;
            }
            let decisions = self.decisions();
            let rate = catch_up_controller.next(CatchUpInputs {
                now: Instant::now(),
                urgent: decisions.is_urgent || self.write_controller.disk().is_short(),
                write_rate: decisions.write_rate(),
                waiting_gets: self.store.reader().super_version().waiting_gets(),
                committed: self.store.log().committed(),
                last: self.store.log().last_log_id(),
            });
            self.raft.log_retention().catch_up_limiter().set_rate(rate);
            self.raft.log_retention().trim_entry_cache();
            sleep(decisions.interval).await;
        }
    }

    /// Limits the puts of a leader to the disk space of a majority. A put that no majority can store would
    /// block the log, and all deletes after it. Runs until the runtime ends.
    pub(crate) async fn monitor_followers(self: Arc<Self>) {
        let monitor = self.raft.monitor();
        loop {
            // The puts of a new leader wait for its first limit.
            let leader_changed = monitor.leader_contact().next_change();
            let status = monitor.metrics();
            if !status.role.is_leader() {
                self.write_controller.set_follower_limit(0, None);
            } else if !self.write_controller.has_follower_limit(status.term) {
                // It must not wait for its predecessor, which may hang.
                if self.limit_by_followers(status.term, true).await {
                    // Another follower may have more space.
                    continue;
                }
            } else {
                self.limit_by_followers(status.term, false).await;
            }
            let _ = timeout(policy::INTERVAL_MAX, leader_changed).await;
        }
    }

    /// Sets the limit of the leader of `term`. Returns false, and keeps the last limit, if too few followers
    /// have responded.
    async fn limit_by_followers(&self, term: u64, is_urgent: bool) -> bool {
        // Each follower has either counted these writes, or has them in its backlog.
        let finished_bytes = self.store.disk_usage().disk_budget().finished_bytes();
        let Ok(follower) = self.raft.peer_queries().fullest_needed_follower(is_urgent).await else {
            return false;
        };
        let limit = follower.map(|free| (free.name, finished_bytes.saturating_add(free.put_bytes)));
        self.write_controller.set_follower_limit(term, limit);
        true
    }

    /// Sets the disks of the members for the following decisions; `None` unless this member leads.
    pub(crate) fn set_cluster_disks(&self, disks: Option<ClusterDisks>) {
        self.state().cluster_disks = disks;
    }

    /// Decides again, and returns the limit of the history; `None` without cluster disks, or if the
    /// measurement fails.
    pub(crate) async fn history_limit(self: &Arc<Self>) -> Option<policy::HistoryDecision> {
        self.decide(None).await.ok()?;
        self.decisions().history_limit
    }

    /// Returns the last decisions.
    pub(super) fn decisions(&self) -> Arc<Decisions> {
        self.state().decisions.clone()
    }

    /// Measures, decides and executes. Returns the job for `request`, whose caller must hold the job lock.
    /// An idle member usually measures only its disk, and keeps its decisions.
    pub(super) async fn decide(self: &Arc<Self>, request: Option<JobRequest>) -> Result<Next, JobError> {
        // The blocking thread holds the lock, because it continues if the caller is cancelled.
        let decision_lock = self.decision_lock.clone().lock_owned().await;
        let worker = self.clone();
        let now = Instant::now().into_std();
        let log = self.raft.log_retention().log_usage();
        let decided = self.store.executor().spawn_blocking(move || {
            let mut idle = decision_lock;
            let disk = worker.measure_disk()?;
            let plans_job = request.is_some();
            idle.observe(now, worker.activity(&log, request.as_ref()));
            if idle.skips(now, plans_job) {
                worker.store.disk_usage().measured_disk.lock().available_bytes = disk.available_bytes();
                return Ok(Next::Done);
            }
            let (state, store_number) = worker.measure(now, log, request)?;
            let segments = state.segments.len();
            let mut decisions = policy::decide(&worker.settings, state, &worker.decisions());
            let snapshot_space_bytes = worker.store.disk_usage().snapshot_space_bytes();
            *worker.store.disk_usage().measured_disk.lock() = MeasuredDisk {
                total_bytes: disk.total_bytes,
                available_bytes: disk.available_bytes(),
                usable_bytes: decisions.usable_bytes,
                snapshot_space_bytes,
            };
            idle.record(now, plans_job, segments, &decisions);
            let next = match decisions.job.take() {
                Some(job) => Next::Job(PlannedJob { job, store_number }),
                None if decisions.is_job_postponed => Next::Postponed,
                None if decisions.lacks_job_space => Next::NoSpace,
                None => Next::Done,
            };
            worker.execute(decisions);
            Ok(next)
        });
        decided.await?
    }

    /// Returns the activity; `None` if the member is busy with work that [`Activity`] does not show.
    fn activity(&self, log: &policy::LogUsage, request: Option<&JobRequest>) -> Option<Activity> {
        let store = self.store.activity();
        let readers = self.store.reader().reader_pins().list();
        let needs_snapshot = self.raft.monitor().incoming_snapshot().step().is_some();
        let worker = self.state();
        let is_busy = needs_snapshot
            || !matches!(request, None | Some(JobRequest::Automatic))
            || readers.iter().any(|reader| reader.age >= policy::LONG_PIN)
            || worker.running.is_some()
            || !worker.finished.is_empty()
            || !worker.decisions.catch_ups().is_empty();
        (!is_busy).then(|| Activity {
            store,
            log: log.clone(),
            disks: rounded_sizes(
                self.store.disk_usage().disk_budget().local_disk(),
                worker.cluster_disks.as_ref(),
            ),
            is_paused: worker.paused,
            has_failed: worker.has_failed,
        })
    }

    /// Measures the disk, and logs when puts stop or resume. Blocking.
    fn measure_disk(&self) -> Result<Disk, JobError> {
        let before = self.store.disk_usage().disk_budget().disk();
        let disk = self.store.disk_usage().measure_disk()?;
        match (before.low, disk.low) {
            (false, true) => tracing::warn!(
                free_bytes = disk.reported_free_bytes(),
                reserve_bytes = disk.reserve.bytes(),
                "disk almost full: rejecting puts until space is freed"
            ),
            (true, false) => {
                tracing::info!(
                    free_bytes = disk.reported_free_bytes(),
                    "disk has free space again: accepting puts"
                );
            }
            _ => {}
        }
        Ok(disk)
    }

    /// Returns the state, and the number of the store to which its segments belong. Blocking.
    fn measure(
        &self,
        now: std::time::Instant,
        mut log: policy::LogUsage,
        request: Option<JobRequest>,
    ) -> Result<(State, u64), StoreError> {
        let sealed = self
            .store
            .log()
            .segments()
            .into_iter()
            .filter(|segment| segment.sealed);
        log.segment_ends = Vec::from_iter(sealed.map(|segment| policy::SegmentEnd {
            segment: segment.id,
            last_index: segment.last.unwrap_or(0),
        }));
        let stats = self.store.segment_stats(log.applied)?;
        let applied = self.store.reader().index().state();
        let readers = self.store.reader().reader_pins().list();
        if stats.obsolete_bytes > 0 {
            self.has_obsolete_files.notify_one();
        }
        let index_space = self.store.reader().index().space();
        let mut worker = self.state();
        let state = State {
            now,
            segments: stats.segments,
            usage: stats.usage,
            active: stats.active,
            obsolete_bytes: stats.obsolete_bytes,
            index_bytes: index_space.table_bytes,
            pinned_index_bytes: index_space.pinned_bytes,
            data_bytes: applied.live_bytes,
            written_bytes: self.store.disk_usage().disk_budget().log_bytes(),
            waiting_gets: self.store.reader().super_version().waiting_gets(),
            needs_snapshot: self.raft.monitor().incoming_snapshot().step().is_some(),
            snapshot_bytes: self.raft.monitor().incoming_snapshot().needed_bytes(),
            disk: self.store.disk_usage().disk_budget().local_disk(),
            history: HistoryUsage {
                bytes: applied.history.bytes(),
                value_bytes: stats.history_value_bytes,
                bytes_max: applied.history.bytes_max,
                disks: worker.cluster_disks.clone(),
            },
            log,
            readers,
            worker: Worker {
                is_paused: worker.paused,
                has_failed: worker.has_failed,
                request,
                running: worker.running.as_ref().map(JobProgress::report),
                finished: std::mem::take(&mut worker.finished),
            },
        };
        Ok((state, stats.store))
    }

    fn execute(&self, decisions: Decisions) {
        self.write_controller.set_pace(decisions.write_pace);
        self.raft
            .log_retention()
            .set_purge_point(decisions.purge_point.index);
        self.raft
            .monitor()
            .incoming_snapshot()
            .set_gc_exhausted(decisions.is_gc_exhausted);
        for reader in &decisions.revoked_readers {
            self.store.reader().reader_pins().revoke(*reader);
        }
        let before = self.decisions();
        let needs_gc = |decisions: &Decisions| decisions.pressure.is_some_and(|now| now.needs_gc());
        if needs_gc(&decisions) && !needs_gc(&before) {
            self.wake.notify_one();
        }
        self.state().decisions = Arc::new(decisions);
    }
}
