use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nezha_api::errors::cause_of;
use nezha_api::etcd::AuthStatusRequest;
use nezha_api::v1::AuthServiceMethods;
use nezha_transport::{Dialer, MemberChannel};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::connection::Connection;
use super::rpc::UnaryRequest;
use super::{ClientError, ClientOptions, Credentials};

/// Flow-control window of one stream in bytes, enough for a few scan chunks or thirty 64 KiB values.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// Flow-control window of one connection, in bytes: the largest possible one. Scans and watches that nobody
/// reads keep their part of it, and would otherwise stop all other calls.
const CONNECTION_WINDOW_BYTES: u32 = i32::MAX as u32;

/// Largest HTTP/2 frame that the client accepts, in bytes. The default of 16 KiB would split a 64 KiB value
/// into five frames, each of which costs CPU on both sides.
const FRAME_BYTES_MAX: u32 = 256 << 10;

/// A failed endpoint is tried last for this long. The time doubles with each consecutive failure.
const PENALTY_BASE: Duration = Duration::from_secs(1);

/// Maximum number of doublings of [`PENALTY_BASE`].
const PENALTY_DOUBLINGS_MAX: u32 = 4;

/// An unverified address may be unreachable from here, so the first call to it waits only for the connect
/// timeout divided by this.
const UNVERIFIED_WAIT_DIVISOR: u32 = 20;

/// A server address with at most one connection, which is opened on first use.
pub(crate) struct Endpoint {
    /// `host:port`.
    address: String,
    transport: tonic::transport::Endpoint,
    dialer: Dialer,
    /// Bytes that the connections have sent and received.
    transferred: Arc<AtomicU64>,
    /// The cluster of the client; 0 until it is known.
    cluster_id: Arc<AtomicU64>,
    /// The member that has this address according to the cluster; 0 if unknown.
    node_id: AtomicU64,
    /// The member that has served the last call; 0 if unknown, and after a failure.
    responder: AtomicU64,
    /// The address is from the caller, or has served a call. Other addresses are only advertised, and may be
    /// valid only in the network of the members.
    is_verified: AtomicBool,
    is_identifying: AtomicBool,
    connect_timeout: Duration,
    pipelined: bool,
    credentials: Option<Credentials>,
    /// Connecting is separate from sending, so that a caller knows whether its request was sent.
    state: Arc<Mutex<ConnectionState>>,
    penalty: parking_lot::Mutex<Penalty>,
}

#[derive(Default)]
struct Penalty {
    consecutive_failures: u32,
    until: Option<Instant>,
}

impl Penalty {
    fn extend(&mut self) {
        let doublings = self.consecutive_failures.min(PENALTY_DOUBLINGS_MAX);
        self.consecutive_failures += 1;
        self.until = Some(Instant::now() + PENALTY_BASE * (1 << doublings));
    }

    fn is_active(&self) -> bool {
        self.until.is_some_and(|until| until > Instant::now())
    }
}

#[derive(Default)]
struct ConnectionState {
    /// Number of the connection: a late error of an old connection must not close the new one.
    generation: u64,
    connection: Option<Arc<Connection>>,
    last_failure: Option<DialFailure>,
    /// Delays the next replacement of a connection to another member. An address that several members
    /// advertise, such as that of a balancer, never becomes right.
    misdirected: Penalty,
}

/// The current connection of an endpoint.
pub(crate) struct OpenConnection {
    pub(crate) connection: Arc<Connection>,
    /// Identifies `connection` among those of the endpoint; see [`Endpoint::disconnect`].
    pub(crate) generation: u64,
}

/// A failed attempt to connect.
#[derive(Clone)]
struct DialFailure {
    at: Instant,
    cause: String,
}

impl Endpoint {
    /// Parses `address` (`host:port`, with or without a scheme); does not connect.
    pub(crate) fn new(
        address: &str,
        options: &ClientOptions,
        cluster_id: Arc<AtomicU64>,
    ) -> Result<Endpoint, ClientError> {
        let invalid = |reason: &str| ClientError::InvalidEndpoint {
            endpoint: address.to_owned(),
            reason: reason.to_owned(),
        };
        let plain = strip_scheme(address);
        let Some((host, port)) = plain.rsplit_once(':') else {
            return Err(invalid("no port"));
        };
        if host.is_empty() || host.contains('/') {
            return Err(invalid("no host"));
        }
        if !port.parse::<u16>().is_ok_and(|port| port > 0) {
            return Err(invalid("the port is not a number from 1 to 65535"));
        }
        let transport = tonic::transport::Endpoint::from_shared(format!("http://{plain}"))
            .map_err(|error| invalid(&cause_of(&error)))?
            .connect_timeout(options.connect_timeout)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_frame_size(FRAME_BYTES_MAX);
        let transferred = Arc::<AtomicU64>::default();
        Ok(Endpoint {
            address: plain.to_owned(),
            transport,
            dialer: options.dialer.clone().with_counter(transferred.clone()),
            transferred,
            cluster_id,
            node_id: AtomicU64::new(0),
            responder: AtomicU64::new(0),
            is_verified: AtomicBool::new(false),
            is_identifying: AtomicBool::new(false),
            connect_timeout: options.connect_timeout,
            pipelined: options.pipelined,
            credentials: options.credentials.clone(),
            state: Arc::default(),
            penalty: parking_lot::Mutex::default(),
        })
    }

    /// Returns `host:port`.
    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Records that the cluster lists this address for member `node_id`.
    pub(crate) fn expect_member(&self, node_id: u64) {
        self.node_id.store(node_id, Ordering::Relaxed);
    }

    /// Returns the open connection. Drops a connection that leads to another member or cluster.
    fn open_connection(&self, state: &mut ConnectionState) -> Option<OpenConnection> {
        let channel = &state.connection.as_ref()?.channel;
        if channel.is_misdirected(self.node_id.load(Ordering::Relaxed)) && !state.misdirected.is_active() {
            state.misdirected.extend();
            state.connection = None;
            // The id may be outdated, because a new member can take over an address. The next leader hint or
            // member list sets it again.
            self.expect_member(0);
        }
        Some(OpenConnection {
            connection: state.connection.clone()?,
            generation: state.generation,
        })
    }

    /// Returns the open connection, or opens one.
    ///
    /// Concurrent callers share one attempt and its error.
    pub(crate) async fn connect(self: &Arc<Self>, timeout: Duration) -> Result<OpenConnection, String> {
        if let Ok(mut state) = self.state.try_lock()
            && let Some(open) = self.open_connection(&mut state)
        {
            return Ok(open);
        }
        if !self.is_verified() {
            return self.connect_in_background(timeout).await;
        }
        let requested_at = Instant::now();
        let waiting = async {
            let mut state = self.state.lock().await;
            if let Some(open) = self.open_connection(&mut state) {
                return Ok(open);
            }
            if let Some(DialFailure { at, cause }) = &state.last_failure
                && *at >= requested_at
            {
                return Err(cause.clone());
            }
            self.dial(&mut state).await
        };
        match tokio::time::timeout(timeout, waiting).await {
            Ok(result) => result,
            // The transport has the same timeout, and either of them may expire first.
            Err(elapsed) => Err(cause_of(&elapsed)),
        }
    }

    /// Starts to connect unless an attempt is running. Waits briefly, and only if no attempt has failed.
    async fn connect_in_background(self: &Arc<Self>, timeout: Duration) -> Result<OpenConnection, String> {
        let pending = || Err("no connection to this advertised address yet".to_owned());
        let Ok(mut state) = self.state.clone().try_lock_owned() else {
            return pending();
        };
        if let Some(open) = self.open_connection(&mut state) {
            return Ok(open);
        }
        let this = self.clone();
        let last_failure = state.last_failure.clone();
        let dialing = tokio::spawn(async move {
            let open = this.dial(&mut state).await?;
            this.penalty.lock().until = None;
            Ok(open)
        });
        if let Some(DialFailure { cause, .. }) = last_failure {
            return Err(cause);
        }
        let wait = timeout.min(self.connect_timeout / UNVERIFIED_WAIT_DIVISOR);
        match tokio::time::timeout(wait, dialing).await {
            Ok(Ok(result)) => result,
            _ => pending(),
        }
    }

    /// Opens a connection within the connect timeout, and records the result in `state`.
    async fn dial(&self, state: &mut ConnectionState) -> Result<OpenConnection, String> {
        let dialed = self.dialer.connect(self.transport.clone()).await;
        let channel = dialed.map_err(|error| cause_of(&error)).inspect_err(|cause| {
            state.last_failure = Some(DialFailure {
                at: Instant::now(),
                cause: cause.clone(),
            });
        })?;
        let channel = MemberChannel::with_shared_cluster(channel, self.cluster_id.clone());
        let transferred = self.transferred.clone();
        let user = self.credentials.clone();
        let connection = Arc::new(Connection::new(channel, transferred, self.pipelined, user));
        state.generation += 1;
        state.connection = Some(connection.clone());
        state.last_failure = None;
        Ok(OpenConnection {
            connection,
            generation: state.generation,
        })
    }

    /// Finds out in the background which member responds at this address, unless that is known.
    pub(crate) fn identify(self: &Arc<Self>) {
        if self.responder() != 0 || self.is_identifying.swap(true, Ordering::Relaxed) {
            return;
        }
        let this = self.clone();
        let timeout = self.connect_timeout;
        tokio::spawn(async move {
            if let Ok(OpenConnection { connection, .. }) = this.connect(timeout).await {
                // This call needs no login.
                let request = UnaryRequest::new(AuthServiceMethods::AUTH_STATUS, AuthStatusRequest {});
                let mut channel = connection.channel.clone();
                channel.token = None;
                if request.send(&channel, Some(timeout), None).await.is_ok() {
                    this.responder.store(channel.responder(), Ordering::Relaxed);
                }
            }
            this.is_identifying.store(false, Ordering::Relaxed);
        });
    }

    /// Returns the member that responds at this address; 0 if it is unknown.
    pub(crate) fn responder(&self) -> u64 {
        self.responder.load(Ordering::Relaxed)
    }

    pub(crate) fn is_verified(&self) -> bool {
        self.is_verified.load(Ordering::Relaxed)
    }

    /// Makes calls wait for a connection to this address.
    pub(crate) fn set_verified(&self) {
        self.is_verified.store(true, Ordering::Relaxed);
    }

    /// Drops the connection if it still has this generation; the next call opens a new one.
    pub(crate) async fn disconnect(&self, generation: u64) {
        let mut state = self.state.lock().await;
        if state.generation == generation {
            state.connection = None;
        }
    }

    /// Lowers the priority of this endpoint for a while.
    pub(crate) fn penalize(&self) {
        self.penalty.lock().extend();
        self.responder.store(0, Ordering::Relaxed);
    }

    /// Records that a call on `connection` has succeeded.
    pub(crate) fn record_success(&self, connection: &Connection) {
        *self.penalty.lock() = Penalty::default();
        self.responder
            .store(connection.channel.responder(), Ordering::Relaxed);
        self.set_verified();
    }

    pub(crate) fn is_penalized(&self) -> bool {
        self.penalty.lock().is_active()
    }
}

/// Strips the scheme and any trailing slash from an address, leaving `host:port`.
pub fn strip_scheme(address: &str) -> &str {
    let address = address.trim();
    let scheme = ["http://", "https://"]
        .into_iter()
        .find(|scheme| address.starts_with(scheme));
    address[scheme.map_or(0, str::len)..].trim_end_matches('/')
}
