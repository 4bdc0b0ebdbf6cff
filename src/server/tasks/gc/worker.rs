//! The gc worker: plans jobs, runs them one at a time at a limited rate, and deletes obsolete files.
//!
//! A log segment can be deleted only after Raft has purged it. Before a job rewrites log segments, the worker
//! therefore builds a snapshot (metadata only) and purges the log up to the end of the inputs. It never
//! purges beyond [`RaftHandle::purgeable`], so that a lagging follower still finds its entries.
//!
//! There are three tasks. `run` plans and runs jobs, each on its own thread with low priority.
//! `monitor_space` measures space and foreground latency several times a second, for the [`WriteController`]
//! and for the rate of the running job. `monitor_followers` requests the free space of the followers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_gc::plan::{ExtraSpace, GcJob, GcReason, Limits, SpaceState, plan, plan_full};
use nezha_vlog::SegmentId;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::blocking_rate_limiter::BlockingRateLimiter;
use super::reclaim::Passes;
use crate::platform::{Mutex, MutexGuard};
use crate::space::write_admission::WriteController;
use nezha_gc::rate_limiter::UNBOUNDED;
use nezha_raft::{AdminError, Purgeable, RaftHandle};
use nezha_store::gc::{GcStep, RewriteStats, rewrite};
use nezha_store::{Store, StoreError};

/// Interval between two planning attempts.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed job.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Minimum size of an active log segment that a requested run seals, in bytes.
const ROTATED_BYTES_MIN: u64 = 4 << 20;
/// Maximum time that a requested run waits until it can include this segment.
/// A continuous backup releases the log within 5 s.
pub(super) const ROTATION_TIMEOUT: Duration = Duration::from_secs(6);
/// Niceness of the threads that copy: foreground threads get the processor first.
const NICENESS: i32 = 10;

/// Settings of the gc worker.
#[derive(Debug, Clone, Default)]
pub struct GcSettings {
    /// Jobs start automatically when a limit is exceeded. If false, jobs start only after
    /// [`GcWorker::run_now`], and there is no space limit.
    pub automatic: bool,
    /// Log kept for a lagging member, in bytes; less while space is short.
    pub lagging_log_bytes_max: u64,
    /// Limits that start a job and bound its size.
    pub limits: Limits,
}

/// Why a job failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("disk full: {free} bytes free, {needed} needed")]
    NoSpace { needed: u64, free: u64 },
    #[error("gc is paused; run `kvctl gc resume`")]
    Paused,
    #[error("the compaction makes no progress on this member; see `kvctl status`")]
    CompactionStalled,
    #[error("cannot purge the Raft log: {0}")]
    Purge(#[from] AdminError),
    #[error(transparent)]
    Interrupted(#[from] nezha_store::JoinError),
    #[error("cannot start the gc thread: {0}")]
    Spawn(#[from] std::io::Error),
    #[error("gc thread ended early: {0}")]
    Thread(#[from] oneshot::error::RecvError),
}

/// Runs the gc jobs of one node.
pub struct GcWorker {
    pub(super) store: Arc<Store>,
    pub(super) raft: RaftHandle,
    pub(super) settings: GcSettings,
    pub(super) write_controller: Arc<WriteController>,
    /// Rate limit of the running job in bytes per second, set by the [`super::rate_controller`].
    pub(super) rate: AtomicU64,
    state: Mutex<WorkerState>,
    pub(super) wake: Notify,
    /// Held from the planning of a job to its end, and while files are deleted. It is fair, so the jobs
    /// of [`GcWorker::reclaim`] alternate with the others.
    pub(super) job_lock: tokio::sync::Mutex<()>,
    pub(super) passes: Passes,
}

/// State that the worker shares with the callers of its API.
#[derive(Debug, Default)]
pub(super) struct WorkerState {
    pub(super) paused: bool,
    pub(super) requested: bool,
    /// The requested run has not sealed the active log segment yet.
    must_rotate: bool,
    /// The requested run has had its full job. Otherwise, writes during each full job could cause the next.
    full_job_started: bool,
    pub(super) running: Option<JobProgress>,
    pub(super) extra_space: ExtraSpace,
    pub(super) jobs_finished: u64,
    pub(super) bytes_copied: u64,
    pub(super) files_deleted: u64,
    pub(super) last_error: Option<String>,
    /// The corrupt segments, and the time of their next repair.
    pub(super) repairs: BTreeMap<SegmentId, Instant>,
    pub(super) files_repaired: u64,
}

#[derive(Debug)]
pub(super) struct JobProgress {
    pub(super) job: GcJob,
    pub(super) bytes_copied: u64,
    pub(super) started: Instant,
}

impl GcWorker {
    /// Creates the worker. Its loops keep `write_controller` up to date.
    pub fn new(
        store: Arc<Store>,
        raft: RaftHandle,
        write_controller: Arc<WriteController>,
        settings: GcSettings,
    ) -> Arc<GcWorker> {
        Arc::new(GcWorker {
            store,
            raft,
            settings,
            write_controller,
            rate: AtomicU64::new(UNBOUNDED),
            state: Mutex::default(),
            wake: Notify::new(),
            job_lock: tokio::sync::Mutex::default(),
            passes: Passes::default(),
        })
    }

    /// Returns the controller that admits, delays or rejects writes.
    pub fn write_controller(&self) -> &Arc<WriteController> {
        &self.write_controller
    }

    /// Requests jobs until no limit of [`Limits::manual`] is exceeded. Returns immediately.
    pub fn run_now(&self) {
        let mut state = self.state();
        if !state.requested {
            state.full_job_started = false;
        }
        state.requested = true;
        state.must_rotate = true;
        state.last_error = None;
        drop(state);
        self.wake.notify_one();
    }

    /// Stops the running job within milliseconds, and starts no other until [`GcWorker::resume`].
    pub fn pause(&self) {
        self.state().paused = true;
    }

    /// Reverts [`GcWorker::pause`].
    pub fn resume(&self) {
        self.state().paused = false;
        self.wake.notify_one();
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(PLAN_INTERVAL, self.wake.notified()).await;
            loop {
                let job_lock = self.job_lock.lock().await;
                self.delete_obsolete_files().await;
                self.repair_segments().await;
                if self.job_limits().is_some() && std::mem::take(&mut self.state().must_rotate) {
                    // Gc continues if the log waits for space, or if a member lags.
                    let _ = tokio::time::timeout(ROTATION_TIMEOUT, self.rotate_log()).await;
                }
                let Some(limits) = self.job_limits() else { break };
                match self.run_next_job(limits).await {
                    Ok(true) => {
                        // The caller of a requested run reads its errors at the end.
                        let mut state = self.state();
                        if !state.requested {
                            state.last_error = None;
                        }
                    }
                    Ok(false) => {
                        // A request may have arrived during the planning.
                        let mut state = self.state();
                        state.requested = state.must_rotate;
                        break;
                    }
                    // The planner excludes the corrupt segment from now on, so there is no reason to wait.
                    Err(JobError::Store(error)) if self.store.marks().is_quarantined(&error) => {
                        tracing::warn!(%error, "gc job stopped at a corrupt segment, continuing with other \
                            segments");
                        self.state().last_error = Some(error.to_string());
                    }
                    // The node is stopping. Its next start deletes the output of the job.
                    Err(_) if self.raft.metrics().stopped.is_some() => return,
                    Err(error) => {
                        tracing::error!(%error, "gc job failed; its input segments are kept");
                        self.set_failed(&error);
                        drop(job_lock);
                        tokio::time::sleep(RETRY_DELAY).await;
                        break;
                    }
                }
            }
            // After the jobs: it may wait for a replication, and most jobs purge the log themselves.
            if let Err(error) = self.purge_long_log().await {
                tracing::warn!(%error, "cannot purge the Raft log, retrying");
            }
        }
    }

    /// Seals the active log segment, and waits until Raft may purge it. The run then includes it.
    async fn rotate_log(&self) {
        if self.write_controller.space().disk.is_short() {
            return;
        }
        let log = self.store.log();
        let sealed_end = || log.segments().iter().rfind(|segment| segment.sealed)?.last;
        let before = sealed_end();
        self.seal_log(ROTATED_BYTES_MIN).await;
        self.wait_purgeable(sealed_end().filter(|end| Some(*end) != before))
            .await;
    }

    /// Seals the active log segment if it has at least `bytes_min` bytes.
    pub(super) async fn seal_log(&self, bytes_min: u64) {
        let (done, rotated) = oneshot::channel();
        // A failure of the log stops the node.
        let _ = self
            .store
            .log()
            .rotate(bytes_min, Box::new(|_| _ = done.send(())));
        let _ = rotated.await;
    }

    pub(super) async fn wait_purgeable(&self, index: Option<u64>) {
        while index.is_some_and(|index| self.purgeable().index < index) {
            tokio::time::sleep(ROTATION_TIMEOUT / 100).await;
        }
    }

    fn set_failed(&self, error: &JobError) {
        let mut state = self.state();
        state.requested = false;
        state.must_rotate = false;
        state.last_error = Some(error.to_string());
    }

    /// Returns the function that adapts the limits for the next job; `None` if no job may start.
    fn job_limits(&self) -> Option<fn(&Limits) -> Limits> {
        let state = self.state();
        match (state.paused, state.requested, self.settings.automatic) {
            (true, _, _) | (false, false, false) => None,
            (false, _, _) if self.write_controller.space().disk.is_short() => Some(Limits::disk_almost_full),
            (false, true, _) => Some(Limits::manual),
            (false, false, true) => Some(Limits::clone),
        }
    }

    /// Plans and runs one job. Returns false if no limit is exceeded.
    async fn run_next_job(self: &Arc<Self>, adapt: fn(&Limits) -> Limits) -> Result<bool, JobError> {
        let limits = self.settings.limits.clone();
        let disk = self.write_controller.space().disk;
        let may_be_full = {
            let state = self.state();
            state.requested && !state.full_job_started && !disk.is_short()
        };
        let purgeable = self.purgeable().index;
        let store = self.store.clone();
        let executor = store.executor().clone();
        let planned = executor.spawn_blocking(move || -> Result<Option<(GcJob, u64)>, StoreError> {
            let stats = store.segment_stats(purgeable)?;
            let limits = adapt(&stats.reserve_history(&limits));
            // Not `disk.available_bytes()`, which is unlimited before the first measurement.
            let (_, available_bytes) = *store.measured_disk.lock();
            // The leader shortens a history whose limit exceeds a quarter of the free space.
            let available_bytes = available_bytes.saturating_sub(stats.history_bytes_max.saturating_mul(4));
            let full = may_be_full.then(|| plan_full(&stats.segments, stats.usage, &limits, available_bytes));
            let job = full
                .flatten()
                .or_else(|| plan(&stats.segments, stats.usage, &limits));
            Ok(job.map(|job| (job, stats.store)))
        });
        let Some((job, store_number)) = planned.await?? else {
            return Ok(false);
        };
        self.run_and_report(job, store_number).await.map(|_| true)
    }

    /// Runs a job, and shows it in the status and in the log.
    pub(super) async fn run_and_report(
        self: &Arc<Self>,
        job: GcJob,
        store_number: u64,
    ) -> Result<RewriteStats, JobError> {
        self.state().running = Some(JobProgress {
            job: job.clone(),
            bytes_copied: 0,
            started: Instant::now(),
        });
        // After `running` is set: otherwise a measurement could lower the limit again.
        self.state().extra_space.start_job(&job);
        self.state().full_job_started |= job.reason == GcReason::Full;
        let result = self.run_job(job, store_number).await;
        let progress = self.state().running.take();
        let stats = result?;
        let mut state = self.state();
        state.jobs_finished += u64::from(stats.finished);
        drop(state);
        // The repair of a lost record is repeated without any result.
        if let Some(JobProgress { job, started, .. }) = progress
            && (job.reason != GcReason::Repair || stats != RewriteStats::default())
        {
            tracing::info!(
                reason = %job.reason,
                inputs = job.inputs.len(),
                output_level = job.output_level,
                records = stats.records,
                bytes = stats.bytes,
                overtaken = stats.overtaken,
                finished = stats.finished,
                seconds = started.elapsed().as_secs_f64(),
                "gc job ended"
            );
        }
        Ok(stats)
    }

    async fn run_job(self: &Arc<Self>, job: GcJob, store_number: u64) -> Result<RewriteStats, JobError> {
        let inputs: BTreeSet<SegmentId> = job.inputs.iter().copied().collect();
        let segments = self.store.log().segments();
        let last = segments
            .iter()
            .filter(|segment| inputs.contains(&segment.id))
            .filter_map(|segment| segment.last)
            .max();
        if let Some(last) = last.filter(|last| self.store.log().purged().is_none_or(|at| at.index < *last)) {
            self.raft.purge(last).await?;
        }
        let (worker, runtime) = (self.clone(), tokio::runtime::Handle::current());
        self.on_gc_thread(move || match job.reason {
            GcReason::Repair => worker.repair(&job, store_number, &runtime),
            _ => worker.rewrite(&job, store_number),
        })
        .await
    }

    /// Runs `work` on a thread with low priority.
    pub(super) async fn on_gc_thread<T: Send + 'static, E: Into<JobError> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, JobError> {
        let (sender, receiver) = oneshot::channel();
        // One thread per job: a thread cannot lower its niceness again, so the thread pool must not run jobs.
        self.store.executor().spawn_thread("gc", move || {
            if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
                tracing::debug!(%error, "cannot lower the priority of the gc thread");
            }
            // The receiver is dropped only when the process ends.
            let _ = sender.send(work());
        })?;
        receiver.await?.map_err(Into::into)
    }

    /// Rewrites the inputs of a job at the current rate limit, which applies to the search and to the copies.
    /// Blocking.
    fn rewrite(&self, job: &GcJob, store_number: u64) -> Result<RewriteStats, StoreError> {
        let mut rate_limiter = BlockingRateLimiter::new();
        let rate = || self.rate.load(Ordering::Relaxed);
        rewrite(&self.store, job, store_number, &mut |step| {
            let (bytes, copied) = match step {
                GcStep::Search(bytes) => (bytes, 0),
                GcStep::Copy(bytes) => (bytes, bytes),
            };
            let sleep = |time| self.store.executor().sleep(time);
            self.store.executor().yield_now();
            rate_limiter.acquire(bytes, rate, || self.state().paused, sleep);
            if self.has_new_corruption() {
                // The requested run continues after the repair.
                self.state().full_job_started &= job.reason != GcReason::Full;
                return ControlFlow::Break(());
            }
            if job.reason == GcReason::Full && self.needs_space() {
                return ControlFlow::Break(());
            }
            self.record_copied(copied)
        })
    }

    /// Whether the disk is almost full or writes are delayed. A full job then stops, because it frees nothing
    /// before its end.
    pub(super) fn needs_space(&self) -> bool {
        let space = self.write_controller.space();
        space.disk.is_short()
            || space
                .pressure
                .is_some_and(|pressure| pressure.state >= SpaceState::Slow)
    }

    /// Adds to the progress of the running job. Breaks if gc was paused.
    pub(super) fn record_copied(&self, bytes: u64) -> ControlFlow<()> {
        let mut state = self.state();
        state.bytes_copied += bytes;
        if let Some(progress) = &mut state.running {
            progress.bytes_copied += bytes;
        }
        if state.paused {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    /// Returns the log index up to which the log may be purged.
    ///
    /// While space is short, the node keeps less log for a lagging member: a quarter of the allowed garbage,
    /// and on an almost full disk at most the disk reserve. Sending a snapshot costs less than rejecting
    /// writes.
    pub(super) fn purgeable(&self) -> Purgeable {
        let space = self.write_controller.space();
        let mut lagging_bytes_max = self.settings.lagging_log_bytes_max;
        if space.is_urgent() {
            lagging_bytes_max = lagging_bytes_max.min(
                space
                    .pressure
                    .map_or(u64::MAX, |pressure| pressure.allowed_bytes() / 4),
            );
        }
        // Without writes, the lag of a member would never exceed the limit.
        if space.state() == SpaceState::Refuse {
            lagging_bytes_max = 0;
        }
        if space.disk.is_short() {
            lagging_bytes_max = lagging_bytes_max.min(space.disk.reserve_bytes);
        }
        let mut purgeable = self.raft.purgeable(lagging_bytes_max);
        // The log that a backup needs is purged before space is short, so that it never delays a write.
        let garbage_max = space
            .pressure
            .map_or(u64::MAX, |pressure| pressure.allowed_bytes() / 2);
        let backup_bytes_max = lagging_bytes_max
            .min(garbage_max)
            .min(space.disk.available_bytes());
        let log = self.store.log();
        for index in self.store.backup_log_indices() {
            let is_complete = log.purged().is_none_or(|purged| purged.index <= index);
            if is_complete && log.bytes_since(index) <= backup_bytes_max {
                purgeable.index = purgeable.index.min(index);
            }
        }
        purgeable
    }

    /// Purges the Raft log if it is longer than the log that is kept for a lagging member. A new member then
    /// receives a snapshot, and not all writes since the first one.
    ///
    /// Jobs also purge the log, but a store without scans and garbage needs no job.
    async fn purge_long_log(&self) -> Result<(), AdminError> {
        if !self.settings.automatic || self.state().paused {
            return Ok(());
        }
        let log = self.store.log();
        let purgeable = self.purgeable().index;
        let purged = log.purged().map_or(0, |at| at.index);
        let bytes = log.bytes_since(purged).saturating_sub(log.bytes_since(purgeable));
        if bytes > self.settings.lagging_log_bytes_max {
            self.raft.purge(purgeable).await?;
        }
        Ok(())
    }

    pub(super) async fn delete_obsolete_files(&self) {
        let store = self.store.clone();
        let deleted = self
            .store
            .executor()
            .spawn_blocking(move || store.delete_obsolete_files());
        match deleted.await {
            Ok(Ok(deleted)) => self.state().files_deleted += deleted.files,
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot delete some obsolete files; the next start deletes them")
            }
            Err(error) => tracing::warn!(%error, "deletion of obsolete files was interrupted, retrying"),
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, WorkerState> {
        self.state.lock()
    }
}
