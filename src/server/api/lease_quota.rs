//! Limits the number of leases, so that neither one connection nor one host takes all of them. Leases outlive
//! their connection, and a client may open a new connection for each grant.

use std::collections::BTreeMap;
use std::sync::Arc;

use nezha_api::errors::{self, Reason};
use parking_lot::Mutex;
use tonic::Status;

use crate::server::memory::Client;
use crate::tasks::lease_expiry::LeaseOwner;

/// A connection, and a host, may have at most this many leases for each one that can still be granted.
const CONNECTION_LEASES_PER_FREE: u64 = 7;
const HOST_LEASES_PER_FREE: u64 = 15;

/// Counts the leases that this leader has granted to each connection and each host.
pub struct LeaseQuota {
    leases_max: u64,
    /// Counters of references, by address with and without the port. Each lease, and each grant in flight,
    /// holds one.
    counters: Mutex<BTreeMap<String, Arc<()>>>,
}

impl LeaseQuota {
    pub fn new(leases_max: u64) -> Self {
        let counters = Mutex::default();
        Self { leases_max, counters }
    }

    /// Admits a lease of `client`, in addition to `count` leases. Errors: LIMIT_EXCEEDED.
    pub fn admit(&self, client: &Client, count: usize) -> Result<LeaseOwner, Status> {
        let mut counters = self.counters.lock();
        if counters.len() > 3 * count + 1024 {
            counters.retain(|_, counter| Arc::strong_count(counter) > 1);
        }
        let mut admit = |address: &str, name: &str, per_free: u64| {
            let counter = counters.entry(address.to_owned()).or_default();
            let (owned, limit) = (Arc::strong_count(counter) as u64 - 1, self.leases_max);
            // Only `owned` includes the grants in flight.
            if owned < per_free * limit.saturating_sub(owned.max(count as u64)) {
                return Ok(counter.clone());
            }
            let text = format!(
                "too many leases: {count}, of which {name} has requested {owned}; limit {limit} \
                 (--client-memory-bytes); attach several keys to one lease"
            );
            Err(errors::refused(Reason::LimitExceeded, &text))
        };
        let host = client.address.rsplit_once(':').unwrap_or_default().0;
        Ok(LeaseOwner {
            connection: admit(&client.address, "this connection", CONNECTION_LEASES_PER_FREE)?,
            host: admit(host, host, HOST_LEASES_PER_FREE)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::server::memory::Accountant;

    /// Regression: a client that connected again after each refusal took all leases.
    #[test]
    fn neither_a_connection_nor_a_host_takes_all_leases() {
        let (quota, accountant) = (LeaseQuota::new(1600), Accountant::new("", 0, Duration::ZERO));
        let mut leases = Vec::new();
        let counts = ["a:1", "a:2", "a:3", "b:1"].map(|address| {
            let account = accountant.open(address.to_owned(), String::new());
            while let Ok(owner) = quota.admit(&account, leases.len()) {
                leases.push(owner);
            }
            leases.len()
        });
        assert_eq!(counts, [1400, 1500, 1500, 1588]);
        leases.clear();
        assert!(
            quota
                .admit(&accountant.open("a:4".into(), String::new()), 0)
                .is_ok()
        );
    }
}
