//! Limits the new waiters that look for their predecessor: one at a time for each connection and lock. Each
//! reads all keys of the lock, so thousands of them would otherwise occupy all cores.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::server::memory::ClientId;

type Slot = Arc<tokio::sync::Mutex<()>>;

/// The slots of the new waiters.
#[derive(Default)]
pub struct NewWaiters(Mutex<BTreeMap<(ClientId, Bytes), Slot>>);

impl NewWaiters {
    /// Returns the slot of `client` for the lock called `name`.
    pub fn slot(&self, client: ClientId, name: &Bytes) -> Slot {
        let mut slots = self.0.lock();
        // Removes the unused slots, in constant time on average.
        if rand::random_range(0..=slots.len()) < 2 {
            slots.retain(|_, slot| Arc::strong_count(slot) > 1);
        }
        slots.entry((client, name.clone())).or_default().clone()
    }
}
