//! Responds to heartbeats without waiting for the disk.

use std::sync::Arc;
use std::time::Duration;

use nezha_vlog::Log;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::failures::PeerFailures;
use crate::state_machine::Raft;
use crate::types::TypeConfig;
use crate::types::codec::{log_id_to_vlog, vote_to_vlog};

/// Confirms the leader before openraft has processed its heartbeat.
///
/// openraft responds to a heartbeat only after all earlier entries are durable. A linearizable read may
/// need these responses, and would then wait for the writes of other clients.
#[derive(Clone)]
pub(super) struct LeaderConfirmation {
    raft: Raft,
    log: Log,
    failures: PeerFailures,
    /// When openraft last received a heartbeat that this member had already confirmed.
    last_heartbeat: Arc<Mutex<Option<Instant>>>,
}

impl LeaderConfirmation {
    pub(super) fn new(raft: Raft, log: Log, failures: PeerFailures) -> Self {
        Self {
            raft,
            log,
            failures,
            last_heartbeat: Arc::default(),
        }
    }

    /// Returns whether `request` is a heartbeat of the leader that this member follows. Otherwise, openraft
    /// must respond.
    ///
    /// An early response is safe. openraft saves a vote in the log before it grants the vote. If the log
    /// still has the vote for this leader, this member has not voted for a later one.
    pub(super) fn confirm(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let has_entry = |id: nezha_vlog::LogId| self.log.log_ids(id.index..id.index + 1) == [id];
        let prev_log_id = request.prev_log_id.as_ref().map(log_id_to_vlog);
        let is_confirmed = request.entries.is_empty()
            && self.log.vote() == Some(vote_to_vlog(&request.vote))
            && prev_log_id.is_none_or(has_entry);
        if is_confirmed && self.is_due() {
            self.failures.clear_all();
            let (raft, heartbeat) = (self.raft.clone(), request.clone());
            tokio::spawn(async move { raft.append_entries(heartbeat).await });
        }
        is_confirmed
    }

    /// Returns whether openraft needs the next heartbeat, to reset the election timeout.
    ///
    /// While a disk hangs, openraft keeps each heartbeat in memory, and reads can cause thousands of them per
    /// second.
    fn is_due(&self) -> bool {
        let interval = Duration::from_millis(self.raft.config().heartbeat_interval) / 2;
        let now = Instant::now();
        let mut last_heartbeat = self.last_heartbeat.lock();
        let is_due = last_heartbeat.is_none_or(|at| now >= at + interval);
        if is_due {
            *last_heartbeat = Some(now);
        }
        is_due
    }
}
