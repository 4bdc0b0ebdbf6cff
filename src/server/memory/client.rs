//! Identity and activity of one client connection.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::{Semaphore, SetOnce};
use tokio::time::Instant;

use super::ledger::PURPOSES;
use crate::platform::Mutex;

/// Maximum size of the large request messages of one connection that arrive at the same time, in bytes.
pub const UPLOAD_BYTES_MAX: u32 = 16 << 20;
/// Maximum number of reader threads for one connection. The member has more, so that others find a free one.
pub const READERS_MAX: usize = 48;
/// Maximum number of calls of one connection that are forwarded to the leader at the same time.
const FORWARDED_MAX: usize = 256;
/// Maximum number of bytes that the large ones of these calls send before the leader admits them.
const FORWARDED_BYTES_MAX: usize = 32 << 20;
/// Maximum number of bytes that these calls have on the stream that all connections share. Further calls use
/// their own streams, so that the writes of other clients do not wait behind them.
const SHARED_STREAM_BYTES_MAX: usize = 512 << 10;
/// Maximum number of proposals of one connection for which apply reads key ranges. Their cost does not depend
/// on their size, and the writes of all other clients wait for them.
pub const RANGE_WRITES_MAX: usize = 8;
/// Maximum number of tasks of one connection in each queue of the accountant. Further tasks wait outside,
/// where they cost no CPU time.
const QUEUED_MAX: usize = 32;
/// Maximum number of hashes and snapshots for etcd of one connection that run at the same time.
const HASHES_MAX: usize = 2;
/// Maximum size of the writes of one connection that are proposed or next in line, in bytes.
pub const PROPOSED_BYTES_MAX: u32 = 34 << 20;

/// Identifies a connection in the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    /// The member that has the connection and forwards its calls; 0 for this member.
    pub member: u64,
    /// Number of the connection on that member; 0 for the calls of the member itself.
    pub number: u64,
}

impl ClientId {
    /// Whether a member makes the calls itself, such as health checks and hashes.
    pub fn is_member(self) -> bool {
        self.number == 0
    }
}

/// A counter of a [`Client`].
#[derive(Debug, Clone, Copy)]
pub enum Count {
    /// Bytes of its permits.
    Memory,
    /// The part of its memory that has arrived without admission.
    Buffered,
    /// Calls since it has connected.
    Calls,
    /// Operations on its pipelines since it has connected.
    Operations,
    /// Calls whose response was not sent completely.
    OpenCalls,
    /// Bytes of request messages since it has connected.
    ReceivedBytes,
    /// Bytes of response messages since it has connected.
    SentBytes,
    /// Messages that it has not sent or not read completely.
    Unfinished,
    /// Bytes of requests that no handler has received yet, except large messages that are arriving.
    Input,
    /// Tasks that wait for memory.
    Waiters,
    /// Bytes for which its tasks in the queues wait.
    WantedBytes,
    Watches,
}

/// Limits the expensive calls of one connection, or of all connections of one user. Clones share the limits.
#[derive(Debug, Clone)]
pub struct Slots {
    /// Has [`READERS_MAX`] permits.
    pub readers: Arc<Semaphore>,
    /// Has [`RANGE_WRITES_MAX`] permits.
    pub range_writes: Arc<Semaphore>,
}

impl Default for Slots {
    fn default() -> Self {
        Self {
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            range_writes: Arc::new(Semaphore::new(RANGE_WRITES_MAX)),
        }
    }
}

/// Returns the address by which all limits count a client: its IPv4 address, or its /64 network of IPv6,
/// because one machine can use all these addresses.
pub fn host_of(address: SocketAddr) -> IpAddr {
    match address.ip().to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip => ip,
    }
}

/// A connection of a client.
#[derive(Debug)]
pub struct Client {
    pub id: ClientId,
    /// Address and port of the client.
    pub address: String,
    /// Common name in the certificate of the client; empty without one.
    pub name: String,
    /// See [`Client::user`].
    pub user_id: AtomicU64,
    /// Revision of the login of this user; 0 for a certificate.
    pub login_revision: AtomicU64,
    /// Why the connection must end. Only the accountant sets it.
    pub cut_off: SetOnce<String>,
    /// Has [`UPLOAD_BYTES_MAX`] permits.
    pub uploads: Arc<Semaphore>,
    /// Has [`PROPOSED_BYTES_MAX`] permits.
    pub proposals: Arc<Semaphore>,
    pub slots: Slots,
    /// Held by the stream that inflates the next compressed message.
    pub(super) inflating: tokio::sync::Mutex<()>,
    /// Slots of threads that compute a hash, or write a snapshot for etcd.
    pub hashes: Arc<Semaphore>,
    /// Has [`FORWARDED_BYTES_MAX`] permits.
    pub forwarded_bytes: Semaphore,
    /// Has [`SHARED_STREAM_BYTES_MAX`] permits.
    pub shared_stream_bytes: Semaphore,
    /// Slots of forwarded calls.
    pub forwarded: Semaphore,
    /// The hash of each read whose streamed response has expired recently, and the time of the expiry.
    pub expired_reads: Mutex<Vec<(u64, Instant)>>,
    /// Slots in the queues of the accountant.
    pub(super) queued: [Semaphore; PURPOSES],
    counts: [AtomicU64; Count::Watches as usize + 1],
}

impl Client {
    pub(super) fn new(id: ClientId, address: String, name: String) -> Self {
        Self {
            id,
            address,
            name,
            user_id: AtomicU64::new(0),
            login_revision: AtomicU64::new(0),
            cut_off: SetOnce::new(),
            uploads: Arc::new(Semaphore::new(UPLOAD_BYTES_MAX as usize)),
            proposals: Arc::new(Semaphore::new(PROPOSED_BYTES_MAX as usize)),
            slots: Slots::default(),
            inflating: tokio::sync::Mutex::default(),
            hashes: Arc::new(Semaphore::new(HASHES_MAX)),
            forwarded_bytes: Semaphore::new(FORWARDED_BYTES_MAX),
            shared_stream_bytes: Semaphore::new(SHARED_STREAM_BYTES_MAX),
            forwarded: Semaphore::new(FORWARDED_MAX),
            expired_reads: Mutex::default(),
            queued: std::array::from_fn(|_| Semaphore::new(QUEUED_MAX)),
            counts: Default::default(),
        }
    }

    /// Returns the id of the last user that has called on this connection; 0: none.
    pub fn user(&self) -> u64 {
        self.user_id.load(Ordering::Relaxed)
    }

    /// Returns the address by which limits count this client: see [`host_of`].
    pub fn host(&self) -> String {
        let address = self.address.parse();
        address.map_or_else(|_| String::new(), |address| host_of(address).to_string())
    }

    /// Returns the value of a counter.
    pub fn get(&self, count: Count) -> u64 {
        self.counts[count as usize].load(Ordering::Relaxed)
    }

    /// Increases a counter.
    pub fn add(&self, count: Count, amount: u64) {
        self.counts[count as usize].fetch_add(amount, Ordering::Relaxed);
    }

    pub(super) fn subtract(&self, count: Count, amount: u64) {
        self.counts[count as usize].fetch_sub(amount, Ordering::Relaxed);
    }

    /// Increases a counter until the result is dropped.
    pub fn count(self: &Arc<Self>, count: Count, amount: u64) -> Counted {
        self.add(count, amount);
        Counted {
            client: self.clone(),
            count,
            amount,
        }
    }
}

/// A part of a counter, which is subtracted when it is dropped.
#[derive(Debug)]
pub struct Counted {
    client: Arc<Client>,
    count: Count,
    amount: u64,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.client.subtract(self.count, self.amount);
    }
}

#[cfg(test)]
#[test]
fn all_addresses_of_one_machine_are_one_host() {
    let host = |address: &str| host_of(address.parse().unwrap());
    assert_eq!(host("[2001:db8::1]:1"), host("[2001:db8::ffff:2]:2"));
    assert_ne!(host("[2001:db8::1]:1"), host("[2001:db8:0:1::1]:1"));
    assert_eq!(host("[::ffff:10.0.0.1]:1"), host("10.0.0.1:2"));
    assert_ne!(host("[::ffff:10.0.0.1]:1"), host("[::ffff:10.0.0.2]:1"));
}
