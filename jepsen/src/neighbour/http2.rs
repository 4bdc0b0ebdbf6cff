//! An HTTP/2 client that writes its frames itself. Libraries merge small frames, and never send a call that
//! is already canceled.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use nezha_transport::{Http2Stream, TlsConnector};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;

/// The headers of a gRPC call.
pub const GRPC: &[(&str, &str)] = &[("content-type", "application/grpc"), ("te", "trailers")];

// Frame types, flags, settings and error codes of RFC 9113.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;
const CANCEL: u32 = 8;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const FRAME_BYTES_MAX: usize = 16 << 10;
const DEFAULT_WINDOW: i64 = 65_535;
const LARGE_WINDOW: u32 = 1 << 30;
/// Number of bytes that the client reads or writes at once.
const BUFFER_BYTES: usize = 256 << 10;

/// How the client receives responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Window {
    /// It reads all of them.
    Open,
    /// Its flow-control window admits none of their bytes.
    Zero,
    /// Its window is open, but it stops reading the socket at the first response.
    Unread,
    /// Each exchange widens the window of the connection by one frame.
    Slow,
}

/// A call that neither side has ended.
struct Call {
    window: i64,
    /// Unsent data. No frame contains bytes of two chunks.
    chunks: VecDeque<Bytes>,
    /// Whether the request ends with the last chunk.
    ends: bool,
}

/// A connection that obeys the flow control of the server, and responds to its pings. Only
/// [`Http2Connection::exchange`] transfers data.
pub struct Http2Connection {
    reader: ReadHalf<Http2Stream>,
    writer: WriteHalf<Http2Stream>,
    input: BytesMut,
    output: BytesMut,
    receiving: Window,
    /// The server's windows for the connection, and for a new call.
    window: i64,
    initial_window: i64,
    /// The server's limit of open calls.
    calls_max: usize,
    next_id: u32,
    calls: BTreeMap<u32, Call>,
    /// The calls that may have both unsent data and an open window.
    sendable: BTreeSet<u32>,
    /// The calls that have received data.
    responded: BTreeSet<u32>,
    pong_delay: Duration,
    /// The server's pings that have no response yet, with the time of their arrival.
    pings: VecDeque<(Instant, BytesMut)>,
}

impl Http2Connection {
    /// Connects to `address`.
    pub async fn open(address: &str, tls: Option<&TlsConnector>, receiving: Window) -> io::Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        let (reader, writer) = tokio::io::split(match tls {
            Some(tls) => tls.connect(stream, host).await?,
            None => Http2Stream::open(stream).await?,
        });
        let mut output = BytesMut::from(PREFACE);
        let mut settings = Vec::new();
        settings.put_u16(INITIAL_WINDOW_SIZE);
        settings.put_u32(if receiving == Window::Zero {
            0
        } else {
            LARGE_WINDOW
        });
        put_frame(&mut output, SETTINGS, 0, 0, &settings);
        if receiving != Window::Slow {
            put_number_frame(&mut output, WINDOW_UPDATE, 0, LARGE_WINDOW);
        }
        Ok(Self {
            reader,
            writer,
            input: BytesMut::new(),
            output,
            receiving,
            window: DEFAULT_WINDOW,
            initial_window: DEFAULT_WINDOW,
            calls_max: usize::MAX,
            next_id: 1,
            calls: BTreeMap::new(),
            sendable: BTreeSet::new(),
            responded: BTreeSet::new(),
            pong_delay: Duration::ZERO,
            pings: VecDeque::new(),
        })
    }

    /// Starts a POST, and returns the id of its stream. Each name and value must be shorter than 127 bytes.
    pub fn start(&mut self, path: &str, headers: &[(&str, &str)]) -> u32 {
        let pseudo = [(":method", "POST"), (":scheme", "http"), (":authority", "kvd")];
        let mut block = Vec::new();
        for (name, value) in pseudo.iter().chain(&[(":path", path)]).chain(headers) {
            // HPACK: a literal without indexing.
            block.push(0);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend_from_slice(text.as_bytes());
            }
        }
        let id = self.next_id;
        self.next_id += 2;
        put_frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
        let call = Call {
            window: self.initial_window,
            chunks: VecDeque::new(),
            ends: false,
        };
        self.calls.insert(id, call);
        id
    }

    /// Appends `data` to the request of an open call. With `ends`, the request is then complete.
    pub fn send(&mut self, id: u32, data: Bytes, ends: bool) {
        if let Some(call) = self.calls.get_mut(&id) {
            call.chunks.push_back(data);
            call.ends = ends;
            self.sendable.insert(id);
            self.fill_output();
        }
    }

    /// Resets an open call.
    pub fn cancel(&mut self, id: u32) {
        if self.calls.remove(&id).is_some() {
            put_number_frame(&mut self.output, RST_STREAM, id, CANCEL);
        }
    }

    /// Sends a ping.
    pub(super) fn ping(&mut self) {
        put_frame(&mut self.output, PING, 0, 0, &[0; 8]);
    }

    /// Delays the responses to pings, so that the server takes this client for a distant one.
    pub(super) fn delay_pongs(&mut self, delay: Duration) {
        self.pong_delay = delay;
    }

    /// Returns the server's window for a new call, in bytes.
    pub(super) fn initial_window(&self) -> i64 {
        self.initial_window
    }

    /// Returns the server's limit of open calls. It closes a connection that often exceeds it.
    pub(super) fn calls_max(&self) -> usize {
        self.calls_max
    }

    /// Whether neither side has ended the call.
    pub fn is_open(&self, id: u32) -> bool {
        self.calls.contains_key(&id)
    }

    /// Whether the call has unsent data.
    pub fn is_sending(&self, id: u32) -> bool {
        self.calls.get(&id).is_some_and(|call| !call.chunks.is_empty())
    }

    /// Whether the call has received a part of a message. A refused gRPC call has none.
    pub fn has_response(&self, id: u32) -> bool {
        self.responded.contains(&id)
    }

    /// Sends and receives for `duration`. Returns the number of received bytes.
    ///
    /// Errors: the server has closed the connection, or has sent GOAWAY.
    pub async fn exchange(&mut self, duration: Duration) -> io::Result<usize> {
        let mut end = std::pin::pin!(tokio::time::sleep(duration));
        let mut received = 0;
        if self.receiving == Window::Slow {
            put_number_frame(&mut self.output, WINDOW_UPDATE, 0, FRAME_BYTES_MAX as u32);
        }
        loop {
            self.respond_to_pings();
            self.fill_output();
            self.input.reserve(BUFFER_BYTES);
            let is_reading = self.receiving != Window::Unread || self.responded.is_empty();
            let write = async {
                if self.output.is_empty() {
                    self.writer.flush().await?;
                    std::future::pending::<()>().await;
                }
                self.writer.write_buf(&mut self.output).await
            };
            tokio::select! {
                () = &mut end => return Ok(received),
                written = write => drop(written?),
                read = self.reader.read_buf(&mut self.input), if is_reading => {
                    match read? {
                        0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                        bytes => received += bytes,
                    }
                    self.receive_frames()?;
                }
            }
        }
    }

    fn respond_to_pings(&mut self) {
        while let Some((_, payload)) = self
            .pings
            .pop_front_if(|(arrived, _)| arrived.elapsed() >= self.pong_delay)
        {
            put_frame(&mut self.output, PING, ACK, 0, &payload);
        }
    }

    /// Moves data to the output as far as the windows allow, the oldest call first.
    fn fill_output(&mut self) {
        while self.window > 0
            && self.output.len() < BUFFER_BYTES
            && let Some(&id) = self.sendable.first()
        {
            let call = self.calls.get_mut(&id).filter(|call| call.window > 0);
            let Some((mut chunk, call)) = call.and_then(|call| Some((call.chunks.pop_front()?, call))) else {
                self.sendable.remove(&id);
                continue;
            };
            let window = self.window.min(call.window) as usize;
            let data = chunk.split_to(chunk.len().min(window).min(FRAME_BYTES_MAX));
            if !chunk.is_empty() {
                call.chunks.push_front(chunk);
            }
            call.window -= data.len() as i64;
            self.window -= data.len() as i64;
            let is_last = call.ends && call.chunks.is_empty();
            let flags = if is_last { END_STREAM } else { 0 };
            put_frame(&mut self.output, DATA, flags, id, &data);
        }
    }

    /// Handles all complete frames of the input.
    fn receive_frames(&mut self) -> io::Result<()> {
        let mut data_bytes = 0;
        while let Some(mut header) = self.input.get(..FRAME_HEADER_BYTES) {
            let len = header.get_uint(3) as usize;
            let kind = header.get_u8();
            let flags = header.get_u8();
            let id = header.get_u32();
            if self.input.len() < FRAME_HEADER_BYTES + len {
                break;
            }
            self.input.advance(FRAME_HEADER_BYTES);
            let mut payload = self.input.split_to(len);
            match kind {
                DATA if len > 0 => {
                    data_bytes += len as u32;
                    self.responded.insert(id);
                }
                SETTINGS if flags & ACK == 0 => self.apply_settings(&payload),
                PING if flags & ACK == 0 => self.pings.push_back((Instant::now(), payload)),
                WINDOW_UPDATE if id == 0 => self.window += i64::from(payload.get_u32()),
                WINDOW_UPDATE => self.widen(id, payload.get_u32().into()),
                GOAWAY => {
                    let _last_id = payload.get_u32();
                    let code = payload.get_u32();
                    let reason = String::from_utf8_lossy(&payload);
                    return Err(io::Error::other(format!("GOAWAY with code {code}: {reason}")));
                }
                _ => {}
            }
            if kind == RST_STREAM || matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                self.calls.remove(&id);
            }
        }
        if data_bytes > 0 && self.receiving != Window::Slow {
            put_number_frame(&mut self.output, WINDOW_UPDATE, 0, data_bytes);
        }
        Ok(())
    }

    fn apply_settings(&mut self, mut settings: &[u8]) {
        while settings.has_remaining() {
            let name = settings.get_u16();
            let value = i64::from(settings.get_u32());
            if name == MAX_CONCURRENT_STREAMS {
                self.calls_max = value as usize;
            } else if name == INITIAL_WINDOW_SIZE {
                for id in Vec::from_iter(self.calls.keys().copied()) {
                    self.widen(id, value - self.initial_window);
                }
                self.initial_window = value;
            }
        }
        put_frame(&mut self.output, SETTINGS, ACK, 0, &[]);
    }

    fn widen(&mut self, id: u32, bytes: i64) {
        if let Some(call) = self.calls.get_mut(&id) {
            call.window += bytes;
            self.sendable.insert(id);
        }
    }
}

fn put_frame(output: &mut BytesMut, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    output.put_uint(payload.len() as u64, 3);
    output.put_slice(&[kind, flags]);
    output.put_u32(id);
    output.put_slice(payload);
}

/// Appends a frame whose payload is one number.
fn put_number_frame(output: &mut BytesMut, kind: u8, id: u32, number: u32) {
    let mut payload = Vec::new();
    payload.put_u32(number);
    put_frame(output, kind, 0, id, &payload);
}
