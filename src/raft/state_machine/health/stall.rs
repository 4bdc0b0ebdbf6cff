//! Detects an apply stall: an entry is known to be committed, but is making no progress on its way from the
//! leader through the log to the index.
//!
//! A large entry is slow at every stage without being stuck, so each stage has its own sign of progress. The
//! first progress ends a stall.
//!
//! | The entry waits for | Sign of progress | Default timeout |
//! |---|---|---|
//! | the leader | HTTP/2 frames of entries arrive; at up to 256 KiB each, a link needs 26 KiB/s | 10 s |
//! | the log | the write has not outlasted the time allowed for its size | 5 s |
//! | the index, or disk space | the applied index grows, or the apply thread uses CPU time | 5 s |
//!
//! A long snapshot transfer deliberately counts as a stall, so that clients move to another member instead of
//! waiting for it. The transfer itself continues.

use std::fmt;
use std::time::Duration;

use crate::timing::Timing;

/// Why a member cannot apply committed entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StallCause {
    /// A write of the log hangs.
    HangingLog,
    /// The disk is full, or almost full.
    NoSpace,
    /// The entries do not reach the log.
    Replication,
    /// The entries are in the log, and do not reach the index.
    Index,
    /// The member has discarded its store.
    Discarded,
}

impl fmt::Display for StallCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cause = match self {
            Self::HangingLog => "the disk hangs",
            Self::NoSpace => "the disk is full",
            Self::Replication => "they do not arrive from the leader, or a snapshot must arrive first",
            Self::Index => "a read of the log or an access to the index hangs",
            Self::Discarded => "the store was discarded to make room for a snapshot, which must arrive first",
        };
        write!(f, "cannot apply committed entries: {cause}")
    }
}

/// The state of a member at one check.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    /// Highest commit index that a leader has sent.
    pub leader_commit: u64,
    /// Whether this member has applied no entry of the newest leader that has called it.
    pub is_term_unapplied: bool,
    /// Log indexes of this member.
    pub last: u64,
    pub committed: u64,
    pub durable: u64,
    pub applied: u64,
    /// Grows while a large entry arrives. A snapshot does not count: it can keep watches silent for hours.
    pub received_frames: u64,
    /// Grows while a long entry is applied.
    pub apply_cpu_ticks: Option<u64>,
    pub lacks_space: bool,
    pub has_file_error: bool,
    pub is_log_hanging: bool,
    pub has_leader: bool,
}

/// Changes when the next entry advances.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    applied: u64,
    apply_cpu_ticks: Option<u64>,
    received_frames: Option<u64>,
}

impl Sample {
    /// Returns the cause that a stall would have now; `None` if no entry waits for this member.
    fn cause(&self) -> Option<StallCause> {
        let is_behind = self.applied < self.committed.max(self.leader_commit);
        // While the sync of a vote hangs, the new leader only repeats its first commit index.
        if self.is_log_hanging && (is_behind || self.is_term_unapplied) {
            Some(StallCause::HangingLog)
        } else if self.has_file_error && !self.has_leader {
            // This member refuses the messages of a leader whose start it cannot record.
            Some(StallCause::Replication)
        } else if !is_behind {
            None
        } else if self.applied >= self.committed && !self.has_leader {
            // Having no leader is handled separately, by etcd's rules.
            None
        } else if self.lacks_space {
            Some(StallCause::NoSpace)
        } else if self.applied < self.committed {
            Some(StallCause::Index)
        } else {
            Some(StallCause::Replication)
        }
    }

    fn progress(&self) -> Progress {
        // The leader keeps sending to a member that cannot store what it receives.
        let needs_frames = self.cause() == Some(StallCause::Replication) && !self.has_file_error;
        Progress {
            applied: self.applied,
            apply_cpu_ticks: self.apply_cpu_ticks,
            received_frames: needs_frames.then_some(self.received_frames),
        }
    }
}

/// Measures the time since the last progress.
#[derive(Debug, Default)]
pub(super) struct StallDetector {
    progress: Progress,
    /// Apply may wait for the sync of the entries up to this index. Later syncs do not explain a stall.
    batch_end: u64,
    waited: Duration,
}

impl StallDetector {
    /// Takes the sample of the next [`Timing::health_interval`].
    pub(super) fn check(&mut self, sample: &Sample, timing: Timing) -> Option<StallCause> {
        let cause = sample.cause();
        let progress = sample.progress();
        if cause.is_none() || progress != self.progress {
            *self = Self {
                progress,
                ..Self::default()
            };
        }
        let cause = cause?;
        if self.batch_end == 0 {
            self.batch_end = sample.committed.max(sample.applied + 1);
        }
        // The log decides from the bytes of a write when it hangs.
        let is_syncing = matches!(cause, StallCause::Index | StallCause::Replication)
            && sample.durable < self.batch_end.min(sample.last);
        if !is_syncing {
            self.waited += timing.health_interval();
        }
        let timeout = match cause {
            // The leader first replaces a silent connection.
            StallCause::Replication => timing.attempt_timeout(),
            _ => timing.stall_timeout(),
        };
        (self.waited >= timeout).then_some(cause)
    }
}

#[cfg(test)]
mod tests {
    use super::StallCause::*;
    use super::*;

    /// Returns a follower that has applied entry 10, and knows that entry 11 is committed.
    fn follower(committed: u64, durable: u64) -> Sample {
        Sample {
            leader_commit: 11,
            last: committed,
            committed,
            durable,
            applied: 10,
            has_leader: true,
            ..Sample::default()
        }
    }

    /// Returns the first stall within an hour, and its second. `change` runs before each check.
    fn first_stall(mut sample: Sample, change: impl Fn(&mut Sample)) -> Option<(StallCause, u64)> {
        let mut detector = StallDetector::default();
        let timing = Timing::default();
        let times = (1..).map(|check| (timing.health_interval() * check).as_secs());
        times.take_while(|second| *second < 3600).find_map(|second| {
            change(&mut sample);
            Some((detector.check(&sample, timing)?, second))
        })
    }

    #[test]
    fn slow_progress_is_no_stall() {
        assert_eq!(first_stall(follower(10, 10), |s| s.received_frames += 1), None);
        assert_eq!(first_stall(follower(11, 10), |_| {}), None, "a large sync");
        assert_eq!(first_stall(follower(12, 11), |_| {}), None, "a large batch");
        assert_eq!(first_stall(follower(1 << 30, 1 << 30), |s| s.applied += 1), None);
        let long_entry = |s: &mut Sample| *s.apply_cpu_ticks.get_or_insert(0) += 1;
        assert_eq!(first_stall(follower(11, 11), long_entry), None);
    }

    #[test]
    fn a_member_without_work_or_without_a_leader_has_no_stall() {
        let idle = |s: &mut Sample| (s.applied, s.is_log_hanging, s.lacks_space) = (11, true, true);
        assert_eq!(first_stall(follower(11, 11), idle), None);
        assert_eq!(first_stall(follower(10, 10), |s| s.has_leader = false), None);
    }

    #[test]
    fn a_member_that_cannot_record_its_leader_stalls() {
        let refuse = |s: &mut Sample| (s.leader_commit, s.has_file_error, s.has_leader) = (10, true, false);
        assert_eq!(first_stall(follower(10, 10), refuse), Some((Replication, 10)));
    }

    #[test]
    fn a_hanging_vote_stalls_without_a_later_commit_index() {
        let vote = |s: &mut Sample| (s.applied, s.is_log_hanging, s.is_term_unapplied) = (11, true, true);
        assert_eq!(first_stall(follower(11, 11), vote), Some((HangingLog, 5)));
    }

    #[test]
    fn each_stage_can_stall_although_the_earlier_ones_are_busy() {
        assert_eq!(first_stall(follower(10, 10), |_| {}), Some((Replication, 10)));
        let stall = |committed, fault: fn(&mut Sample)| {
            first_stall(follower(committed, 10), |s| {
                s.received_frames += 1;
                fault(s);
            })
        };
        for committed in [10, 11] {
            assert_eq!(
                stall(committed, |s| s.is_log_hanging = true),
                Some((HangingLog, 5))
            );
            assert_eq!(stall(committed, |s| s.lacks_space = true), Some((NoSpace, 5)));
        }
        assert_eq!(stall(10, |s| s.has_file_error = true), Some((Replication, 10)));
        let append = |s: &mut Sample| (s.durable, s.committed, s.last) = (s.last, s.last + 1, s.last + 1);
        assert_eq!(stall(11, append), Some((Index, 5)));
    }

    #[test]
    fn progress_ends_a_stall_at_once() {
        let mut detector = StallDetector::default();
        let mut sample = follower(20, 20);
        assert!((0..100).any(|_| detector.check(&sample, Timing::default()).is_some()));
        sample.applied += 1;
        assert_eq!(detector.check(&sample, Timing::default()), None);
    }
}
