//! Creates, starts and stops the parts of a node.

pub mod exit;
mod lost_directory;
mod opening;
mod parts;
mod peer_guard;
mod ports;
mod replacement;
mod runtime;
mod serve;
mod start;
mod systemd;
mod tls;

pub(crate) mod signals;

use std::sync::Arc;
use std::time::Duration;

use nezha_membership::bootstrap::BootstrapError;
use nezha_raft::RaftHandle;
use nezha_server::tasks::Tasks;
use nezha_server::{NodeState, Services, logging};
use nezha_store::data_dir::DataDir;
use nezha_store::{FatalCause, Store};
pub use parts::{NodeParts, Platform};
pub use serve::{run_as_etcd, run_process};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use exit::NodeError;
use ports::Port;

/// How long a stopping node may take to flush and close its files. After that the process exits anyway, which
/// is safe because no acknowledged write depends on the flush.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time that a surplus member waits for its removal after a signal to stop.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(20);

/// A running node.
pub struct Node {
    state: Arc<NodeState>,
    services: Arc<Services>,
    tasks: Tasks,
    raft_ended: JoinHandle<String>,
    announcer: JoinHandle<BootstrapError>,
    clients: Port,
    members: Port,
    /// Ports of `--listen-metrics-urls`.
    _metrics: Vec<Port>,
    shutdown_timeout: Duration,
    /// Keeps the data directory locked.
    _data: Arc<DataDir>,
}

impl Node {
    /// Waits until the node fails, and returns the reason.
    pub async fn ended(&mut self) -> NodeError {
        let task_ended = |error| format!("its task ended: {error}");
        tokio::select! {
            ended = &mut self.raft_ended => self.fatal(ended.unwrap_or_else(task_ended)),
            ended = &mut self.announcer => match ended {
                Ok(removed @ BootstrapError::Removed { .. })
                    if self.store().reader().marks().has_corrupt_index() =>
                {
                    NodeError::RemovedCorrupt(removed)
                }
                Ok(refused) => refused.into(),
                Err(error) => self.fatal(task_ended(error)),
            },
        }
    }

    /// Keeps a surplus member running until the leader has removed it. Scaling stops all surplus members at
    /// once, and the others might not be a majority without them. Returns the error if the node fails for
    /// another reason.
    async fn wait_removed_if_surplus(&mut self) -> Option<NodeError> {
        if !self.tasks.auto_membership.is_surplus().await {
            return None;
        }
        tracing::info!("surplus member: waiting for its removal");
        match tokio::time::timeout(REMOVAL_TIMEOUT, self.ended()).await {
            Ok(error) if error.is_removed() => {
                tracing::info!("removed from the cluster")
            }
            Ok(error) => return Some(error),
            Err(_) => tracing::warn!(
                "stopping before the removal; if the others have no majority, start this member again"
            ),
        }
        None
    }

    /// Returns the store, for simulations.
    pub fn store(&self) -> &Arc<Store> {
        &self.state.store
    }

    /// Returns the handle of Raft, for simulations.
    pub fn raft(&self) -> &RaftHandle {
        &self.state.raft
    }

    fn fatal(&self, reason: String) -> NodeError {
        let in_log = self
            .state
            .raft
            .corruption()
            .map(|what| format!("corruption in the Raft log: {what}"));
        let has_cause = |cause| self.store().fatal_cause.get() == Some(&cause);
        if let Some(what) = in_log.or_else(|| has_cause(FatalCause::Corruption).then(|| reason.clone())) {
            let was_ready = self.state.readiness.is_ready();
            return NodeError::Corruption { what, was_ready };
        }
        let log_failed = self.state.store.log().is_poisoned();
        if !log_failed && has_cause(FatalCause::NoSpace) {
            NodeError::DiskFull { reason }
        } else {
            NodeError::RaftStopped { reason, log_failed }
        }
    }

    /// Stops gracefully: rejects new requests, transfers leadership, finishes the calls in flight, flushes
    /// the index and closes the connections.
    ///
    /// Errors: the log failed.
    pub async fn stop(self) -> Result<(), NodeError> {
        let state = &self.state;
        state.readiness.stop_admission();
        self.tasks.gc.pause();
        let began = Instant::now();
        // First, because the calls of all members wait for the new leader.
        let has_resigned = state.raft.leader_transfer().resign(self.shutdown_timeout).await;
        let remaining = self.shutdown_timeout.saturating_sub(began.elapsed());
        let is_idle = tokio::select! {
            biased;
            is_idle = self.services.wait_idle(remaining) => is_idle,
            // The last member of a stopping cluster cannot commit its pending writes.
            () = state.readiness.wait_leaderless() => false,
        };
        if !is_idle {
            tracing::warn!("stopping with calls in flight; their outcome is unknown");
        }
        if has_resigned {
            // This member may have won an election in the meantime.
            state.raft.leader_transfer().resign(Duration::ZERO).await;
        }
        // From now on, requests are rejected because this node is stopping.
        self.raft_ended.abort();
        self.announcer.abort();
        // openraft logs an error for each message that arrives after its stop, also from its own tasks.
        logging::disable("openraft");
        if tokio::time::timeout(CLOSE_TIMEOUT, state.raft.shutdown())
            .await
            .is_err()
        {
            tracing::error!(
                seconds = CLOSE_TIMEOUT.as_secs(),
                "closing the files timed out, ending the process"
            );
        }
        if state.store.log().is_poisoned() {
            return Err(self.fatal("the log failed while the node stopped".to_owned()));
        }
        self.clients.close().await;
        self.members.close().await;
        if let Some(audit_log) = &self.services.gate.authorizer.audit_log {
            audit_log.flush().await;
        }
        tracing::info!("stopped");
        Ok(())
    }
}
