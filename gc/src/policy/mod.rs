//! The disk space policy: [`decide`] turns the [`State`] of a member into all its [`Decisions`] about space.
//!
//! GC, readers, lagging members, the history and writers all compete for one disk. Deciding for all of them
//! in one pure function keeps the rules consistent, and lets a simulation test them. Separate controllers,
//! each reasonable on its own, can combine to reject writes on a disk that has room. The main rule is:
//!
//! **A write is refused for lack of space only if a disk that the majority needs is low on space, and nothing
//! can be freed in time (I18).** The server's `WriteController` does the refusing. This policy only slows
//! writers down to the pace of GC, and only while GC is working. The space amplification limit is a target
//! for GC, never a reason to refuse a write.
//!
//! When a disk runs low, the member reclaims space in this order:
//!
//! | | From | How it yields | Where |
//! |---|---|---|---|
//! | 1 | Garbage | The space limit falls to the size of the disk | [`pressure()`] |
//! | 2 | Long readers, and the log for members that no majority needs | Their pins are revoked | `pins.rs` |
//! | 3 | The history | The leader lowers its limit | `history.rs` |
//! | 4 | Writers | They wait, and fail with `NO_SPACE` | `reserve.rs` |
//!
//! A decision has five phases. Each reads the results of earlier ones, and keeps its own part of the memory
//! that passes from one decision to the next.
//!
//! | Phase | Question | Where |
//! |---|---|---|
//! | Measure | How fast are writers and GC, and how much space is left? | `measure.rs` |
//! | Pins | How much log may be purged, and which readers are revoked? | `purge_point.rs`, `readers.rs` |
//! | Job | Which job runs next? | `jobs.rs` |
//! | Pace | How fast may GC and writers go? | `pace.rs` |
//! | History | How much history fits on the members' disks? | `history.rs` |

mod catch_up;
mod history;
mod jobs;
mod measure;
mod pace;
mod pins;
mod purge_point;
mod readers;
mod reserve;
mod state;
#[cfg(test)]
mod tests;

use std::time::Duration;

pub use catch_up::CatchUp;
pub use history::{HISTORY_BYTES_MIN, HistoryDecision, HistoryLimit};
pub use jobs::{JobRequest, ManualRun, SEALED_GARBAGE_MIN};
pub use pins::LONG_PIN;
pub use purge_point::PurgePoint;
pub use reserve::{DISK_BYTES_MIN, FileSizes, Reserve, SpaceUser, Steps};
pub use state::{
    ClusterDisks, HistoryUsage, JobReport, LocalDisk, LogHolder, LogPin, LogUsage, MemberDisk, Reader,
    SegmentEnd, Settings, State, Worker,
};

use crate::plan::{GcJob, Limits, Pressure, pressure};

/// Longest time between two decisions.
pub const INTERVAL_MAX: Duration = Duration::from_millis(300);

/// What a member should do about its disk space. Pass the default to the first call of [`decide`].
#[derive(Debug, Clone, Default)]
pub struct Decisions {
    /// The job for [`Worker::request`]; `None` if no job would help.
    pub job: Option<GcJob>,
    /// There is no job now, but the worker should ask again later instead of concluding that it is done.
    pub is_job_postponed: bool,
    /// A client's request has work left, but the disk has no space for its next job.
    pub lacks_job_space: bool,
    /// Seal the active log segment, so that a job can free its garbage or sort it. The value is its size in
    /// bytes: a smaller segment is a new one, and must stay.
    pub seals_log: Option<u64>,
    /// Stop the running merge of a manual run. It frees nothing until it ends, and the disk is filling up.
    pub stops_job: bool,
    /// The GC rate limit: a job pauses for this many seconds per second of work.
    pub pause_ratio: f64,
    /// Jobs may purge the log up to this point. Purging earlier would gain nothing, because the log segments
    /// still hold the values.
    pub purge_point: PurgePoint,
    /// An incoming snapshot does not fit on the disk, and GC cannot free any more.
    pub is_gc_exhausted: bool,
    /// Ids of the readers whose pins must be revoked.
    pub revoked_readers: Vec<u64>,
    /// The history limit that the leader should propose.
    pub history_limit: Option<HistoryDecision>,
    /// Rate limit for puts, in bytes per second; `None` means unlimited.
    pub write_pace: Option<u64>,
    /// Time until the next decision.
    pub interval: Duration,
    /// How close the store is to its space limit; `None` if automatic GC is off.
    pub pressure: Option<Pressure>,
    /// Garbage that cannot be freed yet because of readers, Raft or corruption, in bytes.
    pub pinned_bytes: u64,
    /// Space that would be available to puts if all pins were released and all garbage freed, in bytes.
    pub usable_bytes: u64,
    /// GC is copying nothing until a long-running reader has finished.
    pub waits_for_reader: bool,
    /// GC has priority over clients.
    pub is_urgent: bool,
    /// The limits of automatic jobs, adjusted to the member's state.
    pub limits: Limits,
    carried: Carried,
}

/// What the phases remember from one decision to the next.
#[derive(Debug, Clone, Default)]
struct Carried {
    rates: measure::Rates,
    log_progress: purge_point::LogProgress,
    reader_wait: readers::ReaderWait,
    last_search: jobs::LastSearch,
    writer_share: pace::WriterShare,
    history: history::Trend,
}

impl Decisions {
    /// Returns the followers that are catching up from this leader's log.
    pub fn catch_ups(&self) -> Vec<CatchUp> {
        self.carried.log_progress.catch_ups.report()
    }

    /// Returns how much disk space must be added before GC can free any more, in bytes; usually 0.
    pub fn missing_job_bytes(&self) -> u64 {
        self.carried.last_search.missing_bytes
    }

    /// Returns the recent rate of writes, in bytes per second.
    pub fn write_rate(&self) -> u64 {
        self.carried.rates.write_rate() as u64
    }
}

/// Makes the next decisions from the current `state` and the `previous` ones.
///
/// This is a pure function that reads neither clocks nor files. Its running time grows with the number of
/// segments, and it panics on the same inputs as [`plan()`](crate::plan::plan).
pub fn decide(settings: &Settings, mut state: State, previous: &Decisions) -> Decisions {
    let mut carried = previous.carried.clone();
    let Carried {
        rates,
        log_progress,
        reader_wait,
        last_search,
        writer_share,
        history,
    } = &mut carried;

    // Measure.
    let measured = measure::measure(settings, &state, rates);

    // Pins.
    let purge = purge_point::decide(settings, &state, &measured, log_progress);
    let readers = readers::decide(settings, &state, &measured, &purge, reader_wait);

    // The remaining phases see the store as the planner must: the log after the purge point is off limits,
    // and the running job's outputs do not count, because they will replace its inputs.
    purge.point.exclude_later_segments(&mut state);
    state.usage.file_bytes = state.usage.file_bytes.saturating_sub(state.worker.output_bytes());
    let pressure = pressure(&state.segments, state.usage, &measured.limits);

    // Job.
    let jobs = jobs::decide(settings, &state, &measured, &pressure, &readers, last_search);
    reader_wait.record_plan(&state.worker, jobs.next.as_ref());

    // Pace.
    let pace = pace::decide(settings, &state, &measured, &pressure, &jobs, writer_share);

    // History.
    let history_limit = history.decide(settings.history, &state);

    Decisions {
        job: jobs.next,
        is_job_postponed: jobs.is_postponed,
        lacks_job_space: jobs.lacks_space,
        seals_log: jobs.seals_log,
        stops_job: state
            .worker
            .merges_more_than(measured.limits.requested_merge_bytes_max),
        pause_ratio: pace.pause_ratio,
        purge_point: purge.point,
        is_gc_exhausted: jobs.is_gc_exhausted,
        revoked_readers: readers.revoked,
        history_limit,
        write_pace: pace.write_pace,
        interval: pace.interval,
        pressure: settings.is_automatic.then_some(pressure),
        pinned_bytes: pressure.pinned_bytes + readers.blocked_bytes,
        usable_bytes: purge.usable_bytes,
        waits_for_reader: readers.blocks_gc,
        is_urgent: pace.is_urgent,
        limits: measured.limits,
        carried,
    }
}
