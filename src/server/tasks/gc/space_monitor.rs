//! Measures space and foreground latency several times a second, and updates the write controller and the gc
//! rate.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nezha_gc::plan::{Pressure, SpaceState, pressure};
use nezha_vlog::{Log, SegmentId};
use tokio::time::Instant;

use super::rate_controller::{RateController, RateInputs, Sample, TICK};
use super::worker::{GcWorker, JobError};
use crate::space::catch_up_controller::{CatchUpController, CatchUpInputs};
use crate::space::write_admission::Space;
use nezha_store::Disk;

/// Ticks between two measurements of the space.
const SPACE_TICKS: u32 = 3;
/// Weight of the newest measurement in a mean rate.
const NEWEST_WEIGHT: f64 = 0.2;

/// Exponential moving average of a rate, in bytes per second.
#[derive(Debug, Default)]
struct MeanRate(f64);

impl MeanRate {
    fn record(&mut self, bytes: u64, time: Duration) {
        let rate = bytes as f64 / time.as_secs_f64().max(0.001);
        self.0 += (rate - self.0) * NEWEST_WEIGHT;
    }

    fn per_second(&self) -> u64 {
        self.0 as u64
    }
}

/// Measures how much was appended to the log, from the lengths of its segments.
#[derive(Debug, Default)]
struct LogGrowth {
    last: Option<(SegmentId, u64)>,
}

impl LogGrowth {
    /// Returns the bytes appended since the last call.
    fn take(&mut self, log: &Log) -> u64 {
        let segments = log.segments();
        let Some(newest) = segments.iter().max_by_key(|segment| segment.id) else {
            return 0;
        };
        let Some((id, bytes)) = self.last.replace((newest.id, newest.bytes)) else {
            return 0;
        };
        let newer = segments.iter().filter(|segment| segment.id >= id);
        newer
            .map(|segment| segment.bytes)
            .sum::<u64>()
            .saturating_sub(bytes)
    }
}

impl GcWorker {
    /// Runs until the runtime ends.
    pub async fn monitor_space(self: Arc<Self>) {
        let (mut rate_controller, mut catch_up_controller) =
            (RateController::new(), CatchUpController::new());
        let mut groups = self.group_commits();
        let mut log_growth = LogGrowth::default();
        let (mut write_rate, mut unstalled_rate) = (MeanRate::default(), MeanRate::default());
        let (mut measured_at, mut needed) = (Instant::now(), 0);
        for tick in 0u32.. {
            if tick % SPACE_TICKS == 0 {
                let time = measured_at.elapsed();
                measured_at = Instant::now();
                write_rate.record(log_growth.take(self.store.log()), time);
                let before = self.write_controller.space();
                if before.state() < SpaceState::Slow {
                    let admitted = self.store.disk_budget().admitted_bytes() - before.admitted_bytes;
                    unstalled_rate.record(admitted, time);
                }
                match self.measure_space(before.disk, unstalled_rate.per_second()).await {
                    Ok(space) => {
                        self.report_changes(&before, &space);
                        self.write_controller.update(space);
                        if space.spare_bytes(true) == 0 {
                            self.store.snapshot_pins().release_idle(std::time::Instant::now());
                        }
                        needed = needed_rate(write_rate.per_second(), space.pressure);
                    }
                    Err(error) => tracing::warn!(%error, "cannot measure disk space, retrying"),
                }
            }
            let now = self.group_commits();
            let sample = Sample {
                groups: now.groups - groups.groups,
                nanos: now.nanos - groups.nanos,
            };
            groups = now;
            let rate = rate_controller.next(sample, self.rate_inputs(needed));
            self.rate.store(rate, Ordering::Relaxed);
            let rate = catch_up_controller.next(self.catch_up_inputs(sample.groups, write_rate.per_second()));
            self.raft.catch_up_limiter().set_rate(rate);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Limits the puts of a leader to the disk space of a majority. A put that no majority can store would
    /// block the log, and all deletes after it. Runs until the runtime ends.
    pub async fn monitor_followers(self: Arc<Self>) {
        let mut has_limit = false;
        loop {
            if !self.raft.metrics().role.is_leader() {
                self.write_controller.set_follower_limit(None);
                has_limit = false;
                tokio::time::sleep(TICK).await;
                continue;
            }
            // Each follower has either counted these writes, or has them in its backlog.
            let finished_bytes = self.store.disk_budget().finished_bytes();
            // A new leader must not wait for its predecessor, which may hang. After an error, the last limit
            // stays.
            let is_urgent = !has_limit;
            if let Ok(follower) = self.raft.fullest_needed_follower(is_urgent).await {
                let limit = follower.map(|(name, bytes)| (name, finished_bytes.saturating_add(bytes)));
                self.write_controller.set_follower_limit(limit);
                has_limit = true;
                if is_urgent {
                    // Another follower may have more space.
                    continue;
                }
            }
            tokio::time::sleep(TICK * SPACE_TICKS).await;
        }
    }

    fn rate_inputs(&self, needed: u64) -> RateInputs {
        let state = self.state();
        RateInputs {
            copying: state.running.is_some(),
            urgent: self.write_controller.space().is_urgent(),
            needed,
        }
    }

    fn catch_up_inputs(&self, groups: u64, write_rate: u64) -> CatchUpInputs {
        let log = self.store.log();
        CatchUpInputs {
            urgent: self.write_controller.space().is_urgent(),
            groups,
            write_rate,
            last: log.last_log_id(),
            committed: log.committed(),
        }
    }

    fn group_commits(&self) -> Sample {
        let (groups, nanos) = self.raft.group_times().sums();
        Sample { groups, nanos }
    }

    async fn measure_space(&self, disk: Disk, unstalled_bytes_per_second: u64) -> Result<Space, JobError> {
        let (store, limits) = (self.store.clone(), self.settings.limits.clone());
        let purgeable = self.purgeable().index;
        let (automatic, paused) = (self.settings.automatic, self.state().paused);
        let executor = store.executor().clone();
        let measured = executor.spawn_blocking(move || -> Result<Space, JobError> {
            let admitted_bytes = store.disk_budget().admitted_bytes();
            let stats = store.segment_stats(purgeable)?;
            let full = store.log().disk_full().is_some();
            let mut total = 0;
            let free_bytes = || {
                store
                    .disk_space()
                    .inspect(|space| total = space.total)
                    .map(|space| space.free)
            };
            let disk = store.disk_budget().measure(disk, full, free_bytes)?;
            *store.measured_disk.lock() = (total, disk.available_bytes());
            Ok(Space {
                pressure: automatic
                    .then(|| pressure(&stats.segments, stats.usage, &stats.reserve_history(&limits))),
                paused,
                disk,
                unstalled_bytes_per_second,
                admitted_bytes,
            })
        });
        let mut space = measured.await??;
        let mut guard = self.state();
        let state = &mut *guard;
        let running = state.running.as_ref().map(|progress| &progress.job);
        space.pressure = space
            .pressure
            .map(|normal| state.extra_space.update(normal, running));
        Ok(space)
    }

    /// Logs changes that affect writes, and wakes the worker when space becomes short.
    fn report_changes(&self, before: &Space, now: &Space) {
        if now.is_urgent() && !before.is_urgent() {
            self.wake.notify_one();
        }
        match (before.disk.low, now.disk.low) {
            (false, true) => tracing::warn!(
                free_bytes = now.disk.free_bytes,
                reserve_bytes = now.disk.reserve_bytes,
                "disk almost full: rejecting puts until space is freed (gc is running)"
            ),
            (true, false) => {
                tracing::info!(
                    free_bytes = now.disk.free_bytes,
                    "disk has free space again: accepting puts"
                );
            }
            _ => {}
        }
        let Some(pressure) = now.pressure.filter(|_| now.state() != before.state()) else {
            return;
        };
        if now.state() >= SpaceState::Slow {
            tracing::warn!(%pressure, "write stall")
        } else {
            tracing::info!(%pressure, "space pressure changed")
        }
    }
}

/// Returns the copy rate at which gc keeps up with `write_rate`, both in bytes per second.
///
/// It is close to 0 while there is little garbage, because a record that is rewritten later is more likely to
/// be garbage by then. It rises to twice the write rate at the threshold where gc gets priority, so that this
/// threshold is seldom reached.
fn needed_rate(write_rate: u64, pressure: Option<Pressure>) -> u64 {
    let Some(pressure) = pressure else { return 0 };
    let garbage = pressure.file_bytes.saturating_sub(pressure.live_bytes);
    let allowed = (pressure.urgent_bytes - pressure.live_bytes).max(1);
    let share = (garbage as f64 / allowed as f64).min(1.0);
    (write_rate as f64 * 2.0 * share * share) as u64
}

#[cfg(test)]
mod tests {
    use nezha_gc::plan::{Limits, Usage};

    use super::*;

    #[test]
    fn needed_rate_rises_with_garbage() {
        let needed = |file_bytes| {
            let usage = Usage {
                file_bytes,
                live_bytes: 10 << 30,
            };
            needed_rate(1000, Some(pressure(&[], usage, &Limits::default())))
        };
        assert_eq!(needed(10 << 30), 0);
        assert_eq!(needed((10 << 30) + (13 << 30) / 4), 500);
        assert_eq!(needed(100 << 30), 2000);
        assert_eq!(needed_rate(1000, None), 0);
    }

    #[test]
    fn mean_rate_converges() {
        let mut rate = MeanRate::default();
        for _ in 0..50 {
            rate.record(1000, Duration::from_millis(500));
        }
        assert!((1990..=2000).contains(&rate.per_second()), "{rate:?}");
    }
}
