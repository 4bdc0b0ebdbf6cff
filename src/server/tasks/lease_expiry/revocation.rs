//! Revokes the expired leases, one step at a time.

use std::sync::Arc;

use futures::future::join_all;
use nezha_api::etcd::AlarmType;
use nezha_api::log::LeaseRevoke;
use nezha_api::log::request::Request;
use nezha_store::command;
use nezha_store::system::Lease;
use nezha_store::txn::Refusal;
use tokio::time::Instant;

use super::Lessor;
use super::timer_table::ExpiredLease;
use crate::tasks::expiry_step::StepSize;

/// Maximum number of leases in a step. Each is a log entry, even if it has no keys.
const REVOKES_MAX: usize = 250;

impl Lessor {
    /// Revokes the leases that have expired at `now`, in the background. Only the caller advances this time,
    /// because it first extends all leases after a pause.
    pub(super) fn revoke_expired(self: &Arc<Self>, now: Instant) {
        let is_running = self.state.lock().revoking_until.replace(now).is_some();
        if !is_running {
            let lessor = self.clone();
            tokio::spawn(async move {
                while lessor.revoke_step().await {}
                lessor.state.lock().revoking_until = None;
            });
        }
    }

    /// Revokes the next expired leases. Returns whether there were any, and all of them have ended. Does
    /// nothing while the alarm CORRUPT is active.
    async fn revoke_step(&self) -> bool {
        if self.store.system().alarms().has(AlarmType::Corrupt) {
            return false;
        }
        let mut expired = self.take_expired();
        if expired.is_empty() {
            return false;
        }
        let index = self.store.index();
        let ids = Vec::from_iter(expired.iter().map(|lease| lease.id));
        // Apply reports a corrupt row.
        let read = move |id| index.lease(id).ok().flatten().unwrap_or_default();
        let counting = self
            .store
            .executor()
            .spawn_blocking(move || step_len(ids.into_iter().map(read)));
        let len = counting.await.unwrap_or(1);
        for lease in expired.split_off(len) {
            self.end_revocation(lease, false);
        }
        let outcomes = join_all(expired.into_iter().map(|lease| self.revoke(lease))).await;
        outcomes.into_iter().all(|is_over| is_over)
    }

    fn take_expired(&self) -> Vec<ExpiredLease> {
        let mut state = self.state.lock();
        match state.revoking_until {
            Some(until) => state.timers.take_expired(until, REVOKES_MAX),
            None => Vec::new(),
        }
    }

    /// Returns whether the lease has ended.
    async fn revoke(&self, lease: ExpiredLease) -> bool {
        let ExpiredLease { id, grant_index } = lease;
        let revoke = command::request(Request::LeaseRevoke(LeaseRevoke { id, grant_index }));
        let written = self.raft_writer.write(revoke).await;
        let is_over = written.is_ok_and(|result| !matches!(result, Err(Refusal::Alarm(_))));
        self.end_revocation(lease, is_over);
        tracing::debug!(lease = format!("{id:x}"), is_over, "revoked an expired lease");
        is_over
    }

    /// A lease that is not over expires again at once.
    fn end_revocation(&self, lease: ExpiredLease, is_over: bool) {
        self.state
            .lock()
            .timers
            .revoked(lease.id, lease.grant_index, is_over);
        self.changed.notify_waiters();
    }
}

/// Returns how many of the first `leases` fill a step.
fn step_len(leases: impl Iterator<Item = Lease>) -> usize {
    let mut size = StepSize::default();
    let mut len = 0;
    for lease in leases {
        len += 1;
        size.keys += lease.keys;
        size.key_bytes += lease.key_bytes;
        if size.is_full() {
            break;
        }
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: a put waited behind 250 leases with 1,000 keys each.
    #[test]
    fn a_step_ends_at_its_keys_or_bytes_but_splits_no_lease() {
        for (keys, key_bytes, len) in [
            (0, 0, 250),
            (300, 3000, 4),
            (10, 80_000, 4),
            (1_000_000, 1 << 20, 1),
        ] {
            let lease = Lease {
                keys,
                key_bytes,
                ..Lease::default()
            };
            assert_eq!(step_len(std::iter::repeat_n(lease, REVOKES_MAX)), len);
        }
    }
}
