//! Goal: a baseline cluster of three processes serves requests, loses no data if a process is killed, and
//! reports its settings.
//!
//! Method: the binary `baseline` and `kvctl bench`, which verifies the values that it reads. One system with
//! RocksDB's WAL and one without; the tests of the library cover the stores.
#![allow(
    clippy::unwrap_used,
    reason = "the lint's exception for tests does not reach helpers; a failed unwrap is a failed test"
)]

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::loopback::{claim_subnet, loopback_host};
use serde_json::Value;
use tempfile::TempDir;

const NODES: usize = 3;
const KEYS: &str = "200";

struct Cluster {
    dir: TempDir,
    /// Separate addresses, because tests run in parallel.
    hosts: Vec<String>,
    choice: Vec<String>,
    nodes: Vec<Child>,
}

impl Cluster {
    fn start(choice: &str) -> Cluster {
        let subnet = claim_subnet();
        let host = |node| loopback_host(subnet, node);
        let mut cluster = Cluster {
            dir: tempfile::tempdir().unwrap(),
            hosts: (0..NODES).map(host).collect(),
            choice: choice.split(' ').map(str::to_owned).collect(),
            nodes: Vec::new(),
        };
        cluster.nodes = (0..NODES).map(|node| cluster.spawn(node)).collect();
        cluster
    }

    fn spawn(&self, node: usize) -> Child {
        let members: Vec<String> = self
            .hosts
            .iter()
            .zip(1..)
            .map(|(host, n)| format!("n{n}={host}:7380/{host}:7379"))
            .collect();
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log(node))
            .unwrap();
        Command::new(env!("CARGO_BIN_EXE_baseline"))
            .args(&self.choice)
            .arg(format!("--name=n{}", node + 1))
            .arg(format!(
                "--data-dir={}",
                self.dir.path().join(format!("n{}", node + 1)).display()
            ))
            .arg(format!("--listen-client={}:7379", self.hosts[node]))
            .arg(format!("--listen-peer={}:7380", self.hosts[node]))
            .arg(format!("--initial-cluster={}", members.join(",")))
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap()
    }

    fn log(&self, node: usize) -> PathBuf {
        self.dir.path().join(format!("n{}.log", node + 1))
    }

    /// Kills a process with SIGKILL, and starts it again.
    fn kill_and_start(&mut self, node: usize) {
        self.nodes[node].kill().unwrap();
        self.nodes[node].wait().unwrap();
        self.nodes[node] = self.spawn(node);
    }

    /// Runs kvctl, and returns its JSON output, or its messages and the log of a node if it fails.
    fn kvctl(&self, arguments: &str) -> Result<Value, String> {
        let endpoints: Vec<String> = self.hosts.iter().map(|host| format!("{host}:7379")).collect();
        let done = Command::new(kvctl())
            .args(arguments.split(' '))
            .env("KVCTL_ENDPOINTS", endpoints.join(","))
            .output()
            .unwrap();
        if !done.status.success() {
            let log = std::fs::read_to_string(self.log(0)).unwrap();
            return Err(format!("{arguments}: {done:?}\n{log}"));
        }
        Ok(serde_json::from_slice(&done.stdout).unwrap())
    }

    /// Waits until the cluster is healthy, and returns its status.
    fn wait_ready(&self) -> Value {
        let end = Instant::now() + Duration::from_secs(60);
        loop {
            match self.kvctl("status -w json") {
                Ok(status) => return status,
                Err(error) => assert!(Instant::now() < end, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            // The process may have exited before; the failed test reports the reason.
            let _ = node.kill();
            let _ = node.wait();
        }
    }
}

/// Returns the path of `kvctl`: `make tools` puts it into the directory of the tested binary.
fn kvctl() -> PathBuf {
    let path = Path::new(env!("CARGO_BIN_EXE_baseline")).with_file_name("kvctl");
    assert!(path.exists(), "{} is missing: run `make tools`", path.display());
    path
}

fn serves_and_survives(choice: &str, version: &str) {
    let mut cluster = Cluster::start(choice);
    let status = cluster.wait_ready();
    let members = status["members"].as_array().unwrap();
    assert_eq!(members.len(), NODES);
    for member in members {
        let found = member["version"].as_str().unwrap();
        assert!(found.ends_with(version), "{found}");
    }
    let records = format!("--json --threads 16 -p recordcount={KEYS} -p fieldcount=1 -p fieldlength=16384");
    let load = cluster.kvctl(&format!("bench ycsb --load {records}")).unwrap();
    assert_eq!(load["ops"].as_u64(), Some(KEYS.parse().unwrap()), "{load}");
    // Kill each process once, including the leader.
    for node in 0..NODES {
        cluster.kill_and_start(node);
        cluster.wait_ready();
    }
    let reads = "-p readproportion=0.5 -p scanproportion=0.5 -p updateproportion=0 -p maxexecutiontime=0.5";
    let run = cluster
        .kvctl(&format!("bench ycsb --run {reads} {records}"))
        .unwrap();
    assert_eq!(run["errors"], serde_json::json!({}), "{run}");
    assert!(run["ops"].as_u64().unwrap() > 0, "{run}");
}

#[test]
fn store_with_wal_survives_kills() {
    serves_and_survives("--system original --settings tuned", " baseline original tuned");
}

#[test]
fn store_without_wal_survives_kills() {
    serves_and_survives("--system pasv --settings paper", " baseline pasv paper");
}
