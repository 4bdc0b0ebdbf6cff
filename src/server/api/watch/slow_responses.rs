//! Limits the memory of large watch responses that clients read slowly, or not at all. (I12)

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::server::memory::chunked_body::SentChunks;

/// A response that keeps less memory is not counted, because the limit of streams is sufficient.
const UNCOUNTED_BYTES_MAX: usize = 256 << 10;
/// Maximum memory of all slow responses, in bytes.
const SLOW_BYTES_MAX: usize = 256 << 20;
/// A response is slow if its client needs longer to read it. It then checks its progress at this interval.
const SLOW_AFTER: Duration = Duration::from_secs(1);
/// A response is stalled if its client has read nothing for this time.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Memory of one response, or of all that send the same revision from the cache.
struct Memory {
    bytes: usize,
    cached_revision: Option<u64>,
    /// When one of the clients has last read.
    read_at: Mutex<Instant>,
    is_evicted: AtomicBool,
}

/// The slow responses of a member.
#[derive(Default)]
pub(super) struct SlowResponses(Mutex<Vec<Weak<Memory>>>);

impl SlowResponses {
    /// Counts a response that keeps `bytes` in memory, until the future is dropped. Returns if the response
    /// must be aborted: there is no memory for it, or it has stalled and another one needs its memory. A
    /// counted response that makes progress is never aborted.
    pub(super) async fn evicted(&self, bytes: usize, cached_revision: Option<u64>, sent: &SentChunks) {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return std::future::pending().await;
        }
        sleep(SLOW_AFTER).await;
        let Some(memory) = self.count(bytes.min(SLOW_BYTES_MAX), cached_revision) else {
            return;
        };
        while !memory.is_evicted.load(Ordering::Relaxed) {
            let before = sent.get();
            sleep(SLOW_AFTER).await;
            if sent.get() > before {
                *memory.read_at.lock() = Instant::now();
            }
        }
    }

    fn count(&self, bytes: usize, cached_revision: Option<u64>) -> Option<Arc<Memory>> {
        let mut list = self.0.lock();
        let mut counted: Vec<_> = list.iter().filter_map(Weak::upgrade).collect();
        let is_same = |other: &&Arc<Memory>| {
            cached_revision.is_some() && other.cached_revision == cached_revision && other.bytes >= bytes
        };
        if let Some(shared) = counted.iter().find(is_same) {
            return Some(shared.clone());
        }
        let mut total = bytes + counted.iter().map(|memory| memory.bytes).sum::<usize>();
        counted.retain(|memory| {
            let is_evicted = total > SLOW_BYTES_MAX && memory.read_at.lock().elapsed() >= STALLED_AFTER;
            memory.is_evicted.store(is_evicted, Ordering::Relaxed);
            total -= usize::from(is_evicted) * memory.bytes;
            !is_evicted
        });
        let memory = (total <= SLOW_BYTES_MAX).then(|| {
            Arc::new(Memory {
                bytes,
                cached_revision,
                read_at: Mutex::new(Instant::now()),
                is_evicted: AtomicBool::new(false),
            })
        });
        *list = counted.iter().chain(&memory).map(Arc::downgrade).collect();
        memory
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::JoinHandle;

    use super::*;

    /// Starts a response with half of the memory, whose client reads or does not, and waits until it may have
    /// stalled.
    async fn respond(slow: &Arc<SlowResponses>, revision: Option<u64>, reads: bool) -> JoinHandle<()> {
        let (slow, sent) = (slow.clone(), SentChunks::default());
        let response = tokio::spawn(async move {
            let read = async {
                loop {
                    sleep(SLOW_AFTER / 2).await;
                    sent.add();
                }
            };
            tokio::select! {
                () = slow.evicted(SLOW_BYTES_MAX / 2, revision, &sent) => {}
                _ = read, if reads => {}
            }
        });
        sleep(10 * SLOW_AFTER).await;
        response
    }

    #[tokio::test(start_paused = true)]
    async fn a_response_evicts_only_stalled_ones_and_shared_memory_counts_once() {
        let slow = Arc::default();
        let stalled = respond(&slow, None, false).await;
        let shared = [
            respond(&slow, Some(7), true).await,
            respond(&slow, Some(7), true).await,
        ];
        assert!(!stalled.is_finished());
        let second = respond(&slow, None, true).await;
        assert!(stalled.is_finished());
        let refused = respond(&slow, None, true).await;
        assert!(refused.is_finished() && !second.is_finished());
        second.abort();
        let third = respond(&slow, None, true).await;
        assert!(!third.is_finished() && !shared.iter().any(JoinHandle::is_finished));
    }
}
