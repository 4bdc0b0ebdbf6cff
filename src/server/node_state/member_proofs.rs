//! Keeps the cluster from closing its peer ports to its own members.
//!
//! The ports close once authentication is on and the feature level is [`V0_6`]. A cluster whose members
//! cannot prove themselves to each other would then lose its leader, and could undo neither.

use std::sync::Arc;

use nezha_connection::guard::PeerGuard;
use nezha_raft::{RaftHandle, RaftMonitor};
use nezha_store::StoreReader;
use nezha_store::index::feature_level::V0_6;

/// Checks, on the leader, the two changes that close the peer ports. Errors name the cause and the next step.
pub(crate) struct MemberProofs {
    guard: Arc<PeerGuard>,
    raft: Arc<RaftMonitor>,
    store: Arc<StoreReader>,
}

impl MemberProofs {
    pub(super) fn new(guard: Arc<PeerGuard>, raft: &RaftHandle, store: Arc<StoreReader>) -> Self {
        let raft = raft.monitor().clone();
        Self { guard, raft, store }
    }

    /// Checks that authentication may be enabled.
    pub(crate) fn check_enable(&self) -> Result<(), String> {
        self.check(true, self.store.index().state().feature_level)
    }

    /// Checks that the feature level may rise to `level`.
    pub(crate) fn check_raise(&self, level: u32) -> Result<(), String> {
        self.check(self.store.system().auth().is_enabled(), level)
    }

    fn check(&self, has_authentication: bool, level: u32) -> Result<(), String> {
        if !has_authentication || level < V0_6 {
            return Ok(());
        }
        let members = self.raft.metrics().members;
        let addrs = members.iter().map(|member| &member.node.peer_addr);
        self.guard.check_may_close(addrs)
    }
}
