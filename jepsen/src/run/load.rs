//! Load: concurrent clients with different connections, at a target rate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use nezha_client::Dialer;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use crate::workload::client::connection::{Connection, Style};
use crate::workload::{Client, Collector, Parts, Recorder, Workload, assign};

/// Time limit until all clients have stopped: longer than any call.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Clients that share one connection and its pipeline.
const SHARING: usize = 4;

/// Parameters of the load.
pub struct Plan<'a> {
    /// Determines connections, timeouts and operations.
    pub seed: u64,
    /// Names of the members.
    pub names: &'a [String],
    /// Client addresses of the members.
    pub endpoints: &'a [String],
    /// Workloads of the clients.
    pub workloads: &'a [Arc<dyn Workload>],
    /// Number of concurrent clients. Each runs one operation at a time.
    pub clients: usize,
    /// Target rate of all clients together, in operations per second.
    pub rate: u32,
    /// Prefix of the client labels. Each load of a history needs its own.
    pub label: String,
    /// Dialer of all connections.
    pub dialer: Dialer,
    /// If set, each client calls one member after another, without retries and with this timeout. Otherwise
    /// the seed chooses the connection and the timeout of each client.
    pub roaming: Option<Duration>,
    /// Factor of the drawn timeouts: 1, or more for a cluster that is always slow.
    pub slowdown: u32,
}

/// Running clients.
pub struct Load {
    stop: Arc<AtomicBool>,
    clients: Vec<JoinHandle<()>>,
    stop_timeout: Duration,
}

/// Draws the connection style of a client.
fn style(rng: &mut StdRng) -> Style {
    match rng.random_range(0..10) {
        0..5 => Style::Pipelined,
        5..7 => Style::Unary,
        _ => Style::Pinned,
    }
}

/// Draws the timeout of a client.
fn timeout(rng: &mut StdRng) -> Duration {
    match rng.random_range(0..4) {
        0 => Duration::from_millis(1000),
        1..3 => Duration::from_millis(2500),
        _ => Duration::from_secs(5),
    }
}

impl Load {
    /// Starts the clients.
    pub fn start(runtime: &Handle, plan: &Plan<'_>, recorder: &Arc<Recorder>) -> Result<Load> {
        let _inside = runtime.enter();
        let stop = Arc::new(AtomicBool::new(false));
        let assigned = assign(plan.workloads, plan.clients);
        let interval = Duration::from_secs(1).mul_f64(assigned.len() as f64 / f64::from(plan.rate.max(1)));
        let collect = collector(plan.endpoints, &plan.dialer)?;
        let mut stream: Option<(Connection, usize)> = None;
        let mut clients = Vec::new();
        for (number, workload) in assigned.iter().enumerate() {
            let purpose = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mut rng = StdRng::seed_from_u64(plan.seed ^ purpose);
            let timeout = timeout(&mut rng) * plan.slowdown;
            let mut endpoint = String::new();
            let connection = match plan.roaming.map_or_else(|| style(&mut rng), |_| Style::Pinned) {
                Style::Pipelined => {
                    // Some clients share a stream, like threads of one program.
                    let (connection, callers) = match stream.take() {
                        Some((connection, callers)) if callers < SHARING => (connection, callers + 1),
                        _ => (
                            Connection::client(plan.endpoints, true, timeout, &plan.dialer)?,
                            1,
                        ),
                    };
                    stream = Some((connection.clone(), callers));
                    connection
                }
                Style::Unary => Connection::client(plan.endpoints, false, timeout, &plan.dialer)?,
                Style::Pinned => {
                    let member = rng.random_range(0..plan.endpoints.len());
                    endpoint.clone_from(&plan.names[member]);
                    Connection::pinned(&plan.endpoints[member], timeout, &plan.dialer)
                        .context("invalid endpoint")?
                }
            };
            let mut client = Client::new(Parts {
                recorder: recorder.clone(),
                connection,
                endpoint,
                rng,
                label: format!("{}c{number}", plan.label),
                interval,
                stop: stop.clone(),
                collect: collect.clone(),
            });
            if let Some(timeout) = plan.roaming {
                let connect = |endpoint: &String| Connection::pinned(endpoint, timeout, &plan.dialer);
                client.roam(plan.endpoints.iter().map(connect).collect::<Result<_, _>>()?);
            }
            let workload = plan.workloads[*workload].clone();
            clients.push(runtime.spawn(async move { workload.run(&mut client).await }));
        }
        Ok(Load {
            stop,
            clients,
            stop_timeout: STOP_TIMEOUT * plan.slowdown,
        })
    }

    /// Stops all clients after their current operation.
    ///
    /// Errors: a client panicked or does not stop.
    pub async fn stop(self) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        let all = async {
            for client in self.clients {
                client.await.context("a client panicked")?;
            }
            Ok(())
        };
        let ended = tokio::time::timeout(self.stop_timeout, all).await;
        ended.context("a client does not stop")?
    }
}

/// Creates the client with which workloads start gc.
pub fn collector(endpoints: &[String], dialer: &Dialer) -> Result<Collector> {
    let options = nezha_client::ClientOptions {
        timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_millis(500),
        sync_interval: None,
        dialer: dialer.clone(),
        ..nezha_client::ClientOptions::default()
    };
    Ok(Collector {
        client: nezha_client::Client::connect(endpoints, options)
            .context("cannot create the client for gc")?,
        endpoints: Arc::new(endpoints.to_vec()),
    })
}

/// Creates the runtime of the clients.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .context("cannot create a runtime")
}
