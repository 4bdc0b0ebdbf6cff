//! Flow control of replication: limits the bytes that are in flight to one peer.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Requests that a peer has not responded to, in their order. One request is always allowed, whatever its
/// size.
pub(crate) struct Inflights {
    window: u64,
    requests: Mutex<InflightQueue>,
    freed: Notify,
}

#[derive(Default)]
struct InflightQueue {
    queue: VecDeque<u64>,
    bytes: u64,
}

impl Inflights {
    /// `window`: bytes in flight at which the next request waits.
    pub(crate) fn new(window: u64) -> Self {
        Self {
            window,
            requests: Mutex::default(),
            freed: Notify::new(),
        }
    }

    /// Waits while the window is full.
    pub(crate) async fn wait_for_capacity(&self) {
        loop {
            let freed = self.freed.notified();
            if self.requests.lock().bytes < self.window {
                return;
            }
            freed.await;
        }
    }

    /// Adds a request that is sent now.
    pub(crate) fn add(&self, bytes: u64) {
        let mut requests = self.requests.lock();
        requests.bytes += bytes;
        requests.queue.push_back(bytes);
    }

    /// Removes the oldest request, which got its response. Returns false if there is none.
    pub(crate) fn free_oldest(&self) -> bool {
        let mut requests = self.requests.lock();
        let Some(bytes) = requests.queue.pop_front() else {
            return false;
        };
        requests.bytes -= bytes;
        drop(requests);
        self.freed.notify_one();
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_window_waits_for_a_response() {
        let inflights = Inflights::new(100);
        inflights.wait_for_capacity().await;
        inflights.add(1000); // larger than the window: allowed if nothing is in flight
        let waiting = inflights.wait_for_capacity();
        tokio::pin!(waiting);
        assert!(futures::poll!(waiting.as_mut()).is_pending());
        assert!(inflights.free_oldest());
        waiting.await;
        assert!(!inflights.free_oldest());
    }
}
