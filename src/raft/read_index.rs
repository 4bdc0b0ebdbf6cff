//! Linearizable reads with a read index. One confirmation by a quorum serves all reads that waited when it started.

use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::errors::ReadError;
use super::leader_contact::LeaderContact;
use super::state_machine::Raft;
use super::types::ReadPoint;

planted!(mod "../../jepsen/planted/read_index.rs");

/// Maximum number of reads that wait for a round.
const QUEUE: usize = 64 * 1024;

/// Maximum number of concurrent rounds: a round can start while the previous one is running.
const ROUNDS_MAX: usize = 2;

/// Maximum number of attempts of a round that no quorum confirms.
const ATTEMPTS: u32 = 5;

/// Interval at which a waiting round checks whether this leader has lost its quorum.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(25);

type Waiter = oneshot::Sender<Result<ReadPoint, ReadError>>;

/// Batches reads into rounds. A read never joins a round that has already started. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ReadIndex {
    queue: mpsc::Sender<Waiter>,
}

impl ReadIndex {
    /// Starts the task that runs the rounds. It ends when the last clone is dropped.
    pub(super) fn spawn(raft: Raft, contact: LeaderContact) -> Self {
        let (queue, mut waiting) = mpsc::channel::<Waiter>(QUEUE);
        let slots = Arc::new(Semaphore::new(ROUNDS_MAX));
        planted!("read-index-reused" => waiting = bugs::reuse_last_round(waiting));
        tokio::spawn(async move {
            while let Ok(slot) = slots.clone().acquire_owned().await {
                let mut round = Vec::new();
                if waiting.recv_many(&mut round, QUEUE).await == 0 {
                    return;
                }
                let (raft, contact) = (raft.clone(), contact.clone());
                tokio::spawn(async move {
                    let result = confirm(&raft, &contact).await;
                    drop(slot);
                    for waiter in round {
                        let _ = waiter.send(result.clone());
                    }
                });
            }
        });
        Self { queue }
    }

    /// Waits until a quorum confirms that this member is the leader, and every entry committed before the call is
    /// applied.
    pub(crate) async fn barrier(&self) -> Result<ReadPoint, ReadError> {
        let (tx, rx) = oneshot::channel();
        let stopped = || ReadError::Stopped {
            reason: "the node is stopping".into(),
        };
        self.queue.send(tx).await.map_err(|_| stopped())?;
        rx.await.map_err(|_| stopped())?
    }
}

async fn wait_quorum_lost(contact: &LeaderContact) -> ReadError {
    loop {
        tokio::time::sleep(QUORUM_CHECK_INTERVAL).await;
        if contact.has_lost_quorum() {
            let reason = "no responses within the election timeout".into();
            return ReadError::Unavailable { reason };
        }
    }
}

async fn confirm(raft: &Raft, contact: &LeaderContact) -> Result<ReadPoint, ReadError> {
    planted!("stale-read-deposed" => if let Some(at) = bugs::unconfirmed(raft).await? { return Ok(at) });
    let mut attempt = 1;
    loop {
        let confirmed = tokio::select! {
            biased;
            confirmed = raft.get_read_linearizer(ReadPolicy::ReadIndex) => confirmed,
            error = wait_quorum_lost(contact) => return Err(error),
        };
        match confirmed {
            Ok(linearizer) => {
                let state = linearizer
                    .await_ready(raft)
                    .await
                    .map_err(|e| ReadError::Stopped {
                        reason: e.to_string(),
                    })?;
                let at = state.read_log_id();
                let term = raft.metrics().borrow_watched().current_term;
                return Ok(ReadPoint {
                    log_index: at.index(),
                    term,
                });
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                return Err(ReadError::NotLeader {
                    leader: to.leader_id.zip(to.leader_node),
                });
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(e))) if attempt == ATTEMPTS => {
                return Err(ReadError::Unavailable {
                    reason: e.to_string(),
                });
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => {
                // A single lost message must not fail a read before its deadline.
                attempt += 1;
                tokio::time::sleep(Duration::from_millis(20 << attempt)).await;
            }
            Err(RaftError::Fatal(e)) => {
                return Err(ReadError::Stopped {
                    reason: e.to_string(),
                });
            }
        }
    }
}
