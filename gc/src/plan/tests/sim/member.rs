//! Simulates the member around the store: its clock, disk, readers and history. It measures them for the
//! policy, and executes the decisions, as the server does.

use std::time::{Duration, Instant};

use super::{SEGMENT_BYTES, Sim};
use crate::plan::{GcJob, Limits};
use crate::policy::{
    ClusterDisks, Decisions, HISTORY_BYTES_MIN, HistoryLimit, HistoryUsage, JobReport, JobRequest, LocalDisk,
    LogHolder, LogPin, LogUsage, ManualRun, MemberDisk, Reader, Reserve, SegmentEnd, Settings, SpaceUser,
    State, Steps, Worker, decide,
};

/// Bytes per second that clients write unless they are delayed.
const WRITE_RATE: f64 = SEGMENT_BYTES as f64;
const INDEX_ENTRY_BYTES: u64 = 50;
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the simulated member. The log index of an entry is the number of its segment.
pub(in crate::plan) struct Member {
    pub(in crate::plan) now: Instant,
    pub(in crate::plan) is_paused: bool,
    pub(in crate::plan) memory_bytes: u64,
    pub(in crate::plan) run: Option<ManualRun>,
    /// The history takes disk space like inline values, outside of the segments.
    pub(in crate::plan) history: HistoryUsage,
    pub(in crate::plan) history_limit: u64,
    /// Id and start of each open reader, oldest first.
    pub(in crate::plan) readers: Vec<(u64, Instant)>,
    pub(super) last_reader: u64,
    pub(super) finished: Vec<JobReport>,
    pub(super) purged: u64,
    disk_bytes: u64,
    written_bytes: u64,
    pub(super) decisions: Decisions,
    decide_at: Instant,
}

impl Member {
    pub(super) fn new() -> Member {
        let now = Instant::now();
        Member {
            now,
            is_paused: false,
            memory_bytes: 0,
            run: None,
            history: HistoryUsage::default(),
            history_limit: 0,
            readers: Vec::new(),
            last_reader: 0,
            finished: Vec::new(),
            purged: 0,
            disk_bytes: 1 << 50,
            written_bytes: 0,
            decisions: Decisions::default(),
            decide_at: now,
        }
    }

    pub(in crate::plan) fn open_reader(&mut self) {
        self.last_reader += 1;
        self.readers.push((self.last_reader, self.now));
    }

    pub(super) fn add_history(&mut self, bytes: u64) {
        self.history.bytes = (self.history.bytes + bytes).min(self.history.bytes_max);
    }
}

impl Sim {
    /// Changes the size of the disk, so that it has space for this many segments besides its reserve.
    pub(in crate::plan) fn leave_free(&mut self, segments: u64) {
        let used_bytes = self.file_bytes + self.member.history.bytes;
        // The reserve depends on the size of the disk.
        for _ in 0..4 {
            self.member.disk_bytes = used_bytes + self.floor_bytes(SpaceUser::Put) + segments * SEGMENT_BYTES;
        }
    }

    /// Returns the free space that `user` must leave: the product's reserve, scaled down like the segments.
    fn floor_bytes(&self, user: SpaceUser) -> u64 {
        let scale = Limits::default().segment_bytes / SEGMENT_BYTES;
        // The index is not simulated, and the largest segments are those of the log.
        let steps = Steps {
            index_bytes: 0,
            job_bytes: 2 * SEGMENT_BYTES * scale,
        };
        Reserve::new(self.member.disk_bytes * scale, steps).floor_bytes(user) / scale
    }

    fn free_bytes(&self) -> u64 {
        let used_bytes = self.file_bytes + self.member.history.bytes;
        self.member
            .disk_bytes
            .checked_sub(used_bytes)
            .expect("gc has filled the reserve")
    }

    /// Delays a put as the policy has decided. Returns false if the put is refused.
    pub(super) fn admit(&mut self, bytes: u64) -> bool {
        let pace = self
            .member
            .decisions
            .write_pace
            .map_or(WRITE_RATE, |pace| pace as f64);
        self.metrics.delayed += u64::from(pace < WRITE_RATE);
        self.advance(Duration::from_secs_f64(bytes as f64 / pace.min(WRITE_RATE)));
        let deadline = self.member.now + ADMISSION_TIMEOUT;
        while self.free_bytes() < self.floor_bytes(SpaceUser::Put) + bytes {
            if self.member.now >= deadline {
                self.assert_nothing_can_be_freed();
                self.metrics.rejected += 1;
                return false;
            }
            self.changed = true;
            self.advance(ADMISSION_TIMEOUT / 20);
        }
        self.member.written_bytes += bytes;
        true
    }

    /// Checks the invariant of the policy at a refusal.
    fn assert_nothing_can_be_freed(&self) {
        let garbage = self.file_bytes - self.live_bytes;
        // The active segment, and segments with too little garbage for a job.
        let unavoidable = 2 * SEGMENT_BYTES + self.live_bytes / 20;
        assert!(garbage <= unavoidable, "refused with {garbage} bytes of garbage");
        assert!(
            self.member.history.bytes <= HISTORY_BYTES_MIN,
            "refused with a history"
        );
    }

    /// Lets time pass, in which GC works at its rate.
    pub(super) fn advance(&mut self, time: Duration) {
        self.member.now += time;
        if self.member.now >= self.member.decide_at {
            let needed_gc = self.needs_gc();
            self.decide(None);
            self.changed |= self.needs_gc() && !needed_gc;
        }
        let work = time.as_secs_f64() / (1.0 + self.member.decisions.pause_ratio);
        self.copy_budget += work * self.copy_rate();
        self.collect();
    }

    fn needs_gc(&self) -> bool {
        self.member
            .decisions
            .pressure
            .is_some_and(|pressure| pressure.needs_gc())
    }

    /// Returns the bytes that GC copies per second of work.
    fn copy_rate(&self) -> f64 {
        self.gc_speed * WRITE_RATE
    }

    pub(super) fn job_report(&self) -> Option<JobReport> {
        let running = self.running.as_ref()?;
        let copied_bytes: u64 = running.outputs.iter().map(|output| output.bytes).sum();
        Some(JobReport {
            reason: running.job.reason,
            copy_bytes: running.job.copy_bytes,
            freed_bytes: running.job.freed_bytes,
            read_bytes: copied_bytes,
            copied_bytes,
            busy: Duration::from_secs_f64(copied_bytes as f64 / self.copy_rate()),
        })
    }

    /// Measures, decides and executes. Returns the job for `request`.
    pub(super) fn decide(&mut self, request: Option<JobRequest>) -> Option<GcJob> {
        self.delete_obsolete();
        let settings = Settings {
            is_automatic: true,
            memory_bytes: self.member.memory_bytes,
            lagging_log_bytes_max: 64 * SEGMENT_BYTES,
            history: HistoryLimit::Fixed(self.member.history_limit),
            limits: self.limits.clone(),
        };
        let state = self.measure(request);
        let mut decisions = decide(&settings, state, &self.member.decisions);
        if decisions.seals_log.is_some() {
            self.rotate_log();
        }
        if decisions.stops_job {
            self.crash();
        }
        let member = &mut self.member;
        member
            .readers
            .retain(|(id, _)| !decisions.revoked_readers.contains(id));
        member.history.bytes_max = decisions
            .history_limit
            .map_or(member.history.bytes_max, |limit| limit.bytes_max);
        member.add_history(0);
        member.history.disks = Some(ClusterDisks {
            majority: 1,
            members: vec![MemberDisk {
                is_voter: true,
                total_bytes: member.disk_bytes,
                usable_bytes: decisions.usable_bytes,
            }],
        });
        // A large store changes slowly, and its decisions take much time.
        member.decide_at = member.now + decisions.interval * (1 + self.segments.len() as u32 / 64);
        let job = decisions.job.take();
        member.decisions = decisions;
        job
    }

    fn measure(&mut self, request: Option<JobRequest>) -> State {
        let finished = std::mem::take(&mut self.member.finished);
        let member = &self.member;
        let applied = self.active.get();
        let bytes_after = |index| (applied - index) * 2 * SEGMENT_BYTES;
        let follower = self.needed_from.map(|first| LogPin {
            holder: LogHolder::Member(2),
            index: first.get() - 1,
            bytes: bytes_after(first.get()),
        });
        let reader = |&(id, started): &(u64, Instant)| Reader {
            id,
            age: member.now - started,
            receiver: None,
        };
        let obsolete = self
            .segments
            .values()
            .filter(|segment| segment.obsolete_after.is_some());
        State {
            now: member.now,
            segments: self.stats(),
            usage: self.usage(),
            obsolete_bytes: obsolete.map(|segment| segment.bytes).sum(),
            active: Some(self.stat(self.active, &self.segments[&self.active])),
            data_bytes: self.live_bytes,
            written_bytes: member.written_bytes,
            index_bytes: self.index.len() as u64 * INDEX_ENTRY_BYTES,
            pinned_index_bytes: 0,
            waiting_gets: 0,
            needs_snapshot: false,
            snapshot_bytes: 0,
            disk: LocalDisk {
                free_bytes: self.free_bytes(),
                needed_bytes: self.floor_bytes(SpaceUser::Put),
                job_floor_bytes: self.floor_bytes(SpaceUser::Maintenance),
                value_segment_bytes: self.limits.segment_bytes,
            },
            history: member.history.clone(),
            log: LogUsage {
                purged: member.purged,
                applied,
                segment_ends: self
                    .segments
                    .range(..self.active)
                    .map(|(id, _)| SegmentEnd {
                        segment: *id,
                        last_index: id.get(),
                    })
                    .collect(),
                pins: Vec::from_iter(follower),
                needed_members: Vec::new(),
            },
            readers: member.readers.iter().map(reader).collect(),
            worker: Worker {
                is_paused: member.is_paused,
                has_failed: false,
                request,
                running: self.job_report(),
                finished,
            },
        }
    }

    /// Deletes the replaced segments whose readers have ended (I5).
    fn delete_obsolete(&mut self) {
        let oldest_reader = self.member.readers.first().map_or(u64::MAX, |(id, _)| *id);
        self.segments.retain(|_, segment| {
            let is_released = segment
                .obsolete_after
                .is_some_and(|reader| reader < oldest_reader);
            if is_released {
                self.file_bytes -= segment.bytes;
            }
            !is_released
        });
    }

    /// Whether a job has purged entries that the lagging follower needs.
    pub(in crate::plan) fn follower_needs_snapshot(&self) -> bool {
        self.needed_from
            .is_some_and(|first| first.get() <= self.member.purged)
    }
}
