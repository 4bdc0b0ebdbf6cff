//! Listens on a port: TLS, HTTP/1.1 and HTTP/2, with limits that also protect against malformed traffic.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use nezha_transport::{Interceptor, PONG_TIMEOUT, ProgressTimeout, TlsAcceptor};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tower::ServiceExt;

use super::authority_filter::AuthorityFilter;
use super::connection_limit::{Incoming, Pending, PendingConnection};
use crate::metrics::{CLIENT_RECEIVED_BYTES, CLIENT_SENT_BYTES, CONNECTIONS, TLS_HANDSHAKE_FAILURES};
use crate::platform::{Io, Listener};
use crate::server::gate::leader_connection::PEER_STREAMS_MAX;
use crate::server::gate::watch_connection::WatchConnection;

/// Length of the HTTP/2 connection preface. Each HTTP/1.1 request with a Host header is longer.
const PREFACE_BYTES: usize = 24;
/// First bytes of the preface.
const PREFACE_START: &[u8] = b"PRI ";
/// Interval of HTTP/2 pings. Clients that do not respond are lost, see [`ProgressTimeout`].
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of streams that a client resets before they are accepted; more end the connection (rapid
/// reset attack).
const RESET_STREAMS_MAX: usize = 128;
/// Maximum size of the headers of a request.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// Maximum time to receive the headers of an HTTP/1.1 request, and lifetime of an idle HTTP/1.1 connection.
const HTTP1_HEADER_WAIT: Duration = Duration::from_secs(75);
/// File descriptors that are reserved for log segments, index and calls to other members.
const FILES_RESERVED: u64 = 1024;

/// Limits of one port. The unread bytes of a call are at most `stream_window_bytes`. The client port also
/// limits the calls of all connections together, see [`crate::server::Router`].
#[derive(Debug, Clone, Copy)]
pub struct PortLimits {
    /// Name of the port in metrics.
    pub port: &'static str,
    /// Maximum number of connections. A further one replaces the oldest connection without a request, or is
    /// closed.
    pub connections_max: usize,
    /// Maximum number of concurrent calls per connection.
    pub streams_max: u32,
    /// Flow-control window of a call: maximum unread bytes.
    pub stream_window_bytes: u32,
    /// Flow-control window of a connection: maximum unread bytes.
    pub connection_window_bytes: u32,
    /// Maximum size of an HTTP/2 frame.
    pub frame_bytes_max: u32,
}

/// Limits of the client port. The message of a call that waits for admission remains unread. This must not
/// block other calls of the connection, so the window of the connection is the sum of the windows of its
/// calls. The window of a call also limits the requests in flight on a pipeline: if it holds few values,
/// client and server wait for each other at each value. Some clients open a stream for each watch or lock, so
/// one connection may have as many as the node has calls.
pub const CLIENT_PORT: PortLimits = PortLimits {
    port: "client",
    connections_max: 16_384,
    streams_max: 4096,
    stream_window_bytes: 256 << 10,
    connection_window_bytes: 4096 * (256 << 10),
    frame_bytes_max: 64 << 10,
};

/// Limits of the peer port: few connections, each with the values of many clients. Forwarded calls also wait
/// for admission. Their unread bytes are limited by the admission of the member that forwards them.
pub const PEER_PORT: PortLimits = PortLimits {
    port: "peer",
    connections_max: 256,
    streams_max: PEER_STREAMS_MAX,
    stream_window_bytes: 4 << 20,
    connection_window_bytes: PEER_STREAMS_MAX * (4 << 20),
    frame_bytes_max: 256 << 10,
};

/// Limits of ports for metrics and health checks.
pub const METRICS_PORT: PortLimits = PortLimits {
    port: "metrics",
    connections_max: 64,
    streams_max: 16,
    stream_window_bytes: 64 << 10,
    connection_window_bytes: 64 << 10,
    frame_bytes_max: 16 << 10,
};

/// Raises the limit of open files to its hard limit, and returns the new limit.
///
/// If this fails, logs a warning and returns the current limit.
pub fn raise_open_files_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    let current = match setrlimit(Resource::Nofile, raised) {
        Ok(()) => limit.maximum,
        Err(error) => {
            tracing::warn!(%error, "raising the limit of open files failed");
            limit.current
        }
    };
    current.unwrap_or(u64::MAX)
}

/// Returns the limits of the client port and of the peer port for a process with `open_files` descriptors.
///
/// Reserves 1024 descriptors for files, or half if there are fewer than 2048: clients retry rejected
/// connections, but a node that cannot open the next log segment stops.
pub fn port_limits(open_files: u64) -> (PortLimits, PortLimits) {
    let (clients, members) = connections(open_files);
    if clients < CLIENT_PORT.connections_max || members < PEER_PORT.connections_max {
        tracing::warn!(
            open_files,
            clients,
            members,
            "limit of open files is low, accepting fewer connections; raise it with ulimit -n"
        );
    }
    let limited = |port: PortLimits, connections_max: usize| PortLimits {
        connections_max,
        ..port
    };
    (limited(CLIENT_PORT, clients), limited(PEER_PORT, members))
}

/// Returns the maximum numbers of client and member connections.
fn connections(open_files: u64) -> (usize, usize) {
    let available = open_files - FILES_RESERVED.min(open_files / 2);
    let available = usize::try_from(available).unwrap_or(usize::MAX);
    // Members need only few connections, but without them there is no majority.
    let members = PEER_PORT.connections_max.min(available / 4);
    (CLIENT_PORT.connections_max.min(available - members), members)
}

/// Serves `service` on `listener`, with TLS if `tls` is set, until `stop` resolves. Then rejects new
/// connections and returns when all calls have completed. An error of a connection closes only this
/// connection.
pub async fn serve<S>(
    listener: Listener,
    limits: PortLimits,
    tls: Option<TlsAcceptor>,
    service: S,
    stop: impl Future<Output = ()>,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send,
{
    let http = http(&limits);
    let mut incoming = Incoming::new(listener, limits.connections_max);
    let connections = GracefulShutdown::new();
    let open = CONNECTIONS.with_label_values(&[limits.port]);
    let is_client_port = limits.port == CLIENT_PORT.port;
    let mut stop = std::pin::pin!(stop);
    for number in 1.. {
        let accepted = tokio::select! {
            accepted = incoming.next() => accepted,
            () = &mut stop => break,
        };
        let PendingConnection {
            stream,
            from,
            pending,
            evicted,
            permit,
        } = accepted;
        let (http, tls, service) = (http.clone(), tls.clone(), service.clone());
        let (watcher, open) = (connections.watcher(), open.clone());
        let waiting = pending.clone();
        let serving = async move {
            let stream: Box<dyn Io> = match tls {
                None => stream,
                Some(tls) => match tls.accept(stream).await {
                    Ok(stream) => Box::new(stream),
                    // Checks whether the port is open disconnect without sending data.
                    Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return,
                    Err(error) => {
                        TLS_HANDSHAKE_FAILURES.with_label_values(&[limits.port]).inc();
                        return tracing::warn!(%from, %error, "TLS handshake failed");
                    }
                },
            };
            let interceptor = ConnectionInterceptor {
                is_client: is_client_port,
                received: 0,
                is_http2: false,
                authority: AuthorityFilter::new(PREFACE_BYTES),
                pending: pending.clone(),
            };
            let stream = ProgressTimeout::new(stream, interceptor);
            let connection = WatchConnection::new(number);
            // hyper clones the service for each call, and these clones must not count as watch streams.
            let of_service = Arc::new(connection.clone());
            let service = service.map_request(move |mut request: Request<hyper::body::Incoming>| {
                pending.request_arrived();
                if request.uri().path().ends_with("/Watch") {
                    request
                        .extensions_mut()
                        .insert(WatchConnection::clone(&of_service));
                }
                request.map(Body::new)
            });
            let serving = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(service));
            if let Err(error) = connection.serve(watcher.watch(serving)).await {
                tracing::debug!(%from, error, "connection failed");
            }
        };
        tokio::spawn(async move {
            open.inc();
            tokio::select! {
                () = serving => {}
                () = waiting.expired(evicted) => tracing::debug!(%from, "closed a connection without a \
                    request"),
            }
            open.dec();
            drop(permit);
        });
    }
    drop(incoming);
    connections.shutdown().await;
}

fn http(limits: &PortLimits) -> Builder<TokioExecutor> {
    let mut http = Builder::new(TokioExecutor::new());
    http.http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HTTP1_HEADER_WAIT)
        .max_buf_size(HEADER_BYTES_MAX as usize);
    http.http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.streams_max)
        .initial_stream_window_size(limits.stream_window_bytes)
        .initial_connection_window_size(limits.connection_window_bytes)
        .max_frame_size(limits.frame_bytes_max)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_pending_accept_reset_streams(RESET_STREAMS_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PONG_TIMEOUT);
    http
}

/// Recognises HTTP/2. Counts the bytes of a client's connection, and changes its requests so that the HTTP/2
/// library accepts them.
struct ConnectionInterceptor {
    is_client: bool,
    /// Received bytes, up to the length of the preface.
    received: usize,
    is_http2: bool,
    authority: AuthorityFilter,
    pending: Arc<Pending>,
}

impl Interceptor for ConnectionInterceptor {
    fn received(&mut self, data: &mut [u8]) {
        if self.is_client {
            CLIENT_RECEIVED_BYTES.inc_by(data.len() as u64);
        }
        if self.received < PREFACE_BYTES {
            self.is_http2 |= self.received == 0 && data.starts_with(PREFACE_START);
            self.received += data.len();
            if self.received >= PREFACE_BYTES {
                self.pending.preface_arrived();
            }
        }
        if self.is_client && self.is_http2 {
            self.authority.apply(data);
        }
    }

    fn sent(&mut self, bytes: usize) {
        if self.is_client {
            CLIENT_SENT_BYTES.inc_by(bytes as u64);
        }
    }

    /// There are no pings in HTTP/1.1.
    fn sends_pings(&self) -> bool {
        self.is_http2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_descriptors_to_files() {
        assert_eq!(connections(0), (0, 0));
        assert_eq!(connections(256), (96, 32));
        assert_eq!(connections(1024), (384, 128));
        assert_eq!(connections(4096), (2816, 256));
        let all = (CLIENT_PORT.connections_max, PEER_PORT.connections_max);
        assert_eq!(connections(1 << 20), all);
        assert_eq!(connections(u64::MAX), all);
        for open_files in 0..10_000 {
            let (clients, members) = connections(open_files);
            let left = open_files - (clients + members) as u64;
            assert!(left >= FILES_RESERVED.min(open_files / 2), "{open_files}");
        }
    }
}
