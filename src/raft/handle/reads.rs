//! Waits until a read of this member's store is linearizable.

use std::sync::Arc;

use nezha_store::StoreReader;

use super::level_floor::LevelFloor;
use super::status::RaftMonitor;
use crate::network::NetworkFactory;
use crate::network::read_index::{ReadIndex, wait_applied};
use crate::state_machine::Raft;
use crate::types::NodeId;
use crate::types::errors::ReadError;

/// Waits until this member has applied the entries that a read must see.
pub struct RaftReader {
    pub(super) raft: Raft,
    pub(super) store: Arc<StoreReader>,
    network: NetworkFactory,
    reads: ReadIndex,
    floor: Arc<LevelFloor>,
}

impl RaftReader {
    pub(super) fn new(monitor: &RaftMonitor, reads: ReadIndex, floor: Arc<LevelFloor>) -> Self {
        Self {
            raft: monitor.raft.clone(),
            store: monitor.store.clone(),
            network: monitor.network.clone(),
            reads,
            floor,
        }
    }

    /// Waits until this member, in any role, has applied every entry that was committed before the call.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        self.reads.barrier().await?;
        self.wait_level_floor().await
    }

    /// Like [`RaftReader::read_barrier`], but succeeds only if a quorum confirms that this member is the
    /// leader.
    pub async fn confirm_leader(&self) -> Result<(), ReadError> {
        self.reads.confirm_leader().await?;
        self.wait_level_floor().await
    }

    /// See [`LevelFloor::wait_as_leader`].
    pub(super) async fn wait_level_floor(&self) -> Result<(), ReadError> {
        let waited = self.floor.wait_as_leader().await;
        waited.map_err(|error| ReadError::Stopped {
            reason: error.to_string(),
        })
    }

    /// Waits until this member has applied the entry `log_index`. Errors: Raft has stopped.
    pub async fn wait_applied(&self, log_index: u64) -> Result<(), ReadError> {
        wait_applied(&self.raft, &self.store, log_index).await
    }

    /// Sends the commit of all applied entries to `member` without waiting for further entries. A client of
    /// that member may want to read its write there.
    pub fn expedite_commit(&self, member: NodeId) {
        let applied = self.store.applied_index();
        self.network.commit_delay.expedite(member, applied);
    }
}
