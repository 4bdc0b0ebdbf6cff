//! Clients that run the workloads of the fault harness over the simulated network.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_jepsen::run::finals::{self, Extent};
use nezha_jepsen::run::load::{Load, Plan};
use nezha_jepsen::run::watchers::Watchers;
use nezha_jepsen::workload::{Recorder, Workload};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::host::client_addr;
use crate::net::dialer;

/// Interval at which the signals are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Signals between the simulation and its clients.
#[derive(Default)]
pub struct Signals {
    /// Clients must stop.
    pub stop: AtomicBool,
    /// Clients have stopped.
    pub stopped: AtomicBool,
    /// Clients must read everything.
    pub read: AtomicBool,
    /// Members to read from.
    pub members: Mutex<Vec<String>>,
    /// The final reads are complete.
    pub done: AtomicBool,
}

/// Parameters of the clients.
pub struct Clients {
    /// Determines clients and operations.
    pub seed: u64,
    /// Names of the members.
    pub members: Vec<String>,
    /// Workloads of the clients.
    pub workloads: Vec<Arc<dyn Workload>>,
    /// Number of clients.
    pub clients: usize,
    /// Number of watchers.
    pub watchers: usize,
    /// Operations per second of all clients together.
    pub rate: u32,
    /// Records all operations.
    pub recorder: Arc<Recorder>,
    /// Signals from and to the simulation.
    pub signals: Arc<Signals>,
}

async fn until(flag: &AtomicBool) {
    while !flag.load(Ordering::Relaxed) {
        sleep(POLL_INTERVAL).await;
    }
}

impl Clients {
    /// Runs the workloads until the stop signal, then the final reads. Returns a description of each failed read and
    /// each stalled watch.
    pub async fn run(self) -> anyhow::Result<Vec<String>> {
        let endpoints: Vec<String> = self.members.iter().map(|name| client_addr(name)).collect();
        let plan = Plan {
            seed: self.seed,
            names: &self.members,
            endpoints: &endpoints,
            workloads: &self.workloads,
            clients: self.clients,
            rate: self.rate,
            label: String::new(),
            dialer: dialer(),
        };
        let load = Load::start(&Handle::current(), &plan, &self.recorder)?;
        let watchers = Watchers::start(&Handle::current(), &plan, self.watchers, &self.recorder)?;
        until(&self.signals.stop).await;
        load.stop().await?;
        self.signals.stopped.store(true, Ordering::Relaxed);
        until(&self.signals.read).await;
        let mut failures = watchers.stop().await?;
        let names = std::mem::take(&mut *self.signals.members.lock());
        let members: Vec<(String, String)> = names
            .into_iter()
            .map(|name| (name.clone(), client_addr(&name)))
            .collect();
        let unread = finals::read(
            &self.recorder,
            &self.workloads,
            &members,
            Extent::Everything,
            &dialer(),
        )
        .await?;
        failures.extend(unread);
        Ok(failures)
    }
}
