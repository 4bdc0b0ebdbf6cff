//! Selects the connections that are cut off while others wait for memory.
//!
//! The tasks that wait run a *round* twice a second. A round measures the progress of each connection: the
//! bytes of messages since the previous round. Pings and other frames are no progress.
//!
//! Users share the memory in the same way as connections, so that more connections give a user no advantage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::connection::{ClientId, Connection, Count};

/// Minimum time between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// No connection is cut off before memory has been short for this time.
const SHORTAGE_MIN: Duration = Duration::from_secs(1);
/// A shortage has ended if no round runs for this time.
const SHORTAGE_GAP: Duration = Duration::from_secs(2);
/// A connection with an unfinished message is stalled after this time without progress.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// Added to each rate, in bytes per second. Of the connections without progress, the largest is then the
/// slowest.
const RATE_MIN: f64 = 1024.0;

/// Why a connection is cut off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    AboveShare,
    /// All connections of its user together hold more than the share of a user.
    AboveUserShare,
    Stalled,
    /// The memory that arrives without admission has reached its limit.
    Flooding,
    /// The leader has cut off its forwarded calls.
    Forwarded,
}

impl Cause {
    /// Returns the label for metrics and logs.
    pub fn label(self) -> &'static str {
        match self {
            Cause::AboveShare => "above_share",
            Cause::AboveUserShare => "above_user_share",
            Cause::Stalled => "stalled",
            Cause::Flooding => "flooding",
            Cause::Forwarded => "forwarded",
        }
    }

    /// Returns the error text for a connection that holds `held` bytes.
    pub fn explain(self, held: u64, share: u64) -> String {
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
        (budget, shares) = (budget - bytes, shares - 1);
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

/// Returns the connections with the most buffers, so that the others have at most `bytes_max`.
pub fn flooding(mut clients: Vec<Arc<Connection>>, bytes_max: u64) -> Vec<Arc<Connection>> {
    clients.sort_by_cached_key(|client| client.get(Count::Buffered));
    let mut bytes = 0;
    clients.retain(|client| {
        bytes += client.get(Count::Buffered);
        bytes > bytes_max
    });
    clients
}

/// A task that waits for memory. The smallest one is served first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Demand {
    pub is_user_above_share: bool,
    /// Bytes that its connection holds.
    pub held: u64,
    /// Bytes that it waits for.
    pub wanted: u64,
    pub client: ClientId,
}

/// The memory that is lacking.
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
    /// Whether a task has received memory since the previous round.
    pub is_moving: bool,
}

struct MessageProgress {
    bytes: u64,
    held: u64,
    /// When it last made progress, or had no unfinished message.
    at: Instant,
}

/// The rounds of the current shortage.
#[derive(Default)]
pub struct ShortageRounds {
    /// Times of the first and of the last round.
    times: Option<(Instant, Instant)>,
    progress: BTreeMap<ClientId, MessageProgress>,
}

impl ShortageRounds {
    pub fn is_due(&self, now: Instant) -> bool {
        self.times.is_none_or(|(_, last)| now >= last + ROUND_INTERVAL)
    }

    /// Runs a round, and returns the connections to cut off: as few as free enough memory.
    pub fn run(
        &mut self,
        now: Instant,
        clients: Vec<Arc<Connection>>,
        shortage: &Shortage,
    ) -> Vec<(Arc<Connection>, Cause)> {
        let mut before = std::mem::take(&mut self.progress);
        let (first, last) = self
            .times
            .filter(|(_, last)| now < *last + SHORTAGE_GAP)
            .unwrap_or_else(|| {
                before.clear();
                (now, now)
            });
        self.times = Some((first, now));
        // A connection above its share may also wait, but only larger ones are cut off for it.
        let smallest = shortage.waiters.iter().min();
        let held_max = shortage
            .share
            .max(smallest.map_or(u64::MAX, |waiter| waiter.held));
        // The large connections of other users are then spared.
        let has_user_above = clients.iter().any(|client| {
            shortage.users_above_share.contains(&client.user())
                && client.get(Count::Memory) > shortage.idle_bytes
        });
        let mut candidates = Vec::new();
        for client in clients {
            let bytes = client.get(Count::ReceivedBytes) + client.get(Count::SentBytes);
            let before = before.remove(&client.id).filter(|before| before.bytes <= bytes);
            // A connection that waits for memory is not stalled.
            let owes = client.get(Count::Unfinished) > 0 && client.get(Count::Waiters) == 0;
            let unchanged = before.as_ref().filter(|before| owes && before.bytes == bytes);
            let at = unchanged.map_or(now, |before| before.at);
            let held = client.get(Count::Memory);
            self.progress
                .insert(client.id, MessageProgress { bytes, held, at });
            // The rate of a new connection is not known yet.
            let Some(before) = before else { continue };
            // No connection is cut off for its own calls.
            let Some(waiter) = smallest.filter(|waiter| waiter.client != client.id) else {
                continue;
            };
            // Memory that it has just received says nothing about its speed.
            let held = held.min(before.held);
            let rate = (bytes - before.bytes) as f64 / (now - last).as_secs_f64();
            let seconds = held as f64 / (rate + RATE_MIN);
            // While the queue moves, a connection that transfers all its memory within a second is only busy.
            let is_busy = shortage.is_moving && seconds < 1.0;
            let is_user_above = shortage.users_above_share.contains(&client.user());
            if held > held_max && !is_busy && (is_user_above || !has_user_above) {
                candidates.push((Cause::AboveShare, seconds, held, client));
            } else if held > shortage.idle_bytes && !is_busy && is_user_above && !waiter.is_user_above_share {
                candidates.push((Cause::AboveUserShare, seconds, held, client));
            } else if now >= at + STALLED_AFTER && waiter.held <= shortage.budget / 2 {
                candidates.push((Cause::Stalled, seconds, held, client));
            }
        }
        if now < first + SHORTAGE_MIN {
            return Vec::new();
        }
        candidates.sort_by(|a, b| a.0.cmp(&b.0).then(b.1.total_cmp(&a.1)));
        let entitled = shortage.waiters.iter().filter(|waiter| waiter.held <= held_max);
        let wanted: u64 = entitled.map(|waiter| shortage.share.min(waiter.wanted)).sum();
        let mut lacking = shortage.excess + wanted + 1;
        let needed = candidates.into_iter().map_while(|(cause, _, held, client)| {
            let is_needed = lacking > 0;
            lacking = lacking.saturating_sub(held);
            is_needed.then_some((client, cause))
        });
        needed.collect()
    }
}
