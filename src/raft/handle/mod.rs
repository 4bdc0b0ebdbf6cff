//! The server's interface to this crate: [`RaftHandle`] and the narrower handles that it hands out.

mod health;
pub mod leadership;
mod learner_promotion;
mod level_floor;
pub mod log_usage;
mod majority_check;
pub mod membership;
pub mod peers;
pub mod pending_commit;
pub mod reads;
mod recovery;
mod remote_records;
mod start;
pub mod status;
mod stranded;
pub mod writes;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use nezha_store::Store;
use parking_lot::Mutex;

use super::log::reader::FirstCorruption;
use super::log::writer::LogWriter;
use super::majority_clock::MajorityClock;
use super::snapshot::TransferLimits;
use super::state_machine::Raft;
use leadership::LeaderTransfer;
use log_usage::LogRetention;
use membership::RaftMembership;
use peers::PeerQueries;
use reads::RaftReader;
use status::RaftMonitor;
use writes::RaftWriter;

/// Maximum time to wait for Raft to stop before the log is closed.
const STOP_WAIT: Duration = Duration::from_secs(5);

/// A running Raft member. It starts and stops Raft, and hands out the parts that do the work, so that a
/// caller holds only those that it uses. Cheap to clone.
#[derive(Clone)]
pub struct RaftHandle {
    monitor: Arc<RaftMonitor>,
    reader: Arc<RaftReader>,
    writer: Arc<RaftWriter>,
    membership: Arc<RaftMembership>,
    leader_transfer: Arc<LeaderTransfer>,
    log_retention: Arc<LogRetention>,
    peer_queries: Arc<PeerQueries>,
    majority_clock: Arc<MajorityClock>,
    raft: Raft,
    store: Arc<Store>,
    corruption: FirstCorruption,
    transfer_limits: TransferLimits,
    log_writer: Arc<Mutex<Option<LogWriter>>>,
}

impl RaftHandle {
    /// Returns the part that reports the state of this member.
    pub fn monitor(&self) -> &Arc<RaftMonitor> {
        &self.monitor
    }

    /// Returns the part that makes reads linearizable.
    pub fn reader(&self) -> &Arc<RaftReader> {
        &self.reader
    }

    /// Returns the part that proposes writes.
    pub fn writer(&self) -> &Arc<RaftWriter> {
        &self.writer
    }

    /// Returns the part that changes the members.
    pub fn membership(&self) -> &Arc<RaftMembership> {
        &self.membership
    }

    /// Returns the part that transfers leadership.
    pub fn leader_transfer(&self) -> &Arc<LeaderTransfer> {
        &self.leader_transfer
    }

    /// Returns the part that keeps and purges the log.
    pub fn log_retention(&self) -> &Arc<LogRetention> {
        &self.log_retention
    }

    /// Returns the part that asks the other members for their state.
    pub fn peer_queries(&self) -> &Arc<PeerQueries> {
        &self.peer_queries
    }

    /// Returns the time by which deadlines are set and judged.
    pub fn majority_clock(&self) -> &Arc<MajorityClock> {
        &self.majority_clock
    }

    /// Returns the rate limits for one backup.
    pub fn transfer_limits(&self) -> TransferLimits {
        self.transfer_limits.clone()
    }

    /// Corruption found in the log, with file and offset. If there is any, it is why Raft stopped.
    pub fn corruption(&self) -> Option<&str> {
        self.corruption.get()
    }

    /// Stops Raft, flushes the index and closes the log. Before this, the server must stop accepting requests
    /// and finish the running ones.
    pub async fn shutdown(&self) {
        let mut stopping = pin!(self.raft.shutdown());
        let stopped = match tokio::time::timeout(STOP_WAIT, &mut stopping).await {
            Ok(stopped) => stopped,
            Err(_) => {
                // Raft may be waiting for a write that needs disk space. The write fails when the log is
                // closed.
                self.store.log().close();
                stopping.await
            }
        };
        if let Err(error) = stopped {
            tracing::error!(%error, "stopping Raft failed");
        }
        let writer = self.log_writer.lock().take();
        let store = self.store.clone();
        let executor = store.executor().clone();
        let closing = executor.spawn_blocking(move || {
            if let Err(error) = store.reader().index().flush() {
                tracing::error!(%error, "flushing the index failed; the next start replays the log");
            }
            store.log().close();
            if let Some(writer) = writer {
                writer.join();
            }
        });
        if let Err(error) = closing.await {
            tracing::error!(%error, "closing the log failed");
        }
    }
}
