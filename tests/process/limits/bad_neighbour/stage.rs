//! A cluster with little memory for clients, large values for the neighbour, and a victim at each member.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures::future::{join_all, try_join_all};
use nezha_api::etcd::LeaseLeasesRequest;
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_jepsen::cluster::process::tail;
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE};
use nezha_jepsen::neighbour::{Neighbour, Protocol};
use tokio::time::sleep;

use super::Case;
use super::victim::Victim;
use crate::harness::random::value_of;
use crate::operations::monitoring::metric;

const MIB: u64 = 1 << 20;
const CLIENT_MEMORY_BYTES: u64 = 64 * MIB;
/// The option for [`CLIENT_MEMORY_BYTES`].
const CLIENT_MEMORY_OPTION: &str = "--client-memory-bytes";
/// Size of each cache.
const CACHE_BYTES: u64 = 4 * MIB;
const CACHE_OPTIONS: [&str; 3] = ["--log-cache-bytes", "--watch-cache-bytes", "--index-cache-bytes"];
/// How much the anonymous memory of a member may grow from its start.
pub const GROWTH_BYTES_MAX: u64 =
    2 * CLIENT_MEMORY_BYTES + 128 * MIB + CACHE_OPTIONS.len() as u64 * CACHE_BYTES;
/// Upper bounds of the counted bytes of the victims, and of one lease.
const IDLE_BYTES_MAX: u64 = MIB;
const LEASE_BYTES_MAX: u64 = 1 << 10;

/// Number of values of 1 MiB below `large/`: enough for a streamed response.
const LARGE_VALUES: usize = 8;
/// Number of values of 1 MiB below `compressed/`. All of them together take about 64 KiB on disk.
const COMPRESSED_VALUES: usize = 16;
/// An attack lasts at least for the first time. It continues up to the second one while a member grows.
const ATTACK_MIN: Duration = Duration::from_millis(1500);
const ATTACK_MAX: Duration = Duration::from_secs(6);
/// A member counts as growing if it has gained so many bytes within this time.
const GROWTH_STEP_BYTES: u64 = 8 * MIB;
const GROWTH_PERIOD: Duration = Duration::from_millis(500);
/// Pause between two rounds of the victims, and between two samples of the memory.
const PAUSE: Duration = Duration::from_millis(20);

/// Creates members with the limits of this test, without starting them.
pub fn small_cluster(members: usize) -> Cluster {
    with_small_limits(Cluster::new(members))
}

/// Gives the members the limits of this test.
pub fn with_small_limits(cluster: Cluster) -> Cluster {
    nezha::internals::raise_open_files_limit();
    let mut cluster = cluster.steady().plaintext();
    for option in CACHE_OPTIONS {
        cluster = cluster.with_options(&[option, &CACHE_BYTES.to_string()]);
    }
    cluster.with_options(&[CLIENT_MEMORY_OPTION, &CLIENT_MEMORY_BYTES.to_string()])
}

/// The cluster of the cases, and its victims.
pub struct Stage {
    pub cluster: Cluster,
    victims: Vec<Victim>,
    /// The anonymous memory of each member before the first attack.
    idle_bytes: Vec<u64>,
}

impl Stage {
    pub async fn start() -> Stage {
        Stage::start_with(small_cluster(3)).await
    }

    pub async fn start_with(mut cluster: Cluster) -> Stage {
        cluster.start_all();
        cluster.wait_serving().await;
        let anonymous = |node: &mut Node| node.process().anonymous_bytes().unwrap();
        let idle_bytes = cluster.nodes.iter_mut().map(anonymous).collect();
        let conn = cluster.nodes[0].conn();
        for number in 0..COMPRESSED_VALUES {
            conn.put_surely(format!("compressed/{number}"), vec![7; MIB as usize])
                .await;
        }
        // The last key owns the lock of the neighbour, and leads its election.
        let keys = (0..LARGE_VALUES).map(|n| format!("large/{n}"));
        for key in keys.chain(["neighbour/lock/owner".to_owned()]) {
            conn.put_surely(&key, value_of(1, key.as_bytes(), MIB as usize))
                .await;
        }
        let victims = try_join_all(cluster.nodes.iter().map(Victim::connect))
            .await
            .unwrap();
        Stage {
            cluster,
            victims,
            idle_bytes,
        }
    }

    /// Runs a case. Returns a summary.
    pub async fn check(&mut self, case: &Case) -> Result<String> {
        let neighbour = self.start_neighbour(case).await?;
        let mut observed = self.observe(ATTACK_MIN, ATTACK_MAX).await;
        // Next to the many connections of HTTP/1.1, a large list would exceed the share of a victim.
        if observed.is_ok() && case.attack.protocol != Protocol::JsonHttp1 {
            observed = try_join_all(self.victims.iter().map(Victim::large_list))
                .await
                .and(observed);
        }
        let activity = neighbour.stop()?;
        let (durations, growth) = observed.with_context(|| format!("{activity:?}"))?;
        ensure!(activity.calls > 0, "the neighbour made no call: {activity:?}");
        self.wait_for_release().await?;
        let slowest = durations.iter().max().unwrap();
        Ok(format!(
            "slowest call {slowest:.0?}, growth {} MiB, {activity:?}",
            growth / MIB
        ))
    }

    pub async fn start_neighbour(&self, case: &Case) -> Result<Neighbour> {
        let position = self.cluster.leader().await + usize::from(!case.is_at_leader);
        let node = &self.cluster.nodes[position % self.cluster.nodes.len()];
        let address = if case.is_at_peer_port {
            &node.peer
        } else {
            &node.client
        };
        Neighbour::start(case.attack, address, None)
    }

    /// Returns the 99th percentile of the victims' calls in the next `period`.
    pub async fn p99(&mut self, period: Duration) -> Result<Duration> {
        let (mut durations, _) = self.observe(period, period).await?;
        durations.sort();
        Ok(durations[durations.len() * 99 / 100])
    }

    /// Runs the victims for at least `min`, and up to `max` while a member grows. Returns the durations of
    /// their calls, and the largest growth of a member since its start.
    async fn observe(&mut self, min: Duration, max: Duration) -> Result<(Vec<Duration>, u64)> {
        let Stage {
            cluster,
            victims,
            idle_bytes,
        } = self;
        let started = Instant::now();
        let last_growth = std::cell::Cell::new(started);
        let calls = try_join_all(victims.iter_mut().map(async |victim| {
            let mut durations = Vec::new();
            loop {
                // The last round starts when the neighbour has taken all that it can.
                let is_last = started.elapsed() > max
                    || started.elapsed() > min && last_growth.get().elapsed() > GROWTH_PERIOD;
                durations.extend(victim.round().await?);
                if is_last {
                    return anyhow::Ok(durations);
                }
                sleep(PAUSE).await;
            }
        }));
        let mut calls = std::pin::pin!(calls);
        let mut peak = 0;
        let mut steps = vec![0; idle_bytes.len()];
        loop {
            for ((node, idle), step) in cluster.nodes.iter_mut().zip(&*idle_bytes).zip(&mut steps) {
                let bytes = node.process().anonymous_bytes();
                let bytes = bytes.with_context(|| format!("{} has ended", node.name))?;
                let growth = bytes.saturating_sub(*idle);
                ensure!(
                    growth <= GROWTH_BYTES_MAX,
                    "{} has grown by {} MiB, limit {}",
                    node.name,
                    growth / MIB,
                    GROWTH_BYTES_MAX / MIB
                );
                peak = peak.max(growth);
                if growth > *step + GROWTH_STEP_BYTES {
                    *step = growth;
                    last_growth.set(Instant::now());
                }
            }
            if let Ok(durations) = tokio::time::timeout(PAUSE, &mut calls).await {
                return Ok((durations?.concat(), peak));
            }
        }
    }

    /// Returns the largest memory that a member counts for its clients, in MiB.
    pub async fn counted_mib(&self) -> u64 {
        let nodes = self.cluster.nodes.iter();
        let counted = join_all(nodes.map(|node| metric(node, "nezha_client_memory_bytes"))).await;
        counted.into_iter().flatten().max().unwrap() / MIB
    }

    /// Waits until the members count only the memory of victims and leases.
    pub async fn wait_for_release(&self) -> Result<()> {
        let started = Instant::now();
        for node in &self.cluster.nodes {
            loop {
                let counted = metric(node, "nezha_client_memory_bytes").await;
                let counted = counted.context("the gauge of the client memory is missing")?;
                if counted <= IDLE_BYTES_MAX || counted <= IDLE_BYTES_MAX + lease_bytes_max(node).await {
                    break;
                }
                if started.elapsed() > SERVING_PATIENCE {
                    bail!(
                        "{} still counts {counted} bytes after the neighbour has gone",
                        node.name
                    );
                }
                sleep(5 * PAUSE).await;
            }
        }
        Ok(())
    }

    /// Returns the last lines of each member's log.
    pub fn log_tails(&self) -> String {
        let of = |node: &Node| format!("--- {}\n{}\n", node.name, tail(&node.log, 10));
        self.cluster.nodes.iter().map(of).collect()
    }
}

/// Returns an upper bound of the counted bytes of all leases; 0 if the member cannot list them now.
async fn lease_bytes_max(node: &Node) -> u64 {
    let mut client = LeaseClient::new(node.conn().channel());
    let listed = client.lease_leases(LeaseLeasesRequest {}).await;
    let leases = listed.map_or(0, |listed| listed.get_ref().leases.len() as u64);
    (leases * LEASE_BYTES_MAX).min(CLIENT_MEMORY_BYTES / 4)
}
