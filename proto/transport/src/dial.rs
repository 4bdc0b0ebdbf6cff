//! Opens the connections of clients and members.

use std::error::Error as StdError;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::Scheme;
use tonic::transport::{Channel, Endpoint, Error};

use crate::{
    ConnectorOptions, Http2Stream, Interceptor, PONG_TIMEOUT, ProgressTimeout, TlsConnector, TlsError,
    set_socket_options,
};

/// Interval of HTTP/2 pings, also on idle connections.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time until the server accepts a TCP connection. After a network outage, a new attempt succeeds
/// earlier than the next retransmission by the kernel.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of pings on connections without TCP. Their data is never slow, and no kernel closes lost
/// connections.
const SIMULATED_PONG_TIMEOUT: Duration = Duration::from_secs(3);

/// Opens connections without TCP, such as in a simulation.
pub trait Dial: Send + Sync {
    /// Returns a channel that connects on first use, and reconnects after a failure.
    fn lazy(&self, endpoint: Endpoint) -> Channel;
    /// Returns a connected channel.
    fn connect(&self, endpoint: Endpoint) -> BoxFuture<'static, Result<Channel, Error>>;
}

/// Opens connections: over TCP by default. Cheap to clone.
///
/// A connection over TCP ends only if the server does not respond, or if there is no progress for a minute.
#[derive(Clone)]
pub struct Dialer {
    kind: Kind,
    allows_plaintext: bool,
    ping_interval: Duration,
    pong_timeout: Duration,
    traffic: Traffic,
}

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
        let pong_timeout = match kind {
            Kind::Tcp(_) => PONG_TIMEOUT,
            Kind::Other(_) => SIMULATED_PONG_TIMEOUT,
        };
        Dialer {
            kind,
            allows_plaintext: false,
            ping_interval: PING_INTERVAL,
            pong_timeout,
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

    /// Closes a connection if a ping gets no response within `pong_timeout`. Only for connections with small
    /// messages: the response to a ping waits behind other data.
    pub fn with_pong_timeout(self, pong_timeout: Duration) -> Dialer {
        Dialer {
            pong_timeout: pong_timeout.min(self.pong_timeout),
            ..self
        }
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
        (self.traffic.on_received, self.traffic.on_sent) = (on_received, on_sent);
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
            client_cert: file("KVCTL_CERT").zip(file("KVCTL_KEY")),
            insecure_skip_verify: std::env::var("KVCTL_INSECURE_SKIP_TLS_VERIFY")
                .is_ok_and(|value| value == "true"),
            ..ConnectorOptions::default()
        })
    }

    /// Returns a dialer that uses TLS if an endpoint starts with `https://`: with the options of this dialer,
    /// or else with the CAs of the operating system.
    #[doc(hidden)]
    pub fn for_endpoints(&self, endpoints: &[String]) -> Result<Dialer, TlsError> {
        let is_secure = endpoints.iter().any(|endpoint| endpoint.starts_with("https://"));
        match self.kind {
            Kind::Tcp(None) if is_secure => TlsConnector::new(ConnectorOptions::default()).map(Dialer::tls),
            _ => Ok(self.clone()),
        }
    }

    /// Returns a channel that connects on first use, and reconnects after a failure. Never blocks.
    #[doc(hidden)]
    pub fn lazy(&self, endpoint: Endpoint) -> Channel {
        let endpoint = self.with_http2_options(endpoint);
        match &self.kind {
            Kind::Tcp(tls) => {
                let (endpoint, connector) = self.tcp(endpoint, tls);
                endpoint.connect_with_connector_lazy(connector)
            }
            Kind::Other(dial) => dial.lazy(endpoint),
        }
    }

    /// Returns a connected channel.
    #[doc(hidden)]
    pub async fn connect(&self, endpoint: Endpoint) -> Result<Channel, Error> {
        let endpoint = self.with_http2_options(endpoint);
        match &self.kind {
            Kind::Tcp(tls) => {
                let (endpoint, connector) = self.tcp(endpoint, tls);
                endpoint.connect_with_connector(connector).await
            }
            Kind::Other(dial) => dial.connect(endpoint).await,
        }
    }

    fn with_http2_options(&self, endpoint: Endpoint) -> Endpoint {
        endpoint
            .http2_keep_alive_interval(self.ping_interval)
            .keep_alive_while_idle(true)
            .keep_alive_timeout(self.pong_timeout)
            // h2 counts late responses to canceled calls as errors, and closes the connection after 1024.
            .http2_max_local_error_reset_streams(None)
    }

    fn tcp(&self, endpoint: Endpoint, tls: &Option<TlsConnector>) -> (Endpoint, TcpConnector) {
        let mut http = HttpConnector::new();
        let timeout = endpoint.get_connect_timeout().unwrap_or(ACCEPT_TIMEOUT);
        http.set_connect_timeout(Some(timeout.min(ACCEPT_TIMEOUT)));
        let connector = TcpConnector {
            http,
            tls: tls.clone(),
            allows_plaintext: self.allows_plaintext,
            ping_interval: self.ping_interval,
            traffic: self.traffic.clone(),
        };
        let mut origin = endpoint.uri().clone().into_parts();
        origin.scheme = Some(Scheme::HTTPS);
        match Uri::from_parts(origin) {
            // The connector gets the address with `http`, because tonic rejects `https` without its own TLS.
            Ok(origin) if tls.is_some() => (endpoint.origin(origin), connector),
            _ => (endpoint, connector),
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

/// Connects over TCP, runs the TLS handshake, and waits for the first response of the server.
#[derive(Clone)]
struct TcpConnector {
    http: HttpConnector,
    tls: Option<TlsConnector>,
    allows_plaintext: bool,
    ping_interval: Duration,
    traffic: Traffic,
}

impl TcpConnector {
    async fn connect(mut self, uri: Uri) -> Result<Http2Stream, Box<dyn StdError + Send + Sync>> {
        let host = uri.host().unwrap_or_default().to_owned();
        loop {
            let stream = self.http.call(uri.clone()).await?.into_inner();
            set_socket_options(&stream)?;
            let Some(tls) = self.tls.take() else {
                return Ok(Http2Stream::open(stream).await?);
            };
            let connected = tls.connect(stream, &host).await;
            if connected.is_ok() || !self.allows_plaintext {
                return Ok(connected?);
            }
        }
    }
}

impl Service<Uri> for TcpConnector {
    type Response = TokioIo<ProgressTimeout<Http2Stream, Traffic>>;
    type Error = Box<dyn StdError + Send + Sync>;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.http.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move {
            let stream = connector.clone().connect(uri.clone()).await?;
            let (ping_interval, traffic) = (connector.ping_interval, connector.traffic.clone());
            let connect_again = move || connector.clone().connect(uri.clone()).map_ok(drop);
            let stream = ProgressTimeout::with_server_check(stream, traffic, ping_interval, connect_again);
            Ok(TokioIo::new(stream))
        })
    }
}
