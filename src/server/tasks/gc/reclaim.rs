//! Collects this node's garbage while a client waits, for etcd's `Defragment` and physical compactions.
//!
//! A **pass** collects every segment that is at least 10% garbage, and then compacts the index. It ignores
//! segments created after it started, so it finishes under any load.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_gc::plan::REQUESTED_PRICE;
use nezha_gc::policy::{JobRequest, SEALED_GARBAGE_MIN};
use nezha_store::StoreError;
use nezha_support::panics::Mutex;
use nezha_vlog::SegmentId;
use tokio::sync::SetOnce;
use tokio::time::{Instant, sleep, timeout};

use super::worker::{GcWorker, JobError, Next, ROTATION_TIMEOUT};

/// Maximum time that a pass waits for a reader or for a lagging member. etcdctl gives up after 5 s.
const RELEASE_WAIT: Duration = Duration::from_secs(2);
/// How long to wait for a compaction that makes no progress.
const TRIM_WAIT: Duration = Duration::from_secs(10);
/// Pause after a pass, so that calling this in a loop does not cause many flushes and tiny segments.
const PASS_PAUSE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type Outcome = Result<(), String>;

/// At most one pass runs, and one waits.
#[derive(Default)]
pub(super) struct Passes {
    running: tokio::sync::Mutex<()>,
    /// New callers share the pass that has not started: the running one may miss their garbage.
    next: Mutex<Option<Arc<SetOnce<Outcome>>>>,
    /// Highest revision at which a caller has compacted.
    compacted: AtomicU64,
}

impl GcWorker {
    /// Frees the present garbage, except what a reader, a backup or a lagging member needs. The work
    /// continues if the caller drops the future. `compacted` is the revision of its compaction, or 0.
    ///
    /// Errors: GC is paused, the compaction has stalled, or a job has failed or does not fit on the disk.
    pub(crate) fn reclaim(self: &Arc<Self>, compacted: u64) -> impl Future<Output = Outcome> + use<> {
        self.passes.compacted.fetch_max(compacted, Ordering::Relaxed);
        let mut next = self.passes.next.lock();
        if next.is_none() {
            tokio::spawn(self.clone().run_next_pass());
        }
        let outcome = next.get_or_insert_default().clone();
        async move { outcome.wait().await.clone() }
    }

    async fn run_next_pass(self: Arc<Self>) {
        let _running = self.passes.running.lock().await;
        let outcome = self.passes.next.lock().take().expect("set with this task");
        let result = self.run_pass().await;
        if let Err(error) = &result {
            tracing::warn!(%error, "cannot free space on request");
        }
        let _ = outcome.set(result.map_err(|error| error.to_string()));
        sleep(PASS_PAUSE).await;
    }

    async fn run_pass(self: &Arc<Self>) -> Result<(), JobError> {
        // A follower may not have applied the last compaction yet. Without a leader, it frees what it can.
        let _ = timeout(RELEASE_WAIT, self.raft.reader().read_barrier()).await;
        self.wait_compacted().await?;
        self.release_log().await;
        let mut remaining: BTreeSet<SegmentId> = {
            // The outputs of a running job may have values that were compacted since.
            let _job = self.job_lock.lock().await;
            self.sealed_segments()
        };
        // While a reader pins the inputs, each job would only take more space.
        while self.delete_when_unpinned().await && self.collect_some(&mut remaining).await? {}
        // A put directly after the call must find the free space.
        self.decide(None).await?;
        let index = self.store.reader().index();
        self.on_gc_thread(move || index.compact().map_err(StoreError::from))
            .await
    }

    /// Waits until this member has applied the compactions so far, and has trimmed their revisions.
    async fn wait_compacted(&self) -> Result<(), JobError> {
        let requested = self.passes.compacted.load(Ordering::Relaxed);
        let wanted = requested.max(self.store.reader().index().state().history.compacted);
        let mut previous = None;
        let mut changed = Instant::now();
        loop {
            let state = self.store.reader().index().state();
            let is_behind = state.compacted() < wanted;
            if !is_behind && !(1..=wanted).contains(&state.history.trim_from) {
                return Ok(());
            }
            let applied = state.applied.filter(|_| is_behind);
            let progress = Some((applied, state.history.trim_from, state.history.trim_key));
            if progress != previous {
                previous = progress;
                changed = Instant::now();
            } else if changed.elapsed() >= TRIM_WAIT {
                return Err(JobError::CompactionStalled);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Makes the log segments with garbage eligible: seals the active one, and waits for the other members.
    async fn release_log(self: &Arc<Self>) {
        let newest_with_garbage = |sealed: bool, bytes_min: u64| {
            let live = self.store.reader().index().live_bytes();
            self.store.log().segments().into_iter().rfind(|segment| {
                let live_bytes = live.get(&segment.id).copied().unwrap_or(0);
                let garbage = segment.bytes.saturating_sub(live_bytes);
                let is_paid = live_bytes as f64 <= REQUESTED_PRICE * garbage as f64;
                segment.sealed == sealed && garbage >= bytes_min && is_paid
            })
        };
        if newest_with_garbage(false, SEALED_GARBAGE_MIN).is_some() && !self.write_controller.disk().full {
            let _ = timeout(ROTATION_TIMEOUT, self.seal_log(SEALED_GARBAGE_MIN)).await;
        }
        let last = newest_with_garbage(true, 0).and_then(|segment| segment.last);
        if timeout(RELEASE_WAIT, self.wait_purgeable(last)).await.is_err() {
            tracing::info!("keeping garbage in the Raft log: a lagging member or a backup needs it");
        }
    }

    /// Deletes the segments that are obsolete now. Returns false if a reader keeps some.
    async fn delete_when_unpinned(&self) -> bool {
        let mut pinned = self.store.pinned_segments();
        let started = Instant::now();
        loop {
            self.delete_obsolete_files().await;
            let still_pinned = self.store.pinned_segments();
            pinned.retain(|id, _| still_pinned.contains_key(id));
            if pinned.is_empty() {
                return true;
            }
            if started.elapsed() >= RELEASE_WAIT {
                tracing::info!(
                    files = pinned.len(),
                    "keeping garbage: a reader or a snapshot pins it"
                );
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs one job on some of the `remaining` segments, and removes them if it finishes. Returns false if
    /// none is useful.
    async fn collect_some(self: &Arc<Self>, remaining: &mut BTreeSet<SegmentId>) -> Result<bool, JobError> {
        let _job = self.job_lock.lock().await;
        if self.state().paused {
            return Err(JobError::Paused);
        }
        match self.decide(Some(JobRequest::Reclaim(remaining.clone()))).await? {
            Next::Job(planned) => {
                let inputs = planned.job.inputs.clone();
                if self.run_and_report(planned).await?.finished {
                    remaining.retain(|id| inputs.binary_search(id).is_err());
                }
            }
            Next::Postponed => sleep(POLL_INTERVAL).await,
            Next::NoSpace => return Err(JobError::NoSpace),
            Next::Done => return Ok(false),
        }
        Ok(true)
    }
}
