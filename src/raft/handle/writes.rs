//! Proposes writes, and works out what happened to a write whose response was lost. (I10)
//!
//! A write's id names a leader, and only that leader may propose it. So the write can no longer commit once
//! this member has applied an entry from a later leader, or once that leader has set a fence and this member
//! has applied everything it proposed before the fence. From then on, this member's record of recent writes
//! gives a definite answer.

use std::sync::Arc;

use nezha_api::peer::FenceResponse;
use nezha_api::v1::WriteId;
use nezha_store::index::feature_level;
use nezha_store::txn::Refusal;
use nezha_store::{ApplyResult, StoreReader, command};
use nezha_vlog::Command;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::oneshot;

use super::level_floor::LevelFloor;
use super::status::RaftMonitor;
use crate::clock::{LogClock, Stamp};
use crate::network::NetworkFactory;
use crate::network::fences::Fences;
use crate::state_machine::Raft;
use crate::state_machine::recent_writes::{RecentWrites, WriteOutcome};
use crate::types::errors::{WriteError, leader_of};
use crate::types::responder::CallbackResponder;
use crate::types::{LeaderId, TypeConfig};

/// Proposes writes, and finds the outcome of those whose response was lost.
pub struct RaftWriter {
    raft: Raft,
    store: Arc<StoreReader>,
    network: NetworkFactory,
    recent_writes: Arc<RecentWrites>,
    fences: Arc<Fences>,
    clock: Arc<LogClock>,
    floor: Arc<LevelFloor>,
}

impl RaftWriter {
    pub(super) fn new(
        monitor: &RaftMonitor,
        recent_writes: Arc<RecentWrites>,
        fences: Arc<Fences>,
        clock: Arc<LogClock>,
        floor: Arc<LevelFloor>,
    ) -> Self {
        Self {
            raft: monitor.raft.clone(),
            store: monitor.store.clone(),
            network: monitor.network.clone(),
            recent_writes,
            fences,
            clock,
            floor,
        }
    }

    /// Proposes a write. `id` is required if the command has a tag. `done` is called exactly once: when the
    /// write is applied on this member, or has failed. It runs on a task of Raft, so it must not block.
    ///
    /// Returns when the proposal is in Raft's queue. Proposals of one caller keep their order. The caller
    /// must limit the bytes in flight. A leader first waits for [`feature_level::OLDEST_PEER`]. A command
    /// above the feature level of the cluster is refused without a log entry.
    pub async fn propose(
        &self,
        mut command: Command,
        id: Option<WriteId>,
        done: impl FnOnce(Result<ApplyResult, WriteError>) + Send + 'static,
    ) {
        // Boxed, so that the future of other writes stays small.
        if !self.floor.is_reached() && !Box::pin(self.wait_level_floor()).await {
            return done(Err(WriteError::NotLeader { leader: None }));
        }
        let needed = command::needed_level(&command);
        if needed > self.recent_writes.feature_level() && needed > self.store.index().state().feature_level {
            return done(Ok(Err(Refusal::FeatureLevel(needed))));
        }
        let stamp = Stamp {
            clock_ms: self.store.executor().clock_ms(),
            leader: id.map(|id| LeaderId {
                term: id.term,
                node_id: id.leader_id,
            }),
        };
        if self.clock.is_due(stamp.clock_ms) {
            // Boxed, so that the future of other writes stays small.
            Box::pin(self.clock.propose(&self.raft, &self.store)).await;
        }
        let has_stamps = self.recent_writes.feature_level() >= feature_level::V0_6;
        let needs_stamp = has_stamps && *self.clock.queued.lock() != stamp;
        if needs_stamp {
            command = command::stamp(command, stamp.clock_ms);
        }
        let mut write = self.raft.write(command);
        if let Some(leader) = stamp.leader {
            write = write.with_leader(leader);
        }
        let mut _admitted = None;
        if let Some(id) = id {
            _admitted = self.fences.admit(&id).await;
            if _admitted.is_none() {
                return done(Err(WriteError::Fenced));
            }
        }
        #[cfg(feature = "testing")]
        let store = self.store.clone();
        let responder = CallbackResponder::new(move |result| {
            let result = write_result(result);
            planted!("write-lost-on-transfer" => return done(crate::planted_bugs::hide_loss(&store, result)));
            done(result);
        });
        // If Raft has stopped, it drops the responder, which then calls `done`.
        let _ = write.responder(responder).await;
        if needs_stamp {
            *self.clock.queued.lock() = stamp;
        }
    }

    /// Proposes a write without an id, and waits until it is applied on this member.
    pub async fn write(&self, command: Command) -> Result<ApplyResult, WriteError> {
        let (tx, rx) = oneshot::channel();
        self.propose(command, None, move |result| {
            let _ = tx.send(result);
        })
        .await;
        rx.await.unwrap_or_else(|_| Err(raft_stopped()))
    }

    /// Waits for the lowest feature level at which a leader writes. Returns false if this member does not
    /// lead, or cannot commit the raise in time.
    async fn wait_level_floor(&self) -> bool {
        let limit = self.network.timing.attempt_timeout();
        let _ = tokio::time::timeout(limit, self.floor.wait_as_leader()).await;
        self.floor.is_reached()
    }

    /// Returns the feature level that this member has applied. Takes no lock.
    pub fn feature_level(&self) -> u32 {
        self.recent_writes.feature_level()
    }

    /// Returns a committed log index, which precedes all writes that are sent from now on.
    /// [`RaftWriter::resolve`] needs it.
    pub fn after_index(&self) -> u64 {
        self.recent_writes.applied_index()
    }

    /// Waits, without a timeout, for the outcome of a write that was sent after `after` was committed. The id
    /// must come from a client or from this member.
    pub async fn resolve(&self, id: WriteId, after: u64) -> WriteOutcome {
        let found = self.recent_writes.find(&id, after);
        if matches!(found, WriteOutcome::Applied { .. }) || planted!("resend-before-fence") {
            return found;
        }
        let is_final = tokio::select! {
            biased;
            () = self.recent_writes.wait_later_leader(&id) => true,
            is_fenced = self.fence(id) => is_fenced,
        };
        match self.recent_writes.find(&id, after) {
            WriteOutcome::NoEffect if !is_final => {
                WriteOutcome::Unknown("the leader may still propose the write")
            }
            outcome => outcome,
        }
    }

    /// Waits until this member has applied an entry of a later leader than that of `id`.
    pub async fn wait_later_leader(&self, id: &WriteId) {
        self.recent_writes.wait_later_leader(id).await;
    }

    /// Asks the leader of a write for a fence until it responds, and applies its log up to the fence. Returns
    /// whether the leader has set it.
    async fn fence(&self, id: WriteId) -> bool {
        let longest_pause = self.network.timing.heartbeat;
        let mut pause = longest_pause / 8;
        loop {
            let (membership, term) = {
                let metrics = self.raft.metrics();
                let metrics = metrics.borrow_watched();
                (metrics.membership_config.clone(), metrics.current_term)
            };
            let response = match membership.membership().get_node(&id.leader_id) {
                // A client must not cause calls between members with the id of a term that does not exist.
                _ if id.term != term => None,
                _ if id.leader_id == *self.raft.node_id() => self.fences.set(&self.raft, &id).await,
                Some(leader) => self.network.fence(leader, id).await,
                None => None,
            };
            if let Some(FenceResponse { log_index, is_fenced }) = response {
                // The metrics follow the recent writes, whereas the store precedes them.
                let wait = self.raft.wait(None);
                let _ = wait.applied_index_at_least(Some(log_index), "a fence").await;
                // The entry is not applied if Raft has stopped, or if a discarded store has skipped it.
                return is_fenced && self.recent_writes.applied_index() >= log_index;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(longest_pause);
        }
    }
}

fn raft_stopped() -> WriteError {
    WriteError::Unknown {
        reason: "Raft stopped".into(),
    }
}

/// Converts openraft's result of a proposal.
fn write_result(result: Option<ClientWriteResult<TypeConfig>>) -> Result<ApplyResult, WriteError> {
    match result {
        Some(Ok(done)) => Ok(done.data),
        Some(Err(ClientWriteError::ForwardToLeader(to))) => Err(WriteError::NotLeader {
            leader: leader_of(&to),
        }),
        Some(Err(error)) => Err(WriteError::Unknown {
            reason: error.to_string(),
        }),
        None => Err(raft_stopped()),
    }
}
