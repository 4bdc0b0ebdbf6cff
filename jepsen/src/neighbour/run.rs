//! Runs an attack until it is stopped, and connects again whenever the member closes a connection.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use bytes::{BufMut, Bytes};
use futures::future::join_all;
use nezha_transport::TlsConnector;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::attack::{Attack, Body, Protocol, Way};
use super::http2::{GRPC, Http2Connection, Window};

/// Interval at which the neighbour starts calls, sends single bytes, and connects again.
const TICK: Duration = Duration::from_millis(50);
/// Maximum number of calls that an HTTP/2 connection starts in one tick.
const CALLS_PER_TICK: usize = 500;
/// Number of HTTP/1.1 connections that start in one tick, so that the first calls do not wait for all.
const CONNECTIONS_PER_TICK: usize = 200;

/// Flow-control window that a member grants to the calls of a near client, in bytes.
const INITIAL_WINDOW_BYTES: i64 = 256 << 10;

/// What a neighbour has done.
#[derive(Clone, Debug, Default)]
pub struct Activity {
    /// Number of started calls. A distant neighbour starts none until its window has grown.
    pub calls: usize,
    /// Number of received bytes.
    pub received_bytes: usize,
    /// Number of connections that have failed, or that the member has closed.
    pub disconnects: usize,
    /// The error of the last of these connections.
    pub last_error: String,
}

/// A running bad neighbour. It stops when it is dropped.
pub struct Neighbour {
    stop: oneshot::Sender<Infallible>,
    thread: JoinHandle<Activity>,
    is_holding: Arc<AtomicBool>,
}

impl Neighbour {
    /// Starts an attack on `address`, in the network namespace of the calling thread. The neighbour has its
    /// own thread, so that it delays no other client of this process.
    pub fn start(attack: Attack, address: &str, tls: Option<TlsConnector>) -> Result<Neighbour> {
        let is_holding = Arc::<AtomicBool>::default();
        let attacker = Attacker {
            is_holding: is_holding.clone(),
            attack,
            address: address.to_owned(),
            tls,
            bodies: attack.bodies()?,
            activity: RefCell::default(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.context("cannot create the runtime of the neighbour")?;
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    () = attacker.run() => {}
                }
            });
            attacker.activity.take()
        });
        Ok(Neighbour {
            stop,
            thread,
            is_holding,
        })
    }

    /// Stops replacing the calls that end on an HTTP/2 connection, so that the neighbour only holds
    /// resources. After a cut-off, it takes them again.
    pub fn hold(&self) {
        self.is_holding.store(true, Ordering::Relaxed);
    }

    /// Closes all connections.
    pub fn stop(self) -> Result<Activity> {
        drop(self.stop);
        self.thread.join().map_err(|_| anyhow!("the neighbour panicked"))
    }
}

/// Uploads a malformed put, and waits until the member has granted a larger window. It grants none to a
/// connection that has sent little, or whose calls wait.
async fn grow_window(connection: &mut Http2Connection) -> io::Result<()> {
    const UPLOAD_BYTES: u32 = 200_000;
    // The compression flag and the length, and then the message.
    let mut message = vec![0];
    message.put_u32(UPLOAD_BYTES);
    message.put_bytes(0, UPLOAD_BYTES as usize);
    let id = connection.start("/etcdserverpb.KV/Put", GRPC);
    connection.send(id, message.into(), true);
    while connection.initial_window() <= INITIAL_WINDOW_BYTES {
        connection.exchange(TICK).await?;
    }
    Ok(())
}

struct Attacker {
    attack: Attack,
    address: String,
    tls: Option<TlsConnector>,
    bodies: Vec<Body>,
    activity: RefCell<Activity>,
    is_holding: Arc<AtomicBool>,
}

impl Attacker {
    /// Returns the number of calls that are open at the same time.
    fn calls_max(&self) -> usize {
        match (self.attack.protocol, self.attack.way) {
            (Protocol::Grpc, Way::ManyMessages) => 1,
            // A body in JSON has a limit, also on a stream.
            (_, Way::ManyMessages) => 50,
            (Protocol::JsonHttp1, Way::ManyCalls) => 2000,
            (Protocol::JsonHttp1, _) => 100,
            (_, Way::SingleBytes | Way::SlowReader) => 500,
            _ => 10_000,
        }
    }

    /// Counts a call. Returns its number and its body.
    fn next_call(&self) -> (usize, Body) {
        let calls = &mut self.activity.borrow_mut().calls;
        let number = std::mem::replace(calls, *calls + 1);
        (number, self.bodies[number % self.bodies.len()].clone())
    }

    async fn run(&self) {
        let is_http1 = self.attack.protocol == Protocol::JsonHttp1;
        let connections = if is_http1 { self.calls_max() } else { 1 };
        let reconnect = async |number: usize| {
            sleep(TICK * (number / CONNECTIONS_PER_TICK) as u32).await;
            loop {
                let ended = if is_http1 {
                    self.misbehave_in_http1().await
                } else {
                    self.misbehave_in_http2().await
                };
                if let Err(error) = ended {
                    let mut activity = self.activity.borrow_mut();
                    activity.disconnects += 1;
                    activity.last_error = error.to_string();
                }
                sleep(TICK).await;
            }
        };
        join_all((0..connections).map(reconnect)).await;
    }

    /// Uses one connection until it fails, and replaces each call that ends.
    async fn misbehave_in_http2(&self) -> io::Result<()> {
        let way = self.attack.way;
        let window = match way {
            Way::ZeroWindow => Window::Zero,
            Way::UnreadSocket => Window::Unread,
            Way::SlowReader => Window::Slow,
            _ => Window::Open,
        };
        let mut connection = Http2Connection::open(&self.address, self.tls.as_ref(), window).await?;
        if !self.attack.pong_delay.is_zero() {
            connection.delay_pongs(self.attack.pong_delay);
            grow_window(&mut connection).await?;
        }
        let path = self.attack.http_path();
        let is_grpc = self.attack.protocol == Protocol::Grpc;
        let is_endless = is_grpc && self.attack.request.is_stream();
        let ends = !is_endless && !way.is_stalled();
        // The open calls, with the data that they send in later ticks.
        let mut calls: BTreeMap<u32, Bytes> = BTreeMap::new();
        let first_call = self.activity.borrow().calls;
        loop {
            let calls_max = self.calls_max().min(connection.calls_max());
            let started = self.activity.borrow().calls - first_call;
            if started >= calls_max && self.is_holding.load(Ordering::Relaxed) {
                connection.ping();
                connection.exchange(TICK).await?;
                continue;
            }
            for _ in 0..CALLS_PER_TICK.min(calls_max.saturating_sub(calls.len())) {
                let (number, Body { announced, data }) = self.next_call();
                let length = [("content-length", &*announced.to_string())];
                let id = connection.start(&path, if is_grpc { GRPC } else { &length });
                if way != Way::SingleBytes {
                    connection.send(id, data.clone(), ends);
                }
                // The member has one tick to start the other half of the calls.
                if way == Way::Cancels && number % 2 == 0 {
                    connection.cancel(id);
                }
                calls.insert(id, data);
            }
            // A ping must not count as progress. It also reveals that an unread socket was closed.
            connection.ping();
            let received = connection.exchange(TICK).await?;
            self.activity.borrow_mut().received_bytes += received;
            calls.retain(|&id, data| {
                match way {
                    Way::Cancels => connection.cancel(id),
                    Way::SingleBytes if !data.is_empty() => {
                        connection.send(id, data.split_to(1), ends && data.is_empty());
                    }
                    Way::ManyMessages if is_endless && !connection.is_sending(id) => {
                        connection.send(id, data.clone(), false);
                    }
                    _ => {}
                }
                connection.is_open(id)
            });
        }
    }

    /// Makes one call on a new connection.
    async fn misbehave_in_http1(&self) -> io::Result<()> {
        let mut stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        let (number, Body { announced, data }) = self.next_call();
        let path = self.attack.http_path();
        let way = self.attack.way;
        let head = format!("POST {path} HTTP/1.1\r\nHost: kvd\r\nContent-Length: {announced}\r\n\r\n");
        stream.write_all(head.as_bytes()).await?;
        let is_slow = way == Way::SingleBytes;
        for part in data.chunks(if is_slow { 1 } else { usize::MAX }) {
            stream.write_all(part).await?;
            if is_slow {
                sleep(TICK).await;
            }
        }
        match way {
            Way::Cancels => sleep(TICK * (number % 2) as u32).await,
            // Further requests fill the buffers with responses, and reveal that the socket was closed.
            Way::UnreadSocket => loop {
                sleep(TICK).await;
                stream.write_all(head.as_bytes()).await?;
                stream.write_all(&data).await?;
            },
            _ => {
                let mut buffer = vec![0; 16 << 10];
                while let bytes @ 1.. = stream.read(&mut buffer).await? {
                    self.activity.borrow_mut().received_bytes += bytes;
                    if way == Way::SlowReader {
                        sleep(TICK).await;
                    }
                }
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(())
    }
}
