//! State of gc and of the files it manages, for `kvctl gc status`.

use std::sync::atomic::Ordering;

use nezha_api::v1::{GcDebt, GcJob, GcLevel, GcPin, GcSpace, GcStatusResponse, HistoryStatus};
use nezha_gc::plan::{SegmentStat, debt};
use nezha_gc::rate_limiter::UNBOUNDED;
use nezha_store::history::HistoryReader;
use nezha_store::{PinnedBy, StoreError, StoreStats};

use super::worker::{GcWorker, JobProgress};
use crate::space::write_admission::{Space, WriteStalls};

impl GcWorker {
    /// Returns the current state, without header and name. Blocking: may read the key ranges of sorted
    /// segments.
    pub fn status(&self) -> Result<GcStatusResponse, StoreError> {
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
        let mut levels = [0, 1, 2, 3].map(|level| GcLevel {
            level,
            ..GcLevel::default()
        });
        for stat in &stats {
            let level = &mut levels[usize::from(stat.level)];
            level.files += 1;
            level.bytes += stat.bytes;
            level.live_bytes += stat.live_bytes;
            level.garbage_bytes += stat.garbage_bytes();
        }
        let pin = |stat: &SegmentStat| GcPin {
            file: stat.id.to_string(),
            bytes: stat.bytes,
            reason: match pinned.get(&stat.id) {
                Some(PinnedBy::Snapshot) => "snapshot",
                Some(PinnedBy::Reader) => "read",
                None if corrupt.contains(&stat.id) => "corruption",
                None if stat.id.is_log() && purgeable.is_bounded_by_transfer => "snapshot",
                None if stat.id.is_log() => "log",
                None => "read",
            }
            .to_owned(),
        };
        let pins = stats.iter().filter(|stat| !stat.eligible).map(pin).collect();
        let debt = debt(&stats, usage, &self.settings.limits);
        let rate = match self.rate.load(Ordering::Relaxed) {
            UNBOUNDED => 0,
            rate => rate,
        };
        let (space, write_stalls) = (
            self.write_controller.current_space(),
            self.write_controller.write_stalls(),
        );
        let (index_bytes, state) = (self.store.index_bytes()?, self.state());
        let job = state.running.as_ref().map(
            |JobProgress {
                 job,
                 bytes_copied,
                 started,
             }| GcJob {
                reason: job.reason.to_string(),
                inputs: job.inputs.len() as u64,
                output_level: job.output_level.into(),
                copy_bytes: job.copy_bytes,
                copied_bytes: *bytes_copied,
                elapsed_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
                bytes_per_second: rate,
            },
        );
        Ok(GcStatusResponse {
            header: None,
            name: String::new(),
            index_bytes,
            automatic: self.settings.automatic,
            paused: state.paused,
            requested: state.requested,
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
            space: Some(gc_space(space, write_stalls)),
            debt: Some(GcDebt {
                l0_bytes: debt.l0_bytes,
                l0_bytes_max: debt.l0_bytes_max,
                overlap: debt.overlap,
                overlap_max: debt.overlap_max,
            }),
        })
    }
}

fn gc_space(space: Space, write_stalls: WriteStalls) -> GcSpace {
    GcSpace {
        state: space.state().to_string(),
        limit_bytes: space.pressure.map_or(0, |pressure| pressure.bound_bytes),
        pinned_garbage_bytes: space.pressure.map_or(0, |pressure| pressure.held_garbage_bytes),
        disk_free_bytes: space.disk.free_bytes,
        disk_reserve_bytes: space.disk.reserve_bytes,
        disk_low: space.disk.low,
        writes_delayed: write_stalls.delayed,
        writes_rejected: write_stalls.rejected,
    }
}
