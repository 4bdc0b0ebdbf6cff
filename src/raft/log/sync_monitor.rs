//! Measures how long the log waits for the disk, so that a leader with a bad disk can transfer leadership.

use std::time::Duration;

use nezha_vlog::Seq;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A sync that takes at least this time is slow.
const SLOW_SYNC: Duration = Duration::from_millis(25);
/// A disk is slow after this many consecutive slow syncs, if they have taken two election timeouts together.
const SLOW_SYNCS_MIN: u32 = 3;

/// The state of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskLatency {
    /// Duration of the running sync, if it exceeds the election timeout.
    pub hanging: Option<Duration>,
    /// Mean duration of the last syncs, if the disk is slow.
    pub slow: Option<Duration>,
    /// Longest duration of the running sync, and of those in the last one to two election timeouts in which
    /// the log was written.
    pub longest: Duration,
}

/// Receives the submissions to the log, and their syncs.
#[derive(Default)]
pub struct SyncMonitor(Mutex<Syncs>);

#[derive(Default)]
struct Syncs {
    election_timeout: Duration,
    submitted: Seq,
    durable: Seq,
    /// Start of the running sync.
    started: Option<Instant>,
    /// Number and total duration of the slow syncs since the last fast one.
    slow: (u32, Duration),
    /// Start of the current window, and the longest syncs of this window and of the previous one.
    window: Option<Instant>,
    longest: [Duration; 2],
}

impl SyncMonitor {
    pub fn new(election_timeout: Duration) -> Self {
        Self(Mutex::new(Syncs {
            election_timeout,
            ..Syncs::default()
        }))
    }

    /// Records a submission that needs a sync.
    pub fn submitted(&self, seq: Seq) {
        let mut syncs = self.0.lock();
        // The writer may have been faster than this call.
        if seq > syncs.durable {
            syncs.submitted = seq;
            syncs.started.get_or_insert_with(Instant::now);
        }
    }

    /// Records that the submissions up to `seq` are durable.
    pub fn synced(&self, seq: Seq) {
        let (syncs, now) = (&mut *self.0.lock(), Instant::now());
        syncs.durable = seq;
        let next = (syncs.submitted > seq).then_some(now);
        let took = std::mem::replace(&mut syncs.started, next).map(|started| now - started);
        let Some(took) = took else { return };
        let (count, total) = syncs.slow;
        syncs.slow = if took < SLOW_SYNC {
            Default::default()
        } else {
            (count.saturating_add(1), total + took)
        };
        if syncs
            .window
            .is_none_or(|start| now - start >= syncs.election_timeout)
        {
            (syncs.window, syncs.longest) = (Some(now), [Duration::ZERO, syncs.longest[0]]);
        }
        syncs.longest[0] = syncs.longest[0].max(took);
    }

    pub fn latency(&self) -> DiskLatency {
        let syncs = self.0.lock();
        let (running, (count, total)) = (syncs.started.map(|started| started.elapsed()), syncs.slow);
        DiskLatency {
            hanging: running.filter(|running| *running > syncs.election_timeout),
            slow: (count >= SLOW_SYNCS_MIN && total >= 2 * syncs.election_timeout).then(|| total / count),
            longest: syncs.longest.into_iter().chain(running).max().unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_short_stall_is_neither_a_hang_nor_a_slow_disk() {
        let (monitor, millis) = (SyncMonitor::new(Duration::from_secs(1)), Duration::from_millis);
        let mut seqs = 1..;
        let mut sync = async |took| {
            let seq = seqs.next().unwrap();
            monitor.submitted(seq);
            sleep(millis(took)).await;
            let hanging = monitor.latency().hanging;
            monitor.synced(seq);
            sleep(millis(100)).await;
            (hanging, monitor.latency().slow)
        };
        for took in [900, 900, 1, 900, 900] {
            assert_eq!(sync(took).await, (None, None));
        }
        assert_eq!(sync(300).await, (None, Some(millis(700))));
        assert_eq!(sync(1).await, (None, None));
        assert_eq!(sync(3_000).await, (Some(millis(3_000)), None));
        assert_eq!(monitor.latency().longest, millis(3_000));
        for _ in 0..25 {
            sync(1).await;
        }
        assert_eq!(monitor.latency().longest, millis(1));
    }
}
