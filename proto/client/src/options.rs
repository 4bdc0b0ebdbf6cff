use std::time::Duration;

use nezha_transport::Dialer;
use tokio::time::Instant;

use super::error::EndpointFailure;
use super::login::Credentials;

/// Timeouts, TLS and credentials for a [`Client`](super::Client).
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
    /// Time limit for a call, including all its retries. For a scan it applies to each chunk, and for a watch
    /// to starting and resuming. Default 10 s.
    ///
    /// A call that is making progress may take longer: a large request gets [more
    /// time](nezha_api::transfer_time) once it has connected, and the timeout is extended while the
    /// connection is transferring data. For a hard limit, use [`ClientOptions::deadline`].
    pub timeout: Duration,
    /// A point in time at which all calls fail, whatever their progress. Default: none.
    pub deadline: Option<Instant>,
    /// Timeout for the first attempt of a read, doubled for each further attempt. Default 2500 ms.
    ///
    /// A write waits for the full `timeout`, but probes its member meanwhile. If a probe goes unanswered for
    /// half of `attempt_timeout`, the client asks other members for the write's outcome.
    pub attempt_timeout: Duration,
    /// Timeout for opening a connection. Default 2 s.
    ///
    /// A newly advertised address may be unreachable from here, so the first call waits only a twentieth of
    /// this for it. The client then keeps connecting in the background, and uses the other endpoints
    /// meanwhile.
    pub connect_timeout: Duration,
    /// Upper bound of the random delay after the first round of failed attempts. It doubles with each round,
    /// up to `backoff_max`. Default 20 ms.
    pub backoff_base: Duration,
    /// Maximum delay between rounds of attempts. Default 1 s.
    pub backoff_max: Duration,
    /// How often calls refresh the member list in the background, to discover new endpoints; `None` turns
    /// discovery off. Default 60 s.
    ///
    /// The first call asks its member for the others before it sends its request, so that one endpoint is
    /// enough even if it has no leader, or fails right afterwards.
    pub sync_interval: Option<Duration>,
    /// Whether all puts, deletes and gets share one stream per connection, which gives many times the
    /// throughput of unary calls. Default true.
    ///
    /// Values above 1 MiB, and servers without pipeline support, always use unary calls.
    pub pipelined: bool,
    /// How connections are opened. Default: plain TCP; see [`Dialer::tls`].
    pub dialer: Dialer,
    /// The user for all calls. Default: none, so the user is the client certificate's common name.
    ///
    /// The client logs in before the first call on each connection. If the server rejects its token, it logs
    /// in again and repeats the call. Setting credentials is harmless while authentication is off.
    pub credentials: Option<Credentials>,
    /// Called after each round of attempts in which no endpoint accepted a connection, for example to tell
    /// the user why a program is waiting. The call keeps retrying, and the hook is no longer called after the
    /// first successful call. Default: does nothing.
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
