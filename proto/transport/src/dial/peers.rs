//! The state that all connections from one member to another share.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpStream, lookup_host};

use super::addresses::Addresses;
use super::attempts::Attempts;
use crate::http2_stream::ByteStream;
use crate::progress::{PROGRESS_TIMEOUT, SharedSilence, set_socket_options};

/// Number of peers above which those without a channel are forgotten.
const PEERS_MAX: usize = 256;

/// The waits of connections between members.
#[derive(Debug, Clone, Copy)]
pub struct PeerWaits {
    /// Time after which another attempt or name lookup starts. The silent one continues.
    pub redial: Duration,
    /// Time after which a silent attempt ends.
    pub attempt_timeout: Duration,
    /// Time without a received byte before a ping.
    pub ping_interval: Duration,
    /// Time without a received byte after which a connection for small messages ends.
    pub pong_timeout: Duration,
    /// Time after which any connection ends if the other machine acknowledges no packet.
    pub ack_timeout: Duration,
}

/// The peers of a member, by `host:port`.
pub(super) struct Peers {
    waits: PeerWaits,
    by_addr: Mutex<BTreeMap<String, Arc<Peer>>>,
}

impl Peers {
    pub(super) fn new(waits: PeerWaits) -> Self {
        let by_addr = Mutex::default();
        Self { waits, by_addr }
    }

    pub(super) fn get(&self, addr: &str) -> Arc<Peer> {
        let waits = self.waits;
        let mut by_addr = self.by_addr.lock();
        if by_addr.len() > PEERS_MAX {
            by_addr.retain(|_, peer| Arc::strong_count(peer) > 1);
        }
        let peer = by_addr.entry(addr.to_owned()).or_insert_with(|| {
            Arc::new(Peer {
                addr: addr.to_owned(),
                ack_timeout: waits.ack_timeout.min(PROGRESS_TIMEOUT),
                addresses: Addresses::new(waits.redial),
                attempts: Attempts::new(waits.redial, waits.attempt_timeout),
                silence: SharedSilence::new(waits.pong_timeout),
            })
        });
        peer.clone()
    }
}

/// One port of another member.
pub(super) struct Peer {
    addr: String,
    #[cfg_attr(
        not(target_os = "linux"),
        expect(dead_code, reason = "members run only on Linux")
    )]
    ack_timeout: Duration,
    pub(super) addresses: Addresses,
    pub(super) attempts: Arc<Attempts<Box<dyn ByteStream>>>,
    pub(super) silence: Arc<SharedSilence>,
}

impl Peer {
    /// Opens a TCP connection, without a timeout.
    pub(super) async fn connect_tcp(&self) -> io::Result<TcpStream> {
        let name = self.addr.clone();
        let lookup = async move { Ok(lookup_host(name).await?.collect()) };
        let candidates = self.addresses.resolve(lookup).await?;
        let stream = self.addresses.connect_any(candidates, TcpStream::connect).await?;
        set_socket_options(&stream)?;
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&stream).set_tcp_user_timeout(Some(self.ack_timeout))?;
        Ok(stream)
    }
}
