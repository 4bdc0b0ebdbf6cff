//! A node's background loops, one per file or folder. [`Tasks::start`] lists them all.

pub mod certificate_expiry;
pub mod compactor;
mod expiry_step;
pub mod gc;
mod index_compaction;
mod key_expiry;
mod leadership;
pub(crate) mod lease_expiry;
mod membership_hooks;
mod replica_check;
pub(crate) mod scrub;
mod upgrade;

use std::sync::Arc;

use nezha_config::{Config, InitialClusterState};
use nezha_membership::{AutoMembership, ClusterSize, MemberChanges, kubernetes};
use nezha_transport::Dialer;
use tokio::spawn;

use crate::node_state::NodeState;
use certificate_expiry::Certificates;
use compactor::Compactor;
use gc::GcWorker;
use key_expiry::KeyExpiry;
use leadership::Leadership;
use lease_expiry::Lessor;
use replica_check::ReplicaCheck;
use scrub::{Scrubber, VoterScrubs};

pub use replica_check::OwnHash;

/// The state that background loops share with handlers.
pub struct Tasks {
    /// Runs GC jobs and measures disk space.
    pub gc: Arc<GcWorker>,
    /// Verifies the checksums of this member, periodically and on request.
    pub(crate) scrubber: Arc<Scrubber>,
    /// Decides which past revisions the cluster keeps.
    pub(crate) compactor: Arc<Compactor>,
    /// Revokes expired leases while this member is the leader.
    pub(crate) lessor: Arc<Lessor>,
    /// Warns if the certificate of a port expires soon.
    pub(crate) certificates: Arc<Certificates>,
    /// Changes of the members, on request or automatically.
    pub(crate) member_changes: Arc<MemberChanges>,
    /// The decisions of `--auto-membership`.
    pub auto_membership: Arc<AutoMembership>,
}

impl Tasks {
    /// Creates the state, and starts nothing. `dialer` connects to peer ports.
    pub fn new(
        config: &Config,
        node: &Arc<NodeState>,
        gc: Arc<GcWorker>,
        certificates: Certificates,
        size: Option<Arc<ClusterSize>>,
        dialer: Dialer,
    ) -> Self {
        let lessor = Lessor::new(&node.raft, node.store.reader().clone(), config.election_timeout);
        let monitor = node.raft.monitor().clone();
        let scrubber = Arc::new(Scrubber::new(node.store.clone(), monitor, config.scrub_interval));
        let scrubs = VoterScrubs::new(scrubber.clone(), dialer.clone());
        let member = Arc::new(membership_hooks::local_member(node, scrubs));
        let member_changes = Arc::new(MemberChanges::new(member.clone()));
        let auto_membership = AutoMembership::new(config, size, member_changes.clone(), member, dialer);
        let compactor = Compactor::new(
            config.history,
            &node.raft,
            node.store.reader().clone(),
            gc.clone(),
        );
        Self {
            gc,
            compactor: Arc::new(compactor),
            scrubber,
            lessor: Arc::new(lessor),
            certificates: Arc::new(certificates),
            member_changes,
            auto_membership: Arc::new(auto_membership),
        }
    }

    /// Starts all loops. They run until the runtime ends.
    pub fn start(&self, config: &Config, node: &Arc<NodeState>, dialer: Dialer, own_hash: OwnHash) {
        let raft = &node.raft;
        let store = node.store.reader();
        let writes = self.gc.write_controller();
        spawn(self.gc.clone().run());
        spawn(self.gc.clone().delete_released_files());
        spawn(self.gc.clone().monitor_space());
        spawn(self.gc.clone().monitor_followers());
        spawn(self.certificates.clone().run());
        spawn(self.lessor.clone().run());
        spawn(KeyExpiry::new(raft, store.clone(), writes.clone()).run());
        spawn(self.compactor.clone().run());
        spawn(upgrade::run(
            raft.monitor().clone(),
            raft.writer().clone(),
            raft.peer_queries().clone(),
            node.node_id,
            store.clone(),
            node.member_proofs.clone(),
        ));
        spawn(node.token_keys.clone().run());
        spawn(become_ready(node.clone(), config.initial_cluster_state.clone()));
        spawn(Leadership::new(node, writes.clone()).run());
        spawn(self.auto_membership.clone().run());
        // A simulation has its own comparison of the replicas, and no RocksDB. The pauses of a scrub depend
        // on real time.
        if !store.executor().is_simulated() {
            spawn(ReplicaCheck::new(node, own_hash, dialer).run());
            spawn(self.scrubber.clone().run());
            spawn(index_compaction::run(
                store.clone(),
                node.store.disk_usage().clone(),
            ));
        }
    }
}

async fn become_ready(state: Arc<NodeState>, cluster_state: InitialClusterState) {
    // Fails only if Raft has stopped, which `Node::ended` reports.
    if state.raft.reader().wait_ready().await.is_ok() {
        state.readiness.set_ready();
        if let InitialClusterState::ConfigMap(name) = cluster_state {
            tokio::spawn(async move { kubernetes::record_cluster(&name).await });
        }
        while state.raft.monitor().metrics().leader.is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        // Scripts for etcd wait for this text.
        tracing::info!("ready to serve client requests");
    }
}
