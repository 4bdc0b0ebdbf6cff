//! State of gc and of the files it manages, for `kvctl gc status`.

use std::sync::atomic::Ordering;

use nezha_api::v1::HistoryStatus;
use nezha_gc::plan::{Debt, SegmentStat, debt};

use super::worker::{GcWorker, Progress};
use crate::space::write_admission::{Space, WriteStalls};
use nezha_gc::rate_limiter::UNBOUNDED;
use nezha_store::history::HistoryReader;
use nezha_store::{PinnedBy, StoreError, StoreStats};

/// Sizes of all files in one level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LevelStats {
    /// Number of files.
    pub files: u64,
    /// Their length in bytes.
    pub bytes: u64,
    /// Bytes of live records in them.
    pub live_bytes: u64,
    /// Bytes that gc would free by rewriting all of them.
    pub garbage_bytes: u64,
}

/// A file that cannot be deleted or rewritten now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PinnedFile {
    /// File name.
    pub file: String,
    /// Length in bytes.
    pub bytes: u64,
    /// `read`: an open scan may read it. `snapshot`: an outgoing snapshot may read it, or the receiver needs
    /// the log after it. `log`: Raft or a lagging follower may need its entries. `corruption`: it is corrupt
    /// and still has live records.
    pub reason: &'static str,
}

/// Progress of the running job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningJob {
    /// Reason of the planner.
    pub reason: String,
    /// Number of input segments.
    pub inputs: u64,
    /// Level of the output segments.
    pub output_level: u8,
    /// Live bytes of the inputs: upper bound of `copied_bytes`.
    pub copy_bytes: u64,
    /// Bytes copied so far.
    pub copied_bytes: u64,
    /// Milliseconds since the start of the job.
    pub elapsed_ms: u64,
    /// Current rate limit in bytes per second; 0 during a pause, and without a limit.
    pub bytes_per_second: u64,
}

/// State of gc and of the files it manages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// Jobs start automatically.
    pub automatic: bool,
    /// Gc is paused: no job starts.
    pub paused: bool,
    /// A requested run ([`GcWorker::run_now`]) has not finished yet.
    pub requested: bool,
    /// Sealed log segments, sorted runs, the bottom run, segments of the history.
    pub levels: [LevelStats; 4],
    /// Revisions and size of the history.
    pub history: HistoryStatus,
    /// Length of all log and value files in bytes.
    pub file_bytes: u64,
    /// Bytes of live records in them.
    pub live_bytes: u64,
    /// The running job.
    pub running: Option<RunningJob>,
    /// Files that cannot be deleted or rewritten now.
    pub pins: Vec<PinnedFile>,
    /// Jobs finished since the start of the process.
    pub jobs_finished: u64,
    /// Bytes copied since the start of the process.
    pub bytes_copied: u64,
    /// Files deleted since the start of the process.
    pub files_deleted: u64,
    /// Error of the last failed job.
    pub last_error: Option<String>,
    /// Space pressure and disk.
    pub space: Space,
    /// Number of delayed and rejected writes.
    pub write_stalls: WriteStalls,
    /// Distance to the limits that start a merge.
    pub debt: Debt,
}

impl GcWorker {
    /// Returns the current state. Blocking: may read the key ranges of sorted segments.
    pub fn status(&self) -> Result<Status, StoreError> {
        let purgeable = self.purgeable();
        let StoreStats {
            segments: stats,
            usage,
            history_value_bytes,
            ..
        } = self.store.segment_stats(purgeable.index)?;
        let history = self.store.index().with_view(|view| {
            let state = view.state();
            HistoryReader::new(view).start_ms().map(|start_ms| HistoryStatus {
                bytes_max: state.history.bytes_max,
                bytes: state.history.bytes(),
                value_bytes: history_value_bytes,
                oldest_revision: state.compacted().max(1),
                revision: state.revision,
                start_ms: if state.history.is_on() { start_ms } else { 0 },
            })
        })??;
        let pinned = self.store.pinned_segments();
        let corrupt = self.store.marks().quarantined();
        let mut levels = [LevelStats::default(); 4];
        for stat in &stats {
            let level = &mut levels[usize::from(stat.level)];
            level.files += 1;
            level.bytes += stat.bytes;
            level.live_bytes += stat.live_bytes;
            level.garbage_bytes += stat.garbage_bytes();
        }
        let pin = |stat: &SegmentStat| PinnedFile {
            file: stat.id.to_string(),
            bytes: stat.bytes,
            reason: match pinned.get(&stat.id) {
                Some(PinnedBy::Snapshot) => "snapshot",
                Some(PinnedBy::Reader) => "read",
                None if corrupt.contains(&stat.id) => "corruption",
                None if stat.id.is_log() && purgeable.is_bounded_by_transfer => "snapshot",
                None if stat.id.is_log() => "log",
                None => "read",
            },
        };
        let pins = stats.iter().filter(|stat| !stat.eligible).map(pin).collect();
        let debt = debt(&stats, usage, &self.settings.limits);
        let rate = match self.rate.load(Ordering::Relaxed) {
            UNBOUNDED => 0,
            rate => rate,
        };
        let state = self.state();
        let running = state.running.as_ref().map(
            |Progress {
                 job,
                 bytes_copied,
                 started,
             }| RunningJob {
                reason: job.reason.to_string(),
                inputs: job.inputs.len() as u64,
                output_level: job.output_level,
                copy_bytes: job.copy_bytes,
                copied_bytes: *bytes_copied,
                elapsed_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
                bytes_per_second: rate,
            },
        );
        Ok(Status {
            automatic: self.settings.automatic,
            paused: state.paused,
            requested: state.requested,
            levels,
            history,
            file_bytes: usage.file_bytes,
            live_bytes: usage.live_bytes,
            running,
            pins,
            jobs_finished: state.jobs_finished,
            bytes_copied: state.bytes_copied,
            files_deleted: state.files_deleted,
            last_error: state.last_error.clone(),
            space: self.write_controller.current_space(),
            write_stalls: self.write_controller.write_stalls(),
            debt,
        })
    }
}
