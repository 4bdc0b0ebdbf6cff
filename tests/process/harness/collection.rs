//! Clusters that produce much garbage, manual gc runs, and the gc statistics of the nodes.

use std::time::Duration;

use nezha_api::v1::GcStatusResponse;
use nezha_jepsen::cluster::process::log_of;
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, eventually, retry};
use tokio::task::JoinSet;

use super::random;

/// Size of a log segment in these clusters: the minimum of the option.
pub const SEGMENT_BYTES: u64 = 1 << 20;

/// Option for a history that is as small as these clusters. The default would keep all their garbage.
pub const SHORT_HISTORY: &str = "--history-bytes-max=1MiB";

/// Size of the values of [`fill`].
const VALUE_BYTES: usize = 9_000;

/// Configures small segments on every node, so that gc has many segments to rewrite.
pub fn with_small_segments(mut cluster: Cluster, extra: &[&str]) -> Cluster {
    for node in &mut cluster.nodes {
        let options = ["--log-segment-bytes", "1MiB"]
            .into_iter()
            .chain(extra.iter().copied());
        node.extra.extend(options.map(String::from));
    }
    cluster
}

/// Requests a gc run and waits until it has ended without an error.
pub async fn collect(cluster: &Cluster, i: usize) -> GcStatusResponse {
    let status = run(cluster, i).await;
    assert_eq!(status.last_error, "", "on n{}", i + 1);
    status
}

/// Requests a gc run and waits until it has ended, with or without an error.
pub async fn run(cluster: &Cluster, i: usize) -> GcStatusResponse {
    let conn = cluster.nodes[i].conn();
    retry("a requested gc run", || conn.gc_run()).await;
    eventually("the end of a gc run", SERVING_PATIENCE, || async {
        let status = conn.gc_status().await.map_err(|s| s.to_string())?;
        if status.requested || status.job.is_some() {
            Err(format!("{:?}", status.job))
        } else {
            Ok(status)
        }
    })
    .await
}

/// Requests gc runs until the running process of the node has finished a job. Several runs can be necessary:
/// the leader permits a follower to purge its log only some moments after the last write.
pub async fn run_job(cluster: &Cluster, i: usize) {
    eventually("a finished gc job", SERVING_PATIENCE, || async {
        let status = run(cluster, i).await;
        match status.jobs_finished {
            0 => Err(format!("{status:?}")),
            _ => Ok(()),
        }
    })
    .await;
}

/// Requests gc runs until little garbage is left. Data that readers or Raft pin is deleted some moments after
/// they release it.
pub async fn collect_all(cluster: &Cluster, i: usize) -> GcStatusResponse {
    eventually("gc to free the space", SERVING_PATIENCE * 2, || async {
        let status = collect(cluster, i).await;
        let garbage = status.file_bytes - status.live_bytes;
        if garbage < status.live_bytes / 5 + 4 * SEGMENT_BYTES {
            Ok(status)
        } else {
            Err(format!("n{}: {garbage} bytes of garbage: {status:?}", i + 1))
        }
    })
    .await
}

/// Sums over all gc jobs in the log file of a node, across all its processes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Jobs {
    pub count: u64,
    /// Copied records.
    pub records: u64,
    /// Copied records whose key was overwritten during the job. These copies were useless.
    pub overtaken: u64,
}

/// Returns the sums of node `i` from its log file.
pub fn jobs(cluster: &Cluster, i: usize) -> Jobs {
    let log = log_of(&cluster.nodes[i].log);
    let mut jobs = Jobs::default();
    for line in log.lines().filter(|line| line.contains("overtaken=")) {
        let field = |name: &str| -> u64 {
            let value = line.split_whitespace().find_map(|word| word.strip_prefix(name));
            value
                .and_then(|value| value.parse().ok())
                .unwrap_or_else(|| panic!("no {name} in {line}"))
        };
        jobs.count += 1;
        jobs.records += field("records=");
        jobs.overtaken += field("overtaken=");
    }
    jobs
}

/// Number of lines with `words` in the log file of node `i`, across all its processes.
pub fn logged(cluster: &Cluster, i: usize, words: &str) -> usize {
    log_of(&cluster.nodes[i].log)
        .lines()
        .filter(|line| line.contains(words))
        .count()
}

fn fill_key(n: u64) -> String {
    format!("fill/{n:05}")
}

/// Returns the value of key `key` in round `round` of [`fill`].
pub fn fill_value(seed: u64, key: &str, round: u64) -> Vec<u8> {
    random::value_of(seed, format!("{key}/{round}").as_bytes(), VALUE_BYTES)
}

/// Writes the same keys several times, so that most of the log is garbage.
pub async fn fill(cluster: &Cluster, seed: u64, keys: u64, rounds: std::ops::RangeInclusive<u64>) {
    let conn = cluster.nodes[cluster.leader().await].conn();
    for round in rounds {
        let puts = (0..keys).map(|n| {
            let key = fill_key(n);
            let conn = &conn;
            async move { conn.put_surely(&key, fill_value(seed, &key, round)).await }
        });
        futures::future::join_all(puts).await;
    }
}

/// Asserts on every started node that each key of [`fill`] holds its value of `round`.
pub async fn assert_filled(cluster: &Cluster, seed: u64, keys: u64, round: u64) {
    for i in cluster.started() {
        let conn = cluster.nodes[i].conn();
        for key in (0..keys).map(fill_key) {
            let got = conn.get_stale(&key).await.unwrap();
            let same = got.value == fill_value(seed, &key, round);
            assert!(same, "{key} differs on n{}", i + 1);
        }
    }
}

/// Tasks that request gc runs in the background.
pub struct GcRequests(JoinSet<()>);

impl GcRequests {
    /// Requests gc runs from every node, each `pause` after the end of the last one: tests wait until a node
    /// is idle.
    pub fn start(conns: Vec<Conn>, pause: Duration) -> GcRequests {
        GcRequests(JoinSet::from_iter(conns.into_iter().map(|conn| async move {
            let conn = conn.patience(Duration::from_secs(2));
            loop {
                tokio::time::sleep(pause).await;
                let status = conn.gc_status().await;
                if status.is_ok_and(|status| !status.requested && status.job.is_none()) {
                    tokio::time::sleep(pause).await;
                    let _ = conn.gc_run().await;
                }
            }
        })))
    }

    pub async fn stop(mut self) {
        self.0.shutdown().await;
    }
}
