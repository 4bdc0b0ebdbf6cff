//! Measures how long the log waits for the disk, so that a leader with a bad disk can hand over leadership.
//!
//! Syncs are compared by *cost*, which is their duration adjusted for their size; see [`cost`].

use std::collections::VecDeque;
use std::time::Duration;

use nezha_vlog::{Options, Seq};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::timing::Timing;

/// A sync with at least this cost is slow.
const SLOW_SYNC: Duration = Duration::from_millis(25);
/// When computing a sync's cost, every this many bytes count as one extra sync. A full group thus counts as
/// three, too few to make one of two equal disks look clearly faster.
const BYTES_PER_SYNC: f64 = (4 << 20) as f64;
/// A large sync is not considered hung as long as the disk could be writing at this rate.
const BYTES_PER_SECOND_MIN: f64 = (2 << 20) as f64;
/// A [`Period`] expires after this many election timeouts.
const PERIODS: u32 = 3;

/// The state of a disk. A sync is *recent* while it runs, and for two to three election timeouts afterwards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskLatency {
    /// Duration of the running sync, if it exceeds the election timeout plus the time for its bytes.
    pub hanging: Option<Duration>,
    /// Whether writes have waited for slow syncs for two election timeouts, or for the running sync for one.
    pub is_slow: bool,
    /// Mean cost of the recent syncs, and at least that of the running one. `None` if the log is idle.
    pub sync_cost: Option<Duration>,
}

/// Receives the submissions to the log, and their syncs.
#[derive(Default)]
pub struct SyncMonitor(Mutex<Syncs>);

#[derive(Default)]
struct Syncs {
    timing: Timing,
    durable: Seq,
    /// The submissions that are not durable, oldest first.
    pending: VecDeque<Submission>,
    /// Start of the running sync.
    started: Option<Instant>,
    /// The recent syncs that have ended, oldest first.
    periods: VecDeque<Period>,
    /// Total duration of the slow syncs since the mean cost was last low.
    slow_wait: Duration,
    /// End of the last slow sync.
    last_slow: Option<Instant>,
}

struct Submission {
    seq: Seq,
    bytes: u64,
    at: Instant,
}

/// The syncs that have ended within one election timeout.
struct Period {
    start: Instant,
    /// Sum of the durations, in seconds.
    waited: f64,
    /// Sum of the products of cost and duration, both in seconds.
    weighted_cost: f64,
}

/// Returns the share of `took` that a sync without bytes would have needed.
fn cost(took: Duration, bytes: u64) -> Duration {
    took.div_f64(1.0 + bytes as f64 / BYTES_PER_SYNC)
}

impl SyncMonitor {
    pub fn new(timing: Timing) -> Self {
        Self(Mutex::new(Syncs {
            timing,
            ..Syncs::default()
        }))
    }

    /// Records a submission of `bytes` that needs a sync.
    pub fn submitted(&self, seq: Seq, bytes: u64) {
        let mut syncs = self.0.lock();
        // The writer may have been faster than this call.
        if seq > syncs.durable {
            let at = Instant::now();
            syncs.pending.push_back(Submission { seq, bytes, at });
            syncs.started.get_or_insert(at);
        }
    }

    /// Records that the submissions up to `seq` are durable.
    pub fn synced(&self, seq: Seq) {
        let syncs = &mut *self.0.lock();
        let now = Instant::now();
        syncs.durable = seq;
        let count = syncs.pending.partition_point(|each| each.seq <= seq);
        let bytes = syncs.pending.drain(..count).map(|each| each.bytes).sum();
        let next = (!syncs.pending.is_empty()).then_some(now);
        if let Some(started) = std::mem::replace(&mut syncs.started, next) {
            syncs.record(now, now - started, bytes);
        }
    }

    /// Records a sync that has made no submission durable. Call it from the same thread as `synced`.
    pub fn synced_extra(&self) {
        let durable = self.0.lock().durable;
        self.synced(durable);
    }

    pub fn latency(&self) -> DiskLatency {
        let syncs = &mut *self.0.lock();
        let now = Instant::now();
        syncs.expire(now);
        let election = syncs.timing.election;
        let running = syncs.started.map(|started| now - started);
        let bytes = syncs.started.map_or(0, |started| syncs.group_bytes(started));
        let hang_limit = election + Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND_MIN);
        // A disk stops being slow before its syncs expire. Otherwise, the other disks would look faster
        // after a stall of all of them.
        let is_still_slow = syncs.last_slow.is_some_and(|end| now - end <= election);
        DiskLatency {
            hanging: running.filter(|running| *running > hang_limit),
            is_slow: running > Some(election) || (is_still_slow && syncs.slow_wait >= 2 * election),
            sync_cost: syncs.mean_cost().max(running.map(|running| cost(running, bytes))),
        }
    }
}

impl Syncs {
    fn record(&mut self, now: Instant, took: Duration, bytes: u64) {
        self.expire(now);
        let cost = cost(took, bytes);
        let election = self.timing.election;
        if cost >= SLOW_SYNC {
            // One stall, however long, makes no slow disk.
            self.slow_wait += took.min(election);
            self.last_slow = Some(now);
        }
        let waited = took.as_secs_f64();
        let weighted_cost = waited * cost.as_secs_f64();
        match self.periods.back_mut() {
            Some(period) if now - period.start < election => {
                period.waited += waited;
                period.weighted_cost += weighted_cost;
            }
            _ => self.periods.push_back(Period {
                start: now,
                waited,
                weighted_cost,
            }),
        }
    }

    /// Removes the syncs that are no longer recent.
    fn expire(&mut self, now: Instant) {
        let lifetime = self.timing.election * PERIODS;
        self.periods.retain(|period| now - period.start < lifetime);
        if self.mean_cost().is_none_or(|mean| mean < SLOW_SYNC) {
            self.slow_wait = Duration::ZERO;
        }
    }

    /// Weights each sync with the time that writes have waited for it, so that quick syncs hide no slow one.
    fn mean_cost(&self) -> Option<Duration> {
        let waited: f64 = self.periods.iter().map(|period| period.waited).sum();
        let weighted_cost: f64 = self.periods.iter().map(|period| period.weighted_cost).sum();
        (waited > 0.0).then(|| Duration::from_secs_f64(weighted_cost / waited))
    }

    /// Estimates the size of the running group. Writes that queue up behind a hang must not excuse it.
    fn group_bytes(&self, started: Instant) -> u64 {
        // The writer takes the group a little after its first submission.
        let taken = self
            .pending
            .iter()
            .take_while(|each| each.at <= started + SLOW_SYNC);
        let first = self.pending.front().map_or(0, |first| first.bytes);
        let bytes_max = Options::default().group_bytes.max(first);
        taken.map(|each| each.bytes).sum::<u64>().min(bytes_max)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const LARGE: u64 = 16 << 20;

    fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// Runs small syncs with these durations, each after a `pause`. Returns the state after the last one.
    async fn sync(monitor: &SyncMonitor, durations: &[u64], pause: u64) -> DiskLatency {
        for took in durations {
            sleep(millis(pause)).await;
            let seq = monitor.0.lock().durable + 1;
            monitor.submitted(seq, 0);
            sleep(millis(*took)).await;
            monitor.synced(seq);
        }
        monitor.latency()
    }

    #[tokio::test(start_paused = true)]
    async fn a_disk_is_slow_if_writes_keep_waiting_for_it() {
        let among_quick = |took, quick| [vec![took], vec![2; quick]].concat();
        let cases = [
            ("two short stalls", vec![900, 900], 0, false),
            ("one long stall", vec![60_000], 0, false),
            ("rare stalls", among_quick(900, 40).repeat(5), 100, false),
            ("jitter", among_quick(40, 50).repeat(100), 0, false),
            ("each sync", vec![400; 5], 0, true),
            ("each sync of few writes", vec![400; 5], 1_500, true),
            ("every second sync", among_quick(600, 1).repeat(4), 20, true),
            ("every tenth sync", among_quick(600, 9).repeat(4), 20, true),
        ];
        for (name, durations, pause, is_slow) in cases {
            let latency = sync(&SyncMonitor::default(), &durations, pause).await;
            assert_eq!(latency.is_slow, is_slow, "{name}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalls_expire_without_writes() {
        let monitor = SyncMonitor::default();
        assert!(sync(&monitor, &[2_000, 2_000], 0).await.is_slow);
        sleep(millis(1_500)).await;
        assert!(!monitor.latency().is_slow);
        assert_eq!(monitor.latency().sync_cost, Some(millis(2_000)));
        sleep(millis(1_500)).await;
        assert_eq!(monitor.latency(), DiskLatency::default());
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_bytes_of_the_running_write_delay_a_hang() {
        let monitor = SyncMonitor::default();
        monitor.submitted(1, 100);
        sleep(millis(100)).await;
        monitor.submitted(2, LARGE);
        monitor.submitted(3, LARGE);
        sleep(millis(1_000)).await;
        assert_eq!(monitor.latency().hanging, Some(millis(1_100)));

        monitor.synced(1);
        sleep(millis(5_000)).await;
        let latency = monitor.latency();
        assert_eq!((latency.hanging, latency.is_slow), (None, true));
        assert_eq!(latency.sync_cost, Some(millis(1_000)));
        sleep(millis(4_100)).await;
        assert_eq!(monitor.latency().hanging, Some(millis(9_100)));
    }
}
