//! Liveness check: after all faults are repaired, the cluster must serve requests within a time limit.

use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio::runtime::Handle;

use crate::cluster::tls;
use crate::nemesis::{Api, Executor, TargetCluster};
use crate::workload::client::connection::Connection;

/// Time limit until every member serves requests after the repair. The goals are 5 s until a leader is
/// elected and 10 s until all members serve.
pub const BOUND: Duration = Duration::from_secs(60);
const ANSWER_PATIENCE: Duration = Duration::from_millis(1500);
const PAUSE: Duration = Duration::from_millis(100);

/// Times until the cluster recovered.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Converged {
    /// Time until a leader was elected.
    pub leader: Option<Duration>,
    /// Time until every member had served a linearizable read.
    pub serving: Option<Duration>,
    /// Names of the members that served none.
    pub silent: Vec<String>,
}

/// Waits until every member serves a linearizable read.
pub fn wait<V: TargetCluster, A: Api>(
    runtime: &Handle,
    nemesis: &mut Executor<V, A>,
    api: &impl Api,
) -> Converged {
    let started = Instant::now();
    let mut converged = Converged::default();
    let mut silent: Vec<usize> = nemesis.members().to_vec();
    while started.elapsed() < BOUND && !silent.is_empty() {
        nemesis.restart_exited();
        let endpoints = nemesis.cluster().endpoints();
        if converged.leader.is_none() && api.leader(&endpoints).is_some() {
            converged.leader = Some(started.elapsed());
        }
        let asked = silent.iter().map(|member| serves(&endpoints[*member]));
        let serving = runtime.block_on(join_all(asked));
        let mut serving = serving.into_iter();
        silent.retain(|_| !serving.next().unwrap_or(false));
        if !silent.is_empty() && silent.iter().all(|member| nemesis.is_abandoned(*member)) {
            break;
        }
        std::thread::sleep(PAUSE);
    }
    let names = nemesis.cluster().names();
    if silent.is_empty() {
        converged.serving = Some(started.elapsed())
    } else {
        converged.silent = silent.iter().map(|member| names[*member].clone()).collect()
    }
    // A served read proves that there was a leader, even if no check saw it.
    converged.leader = converged.leader.or(converged.serving);
    converged
}

async fn serves(endpoint: &str) -> bool {
    match Connection::pinned(endpoint, ANSWER_PATIENCE, &tls::dialer()) {
        Ok(connection) => connection.get("harness/serving").await.is_ok(),
        Err(_) => false,
    }
}
