//! Runs the workload [`Writes`] of the fault harness, and its final reads and checks.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use nezha_api::v1::{Consistency, Row, ScanRequest};
use nezha_jepsen::cluster::{Cluster, Node, eventually, tls};
use nezha_jepsen::run::finals::{self, Extent};
use nezha_jepsen::run::load::{self, Plan};
use nezha_jepsen::run::replicas::{self, ReplicaVerdict};
use nezha_jepsen::workload::{Recorder, SizeOf, Workload, Writes};
use tokio::runtime::Handle;

/// The history of successive loads on the keys of one prefix.
pub struct Ledger {
    pub recorder: Arc<Recorder>,
    writes: Writes,
    /// Timeout of a write.
    timeout: Duration,
    seed: u64,
    loads: AtomicU64,
}

/// Running clients. Each sends its next write after the response to the last one.
pub struct Load {
    clients: load::Load,
    recorder: Arc<Recorder>,
    /// Successful operations before the start.
    earlier: u64,
}

impl Ledger {
    /// A ledger of clients that write each key once.
    pub fn new(seed: u64) -> Ledger {
        Ledger {
            recorder: Arc::default(),
            writes: Writes {
                name: "load",
                reused_keys: None,
                size_of: |_| 0,
            },
            timeout: Duration::from_secs(10),
            seed,
            loads: AtomicU64::new(0),
        }
    }

    /// A ledger of clients that each overwrite and delete so many keys. Their timeout is short, so that a
    /// stopped node does not block them for long.
    pub fn of_overwrites(seed: u64, keys: usize) -> Ledger {
        let mut ledger = Ledger::new(seed);
        ledger.writes.name = "churn";
        ledger.writes.reused_keys = Some(keys);
        ledger.timeout = Duration::from_secs(2);
        ledger
    }

    /// Starts clients that write to `nodes`.
    pub fn start<'a>(
        &self,
        nodes: impl IntoIterator<Item = &'a Node>,
        clients: usize,
        size_of: SizeOf,
    ) -> Load {
        let (names, endpoints): (Vec<_>, Vec<_>) = addresses(nodes).into_iter().unzip();
        let number = self.loads.fetch_add(1, Ordering::Relaxed);
        let plan = Plan {
            seed: self.seed + (number << 32),
            names: &names,
            endpoints: &endpoints,
            workloads: &[Arc::new(Writes {
                size_of,
                ..self.writes
            })],
            clients,
            rate: u32::MAX,
            label: number.to_string(),
            dialer: tls::dialer(),
            roaming: Some(self.timeout),
            slowdown: 1,
        };
        Load {
            earlier: self.recorder.counts().ok.load(Ordering::Relaxed),
            clients: load::Load::start(&Handle::current(), &plan, &self.recorder).unwrap(),
            recorder: self.recorder.clone(),
        }
    }

    /// Waits until all started nodes have caught up, reads all keys from each, and checks the history. The
    /// clients must be stopped.
    pub async fn violations(&self, cluster: &Cluster) -> Vec<String> {
        cluster.wait_caught_up().await;
        let workloads: [Arc<dyn Workload>; 1] = [Arc::new(self.writes)];
        let members = addresses(cluster.started_nodes());
        let dialer = tls::dialer();
        let unread = finals::read(&self.recorder, &workloads, &members, Extent::Scans, &dialer).await;
        let report = nezha_checker::check(&self.recorder.history(), &Default::default());
        let mut violations = [unread.unwrap(), report.undecided].concat();
        violations.extend(report.findings.into_iter().map(|finding| finding.text));
        if report.counts["of these without a final read"] > 0 {
            violations.push(format!("keys were not read: {:?}", report.counts));
        }
        violations
    }

    /// Asserts that there are no [`Ledger::violations`].
    pub async fn assert_holds(&self, cluster: &Cluster) {
        let violations = self.violations(cluster).await;
        assert!(violations.is_empty(), "seed {}: {violations:#?}", self.seed);
    }
}

impl Load {
    /// Number of acknowledged writes so far.
    pub fn acknowledged(&self) -> usize {
        (self.recorder.counts().ok.load(Ordering::Relaxed) - self.earlier) as usize
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn wait_acknowledged(&self, more: usize, patience: Duration) {
        let goal = self.acknowledged() + more;
        eventually("acknowledged writes", patience, || async {
            match self.acknowledged() {
                now if now >= goal => Ok(()),
                now => Err(format!("{now} of {goal}")),
            }
        })
        .await;
    }

    /// Stops the clients after their current calls. Returns the number of acknowledged writes.
    pub async fn stop(self) -> usize {
        self.clients.stop().await.unwrap();
        (self.recorder.counts().ok.load(Ordering::Relaxed) - self.earlier) as usize
    }
}

fn addresses<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> Vec<(String, String)> {
    Vec::from_iter(
        nodes
            .into_iter()
            .map(|node| (node.name.clone(), node.client.clone())),
    )
}

/// Waits until all started nodes have caught up, and asserts that their replicas are equal. Returns the rows.
pub async fn assert_same_on_every_node(cluster: &Cluster) -> Vec<Row> {
    cluster.wait_caught_up().await;
    let compared = replicas::compare(&addresses(cluster.started_nodes()))
        .await
        .unwrap();
    assert!(matches!(compared, ReplicaVerdict::Equal { .. }), "{compared:?}");
    let all = ScanRequest {
        consistency: Consistency::Stale as i32,
        ..ScanRequest::default()
    };
    let (rows, last) = cluster.nodes[cluster.started()[0]]
        .conn()
        .scan(all)
        .await
        .unwrap();
    assert!(!last.more);
    rows
}
