//! A TCP proxy for each directed link between members: implements delay, jitter, bandwidth and half-open
//! links, because the kernel may lack the queueing disciplines for them. All proxies share one thread in the
//! hub.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::namespace;
use super::rules;

/// Limit of buffered bytes per connection and direction.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;

/// Size of a read.
const CHUNK_BYTES: usize = 64 << 10;

/// Size of a read on a link with a bandwidth: small, so that connections share the link.
const LIMITED_CHUNK_BYTES: usize = 4 << 10;

/// Timeout of a connection to a member.
const CONNECT_PATIENCE: Duration = Duration::from_secs(5);

/// Faults of a directed link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkFaults {
    /// Delay of all data.
    pub delay: Duration,
    /// Largest additional random delay.
    pub jitter: Duration,
    /// Limit for the data of all connections together, in bytes per second.
    pub bandwidth: Option<u64>,
    /// Whether data is discarded.
    pub half_open: bool,
}

type Links = HashMap<(usize, usize), LinkSender>;

/// The side of a directed link that publishes its faults to the proxies.
#[derive(Default)]
struct LinkSender {
    faults: watch::Sender<LinkFaults>,
    busy_until: Arc<Mutex<Option<Instant>>>,
}

/// A directed link, as a proxy uses it.
#[derive(Clone)]
struct Link {
    faults: watch::Receiver<LinkFaults>,
    /// When a link with a bandwidth has transmitted all data so far.
    busy_until: Arc<Mutex<Option<Instant>>>,
}

impl Link {
    /// Transmits `bytes` with this bandwidth, and returns when they have arrived.
    fn transmit(&self, bytes: usize, bandwidth: Option<u64>) -> Instant {
        let now = Instant::now();
        let Some(bandwidth) = bandwidth else { return now };
        let mut busy_until = self.busy_until.lock();
        let start = busy_until.map_or(now, |at| at.max(now));
        let end = start + Duration::from_secs_f64(bytes as f64 / bandwidth as f64);
        *busy_until = Some(end);
        end
    }
}

/// The proxies of a network. They stop when this is dropped.
pub struct Proxies {
    runtime: Handle,
    ports: Vec<u16>,
    links: Mutex<Links>,
    /// Ends the thread when dropped.
    _stop: oneshot::Sender<()>,
}

impl Proxies {
    /// Starts the proxy thread in the namespace at the path `namespace`.
    pub fn start(namespace: &str, ports: &[u16]) -> Result<Proxies> {
        let (stop, stopped) = oneshot::channel::<()>();
        let (started, starting) = mpsc::channel();
        let path = namespace.to_string();
        let run = move || {
            let runtime = namespace::enter(&path).and_then(|()| {
                tokio::runtime::Builder::new_current_thread()
                    .enable_all()
                    .build()
                    .context("cannot create the runtime of the proxies")
            });
            match runtime {
                Ok(runtime) => {
                    let _ = started.send(Ok(runtime.handle().clone()));
                    let _ = runtime.block_on(stopped);
                }
                Err(error) => {
                    let _ = started.send(Err(error));
                }
            }
        };
        std::thread::Builder::new()
            .name("proxies".into())
            .spawn(run)
            .context("cannot start the proxy thread")?;
        Ok(Proxies {
            runtime: starting.recv().context("the proxy thread has ended")??,
            ports: ports.to_vec(),
            links: Mutex::default(),
            _stop: stop,
        })
    }

    fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock()
    }

    /// Starts the proxy of the link from `from` to `to`.
    pub fn add(&self, from: usize, to: usize) -> Result<()> {
        let (up, down) = {
            let mut links = self.links();
            let mut of = |link| {
                let link = links.entry(link).or_default();
                Link {
                    faults: link.faults.subscribe(),
                    busy_until: link.busy_until.clone(),
                }
            };
            (of((from, to)), of((to, from)))
        };
        let source: Ipv4Addr = rules::link(from, to)
            .parse()
            .context("invalid address of a link")?;
        let host: Ipv4Addr = rules::host(to).parse().context("invalid address of a member")?;
        for port in self.ports.clone() {
            let (listening, heard) = mpsc::channel();
            let (up, down) = (up.clone(), down.clone());
            // Bound on the proxy thread, which is in the hub.
            self.runtime.spawn(async move {
                match TcpListener::bind((source, port)).await {
                    Ok(listener) => {
                        let _ = listening.send(Ok(()));
                        accept(listener, source, SocketAddrV4::new(host, port).into(), up, down).await;
                    }
                    Err(error) => {
                        let _ = listening.send(Err(error));
                    }
                }
            });
            heard
                .recv()
                .context("the proxy thread has ended")?
                .with_context(|| format!("cannot start the proxy of the link {from} -> {to}"))?;
        }
        Ok(())
    }

    /// Changes the faults of a directed link, also for existing connections.
    pub fn set_faults(&self, from: usize, to: usize, change: impl FnOnce(&mut LinkFaults)) -> Result<()> {
        self.links()
            .get(&(from, to))
            .ok_or_else(|| anyhow!("no link from member {from} to member {to}"))?
            .faults
            .send_modify(change);
        Ok(())
    }

    /// Ends the faults of all links.
    pub fn reset(&self) {
        for link in self.links().values() {
            link.faults.send_replace(LinkFaults::default());
        }
    }
}

async fn accept(listener: TcpListener, source: Ipv4Addr, target: SocketAddr, up: Link, down: Link) {
    loop {
        match listener.accept().await {
            Ok((caller, _)) => {
                tokio::spawn(forward(caller, source, target, up.clone(), down.clone()));
            }
            // The caller has disconnected, or file descriptors are temporarily exhausted.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// Forwards both directions of one connection until it ends.
async fn forward(caller: TcpStream, source: Ipv4Addr, target: SocketAddr, up: Link, down: Link) {
    let Ok(Ok(called)) = timeout(CONNECT_PATIENCE, connect(source, target)).await else {
        // The member is unreachable. Dropping the connection closes it for the caller.
        return;
    };
    if caller.set_nodelay(true).is_err() || called.set_nodelay(true).is_err() {
        return;
    }
    let ((caller_read, caller_write), (called_read, called_write)) =
        (caller.into_split(), called.into_split());
    let _ = tokio::try_join!(
        pump(caller_read, called_write, up),
        pump(called_read, caller_write, down)
    );
}

async fn connect(source: Ipv4Addr, target: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    socket.connect(target).await
}

/// Forwards the data of one direction in order, with the faults of the link.
///
/// Errors: the connection broke, or has lost data on a half-open link.
async fn pump(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, mut link: Link) -> io::Result<()> {
    let mut queue: VecDeque<(Instant, Bytes)> = VecDeque::new();
    let mut queued = 0;
    let mut ended = false;
    let mut lost = false;
    let mut buffer = BytesMut::new();
    loop {
        let now = *link.faults.borrow_and_update();
        if lost && !now.half_open {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if ended && queue.is_empty() {
            return to.shutdown().await;
        }
        let due = queue.front().map(|(due, _)| *due);
        buffer.reserve(CHUNK_BYTES);
        let (chunk_bytes, queued_max) = match now.bandwidth {
            Some(_) => (LIMITED_CHUNK_BYTES, 1),
            None => (CHUNK_BYTES, IN_FLIGHT_BYTES_MAX),
        };
        tokio::select! {
            // Changes of the faults apply before new data, and data that is due is sent before new data is
            // read.
            biased;
            changed = link.faults.changed() => {
                if changed.is_err() {
                    return Ok(());
                }
            }
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                if let Some((_, bytes)) = queue.pop_front() {
                    queued -= bytes.len();
                    if now.half_open { lost = true } else { to.write_all(&bytes).await? }
                }
            }
            read = read_some(&mut from, &mut buffer, chunk_bytes), if !ended && queued < queued_max => {
                let bytes = buffer.split().freeze();
                if read? == 0 {
                    ended = true;
                } else if now.half_open {
                    lost = true;
                } else if queue.is_empty()
                    && now.delay.is_zero()
                    && now.jitter.is_zero()
                    && now.bandwidth.is_none()
                {
                    to.write_all(&bytes).await?;
                } else {
                    let last = queue.back().map(|(due, _)| *due);
                    let arrived = link.transmit(bytes.len(), now.bandwidth);
                    let due = arrived + now.delay + now.jitter.mul_f64(rand::rng().random());
                    queued += bytes.len();
                    // Jitter must not reorder data.
                    queue.push_back((last.map_or(due, |last| last.max(due)), bytes));
                }
            }
        }
    }
}

/// Reads at most `bytes` bytes. Cancel-safe.
async fn read_some(from: &mut OwnedReadHalf, buffer: &mut BytesMut, bytes: usize) -> io::Result<usize> {
    from.take(bytes as u64).read_buf(buffer).await
}
