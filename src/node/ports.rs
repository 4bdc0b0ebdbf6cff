//! Opens and closes the ports of a node.

use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::exit::NodeError;
use crate::config::PortTls;
use crate::platform::{Listener, Transport};
use crate::server::{PortServer, PortService};

/// Maximum time for connections to close when the node stops.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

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

/// Binds `addr` of `option`, and warns if other machines can reach it without authentication.
pub async fn listen(
    net: &Transport,
    addr: &str,
    option: &'static str,
    tls: &PortTls,
) -> Result<Listener, NodeError> {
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
    let risk = match tls {
        PortTls::Disabled => "without encryption and authentication",
        PortTls::Files(options) if options.trusted_ca_file.is_some() => return Ok(listener),
        PortTls::SelfSigned | PortTls::Files(_) => "without authentication",
    };
    for bound in listener
        .local_addrs()
        .iter()
        .filter(|bound| !bound.ip().is_loopback())
    {
        tracing::warn!(
            %bound,
            "{option}: port is reachable from other machines, {risk}; use it only in a trusted network"
        );
    }
    Ok(listener)
}

/// Runs `server` in the background until the port is closed.
pub fn open_port<S: PortService>(listener: Listener, server: PortServer<S>) -> Port {
    let (stop, stopped) = watch::channel(false);
    let serving = tokio::spawn(server.serve(listener, stopped));
    Port { serving, stop }
}
