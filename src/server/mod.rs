//! gRPC servers of the client port and of the peer port, and the services of the client port.
//!
//! A call passes `incoming` (limits connections), `listener` (TLS, HTTP), `router` (selects the method), `admission` (limits the
//! bytes in flight) and `forward` (selects the member). It then reaches a handler: `kv`, `txn`, `pipeline`, `lease`, `watch`,
//! `lock`, `cluster`, `maintenance` or `etcd`. `http` and `health` serve metrics and health checks.

mod admission;
mod authority_filter;
mod call_context;
mod call_metrics;
mod certificates;
mod chunked_body;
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
mod lock;
mod maintenance;
mod member_client;
mod node_state;
mod peer_port;
mod pipeline;
mod refusal;
mod response_writer;
mod router;
mod slow_requests;
mod slow_uploads;
pub(crate) mod txn;
mod watch;
mod watch_connection;

use std::sync::Arc;
use std::time::Duration;

use nezha_api::client::Dialer;

use crate::cluster_size::ClusterSize;
use crate::config::{Config, PortTls};
use crate::gc::GcWorker;
use crate::lease::Lessor;
use admission::Budget;
use cluster::{AutoMembership, ClusterHandler};
use etcd::{EtcdCluster, EtcdMaintenance};
use forward::Forwarder;
use kv::KvHandler;
use lease::LeaseHandler;
use maintenance::{Hasher, MaintenanceHandler};
use txn::TxnHandler;
use watch::WatchHandler;

pub use certificates::Certificates;
pub use cluster::Leadership;
pub use listener::{METRICS_PORT, PortLimits, port_limits, raise_open_files_limit, serve};
pub use node_state::NodeState;
pub use peer_port::{DirContents, PeerPort};
pub use router::{AddresseeCheck, PeerRouter, Router};

/// Limit of [`Services::json_messages`].
const JSON_MESSAGES_BYTES_MAX: u64 = 256 << 20;

/// The services of the client port.
pub struct Services {
    forwarder: Arc<Forwarder>,
    kv: Arc<KvHandler>,
    txn: Arc<TxnHandler>,
    leases: LeaseHandler,
    watches: Arc<WatchHandler>,
    cluster: Arc<ClusterHandler>,
    /// Automatic changes of the members.
    pub auto_membership: Arc<AutoMembership>,
    /// Status and maintenance of this member.
    pub maintenance: MaintenanceHandler,
    etcd_cluster: EtcdCluster,
    etcd_maintenance: EtcdMaintenance,
    /// Bytes of requests in flight.
    requests: Budget,
    /// Bytes of large messages that the streams of the JSON gateway convert.
    json_messages: Budget,
    /// Each call that another member has forwarded holds a receiver until its response was sent.
    forwarded_calls: tokio::sync::watch::Sender<()>,
}

impl Services {
    /// Waits until the admitted requests and the forwarded calls are complete. Returns `false` if this takes longer than `limit`.
    pub async fn wait_idle(&self, limit: Duration) -> bool {
        let forwarded = tokio::time::timeout(limit, self.forwarded_calls.closed());
        let (is_idle, forwarded) = tokio::join!(self.requests.wait_idle(limit), forwarded);
        is_idle && forwarded.is_ok()
    }

    /// Creates the services of `node`. `version` is the version of the program. `dialer` connects to other members.
    pub fn new(
        config: &Config,
        version: &str,
        node: &Arc<NodeState>,
        gc: Arc<GcWorker>,
        lessor: Arc<Lessor>,
        size: Option<Arc<ClusterSize>>,
        dialer: Dialer,
    ) -> Self {
        let kv = Arc::new(KvHandler::new(
            config,
            node.clone(),
            gc.write_controller().clone(),
        ));
        let hasher = Hasher::new(node.clone(), config.admission_timeout);
        let txn = Arc::new(TxnHandler::new(config, kv.clone()));
        let forwarder = Arc::new(Forwarder::new(
            node.clone(),
            dialer.clone(),
            txn.forwarded_responses(),
        ));
        let maintenance = MaintenanceHandler::new(version, kv.clone(), gc, hasher, forwarder.clone());
        let [client_tls, peer_tls] =
            [&config.client_tls, &config.peer_tls].map(|tls| *tls != PortTls::Disabled);
        let cluster = Arc::new(ClusterHandler::new(node.clone()));
        let auto_membership = AutoMembership::new(config, size, cluster.clone(), maintenance.clone(), dialer);
        Self {
            watches: Arc::new(WatchHandler::new(config, node.clone())),
            cluster,
            auto_membership: Arc::new(auto_membership),
            etcd_cluster: EtcdCluster::new(node.clone(), client_tls, peer_tls),
            etcd_maintenance: EtcdMaintenance::new(kv.clone(), maintenance.clone()),
            maintenance,
            leases: LeaseHandler::new(kv.clone(), lessor),
            kv,
            txn,
            forwarder,
            forwarded_calls: tokio::sync::watch::Sender::new(()),
            json_messages: Budget::new(
                "JSON messages",
                &config.name,
                JSON_MESSAGES_BYTES_MAX,
                config.admission_timeout,
            ),
            requests: Budget::new(
                "requests",
                &config.name,
                config.proposal_bytes_max,
                config.admission_timeout,
            ),
        }
    }
}
