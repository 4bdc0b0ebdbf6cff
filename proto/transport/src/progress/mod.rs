//! The connection timeout: **a connection that makes no progress is closed, but a slow one is not.**
//!
//! Servers, members and clients use it for all TCP connections. The HTTP/2 libraries' own ping timeouts must
//! be disabled ([`PONG_TIMEOUT`]), because on a slow connection a ping and its response queue up behind the
//! data.
//!
//! With a fixed timeout, a leader would send a large value over a slow link again and again, and never
//! finish.

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use parking_lot::Mutex;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep_until, timeout};

/// A connection ends after this time without progress: no byte arrives, and no waiting write continues.
pub const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for the pings of HTTP/2 libraries: unlimited, because [`ProgressTimeout`] replaces it.
pub const PONG_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// If a server does not respond to a ping within this time, the client checks it with another connection.
const PONG_WAIT: Duration = Duration::from_secs(1);
/// Timeout of this check at a client. A member uses that of its [`SharedSilence`].
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// If a timer fires later than this, the process was paused. The pause does not count as time without
/// progress.
const TIMER_DELAY_MAX: Duration = Duration::from_secs(1);

/// Interval at which the kernel probes an idle connection.
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
/// Maximum number of unsent bytes in the kernel. Without this limit, the kernel would accept megabytes at
/// once, and then nothing for minutes although a slow connection makes progress. Small messages would wait
/// behind these bytes.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 128 << 10;

/// Sets the options of a TCP connection: the kernel sends small messages immediately, and ends the connection
/// if the peer acknowledges nothing for [`PROGRESS_TIMEOUT`].
pub fn set_socket_options(stream: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let probes = TcpKeepalive::new()
        .with_time(PROBE_INTERVAL)
        .with_interval(PROBE_INTERVAL);
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&probes)?;
    // Clients also run on macOS, where socket2 offers neither option.
    #[cfg(target_os = "linux")]
    {
        socket.set_tcp_user_timeout(Some(PROGRESS_TIMEOUT))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(())
}

type Check = Pin<Box<dyn Future<Output = Result<(), Box<dyn Error + Send + Sync>>> + Send>>;

/// Checks a silent server with another connection, which does not wait behind the data of the first one.
struct ServerCheck {
    /// Opens the other connection.
    connect: Box<dyn Fn() -> Check + Send>,
    /// Time without progress before a check, and between two checks.
    interval: Duration,
    last: Instant,
    /// The running check, which returns whether the server responds.
    running: Option<Pin<Box<dyn Future<Output = bool> + Send>>>,
}

/// Detects that a firewall or proxy has dropped the open connections to a server, although new ones work.
///
/// A connection for small messages is never slow, so it ends after a short silence. The other connections to
/// this server then end too, if they are equally silent.
pub(crate) struct SharedSilence {
    timeout: Duration,
    /// When the last connection for small messages has ended for its silence.
    detected: Mutex<Option<Instant>>,
}

impl SharedSilence {
    pub(crate) fn new(timeout: Duration) -> Arc<Self> {
        let detected = Mutex::default();
        Arc::new(Self { timeout, detected })
    }

    /// Whether a connection that has made no progress since `last_progress` must end.
    fn includes(&self, last_progress: Instant) -> bool {
        *self.detected.lock() > Some(last_progress) && last_progress.elapsed() >= self.timeout
    }
}

/// Receives the data of each read before the caller, and may change it. Also receives the size of each write.
pub trait Interceptor: Unpin {
    /// Called for each successful read, with the data, which it may change.
    fn received(&mut self, data: &mut [u8]);
    /// Called for each successful write, with the number of bytes.
    fn sent(&mut self, bytes: usize);
    /// Whether this side sends pings. Then the peer must send something within the timeout. Otherwise only
    /// writes time out.
    fn sends_pings(&self) -> bool;
}

/// Counts the bytes of both directions, on the side that sends pings.
impl Interceptor for Arc<AtomicU64> {
    fn received(&mut self, data: &mut [u8]) {
        self.sent(data.len());
    }

    fn sent(&mut self, bytes: usize) {
        self.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    fn sends_pings(&self) -> bool {
        true
    }
}

/// A connection that fails if it makes no progress for [`PROGRESS_TIMEOUT`], or if the server does not
/// respond.
pub struct ProgressTimeout<S, I> {
    stream: S,
    interceptor: I,
    is_write_waiting: bool,
    last_progress: Instant,
    timer: Option<Pin<Box<Sleep>>>,
    /// Task that the timer wakes.
    waker: Option<Waker>,
    server_check: Option<ServerCheck>,
    silence: Option<Arc<SharedSilence>>,
    has_only_small_messages: bool,
}

impl<S, I: Interceptor> ProgressTimeout<S, I> {
    /// Wraps a connection on the side of the server.
    pub fn new(stream: S, interceptor: I) -> Self {
        Self {
            stream,
            interceptor,
            is_write_waiting: false,
            last_progress: Instant::now(),
            timer: None,
            waker: None,
            server_check: None,
            silence: None,
            has_only_small_messages: false,
        }
    }

    /// Wraps a connection of a client that sends pings at this interval. If the server does not respond to a
    /// ping, `connect` opens another connection. If the server does not respond there either, the first
    /// connection fails.
    pub fn with_server_check<F>(
        stream: S,
        interceptor: I,
        ping_interval: Duration,
        connect: impl Fn() -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        let connection = Self::new(stream, interceptor);
        Self {
            server_check: Some(ServerCheck {
                connect: Box::new(move || Box::pin(connect())),
                interval: ping_interval + PONG_WAIT,
                last: connection.last_progress,
                running: None,
            }),
            ..connection
        }
    }

    /// Adds this connection to those that share `silence`.
    pub(crate) fn share_silence(&mut self, silence: Arc<SharedSilence>, has_only_small_messages: bool) {
        self.silence = Some(silence);
        self.has_only_small_messages = has_only_small_messages;
    }

    /// Returns an error if the connection must end.
    fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        // Polling a timer is expensive, and this function runs for each request.
        let is_timer_running = self.timer.as_ref().is_some_and(|timer| !timer.is_elapsed())
            && self
                .waker
                .as_ref()
                .is_some_and(|waker| waker.will_wake(cx.waker()));
        let is_checking = self
            .server_check
            .as_ref()
            .is_some_and(|check| check.running.is_some());
        if is_timer_running && !is_checking {
            return Poll::Pending;
        }
        self.waker = Some(cx.waker().clone());
        let expired = |what: String| Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, what));
        let silence = self.silence.as_deref();
        let detector = silence.filter(|_| self.has_only_small_messages);
        let limit = detector.map_or(PROGRESS_TIMEOUT, |silence| silence.timeout.min(PROGRESS_TIMEOUT));
        loop {
            let expires = self.last_progress + limit;
            let mut deadline = expires;
            if let Some(check) = &mut self.server_check {
                if let Some(running) = &mut check.running
                    && let Poll::Ready(is_alive) = running.as_mut().poll(cx)
                {
                    if !is_alive && self.last_progress < check.last {
                        return expired("the server does not respond".to_owned());
                    }
                    check.running = None;
                    check.last = Instant::now();
                }
                if check.running.is_none() {
                    deadline = expires.min(self.last_progress.max(check.last) + check.interval);
                }
            }
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(deadline)));
            if timer.deadline() > deadline {
                timer.as_mut().reset(deadline);
            }
            ready!(timer.as_mut().poll(cx));
            let now = Instant::now();
            if now < deadline {
                timer.as_mut().reset(deadline);
            } else if now > deadline + TIMER_DELAY_MAX {
                self.last_progress = now;
            } else if now >= expires {
                if let Some(silence) = detector {
                    *silence.detected.lock() = Some(now);
                }
                return expired(format!("no progress for {limit:?}"));
            } else if silence.is_some_and(|silence| silence.includes(self.last_progress)) {
                return expired("the server does not respond".to_owned());
            } else if let Some(check) = &mut self.server_check {
                check.start(now, silence.map_or(CHECK_TIMEOUT, |silence| silence.timeout));
            }
        }
    }

    fn record_write(
        &mut self,
        cx: &mut Context<'_>,
        written: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(bytes)) = &written {
            self.interceptor.sent(*bytes);
        }
        self.check_write(cx, written)
    }

    /// Records the progress of a write, or returns an error if there is none.
    fn check_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        let was_waiting = std::mem::replace(&mut self.is_write_waiting, written.is_pending());
        if written.is_ready() {
            if was_waiting {
                self.last_progress = Instant::now();
            }
            return written;
        }
        if !was_waiting && !self.interceptor.sends_pings() {
            self.last_progress = Instant::now();
        }
        self.poll_expired(cx).map(Err)
    }
}

impl ServerCheck {
    fn start(&mut self, now: Instant, limit: Duration) {
        let connecting = timeout(limit, (self.connect)());
        self.last = now;
        self.running = Some(Box::pin(async move {
            match connecting.await {
                Ok(Ok(())) => true,
                // A server that rejects the connection is alive, too.
                Ok(Err(error)) => !is_unreachable(error.as_ref()),
                Err(_) => false,
            }
        }));
    }
}

/// Whether the operating system has no connection to the host.
fn is_unreachable(error: &(dyn Error + 'static)) -> bool {
    let io_error = error.downcast_ref::<io::Error>().map(io::Error::kind);
    let is_unreachable = matches!(
        io_error,
        Some(io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable | io::ErrorKind::TimedOut)
    );
    is_unreachable || error.source().is_some_and(self::is_unreachable)
}

impl<S: AsyncRead + Unpin, I: Interceptor> AsyncRead for ProgressTimeout<S, I> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(cx, buf);
        if read.is_ready() {
            this.last_progress = Instant::now();
            this.interceptor.received(&mut buf.filled_mut()[before..]);
        } else if this.interceptor.sends_pings() {
            return this.poll_expired(cx).map(Err);
        }
        read
    }
}

impl<S: AsyncWrite + Unpin, I: Interceptor> AsyncWrite for ProgressTimeout<S, I> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write(cx, buf);
        this.record_write(cx, written)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = Pin::new(&mut this.stream).poll_write_vectored(cx, bufs);
        this.record_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    // With TLS, written data may still be buffered in `stream`.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = Pin::new(&mut this.stream).poll_flush(cx);
        this.check_write(cx, flushed)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
