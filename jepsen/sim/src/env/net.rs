//! The simulated network: turmoil's TCP below tonic.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::FutureExt;
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use nezha::internals::{Accept, Accepted, Io, SimulatedNetwork, Transport};
use nezha_client::Dialer;
use nezha_store::system::auth::ROOT;
use nezha_transport::{ByteStream, Dial};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil::net::TcpListener;

use super::firewall::Connection;

/// Client port of every machine.
pub const CLIENT_PORT: u16 = 7379;
/// Peer port of every machine.
pub const PEER_PORT: u16 = 7380;

/// Connections that were made and not yet accepted.
const BACKLOG: usize = 64;

/// The machine that a name leads to, if it is the wrong one. A process runs only one simulation.
static WRONG_NAMES: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Lets each name lead new connections to the machine of the next name, and all other names to their own
/// machines.
///
/// Machines cannot change their addresses in turmoil. This has the same effect as a swap of addresses that
/// the names have not followed yet.
pub fn misdirect(names: &[String]) {
    let next = names.iter().cycle().skip(1);
    *WRONG_NAMES.lock() = names.iter().cloned().zip(next.cloned()).collect();
}

/// Returns a channel to the client port of a machine, which no wrong name can misdirect.
pub fn channel_to_machine(name: &str) -> Channel {
    let addr = client_addr(&turmoil::lookup(name).to_string());
    let endpoint = Endpoint::from_shared(format!("http://{addr}")).expect("the address is valid");
    endpoint.connect_with_connector_lazy(tower::service_fn(connect))
}

/// Network of a node or of clients.
struct Turmoil;

/// Connects over the simulated network.
pub fn dialer() -> Dialer {
    Dialer::by(Arc::new(Turmoil))
}

/// Connects and listens on the simulated network.
pub fn net() -> Transport {
    Transport::simulated(dialer(), Arc::new(Turmoil))
}

async fn connect(uri: Uri) -> io::Result<TokioIo<Connection>> {
    let missing = |what| io::Error::new(io::ErrorKind::InvalidInput, format!("{uri} has no {what}"));
    let name = uri.host().ok_or_else(|| missing("host"))?;
    let host = WRONG_NAMES
        .lock()
        .get(name)
        .map_or(name, String::as_str)
        .to_owned();
    let port = uri.port_u16().ok_or_else(|| missing("port"))?;
    Ok(TokioIo::new(Connection::open(turmoil::lookup(host), port).await?))
}

impl Dial for Turmoil {
    fn connect(&self, uri: Uri) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>> {
        async move { Ok(Box::new(connect(uri).await?.into_inner()) as Box<dyn ByteStream>) }.boxed()
    }
}

/// Accepted connections of a port.
struct Accepting(mpsc::Receiver<Accepted>);

impl Accept for Accepting {
    fn poll_accept(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Accepted>> {
        let gone = || io::Error::other("the listener is closed");
        self.0.poll_recv(cx).map(|accepted| accepted.ok_or_else(gone))
    }
}

impl SimulatedNetwork for Turmoil {
    fn certificate_name(&self) -> &'static str {
        ROOT
    }

    fn bind(&self, addr: String) -> BoxFuture<'static, io::Result<Box<dyn Accept>>> {
        async move {
            let listener = TcpListener::bind(addr).await?;
            let (accepted, accepting) = mpsc::channel(BACKLOG);
            tokio::spawn(async move {
                while let Ok((stream, from)) = listener.accept().await {
                    let stream: Box<dyn Io> = Box::new(stream);
                    if accepted.send((stream, from)).await.is_err() {
                        return;
                    }
                }
            });
            Ok(Box::new(Accepting(accepting)) as Box<dyn Accept>)
        }
        .boxed()
    }
}

/// `host:port` of a machine for clients.
pub fn client_addr(name: &str) -> String {
    format!("{name}:{CLIENT_PORT}")
}

/// `host:port` of a machine for other members.
pub fn peer_addr(name: &str) -> String {
    format!("{name}:{PEER_PORT}")
}
