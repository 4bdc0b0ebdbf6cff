//! The ways in which the bad neighbour misbehaves, and the bodies that it sends.

use std::fmt;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

use super::requests::{REQUESTS, Request, grpc_prefix};

/// Sizes that [`Way::StalledLarge`] announces in turn: slightly less than each limit of a request.
const LARGE_BYTES: [usize; 5] = [60 << 20, 30 << 20, 15 << 20, 1 << 20, 60 << 10];
/// Size that [`Way::StalledSmall`] announces. All methods accept it.
const SMALL_BYTES: usize = 500;
/// Maximum number of bytes that a stalled call sends.
const PART_BYTES_MAX: usize = 200 << 10;
/// Size of a batch of requests on a stream.
const BATCH_BYTES: usize = 64 << 10;

/// A way to misbehave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Reads the socket and responds to pings, but its flow-control window admits no byte of a response.
    ZeroWindow,
    /// Stops reading the socket at the first response.
    UnreadSocket,
    /// Reads all responses, but so slowly that other clients cannot wait for its memory.
    SlowReader,
    /// Announces large messages, and sends only a part of each.
    StalledLarge,
    /// Announces small messages, and sends only a part of each.
    StalledSmall,
    /// Sends its requests one byte at a time.
    SingleBytes,
    /// Opens very many calls; with HTTP/1.1, very many connections.
    ManyCalls,
    /// Sends very many requests on a stream, such as those that create watches.
    ManyMessages,
    /// Cancels each call at once.
    Cancels,
}

impl Way {
    /// All ways.
    pub const ALL: [Way; 9] = [
        Way::ZeroWindow,
        Way::UnreadSocket,
        Way::StalledLarge,
        Way::StalledSmall,
        Way::SingleBytes,
        Way::ManyCalls,
        Way::ManyMessages,
        Way::Cancels,
        Way::SlowReader,
    ];

    fn name(self) -> &'static str {
        match self {
            Way::ZeroWindow => "zero-window",
            Way::UnreadSocket => "unread-socket",
            Way::SlowReader => "slow-reader",
            Way::StalledLarge => "stalled-large",
            Way::StalledSmall => "stalled-small",
            Way::SingleBytes => "single-bytes",
            Way::ManyCalls => "many-calls",
            Way::ManyMessages => "many-messages",
            Way::Cancels => "cancels",
        }
    }

    /// Whether no request is ever complete.
    pub(super) fn is_stalled(self) -> bool {
        matches!(self, Way::StalledLarge | Way::StalledSmall)
    }
}

/// The protocol of the calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC on one connection.
    Grpc,
    /// JSON on one HTTP/2 connection.
    JsonHttp2,
    /// JSON with one HTTP/1.1 connection for each call. Does not support TLS.
    JsonHttp1,
}

/// The behaviour of a bad neighbour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attack {
    /// The request of all calls.
    pub request: &'static Request,
    /// The gRPC path of the calls, or their JSON path without the prefix `/v3/`.
    pub path: &'static str,
    /// Whether the calls use gRPC or the JSON gateway.
    pub protocol: Protocol,
    /// How it misbehaves.
    pub way: Way,
    /// Delay of its responses to HTTP/2 pings. A delay earns a larger flow-control window.
    pub pong_delay: Duration,
}

/// The body of a call.
#[derive(Clone)]
pub(super) struct Body {
    /// The `Content-Length` of a call in JSON.
    pub announced: usize,
    pub data: Bytes,
}

impl Attack {
    /// Returns an attack for each way that applies to the request and the protocol.
    pub fn each_way(request: &'static Request, path: &'static str, protocol: Protocol) -> Vec<Attack> {
        let applies = |way: &Way| match way {
            Way::ZeroWindow => protocol != Protocol::JsonHttp1,
            Way::SlowReader => !request.load.is_empty(),
            Way::ManyMessages => request.is_stream(),
            _ => true,
        };
        let attack = |way| Attack {
            request,
            path,
            protocol,
            way,
            pong_delay: Duration::ZERO,
        };
        Way::ALL.into_iter().filter(applies).map(attack).collect()
    }

    /// Draws an attack over gRPC that puts a load on a member and writes nothing. The checkers of the fault
    /// harness must know each write, because some watches cover all keys.
    pub fn draw_read_only(rng: &mut StdRng) -> Attack {
        let attacks: Vec<Attack> = REQUESTS
            .iter()
            .filter(|request| !request.load.is_empty())
            .flat_map(|request| Attack::each_way(request, request.path, Protocol::Grpc))
            .filter(|attack| !attack.request.proposes || attack.way.is_stalled())
            .collect();
        *attacks.choose(rng).expect("the table has reads")
    }

    /// Returns the path in the HTTP request.
    pub(super) fn http_path(&self) -> String {
        match self.protocol {
            Protocol::Grpc => self.path.to_owned(),
            Protocol::JsonHttp2 | Protocol::JsonHttp1 => format!("/v3/{}", self.path),
        }
    }

    /// Returns the bodies that the calls use in turn.
    pub(super) fn bodies(&self) -> Result<Vec<Body>> {
        let message = match self.protocol {
            Protocol::Grpc => self.request.grpc()?,
            Protocol::JsonHttp2 | Protocol::JsonHttp1 => self.request.json(),
        };
        let data = match self.way {
            Way::StalledLarge => return Ok(self.unfinished_bodies(&LARGE_BYTES)),
            Way::StalledSmall => return Ok(self.unfinished_bodies(&[SMALL_BYTES])),
            Way::ZeroWindow | Way::UnreadSocket | Way::SlowReader | Way::ManyMessages
                if self.request.is_stream() =>
            {
                message.repeat(BATCH_BYTES.div_ceil(message.len())).into()
            }
            _ => message,
        };
        let announced = data.len();
        Ok(vec![Body { announced, data }])
    }

    /// Returns two bodies for each size: one with a single byte of the message, and one with a larger part.
    fn unfinished_bodies(&self, sizes: &[usize]) -> Vec<Body> {
        let body = |announced, part| {
            let mut data = match self.protocol {
                Protocol::Grpc => grpc_prefix(announced),
                Protocol::JsonHttp2 | Protocol::JsonHttp1 => Vec::new(),
            };
            data.resize(data.len() + part, b' ');
            let data = data.into();
            Body { announced, data }
        };
        let both = |size: &usize| [body(*size, 1), body(*size, PART_BYTES_MAX.min(size / 2))];
        sizes.iter().flat_map(both).collect()
    }
}

impl fmt::Display for Attack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            Protocol::Grpc => "grpc",
            Protocol::JsonHttp2 => "json-http2",
            Protocol::JsonHttp1 => "json-http1",
        };
        write!(f, "{} {protocol} {}", self.way.name(), self.http_path())?;
        match self.request.load {
            "" => Ok(()),
            load => write!(f, " {load}"),
        }
    }
}
