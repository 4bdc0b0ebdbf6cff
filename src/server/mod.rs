//! gRPC servers of the client port and of the peer port, and the services of the client port.
//!
//! A call passes `incoming` (limits connections), `listener` (TLS, HTTP), `router` (selects the service, limits the message size) and
//! `admission` (limits the bytes in flight), and reaches a service: `kv`, `pipeline`, `lease`, `cluster` or `maintenance`. `etcd`
//! translates the etcd API. `http` and `health` serve metrics and health checks.
//! `authority_filter` replaces `:authority` in requests, and `certificates` warns before certificates expire.
//! `forward` forwards calls to the leader.

mod admission;
mod authority_filter;
mod call_context;
mod calls;
mod certificates;
mod cluster;
mod etcd;
mod forward;
mod health;
mod http;
mod incoming;
mod kv;
mod leader_connection;
mod lease;
mod listener;
mod maintenance;
mod node_state;
mod peer_port;
mod pipeline;
mod router;
mod slow_requests;
mod uploads;

use std::sync::Arc;

use crate::config::{Config, PortTls};
use crate::gc::GcWorker;
use crate::lease::Lessor;
use admission::Budget;
use kv::KvStore;
use lease::LeaseServer;
use maintenance::{Hasher, MaintenanceServer};

pub use certificates::Certificates;
pub use cluster::{Leadership, ReplicaCheck};
pub use listener::{METRICS_PORT, PortLimits, port_limits, raise_open_files_limit, serve};
pub use node_state::NodeState;
pub use peer_port::PeerPort;
pub use router::{PeerRouter, Router};

/// The services of the client port.
pub struct Services {
    node: Arc<NodeState>,
    kv: Arc<KvStore>,
    leases: LeaseServer,
    maintenance: MaintenanceServer,
    etcd_cluster: etcd::ClusterServer,
    etcd_maintenance: etcd::MaintenanceServer,
    /// Compares this member with the leader while [`ReplicaCheck::run`] runs.
    pub replicas: Arc<ReplicaCheck>,
    /// Bytes of requests in flight.
    pub requests: Budget,
}

impl Services {
    /// Creates the services of `node`. `version` is that of the program.
    pub fn new(
        config: &Config,
        version: &str,
        node: &Arc<NodeState>,
        gc: Arc<GcWorker>,
        lessor: Arc<Lessor>,
    ) -> Self {
        let kv = Arc::new(KvStore::new(config, node.clone(), gc.write_controller().clone()));
        let hasher = Hasher::new(node.clone(), config.admission_timeout);
        let replicas = Arc::new(ReplicaCheck::new(node.clone(), hasher.clone()));
        let maintenance = MaintenanceServer::new(version, kv.clone(), gc, hasher.clone(), replicas.clone());
        let [client_tls, peer_tls] =
            [&config.client_tls, &config.peer_tls].map(|tls| *tls != PortTls::Disabled);
        Self {
            node: node.clone(),
            etcd_cluster: etcd::ClusterServer::new(node.clone(), client_tls, peer_tls),
            etcd_maintenance: etcd::MaintenanceServer::new(kv.clone(), maintenance.clone(), hasher),
            maintenance,
            leases: LeaseServer::new(kv.clone(), lessor),
            kv,
            replicas,
            requests: Budget::new(
                "requests",
                &config.name,
                config.proposal_bytes_max,
                config.admission_timeout,
            ),
        }
    }
}
