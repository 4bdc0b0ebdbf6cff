//! The handlers of `nezha.v1`, and of the calls that it shares with etcd's API.

mod auth;
mod backup;
pub(crate) mod cluster;
pub(crate) mod grpc_health;
pub(crate) mod keyed_mutex;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod maintenance;
pub(crate) mod pipeline;
mod proposer;
mod readers;
pub(crate) mod txn;
pub(crate) mod watch;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nezha_config::Config;
use nezha_connection::memory::{Accountant, Purpose};
use nezha_membership::MemberChanges;
use nezha_transport::Dialer;

use crate::gate::Gate;
use crate::gate::auth::Authorizer;
use crate::gate::call_context::CallContext;
use crate::gate::forward::Forwarder;
use crate::gate::retry::Outcomes;
use crate::logging::audit::AuditLog;
use crate::node_state::NodeState;
use crate::space::WriteController;
use crate::tasks::{OwnHash, Tasks};
use auth::{AuthHandler, Passwords};
use backup::{BackupHandler, Transfers};
use cluster::ClusterHandler;
use kv::{IndexLookups, KvHandler};
use maintenance::Hasher;
use readers::Readers;

pub use keyed_mutex::KeyedMutex;
pub use lease::LeaseHandler;
pub use maintenance::MaintenanceHandler;
pub use proposer::Proposer;
pub use txn::{TxnHandler, unconditional_txn};
pub use watch::{EventMemory, WatchHandler, read_error};

/// How often a stopping member checks whether its requests have finished.
const IDLE_INTERVAL: Duration = Duration::from_millis(5);

/// Creates a handler with clones of the parts before the semicolon.
macro_rules! handler {
    ($name:ident { $($part:ident),*; $($field:ident: $value:expr),* $(,)? }) => {
        $name { $($part: $part.clone(),)* $($field: $value,)* }
    };
}

/// The handlers of a running member. The public fields are the parts on which an
/// [`ExtraRoute`](crate::ExtraRoute) builds its own.
pub struct Services {
    /// Identity, leader and readiness of the member.
    pub node: Arc<NodeState>,
    /// Admits each call.
    pub gate: Arc<Gate>,
    /// Writes commands to the log.
    pub proposer: Arc<Proposer>,
    /// Knows the free disk space.
    pub write_controller: Arc<WriteController>,
    /// Changes the members.
    pub member_changes: Arc<MemberChanges>,
    /// Transactions and ranges.
    pub txn: Arc<TxnHandler>,
    /// Grants, renews and revokes leases.
    pub leases: Arc<LeaseHandler>,
    /// Opens watchers.
    pub watches: Arc<WatchHandler>,
    /// Status and maintenance of this member.
    pub maintenance: MaintenanceHandler,
    pub(crate) kv: Arc<KvHandler>,
    pub(crate) auth: AuthHandler,
    pub(crate) backups: BackupHandler,
    pub(crate) cluster: ClusterHandler,
    accountant: Arc<Accountant>,
    /// Each call that another member has forwarded holds a receiver until its response was sent.
    pub(crate) forwarded_calls: tokio::sync::watch::Sender<()>,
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
        let NodeState {
            responder,
            readiness,
            store,
            raft,
            token_keys,
            watch_hub,
            ..
        } = &**node;
        let store = store.reader();
        let system = store.system();
        let write_controller = tasks.gc.write_controller();
        let readers = Arc::new(Readers::new(responder.clone(), store.clone()));
        let proposer = Arc::new(Proposer::new(
            config,
            responder.clone(),
            system.clone(),
            raft.writer().clone(),
            write_controller.clone(),
            watch_hub.clone(),
            store.executor().clone(),
        ));
        let authorizer = Arc::new(Authorizer::new(
            readiness.clone(),
            store.clone(),
            raft.monitor().identity().clone(),
            &config.auth,
            audit_log,
        ));

        let parts = HandlerParts {
            config,
            node,
            tasks,
            proposer: &proposer,
            readers: &readers,
        };
        let kv = parts.kv();
        let txn = parts.txn(&kv);
        let gate = parts.gate(&authorizer, &txn, dialer);
        let watches = Arc::new(handler!(WatchHandler {
            responder, readiness, system, watch_hub, gate;
            slow_streams: Default::default(),
            progress_interval: config.watch_progress_interval,
        }));
        let leases = parts.leases(&accountant);
        let Tasks {
            member_changes: changes,
            auto_membership,
            ..
        } = tasks;
        let maintenance = parts.maintenance(version, &gate, &accountant);
        Self {
            node: node.clone(),
            auth: handler!(AuthHandler {
                responder, readiness, system, proposer, token_keys, authorizer;
                member_proofs: node.member_proofs.clone(),
                passwords: Passwords::new(&node.name, store.executor()),
            }),
            backups: parts.backups(),
            cluster: handler!(ClusterHandler {
                responder, changes, auto_membership;
                raft: raft.monitor().clone(),
                leader_transfer: raft.leader_transfer().clone(),
            }),
            member_changes: changes.clone(),
            write_controller: write_controller.clone(),
            proposer,
            maintenance,
            watches,
            leases,
            kv,
            txn,
            gate,
            forwarded_calls: tokio::sync::watch::Sender::new(()),
            accountant,
        }
    }
}

/// The parts from which [`Services::new`] creates the larger handlers.
#[derive(Clone, Copy)]
struct HandlerParts<'a> {
    config: &'a Config,
    node: &'a NodeState,
    tasks: &'a Tasks,
    proposer: &'a Arc<Proposer>,
    readers: &'a Arc<Readers>,
}

impl HandlerParts<'_> {
    fn kv(self) -> Arc<KvHandler> {
        let Self {
            config,
            proposer,
            readers,
            ..
        } = self;
        let NodeState {
            responder,
            readiness,
            store,
            token_keys,
            ..
        } = self.node;
        let store = store.reader();
        Arc::new(handler!(KvHandler {
            responder, readiness, store, proposer, readers, token_keys;
            clock: self.node.raft.majority_clock().clone(),
            index_lookups: IndexLookups::spawn(store.clone()),
            value_bytes_max: config.value_bytes_max,
            scan_lifetime: config.scan_lifetime,
            scan_chunk_bytes: config.scan_chunk_bytes,
        }))
    }

    fn txn(self, kv: &Arc<KvHandler>) -> Arc<TxnHandler> {
        let Self {
            config,
            proposer,
            readers,
            ..
        } = self;
        let NodeState {
            responder,
            readiness,
            store,
            ..
        } = self.node;
        let store = store.reader();
        Arc::new(handler!(TxnHandler {
            responder, readiness, store, proposer, readers, kv;
            counts: Arc::default(),
            max_txn_ops: config.max_txn_ops,
            value_bytes_max: config.value_bytes_max,
            values_bytes_max: config.values_bytes_max,
            scan_lifetime: config.scan_lifetime,
        }))
    }

    fn gate(self, authorizer: &Arc<Authorizer>, txn: &Arc<TxnHandler>, dialer: Dialer) -> Arc<Gate> {
        let NodeState {
            responder,
            readiness,
            raft,
            ..
        } = self.node;
        let forwarder = Forwarder::new(responder.clone(), readiness.clone(), raft, dialer);
        Arc::new(Gate::new(
            responder.clone(),
            readiness.clone(),
            authorizer.clone(),
            forwarder,
            Outcomes::new(responder.clone(), raft.writer().clone(), txn.clone()),
        ))
    }

    fn backups(self) -> BackupHandler {
        let Self {
            proposer, readers, ..
        } = self;
        let NodeState {
            responder,
            readiness,
            store,
            raft,
            ..
        } = self.node;
        let store = store.reader();
        let transfers = Transfers::new(responder.clone(), store.clone(), raft.transfer_limits());
        handler!(BackupHandler {
            responder, readiness, store, proposer, readers;
            transfers: Arc::new(transfers),
        })
    }

    fn leases(self, accountant: &Arc<Accountant>) -> Arc<LeaseHandler> {
        let NodeState {
            responder,
            readiness,
            store,
            ..
        } = self.node;
        let store = store.reader();
        Arc::new(LeaseHandler::new(
            responder.clone(),
            readiness.clone(),
            store.clone(),
            self.proposer.clone(),
            self.readers.clone(),
            self.tasks.lessor.clone(),
            accountant,
        ))
    }

    fn maintenance(
        self,
        version: &str,
        gate: &Arc<Gate>,
        accountant: &Arc<Accountant>,
    ) -> MaintenanceHandler {
        let Self {
            config,
            proposer,
            readers,
            ..
        } = self;
        let NodeState {
            responder,
            readiness,
            store,
            raft,
            ..
        } = self.node;
        let store = store.reader();
        let Tasks {
            gc,
            scrubber,
            compactor,
            certificates,
            ..
        } = self.tasks;
        handler!(MaintenanceHandler {
            responder, readiness, store, proposer, readers, gate, accountant, gc, scrubber, compactor,
            certificates;
            raft: raft.monitor().clone(),
            log_retention: raft.log_retention().clone(),
            disk_usage: self.node.store.disk_usage().clone(),
            hasher: handler!(Hasher {
                responder, readiness, store;
                store_hasher: self.node.store.hasher(),
            }),
            running_check: Arc::default(),
            version: version.into(),
            value_bytes_max: config.value_bytes_max,
            started: Instant::now(),
        })
    }
}
