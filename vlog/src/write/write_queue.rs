//! The queue of submitted writes, and the rule that decides when the next group is large enough to write.

use std::collections::VecDeque;
use std::ops::{AddAssign, SubAssign};

use crate::entry::Entry;
use crate::error::Error;
use crate::format::{FRAME_HEADER_LEN, FrameHeader, FrameKind};
use crate::ids::{LogId, Seq, Vote};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Aim to split the entries in flight into this many groups, so that one is written while the previous one is
/// replicated.
///
/// With 128 clients and values of 4 KiB or more, waiting for that share raises put throughput by 7 to 20%.
const GROUPS_IN_FLIGHT: u64 = 2;

/// With fewer entries in flight than this, a group never waits, because latency matters more than saving a
/// sync. A fixed wait, whatever the load, costs a fifth of the throughput with 16 clients.
const MANY_IN_FLIGHT: u64 = 16;

/// Reports the outcome of a submitted write. It is called exactly once: after the sync that covers the write,
/// or with an error if the log is poisoned or closed first.
///
/// It runs on the writer's thread and must not block.
pub type SyncCallback = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// A submitted write.
pub(crate) struct Submission {
    pub(crate) seq: Seq,
    pub(crate) write: LogWrite,
    pub(crate) callback: Option<SyncCallback>,
}

impl std::fmt::Debug for Submission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Submission")
            .field("seq", &self.seq)
            .field("write", &self.write)
            .finish_non_exhaustive()
    }
}

/// What a submission writes to the log.
#[derive(Debug)]
pub(crate) enum LogWrite {
    Entries(Vec<Entry>),
    Vote(Vote),
    Committed(Option<LogId>),
    TruncateAfter(Option<LogId>),
    Purged(LogId),
    /// Nothing; the callback runs once every earlier submission is durable.
    Barrier,
    /// Starts a new segment before its group, if the active one has at least this many bytes.
    Rotate(u64),
}

/// Sums over queued submissions.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    /// Submissions that need a sync.
    sync_requests: u64,
    /// Of these, the ones that a group must not delay: everything but entries.
    urgent: u64,
    entries: u64,
    bytes: u64,
}

impl AddAssign for Totals {
    fn add_assign(&mut self, more: Totals) {
        self.sync_requests += more.sync_requests;
        self.urgent += more.urgent;
        self.entries += more.entries;
        self.bytes += more.bytes;
    }
}

impl SubAssign for Totals {
    fn sub_assign(&mut self, less: Totals) {
        self.sync_requests -= less.sync_requests;
        self.urgent -= less.urgent;
        self.entries -= less.entries;
        self.bytes -= less.bytes;
    }
}

impl LogWrite {
    fn totals(&self) -> Totals {
        match self {
            LogWrite::Entries(entries) => Totals {
                sync_requests: 1,
                urgent: 0,
                entries: entries.len() as u64,
                bytes: entries.iter().map(Entry::encoded_len).sum(),
            },
            // Written with the next group; it needs no sync of its own.
            LogWrite::Committed(_) => Totals {
                bytes: FRAME_HEADER_LEN,
                ..Totals::default()
            },
            LogWrite::Barrier | LogWrite::Rotate(_) => Totals {
                sync_requests: 1,
                urgent: 1,
                ..Totals::default()
            },
            LogWrite::Vote(_) | LogWrite::TruncateAfter(_) | LogWrite::Purged(_) => Totals {
                sync_requests: 1,
                urgent: 1,
                entries: 0,
                bytes: FRAME_HEADER_LEN,
            },
        }
    }

    /// Whether somebody waits for the write to be durable.
    pub(crate) fn needs_sync(&self) -> bool {
        !matches!(self, LogWrite::Committed(_))
    }

    /// The frame of a write without entries; `None` for entries, barriers and rotations.
    pub(crate) fn control_frame(&self) -> Option<FrameHeader> {
        let (kind, flag, log_id) = match *self {
            LogWrite::Entries(_) | LogWrite::Barrier | LogWrite::Rotate(_) => return None,
            LogWrite::Vote(Vote {
                term,
                node,
                committed,
            }) => (FrameKind::Vote, committed, LogId { term, node, index: 0 }),
            LogWrite::Committed(committed) => (
                FrameKind::Committed,
                committed.is_none(),
                committed.unwrap_or_default(),
            ),
            LogWrite::TruncateAfter(last) => {
                (FrameKind::TruncateAfter, last.is_none(), last.unwrap_or_default())
            }
            LogWrite::Purged(upto) => (FrameKind::Purged, false, upto),
        };
        Some(FrameHeader {
            kind,
            flag,
            log_id,
            body_len: 0,
        })
    }
}

/// Submitted writes that are not written yet, in submission order. The caller's admission control bounds its
/// memory.
#[derive(Debug, Default)]
pub(crate) struct WriteQueue {
    submissions: VecDeque<Submission>,
    totals: Totals,
}

impl WriteQueue {
    pub(crate) fn push(&mut self, submission: Submission) {
        // A committed id replaces the one right before it: an idle log syncs nothing, and the queue would
        // grow without bound.
        if let (
            LogWrite::Committed(_),
            Some(Submission {
                write: LogWrite::Committed(_),
                ..
            }),
        ) = (&submission.write, self.submissions.back())
        {
            self.submissions.pop_back();
            self.totals -= submission.write.totals();
        }
        self.totals += submission.write.totals();
        self.submissions.push_back(submission);
    }

    /// Takes the next group: as many submissions as fit into `bytes_max`, in order, and at least one.
    ///
    /// Returns nothing if no submission needs a sync, unless `force` is set.
    pub(crate) fn take_group(&mut self, bytes_max: u64, force: bool) -> Vec<Submission> {
        let mut group = Vec::new();
        if !self.needs_sync() && !force {
            return group;
        }
        let mut bytes = 0;
        while let Some(next) = self.submissions.front() {
            let totals = next.write.totals();
            bytes += totals.bytes;
            if bytes > bytes_max && !group.is_empty() {
                break;
            }
            self.totals -= totals;
            group.extend(self.submissions.pop_front());
        }
        planted!("vote-unordered" => self.defer_votes(&mut group));
        group
    }

    pub(crate) fn take_all(&mut self) -> Vec<Submission> {
        self.totals = Totals::default();
        self.submissions.drain(..).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.submissions.is_empty()
    }

    /// Whether a queued submission needs a sync.
    pub(crate) fn needs_sync(&self) -> bool {
        self.totals.sync_requests > 0
    }

    /// Whether the writer should write the next group now, instead of waiting for more entries.
    ///
    /// `in_flight` is the number of entries that are submitted and not known to be committed. A group waits
    /// until it has its share of them, because a small group costs as many syncs as a large one, here and on
    /// the followers. Votes, truncations, purges and barriers never wait.
    pub(crate) fn is_group_ready(&self, in_flight: u64, bytes_max: u64) -> bool {
        let Totals {
            urgent,
            entries,
            bytes,
            ..
        } = self.totals;
        let share = in_flight.div_ceil(GROUPS_IN_FLIGHT);
        urgent > 0 || in_flight < MANY_IN_FLIGHT || entries >= share || bytes >= bytes_max
    }
}

/// Runs the callbacks of `submissions`, in order.
pub(crate) fn run_callbacks(submissions: &mut [Submission], result: impl Fn() -> Result<(), Error>) {
    for submission in submissions {
        if let Some(callback) = submission.callback.take() {
            callback(result());
        }
    }
}
