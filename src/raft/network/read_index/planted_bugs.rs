//! The planted bugs of linearizable reads.
//!
//! With the two bugs of the leader, a leader without a majority continues to serve calls, so that clients can
//! notice them.

use std::sync::Arc;

use openraft::errors::Fatal;
use openraft::raft::linearizable_read::Linearizer;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::{QUEUE, Raft, ReadError, RoundResult, Rounds, Waiter};
use crate::types::TypeConfig;

/// `stale-read-deposed`: read index without confirmation by a quorum. `None` if this node is not the leader,
/// or has not committed an entry in its term; then the normal path is used.
///
/// Entries that were committed before the call are applied.
pub(super) async fn unconfirmed(raft: &Raft) -> Result<Option<u64>, ReadError> {
    let stopped = |error: Fatal<TypeConfig>| ReadError::Stopped {
        reason: error.to_string(),
    };
    let me = *raft.node_id();
    let believed = raft.with_raft_state(move |state| {
        let vote = state.vote_ref();
        let committed = *state.local_committed()?;
        let leads = vote.committed && vote.leader_id.node_id == me;
        (leads && committed.leader_id == vote.leader_id).then_some(committed)
    });
    let Some(committed) = believed.await.map_err(stopped)? else {
        return Ok(None);
    };
    let unasked = Linearizer::new(me, committed, Some(committed), None);
    unasked.await_ready(raft).await.map_err(stopped)?;
    Ok(Some(committed.index))
}

#[derive(Default)]
struct Seen {
    last: Option<u64>,
    running: usize,
}

/// `read-index-reused` and `follower-reuses-read-index`: gives reads that arrive during a round the result of
/// the last round, if there is one.
pub(super) fn reuse_last_round(rounds: Rounds) -> Rounds {
    let (queue, mut waiting) = mpsc::channel::<Waiter>(QUEUE);
    let seen = Arc::new(Mutex::new(Seen::default()));
    tokio::spawn(async move {
        let mut reads = Vec::new();
        while waiting.recv_many(&mut reads, QUEUE).await > 0 {
            let reads = std::mem::take(&mut reads);
            let seen = seen.clone();
            let rounds = rounds.clone();
            tokio::spawn(async move {
                let result = reuse_or_join(&seen, &rounds).await;
                for waiter in reads {
                    let _ = waiter.send(result.clone());
                }
            });
        }
    });
    Rounds { queue }
}

async fn reuse_or_join(seen: &Mutex<Seen>, rounds: &Rounds) -> RoundResult {
    {
        let mut seen = seen.lock();
        if let Some(last) = seen.last.filter(|_| seen.running > 0) {
            return Ok(last);
        }
        seen.running += 1;
    }
    let result = rounds.join().await;
    let mut seen = seen.lock();
    seen.running -= 1;
    seen.last = result.as_ref().ok().copied();
    result
}
