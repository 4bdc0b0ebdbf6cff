//! Planted bug that the tests must find. It exists only in builds with debug assertions.

use tokio::time::Instant;

use super::{Lessor, seconds_to_duration};

/// Whether `NEZHA_PLANTED_BUG` enables `lease-local-clock`: each member measures the time of all leases by its own clock from their
/// grant on, and uses it when it becomes the leader. It then ignores the renewals by other leaders. Reads the environment once.
#[cfg(debug_assertions)]
pub(super) fn lease_local_clock() -> bool {
    use std::sync::OnceLock;
    static ENABLED: OnceLock<bool> = OnceLock::new();
    *ENABLED.get_or_init(|| std::env::var("NEZHA_PLANTED_BUG").as_deref() == Ok("lease-local-clock"))
}

/// Release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(super) const fn lease_local_clock() -> bool {
    false
}

impl Lessor {
    /// `lease-local-clock`: measures the time of new leases while another member leads.
    pub(super) async fn measure_as_follower(&self) {
        let leases = self.read_leases().await.unwrap_or_default();
        let now = Instant::now();
        let mut state = self.state.lock();
        (state.term, state.is_loaded) = (None, false);
        for (id, lease) in &leases {
            let expires = now + seconds_to_duration(lease.ttl);
            state.timers.insert(*id, lease, expires);
        }
    }
}
