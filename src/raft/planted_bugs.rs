//! Planted bugs: each removes a line, and a test or the fault harness must notice it. Only in builds with debug
//! assertions.

use std::io;
use std::sync::{Arc, OnceLock};

use nezha_vlog as vlog;
use nezha_vlog::{Command, Payload, RecordRef, SegmentId, ValueRef};
use openraft::errors::{ClientWriteError, Fatal};
use openraft::raft::ClientWriteResult;
use openraft::raft::linearizable_read::{Linearizer, ReadLogId};
use openraft::storage::RaftStateMachine;
use parking_lot::Mutex;

use super::codec::{entry_from_vlog, invalid_data, max_node_id};
use super::errors::ReadError;
use super::types::{Entry, ReadPoint, TypeConfig};
use nezha_store::Store;
use nezha_store::txn::{CommandResult, OperationResult, TxnResult};
use nezha_store::{ApplyResult, apply_entries};

/// A bug that the environment variable `NEZHA_PLANTED_BUG` enables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bug {
    /// `apply-before-commit`: entries are applied as soon as they are appended.
    ApplyBeforeCommit,
    /// `flush-without-log`: apply, and thereby the index flush, does not wait for the log's sync.
    FlushWithoutLog,
    /// `purge-past-flushed`: building a snapshot does not flush the index, but allows a purge up to the snapshot.
    PurgePastFlushed,
    /// `stale-read-deposed`: a linearizable read does not confirm with a quorum that this node is still the leader.
    StaleReadDeposed,
    /// `read-index-reused`: a read that arrives during a round uses the result of the previous round instead of the
    /// next one.
    ReadIndexReused,
    /// `write-lost-on-transfer`: the target of a leader transfer does not wait for the leader's log, and a write whose
    /// entry was replaced by another leader's entry is reported as applied.
    WriteLostOnTransfer,
    /// `snapshot-misses-last`: the last chunk of a snapshot is not sent if it is incomplete.
    SnapshotMissesLast,
}

/// Whether `bug` is enabled. Reads the environment once.
pub(crate) fn is_enabled(bug: Bug) -> bool {
    static CHOSEN: OnceLock<Option<Bug>> = OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| match std::env::var("NEZHA_PLANTED_BUG").as_deref() {
        Ok("apply-before-commit") => Some(Bug::ApplyBeforeCommit),
        Ok("flush-without-log") => Some(Bug::FlushWithoutLog),
        Ok("purge-past-flushed") => Some(Bug::PurgePastFlushed),
        Ok("stale-read-deposed") => Some(Bug::StaleReadDeposed),
        Ok("read-index-reused") => Some(Bug::ReadIndexReused),
        Ok("write-lost-on-transfer") => Some(Bug::WriteLostOnTransfer),
        Ok("snapshot-misses-last") => Some(Bug::SnapshotMissesLast),
        _ => None,
    });
    *chosen == Some(bug)
}

/// Converts an entry that may not be durable yet for apply, with all values inline.
fn with_inline_values(mut entry: vlog::Entry) -> vlog::Entry {
    let inline = |record: vlog::Record| RecordRef {
        key: record.key,
        is_delete: record.is_delete,
        value_ref: ValueRef {
            segment: SegmentId::new(1),
            offset: 0,
            value_len: 0,
        },
        inline: Some(record.value),
    };
    if let Payload::Command(command) = &mut entry.payload {
        *command = Command::WithoutValues {
            request: command.request().to_vec().into(),
            records: command.records().map(inline).collect(),
        };
    }
    entry
}

/// `flush-without-log`: entries for apply, without waiting for the log.
pub(crate) fn undurable_entries(log: &vlog::Log, range: std::ops::Range<u64>) -> io::Result<Vec<Entry>> {
    let entries = log.entries(range, u64::MAX).map_err(invalid_data)?;
    entries
        .into_iter()
        .map(with_inline_values)
        .map(entry_from_vlog)
        .collect()
}

/// `apply-before-commit`: applies entries that were just appended.
pub(crate) fn apply_now(store: &Arc<Store>, entries: Vec<vlog::Entry>) -> io::Result<()> {
    let index = store.index();
    let applied = index.state().applied.map_or(0, |id| id.index);
    let entries = entries
        .into_iter()
        .filter(|entry| entry.log_id.index > applied)
        .map(with_inline_values)
        .collect();
    apply_entries(index.as_ref(), entries, &max_node_id)
        .map(drop)
        .map_err(invalid_data)
}

/// `apply-before-commit`: removes entries that are already applied from `entries`, and returns a result for each of
/// them.
pub(crate) fn already_applied(store: &Arc<Store>, entries: &mut Vec<vlog::Entry>) -> Vec<ApplyResult> {
    let applied = store.index().state().applied.map_or(0, |id| id.index);
    let split = entries.partition_point(|entry| entry.log_id.index <= applied);
    let early = entries.drain(..split);
    let revision = store.index().revision();
    early
        .map(|entry| written_at(revision, entry.log_id.index))
        .collect()
}

/// `stale-read-deposed`: read index without confirmation by a quorum. `None` if this node is not the leader, or has not
/// committed an entry in its term; then the normal path is used.
///
/// Entries that were committed before the call are applied.
pub(super) async fn unconfirmed(
    raft: &openraft::Raft<TypeConfig, impl RaftStateMachine<TypeConfig>>,
) -> Result<Option<ReadPoint>, ReadError> {
    if !is_enabled(Bug::StaleReadDeposed) {
        return Ok(None);
    }
    let stopped = |error: Fatal<TypeConfig>| ReadError::Stopped {
        reason: error.to_string(),
    };
    let me = *raft.node_id();
    let believed = raft.with_raft_state(move |state| {
        let (vote, committed) = (state.vote_ref(), *state.local_committed()?);
        let leads = vote.committed && vote.leader_id.node_id == me;
        (leads && committed.leader_id == vote.leader_id).then_some(committed)
    });
    let Some(committed) = believed.await.map_err(stopped)? else {
        return Ok(None);
    };
    let unasked = Linearizer::new(me, ReadLogId::from_log_id(committed), None);
    unasked.await_ready(raft).await.map_err(stopped)?;
    Ok(Some(ReadPoint {
        log_index: committed.index,
        term: committed.leader_id.term,
    }))
}

/// Whether a leader without a majority continues to serve calls, so that clients can notice the two bugs of reads.
pub(super) fn keeps_deposed_leader() -> bool {
    is_enabled(Bug::StaleReadDeposed) || is_enabled(Bug::ReadIndexReused)
}

/// `read-index-reused`: result of the last round.
#[derive(Clone, Default)]
pub(super) struct LastRound(Arc<Mutex<LastRoundState>>);

#[derive(Default)]
struct LastRoundState {
    result: Option<ReadPoint>,
    running: usize,
}

impl LastRound {
    /// Waits for a round. With the bug, a round that starts during another one returns the result of the last round, if there
    /// is one.
    pub(super) async fn reuse(
        self,
        round: impl Future<Output = Result<ReadPoint, ReadError>>,
    ) -> Result<ReadPoint, ReadError> {
        if !is_enabled(Bug::ReadIndexReused) {
            return round.await;
        }
        {
            let mut state = self.0.lock();
            if let (Some(last), true) = (state.result, state.running > 0) {
                return Ok(last);
            }
            state.running += 1;
        }
        let result = round.await;
        let mut state = self.0.lock();
        state.running -= 1;
        state.result = result.as_ref().ok().copied();
        result
    }
}

/// `write-lost-on-transfer`: successful result for a write whose entry was discarded, with the next revision.
/// `None` for every other result.
pub(super) fn taken_for_applied(
    store: &Store,
    result: Option<&ClientWriteResult<TypeConfig>>,
) -> Option<ApplyResult> {
    let Some(Err(ClientWriteError::LogEntryDiscarded(_))) = result else {
        return None;
    };
    let last = store
        .log()
        .last_log_id()
        .filter(|_| is_enabled(Bug::WriteLostOnTransfer))?;
    Some(written_at(store.index().revision() + 1, last.index + 1))
}

fn written_at(revision: u64, log_index: u64) -> ApplyResult {
    let previous = None;
    Ok(CommandResult {
        revision,
        log_index,
        txn: TxnResult {
            succeeded: true,
            operations: vec![OperationResult::Put { revision, previous }],
        },
        super_version: None,
    })
}
