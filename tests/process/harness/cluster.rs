//! A cluster of real `kvd` processes on loopback addresses, each with its own data directory.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use nezha_api::v1::{Role, StatusResponse};
use nezha_client::Dialer;
use nezha_jepsen::cluster::loopback::{claim_subnet, loopback_host};
use nezha_jepsen::cluster::{Network, tls};
use rustix::process::Signal;
use tempfile::TempDir;

use super::client::Conn;
use super::process::{Process, kvd, program, run, tail};
use super::{block_on, eventually, retry};

/// Time limit until a cluster serves requests. Only matters for a failing test.
pub const SERVING_PATIENCE: Duration = Duration::from_secs(60);

/// Time limit until a process stops.
pub const STOP_PATIENCE: Duration = Duration::from_secs(60);

/// Election timeout of a steady cluster: it keeps its leader even if a disk stalls for a second or two.
const STEADY_ELECTION_TIMEOUT: &str = "5s";

/// Time after which an isolated member of a steady cluster has started an election: its timeout, a third of
/// it, and a reserve.
pub const STEADY_CAMPAIGN: Duration = Duration::from_secs(8);

/// A member with its addresses, its data directory, and its process while it runs.
pub struct Node {
    pub name: String,
    pub dir: PathBuf,
    pub client: String,
    pub peer: String,
    pub log: PathBuf,
    /// Options with which the member enters the cluster.
    pub origin: Vec<String>,
    /// Options of TLS; empty without TLS.
    pub tls: Vec<String>,
    /// Additional options.
    pub extra: Vec<String>,
    /// Additional environment variables.
    pub env: Vec<(String, String)>,
    /// Command prefix, such as `ip netns exec NAME`.
    pub wrap: Vec<String>,
    /// The program; tests with a planted bug use another one.
    pub program: PathBuf,
    process: Option<Process>,
}

impl Node {
    /// The whole command line.
    pub fn command(&self) -> Vec<String> {
        let mut line = self.wrap.clone();
        line.push(self.program.display().to_string());
        let own = [
            ("--name", self.name.clone()),
            ("--data-dir", self.dir.display().to_string()),
            ("--listen-client", self.client.clone()),
            ("--listen-peer", self.peer.clone()),
        ];
        for (flag, value) in own {
            line.extend([flag.to_string(), value]);
        }
        line.extend(self.origin.iter().cloned());
        line.extend(self.tls.is_empty().then(|| "--insecure".to_owned()));
        line.extend(self.tls.iter().chain(&self.extra).cloned());
        line
    }

    /// Starts the process, without waiting until it serves.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "{} is already running", self.name);
        let line = self.command();
        self.process = Some(Process::start(Path::new(&line[0]), &line[1..], &self.env, &self.log).unwrap());
    }

    /// The running process.
    pub fn process(&mut self) -> &mut Process {
        self.process
            .as_mut()
            .unwrap_or_else(|| panic!("{} is not started", self.name))
    }

    /// Whether the test has started and not stopped the process.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self) {
        self.process().kill().unwrap();
        self.process = None;
    }

    /// Sends SIGTERM. The process must exit with code 0.
    pub fn stop(&mut self) {
        self.process().signal(Signal::TERM);
        let code = self.process().exit_code(STOP_PATIENCE).unwrap();
        assert_eq!(
            code,
            0,
            "{} must exit with code 0 after SIGTERM:\n{}",
            self.name,
            tail(&self.log, 30)
        );
        self.process = None;
    }

    /// Waits until the process exits. Returns its exit code and its log.
    pub fn ends(&mut self) -> (i32, String) {
        let code = self.process().exit_code(STOP_PATIENCE).unwrap();
        let log = self.process().log();
        self.process = None;
        (code, log)
    }

    /// A new connection to the client port.
    pub fn conn(&self) -> Conn {
        if self.tls.is_empty() {
            Conn::to(&self.client, &Dialer::default())
        } else {
            Conn::to(&self.client, &tls::dialer())
        }
    }

    /// Runs kvctl with this node as its endpoint. Returns exit code, stdout and stderr.
    pub fn kvctl(&self, args: &[&str]) -> (i32, String, String) {
        let args = [&["--endpoints", &self.client], args].concat();
        run(&program("kvctl"), &args, SERVING_PATIENCE)
    }

    /// Runs `kvd check` on the data directory. Returns exit code and output.
    pub fn check(&self) -> (i32, String) {
        check(&self.dir)
    }
}

/// Runs `kvd check` on a directory. Returns exit code and output.
pub fn check(dir: &Path) -> (i32, String) {
    let dir = dir.display().to_string();
    let (code, out, err) = run(&kvd(), &["check", &dir], Duration::from_secs(120));
    (code, format!("{out}{err}"))
}

/// Lines that a node may log in one test.
const LOG_LINES_MAX: usize = 5_000;

/// A cluster on this machine. Its processes are killed when it is dropped; after a panic, the end of their
/// logs is printed.
pub struct Cluster {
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
            .tempdir_in(env!("CARGO_TARGET_TMPDIR"))
            .expect("a directory for the cluster");
        let list: Vec<String> = hosts
            .iter()
            .enumerate()
            .map(|(i, host)| format!("n{}={host}:7380/{host}:7379", i + 1))
            .collect();
        let origin = vec!["--initial-cluster".to_string(), list.join(",")];
        let nodes = hosts
            .iter()
            .enumerate()
            .map(|(i, host)| describe(root.path(), i, host, origin.clone()))
            .collect();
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
        let origin = vec!["--join".to_string(), through.join(",")];
        let mut joiner = describe(self.root.path(), at, &host, origin);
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
            if let Some(exit) = node.process().exited().unwrap() {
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
        let (conn, name) = (self.nodes[asked].conn(), &self.nodes[to].name);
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
                    let (name, applied) = (&self.nodes[i].name, status.applied_index);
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
            conn.purge(0).await.unwrap();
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

/// Creates the certificates of all clusters in this process.
fn enable_tls() {
    static ENABLED: Once = Once::new();
    ENABLED.call_once(|| {
        let dir = format!("{}/tls-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
        tls::enable(Path::new(&dir)).unwrap();
    });
}

fn describe(root: &Path, at: usize, host: &str, origin: Vec<String>) -> Node {
    let name = format!("n{}", at + 1);
    Node {
        dir: root.join(&name),
        log: root.join(format!("{name}.out")),
        client: format!("{host}:7379"),
        peer: format!("{host}:7380"),
        tls: tls::node_options(&name, host).unwrap(),
        name,
        origin,
        extra: Vec::new(),
        env: Vec::new(),
        wrap: Vec::new(),
        program: kvd(),
        process: None,
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                println!(
                    "--- {} (last lines of its log)\n{}",
                    node.name,
                    tail(&node.log, 25)
                );
            }
        }
        self.kill_all();
    }
}
