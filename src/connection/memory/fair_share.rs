//! Chooses which connections to cut off when memory runs out and other clients are waiting.
//!
//! Twice a second, one of the waiting tasks runs a *round*. The round measures each connection's progress as
//! the message bytes transferred since the previous round; pings and other control frames do not count.
//!
//! A *reader* is a connection that is reading its responses, and so will release its memory by itself. It is
//! only cut off for an *urgent* task, one whose call is about to fail. Any other connection can be cut off
//! for any waiting task. Readers have no minimum rate, because that would punish honest clients on slow
//! links. In return, a slow reader can delay other clients' large calls by about half the admission timeout.
//!
//! Memory is shared between users in the same way, so a user gains nothing by opening more connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::budget::Purpose;
use super::connection::{ClientId, Connection, Count};

/// Minimum time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Memory must have been scarce for this long before any connection is cut off.
pub const SHORTAGE_MIN: Duration = Duration::from_secs(1);
/// A shortage is over once no round has run for this long.
const SHORTAGE_GAP: Duration = Duration::from_secs(2);
/// A connection with an unfinished message counts as stalled after this long without progress.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// Added to every measured rate, in bytes per second, so that among connections making no progress, the one
/// holding the most memory ranks as the slowest.
const RATE_MIN: f64 = 1024.0;

/// Why a connection is cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It holds more than its fair share while others wait.
    AboveShare,
    /// All connections of its user together hold more than the share of a user.
    AboveUserShare,
    /// It holds memory without making progress while others wait.
    Stalled,
    /// The memory that arrives without admission has reached its limit.
    Flooding,
    /// The leader has cut off its forwarded calls.
    Forwarded,
}

impl Cause {
    /// Returns the label for metrics and logs.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Cause::AboveShare => "above_share",
            Cause::AboveUserShare => "above_user_share",
            Cause::Stalled => "stalled",
            Cause::Flooding => "flooding",
            Cause::Forwarded => "forwarded",
        }
    }

    /// Returns the error text for a connection that holds `held` bytes.
    pub(crate) fn explain(self, held: u64, share: u64) -> String {
        let why = match self {
            Cause::AboveShare => format!("while other clients wait, and its share is {share} bytes"),
            Cause::AboveUserShare => "while other users wait, and its user exceeds its share".to_owned(),
            Cause::Stalled => "while other clients wait, and a message makes no progress".to_owned(),
            Cause::Forwarded => "here, and more on the leader, where other clients wait".to_owned(),
            Cause::Flooding => {
                "of which too much is in unread responses and in the buffers of streams".to_owned()
            }
        };
        format!(
            "client cut off: this connection holds {held} bytes of memory {why}; read all responses, use \
             fewer calls and watches, or raise --client-memory-bytes"
        )
    }
}

/// Returns the max-min fair share of `budget`: connections that hold less leave the rest to the others. One
/// share stays free for a new connection. `held` has the bytes of each connection.
pub fn max_min_share(mut held: Vec<u64>, mut budget: u64) -> u64 {
    held.sort_unstable();
    let mut shares = held.len() as u64 + 1;
    for bytes in held {
        if bytes > budget / shares {
            break;
        }
        budget -= bytes;
        shares -= 1;
    }
    budget / shares
}

/// Returns the users that hold more than their share of `budget`. The connections without a user count as one
/// user.
pub fn users_above_share(clients: &[Arc<Connection>], budget: u64) -> BTreeSet<u64> {
    let mut held = BTreeMap::new();
    for client in clients {
        *held.entry(client.user()).or_insert(0) += client.get(Count::Memory);
    }
    // The user with the least memory is never above its share, and so neither is the only one.
    let least = held.values().copied().min().unwrap_or(0);
    let share = max_min_share(held.values().copied().collect(), budget).max(least);
    held.retain(|_, held| *held > share);
    held.into_keys().collect()
}

/// Returns the connections with the most `held` bytes, so that the others have at most `bytes_max`.
pub fn flooding(
    mut clients: Vec<Arc<Connection>>,
    held: fn(&Connection) -> u64,
    bytes_max: u64,
) -> Vec<Arc<Connection>> {
    clients.sort_by_cached_key(|client| held(client));
    let mut bytes = 0;
    clients.retain(|client| {
        bytes += held(client);
        bytes > bytes_max
    });
    clients
}

/// A task waiting for memory. The smallest demand is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demand {
    pub is_user_above_share: bool,
    /// Bytes that its connection holds.
    pub held: u64,
    /// Bytes that it waits for.
    pub wanted: u64,
    pub client: ClientId,
}

impl Demand {
    /// Stores this demand in `smallest`, unless that is smaller.
    pub fn keep_if_smallest(self, smallest: &mut Option<Demand>) {
        *smallest = Some(smallest.map_or(self, |other| other.min(self)));
    }
}

/// The memory shortage as one round sees it.
pub struct Shortage {
    /// Bytes that one connection may keep.
    pub share: u64,
    /// Bytes of an idle connection, which it may keep even if its user is above its share.
    pub idle_bytes: u64,
    pub users_above_share: BTreeSet<u64>,
    /// Bytes by which the budget is exceeded.
    pub excess: u64,
    /// Memory for all clients, in bytes.
    pub budget: u64,
    /// The tasks that wait, and the smallest one that was served since the previous round.
    pub waiters: Vec<Demand>,
    /// The urgent tasks, and the smallest one that has given up since the previous round.
    pub urgent: Vec<Demand>,
    /// Whether a task has received memory since the previous round.
    pub is_moving: bool,
    pub admission_timeout: Duration,
}

/// What a set of waiting tasks may take from other connections.
#[derive(Clone, Copy)]
struct Claim {
    smallest: Demand,
    /// Bytes that each connection may keep.
    held_max: u64,
    /// Bytes that must be released.
    lacking: u64,
}

impl Shortage {
    fn claim(&self, waiters: &[Demand]) -> Option<Claim> {
        let smallest = *waiters.iter().min()?;
        // A connection above its share may be waiting too, but only larger ones are cut off for it.
        let held_max = self.share.max(smallest.held);
        let entitled = waiters.iter().filter(|waiter| waiter.held <= held_max);
        let wanted: u64 = entitled.map(|waiter| self.share.min(waiter.wanted)).sum();
        Some(Claim {
            smallest,
            held_max,
            lacking: self.excess + wanted + 1,
        })
    }
}

/// The state of a connection in one round.
#[derive(Clone, Copy)]
struct MessageProgress {
    /// Message bytes transferred in both directions (`bytes`), and in responses alone (`sent`).
    bytes: u64,
    sent: u64,
    held: u64,
    /// When it last made progress, or had no unfinished message.
    at: Instant,
    /// When it last read a part of a response in this shortage.
    read_at: Option<Instant>,
    /// When it was last fast enough to transfer all the memory it holds within the admission timeout.
    fast_at: Option<Instant>,
}

impl MessageProgress {
    fn measure(client: &Connection, before: Option<Self>, now: Instant) -> Self {
        let sent = client.get(Count::SentBytes);
        let bytes = client.get(Count::ReceivedBytes) + sent;
        // A connection that waits for memory is not stalled.
        let owes = client.get(Count::Unfinished) > 0 && client.get(Count::Waiters) == 0;
        let unchanged = before.filter(|before| owes && before.bytes == bytes);
        Self {
            bytes,
            sent,
            held: client.get(Count::Memory),
            at: unchanged.map_or(now, |before| before.at),
            read_at: before.and_then(|before| (sent > before.sent).then_some(now).or(before.read_at)),
            fast_at: before.and_then(|before| before.fast_at),
        }
    }

    fn is_reader(&self, client: &Connection, now: Instant) -> bool {
        let in_flight = Purpose::IN_FLIGHT.map(|purpose| client.held_for(purpose));
        // With no unfinished message, the client is waiting for us, perhaps because of a slow disk.
        let reads =
            client.get(Count::Unfinished) == 0 || self.read_at.is_some_and(|at| now < at + STALLED_AFTER);
        reads && in_flight.iter().sum::<u64>() > self.held / 2
    }
}

/// A connection that may be cut off.
struct Candidate {
    client: Arc<Connection>,
    is_reader: bool,
    cause: Cause,
    held: u64,
    /// How long it would take, at its current rate, to transfer as many bytes as it holds.
    transfer_time: Duration,
    /// It is spared if cutting off others already releases this many bytes.
    lacking: u64,
}

/// Picks just enough candidates to release the missing memory. Readers go last; the others are ordered by
/// cause, and then slowest first.
fn select(mut candidates: Vec<Candidate>) -> Vec<(Arc<Connection>, Cause)> {
    candidates.sort_by_key(|each| (each.is_reader, each.cause, Reverse(each.transfer_time)));
    let mut released = 0;
    let needed = candidates.into_iter().map_while(|candidate| {
        let is_needed = released < candidate.lacking;
        released += candidate.held;
        is_needed.then_some((candidate.client, candidate.cause))
    });
    needed.collect()
}

/// The rounds of the current shortage.
#[derive(Default)]
pub struct ShortageRounds {
    /// Time of the first round.
    first_at: Option<Instant>,
    /// Time of the last round.
    last_at: Option<Instant>,
    /// Time of the last round in which the queue moved.
    moved_at: Option<Instant>,
    progress: BTreeMap<ClientId, MessageProgress>,
}

impl ShortageRounds {
    pub fn is_due(&self, now: Instant) -> bool {
        self.last_at.is_none_or(|last| now >= last + ROUND_INTERVAL)
    }

    /// Runs a round, and returns the connections to cut off.
    ///
    /// A connection becomes a candidate if it exceeds its share, belongs to a user who exceeds theirs, or has
    /// stalled. Only as many candidates are cut off as it takes to serve the waiting tasks.
    ///
    /// For example, take a 64 MiB budget. Connection A holds 30 MiB and uploads at 1 MiB/s, B holds 34 MiB
    /// and uploads at 10 MiB/s, and C holds next to nothing and is waiting for 4 MiB. With one share kept
    /// free for a newcomer, a share is about 21 MiB, so both A and B are candidates. A would need 30 s to
    /// transfer what it holds and B only 3.4 s, so once the shortage has lasted a second, A is cut off. That
    /// frees more than C needs, and B is spared.
    ///
    /// If A were reading responses instead, it would be releasing memory by itself. It would then not be a
    /// candidate until C's call was about to fail, and B would be cut off in its place.
    pub fn run(
        &mut self,
        now: Instant,
        clients: Vec<Arc<Connection>>,
        shortage: &Shortage,
    ) -> Vec<(Arc<Connection>, Cause)> {
        if self.last_at.is_some_and(|last| now >= last + SHORTAGE_GAP) {
            *self = Self::default();
        }
        let mut previous = std::mem::take(&mut self.progress);
        let first = *self.first_at.get_or_insert(now);
        let last = self.last_at.replace(now).unwrap_or(now);
        self.moved_at = shortage.is_moving.then_some(now).or(self.moved_at);
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + shortage.admission_timeout);
        let any_claim = shortage.claim(&shortage.waiters);
        let urgent_claim = shortage.claim(&shortage.urgent);
        // If some user is above their share, other users' large connections are spared.
        let has_user_above = clients.iter().any(|client| {
            shortage.users_above_share.contains(&client.user())
                && client.get(Count::Memory) > shortage.idle_bytes
        });
        let mut candidates = Vec::new();
        for client in clients {
            let before = previous.remove(&client.id);
            let progress = MessageProgress::measure(&client, before, now);
            let progress = self.progress.entry(client.id).or_insert(progress);
            // The rate of a new connection is not known yet.
            let Some(before) = before.filter(|before| before.bytes <= progress.bytes) else {
                continue;
            };
            // Memory that it was only just granted says nothing about its speed.
            let held = progress.held.min(before.held);
            let rate = (progress.bytes - before.bytes) as f64 / (now - last).as_secs_f64();
            let transfer_time = Duration::from_secs_f64(held as f64 / (rate + RATE_MIN));
            if transfer_time < shortage.admission_timeout {
                progress.fast_at = Some(now);
            }
            let is_reader = progress.is_reader(&client, now);
            let claim = if is_reader { urgent_claim } else { any_claim };
            // No connection is cut off for its own calls.
            let Some(claim) = claim.filter(|claim| claim.smallest.client != client.id) else {
                continue;
            };
            let waiter = claim.smallest;
            // While the queue is moving, a connection that turns its memory over within a second is just
            // busy.
            let is_busy = shortage.is_moving && transfer_time < SHORTAGE_MIN;
            // Cutting off such a reader would only replace a running call with a similar one.
            let is_similar = is_reader && held <= 2 * waiter.wanted;
            // Without an unfinished message, a client only waits for our own work, however long that takes.
            let keeps_up = client.get(Count::Unfinished) == 0 || is_recent(progress.fast_at);
            let is_spared = is_busy || is_similar && keeps_up && is_recent(self.moved_at);
            let is_user_above = shortage.users_above_share.contains(&client.user());
            let cause = if held > claim.held_max && !is_spared && (is_user_above || !has_user_above) {
                Cause::AboveShare
            } else if held > shortage.idle_bytes && !is_busy && is_user_above && !waiter.is_user_above_share {
                Cause::AboveUserShare
            } else if now >= progress.at + STALLED_AFTER && waiter.held <= shortage.budget / 2 {
                Cause::Stalled
            } else {
                continue;
            };
            candidates.push(Candidate {
                client,
                is_reader,
                cause,
                held,
                transfer_time,
                lacking: claim.lacking,
            });
        }
        if now < first + SHORTAGE_MIN {
            return Vec::new();
        }
        select(candidates)
    }
}
