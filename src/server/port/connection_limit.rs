//! Accepts the connections of a port, up to a limit.
//!
//! A connection is pending until its first request arrives. If the limit is reached, a new connection
//! replaces the oldest pending one, so that clients that connect and send nothing cannot exclude others.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{sleep, timeout};

use crate::platform::{Io, Listener};

/// Maximum time until a client has sent the start of HTTP/1.1 or HTTP/2, including the TLS handshake.
const PREFACE_WAIT: Duration = Duration::from_secs(10);
/// Pause after a failed accept. Without free descriptors, accepting fails immediately each time.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection without a request.
pub struct PendingConnection {
    pub stream: Box<dyn Io>,
    pub from: SocketAddr,
    pub pending: Arc<Pending>,
    /// Resolves if another connection needs the place. See [`Pending::expired`].
    pub evicted: oneshot::Receiver<()>,
    /// Counts the connection until it is dropped.
    pub permit: OwnedSemaphorePermit,
}

/// Accepts connections up to a limit.
pub struct Incoming {
    listener: Listener,
    free: Arc<Semaphore>,
    pending: Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>,
    accepted: u64,
}

impl Incoming {
    pub fn new(listener: Listener, connections_max: usize) -> Self {
        Self {
            listener,
            free: Arc::new(Semaphore::new(connections_max)),
            pending: Arc::default(),
            accepted: 0,
        }
    }

    /// Waits for the next connection. Failures to accept are logged.
    pub async fn next(&mut self) -> PendingConnection {
        loop {
            let (stream, from) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    self.accept_failed(&error).await;
                    continue;
                }
            };
            let Some(permit) = self.permit().await else {
                tracing::warn!(%from, "too many connections, closing the new one");
                continue;
            };
            self.accepted += 1;
            let (evict, evicted) = oneshot::channel();
            self.pending.lock().insert(self.accepted, evict);
            let pending = Pending {
                id: self.accepted,
                all: self.pending.clone(),
                has_preface: AtomicBool::new(false),
                has_request: AtomicBool::new(false),
            };
            return PendingConnection {
                stream,
                from,
                pending: Arc::new(pending),
                evicted,
                permit,
            };
        }
    }

    /// Returns a permit for a connection. Closes the oldest pending connection if there is no other one.
    async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Ok(permit) = self.free.clone().try_acquire_owned() {
            return Some(permit);
        }
        let (_, oldest) = self.pending.lock().pop_first()?;
        // On failure, the connection has just ended.
        let _ = oldest.send(());
        self.free.clone().acquire_owned().await.ok()
    }

    /// Logs a failed accept, and pauses.
    async fn accept_failed(&mut self, error: &io::Error) {
        use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
        // Only this client has disconnected; the next connection is not affected.
        if matches!(
            error.kind(),
            ConnectionAborted | ConnectionRefused | ConnectionReset
        ) {
            return;
        }
        tracing::warn!(%error, "accepting a connection failed, retrying");
        sleep(ACCEPT_PAUSE).await;
    }
}

/// Marks a connection as pending until its first request.
pub struct Pending {
    id: u64,
    all: Arc<Mutex<BTreeMap<u64, oneshot::Sender<()>>>>,
    has_preface: AtomicBool,
    has_request: AtomicBool,
}

impl Pending {
    /// Records that the client has sent the start of HTTP/1.1 or HTTP/2.
    pub fn preface_arrived(&self) {
        self.has_preface.store(true, Ordering::Relaxed);
    }

    /// Records that a request has arrived.
    pub fn request_arrived(&self) {
        if !self.has_request.load(Ordering::Relaxed) {
            self.has_request.store(true, Ordering::Relaxed);
            self.all.lock().remove(&self.id);
        }
    }

    /// Waits until the connection must be closed: another one needs its place, or the client has sent nothing
    /// for [`PREFACE_WAIT`]. Never returns after a request has arrived.
    pub async fn expired(&self, mut evicted: oneshot::Receiver<()>) {
        let evicted_early = timeout(PREFACE_WAIT, &mut evicted).await;
        let is_evicted = match evicted_early {
            Ok(result) => result.is_ok(),
            Err(_) if !self.has_preface.load(Ordering::Relaxed) => true,
            Err(_) => evicted.await.is_ok(),
        };
        // The sender was dropped, because a request has arrived.
        if !is_evicted {
            std::future::pending().await
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.all.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpStream;
    use tokio::time::Instant;

    use super::*;
    use crate::platform::Transport;

    /// Without free descriptors, accepting fails immediately and repeatedly: this must neither close the port
    /// nor loop without a pause.
    #[tokio::test]
    async fn accepting_pauses_after_a_failure_and_continues() {
        let listener = Transport::default().bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addrs()[0];
        let mut incoming = Incoming::new(listener, 1);
        let before = Instant::now();
        incoming
            .accept_failed(&io::ErrorKind::ConnectionAborted.into())
            .await;
        assert!(before.elapsed() < ACCEPT_PAUSE);
        incoming
            .accept_failed(&io::Error::other("too many open files"))
            .await;
        assert!(before.elapsed() >= ACCEPT_PAUSE);
        let _client = TcpStream::connect(addr).await.unwrap();
        incoming.next().await;
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_pending_one() {
        let listener = Transport::default().bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addrs()[0];
        let mut incoming = Incoming::new(listener, 2);
        let mut clients = Vec::new();
        let mut accept = async || {
            clients.push(TcpStream::connect(addr).await.unwrap());
            let PendingConnection {
                pending,
                evicted,
                permit,
                ..
            } = incoming.next().await;
            let waiting = pending.clone();
            let ended = tokio::spawn(async move {
                waiting.expired(evicted).await;
                drop(permit);
            });
            (pending, ended)
        };
        let (first, first_ended) = accept().await;
        let (_second, second_ended) = accept().await;
        first.request_arrived();
        let (_third, third_ended) = accept().await;
        second_ended.await.unwrap();
        assert!(!first_ended.is_finished() && !third_ended.is_finished());
    }
}
