//! Opens and closes the ports of a node.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nezha_config::{Config, PortAddr, PortTls};
use nezha_connection::guard::PeerGuard;
use nezha_connection::memory::Accountant;
use nezha_connection::metrics::{PEER_RECEIVED_BYTES, PEER_SENT_BYTES};
use nezha_connection::port::{METRICS_PORT, PortServer, TlsMode, port_limits, port_service};
use nezha_connection::transport::{Listener, Transport};
use nezha_membership::{PeerPort, StartPhase};
use nezha_server::tasks::certificate_expiry::Certificates;
use nezha_server::{AddresseeCheck, PeerRouter, Router};
use nezha_store::data_dir::{FileBudget, Identity};
use nezha_transport::TlsAcceptor;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::exit::NodeError;
use super::peer_guard::{self, KnownCluster};
use super::tls;

/// Memory for callers on a metrics port and for non-members on the peer port, in bytes. It is a separate
/// budget, so that clients cannot starve probes and new members.
const OTHER_PORT_BYTES: u64 = 16 << 20;
/// Maximum time for connections to close when the node stops.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

type Listeners = Vec<(Listener, TlsMode)>;

/// The transport of a node, with TLS for both directions.
pub struct Network {
    pub transport: Transport,
    pub guard: Arc<PeerGuard>,
    /// What the guard knows.
    pub cluster: Arc<KnownCluster>,
    client_tls: Option<TlsAcceptor>,
    peer_tls: Option<TlsAcceptor>,
}

impl Network {
    /// Loads the certificates. Errors: a file is invalid, or the peer port would be insecure.
    pub async fn new(config: &Config, mut transport: Transport) -> Result<Self, NodeError> {
        config.etcd.ciphers.install();
        let client_tls = tls::acceptor(&config.client_tls, &config.advertise_client)?;
        let peer_tls = tls::acceptor(&config.peer_tls, &config.advertise_peer)?;
        let dialer = tls::peer_dialer(config, peer_tls.clone())?.unwrap_or(transport.dialer);
        transport.dialer = dialer.for_peers(config.timing().peer_waits()).with_observers(
            |bytes| PEER_RECEIVED_BYTES.inc_by(bytes),
            |bytes| PEER_SENT_BYTES.inc_by(bytes),
        );
        if config.allow_plaintext {
            tracing::warn!("TLS is optional; remove --allow-plaintext when all members and clients use TLS");
            transport.dialer = transport.dialer.with_plaintext_fallback();
        }
        let mut own_addrs = vec![config.advertise_peer.clone()];
        // Refuses before the data directory is created. `Ports::open` checks the bound addresses.
        for at in &config.peer_addrs {
            let addrs = tokio::net::lookup_host(at.addr.clone()).await;
            let addrs = Vec::from_iter(addrs.into_iter().flatten());
            own_addrs.extend(addrs.iter().map(SocketAddr::to_string));
            check_peer_port(config, addrs)?;
        }
        let options = peer_guard::options(config, client_tls.as_ref(), peer_tls.as_ref(), own_addrs)?;
        let cluster = Arc::new(KnownCluster::new(config));
        let guard = Arc::new(PeerGuard::new(options, cluster.clone()));
        transport.dialer = transport.dialer.with_greeter(guard.clone());
        Ok(Self {
            transport,
            guard,
            cluster,
            client_tls,
            peer_tls,
        })
    }

    pub fn certificates(&self) -> Certificates {
        Certificates::new(self.client_tls.clone(), self.peer_tls.clone())
    }
}

/// All ports of a node. They report the phase of the start until [`Router::open`] is called.
pub struct Ports {
    pub clients: Port,
    pub members: Port,
    pub metrics: Vec<Port>,
    pub router: Router,
    /// The member for which the ports accept calls, once it is known.
    pub addressee: Arc<OnceLock<Identity>>,
    pub client_accountant: Arc<Accountant>,
}

impl Ports {
    /// Binds and serves all addresses. Errors: one cannot be bound, or the peer port is insecure.
    pub async fn open(
        config: &Config,
        network: &Network,
        phase: &StartPhase,
        peer_port: &PeerPort,
        version: &str,
    ) -> Result<Self, NodeError> {
        let net = &network.transport;
        let client_listeners = listen(net, &config.client_addrs, &config.client_tls).await?;
        let peer_listeners = listen(net, &config.peer_addrs, &config.peer_tls).await?;
        for (listener, _) in &peer_listeners {
            check_peer_port(config, listener.local_addrs())?;
        }
        let router = Router::new(&config.name, phase.clone(), nezha_etcd::ROUTES);
        let addressee = Arc::new(OnceLock::new());
        let files = FileBudget::of_process();
        let mut limits = port_limits(files.open_files, files.connections, config.client_memory_bytes);
        if let Some(streams) = config.etcd.streams_max {
            limits.client.streams_max = streams.min(limits.client.streams_max);
        }

        let client_accountant = new_accountant(config, config.client_memory_bytes);
        let client_router =
            AddresseeCheck::new(router.clone(), &config.name, phase.clone(), addressee.clone());
        let client_server = PortServer {
            limits: limits.client,
            tls: network.client_tls.clone(),
            guard: None,
            ignores_certificate_names: config.ignores_certificate_names,
            simulated_certificate_name: net.simulated_certificate_name(),
            accountant: client_accountant.clone(),
            service: port_service(client_router),
        };
        let clients = open_port(client_listeners, client_server);
        let metrics = open_metrics_ports(config, net, &router).await?;

        let peer_router = PeerRouter::new(peer_port.clone(), router.clone(), client_accountant.clone());
        let peer_router = AddresseeCheck::new(peer_router, &config.name, phase.clone(), addressee.clone());
        let peer_server = PortServer {
            limits: limits.peer,
            tls: network.peer_tls.clone(),
            guard: Some(network.guard.clone()),
            ignores_certificate_names: false,
            simulated_certificate_name: "",
            accountant: new_accountant(config, OTHER_PORT_BYTES),
            service: port_service(peer_router),
        };
        let members = open_port(peer_listeners, peer_server);
        tracing::info!(
            name = config.name,
            clients = list(&config.client_addrs),
            members = list(&config.peer_addrs),
            data = %config.data_dir.display(),
            version,
            "listening"
        );
        Ok(Self {
            clients,
            members,
            metrics,
            router,
            addressee,
            client_accountant,
        })
    }
}

/// Opens the ports of `--listen-metrics-urls`.
async fn open_metrics_ports(
    config: &Config,
    net: &Transport,
    router: &Router,
) -> Result<Vec<Port>, NodeError> {
    let tls = tls::of_metrics(config);
    let mut ports = Vec::new();
    for url in &config.listen_metrics {
        let listeners = listen(net, std::slice::from_ref(url), &tls).await?;
        let server = PortServer {
            limits: METRICS_PORT,
            guard: None,
            ignores_certificate_names: false,
            simulated_certificate_name: "",
            tls: tls::acceptor(&tls, &config.advertise_client)?,
            accountant: new_accountant(config, OTHER_PORT_BYTES),
            service: port_service(router.http()),
        };
        ports.push(open_port(listeners, server));
    }
    Ok(ports)
}

fn new_accountant(config: &Config, budget_bytes: u64) -> Arc<Accountant> {
    Accountant::new(&config.name, budget_bytes, config.admission_timeout)
}

/// The server of a port.
pub struct Port {
    serving: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl Port {
    /// Stops the server, and waits briefly for its connections.
    pub async fn close(self) {
        self.stop.send_replace(true);
        // Connections that do not close in time are closed when the process exits.
        drop(tokio::time::timeout(CONNECTION_CLOSE_TIMEOUT, self.serving).await);
    }
}

/// Binds the addresses of a port.
async fn listen(net: &Transport, addrs: &[PortAddr], tls: &PortTls) -> Result<Listeners, NodeError> {
    let mut listeners = Vec::new();
    for at in addrs {
        listeners.push((bind(net, at, tls).await?, at.tls));
    }
    Ok(listeners)
}

/// Binds an address, and warns if other machines can reach it without authentication.
async fn bind(net: &Transport, at: &PortAddr, tls: &PortTls) -> Result<Listener, NodeError> {
    let addr = &at.addr;
    let option = at.option;
    let refused = |source: io::Error| {
        let next = match source.kind() {
            io::ErrorKind::AddrInUse => "stop the process that uses the port, or choose another port",
            _ => "check that this machine has the address",
        };
        NodeError::Port {
            addr: addr.to_owned(),
            option,
            source,
            next,
        }
    };
    let listener = net.bind(addr).await.map_err(refused)?;
    let risk = match at.tls {
        TlsMode::Off | TlsMode::Optional => "without encryption and authentication",
        TlsMode::Required if tls.authenticates() => return Ok(listener),
        TlsMode::Required => "without authentication",
    };
    for bound in listener.local_addrs().into_iter().filter(is_exposed) {
        tracing::warn!(
            %bound,
            "--{option}: port is reachable from other machines, {risk}; use it only in a trusted network"
        );
    }
    Ok(listener)
}

fn is_exposed(addr: &SocketAddr) -> bool {
    !addr.ip().to_canonical().is_loopback()
}

/// Refuses a peer port with `addrs` that other machines can reach without a certificate.
fn check_peer_port(config: &Config, addrs: impl IntoIterator<Item = SocketAddr>) -> Result<(), NodeError> {
    let is_allowed = config.insecure || config.peer_tls.authenticates();
    match addrs.into_iter().find(is_exposed) {
        Some(addr) if !is_allowed => Err(NodeError::InsecurePeerPort(addr)),
        _ => Ok(()),
    }
}

/// Lists `addrs` for the log.
fn list(addrs: &[PortAddr]) -> String {
    Vec::from_iter(addrs.iter().map(|at| at.addr.as_str())).join(",")
}

/// Runs `server` in the background until the port is closed.
fn open_port(listeners: Listeners, server: PortServer) -> Port {
    let (stop, stopped) = watch::channel(false);
    let serving = server.spawn(listeners, stopped);
    Port { serving, stop }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_open_file_limit_of_20_000_allows_all_connections() {
        let connections = |descriptors| {
            let limits = port_limits(20_000, descriptors, 1 << 40);
            [limits.client.connections_max, limits.peer.connections_max]
        };
        assert_eq!(
            connections(FileBudget::new(20_000).connections),
            connections(u64::MAX)
        );
    }
}
