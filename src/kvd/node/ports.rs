//! Opens and closes the ports of a node.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::exit::NodeError;
use nezha_server::PortServer;
use nezha_server::config::{Config, PortAddr, PortTls, TlsMode};
use nezha_server::platform::{Listener, Transport};

/// Maximum time for connections to close when the node stops.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

type Listeners = Vec<(Listener, TlsMode)>;

/// The server of a port.
pub struct Port {
    serving: JoinHandle<()>,
    stop: watch::Sender<bool>,
}

impl Port {
    /// Stops the server, and waits briefly for its connections.
    pub async fn close(self) {
        self.stop.send_replace(true);
        // Connections that do not close in time are closed when the process ends.
        drop(tokio::time::timeout(CONNECTION_CLOSE_TIMEOUT, self.serving).await);
    }
}

/// Binds the addresses of a port.
pub async fn listen(net: &Transport, addrs: &[PortAddr], tls: &PortTls) -> Result<Listeners, NodeError> {
    let mut listeners = Vec::new();
    for at in addrs {
        listeners.push((bind(net, at, tls).await?, at.tls));
    }
    Ok(listeners)
}

/// Binds an address, and warns if other machines can reach it without authentication.
async fn bind(net: &Transport, at: &PortAddr, tls: &PortTls) -> Result<Listener, NodeError> {
    let (addr, option) = (&at.addr, at.option);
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
pub fn check_peer_port(
    config: &Config,
    addrs: impl IntoIterator<Item = SocketAddr>,
) -> Result<(), NodeError> {
    let is_allowed = config.insecure || config.peer_tls.authenticates();
    match addrs.into_iter().find(is_exposed) {
        Some(addr) if !is_allowed => Err(NodeError::InsecurePeerPort(addr)),
        _ => Ok(()),
    }
}

/// Lists `addrs` for the log.
pub fn list(addrs: &[PortAddr]) -> String {
    Vec::from_iter(addrs.iter().map(|at| at.addr.as_str())).join(",")
}

/// Runs `server` in the background until the port is closed.
pub fn open_port(listeners: Listeners, server: PortServer) -> Port {
    let (stop, stopped) = watch::channel(false);
    let serving = server.spawn(listeners, stopped);
    Port { serving, stop }
}
