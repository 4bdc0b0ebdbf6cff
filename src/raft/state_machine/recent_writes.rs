//! Remembers the results of recent tagged writes, for callers whose response was lost. (I10)
//!
//! Different members remember different writes, so apply only adds to this cache and never reads it. (I11)

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use nezha_api::log::WriteTag;
use nezha_api::v1::WriteId;
use nezha_store::index::AppliedState;
use nezha_store::txn::{CommandResult, DetachedResult};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Bytes per generation of results, and the number of generations. Together they hold about 400,000 puts.
const GENERATION_BYTES: usize = 2 << 20;
const GENERATIONS_MAX: usize = 16;
/// Memory of a result in its map, in bytes.
const SLOT_BYTES: usize = 80;

/// Whether a write with an id has taken effect, for a caller that has lost the response.
#[derive(Debug)]
pub enum WriteOutcome {
    /// The write has taken effect.
    Applied {
        /// The user that has sent it.
        user_id: u64,
        /// `None` if the result was too large to keep.
        result: Option<DetachedResult>,
    },
    /// The write has changed nothing, and can no longer commit.
    NoEffect,
    /// This member cannot know the outcome, for this reason.
    Unknown(&'static str),
}

/// The recent writes of one member.
pub struct RecentWrites {
    memory: Mutex<Memory>,
    /// The leader of the last applied entry.
    leader: watch::Sender<Leader>,
    applied_index: AtomicU64,
    feature_level: AtomicU32,
}

/// Identifies a leader. A later leader compares as greater.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Leader {
    term: u64,
    node_id: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct WriteKey {
    client: u64,
    sequence: u64,
}

/// The fields of [`WriteOutcome::Applied`].
#[derive(Clone)]
struct AppliedWrite {
    user_id: u64,
    result: Option<DetachedResult>,
}

#[derive(Default)]
struct Memory {
    /// The oldest one is first. Dropping a whole map is cheaper than removing each result.
    generations: VecDeque<Generation>,
    /// The writes up to this log index may be missing.
    forgotten: u64,
}

#[derive(Default)]
struct Generation {
    results: BTreeMap<WriteKey, AppliedWrite>,
    bytes: usize,
    last_index: u64,
}

impl RecentWrites {
    /// Creates an empty memory for a store in this state.
    pub fn new(state: &AppliedState) -> Self {
        let recent = Self {
            memory: Mutex::default(),
            leader: watch::Sender::default(),
            applied_index: AtomicU64::new(0),
            feature_level: AtomicU32::new(0),
        };
        recent.skip_to(state);
        recent
    }

    /// Records that the store has reached `state` without applying the entries, as after a snapshot.
    pub fn skip_to(&self, state: &AppliedState) {
        self.memory.lock().forgotten = state.applied.map_or(0, |id| id.index);
        self.advance(state);
    }

    /// Records that the store has reached `state`. The caller has already inserted the results.
    pub fn advance(&self, state: &AppliedState) {
        let leader = state.applied.map_or_else(Leader::default, |id| Leader {
            term: id.term,
            node_id: id.node,
        });
        let index = state.applied.map_or(0, |id| id.index);
        self.applied_index.store(index, Ordering::Relaxed);
        self.feature_level.store(state.feature_level, Ordering::Relaxed);
        self.leader
            .send_if_modified(|last| std::mem::replace(last, leader) != leader);
    }

    /// Remembers the result of a write, unless it may run again.
    pub fn insert(&self, tag: WriteTag, user_id: u64, result: &CommandResult) {
        if DetachedResult::is_repeatable(result) {
            return;
        }
        let detached = DetachedResult::of(result, GENERATION_BYTES - SLOT_BYTES);
        let bytes = SLOT_BYTES + detached.as_ref().map_or(0, DetachedResult::heap_bytes);
        let Memory {
            generations,
            forgotten,
        } = &mut *self.memory.lock();
        if generations
            .back()
            .is_none_or(|newest| newest.bytes + bytes > GENERATION_BYTES)
        {
            generations.push_back(Generation::default());
        }
        if generations.len() > GENERATIONS_MAX {
            *forgotten = generations
                .pop_front()
                .map_or(0, |oldest| oldest.last_index)
                .max(*forgotten);
        }
        let newest = generations.back_mut().expect("one was added");
        let key = WriteKey {
            client: tag.client,
            sequence: tag.sequence,
        };
        let write = AppliedWrite {
            user_id,
            result: detached,
        };
        newest.results.insert(key, write);
        newest.bytes += bytes;
        newest.last_index = result.log_index;
    }

    /// Returns the feature level of the cluster, which the store may have raised just now. Takes no lock.
    pub fn feature_level(&self) -> u32 {
        self.feature_level.load(Ordering::Relaxed)
    }

    /// Returns an applied log index. Takes no lock.
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Relaxed)
    }

    /// Waits until an entry of a later leader than that of `id` is applied. The log then has all entries of
    /// the earlier leader that will ever be committed.
    pub async fn wait_later_leader(&self, id: &WriteId) {
        let proposer = Leader {
            term: id.term,
            node_id: id.leader_id,
        };
        let is_later = |leader: &Leader| *leader > proposer;
        let _ = self.leader.subscribe().wait_for(is_later).await;
    }

    /// Looks for a write that was sent after the entry `after` was committed. `NoEffect` is final only if the
    /// write can no longer commit.
    pub fn find(&self, id: &WriteId, after: u64) -> WriteOutcome {
        let memory = self.memory.lock();
        let key = WriteKey {
            client: id.client,
            sequence: id.sequence,
        };
        let found = memory.generations.iter().rev().find_map(|generation| {
            planted!("answer-of-other-write" =>
                return generation.results.range(WriteKey { sequence: 0, ..key }..=key)
                    .next_back().map(|(_, found)| found));
            generation.results.get(&key)
        });
        match found.cloned() {
            Some(AppliedWrite { user_id, result }) => WriteOutcome::Applied { user_id, result },
            None if memory.forgotten <= after => WriteOutcome::NoEffect,
            None => WriteOutcome::Unknown("this member does not remember the writes of that time"),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use nezha_store::txn::{OperationResult, TxnResult};
    use nezha_vlog::LogId;

    use super::*;

    fn state(term: u64, leader: u64, index: u64) -> AppliedState {
        AppliedState {
            applied: Some(LogId::new(term, leader, index)),
            ..AppliedState::default()
        }
    }

    fn id(client: u64, sequence: u64) -> WriteId {
        WriteId {
            client,
            sequence,
            term: 5,
            leader_id: 2,
            member: 0,
        }
    }

    /// Inserts a transaction with this number of puts, whose sequence is its log index.
    fn insert(recent: &RecentWrites, client: u64, log_index: u64, puts: usize) {
        let revision = log_index;
        let previous = None;
        let operations = vec![OperationResult::Put { revision, previous }; puts];
        let result = CommandResult {
            revision,
            log_index,
            txn: TxnResult {
                succeeded: true,
                operations,
            },
            lease: None,
            super_version: None,
            view: None,
        };
        let tag = WriteTag {
            client,
            sequence: log_index,
            member: 0,
        };
        recent.insert(tag, 0, &result);
    }

    #[test]
    fn a_later_leader_of_the_same_term_ends_the_wait() {
        for (term, leader, is_later) in [
            (4, 9, false),
            (5, 1, false),
            (5, 2, false),
            (5, 3, true),
            (6, 1, true),
        ] {
            let recent = RecentWrites::new(&state(term, leader, 1));
            assert_eq!(
                recent.wait_later_leader(&id(1, 1)).now_or_never().is_some(),
                is_later
            );
        }
    }

    #[test]
    fn a_flood_or_a_snapshot_makes_an_outcome_unknown_and_never_wrong() {
        let recent = RecentWrites::new(&state(5, 2, 10));
        insert(&recent, 1, 11, 1);
        insert(&recent, 1, 12, 10_000);
        assert!(matches!(
            recent.find(&id(1, 11), 10),
            WriteOutcome::Applied { result: Some(_), .. }
        ));
        assert!(matches!(
            recent.find(&id(1, 12), 10),
            WriteOutcome::Applied { result: None, .. }
        ));
        assert!(matches!(recent.find(&id(2, 11), 10), WriteOutcome::NoEffect));
        assert!(
            matches!(recent.find(&id(2, 11), 9), WriteOutcome::Unknown(_)),
            "before the start"
        );
        (13..500).for_each(|log_index| insert(&recent, 2, log_index, 1_000));
        assert!(matches!(recent.find(&id(1, 11), 10), WriteOutcome::Unknown(_)));
        assert_eq!(recent.memory.lock().generations.len(), GENERATIONS_MAX);
        assert!(matches!(recent.find(&id(1, 500), 499), WriteOutcome::NoEffect));
        recent.skip_to(&state(6, 1, 600));
        assert!(matches!(recent.find(&id(1, 500), 499), WriteOutcome::Unknown(_)));
    }
}
