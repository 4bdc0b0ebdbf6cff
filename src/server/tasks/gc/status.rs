//! Reports the state of GC and the files it manages, for `kvctl gc status`.

use nezha_api::v1::{GcDebt, GcJob, GcLevel, GcPin, GcSpace, GcStatusResponse, HistoryStatus};
use nezha_gc::plan::{SegmentStat, debt};
use nezha_gc::policy::{CatchUp, Decisions, LogHolder};
use nezha_store::history::HistoryReader;
use nezha_store::{PinnedBy, StoreError, StoreStats};

use super::worker::{GcWorker, JobProgress};

impl GcWorker {
    /// Returns the current state, without header and name. Blocking: may read the key ranges of sorted
    /// segments.
    pub(crate) fn status(&self) -> Result<GcStatusResponse, StoreError> {
        let decisions = self.decisions();
        let log_holder = match decisions.purge_point.holder {
            Some(LogHolder::Snapshot(_)) => "snapshot",
            Some(LogHolder::Backup) => "backup",
            _ => "log",
        };
        let StoreStats {
            segments: stats,
            usage,
            history_value_bytes,
            active,
            ..
        } = self.store.segment_stats(decisions.purge_point.index)?;
        let history = self.store.reader().index().with_view(|view| {
            let state = view.state();
            HistoryReader::new(view).start_ms().map(|start_ms| HistoryStatus {
                bytes_max: state.history.limit_bytes(),
                bytes: state.history.bytes(),
                value_bytes: history_value_bytes,
                oldest_revision: state.compacted().max(1),
                revision: state.revision,
                start_ms: if state.history.is_on() { start_ms } else { 0 },
            })
        })??;
        let pinned = self.store.pinned_segments();
        let corrupt = self.store.reader().marks().quarantined();
        let mut levels = [0, 1, 2, 3].map(|level| GcLevel {
            level,
            ..GcLevel::default()
        });
        for stat in &stats {
            let level = &mut levels[usize::from(stat.level)];
            level.files += 1;
            level.bytes += stat.bytes;
            level.live_bytes += stat.live_bytes;
            level.history_bytes += stat.history_value_bytes;
            level.garbage_bytes += stat.garbage_bytes();
        }
        let pin = |stat: &SegmentStat| GcPin {
            file: stat.id.to_string(),
            bytes: stat.bytes,
            reason: match pinned.get(&stat.id) {
                Some(PinnedBy::Snapshot) => "snapshot",
                Some(PinnedBy::Reader) => "read",
                None if stat.eligible => "read",
                None if corrupt.contains(&stat.id) => "corruption",
                None if stat.id.is_log() => log_holder,
                None => "read",
            }
            .to_owned(),
        };
        let is_pinned =
            |stat: &&SegmentStat| !stat.eligible || decisions.waits_for_reader && stat.garbage_bytes() > 0;
        let pins = stats.iter().filter(is_pinned).map(pin).collect();
        let debt = debt(&stats, active.as_ref(), usage, &decisions.limits);
        let index_bytes = self.store.disk_usage().index_bytes()?;
        let state = self.state();
        let job = state
            .running
            .as_ref()
            .map(|progress| job_status(progress, decisions.pause_ratio));
        Ok(GcStatusResponse {
            header: None,
            name: String::new(),
            index_bytes,
            active_bytes: Some(active.map_or(0, |active| active.bytes)),
            automatic: self.settings.is_automatic,
            paused: state.paused,
            requested: state.is_requested(),
            levels: levels.into(),
            history: Some(history),
            file_bytes: usage.file_bytes,
            live_bytes: usage.live_bytes,
            job,
            pins,
            jobs_finished: state.jobs_finished,
            bytes_copied: state.bytes_copied,
            files_deleted: state.files_deleted,
            last_error: state.last_error.clone().unwrap_or_default(),
            run_error: state.run_error.clone().unwrap_or_default(),
            space: Some(self.space_status(&decisions)),
            debt: Some(GcDebt {
                l0_bytes: debt.paid_bytes,
                l0_bytes_max: 0,
                overlap: debt.overlap,
                overlap_max: debt.overlap_max,
                unpaid_bytes: debt.unpaid_bytes,
                credit_bytes: debt.credit_bytes,
                garbage_percent: debt.garbage_percent,
            }),
        })
    }

    /// Returns why garbage is growing even though GC should be freeing it.
    pub(crate) fn warning(&self) -> Option<&'static str> {
        let state = self.state();
        if state.paused {
            Some("gc is paused, and garbage grows until the disk is full: run `kvctl gc resume`")
        } else if state.has_failed {
            Some("gc fails, and garbage grows until the disk is full: see `kvctl gc status`")
        } else {
            None
        }
    }

    /// Returns the disk space that must be added before more can be freed, in bytes; usually 0.
    pub(crate) fn missing_job_bytes(&self) -> u64 {
        self.decisions().missing_job_bytes()
    }

    /// Returns the followers of this leader that catch up from its log.
    pub(crate) fn catch_ups(&self) -> Vec<CatchUp> {
        self.decisions().catch_ups()
    }

    fn space_status(&self, decisions: &Decisions) -> GcSpace {
        let disk = self.write_controller.disk();
        let write_stalls = self.write_controller.write_stalls();
        let state = match decisions.write_pace {
            Some(_) => "delayed",
            None if decisions.is_urgent => "urgent",
            None => "normal",
        };
        GcSpace {
            state: state.to_owned(),
            limit_bytes: decisions.pressure.map_or(0, |pressure| pressure.limit_bytes),
            pinned_garbage_bytes: decisions.pinned_bytes,
            disk_free_bytes: disk.reported_free_bytes(),
            disk_reserve_bytes: disk.reserve.bytes(),
            disk_low: disk.low,
            writes_delayed: write_stalls.delayed,
            writes_rejected: write_stalls.rejected,
        }
    }
}

fn job_status(progress: &JobProgress, pause_ratio: f64) -> GcJob {
    let JobProgress {
        job,
        bytes_copied,
        started,
        ..
    } = progress;
    let seconds = progress.report().busy.as_secs_f64() * (1.0 + pause_ratio);
    let is_limited = pause_ratio > 0.0 && seconds > 0.0;
    GcJob {
        reason: job.reason.to_string(),
        inputs: job.inputs.len() as u64,
        output_level: job.output_level.into(),
        input_bytes: job.input_bytes,
        read_bytes: progress.bytes_read,
        copy_bytes: job.copy_bytes,
        copied_bytes: *bytes_copied,
        elapsed_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
        bytes_per_second: if is_limited {
            (*bytes_copied as f64 / seconds) as u64
        } else {
            0
        },
    }
}
