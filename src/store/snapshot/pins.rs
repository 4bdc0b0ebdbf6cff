//! Pins the log for outgoing snapshots: the receiver needs the entries after the snapshot.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::read::super_version::SuperVersion;
use parking_lot::{Mutex, MutexGuard};

/// How long a pin outlives its transfer: the receiver still has to fetch the entries that were written during
/// the transfer, and may lag further than the log is kept for other members.
const LINGER: Duration = Duration::from_secs(60);
/// Time without progress after which a receiver loses its pin, if writes need the space.
const IDLE: Duration = Duration::from_secs(5);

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
    /// The entries after it are pinned: first the last log index in the snapshot, later that of the receiver.
    log_index: u64,
    /// Node id of the receiver.
    receiver: Option<u64>,
    /// The SuperVersion that the transfer reads. Weak: the transfer itself pins it.
    super_version: Weak<SuperVersion>,
    /// Expiry time; set when the transfer ends.
    expires_at: Option<Instant>,
    /// When the receiver last made progress: in the transfer, and later with the log entries.
    active_at: Instant,
}

/// Pins the log after a log index until it is dropped. With a receiver, the pin lasts [`LINGER`] longer.
pub struct SnapshotPin {
    pins: SnapshotPins,
    id: u64,
}

impl SnapshotPin {
    /// Records progress of the member that receives the snapshot, and then needs the entries after it.
    pub fn record_progress(&self, receiver: u64) {
        let mut pins = self.pins.lock();
        if let Some(pin) = pins.pins.iter_mut().find(|pin| pin.id == self.id) {
            pin.receiver = Some(receiver);
            pin.active_at = Instant::now();
        }
    }

    /// Whether [`SnapshotPins::release_idle`] has removed this pin. The transfer must then end.
    pub fn is_released(&self) -> bool {
        self.pins.lock().pins.iter().all(|pin| pin.id != self.id)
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
            active_at: Instant::now(),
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
        let needed_after = |pin: &mut Pin| {
            let receiver = pin.receiver.filter(|_| pin.expires_at.is_some());
            if let Some(matched) = receiver
                .and_then(&matched)
                .filter(|matched| *matched > pin.log_index)
            {
                (pin.log_index, pin.active_at) = (matched, now);
            }
            pin.log_index
        };
        pins.pins.iter_mut().map(needed_after).collect()
    }

    /// Removes the pins of receivers that have made no progress for some seconds before `now`. A member that
    /// is down or hangs would otherwise stall all writes.
    pub fn release_idle(&self, now: Instant) {
        let is_idle = |pin: &Pin| pin.receiver.is_some() && now >= pin.active_at + IDLE;
        self.lock().pins.retain(|pin| !is_idle(pin));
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
        low.record_progress(2);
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

    #[test]
    fn only_idle_receivers_lose_their_pins() {
        let (pins, start) = (SnapshotPins::default(), Instant::now());
        let [running, dead, catching_up, _backup] =
            [1, 2, 3, 4].map(|index| pins.pin_log(index, Weak::new()));
        for (pin, receiver) in [(&running, 1), (&dead, 2), (&catching_up, 3)] {
            pin.record_progress(receiver);
        }
        drop((dead, catching_up));
        pins.release_idle(start + IDLE / 2);
        assert!(!running.is_released());
        let later = Instant::now() + IDLE;
        assert_eq!(
            pins.log_indices_at(later, |id| (id == 3).then_some(9)),
            [1, 2, 9, 4]
        );
        pins.release_idle(later);
        assert!(running.is_released());
        assert_eq!(pins.log_indices_at(later, |_| None), [9, 4]);
    }
}
