//! Detects faults in this member's disk, data and apply. The `nezha-health` crate defines the effects of
//! each: see `docs/design/replication.md`.

pub(crate) mod stall;

use std::sync::atomic::{AtomicU64, Ordering};

use nezha_api::etcd::AlarmType;
use nezha_health::{Health, MemberFault};
use nezha_store::Store;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::log::sync_monitor::DiskLatency;
use crate::timing::Timing;
use crate::types::TypeConfig;
use stall::{Sample, StallCause, StallDetector};

/// Error message of writes while the alarm CORRUPT is active.
pub const CORRUPT_ALARM: &str = "the alarm CORRUPT is active, so all writes are rejected; compare the \
                                 members with `kvctl check replicas`, then run `etcdctl alarm disarm`";

/// Frames from the leader that are smaller than this do not count as progress. They carry either no entries,
/// or entries that apply will reach soon.
const PROGRESS_FRAME_BYTES_MIN: usize = 1 << 10;

/// Finds the faults that only show over time.
#[derive(Default)]
pub(crate) struct HealthMonitor {
    leader_term: AtomicU64,
    leader_commit: AtomicU64,
    received_frames: AtomicU64,
    detector: Mutex<StallDetector>,
    file_error: Mutex<Option<String>>,
    apply_stall: watch::Sender<Option<StallCause>>,
}

impl HealthMonitor {
    /// Records an append or a heartbeat. Raft may be blocked, and never process it.
    pub(crate) fn record_append(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let term = request.vote.leader_id.term;
        let commit = request.leader_commit.map_or(0, |id| id.index);
        self.leader_term.fetch_max(term, Ordering::Relaxed);
        self.leader_commit.fetch_max(commit, Ordering::Relaxed);
    }

    /// Records an HTTP/2 frame of an append stream.
    pub(crate) fn record_frame(&self, bytes: usize) {
        if bytes >= PROGRESS_FRAME_BYTES_MIN {
            self.received_frames.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Adds the faults that the last check has found.
    pub(crate) fn add_faults(&self, health: &mut Health) {
        if let Some(error) = self.file_error.lock().clone() {
            health.add(MemberFault::FileError, error);
        }
        if let Some(cause) = *self.apply_stall.borrow() {
            let fault = match cause {
                StallCause::HangingLog => MemberFault::LogStall,
                _ => MemberFault::ApplyStall,
            };
            health.add(fault, cause.to_string());
        }
    }

    /// Whether apply has stalled for lack of disk space.
    pub(crate) fn waits_for_space(&self) -> bool {
        *self.apply_stall.borrow() == Some(StallCause::NoSpace)
    }

    /// Waits until apply stalls, and returns the cause.
    pub(crate) async fn wait_apply_stall(&self) -> StallCause {
        let mut stalls = self.apply_stall.subscribe();
        loop {
            if let Some(stall) = *stalls.borrow_and_update() {
                return stall;
            }
            // `self` has the sender, so this cannot fail.
            let _ = stalls.changed().await;
        }
    }

    /// Looks for faults, and logs the changes. Each call counts as one [`Timing::health_interval`],
    /// however late it is, so that a paused or starved process does not blame its disk.
    pub(crate) fn check(&self, store: &Store, timing: Timing, is_log_hanging: bool, has_leader: bool) {
        let writes = store.data().write_monitor();
        let file_error = writes.check(timing.health_interval(), timing.attempt_timeout());
        let log = store.log();
        let disk = *store.disk_usage().measured_disk.lock();
        let index = |id: Option<nezha_vlog::LogId>| id.map_or(0, |id| id.index);
        let applied = store.reader().index().state().applied;
        let sample = Sample {
            leader_commit: self.leader_commit.load(Ordering::Relaxed),
            is_term_unapplied: applied.map_or(0, |id| id.term) < self.leader_term.load(Ordering::Relaxed),
            last: index(log.last_log_id()),
            committed: index(log.committed()),
            durable: index(log.durable_log_id()),
            applied: index(applied),
            received_frames: self.received_frames.load(Ordering::Relaxed),
            apply_cpu_ticks: store.apply_cpu_ticks(),
            lacks_space: store.disk_usage().disk_budget().disk().is_short()
                || log.disk_full().is_some()
                || disk.total_bytes > 0 && disk.available_bytes == 0,
            has_file_error: file_error.is_some(),
            is_log_hanging,
            has_leader,
        };
        let mut stall = self.detector.lock().check(&sample, timing);
        if store.reader().is_discarded() {
            stall = Some(StallCause::Discarded);
        }
        self.set_file_error(file_error);
        self.set_apply_stall(stall);
    }

    fn set_file_error(&self, error: Option<String>) {
        let before = std::mem::replace(&mut *self.file_error.lock(), error.clone());
        match (before, error) {
            (None, Some(error)) => tracing::warn!(error, "member unhealthy: it cannot write a file"),
            (Some(_), None) => tracing::info!("writes of files no longer fail"),
            _ => {}
        }
    }

    fn set_apply_stall(&self, stall: Option<StallCause>) {
        if *self.apply_stall.borrow() == stall {
            return;
        }
        self.apply_stall.send_replace(stall);
        match stall {
            Some(reason) => tracing::warn!(%reason, "member unhealthy: ending its watches and lock calls"),
            None => tracing::info!("apply is no longer stalled"),
        }
    }
}

/// Adds the faults that the recent syncs of the log show.
pub(crate) fn add_sync_faults(health: &mut Health, disk: &DiskLatency) {
    health.add_if(disk.is_slow, MemberFault::SlowDisk);
    if let Some(wait) = disk.hanging {
        let seconds = wait.as_secs_f64();
        let text = format!("the disk hangs: a write of the log has waited {seconds:.1} s");
        health.add(MemberFault::DiskHang, text);
    }
}

/// Adds the faults that the marks and alarms of `store` show.
pub(crate) fn add_data_faults(health: &mut Health, store: &Store) {
    let marks = store.reader().marks();
    health.add_if(marks.is_corrupt(), MemberFault::Corruption);
    if marks.has_corrupt_index() {
        let text = "the index is corrupt, see `kvctl status`";
        health.add(MemberFault::CorruptIndex, text);
    }
    if marks.is_minority() {
        let text = "keys differ from those of the majority, see `kvctl status`";
        health.add(MemberFault::Minority, text);
    } else if marks.difference().is_some() {
        let text =
            "the members have different keys, and no majority shows which are correct, see `kvctl status`";
        health.add(MemberFault::Inconsistency, text);
    }
    if store.reader().system().alarms().has(AlarmType::Corrupt) {
        health.add(MemberFault::CorruptAlarm, CORRUPT_ALARM);
    }
}
