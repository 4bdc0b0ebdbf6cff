//! Pins the log for outgoing snapshots: the receiver needs the entries after the snapshot.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::read::super_version::SuperVersion;
use parking_lot::{Mutex, MutexGuard};

/// How long a pin outlives its transfer: the receiver still has to fetch the entries that were written during
/// the transfer, and may lag further than the log is kept for other members.
const LINGER: Duration = Duration::from_secs(60);

/// Pins of current and recent snapshot transfers. Clones share them.
#[derive(Clone, Default)]
pub struct SnapshotPins(Arc<Mutex<Pins>>);

#[derive(Default)]
struct Pins {
    next_id: u64,
    pins: Vec<Pin>,
}

struct Pin {
    id: u64,
    /// Last log index in the snapshot: the entries after it are pinned.
    log_index: u64,
    /// Node id of the receiver.
    receiver: Option<u64>,
    /// The SuperVersion that the transfer reads. Weak: the transfer itself pins it.
    super_version: Weak<SuperVersion>,
    /// Expiry time; set when the transfer ends.
    expires_at: Option<Instant>,
}

/// Pins the log after a log index until it is dropped. With a receiver, the pin lasts [`LINGER`] longer.
pub struct SnapshotPin {
    pins: SnapshotPins,
    id: u64,
}

impl SnapshotPin {
    /// Sets the node id of the member that receives the snapshot and then needs the entries after it.
    pub fn set_receiver(&self, receiver: u64) {
        let mut pins = self.pins.lock();
        if let Some(pin) = pins.pins.iter_mut().find(|pin| pin.id == self.id) {
            pin.receiver = Some(receiver);
        }
    }
}

impl SnapshotPins {
    /// Pins the entries after `log_index`, for a transfer that reads `super_version`.
    pub fn pin(&self, log_index: u64, super_version: &Arc<SuperVersion>) -> SnapshotPin {
        self.pin_log(log_index, Arc::downgrade(super_version))
    }

    fn pin_log(&self, log_index: u64, super_version: Weak<SuperVersion>) -> SnapshotPin {
        let mut pins = self.lock();
        let id = pins.next_id;
        pins.next_id += 1;
        pins.pins.push(Pin {
            id,
            log_index,
            receiver: None,
            super_version,
            expires_at: None,
        });
        SnapshotPin {
            pins: self.clone(),
            id,
        }
    }

    /// Returns the log indices after which the log is pinned.
    ///
    /// `matched` returns up to which log index a member has the log. After a transfer, the pin advances with
    /// its receiver.
    pub fn log_indices(&self, matched: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        self.log_indices_at(Instant::now(), matched)
    }

    fn log_indices_at(&self, now: Instant, matched: impl Fn(u64) -> Option<u64>) -> Vec<u64> {
        let mut pins = self.lock();
        pins.pins
            .retain(|pin| pin.expires_at.is_none_or(|expires_at| now < expires_at));
        let needed_after = |pin: &Pin| {
            let receiver = pin.receiver.filter(|_| pin.expires_at.is_some());
            pin.log_index.max(receiver.and_then(&matched).unwrap_or(0))
        };
        pins.pins.iter().map(needed_after).collect()
    }

    /// Whether a transfer is reading `super_version`.
    pub(crate) fn is_read(&self, super_version: &Arc<SuperVersion>) -> bool {
        let pins = self.lock();
        pins.pins.iter().any(|pin| {
            pin.expires_at.is_none() && Weak::as_ptr(&pin.super_version) == Arc::as_ptr(super_version)
        })
    }

    fn lock(&self) -> MutexGuard<'_, Pins> {
        self.0.lock()
    }
}

impl Drop for SnapshotPin {
    fn drop(&mut self) {
        let mut pins = self.pins.lock();
        pins.pins
            .retain(|pin| pin.id != self.id || pin.receiver.is_some());
        if let Some(pin) = pins.pins.iter_mut().find(|pin| pin.id == self.id) {
            pin.expires_at = Some(Instant::now() + LINGER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pin_lingers_after_the_transfer() {
        let pins = SnapshotPins::default();
        let log_indices = |matched: Option<u64>| pins.log_indices(|member| matched.filter(|_| member == 2));
        assert_eq!(log_indices(None), Vec::<u64>::new());
        let (low, high) = (pins.pin_log(5, Weak::new()), pins.pin_log(9, Weak::new()));
        // A snapshot without a receiver: Raft reads one at each start.
        drop(pins.pin_log(3, Weak::new()));
        assert_eq!(log_indices(None), [5, 9]);
        low.set_receiver(2);
        assert_eq!(log_indices(Some(7)), [5, 9], "the transfer still runs");
        drop(low);
        assert_eq!(log_indices(None), [5, 9]);
        assert_eq!(log_indices(Some(4)), [5, 9]);
        assert_eq!(log_indices(Some(7)), [7, 9], "the pin advances with its receiver");
        let later = Instant::now() + LINGER;
        assert_eq!(pins.log_indices_at(later, |_| None), [9]);
        drop(high);
        assert_eq!(pins.log_indices_at(later, |_| None), Vec::<u64>::new());
    }
}
