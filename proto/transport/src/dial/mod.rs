//! Opens outgoing connections, for both clients and members.

mod addresses;
mod attempts;
mod greeter;
mod peers;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::Scheme;
use tonic::transport::{Channel, Endpoint, Error};

pub use self::greeter::{Callee, Greeter};
pub use self::peers::PeerWaits;
use self::peers::{Peer, Peers};
use crate::{
    ByteStream, CertificateFiles, ConnectorOptions, Http2Stream, Interceptor, PONG_TIMEOUT, ProgressTimeout,
    TlsConnector, TlsError, set_socket_options,
};

/// Interval of HTTP/2 pings, also on idle connections.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time until the server accepts the TCP connection of a client. After a network outage, a new
/// attempt succeeds earlier than the next retransmission by the kernel.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of pings on connections without TCP. Their data is never slow, and no kernel closes lost
/// connections.
const SIMULATED_PONG_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens connections without TCP, such as in a simulation.
pub trait Dial: Send + Sync {
    /// Opens a connection, without a timeout.
    fn connect(&self, uri: Uri) -> BoxFuture<'static, io::Result<Box<dyn ByteStream>>>;
}

/// Opens connections: over TCP by default. Cheap to clone.
///
/// A connection over TCP ends only if the server does not respond, or if there is no progress for a minute.
#[derive(Clone)]
pub struct Dialer {
    kind: Kind,
    allows_plaintext: bool,
    ping_interval: Duration,
    /// Set in the dialer of a member.
    peers: Option<Arc<Peers>>,
    greeter: Option<Arc<dyn Greeter>>,
    has_only_small_messages: bool,
    on_connected: Option<OnConnected>,
    traffic: Traffic,
}

type OnConnected = Arc<dyn Fn(&TcpStream) + Send + Sync>;

#[derive(Clone)]
enum Kind {
    Tcp(Option<TlsConnector>),
    Other(Arc<dyn Dial>),
}

impl Default for Dialer {
    fn default() -> Self {
        Dialer::new(Kind::Tcp(None))
    }
}

impl Dialer {
    fn new(kind: Kind) -> Dialer {
        Dialer {
            kind,
            allows_plaintext: false,
            ping_interval: PING_INTERVAL,
            peers: None,
            greeter: None,
            has_only_small_messages: false,
            on_connected: None,
            traffic: Traffic {
                transferred: Arc::default(),
                on_received: drop,
                on_sent: drop,
            },
        }
    }

    /// Sets the interval of pings. A server that does not respond to a ping is noticed three seconds later.
    /// Default: 10 s.
    pub fn with_ping_interval(self, ping_interval: Duration) -> Dialer {
        Dialer {
            ping_interval,
            ..self
        }
    }

    /// Returns the dialer of a member. Its clones share the addresses of each peer, and the attempts to
    /// connect to it. The connect timeout of an endpoint ends only the wait of the caller, not the attempt.
    #[doc(hidden)]
    pub fn for_peers(mut self, waits: PeerWaits) -> Dialer {
        self.peers = Some(Arc::new(Peers::new(waits)));
        self.with_ping_interval(waits.ping_interval)
    }

    /// Runs `greeter` on each new connection over TCP.
    #[doc(hidden)]
    pub fn with_greeter(mut self, greeter: Arc<dyn Greeter>) -> Dialer {
        self.greeter = Some(greeter);
        self
    }

    /// States that the connections carry only small messages, so that no slow transfer can explain their
    /// silence. See [`PeerWaits::pong_timeout`].
    #[doc(hidden)]
    pub fn for_small_messages(mut self) -> Dialer {
        self.has_only_small_messages = true;
        self
    }

    /// Returns why the lookup of the peer `host:port` fails, if it does.
    #[doc(hidden)]
    pub fn lookup_error(&self, addr: &str) -> Option<String> {
        self.peers.as_ref()?.get(addr).addresses.lookup_error()
    }

    /// Connects without TLS if a TLS handshake fails. An attacker on the network can force this.
    #[doc(hidden)]
    pub fn with_plaintext_fallback(mut self) -> Dialer {
        self.allows_plaintext = true;
        self
    }

    /// Adds the bytes that the connections send and receive to `transferred`.
    #[doc(hidden)]
    pub fn with_counter(mut self, transferred: Arc<AtomicU64>) -> Dialer {
        self.traffic.transferred = transferred;
        self
    }

    /// Calls these functions with the number of bytes of each read and of each write.
    #[doc(hidden)]
    pub fn with_observers(mut self, on_received: fn(u64), on_sent: fn(u64)) -> Dialer {
        self.traffic.on_received = on_received;
        self.traffic.on_sent = on_sent;
        self
    }

    /// Calls this function with each new socket of a client.
    #[doc(hidden)]
    pub fn with_socket_observer(mut self, on_connected: OnConnected) -> Dialer {
        self.on_connected = Some(on_connected);
        self
    }

    /// Returns a dialer that uses `dial`.
    #[doc(hidden)]
    pub fn by(dial: Arc<dyn Dial>) -> Dialer {
        Dialer::new(Kind::Other(dial))
    }

    /// Returns a dialer that uses TLS over TCP.
    pub fn tls(connector: TlsConnector) -> Dialer {
        Dialer::new(Kind::Tcp(Some(connector)))
    }

    /// Returns a dialer with these options, without TLS if none is set. Errors: a file is missing or invalid.
    pub fn with_tls_options(options: ConnectorOptions) -> Result<Dialer, TlsError> {
        if options == ConnectorOptions::default() {
            return Ok(Dialer::default());
        }
        TlsConnector::new(options).map(Dialer::tls)
    }

    /// Returns a dialer with the environment variables of kvctl: KVCTL_CACERT, KVCTL_CERT, KVCTL_KEY and
    /// KVCTL_INSECURE_SKIP_TLS_VERIFY (`true`), without TLS if none is set. Errors: a file is missing or
    /// invalid.
    pub fn from_env() -> Result<Dialer, TlsError> {
        let file = |name| std::env::var_os(name).map(PathBuf::from);
        if file("KVCTL_CERT").is_some() != file("KVCTL_KEY").is_some() {
            return Err(TlsError::Config(
                "KVCTL_CERT and KVCTL_KEY must be set together".to_owned(),
            ));
        }
        Dialer::with_tls_options(ConnectorOptions {
            trusted_ca_file: file("KVCTL_CACERT"),
            client_cert: CertificateFiles::from_options(file("KVCTL_CERT"), file("KVCTL_KEY")),
            insecure_skip_verify: std::env::var("KVCTL_INSECURE_SKIP_TLS_VERIFY")
                .is_ok_and(|value| value == "true"),
            ..ConnectorOptions::default()
        })
    }

    /// Returns a dialer that uses TLS if an endpoint starts with `https://`: with the options of this dialer,
    /// or else with the CAs of the operating system.
    #[doc(hidden)]
    pub fn for_endpoints(&self, endpoints: &[String]) -> Result<Dialer, TlsError> {
        let is_secure = endpoints
            .iter()
            .any(|endpoint| endpoint.trim_start().starts_with("https://"));
        match self.kind {
            Kind::Tcp(None) if is_secure => Ok(Dialer {
                kind: Kind::Tcp(Some(TlsConnector::new(ConnectorOptions::default())?)),
                ..self.clone()
            }),
            _ => Ok(self.clone()),
        }
    }

    /// Returns a channel that connects on first use, and reconnects after a failure. Never blocks.
    #[doc(hidden)]
    pub fn lazy(&self, endpoint: Endpoint) -> Channel {
        let connector = self.connector(&endpoint);
        self.with_http2_options(endpoint)
            .connect_with_connector_lazy(connector)
    }

    /// Returns a connected channel.
    #[doc(hidden)]
    pub async fn connect(&self, endpoint: Endpoint) -> Result<Channel, Error> {
        let connector = self.connector(&endpoint);
        self.with_http2_options(endpoint)
            .connect_with_connector(connector)
            .await
    }

    fn with_http2_options(&self, endpoint: Endpoint) -> Endpoint {
        let pong_timeout = match self.kind {
            Kind::Tcp(_) => PONG_TIMEOUT,
            Kind::Other(_) => SIMULATED_PONG_TIMEOUT,
        };
        let endpoint = endpoint
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_while_idle(true)
            .keep_alive_timeout(pong_timeout)
            // h2 counts late responses to canceled calls as errors, and closes the connection after 1024.
            .http2_max_local_error_reset_streams(None);
        let mut origin = endpoint.uri().clone().into_parts();
        origin.scheme = Some(Scheme::HTTPS);
        match (Uri::from_parts(origin), &self.kind) {
            // The connector gets the address with `http`, because tonic rejects `https` without its own TLS.
            (Ok(origin), Kind::Tcp(Some(_))) => endpoint.origin(origin),
            _ => endpoint,
        }
    }

    fn connector(&self, endpoint: &Endpoint) -> Connector {
        let addr = endpoint.uri().authority().map_or("", |addr| addr.as_str());
        let timeout = endpoint.get_connect_timeout().unwrap_or(ACCEPT_TIMEOUT);
        Connector {
            dialer: self.clone(),
            peer: self.peers.as_ref().map(|peers| peers.get(addr)),
            accept_timeout: timeout.min(ACCEPT_TIMEOUT),
        }
    }
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.kind {
            Kind::Tcp(None) => "Tcp",
            Kind::Tcp(Some(_)) => "Tls",
            Kind::Other(_) => "Other",
        })
    }
}

/// Counts the bytes of connections.
#[derive(Clone)]
struct Traffic {
    transferred: Arc<AtomicU64>,
    on_received: fn(u64),
    on_sent: fn(u64),
}

impl Interceptor for Traffic {
    fn received(&mut self, data: &mut [u8]) {
        self.transferred.received(data);
        (self.on_received)(data.len() as u64);
    }

    fn sent(&mut self, bytes: usize) {
        self.transferred.sent(bytes);
        (self.on_sent)(bytes as u64);
    }

    fn sends_pings(&self) -> bool {
        true
    }
}

/// Opens the connections of one channel.
#[derive(Clone)]
struct Connector {
    dialer: Dialer,
    /// Set if a member connects.
    peer: Option<Arc<Peer>>,
    accept_timeout: Duration,
}

impl Connector {
    /// Returns a connection that ends if it is silent.
    async fn connect(self, uri: Uri) -> io::Result<Box<dyn ByteStream>> {
        let Self { dialer, peer, .. } = self.clone();
        let attempt = move || self.clone().attempt(uri.clone());
        let stream = match &peer {
            Some(peer) => peer.attempts.connect(attempt.clone()).await?,
            None => attempt().await?,
        };
        if let Kind::Other(_) = dialer.kind {
            return Ok(stream);
        }
        let check = move || attempt().map_ok(drop).err_into();
        let mut stream =
            ProgressTimeout::with_server_check(stream, dialer.traffic, dialer.ping_interval, check);
        if let Some(peer) = peer {
            stream.share_silence(peer.silence.clone(), dialer.has_only_small_messages);
        }
        Ok(Box::new(stream))
    }

    /// Connects once. Over TCP, also runs the TLS handshake, and waits for the first response of the server.
    async fn attempt(self, uri: Uri) -> io::Result<Box<dyn ByteStream>> {
        let tls = match &self.dialer.kind {
            Kind::Tcp(tls) => tls.as_ref(),
            Kind::Other(dial) => return dial.connect(uri).await,
        };
        let mut opened = self.open(self.connect_tcp(&uri).await?, &uri, tls).await;
        if opened.is_err() && tls.is_some() && self.dialer.allows_plaintext {
            opened = self.open(self.connect_tcp(&uri).await?, &uri, None).await;
        }
        Ok(Box::new(opened?))
    }

    async fn connect_tcp(&self, uri: &Uri) -> io::Result<TcpStream> {
        if let Some(peer) = &self.peer {
            return peer.connect_tcp().await;
        }
        let mut http = HttpConnector::new();
        http.set_connect_timeout(Some(self.accept_timeout));
        let stream = http.call(uri.clone()).await.map_err(io::Error::other)?;
        set_socket_options(stream.inner())?;
        if let Some(on_connected) = &self.dialer.on_connected {
            on_connected(stream.inner());
        }
        Ok(stream.into_inner())
    }

    /// Starts HTTP/2 on `stream`, or on a second connection if the server does not know the greeting.
    async fn open(
        &self,
        stream: TcpStream,
        uri: &Uri,
        tls: Option<&TlsConnector>,
    ) -> io::Result<Http2Stream> {
        match self
            .handshake(stream, uri, tls, self.dialer.greeter.as_deref())
            .await
        {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                self.handshake(self.connect_tcp(uri).await?, uri, tls, None).await
            }
            opened => opened,
        }
    }

    async fn handshake(
        &self,
        mut stream: TcpStream,
        uri: &Uri,
        tls: Option<&TlsConnector>,
        greeter: Option<&dyn Greeter>,
    ) -> io::Result<Http2Stream> {
        let addr = stream.peer_addr()?;
        let name = uri.authority().map_or("", |name| name.as_str());
        let greeting = greeter.map(|greeter| (greeter, Callee { name, addr }));
        let stream = match tls {
            Some(tls) => {
                tls.connect_and_greet(stream, uri.host().unwrap_or_default(), greeting)
                    .await?
            }
            None => {
                if let Some((greeter, callee)) = greeting {
                    greeter.greet(&mut stream, callee).await?;
                }
                Http2Stream::open(stream).await?
            }
        };
        if let Some(peer) = &self.peer {
            peer.addresses.record_working(addr);
        }
        Ok(stream)
    }
}

impl Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn ByteStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        Box::pin(self.clone().connect(uri).map_ok(TokioIo::new))
    }
}
