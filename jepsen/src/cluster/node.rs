//! One member: its command line and its process. Only the methods that return a `Result` do not panic.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use nezha_client::Dialer;
use rustix::process::Signal;

use super::conn::Conn;
use super::process::{Process, tail};
use super::programs::{kvd, program, run};
use super::tls;
use super::wait::SERVING_PATIENCE;

/// Port that members serve clients on.
pub const CLIENT_PORT: u16 = 7379;

/// Port that members serve each other on.
pub const PEER_PORT: u16 = 7380;

/// Time limit until a process stops.
pub const STOP_PATIENCE: Duration = Duration::from_secs(60);

/// Time limit until a new process handles signals.
const SIGNAL_HANDLER_TIMEOUT: Duration = Duration::from_secs(20);

/// A member with its addresses, its data directory, and its process while it runs.
pub struct Node {
    /// The value of `--name`, such as `n1`.
    pub name: String,
    /// The value of `--data-dir`.
    pub dir: PathBuf,
    /// The value of `--listen-client`, as `host:port`.
    pub client: String,
    /// The value of `--listen-peer`, as `host:port`.
    pub peer: String,
    /// File with the output of all its processes.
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
    pub(super) process: Option<Process>,
}

impl Node {
    /// Describes the initial members n1, n2, ... on `hosts`, with their files in `root`.
    pub(super) fn initial(root: &Path, hosts: &[String], program: &Path) -> Result<Vec<Node>> {
        let describe = |(host, n): (&String, u32)| Node::new(root, format!("n{n}"), host, program);
        let mut nodes: Vec<Node> = hosts.iter().zip(1..).map(describe).collect::<Result<_>>()?;
        let list = Vec::from_iter(
            nodes
                .iter()
                .map(|n| format!("{}={}/{}", n.name, n.peer, n.client)),
        );
        for node in &mut nodes {
            node.origin = vec!["--initial-cluster".to_owned(), list.join(",")];
        }
        Ok(nodes)
    }

    /// Describes a member that has no way into a cluster yet.
    pub(super) fn new(root: &Path, name: String, host: &str, program: &Path) -> Result<Node> {
        Ok(Node {
            dir: root.join(&name),
            log: root.join(format!("{name}.log")),
            client: format!("{host}:{CLIENT_PORT}"),
            peer: format!("{host}:{PEER_PORT}"),
            tls: tls::node_options(&name, host)?,
            name,
            origin: Vec::new(),
            extra: Vec::new(),
            env: Vec::new(),
            wrap: Vec::new(),
            program: program.to_owned(),
            process: None,
        })
    }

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
        self.spawn().expect("the program exists");
    }

    /// Starts the process in the namespaces of the calling thread.
    pub(super) fn spawn(&mut self) -> Result<()> {
        let line = self.command();
        self.process = Some(Process::start(
            Path::new(&line[0]),
            &line[1..],
            &self.env,
            &self.log,
        )?);
        Ok(())
    }

    /// Sends SIGTERM, and returns the exit code; `None` if no process was running. Resumes a paused process
    /// first, and waits until a new process handles the signal, which would otherwise kill it.
    ///
    /// Errors: the process still runs after [`STOP_PATIENCE`], or a signal ended it.
    pub(super) fn terminate(&mut self) -> Result<Option<i32>> {
        let Some(mut process) = self.process.take() else {
            return Ok(None);
        };
        process.signal(Signal::CONT);
        process.wait_for_handler(Signal::TERM, SIGNAL_HANDLER_TIMEOUT)?;
        process.signal(Signal::TERM);
        let code = process.exit_code(STOP_PATIENCE);
        code.map(Some)
            .with_context(|| format!("cannot stop {}", self.name))
    }

    /// Returns the process. Panics if the node is not started.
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
        self.process().kill().expect("the process ends");
        self.process = None;
    }

    /// Sends SIGTERM. The process must exit with code 0.
    pub fn stop(&mut self) {
        assert_eq!(
            self.terminate().expect("the process stops"),
            Some(0),
            "{} must exit with code 0 after SIGTERM:\n{}",
            self.name,
            tail(&self.log, 30)
        );
    }

    /// Waits until the process exits. Returns its exit code and its log.
    pub fn ends(&mut self) -> (i32, String) {
        let code = self
            .process()
            .exit_code(STOP_PATIENCE)
            .expect("the process exits");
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
