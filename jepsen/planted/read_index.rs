//! The bugs of linearizable reads, a part of `src/raft/read_index.rs`.
//!
//! With both, a leader without a majority continues to serve calls, so that clients can notice them.

use std::sync::Arc;

use openraft::errors::Fatal;
use openraft::raft::linearizable_read::{Linearizer, ReadLogId};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::{QUEUE, Raft, ReadError, ReadPoint, Waiter};
use crate::raft::types::TypeConfig;

/// `stale-read-deposed`: read index without confirmation by a quorum. `None` if this node is not the leader,
/// or has not committed an entry in its term; then the normal path is used.
///
/// Entries that were committed before the call are applied.
pub(super) async fn unconfirmed(raft: &Raft) -> Result<Option<ReadPoint>, ReadError> {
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

#[derive(Default)]
struct Rounds {
    last: Option<ReadPoint>,
    running: usize,
}

/// `read-index-reused`: gives reads that arrive during a round the result of the last round, if there is one.
/// Returns the queue of the other reads.
pub(super) fn reuse_last_round(mut waiting: mpsc::Receiver<Waiter>) -> mpsc::Receiver<Waiter> {
    let (queue, others) = mpsc::channel(QUEUE);
    let rounds = Arc::new(Mutex::new(Rounds::default()));
    tokio::spawn(async move {
        let mut reads = Vec::new();
        while waiting.recv_many(&mut reads, QUEUE).await > 0 {
            let (reads, rounds, queue) = (std::mem::take(&mut reads), rounds.clone(), queue.clone());
            tokio::spawn(async move {
                let result = reuse_or_confirm(&rounds, &queue).await?;
                for waiter in reads {
                    let _ = waiter.send(result.clone());
                }
                Some(())
            });
        }
    });
    others
}

/// Returns `None` if the node stops.
async fn reuse_or_confirm(
    rounds: &Mutex<Rounds>,
    queue: &mpsc::Sender<Waiter>,
) -> Option<Result<ReadPoint, ReadError>> {
    {
        let mut rounds = rounds.lock();
        if let Some(last) = rounds.last.filter(|_| rounds.running > 0) {
            return Some(Ok(last));
        }
        rounds.running += 1;
    }
    let (tx, rx) = oneshot::channel();
    queue.send(tx).await.ok()?;
    let result = rx.await.ok()?;
    let mut rounds = rounds.lock();
    rounds.running -= 1;
    rounds.last = result.as_ref().ok().copied();
    Some(result)
}
