//! The handlers of both APIs.

mod auth;
mod backup;
pub mod cluster;
pub mod etcd;
pub mod health;
pub mod keyed_mutex;
pub mod kv;
pub mod lease;
pub mod lock;
pub mod maintenance;
pub mod pipeline;
pub mod txn;
pub mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_transport::Dialer;

use crate::config::{Config, PortTls};
use crate::gate::Gate;
use crate::gate::auth::Authorizer;
use crate::gate::call_context::CallContext;
use crate::logging::audit::AuditLog;
use crate::memory::{Accountant, ClientId, Purpose};
use crate::node_state::NodeState;
use crate::tasks::{OwnHash, Tasks};
use auth::AuthHandler;
use backup::BackupHandler;
use cluster::ClusterHandler;
use etcd::{EtcdCluster, EtcdMaintenance};
use keyed_mutex::KeyedMutex;
use kv::KvHandler;
use lease::LeaseHandler;
use maintenance::{Hasher, MaintenanceHandler};
use txn::TxnHandler;
use watch::WatchHandler;

/// Interval at which a member that stops checks whether its requests are complete.
const IDLE_INTERVAL: Duration = Duration::from_millis(5);

/// The services of the client port.
pub struct Services {
    pub(crate) node: Arc<NodeState>,
    /// Admits each call.
    pub gate: Arc<Gate>,
    pub(crate) kv: Arc<KvHandler>,
    pub(crate) txn: Arc<TxnHandler>,
    pub(crate) leases: LeaseHandler,
    pub(crate) watches: Arc<WatchHandler>,
    pub(crate) auth: AuthHandler,
    pub(crate) backups: BackupHandler,
    /// Limits the new waiters that look for their predecessor: one at a time for each connection and lock.
    /// Each reads all keys of the lock, so thousands of them would otherwise occupy all cores.
    new_waiters: KeyedMutex<(ClientId, Bytes)>,
    pub(crate) cluster: ClusterHandler,
    /// Status and maintenance of this member.
    pub(crate) maintenance: MaintenanceHandler,
    pub(crate) etcd_cluster: EtcdCluster,
    pub(crate) etcd_maintenance: EtcdMaintenance,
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
        audit_log: Option<AuditLog>,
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
        let authorizer = Arc::new(Authorizer::new(node.clone(), &config.auth, audit_log));
        let gate = Arc::new(Gate::new(node.clone(), authorizer.clone(), dialer));
        let maintenance = MaintenanceHandler::new(
            version,
            kv.clone(),
            tasks,
            hasher,
            gate.clone(),
            accountant.clone(),
        );
        let (client_tls, peer_tls) = (config.advertises_tls, config.peer_tls != PortTls::Disabled);
        Self {
            node: node.clone(),
            watches: Arc::new(WatchHandler::new(
                config,
                node.clone(),
                gate.clone(),
                store.clone(),
            )),
            auth: AuthHandler::new(kv.clone(), authorizer, node.clone(), store.clone()),
            backups: BackupHandler::new(kv.clone(), tasks.gc.write_controller().clone()),
            new_waiters: Default::default(),
            cluster: ClusterHandler::new(node.clone(), tasks, raft.clone()),
            etcd_cluster: EtcdCluster::new(node.clone(), tasks, client_tls, peer_tls, raft.clone()),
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
