use std::time::Duration;

use nezha_transport::Dialer;
use tokio::time::Instant;

use super::error::EndpointFailure;
use super::login::Credentials;

/// Options of a [`Client`](super::Client).
///
/// # Examples
///
/// ```no_run
/// use std::time::Duration;
/// use nezha_client::{Client, ClientOptions, Credentials};
///
/// # async fn example() -> Result<(), nezha_client::ClientError> {
/// let mut options = ClientOptions::default();
/// options.timeout = Duration::from_secs(30);
/// options.credentials = Some(Credentials::new("alice", "secret"));
/// let client = Client::connect(["https://kv1:7379", "https://kv2:7379"], options)?;
/// client.put("greeting", "hello").await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Timeout of a call with all its attempts. For a scan: of each chunk. For a watch: of starting and of
    /// resuming. Default 10 s.
    ///
    /// Calls may take longer: a large request has [more time](nezha_api::transfer_time) after it has
    /// connected, and no call ends while its connection transfers data. [`ClientOptions::deadline`] is a
    /// strict limit.
    pub timeout: Duration,
    /// Time at which all calls end. Default: none.
    pub deadline: Option<Instant>,
    /// Timeout of the first attempt of a read; doubles with each further attempt. Default 2500 ms.
    ///
    /// A write waits for `timeout`. If its member does not respond to a probe within half of
    /// `attempt_timeout`, the client asks other members for the outcome.
    pub attempt_timeout: Duration,
    /// Timeout of connecting. Default 2 s.
    ///
    /// One call waits a twentieth of this for a new advertised address. The client then connects in the
    /// background, and uses the other endpoints.
    pub connect_timeout: Duration,
    /// Maximum delay before the second round of attempts; doubles up to `backoff_max`. The delay is random.
    /// Default 20 ms.
    pub backoff_base: Duration,
    /// Maximum delay between rounds of attempts. Default 1 s.
    pub backoff_max: Duration,
    /// Interval at which calls refresh the member list in the background, to discover endpoints. `None`:
    /// never. Default 60 s.
    pub sync_interval: Option<Duration>,
    /// Send puts, deletes and gets of all callers through one stream per connection, which has many times the
    /// throughput of unary calls. Values above 1 MiB, and servers without pipelines, use unary calls. Default
    /// true.
    pub pipelined: bool,
    /// Opens the connections. Default: TCP without TLS; see [`Dialer::tls`].
    pub dialer: Dialer,
    /// The user of all calls. The client logs in before the first call on each connection. If the server
    /// rejects the token, the client logs in again and repeats the call. Calls also work while authentication
    /// is off. Default: none, so the user is the common name of the client certificate.
    pub credentials: Option<Credentials>,
    /// Called after each round of attempts in which no endpoint has accepted a connection, until the first
    /// call has succeeded. The call continues. Default: does nothing.
    pub on_unreachable: fn(&[EndpointFailure]),
}

impl ClientOptions {
    /// Returns when a call that starts now ends.
    pub(crate) fn end_of(&self, timeout: Duration) -> Instant {
        let end = Instant::now() + timeout;
        self.deadline.map_or(end, |deadline| deadline.min(end))
    }
}

impl Default for ClientOptions {
    fn default() -> Self {
        ClientOptions {
            timeout: Duration::from_secs(10),
            deadline: None,
            attempt_timeout: Duration::from_millis(2500),
            connect_timeout: Duration::from_secs(2),
            backoff_base: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            sync_interval: Some(Duration::from_secs(60)),
            pipelined: true,
            dialer: Dialer::default(),
            credentials: None,
            on_unreachable: |_| {},
        }
    }
}
