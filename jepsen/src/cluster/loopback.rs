//! A cluster of real `kvd` processes on loopback addresses, each with its own data directory. Its methods
//! panic if they fail, as tests need it.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::sync::Once;
use std::time::Duration;

use nezha_api::v1::{Role, StatusResponse};
use rustix::process::Signal;
use tempfile::TempDir;

use super::conn::Conn;
use super::net::Network;
use super::node::Node;
use super::process::tail;
use super::programs::{kvd, target_dir};
use super::tls;
use super::wait::{SERVING_PATIENCE, block_on, eventually, retry};

/// Election timeout of a steady cluster: it keeps its leader even if a disk stalls for a second or two.
const STEADY_ELECTION_TIMEOUT: &str = "5s";

/// Time after which an isolated member of a steady cluster has started an election: its timeout, a third of
/// it, and a reserve.
pub const STEADY_CAMPAIGN: Duration = Duration::from_secs(8);

/// Lines that a node may log in one test.
const LOG_LINES_MAX: usize = 5_000;

/// A cluster on this machine. Its processes are killed when it is dropped; after a panic, the end of their
/// logs is printed.
pub struct Cluster {
    /// The nodes, started or not.
    pub nodes: Vec<Node>,
    subnet: u16,
    root: TempDir,
}

impl Cluster {
    /// Creates `count` initial members n1, n2, ... with separate loopback addresses, without starting them.
    pub fn new(count: usize) -> Cluster {
        let subnet = claim_subnet();
        let hosts: Vec<String> = (0..count).map(|i| loopback_host(subnet, i)).collect();
        Cluster::on_hosts(subnet, &hosts)
    }

    /// Creates initial members n1, n2, ... in the namespaces of `network`. The test must be in this network
    /// too.
    pub fn on_network(network: &Network) -> Cluster {
        let mut cluster = Cluster::on_hosts(claim_subnet(), &network.hosts());
        for (i, node) in cluster.nodes.iter_mut().enumerate() {
            let namespace = network.namespace(i);
            node.wrap = ["ip", "netns", "exec", &namespace].map(String::from).into();
        }
        cluster
    }

    /// Creates initial members on the given hosts. All clusters use TLS with client certificates.
    fn on_hosts(subnet: u16, hosts: &[String]) -> Cluster {
        enable_tls();
        let root = tempfile::Builder::new()
            .prefix("cluster-")
            .tempdir_in(target_dir().join("tmp"))
            .expect("a directory for the cluster");
        let nodes = Node::initial(root.path(), hosts, &kvd()).expect("certificates can be written");
        Cluster { nodes, subnet, root }
    }

    /// Sets an election timeout that is long enough to keep the leader until it is killed.
    pub fn steady(self) -> Cluster {
        self.with_options(&["--election-timeout", STEADY_ELECTION_TIMEOUT])
    }

    /// Adds options of kvd to all members.
    pub fn with_options(mut self, options: &[&str]) -> Cluster {
        for node in &mut self.nodes {
            node.extra.extend(options.iter().map(ToString::to_string));
        }
        self
    }

    /// Starts `count` members and waits until all serve.
    pub fn serving(count: usize) -> Cluster {
        Cluster::new(count).start_and_serve()
    }

    /// Starts `count` members as [`Cluster::steady`] ones and waits until all serve.
    pub fn serving_steadily(count: usize) -> Cluster {
        Cluster::new(count).steady().start_and_serve()
    }

    /// Starts all members and waits until they serve.
    pub fn start_and_serve(mut self) -> Cluster {
        self.start_all();
        block_on(self.wait_serving());
        self
    }

    /// Directory of the cluster; deleted with it.
    pub fn root(&self) -> &Path {
        self.root.path()
    }

    /// Disables TLS, for tests that send other bytes than a gRPC client.
    pub fn plaintext(mut self) -> Cluster {
        for node in &mut self.nodes {
            node.tls.clear();
        }
        self
    }

    /// Creates a node `n<count+1>` that joins through the peer addresses of the first three members. It has
    /// the options of the first member.
    pub fn describe_joiner(&mut self) -> usize {
        let at = self.nodes.len();
        let host = loopback_host(self.subnet, at);
        let through: Vec<String> = self.nodes.iter().take(3).map(|n| n.peer.clone()).collect();
        let joiner = Node::new(self.root(), format!("n{}", at + 1), &host, &kvd());
        let mut joiner = joiner.expect("certificates can be written");
        joiner.origin = vec!["--join".to_string(), through.join(",")];
        joiner.extra = self.nodes[0].extra.clone();
        self.nodes.push(joiner);
        at
    }

    /// Starts every node that is not running.
    pub fn start_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| !n.is_started()) {
            node.start();
        }
    }

    /// Sends SIGKILL to all members at once.
    pub fn kill_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| n.is_started()) {
            node.process().signal(Signal::KILL);
        }
        for node in self.nodes.iter_mut().filter(|n| n.is_started()) {
            node.kill();
        }
    }

    /// Stops all started members gracefully, one after another.
    pub fn stop_all(&mut self) {
        for node in self.nodes.iter_mut().filter(|n| n.is_started()) {
            node.stop();
        }
    }

    /// Connections to all nodes, started or not.
    pub fn conns(&self) -> Vec<Conn> {
        self.nodes.iter().map(Node::conn).collect()
    }

    /// The started nodes, by position.
    pub fn started(&self) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|i| self.nodes[*i].is_started())
            .collect()
    }

    /// The started nodes.
    pub fn started_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_started())
    }

    /// All nodes but one.
    pub fn others(&self, at: usize) -> impl Iterator<Item = &Node> {
        self.nodes[..at].iter().chain(&self.nodes[at + 1..])
    }

    /// Waits until every started node serves a linearizable read.
    pub async fn wait_serving(&mut self) {
        for i in self.started() {
            self.wait_node_serving(i).await;
        }
    }

    /// Waits until one node serves a linearizable read. Panics immediately if its process has exited.
    pub async fn wait_node_serving(&mut self, i: usize) {
        let conn = self.nodes[i].conn().patience(Duration::from_secs(2));
        let started = std::time::Instant::now();
        loop {
            let answer = conn.get("harness/serving").await;
            let node = &mut self.nodes[i];
            let Err(status) = answer else { return };
            if let Some(exit) = node.process().exited().expect("a child has a status") {
                panic!(
                    "{} has ended ({exit}) instead of serving:\n{}",
                    node.name,
                    tail(&node.log, 40)
                );
            }
            assert!(
                started.elapsed() < SERVING_PATIENCE,
                "{} does not serve within {SERVING_PATIENCE:?}: {status:?}\n{}",
                node.name,
                tail(&node.log, 40)
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Position of the node that reports itself as leader with the highest term.
    pub async fn leader(&self) -> usize {
        eventually("a leader", SERVING_PATIENCE, || async {
            let mut best: Option<(u64, usize)> = None;
            for i in self.started() {
                let answer = self.nodes[i]
                    .conn()
                    .patience(Duration::from_secs(1))
                    .status()
                    .await;
                if let Ok(status) = answer
                    && status.role() == Role::Leader
                {
                    let term = status.header.as_ref().map_or(0, |h| h.term);
                    best = best.max(Some((term, i)));
                }
            }
            best.map(|(_, i)| i).ok_or_else(|| "no leader".to_string())
        })
        .await
    }

    /// Transfers leadership from `asked` to `to`. Retries, because a voter that lacks an entry rejects
    /// leadership.
    pub async fn transfer_leader(&self, asked: usize, to: usize) {
        let conn = self.nodes[asked].conn();
        let name = &self.nodes[to].name;
        let leader_id = retry("a leadership transfer", || conn.transfer_leader(name)).await;
        let header = self.status(to).await.header.expect("every response has a header");
        assert_eq!(leader_id, header.node_id, "the response contains the new leader");
    }

    /// Status of one node, with retries.
    pub async fn status(&self, i: usize) -> StatusResponse {
        let conn = self.nodes[i].conn().patience(Duration::from_secs(2));
        retry("a status", || conn.status()).await
    }

    /// Waits until every started node is ready and has applied all committed entries. The cluster must be
    /// idle.
    pub async fn wait_caught_up(&self) {
        let started = self.started();
        let leader = self.leader().await;
        // A linearizable read makes the leader commit an entry of its own term first.
        eventually("a linearizable read", SERVING_PATIENCE, || async {
            self.nodes[leader]
                .conn()
                .get("harness/caught-up")
                .await
                .map_err(|s| s.to_string())
        })
        .await;
        let goal = self.status(leader).await.committed_index;
        for i in started {
            eventually("a node to catch up", SERVING_PATIENCE * 2, || async {
                let status = self.status(i).await;
                // A node serves stale reads only when it is ready.
                if status.ready && status.applied_index >= goal {
                    Ok(())
                } else {
                    let name = &self.nodes[i].name;
                    let applied = status.applied_index;
                    Err(format!(
                        "{name}: applied {applied} of {goal}, ready: {}",
                        status.ready
                    ))
                }
            })
            .await;
        }
    }

    /// Purges the log of every started node, so that no leader can send earlier entries. The cluster must be
    /// idle.
    pub async fn purge_all(&self) {
        self.wait_caught_up().await;
        for i in self.started() {
            // A purge flushes the index, which may take longer than a usual call on a busy disk.
            let conn = self.nodes[i].conn().patience(SERVING_PATIENCE);
            conn.purge(0).await.expect("the purge succeeds");
        }
    }

    /// Kills all nodes and runs `kvd check` on every data directory; all checks must pass.
    pub fn kill_and_check(&mut self) {
        self.kill_all();
        for node in &self.nodes {
            let (code, output) = node.check();
            assert_eq!(code, 0, "kvd check of {} failed:\n{output}", node.name);
            // So many lines indicate a loop, such as calls to a member that is down.
            let lines = std::fs::read_to_string(&node.log)
                .unwrap_or_default()
                .lines()
                .count();
            assert!(lines < LOG_LINES_MAX, "{} has logged {lines} lines", node.name);
        }
    }
}

/// Returns the number of a subnet of 127.0.0.0/8 that no other caller receives until this process ends.
pub fn claim_subnet() -> u16 {
    let claim = |subnet: &u16| {
        let name = SocketAddr::from_abstract_name(format!("nezha-subnet-{subnet}"));
        // The kernel releases the name when the process ends.
        name.and_then(|name| UnixDatagram::bind_addr(&name))
            .map(std::mem::forget)
            .is_ok()
    };
    // Random, because the nodes of a process that was killed may still have their addresses.
    let mut subnets = (0..100).map(|_| rand::random_range(0x4000..0xff00));
    subnets
        .find(claim)
        .expect("a socket can be created, and few subnets are in use")
}

/// Returns the address of a node, counted from 0, in a subnet.
pub fn loopback_host(subnet: u16, node: usize) -> String {
    format!("127.{}.{}.{}", subnet / 256, subnet % 256, node + 1)
}

/// Creates the certificates of all clusters in this process.
fn enable_tls() {
    static ENABLED: Once = Once::new();
    ENABLED.call_once(|| {
        let dir = target_dir().join(format!("tmp/tls-{}", std::process::id()));
        tls::enable(&dir).expect("certificates can be written");
    });
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                #[allow(clippy::print_stdout, reason = "the test runner captures it")]
                {
                    println!(
                        "--- {} (last lines of its log)\n{}",
                        node.name,
                        tail(&node.log, 25)
                    );
                }
            }
        }
        self.kill_all();
    }
}
