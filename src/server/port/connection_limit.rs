//! Limits the connections of a port. A new connection always gets in, and replaces another one.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::metrics::CLIENT_CUTOFFS;
use crate::server::memory::{Client, Count};

/// A connection without open calls is idle if its last call has arrived this long ago. A younger
/// connection is new: it may be a probe or a member that has not sent its call yet.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// What decides whether a connection is replaced.
#[derive(Default)]
pub struct Activity {
    /// Set when its first bytes have arrived.
    pub client: OnceLock<Arc<Client>>,
    last_call: Mutex<Option<Instant>>,
    /// Whether a member of this cluster uses the connection. Other connections are replaced first.
    pub is_member: AtomicBool,
}

impl Activity {
    /// Records the arrival of a call.
    pub fn call_arrived(&self) {
        *self.last_call.lock() = Some(Instant::now());
    }

    fn is_idle(&self, now: Instant) -> bool {
        let has_calls = self
            .client
            .get()
            .is_some_and(|client| client.get(Count::OpenCalls) > 0);
        !has_calls && self.last_call.lock().is_none_or(|last| now >= last + IDLE_AFTER)
    }
}

struct Connection {
    from: SocketAddr,
    accepted: Instant,
    activity: Arc<Activity>,
    task: JoinHandle<()>,
}

/// The open connections of a port, by their order of arrival.
pub struct Connections {
    open: Arc<Mutex<BTreeMap<u64, Connection>>>,
    accepted: u64,
    max: usize,
}

impl Connections {
    pub fn new(max: usize) -> Self {
        Self {
            open: Arc::default(),
            accepted: 0,
            max,
        }
    }

    /// Runs `serve` in a task. At the limit, first closes another connection.
    pub async fn add(
        &mut self,
        from: SocketAddr,
        activity: Arc<Activity>,
        serve: impl Future<Output = ()> + Send + 'static,
    ) {
        if let Some(replaced) = self.take_replaced() {
            let (address, reason, limit) = (replaced.from, "connection_limit", self.max);
            CLIENT_CUTOFFS.with_label_values(&[reason]).inc();
            tracing::warn!(%address, reason, limit, "client cut off");
            replaced.task.abort();
            // Its file descriptor is free afterwards.
            let _ = replaced.task.await;
        }
        self.accepted += 1;
        let (number, all) = (self.accepted, self.open.clone());
        // Locked first, so that the task cannot remove its entry before it exists.
        let mut open = self.open.lock();
        let task = tokio::spawn(async move {
            serve.await;
            all.lock().remove(&number);
        });
        open.insert(
            number,
            Connection {
                from,
                accepted: Instant::now(),
                activity,
                task,
            },
        );
    }

    /// Removes a connection if the limit is reached, from the address with the most connections: the oldest
    /// idle one, or else the newest one that is not new. If many are new, takes the oldest of them instead.
    fn take_replaced(&self) -> Option<Connection> {
        let mut open = self.open.lock();
        if open.len() < self.max {
            return None;
        }
        let (now, mut by_address) = (Instant::now(), BTreeMap::<IpAddr, usize>::new());
        for connection in open.values() {
            *by_address.entry(connection.from.ip()).or_default() += 1;
        }
        let is_new = |connection: &Connection| now < connection.accepted + IDLE_AFTER;
        let is_flood = open.values().filter(|connection| is_new(connection)).count() > self.max / 4;
        let (number, _) = open.iter().max_by_key(|(number, connection)| {
            let (activity, number) = (&connection.activity, number.cast_signed());
            let rank = if is_new(connection) {
                (if is_flood { 2 } else { 0 }, -number)
            } else if activity.is_idle(now) {
                (3, -number)
            } else {
                (1, number)
            };
            let is_stranger = !activity.is_member.load(Ordering::Relaxed);
            (is_stranger, by_address[&connection.from.ip()], rank)
        })?;
        let number = *number;
        open.remove(&number)
    }

    /// Waits until all connections have ended.
    pub async fn closed(self) {
        let open = std::mem::take(&mut *self.open.lock());
        for connection in open.into_values() {
            let _ = connection.task.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Adds a connection from 10.0.0.`host`, and returns the numbers of the open ones.
    async fn add(connections: &mut Connections, host: u8, act: impl FnOnce(&Activity)) -> Vec<u64> {
        let activity = Arc::default();
        act(&activity);
        let from = SocketAddr::from(([10, 0, 0, host], 1));
        connections.add(from, activity, std::future::pending()).await;
        connections.open.lock().keys().copied().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_connection_replaces_an_idle_one_and_spares_members_probes_and_other_addresses() {
        let mut all = Connections::new(5);
        add(&mut all, 2, |activity| {
            activity.is_member.store(true, Ordering::Relaxed)
        })
        .await;
        for host in [1, 2, 2, 2] {
            add(&mut all, host, |_| {}).await;
        }
        tokio::time::sleep(IDLE_AFTER).await;
        for busy in [3, 5] {
            all.open.lock()[&busy].activity.call_arrived();
        }
        assert_eq!(add(&mut all, 2, |_| {}).await, [1, 2, 3, 5, 6], "the idle one");
        assert_eq!(
            add(&mut all, 2, |_| {}).await,
            [1, 2, 3, 6, 7],
            "the newest busy one"
        );
        assert_eq!(
            add(&mut all, 2, |_| {}).await,
            [1, 2, 3, 7, 8],
            "the oldest of a flood"
        );
    }
}
