//! The planted bug `lease-local-clock`.

use tokio::time::Instant;

use super::{Lessor, seconds_to_duration};

impl Lessor {
    /// Measures the time of new leases while another member leads.
    pub(super) async fn measure_as_follower(&self) {
        let leases = self.read_leases().await.unwrap_or_default();
        let now = Instant::now();
        let mut state = self.state.lock();
        state.term = None;
        state.is_loaded = false;
        for (id, lease) in &leases {
            let expires = now + seconds_to_duration(lease.ttl);
            state.timers.insert(*id, lease, expires);
        }
    }
}
