//! Computes each connection's fair share, and cuts off the connections that `fair_share` selects.

use std::sync::atomic::Ordering;
use std::time::Duration;

use nezha_support::panics::MutexGuard;
use tokio::time::Instant;

use super::{Accountant, AccountantState, CONNECTION_BYTES, SHARE_BYTES_MIN};
use crate::memory::budget::{Purpose, ceiling_bytes};
use crate::memory::connection::{Connection, Count};
use crate::memory::fair_share::{Cause, Shortage, flooding, max_min_share, users_above_share};
use crate::metrics::CLIENT_CUTOFFS;

/// How long a computed share is cached, because computing it visits every connection.
const SHARE_LIFETIME: Duration = Duration::from_millis(50);

impl Accountant {
    fn budget_without_leases(&self) -> u64 {
        let leases = self.counted_lease_bytes.load(Ordering::Relaxed);
        self.budget.saturating_sub(leases)
    }

    /// Returns the budget divided by the number of connections: the lower bound of [`Accountant::share`].
    pub(super) fn equal_share(&self) -> u64 {
        let connections = self.account_count.load(Ordering::Relaxed).max(1);
        (self.budget_without_leases() / connections).max(SHARE_BYTES_MIN)
    }

    /// Returns the bytes that each connection may keep if others wait.
    pub fn share(&self) -> u64 {
        let mut last = self.last_share.lock();
        let now = Instant::now();
        last.take_if(|(_, at)| now >= *at + SHARE_LIFETIME);
        let compute = || {
            let held = self.clients().into_iter().map(|client| client.get(Count::Memory));
            let share = max_min_share(held.collect(), self.budget_without_leases());
            (share.max(self.equal_share()), now)
        };
        last.get_or_insert_with(compute).0
    }

    /// Runs a round of `fair_share` if it is due.
    pub(super) fn enforce_shares(&self, now: Instant) {
        let Some(mut rounds) = self.rounds.try_lock().filter(|rounds| rounds.is_due(now)) else {
            return;
        };
        let excess = self.refresh().saturating_sub(self.budget);
        let share = self.share();
        let clients = self.clients();
        let users_above_share = users_above_share(&clients, self.budget_without_leases());
        let mut state = self.state.lock();
        state.users_above_share.clone_from(&users_above_share);
        state.share = share;
        state.update_ranks();
        let served = state.served.take();
        let failed = state.failed.take();
        let waiters = state.queues.waiters();
        let urgent = state
            .queues
            .waiters()
            .filter(|waiter| waiter.is_urgent(&state, now));
        let shortage = Shortage {
            share,
            idle_bytes: CONNECTION_BYTES,
            users_above_share,
            excess,
            budget: self.budget,
            waiters: waiters
                .map(|waiter| waiter.demand(&state))
                .chain(served)
                .collect(),
            urgent: urgent.map(|waiter| waiter.demand(&state)).chain(failed).collect(),
            is_moving: served.is_some(),
            admission_timeout: self.wait,
        };
        // Another task may now be the first of its queue.
        self.serve_waiters(state);
        for (client, cause) in rounds.run(now, clients, &shortage) {
            self.cut_off(&client, cause);
        }
    }

    /// Cuts off connections if memory that needs no admission has exceeded a limit.
    pub(super) fn limit_unadmitted(&self, state: MutexGuard<'_, AccountantState>) {
        let is_flooded = state.ledger.by_purpose[Purpose::Buffer as usize] > self.budget;
        let is_above_ceiling = !state.ledger.fits(0);
        drop(state);
        if is_flooded {
            self.cut_off_largest(|client| client.held_for(Purpose::Buffer), self.budget / 2);
        }
        if is_above_ceiling {
            // The difference also covers the leases, which belong to no connection.
            let bytes_max = ceiling_bytes(self.budget) - self.budget;
            self.cut_off_largest(|client| client.get(Count::Memory), bytes_max);
        }
    }

    /// Cuts off the connections with the most `held` bytes, until the others have `bytes_max`. Spares
    /// connections within their share.
    fn cut_off_largest(&self, held: fn(&Connection) -> u64, bytes_max: u64) {
        let Some(_rounds) = self.rounds.try_lock() else {
            return;
        };
        let share = self.share();
        for client in flooding(self.clients(), held, bytes_max) {
            if client.get(Count::Memory) > share {
                self.cut_off(&client, Cause::Flooding);
            }
        }
    }

    /// Ends the connection of `client`, with a log line and a metric.
    pub fn cut_off(&self, client: &Connection, cause: Cause) {
        let held_bytes = client.get(Count::Memory);
        let share_bytes = self.share();
        let reason = cause.label();
        if client.cut_off.set(cause.explain(held_bytes, share_bytes)).is_ok() {
            CLIENT_CUTOFFS.with_label_values(&[reason]).inc();
            let address = &client.address;
            let name = &client.name;
            tracing::warn!(address, name, reason, held_bytes, share_bytes, "client cut off");
        }
    }
}
