//! Switches the history on, sets its limit, and compacts old revisions. Runs on the leader, and acts only through log entries.
//!
//! The compactor keeps no state of its own, so a new leader continues where the old one has stopped.

use std::sync::Arc;
use std::time::Duration;

use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;

use crate::config::{HISTORY_BYTES_MIN, HistoryConfig, Retention};
use crate::gc::{Space, WriteController};
use crate::raft::{CLOCK_INTERVAL, RaftHandle, ServerState, WriteError, clock_ms};
use crate::storage::history::HistoryReader;
use crate::storage::index::{AppliedState, IndexError, IndexView};
use crate::storage::{Store, check_alarms, command};

/// Interval between two checks.
const INTERVAL: Duration = Duration::from_secs(1);
/// The history is compacted when it exceeds its retention by this fraction (1/n).
const EXCESS_SHARE: u64 = 10;

/// Decides which past revisions the cluster keeps.
pub struct Compactor {
    config: HistoryConfig,
    raft: RaftHandle,
    store: Arc<Store>,
    write_controller: Arc<WriteController>,
}

impl Compactor {
    /// Creates the compactor of a node. `write_controller` reports the free disk space.
    pub fn new(
        config: HistoryConfig,
        raft: RaftHandle,
        store: Arc<Store>,
        write_controller: Arc<WriteController>,
    ) -> Self {
        Self {
            config,
            raft,
            store,
            write_controller,
        }
    }

    /// Runs until the runtime ends.
    pub async fn run(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.raft.metrics().role == ServerState::Leader {
                // After a failure, this leader or the next one tries again.
                let _ = self.check().await;
            }
        }
    }

    async fn check(&self) -> Result<(), WriteError> {
        if self.config.limit(0) == 0 && !self.store.index().state().history.is_on() {
            return Ok(());
        }
        let others = self.raft.available_bytes_of_others().await;
        let (state, space) = (self.store.index().state(), self.write_controller.space());
        let wanted = wanted_limit(
            &self.config,
            &state,
            others.into_iter().fold(space.disk.available_bytes(), u64::min),
        );
        let bytes_max = wanted.max(lowest_limit(state.history.bytes_max, &space));
        if bytes_max != state.history.bytes_max {
            self.set_limit(bytes_max).await?;
            tracing::info!(bytes_max, "limit of the history changed");
        }
        if check_alarms(&state, false).is_err() {
            return Ok(());
        }
        if let [_, second, _, ..] = state.history.buckets[..]
            && is_close_to_stall(&space)
            && !self.store.index().history_value_bytes().is_empty()
        {
            tracing::warn!(
                revision = second.first,
                "compacting the history early: gc needs the space"
            );
            return self.compact(second.first).await;
        }
        let (index, retention) = (self.store.index(), self.config.retention);
        let read = move || {
            index
                .with_view(|view| revision_to_compact(view, retention, clock_ms()))
                .flatten()
        };
        match self.store.executor().spawn_blocking(read).await {
            Ok(Ok(Some(revision))) => self.compact(revision).await?,
            Ok(Err(error)) => tracing::error!(%error, "cannot read the age of the history, retrying"),
            Ok(Ok(None)) | Err(_) => {}
        }
        Ok(())
    }

    async fn set_limit(&self, bytes_max: u64) -> Result<(), WriteError> {
        let limit = Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max,
            clock_ms: clock_ms(),
        });
        self.raft.write(command::request(limit)).await.map(drop)
    }

    /// Apply refuses the entry if a client has compacted more in the meantime.
    async fn compact(&self, revision: u64) -> Result<(), WriteError> {
        tracing::debug!(revision, "compacting the history");
        self.raft
            .write(command::request(Request::Compact(revision.cast_signed())))
            .await
            .map(drop)
    }
}

/// Returns the limit of the history in bytes; 0 switches it off. `available`: the lowest free disk space of a member.
fn wanted_limit(config: &HistoryConfig, state: &AppliedState, available: u64) -> u64 {
    // The history may take an eighth to a quarter, so that its limit seldom changes. The rest is for garbage and for new data.
    let (space, current) = (
        available.saturating_add(state.history.bytes()),
        state.history.bytes_max,
    );
    let share = if (space / 8..=space / 4).contains(&current) {
        current
    } else {
        space / 5
    };
    config.limit(state.live_bytes).min(share.max(HISTORY_BYTES_MIN))
}

/// Returns the lowest limit for the next step. The space limit of the store falls with it, and gc needs time to follow.
fn lowest_limit(current: u64, space: &Space) -> u64 {
    let pressure = space
        .pressure
        .filter(|_| !space.disk.low && current > HISTORY_BYTES_MIN);
    // Between these two thresholds, gc has priority and writes are not delayed.
    let used = pressure.map_or(0.0, |now| {
        now.file_bytes as f64 / now.urgent_bytes.midpoint(now.slow_bytes) as f64
    });
    (current as f64 * used.min(1.0)) as u64
}

/// Whether writes will soon be delayed because gc does not keep up. Pinned garbage does not count: a compaction cannot free it.
fn is_close_to_stall(space: &Space) -> bool {
    space.pressure.filter(|_| !space.paused).is_some_and(|now| {
        let margin = now.slow_bytes.saturating_sub(now.urgent_bytes) / 8;
        now.file_bytes + margin >= now.slow_bytes + now.held_garbage_bytes
    })
}

/// Returns the revision to compact at the time `now_ms`; `None` if the history is not too long.
pub(crate) fn revision_to_compact(
    view: &dyn IndexView,
    retention: Retention,
    now_ms: u64,
) -> Result<Option<u64>, IndexError> {
    let (revision, oldest) = (view.state().revision, view.state().compacted().max(1));
    match retention {
        Retention::Unlimited => Ok(None),
        Retention::Revisions(kept) => {
            Ok((revision - oldest > kept + kept / EXCESS_SHARE).then(|| revision - kept))
        }
        Retention::Period(period) => {
            let kept_ms =
                u64::try_from(period.saturating_add(CLOCK_INTERVAL).as_millis()).unwrap_or(u64::MAX);
            let (reader, start_ms) = (HistoryReader::new(view), now_ms.saturating_sub(kept_ms));
            match reader.time_of(oldest + 1)? {
                Some(replaced_ms) if replaced_ms + kept_ms / EXCESS_SHARE < start_ms => {
                    reader.revision_at(start_ms)
                }
                _ => Ok(None),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use nezha_values::gc_plan::{Limits, SpaceState, Usage, pressure};

    use super::*;
    use crate::config::HistoryMode;

    #[test]
    fn the_limit_follows_live_bytes_and_free_space() {
        let limit = |live_gib: u64, free_mib: u64, before_mib: u64| {
            let config = HistoryConfig {
                mode: HistoryMode::On,
                bytes_max: None,
                retention: Retention::Unlimited,
            };
            let mut state = AppliedState {
                live_bytes: live_gib << 30,
                ..AppliedState::default()
            };
            state.history.bytes_max = before_mib << 20;
            wanted_limit(&config, &state, free_mib << 20) >> 20
        };
        assert_eq!(limit(0, 1 << 20, 0), 1024);
        assert_eq!(limit(40, 1 << 20, 1024), 10 * 1024);
        assert_eq!(limit(0, 1000, 1024), 200);
        assert_eq!(limit(0, 1200, 200), 200);
        assert_eq!(limit(0, 0, 1024), 1);
    }

    #[test]
    fn a_lower_limit_does_not_stall_writes() {
        let measure = |file_bytes, history_headroom_bytes| {
            pressure(
                &[],
                Usage {
                    file_bytes,
                    live_bytes: 0,
                },
                &Limits {
                    history_headroom_bytes,
                    ..Limits::default()
                },
            )
        };
        // Regression: the limit continued to fall while gc freed nothing.
        for file_bytes in [0, 800 << 20, 1650 << 20] {
            let mut limit = 1 << 30;
            for _ in 0..100 {
                let space = Space {
                    pressure: Some(measure(file_bytes, limit)),
                    ..WriteController::new(0, Arc::default()).space()
                };
                limit = lowest_limit(limit, &space);
            }
            let state = measure(file_bytes, limit).state;
            assert!(
                limit < 950 << 20 && state < SpaceState::Slow,
                "{file_bytes}: {limit}"
            );
        }
    }
}
