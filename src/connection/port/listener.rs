//! Accepts connections on a port, and drives each one from the TLS handshake until it closes.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt, stream};
use nezha_transport::{ClientCertificate, REJECTION_GRACE, TlsAcceptor, client_name};
use prometheus::IntGauge;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{sleep, timeout};

use super::connection::{CLOSE_WAIT, PortService, ServedConnection};
use super::connection_limit::{Activity, OpenConnections};
use super::limits_by_port::PortLimits;
use super::{http2, socket};
use crate::guard::{PeerGuard, Stranger, identify};
use crate::memory::{Accountant, CONNECTION_BYTES, Purpose};
use crate::metrics::{CONNECTIONS, TLS_HANDSHAKE_FAILURES};
use crate::transport::{Io, Listener};

/// How long a client has to complete the TLS handshake and start speaking HTTP/1.1 or HTTP/2.
const PREFACE_WAIT: Duration = Duration::from_secs(10);
/// The type of the record that starts a TLS connection.
const TLS_FIRST_BYTE: u8 = 22;
/// Pause after a failed accept, which would otherwise spin while no file descriptors are free.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of bytes that are read from a client after it was cut off.
const LINGER_BYTES_MAX: usize = 16 << 20;

/// Which connections to an address use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// No connection uses TLS.
    Off,
    /// A connection uses TLS if it starts with a handshake.
    Optional,
    /// Each connection must use TLS.
    Required,
}

/// The server of a port.
#[derive(Clone)]
pub struct PortServer {
    /// Limits on its connections, calls and flow-control windows.
    pub limits: PortLimits,
    /// `None`: without TLS.
    pub tls: Option<TlsAcceptor>,
    /// Set on the peer port.
    pub guard: Option<Arc<PeerGuard>>,
    /// Whether the name in a client certificate identifies no user.
    pub ignores_certificate_names: bool,
    /// The name of clients without TLS. Empty, except in a simulation.
    pub simulated_certificate_name: &'static str,
    /// Counts the memory of its connections.
    pub accountant: Arc<Accountant>,
    /// Routes each HTTP request to its handler.
    pub service: PortService,
}

impl PortServer {
    /// Starts a task that serves the connections of `listeners` until `stop` is true. It then rejects new
    /// connections, and ends when all calls have completed. An error of a connection closes only this
    /// connection.
    pub fn spawn(self, listeners: Vec<(Listener, TlsMode)>, stop: watch::Receiver<bool>) -> JoinHandle<()> {
        tokio::spawn(self.serve(listeners, stop))
    }

    async fn serve(self, listeners: Vec<(Listener, TlsMode)>, stop: watch::Receiver<bool>) {
        let mut incoming = stream::SelectAll::new();
        for (listener, mode) in listeners {
            let next =
                move |mut listener| async move { Some(((accept(&mut listener).await, mode), listener)) };
            incoming.push(stream::unfold(listener, next).boxed());
        }
        let mut connections = OpenConnections::new(self.limits.connections_max);
        let mut stopped = stop.clone();
        loop {
            let ((stream, from), mode) = tokio::select! {
                biased;
                // An error means that the sender was dropped: stop as well.
                _ = stopped.wait_for(|stop| *stop) => break,
                Some(accepted) = incoming.next() => accepted,
            };
            let activity = Arc::<Activity>::default();
            let serving = self
                .clone()
                .run(stream, from, mode, activity.clone(), stop.clone());
            connections.add(from, activity, serving).await;
        }
        drop(incoming);
        connections.closed().await;
    }

    async fn run(
        self,
        stream: Box<dyn Io>,
        from: SocketAddr,
        mode: TlsMode,
        activity: Arc<Activity>,
        mut stop: watch::Receiver<bool>,
    ) {
        let _open = OpenGauge::new(self.limits.port);
        // The end of one of these tasks closes the connection. Dropping the set aborts them.
        let mut watches = JoinSet::new();
        let opening = async {
            let (stream, name, certificate) = self
                .handshake(stream, from, mode, &mut stop, &mut watches)
                .await?;
            let (stream, stranger) = match &self.guard {
                Some(guard) => identify(guard, stream, certificate, from).await.ok()?,
                None => (stream, None),
            };
            Some((socket::open(stream, self.limits.port).await.ok()?, name, stranger))
        };
        let Ok(Some(((mut socket, state), name, stranger))) = timeout(PREFACE_WAIT, opening).await else {
            return tracing::debug!(%from, "closed a connection without a request");
        };
        let account = self.accountant.open(from.to_string(), name);
        let _memory = account.charge(Purpose::Fixed, CONNECTION_BYTES);
        let _ = activity.client.set(Arc::clone(&account));
        let mut service = self.service;
        if let Some(stranger) = stranger {
            service = guarded(stranger.clone(), service);
            watches.spawn(async move { stranger.expelled().await });
        }
        let served = ServedConnection {
            service,
            limits: self.limits,
            account: account.clone(),
            activity,
            stop,
        };
        let result = tokio::select! {
            biased;
            Some(_) = watches.join_next() => return,
            result = async {
                if state.is_http2 {
                    http2::serve(served, &mut socket, state.clone()).await
                } else {
                    served.serve_http1(&mut socket, &state).await
                }
            } => result,
        };
        if let Err(error) = result {
            tracing::debug!(%from, error, "connection failed");
        }
        if account.cut_off.initialized() {
            state.read_quota.store(LINGER_BYTES_MAX, Ordering::Relaxed);
            // Closing a socket with unread bytes resets it, and the client may lose the reason.
            let linger = async {
                socket.shutdown().await?;
                tokio::io::copy(&mut socket.take(LINGER_BYTES_MAX as u64), &mut tokio::io::sink()).await
            };
            let _ = timeout(CLOSE_WAIT, linger).await;
        }
    }

    /// Runs the TLS handshake if the port has one. Also returns the name in the client's certificate, and
    /// that certificate. Watches it in a task, and replaces `stop` by a signal that its rejection also sets.
    async fn handshake(
        &self,
        mut stream: Box<dyn Io>,
        from: SocketAddr,
        mode: TlsMode,
        stop: &mut watch::Receiver<bool>,
        tasks: &mut JoinSet<()>,
    ) -> Option<(Box<dyn Io>, String, Option<ClientCertificate>)> {
        if mode == TlsMode::Off {
            return Some((stream, self.simulated_certificate_name.to_owned(), None));
        }
        let tls = self.tls.as_ref()?;
        if mode == TlsMode::Optional {
            let mut peeked = BufReader::with_capacity(1, stream);
            if peeked.fill_buf().await.ok()? != [TLS_FIRST_BYTE] {
                return Some((Box::new(peeked), String::new(), None));
            }
            stream = Box::new(peeked);
        }
        let certificate = tls.watch_certificate();
        match tls.accept(stream).await {
            Ok(stream) => {
                if let Some(chain) = stream.get_ref().1.peer_certificates() {
                    let rejected = certificate.rejected(chain.into(), from.to_string());
                    let connection_stop = watch::Sender::new(false);
                    let port_stop = std::mem::replace(stop, connection_stop.subscribe());
                    tasks.spawn(stop_connection(rejected, port_stop, connection_stop));
                }
                let name = client_name(&stream).filter(|_| !self.ignores_certificate_names);
                let presented = ClientCertificate::of(&stream);
                return Some((Box::new(stream), name.unwrap_or_default(), presented));
            }
            // A probe that only checks whether the port is open disconnects without sending data.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
            Err(error) => {
                TLS_HANDSHAKE_FAILURES
                    .with_label_values(&[self.limits.port])
                    .inc();
                tracing::warn!(%from, %error, "TLS handshake failed");
            }
        }
        None
    }
}

/// Returns `service` with a check of `stranger` before each call.
fn guarded(stranger: Arc<Stranger>, service: PortService) -> PortService {
    Arc::new(move |request| match stranger.refuse(&request) {
        Some(refusal) => Box::pin(async { Ok(refusal) }),
        None => service(request),
    })
}

/// Starts the graceful shutdown of a connection when its certificate is `rejected` or its port stops. Returns
/// only after a rejection, when the connection must be closed.
async fn stop_connection(
    rejected: impl Future<Output = ()>,
    mut port_stop: watch::Receiver<bool>,
    connection_stop: watch::Sender<bool>,
) {
    let grace = tokio::select! {
        biased;
        () = rejected => REJECTION_GRACE,
        _ = port_stop.wait_for(|stop| *stop) => Duration::MAX,
    };
    connection_stop.send_replace(true);
    sleep(grace).await;
}

/// Counts a connection in [`CONNECTIONS`] until it is dropped.
struct OpenGauge(IntGauge);

impl OpenGauge {
    fn new(port: &str) -> Self {
        let gauge = CONNECTIONS.with_label_values(&[port]);
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for OpenGauge {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Waits for the next connection. Failures are logged.
async fn accept(listener: &mut Listener) -> (Box<dyn Io>, SocketAddr) {
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => accept_failed(&error).await,
        }
    }
}

/// Logs a failed accept, and pauses.
async fn accept_failed(error: &io::Error) {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    // Only this client has disconnected; the next connection is not affected.
    if ![ConnectionAborted, ConnectionRefused, ConnectionReset].contains(&error.kind()) {
        tracing::warn!(%error, "accepting a connection failed, retrying");
        sleep(ACCEPT_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Without free descriptors, accepting fails immediately and repeatedly. This must not loop without a
    /// pause.
    #[tokio::test(start_paused = true)]
    async fn accepting_pauses_after_a_failure() {
        let before = Instant::now();
        accept_failed(&io::ErrorKind::ConnectionAborted.into()).await;
        assert!(before.elapsed() < ACCEPT_PAUSE);
        accept_failed(&io::Error::other("too many open files")).await;
        assert!(before.elapsed() >= ACCEPT_PAUSE);
    }
}
