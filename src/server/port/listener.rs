//! Accepts the connections of a port, and runs each from its TLS handshake until it is closed.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nezha_transport::{TlsAcceptor, client_name};
use prometheus::IntGauge;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{CLOSE_WAIT, PortService, ServedConnection};
use super::connection_limit::{Activity, Connections};
use super::limits::{CLIENT_PORT, PortLimits};
use super::{http2, socket};
use crate::metrics::{CONNECTIONS, TLS_HANDSHAKE_FAILURES};
use crate::platform::{Io, Listener};
use crate::server::memory::{Accountant, CONNECTION_BYTES, Purpose};

/// Maximum time until a client has sent the start of HTTP/1.1 or HTTP/2, including the TLS handshake.
const PREFACE_WAIT: Duration = Duration::from_secs(10);
/// Pause after a failed accept. Without free descriptors, accepting fails immediately each time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of bytes that are read from a client after it was cut off.
const LINGER_BYTES_MAX: usize = 16 << 20;

/// The server of a port.
#[derive(Clone)]
pub struct PortServer<S> {
    /// Its limits.
    pub limits: PortLimits,
    /// `None`: without TLS.
    pub tls: Option<TlsAcceptor>,
    /// Counts the memory of its connections.
    pub accountant: Arc<Accountant>,
    /// Serves its requests.
    pub service: S,
}

impl<S: PortService> PortServer<S> {
    /// Serves the connections of `listener` until `stop` is true. Then rejects new connections, and returns
    /// when all calls have completed. An error of a connection closes only this connection.
    pub async fn serve(self, mut listener: Listener, stop: watch::Receiver<bool>) {
        let (mut connections, mut stopped) = (Connections::new(self.limits.connections_max), stop.clone());
        loop {
            let (stream, from) = tokio::select! {
                biased;
                // An error means that the sender was dropped: stop as well.
                _ = stopped.wait_for(|stop| *stop) => break,
                accepted = accept(&mut listener) => accepted,
            };
            let activity = Arc::<Activity>::default();
            let serving = self.clone().run(stream, from, activity.clone(), stop.clone());
            connections.add(from, activity, serving).await;
        }
        drop(listener);
        connections.closed().await;
    }

    async fn run(
        self,
        stream: Box<dyn Io>,
        from: SocketAddr,
        activity: Arc<Activity>,
        stop: watch::Receiver<bool>,
    ) {
        let _open = OpenGauge::new(self.limits.port);
        let opening = async {
            let (stream, name) = self.handshake(stream, from).await?;
            Some((
                socket::open(stream, self.limits.port == CLIENT_PORT.port)
                    .await
                    .ok()?,
                name,
            ))
        };
        let Ok(Some(((mut socket, state), name))) = timeout(PREFACE_WAIT, opening).await else {
            return tracing::debug!(%from, "closed a connection without a request");
        };
        let account = self.accountant.open(from.to_string(), name);
        let _memory = account.charge(Purpose::Fixed, CONNECTION_BYTES);
        let _ = activity.client.set(Arc::clone(&account));
        let served = ServedConnection {
            service: self.service,
            limits: self.limits,
            account: account.clone(),
            activity,
            stop,
        };
        let result = if state.is_http2 {
            http2::serve(served, &mut socket, state.clone()).await
        } else {
            served.serve_http1(&mut socket, &state).await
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

    /// Runs the TLS handshake if the port has one. Also returns the name in the certificate of the client.
    async fn handshake(&self, stream: Box<dyn Io>, from: SocketAddr) -> Option<(Box<dyn Io>, String)> {
        let Some(tls) = &self.tls else {
            return Some((stream, String::new()));
        };
        match tls.accept(stream).await {
            Ok(stream) => {
                let name = client_name(&stream).unwrap_or_default();
                return Some((Box::new(stream), name));
            }
            // Checks whether the port is open disconnect without sending data.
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
