//! Writes the leader's time into the log, so that every replica gives a change the same timestamp without
//! reading its own clock (I11).
//!
//! The first command of each millisecond has the time in its header, as a **stamp**. Stamps only move the
//! time forward. A separate **time entry** once a second can also set it back, and is the only source of time
//! below feature level 8.
//!
//! A time entry is only written just ahead of a write and shares its sync, so an idle cluster writes nothing.
//! If the history is not on yet, the same entry switches it on, which is how the history captures a cluster's
//! very first write.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_api::CLOCK_INTERVAL_MS;
use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_store::index::feature_level;
use nezha_store::{StoreReader, command};
use nezha_support::panics::Mutex;

use super::state_machine::Raft;
use super::types::LeaderId;
use super::types::responder::CallbackResponder;
use crate::RaftSettings;

/// The time of a proposal.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    pub(super) clock_ms: u64,
    /// The only leader that accepts the proposal. One that Raft rejects must not stand in for others.
    pub(super) leader: Option<LeaderId>,
}

/// Decides when the log needs the time.
pub(super) struct LogClock {
    /// See [`RaftSettings::history_bytes_max`].
    history_bytes_max: u64,
    history_keeps_shrinkage: bool,
    /// The last stamp that has reached the queue of Raft. Later proposals with the same one can omit it.
    pub(super) queued: Mutex<Stamp>,
    /// Time of the last entry; [`NONE`] if it has failed, [`PROPOSING`] until it is in the queue of Raft.
    logged_ms: AtomicU64,
    /// Held until the entry is in the queue of Raft, so that no write overtakes it.
    proposing: tokio::sync::Mutex<()>,
}

const NONE: u64 = u64::MAX;
const PROPOSING: u64 = u64::MAX - 1;

impl LogClock {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            history_bytes_max: settings.history_bytes_max,
            history_keeps_shrinkage: settings.history_keeps_shrinkage,
            queued: Mutex::default(),
            logged_ms: AtomicU64::new(NONE),
            proposing: tokio::sync::Mutex::default(),
        }
    }

    /// Whether the next write must call [`LogClock::propose`] first. A step of the clock takes effect at
    /// once.
    pub(super) fn is_due(&self, clock_ms: u64) -> bool {
        let elapsed_ms = clock_ms.checked_sub(self.logged_ms.load(Ordering::Acquire));
        elapsed_ms.is_none_or(|elapsed_ms| elapsed_ms >= CLOCK_INTERVAL_MS)
    }

    /// Proposes the time, if the history or a continuous backup needs it.
    pub(super) async fn propose(self: &Arc<Self>, raft: &Raft, store: &StoreReader) {
        let _proposing = self.proposing.lock().await;
        let clock_ms = store.executor().clock_ms();
        if !self.is_due(clock_ms) {
            return;
        }
        let state = store.index().state();
        let bytes_max = self.history_bytes_max;
        let request = if state.history.is_on() {
            Request::ClockMs(clock_ms)
        } else if bytes_max > 0 {
            Request::SetHistoryLimit(SetHistoryLimit {
                bytes_max,
                clock_ms,
                keeps_shrinkage: self.history_keeps_shrinkage && state.feature_level >= feature_level::V0_6,
                ages_shrinkage: false,
            })
        } else if store.system().backups().has_chain() {
            Request::ClockMs(clock_ms)
        } else {
            return self.logged_ms.store(clock_ms, Ordering::Release);
        };
        self.logged_ms.store(PROPOSING, Ordering::Release);
        let clock = self.clone();
        let responder = CallbackResponder::new(move |result| {
            if !matches!(result, Some(Ok(_))) {
                clock.logged_ms.store(NONE, Ordering::Release);
            }
        });
        // If Raft has stopped, the write of the caller fails too.
        let _ = raft
            .client_write_ff(command::request(request), Some(responder))
            .await;
        // The entry may already have failed.
        let _ = self
            .logged_ms
            .compare_exchange(PROPOSING, clock_ms, Ordering::Release, Ordering::Relaxed);
    }
}
