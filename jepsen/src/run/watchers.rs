//! The watchers of a run. They start with the load, and stop when the cluster has recovered from all faults.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use nezha_client::{Client, ClientOptions};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::load::Plan;
use crate::workload::{Recorder, Watcher};

/// Number of the watcher whose watches are permanent. A run with a single watcher has the cheaper short
/// watches.
const PERMANENT: usize = 1;

/// Running watchers.
pub struct Watchers {
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<Result<(), String>>>,
}

impl Watchers {
    /// Starts `count` watchers of the workloads in `plan`.
    pub fn start(
        runtime: &Handle,
        plan: &Plan<'_>,
        count: usize,
        recorder: &Arc<Recorder>,
    ) -> Result<Watchers> {
        let _inside = runtime.enter();
        let connect = |endpoints: &[String], sync_interval| {
            let options = ClientOptions {
                timeout: Duration::from_secs(3) * plan.slowdown,
                attempt_timeout: Duration::from_secs(1) * plan.slowdown,
                connect_timeout: Duration::from_millis(700),
                backoff_max: Duration::from_millis(300),
                sync_interval,
                dialer: plan.dialer.clone(),
                ..ClientOptions::default()
            };
            Client::connect(endpoints, options).context("cannot create the client of a watcher")
        };
        // Members change during a run.
        let cluster = connect(plan.endpoints, Some(Duration::from_secs(3)))?;
        let mut members = Vec::new();
        for (name, endpoint) in plan.names.iter().zip(plan.endpoints) {
            members.push((name.clone(), connect(std::slice::from_ref(endpoint), None)?));
        }
        let (stop, stopped) = watch::channel(false);
        let mut seeds = StdRng::seed_from_u64(plan.seed);
        let spawn = |number| {
            let watcher = Watcher {
                rng: StdRng::from_rng(&mut seeds),
                recorder: recorder.clone(),
                cluster: cluster.clone(),
                members: members.clone(),
                workloads: plan.workloads.iter().map(|workload| workload.name()).collect(),
                is_permanent: number == PERMANENT,
                stop: stopped.clone(),
            };
            runtime.spawn(watcher.run())
        };
        let tasks = (0..count).map(spawn).collect();
        Ok(Watchers { stop, tasks })
    }

    /// Stops all watchers. Returns a description of each watch that has not reached the last revision.
    ///
    /// Errors: a watcher panicked.
    pub async fn stop(self) -> Result<Vec<String>> {
        self.stop.send_replace(true);
        let mut stalled = Vec::new();
        for task in self.tasks {
            stalled.extend(task.await.context("a watcher panicked")?.err());
        }
        Ok(stalled)
    }
}
