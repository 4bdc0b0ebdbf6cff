//! Goal: a baseline cluster of three processes serves requests, loses no data if a process is killed, and
//! reports its settings.
//!
//! Method: the binary `baseline` and `kvctl bench`, which verifies the values that it reads. One system with
//! RocksDB's WAL and one without; the tests of the library cover the stores.
#![allow(
    clippy::unwrap_used,
    reason = "the lint's exception for tests does not reach helpers; a failed unwrap is a failed test"
)]

use std::process::Command;
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::programs::program;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE};
use serde_json::Value;

const NODES: usize = 3;
const KEYS: &str = "200";

/// Runs kvctl, and returns its JSON output, or its messages if it fails.
fn kvctl(cluster: &Cluster, arguments: &str) -> Result<Value, String> {
    let endpoints = Vec::from_iter(cluster.nodes.iter().map(|node| node.client.as_str()));
    let done = Command::new(program("kvctl"))
        .args(arguments.split(' '))
        .env("KVCTL_ENDPOINTS", endpoints.join(","))
        .output()
        .unwrap();
    if !done.status.success() {
        return Err(format!("{arguments}: {done:?}"));
    }
    Ok(serde_json::from_slice(&done.stdout).unwrap())
}

/// Waits until the cluster is healthy, and returns its status.
fn wait_ready(cluster: &Cluster) -> Value {
    let end = Instant::now() + SERVING_PATIENCE;
    loop {
        match kvctl(cluster, "status -w json") {
            Ok(status) => return status,
            Err(error) => assert!(Instant::now() < end, "{error}"),
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn serves_and_survives(choice: &str, version: &str) {
    let mut cluster = Cluster::new(NODES)
        .plaintext()
        .with_options(&Vec::from_iter(choice.split(' ')));
    for node in &mut cluster.nodes {
        node.program = env!("CARGO_BIN_EXE_baseline").into();
        node.start();
    }
    let status = wait_ready(&cluster);
    let members = status["members"].as_array().unwrap();
    assert_eq!(members.len(), NODES);
    for member in members {
        let found = member["version"].as_str().unwrap();
        assert!(found.ends_with(version), "{found}");
    }
    let records = format!("--json --threads 16 -p recordcount={KEYS} -p fieldcount=1 -p fieldlength=16384");
    let load = kvctl(&cluster, &format!("bench ycsb --load {records}")).unwrap();
    assert_eq!(load["ops"].as_u64(), Some(KEYS.parse().unwrap()), "{load}");
    // Kill each process once, including the leader.
    for node in 0..NODES {
        cluster.nodes[node].kill();
        cluster.nodes[node].start();
        wait_ready(&cluster);
    }
    let reads = "-p readproportion=0.5 -p scanproportion=0.5 -p updateproportion=0 -p maxexecutiontime=0.5";
    let ran = kvctl(&cluster, &format!("bench ycsb --run {reads} {records}")).unwrap();
    assert_eq!(ran["errors"], serde_json::json!({}), "{ran}");
    assert!(ran["ops"].as_u64().unwrap() > 0, "{ran}");
}

#[test]
#[ignore = "slow"]
fn store_with_wal_survives_kills() {
    serves_and_survives("--system original --settings tuned", " baseline original tuned");
}

#[test]
#[ignore = "slow"]
fn store_without_wal_survives_kills() {
    serves_and_survives("--system pasv --settings paper", " baseline pasv paper");
}
