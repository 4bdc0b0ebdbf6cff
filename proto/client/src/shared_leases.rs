//! Lets keys with similar deadlines share a lease, because a cluster has room for far more keys than leases.
//!
//! A key may expire late by a tenth of its TTL, or by three seconds, but never early. A new lease lasts as
//! long as its first key allows, so later keys with the same TTL can join it for a while. The Python client
//! follows the same rules.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

/// Limits on one lease. Its expiry deletes all keys in one write, which must neither delay other writes nor
/// overflow the history.
const KEYS_MAX: usize = 1000;
const BYTES_MAX: usize = 64 << 20;
/// How late even a key with a short TTL may expire.
const SLACK_MIN: Duration = Duration::from_secs(3);
/// The part of the slack that is left for the grant's round trip and for the leader's expiry check.
const EXPIRY_DELAY: Duration = Duration::from_secs(1);

/// The leases of one client that still accept keys.
#[derive(Default)]
pub(crate) struct SharedLeases(Mutex<Vec<OpenLease>>);

struct OpenLease {
    lease: Arc<SharedLease>,
    keys: usize,
    bytes: usize,
}

/// A lease that is granted by the first write that needs it.
pub(crate) struct SharedLease {
    opened: (Instant, SystemTime),
    /// Counted from `opened`, in whole seconds.
    ttl: Duration,
    pub(crate) id: OnceCell<i64>,
    /// Whether a write with this lease has succeeded.
    pub(crate) is_used: AtomicBool,
}

impl SharedLease {
    /// Returns the time for which the lease is certain to last. Both clocks count, because the monotonic one
    /// stops while a laptop sleeps.
    fn remaining(&self) -> Duration {
        let (monotonic, wall) = self.opened;
        let age = monotonic.elapsed().max(wall.elapsed().unwrap_or_default());
        self.ttl.saturating_sub(age)
    }

    /// Returns the time for which the lease may last if the slower clock is right.
    fn remaining_max(&self) -> Duration {
        let (monotonic, wall) = self.opened;
        let age = monotonic.elapsed().min(wall.elapsed().unwrap_or_default());
        self.ttl.saturating_sub(age)
    }

    /// Returns the TTL for a grant that is sent now. It is shorter than at first if earlier grants failed.
    pub(crate) fn grant_seconds(&self) -> i64 {
        self.remaining().as_secs_f64().ceil() as i64
    }
}

impl SharedLeases {
    /// Returns a lease for `keys` keys of `bytes` bytes in total, which must last for `ttl` from now.
    pub(crate) fn join(&self, ttl: Duration, keys: usize, bytes: usize) -> Arc<SharedLease> {
        // The leader's clock may run faster than ours.
        let earliest = ttl.saturating_add(ttl / 1000);
        let latest = ttl.saturating_add((ttl / 10).max(SLACK_MIN) - EXPIRY_DELAY);
        let mut leases = self.0.lock();
        leases.retain(|open| open.keys < KEYS_MAX && !open.lease.remaining().is_zero());
        let is_in_time =
            |open: &OpenLease| earliest <= open.lease.remaining() && open.lease.remaining_max() <= latest;
        if let Some(position) = leases.iter().position(is_in_time) {
            let open = &mut leases[position];
            if open.keys + keys <= KEYS_MAX && open.bytes + bytes <= BYTES_MAX {
                open.keys += keys;
                open.bytes += bytes;
                return open.lease.clone();
            }
            leases.swap_remove(position);
        }
        let lease = Arc::new(SharedLease {
            opened: (Instant::now(), SystemTime::now()),
            ttl: Duration::from_secs(latest.as_secs()),
            id: OnceCell::new(),
            is_used: AtomicBool::new(false),
        });
        leases.push(OpenLease {
            lease: lease.clone(),
            keys,
            bytes,
        });
        lease
    }

    /// Stops using a lease that refuses keys.
    pub(crate) fn forget(&self, lease: &Arc<SharedLease>) {
        self.0.lock().retain(|open| !Arc::ptr_eq(&open.lease, lease));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of leases that `count` keys of `bytes` bytes need.
    fn leases_for(count: usize, bytes: usize) -> usize {
        let shared = SharedLeases::default();
        let mut leases = Vec::from_iter((0..count).map(|_| shared.join(Duration::from_hours(24), 1, bytes)));
        leases.dedup_by(|a, b| Arc::ptr_eq(a, b));
        leases.len()
    }

    #[test]
    fn a_lease_holds_a_thousand_keys_or_64_mib() {
        assert_eq!(leases_for(100_000, 100), 100);
        assert_eq!(leases_for(40, 16 << 20), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_expires_within_its_slack_and_never_early() {
        let shared = SharedLeases::default();
        for step in 0..20_000 {
            let ttl = Duration::from_millis([0, 1, 1500, 2000, 29_999, 31_000, 3_600_000][step % 7]);
            let lease = shared.join(ttl, 1, 1);
            let remaining = lease.ttl - lease.opened.0.elapsed();
            let slack = (ttl / 10).max(Duration::from_secs(3));
            assert!(ttl <= remaining, "{ttl:?}: {remaining:?}");
            assert!(remaining + EXPIRY_DELAY <= ttl + slack, "{ttl:?}: {remaining:?}");
            tokio::time::advance(Duration::from_millis(37)).await;
        }
    }

    #[test]
    fn a_jump_of_the_wall_clock_does_not_make_a_key_expire_late() {
        let shared = SharedLeases::default();
        shared.join(Duration::from_hours(10), 1, 1);
        // By the wall clock, 63 minutes of the lease's 11 hours are left.
        let mut leases = shared.0.lock();
        Arc::get_mut(&mut leases[0].lease).unwrap().opened.1 -= Duration::from_mins(597);
        drop(leases);
        let lease = shared.join(Duration::from_hours(1), 1, 1);
        assert!(lease.ttl <= Duration::from_mins(66), "{:?}", lease.ttl);
    }

    #[test]
    fn a_lease_ages_while_the_machine_sleeps() {
        let lease = SharedLease {
            opened: (Instant::now(), SystemTime::now() - Duration::from_hours(2)),
            ttl: Duration::from_hours(1),
            id: OnceCell::new(),
            is_used: AtomicBool::new(false),
        };
        assert_eq!(lease.remaining(), Duration::ZERO);
    }
}
