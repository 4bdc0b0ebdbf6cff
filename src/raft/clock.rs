//! Writes the time of the leader to the log, so that all replicas give a change the same time without reading a clock (I11).
//!
//! The entry precedes a write, and shares its sync. An idle cluster therefore writes nothing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nezha_api::log::request::Request;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::responder::CallbackResponder;
use super::state_machine::Raft;
use crate::storage::{Store, command};

/// Minimum time between two entries with the time. The time of a change is at most this much too early.
pub const CLOCK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the time in milliseconds since 1970.
pub fn clock_ms() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |time| time.as_millis() as u64)
}

/// Decides when the log needs the time.
#[derive(Default)]
pub(super) struct LogClock {
    /// Until when writes need no new entry.
    valid_until: Mutex<Option<Instant>>,
    /// Held until the entry is in the queue of Raft, so that no write overtakes it.
    proposing: tokio::sync::Mutex<()>,
}

impl LogClock {
    /// Whether the next write must call [`LogClock::propose`] first.
    pub(super) fn is_due(&self) -> bool {
        self.valid_until
            .lock()
            .is_none_or(|until| until <= Instant::now())
    }

    /// Proposes the time if the history is on.
    pub(super) async fn propose(self: &Arc<Self>, raft: &Raft, store: &Store) {
        let _proposing = self.proposing.lock().await;
        if !self.is_due() {
            return;
        }
        let valid_until = Instant::now() + CLOCK_INTERVAL;
        if store.index().state().history.is_on() {
            let clock = self.clone();
            let responder = CallbackResponder::new(move |result| {
                if !matches!(result, Some(Ok(_))) {
                    *clock.valid_until.lock() = None;
                }
            });
            // If Raft has stopped, the write of the caller fails too.
            let _ = raft
                .client_write_ff(command::request(Request::ClockMs(clock_ms())), Some(responder))
                .await;
        }
        *self.valid_until.lock() = Some(valid_until);
    }
}
