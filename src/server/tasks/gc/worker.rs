//! The GC worker, which runs the policy's jobs one at a time and deletes obsolete files.
//!
//! A log segment can only be deleted after Raft has purged it. So before a job rewrites log segments, the
//! worker builds a snapshot (metadata only) and purges the log through the end of the job's inputs.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use nezha_gc::plan::{GcJob, GcReason};
use nezha_gc::policy::{ClusterDisks, Decisions, JobReport, JobRequest, ManualRun, Settings};
use nezha_raft::{AdminError, RaftHandle};
use nezha_store::gc::{GcStep, RewriteStats, rewrite};
use nezha_store::{Store, StoreError};
use nezha_support::panics::{Mutex, MutexGuard};
use nezha_vlog::SegmentId;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::idle::IdleTracker;
use super::reclaim::Passes;
use crate::space::write_admission::WriteController;

/// Interval between two planning attempts.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed job.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A requested GC run seals the active log segment only if it holds at least this many bytes.
const ROTATED_BYTES_MIN: u64 = 4 << 20;
/// How long to wait for the active log segment to be sealed and become purgeable. A continuous backup
/// releases the log within 5 s.
pub(super) const ROTATION_TIMEOUT: Duration = Duration::from_secs(6);
/// At most this much of a purge counts as the job's work. Anything longer was spent waiting for a slow
/// follower.
const PURGE_WORK_MAX: Duration = Duration::from_secs(1);
/// How long a job works between pauses, and how often it rechecks the policy's decisions while paused.
const SLICE: Duration = Duration::from_millis(10);

/// Why a job failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum JobError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("gc is paused; run `kvctl gc resume`")]
    Paused,
    #[error("the disk has no space for the next gc job; delete keys, or add space")]
    NoSpace,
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

/// Runs one node's GC jobs.
pub struct GcWorker {
    pub(super) store: Arc<Store>,
    pub(super) raft: RaftHandle,
    pub(super) settings: Settings,
    pub(super) write_controller: Arc<WriteController>,
    state: Mutex<WorkerState>,
    pub(super) wake: Notify,
    pub(super) has_obsolete_files: Notify,
    /// Held from a measurement to the execution of its decisions.
    pub(super) decision_lock: Arc<tokio::sync::Mutex<IdleTracker>>,
    /// Held from the planning of a job to its end. It is fair, so the jobs of
    /// [`GcWorker::reclaim`] alternate with the others.
    pub(super) job_lock: tokio::sync::Mutex<()>,
    pub(super) passes: Passes,
}

/// State that the worker shares with the callers of its API.
#[derive(Debug, Default)]
pub(super) struct WorkerState {
    pub(super) paused: bool,
    /// A client has requested a run that has not started yet.
    has_new_request: bool,
    run: Option<ManualRun>,
    /// Why the last requested run has left work undone. Unlike `last_error`, it outlasts later jobs.
    pub(super) run_error: Option<String>,
    pub(super) running: Option<JobProgress>,
    /// The jobs that have finished since the last decision.
    pub(super) finished: Vec<JobReport>,
    /// The last job has failed.
    pub(super) has_failed: bool,
    pub(super) cluster_disks: Option<ClusterDisks>,
    pub(super) decisions: Arc<Decisions>,
    pub(super) jobs_finished: u64,
    pub(super) bytes_copied: u64,
    pub(super) files_deleted: u64,
    pub(super) last_error: Option<String>,
    /// The corrupt segments, and the time of their next repair.
    pub(super) repairs: BTreeMap<SegmentId, Instant>,
    pub(super) files_repaired: u64,
}

impl WorkerState {
    /// Whether a requested run has not ended yet.
    pub(super) fn is_requested(&self) -> bool {
        self.has_new_request || self.run.is_some()
    }

    fn record_error(&mut self, error: &JobError) {
        self.last_error = Some(error.to_string());
        if self.is_requested() {
            self.run_error = Some(error.to_string());
        }
    }
}

/// The policy's answer to one request for a job. The last [`Decisions`] may belong to a later measurement.
pub(super) enum Next {
    Job(PlannedJob),
    /// Ask again when the inputs of the last job are deleted.
    Postponed,
    /// A client's request has work left that does not fit on the disk.
    NoSpace,
    Done,
}

pub(super) struct PlannedJob {
    pub(super) job: GcJob,
    /// Number of the store to which the inputs belong.
    pub(super) store_number: u64,
}

#[derive(Debug)]
pub(super) struct JobProgress {
    pub(super) job: GcJob,
    pub(super) bytes_read: u64,
    pub(super) bytes_copied: u64,
    pub(super) started: Instant,
    /// Time in which the job has not worked.
    pauses: Duration,
}

impl JobProgress {
    pub(super) fn report(&self) -> JobReport {
        JobReport {
            reason: self.job.reason,
            copy_bytes: self.job.copy_bytes,
            freed_bytes: self.job.freed_bytes,
            read_bytes: self.bytes_read,
            copied_bytes: self.bytes_copied,
            busy: self.started.elapsed().saturating_sub(self.pauses),
        }
    }
}

impl GcWorker {
    /// Creates the worker. Its loops keep `write_controller` up to date.
    pub fn new(
        store: Arc<Store>,
        raft: RaftHandle,
        write_controller: Arc<WriteController>,
        settings: Settings,
    ) -> Arc<GcWorker> {
        Arc::new(GcWorker {
            store,
            raft,
            settings,
            write_controller,
            state: Mutex::default(),
            wake: Notify::new(),
            has_obsolete_files: Notify::new(),
            decision_lock: Arc::default(),
            job_lock: tokio::sync::Mutex::default(),
            passes: Passes::default(),
        })
    }

    /// Returns the controller that admits, delays or rejects writes.
    pub(crate) fn write_controller(&self) -> &Arc<WriteController> {
        &self.write_controller
    }

    /// Requests a [`ManualRun`] over the present segments. Returns immediately.
    pub(crate) fn run_now(&self) {
        let mut state = self.state();
        // A request during a run joins it, and shares its errors.
        if !state.is_requested() {
            state.run_error = None;
        }
        state.has_new_request = true;
        state.last_error = None;
        drop(state);
        self.wake.notify_one();
    }

    /// Stops the running job within milliseconds, and starts no other until `GcWorker::resume`.
    pub fn pause(&self) {
        self.state().paused = true;
    }

    /// Reverts [`GcWorker::pause`].
    pub(crate) fn resume(&self) {
        self.state().paused = false;
        self.wake.notify_one();
    }

    /// Runs the repairs and the jobs that are due, until the runtime ends.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(PLAN_INTERVAL, self.wake.notified()).await;
            loop {
                match self.run_next_jobs().await {
                    Ok(true) => {}
                    Ok(false) => break,
                    // The planner excludes the corrupt segment from now on, so there is no reason to wait.
                    Err(JobError::Store(error)) if self.store.reader().marks().is_quarantined(&error) => {
                        tracing::warn!(%error, "gc job stopped at a corrupt segment, continuing with other \
                            segments");
                        self.state().record_error(&error.into());
                    }
                    // The node is stopping. Its next start deletes the output of the job.
                    Err(_) if self.raft.monitor().metrics().stopped.is_some() => return,
                    Err(error) => {
                        tracing::error!(%error, "gc job failed; its input segments are kept");
                        self.set_failed(&error);
                        tokio::time::sleep(RETRY_DELAY).await;
                        break;
                    }
                }
            }
        }
    }

    /// Runs the repairs that are due, one job of the requested run, and one automatic job. Returns false if
    /// there was no job.
    async fn run_next_jobs(self: &Arc<Self>) -> Result<bool, JobError> {
        let _job_lock = self.job_lock.lock().await;
        self.delete_obsolete_files().await;
        self.repair_segments().await;
        if self.state().paused {
            return Ok(false);
        }
        if let Some(bytes) = self.decisions().seals_log
            && !self.write_controller.disk().full
        {
            let _ = tokio::time::timeout(ROTATION_TIMEOUT, self.seal_log(bytes)).await;
        }
        self.start_requested_run().await;
        let has_requested_job = self.continue_requested_run().await?;
        let next = self.decide(Some(JobRequest::Automatic)).await?;
        if self.samples_inputs(&next).await? {
            return Ok(true);
        }
        let has_automatic_job = self.run_if_job(next).await?;
        let mut state = self.state();
        state.has_failed = false;
        if has_automatic_job && !state.is_requested() {
            state.last_error = None;
        }
        Ok(has_requested_job || has_automatic_job)
    }

    /// Looks at the inputs of a sort before it starts. Returns true if some may have turned out to hold large
    /// values, so that the job must be planned again.
    async fn samples_inputs(&self, next: &Next) -> Result<bool, JobError> {
        let Next::Job(PlannedJob { job, .. }) = next else {
            return Ok(false);
        };
        if !matches!(job.reason, GcReason::L0Debt | GcReason::Overlap) {
            return Ok(false);
        }
        let (store, inputs) = (self.store.clone(), job.inputs.clone());
        let sample = move || store.sample_records(&inputs);
        Ok(self.store.executor().spawn_blocking(sample).await?)
    }

    async fn start_requested_run(self: &Arc<Self>) {
        {
            let mut state = self.state();
            if !std::mem::take(&mut state.has_new_request) {
                return;
            }
            state.run.get_or_insert_default();
        }
        // GC goes ahead even if the log waits for space, or if a member lags.
        let _ = tokio::time::timeout(ROTATION_TIMEOUT, self.rotate_log()).await;
        let segments = self.sealed_segments();
        self.state().run.get_or_insert_default().extend(segments);
    }

    /// Runs the next job of the requested run, or ends the run. Returns false if there was no job.
    async fn continue_requested_run(self: &Arc<Self>) -> Result<bool, JobError> {
        let Some(run) = self.state().run.clone() else {
            return Ok(false);
        };
        let next = self.decide(Some(JobRequest::ManualRun(run))).await?;
        match next {
            Next::Job(_) | Next::Postponed => {}
            Next::NoSpace => {
                let mut state = self.state();
                state.run_error = Some(JobError::NoSpace.to_string());
                state.run = None;
            }
            Next::Done => self.state().run = None,
        }
        self.run_if_job(next).await
    }

    /// Returns all segments except the active one of the log.
    pub(super) fn sealed_segments(&self) -> BTreeSet<SegmentId> {
        let values = self.store.reader().super_version().values().segments();
        let mut segments = BTreeSet::from_iter(values.iter().map(|segment| segment.summary().id));
        let sealed = self
            .store
            .log()
            .segments()
            .into_iter()
            .filter(|segment| segment.sealed);
        segments.extend(sealed.map(|segment| segment.id));
        segments
    }

    /// Seals the active log segment, and waits until Raft may purge it. The run then includes it.
    async fn rotate_log(self: &Arc<Self>) {
        if self.write_controller.disk().full {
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

    /// Waits until the purge point has reached the log index `index`.
    pub(super) async fn wait_purgeable(self: &Arc<Self>, index: Option<u64>) {
        let Some(index) = index else { return };
        while self.decide(None).await.is_err() || self.decisions().purge_point.index < index {
            tokio::time::sleep(ROTATION_TIMEOUT / 100).await;
        }
    }

    fn set_failed(&self, error: &JobError) {
        let mut state = self.state();
        state.record_error(error);
        state.has_new_request = false;
        state.run = None;
        state.has_failed = true;
    }

    /// Runs the job that the policy has chosen. Returns false if there is none.
    async fn run_if_job(self: &Arc<Self>, next: Next) -> Result<bool, JobError> {
        let Next::Job(planned) = next else {
            return Ok(false);
        };
        self.run_and_report(planned).await?;
        self.delete_obsolete_files().await;
        Ok(true)
    }

    /// Runs a job, and shows it in the status and in the log.
    pub(super) async fn run_and_report(
        self: &Arc<Self>,
        planned: PlannedJob,
    ) -> Result<RewriteStats, JobError> {
        let before = self.sealed_segments();
        self.state().running = Some(JobProgress {
            job: planned.job.clone(),
            bytes_read: 0,
            bytes_copied: 0,
            started: Instant::now(),
            pauses: Duration::ZERO,
        });
        let result = self.run_job(planned).await;
        let outputs = &self.sealed_segments() - &before;

        let mut state = self.state();
        let progress = state.running.take().expect("only one job runs at a time");
        if let Some(run) = &mut state.run {
            run.record_job(&progress.job, outputs.into_iter().filter(|id| !id.is_log()));
        }
        let stats = result?;
        if stats.finished {
            state.jobs_finished += 1;
            state.finished.push(progress.report());
        }
        drop(state);
        let JobProgress { job, started, .. } = progress;
        // The repair of a lost record is repeated without any result.
        if job.reason != GcReason::Repair || stats.records > 0 || stats.finished {
            tracing::info!(
                reason = %job.reason,
                inputs = job.inputs.len(),
                output_level = job.output_level,
                records = stats.records,
                bytes = stats.bytes,
                overtaken = stats.overtaken,
                scanned_index = stats.has_scanned_index,
                finished = stats.finished,
                seconds = started.elapsed().as_secs_f64(),
                "gc job ended"
            );
        }
        Ok(stats)
    }

    async fn run_job(self: &Arc<Self>, planned: PlannedJob) -> Result<RewriteStats, JobError> {
        let PlannedJob { job, store_number } = planned;
        let inputs: BTreeSet<SegmentId> = job.inputs.iter().copied().collect();
        let segments = self.store.log().segments();
        let last = segments
            .iter()
            .filter(|segment| inputs.contains(&segment.id))
            .filter_map(|segment| segment.last)
            .max();
        if let Some(last) = last.filter(|last| self.store.log().purged().is_none_or(|at| at.index < *last)) {
            let started = Instant::now();
            self.raft.log_retention().purge(last).await?;
            // A long purge has waited for a slow follower, which must not lower the pace of writers.
            self.record_pause(started.elapsed().saturating_sub(PURGE_WORK_MAX));
        }
        let worker = self.clone();
        let runtime = tokio::runtime::Handle::current();
        self.on_gc_thread(move || match job.reason {
            GcReason::Repair => worker.repair(&job, store_number, &runtime),
            _ => worker.rewrite(&job, store_number),
        })
        .await
    }

    /// Runs `work` on its own thread. A stop of the node may wait for the thread pool.
    pub(super) async fn on_gc_thread<T: Send + 'static, E: Into<JobError> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, JobError> {
        let (sender, receiver) = oneshot::channel();
        self.store.executor().spawn_thread("gc", move || {
            // The receiver is dropped only when the process exits.
            let _ = sender.send(work());
        })?;
        receiver.await?.map_err(Into::into)
    }

    /// Rewrites the inputs of a job at the current rate limit, which applies to the search and to the copies.
    /// Blocking.
    fn rewrite(&self, job: &GcJob, store_number: u64) -> Result<RewriteStats, StoreError> {
        let mut slice_start = Instant::now();
        rewrite(&self.store, job, store_number, &mut |step| {
            self.store.executor().yield_now();
            if slice_start.elapsed() >= SLICE {
                self.pause_after(slice_start.elapsed());
                slice_start = Instant::now();
            }
            if self.has_new_corruption() || self.decisions().stops_job {
                return ControlFlow::Break(());
            }
            self.record_step(step)
        })
    }

    /// Sleeps as long as the rate limit requires after `work`. Blocking.
    fn pause_after(&self, work: Duration) {
        let mut slept = Duration::ZERO;
        while !self.has_new_corruption() && !self.state().paused {
            let pause = work.mul_f64(self.decisions().pause_ratio);
            let next = pause.saturating_sub(slept).min(SLICE);
            if next.is_zero() {
                break;
            }
            self.store.executor().sleep(next);
            slept += next;
        }
        self.record_pause(slept);
    }

    fn record_pause(&self, pause: Duration) {
        if let Some(progress) = &mut self.state().running {
            progress.pauses += pause;
        }
    }

    /// Adds to the progress of the running job. Breaks if GC was paused.
    pub(super) fn record_step(&self, step: GcStep) -> ControlFlow<()> {
        let (read, copied) = match step {
            GcStep::Search(bytes) => (bytes, 0),
            GcStep::Copy(bytes) => (0, bytes),
        };
        let mut state = self.state();
        state.bytes_copied += copied;
        if let Some(progress) = &mut state.running {
            progress.bytes_read += read;
            progress.bytes_copied += copied;
        }
        if state.paused {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    /// Deletes files as soon as their last reader finishes, even during a job. Runs until the runtime shuts
    /// down.
    pub(crate) async fn delete_released_files(self: Arc<Self>) {
        loop {
            self.has_obsolete_files.notified().await;
            self.delete_obsolete_files().await;
        }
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
