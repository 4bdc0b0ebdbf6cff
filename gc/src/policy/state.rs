//! The policy's input: one member's settings and measurements. All sizes are in bytes.

use std::time::{Duration, Instant};

use nezha_vlog::SegmentId;

use super::history::HistoryLimit;
use super::jobs::JobRequest;
use crate::plan::{GcReason, Limits, SegmentStat, Usage};

/// The member's options that affect disk space.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// Whether GC starts jobs on its own. If not, the store has no space limit.
    pub is_automatic: bool,
    /// Most garbage that the log keeps for a member that makes no progress, and most log that it keeps for a
    /// backup.
    pub lagging_log_bytes_max: u64,
    /// The member's memory size, or 0 if unknown. See [`Limits::is_beyond_memory`].
    pub memory_bytes: u64,
    /// The history limit that applies while disk space is ample.
    pub history: HistoryLimit,
    /// The space limit, and the size of a job.
    pub limits: Limits,
}

/// Everything that the policy knows about a member at one moment.
#[derive(Debug, Clone)]
pub struct State {
    /// Time of the measurement.
    pub now: Instant,
    /// All sealed segments. The policy itself excludes the log segments after the purge point.
    pub segments: Vec<SegmentStat>,
    /// Size of the store.
    pub usage: Usage,
    /// The active log segment, which no job can collect until it is sealed.
    pub active: Option<SegmentStat>,
    /// Size of the segments that GC or a snapshot has replaced, but that are still pinned.
    pub obsolete_bytes: u64,
    /// Size of the table files of the index.
    pub index_bytes: u64,
    /// Estimated size of the old index entries and table files that open readers keep.
    pub pinned_index_bytes: u64,
    /// Size of the current keys and values, without the history.
    pub data_bytes: u64,
    /// Total bytes written to the log since the process started.
    pub written_bytes: u64,
    /// Number of gets that are waiting for the disk at this moment.
    pub waiting_gets: u64,
    /// The member is receiving or waiting for a snapshot, which will replace the store.
    pub needs_snapshot: bool,
    /// Disk space that an incoming snapshot is waiting for, or 0.
    pub snapshot_bytes: u64,
    /// The disk of this member.
    pub disk: LocalDisk,
    /// Size and limit of the history, and the disks that must store it.
    pub history: HistoryUsage,
    /// The Raft log.
    pub log: LogUsage,
    /// The open readers.
    pub readers: Vec<Reader>,
    /// The GC worker.
    pub worker: Worker,
}

impl State {
    /// Whether GC may start jobs on its own: it is automatic, and no operator has paused it.
    pub(super) fn allows_automatic_gc(&self, settings: &Settings) -> bool {
        settings.is_automatic && !self.worker.is_paused
    }

    pub(super) fn active_garbage_bytes(&self) -> u64 {
        self.active.as_ref().map_or(0, SegmentStat::garbage_bytes)
    }

    /// Whether an incoming snapshot does not fit next to the store.
    pub(super) fn lacks_snapshot_space(&self) -> bool {
        self.snapshot_bytes > self.disk.available_after(0)
    }
}

/// Free space and reserves on this member's disk.
#[derive(Debug, Clone, Copy, Default)]
pub struct LocalDisk {
    /// Free space.
    pub free_bytes: u64,
    /// Free space that puts need: the reserve, plus the largest waiting write.
    pub needed_bytes: u64,
    /// Free space that a job must leave. It may use the rest of the reserve.
    pub job_floor_bytes: u64,
    /// Limit on the size of new value segments: see [`FileSizes`](super::FileSizes).
    pub value_segment_bytes: u64,
}

impl LocalDisk {
    /// Returns the space for further puts after GC has freed `freed_bytes`.
    pub(super) fn available_after(&self, freed_bytes: u64) -> u64 {
        let free_bytes = self.free_bytes.saturating_add(freed_bytes);
        free_bytes.saturating_sub(self.needed_bytes)
    }
}

/// Size of the history, and the disks that must store it.
#[derive(Debug, Clone, Default)]
pub struct HistoryUsage {
    /// Size of all past revisions.
    pub bytes: u64,
    /// The part of `bytes` that is in segments.
    pub value_bytes: u64,
    /// The current limit, without the store's shrinkage; 0 while the history is off.
    pub bytes_max: u64,
    /// The members' disks; `None` unless this member is the leader.
    pub disks: Option<ClusterDisks>,
}

/// The disks of the members that respond to the leader, including its own.
#[derive(Debug, Clone, Default)]
pub struct ClusterDisks {
    /// Number of voters that form a majority.
    pub majority: usize,
    /// The disks, in any order.
    pub members: Vec<MemberDisk>,
}

/// One member's disk, as the leader knows it.
#[derive(Debug, Clone, Copy)]
pub struct MemberDisk {
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// Size of the disk.
    pub total_bytes: u64,
    /// The member's [`Decisions::usable_bytes`](super::Decisions::usable_bytes).
    pub usable_bytes: u64,
}

/// The Raft log, and the members and backups that need it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogUsage {
    /// Index of the last purged entry; 0: none.
    pub purged: u64,
    /// Index of the last applied entry. It must be measured before [`State::segments`].
    pub applied: u64,
    /// Each sealed log segment with the index of its last entry, oldest first.
    pub segment_ends: Vec<SegmentEnd>,
    /// The pins, in any order.
    pub pins: Vec<LogPin>,
    /// The followers that this leader needs for a majority: the most up-to-date ones among those that
    /// respond.
    pub needed_members: Vec<u64>,
}

/// The end of a sealed log segment in the Raft log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SegmentEnd {
    /// Id of the sealed log segment.
    pub segment: SegmentId,
    /// Log index of its last entry; 0 if it has none.
    pub last_index: u64,
}

/// A claim on the entries after a log index, which keeps them from being purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPin {
    /// The component that needs the entries.
    pub holder: LogHolder,
    /// Index of the last entry that the holder has.
    pub index: u64,
    /// Size of the entries after `index`.
    pub bytes: u64,
}

/// The holder of a [`LogPin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogHolder {
    /// A follower of this leader.
    Member(u64),
    /// The leader's purge point. A follower keeps as much log as the leader, because it may have to take
    /// over.
    Leader,
    /// An outgoing snapshot, with its receiver once the transfer has started.
    Snapshot(Option<u64>),
    /// A continuous backup.
    Backup,
}

/// An open scan, backup or snapshot transfer. Files that GC replaces while it is open cannot be deleted (I5).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reader {
    /// Later readers have higher ids.
    pub id: u64,
    /// How long the reader has been open.
    pub age: Duration,
    /// The member that receives this snapshot; `None` for other readers.
    pub receiver: Option<u64>,
}

/// The state of the worker that runs GC jobs.
#[derive(Debug, Clone, Default)]
pub struct Worker {
    /// An operator has paused GC.
    pub is_paused: bool,
    /// The last job has failed.
    pub has_failed: bool,
    /// The worker is ready for a job of this kind.
    pub request: Option<JobRequest>,
    /// Progress of the running job; `None` if no job runs.
    pub running: Option<JobReport>,
    /// The jobs that have finished since the previous decision.
    pub finished: Vec<JobReport>,
}

impl Worker {
    pub(super) fn wants_automatic_job(&self) -> bool {
        matches!(self.request, Some(JobRequest::Automatic))
    }

    /// Whether the running job is a merge that copies more than `bytes`.
    pub(super) fn merges_more_than(&self, bytes: u64) -> bool {
        self.running
            .is_some_and(|job| job.reason == GcReason::Overlap && job.copy_bytes > bytes)
    }

    /// Returns the size that the running job's outputs will reach, in bytes; 0 until it has begun to read.
    pub(super) fn output_bytes(&self) -> u64 {
        let started = self.running.filter(|job| job.read_bytes + job.copied_bytes > 0);
        started.map_or(0, |job| job.copy_bytes)
    }
}

/// The progress of a job.
#[derive(Debug, Clone, Copy)]
pub struct JobReport {
    /// Why the job was chosen.
    pub reason: GcReason,
    /// Live bytes of the inputs at its start.
    pub copy_bytes: u64,
    /// Garbage of the inputs at its start.
    pub freed_bytes: u64,
    /// Bytes of the inputs that it has read.
    pub read_bytes: u64,
    /// Bytes that it has copied.
    pub copied_bytes: u64,
    /// Time spent working, not counting rate limit pauses.
    pub busy: Duration,
}
