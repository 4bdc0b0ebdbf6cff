//! Transfers Raft snapshots between members.
//!
//! A snapshot contains the whole store, so a transfer has to survive broken connections and run in bounded
//! memory. The [`SnapshotSender`] streams an export of its store as numbered, checksummed chunks, and keeps
//! each one until it is acknowledged; a [`send_window::SendWindow`] limits how many are outstanding. The
//! [`SnapshotReceiver`] verifies each chunk, writes it to a staged store next to the live one, and
//! acknowledges how many chunks it has staged. Once the staged store is complete, Raft installs it.
//!
//! If the connection breaks, the sender reconnects within the same call and resumes after the last staged
//! chunk. There is no timeout for the transfer as a whole, because the connection fails if the other member
//! is lost.

mod builder;
mod chunker;
mod discard;
mod incoming;
mod parts;
mod receiver;
mod send_window;
mod sender;
#[cfg(test)]
pub(super) mod tests;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nezha_api::peer;
use parking_lot::Mutex;

use crate::log::catch_up_limiter::CatchUpLimiter;
use nezha_gc::rate_limiter::{RateLimiter, UNBOUNDED};

use crate::timing::Timing;
pub(super) use builder::SnapshotBuilder;
pub use chunker::ChunkWriter;
pub(super) use chunker::{Snapshot, SnapshotData, SnapshotStream};
pub use incoming::{IncomingSnapshot, SnapshotRefusal, SnapshotStep};
pub(super) use receiver::{SnapshotInstaller, SnapshotReceiver, SnapshotResponses};
pub(super) use sender::{SnapshotSender, SnapshotTransport};

/// Timeouts of a snapshot transfer.
#[derive(Debug, Clone, Copy)]
pub(super) struct TransferTimeouts {
    /// Keep-alive interval of an idle connection, on both sides, and the longest pause before a reconnect.
    pub(super) keep_alive: Duration,
    /// The sender aborts the transfer if its connections keep failing for this long without progress. The
    /// receiver aborts it if writing a chunk takes longer than this.
    pub(super) progress: Duration,
    /// The receiver discards the staged chunks after this long without a connection.
    pub(super) idle: Duration,
}

impl TransferTimeouts {
    pub(super) fn new(timing: Timing) -> Self {
        Self {
            keep_alive: timing.repeat_interval(),
            progress: timing.snapshot_timeout(),
            // Longer than the sender retries, so that a sender that reconnects finds its chunks.
            idle: timing.snapshot_timeout() * 5 / 2,
        }
    }
}

/// Timeouts and rate limits of outgoing snapshots and backups. Each transfer uses its own clone, and all
/// clones share `rate`.
#[derive(Debug, Clone)]
pub struct TransferLimits {
    timeouts: TransferTimeouts,
    rate: u64,
    rate_limiter: Arc<Mutex<RateLimiter>>,
    catch_up_limiter: CatchUpLimiter,
}

impl TransferLimits {
    /// `bytes_per_second`: limit for all transfers together; 0: unlimited. `catch_up_limiter` limits them
    /// while clients write.
    pub(super) fn new(
        bytes_per_second: u64,
        timeouts: TransferTimeouts,
        catch_up_limiter: CatchUpLimiter,
    ) -> TransferLimits {
        let rate = match bytes_per_second {
            0 => UNBOUNDED,
            rate => rate,
        };
        TransferLimits {
            timeouts,
            rate,
            rate_limiter: Arc::new(Mutex::new(RateLimiter::new(Instant::now()))),
            catch_up_limiter,
        }
    }

    /// Counts `bytes` as sent, and returns when the next chunk may be read.
    fn request(&mut self, bytes: u64) -> Instant {
        let catch_up_at = self.catch_up_limiter.consume(bytes);
        let mut rate_limiter = self.rate_limiter.lock();
        rate_limiter.consume(Instant::now(), bytes, self.rate);
        rate_limiter.available_at().max(catch_up_at)
    }

    /// Counts `bytes` of a backup as sent, and returns when its next chunk may be read. A backup has half the
    /// rate of a lagging member, because it need not overtake the writes.
    pub fn request_for_backup(&mut self, bytes: u64) -> Instant {
        // `request` charges the catch-up limiter a second time, which halves its rate.
        self.catch_up_limiter.consume(bytes);
        self.request(bytes)
    }
}

/// Checksum of a chunk, as `SnapshotChunk` in peer.proto defines it.
fn chunk_checksum(number: u64, data: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&number.to_le_bytes());
    hasher.update(data);
    hasher.finalize()
}

fn part(part: peer::snapshot_part::Part) -> peer::SnapshotPart {
    peer::SnapshotPart { part: Some(part) }
}

fn response(progress: peer::snapshot_response::Progress) -> peer::SnapshotResponse {
    peer::SnapshotResponse {
        progress: Some(progress),
    }
}
