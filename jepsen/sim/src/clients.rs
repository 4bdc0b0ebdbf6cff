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

use crate::checks::{backup, many_leases, revisions, users};
use crate::env::host::Host;
use crate::env::net::{client_addr, dialer};
use crate::signals::Signals;

/// Interval at which the signals are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Parameters of the clients.
pub struct Clients {
    /// Determines clients and operations.
    pub seed: u64,
    /// Machines of the members.
    pub hosts: Vec<Arc<Host>>,
    /// Whether one more client holds many leases.
    pub holds_many_leases: bool,
    /// Whether authentication is on, and one more client changes users.
    pub has_users: bool,
    /// If set, one more client copies backups, and stores them here when it stops.
    pub backups: Option<Arc<Mutex<Vec<backup::Chain>>>>,
    /// Workloads of the clients.
    pub workloads: Vec<Arc<dyn Workload>>,
    /// Number of clients that run the workloads, without the watchers.
    pub clients: usize,
    /// Number of further clients that watch the keys of the workloads.
    pub watchers: usize,
    /// Operations per second of all clients together.
    pub rate: u32,
    /// Factor of all timeouts.
    pub slowdown: u32,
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
    /// Runs the workloads until the stop signal, then the final reads.
    pub async fn run(self) -> anyhow::Result<()> {
        let names: Vec<String> = self.hosts.iter().map(|host| host.name.clone()).collect();
        let endpoints: Vec<String> = names.iter().map(|name| client_addr(name)).collect();
        if self.has_users {
            users::enable(&names[0], self.slowdown).await?;
        }
        self.signals.started.store(true, Ordering::Relaxed);
        let plan = Plan {
            roaming: None,
            slowdown: self.slowdown,
            seed: self.seed,
            names: &names,
            endpoints: &endpoints,
            workloads: &self.workloads,
            clients: self.clients,
            rate: self.rate,
            label: String::new(),
            dialer: dialer(),
        };
        let load = Load::start(&Handle::current(), &plan, &self.recorder)?;
        let watchers = Watchers::start(&Handle::current(), &plan, self.watchers, &self.recorder)?;
        let mut checks = Vec::new();
        for (host, seed) in self.hosts.iter().zip(self.seed / 2..) {
            checks.push(tokio::spawn(revisions::check(
                host.clone(),
                seed,
                self.signals.clone(),
            )));
        }
        if self.has_users {
            checks.push(tokio::spawn(users::check(
                names.clone(),
                self.seed,
                self.slowdown,
                self.signals.clone(),
            )));
        }
        if let Some(backups) = self.backups {
            let names = names.clone();
            let signals = self.signals.clone();
            checks.push(tokio::spawn(async move {
                let chains = backup::copy(&names, !self.seed, self.slowdown, &signals.stop).await;
                *backups.lock() = chains;
                Ok(())
            }));
        }
        if self.holds_many_leases {
            checks.push(tokio::spawn(many_leases::hold(names, self.signals.clone())));
        }
        until(&self.signals.stop).await;
        load.stop().await?;
        for check in checks {
            let violation = check.await?.err();
            self.signals.violations.lock().extend(violation);
        }
        self.signals.stopped.store(true, Ordering::Relaxed);
        until(&self.signals.read).await;
        let stalled = watchers.stop().await?;
        self.signals.violations.lock().extend(stalled);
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
        self.signals.violations.lock().extend(unread);
        Ok(())
    }
}
