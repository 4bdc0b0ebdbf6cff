//! The handlers of both APIs.

pub mod cluster;
pub mod etcd;
pub mod health;
pub mod keep_alive;
pub mod kv;
pub mod lease;
mod lease_quota;
pub mod lock;
mod lock_waiters;
pub mod maintenance;
pub mod pipeline;
pub mod refusal;
pub mod txn;
pub mod watch;

use std::sync::Arc;
use std::time::Duration;

use nezha_api::client::Dialer;

use crate::config::{Config, PortTls};
use crate::node_state::NodeState;
use crate::server::gate::Gate;
use crate::server::gate::call_context::CallContext;
use crate::server::memory::{Accountant, Purpose};
use crate::tasks::{OwnHash, Tasks};
use cluster::ClusterHandler;
use etcd::{EtcdCluster, EtcdMaintenance};
use kv::KvHandler;
use lease::LeaseHandler;
use maintenance::{Hasher, MaintenanceHandler};
use txn::TxnHandler;
use watch::WatchHandler;

/// Interval at which a member that stops checks whether its requests are complete.
const IDLE_INTERVAL: Duration = Duration::from_millis(5);

/// The services of the client port.
pub struct Services {
    pub node: Arc<NodeState>,
    pub gate: Arc<Gate>,
    pub kv: Arc<KvHandler>,
    pub txn: Arc<TxnHandler>,
    pub leases: LeaseHandler,
    pub watches: Arc<WatchHandler>,
    new_waiters: lock_waiters::NewWaiters,
    pub cluster: ClusterHandler,
    /// Status and maintenance of this member.
    pub maintenance: MaintenanceHandler,
    pub etcd_cluster: EtcdCluster,
    pub etcd_maintenance: EtcdMaintenance,
    accountant: Arc<Accountant>,
    /// Each call that another member has forwarded holds a receiver until its response was sent.
    pub forwarded_calls: tokio::sync::watch::Sender<()>,
}

impl Services {
    /// Waits until the admitted requests and the forwarded calls are complete. Returns `false` if this takes
    /// longer than `limit`.
    pub async fn wait_idle(&self, limit: Duration) -> bool {
        let idle = async {
            while self.accountant.used_for(Purpose::Request) > 0 {
                tokio::time::sleep(IDLE_INTERVAL).await;
            }
            self.forwarded_calls.closed().await;
        };
        tokio::time::timeout(limit, idle).await.is_ok()
    }

    /// Returns the function with which the background check of the replicas hashes this member.
    pub fn own_hash(&self) -> OwnHash {
        let hasher = self.maintenance.hasher.clone();
        Box::new(move |request, timeout| {
            let hasher = hasher.clone();
            Box::pin(async move { hasher.hash(request, &CallContext::internal(timeout)).await })
        })
    }

    /// Creates the services of `node`. `version` is the version of the program. `dialer` connects to other
    /// members.
    pub fn new(
        config: &Config,
        version: &str,
        node: &Arc<NodeState>,
        tasks: &Tasks,
        dialer: Dialer,
        accountant: Arc<Accountant>,
    ) -> Self {
        // Handlers receive these parts, and do not take them from `node`.
        let (store, raft) = (&node.store, &node.raft);
        let kv = Arc::new(KvHandler::new(
            config,
            node.clone(),
            tasks.gc.write_controller().clone(),
            store.clone(),
            raft.clone(),
        ));
        let hasher = Hasher::new(node.clone(), store.clone());
        let txn = Arc::new(TxnHandler::new(config, kv.clone(), node.clone(), store.clone()));
        let gate = Arc::new(Gate::new(node.clone(), dialer));
        let maintenance = MaintenanceHandler::new(
            version,
            kv.clone(),
            tasks,
            hasher,
            gate.clone(),
            accountant.clone(),
        );
        let [client_tls, peer_tls] =
            [&config.client_tls, &config.peer_tls].map(|tls| *tls != PortTls::Disabled);
        Self {
            node: node.clone(),
            watches: Arc::new(WatchHandler::new(
                config,
                node.clone(),
                gate.clone(),
                store.clone(),
                raft.clone(),
            )),
            new_waiters: Default::default(),
            cluster: ClusterHandler::new(node.clone(), tasks, raft.clone()),
            etcd_cluster: EtcdCluster::new(node.clone(), client_tls, peer_tls, raft.clone()),
            etcd_maintenance: EtcdMaintenance::new(
                kv.clone(),
                maintenance.clone(),
                node.clone(),
                store.clone(),
                raft.clone(),
            ),
            maintenance,
            leases: LeaseHandler::new(
                kv.clone(),
                tasks.lessor.clone(),
                node.clone(),
                store.clone(),
                &accountant,
            ),
            kv,
            txn,
            gate,
            forwarded_calls: tokio::sync::watch::Sender::new(()),
            accountant,
        }
    }
}
