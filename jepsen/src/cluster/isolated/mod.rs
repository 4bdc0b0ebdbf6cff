//! A cluster in which each member has its own network namespace and disk, and methods that inject and undo
//! each fault.
//!
//! All methods block. An error is a failure of the harness, except for [`Refused`]: the cluster did not do
//! something in time. Members are identified by position. A new member takes the position, address and
//! namespace of a removed one, with a new name and an empty disk.
//!
//! Faults may overlap: faults of a process return whether the process was running, and undoing a fault that
//! is not active is no error.

mod faults;
mod membership;

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::disk::throttle::Throttle;
use super::disk::{FailingDisk, LoopDisk};
use super::net::Network;
use super::node::{CLIENT_PORT, Node, PEER_PORT};
use super::process::Process;
use super::trace::Tracer;
use super::wall_clock::WallClock;
pub use membership::Refused;

/// Number of log lines in the report of an unexpected exit.
const LOG_TAIL_LINES: usize = 40;

/// Parameters of a cluster.
#[derive(Debug, Clone)]
pub struct Spec {
    /// Number of initial members.
    pub nodes: usize,
    /// Path of the kvd binary.
    pub kvd: PathBuf,
    /// Directory for logs, disk images and traces; created if missing. Disk images are removed with the
    /// cluster.
    pub dir: PathBuf,
    /// Additional options of every member.
    pub options: Vec<String>,
    /// Additional environment variables of every member.
    pub env: Vec<(String, String)>,
    /// Disk size of each member, in MiB.
    pub disk_mib: u64,
}

impl Spec {
    /// Three members with disks of 512 MiB and the default options of `kvd`.
    pub fn new(kvd: impl Into<PathBuf>, dir: impl Into<PathBuf>) -> Spec {
        Spec {
            nodes: 3,
            kvd: kvd.into(),
            dir: dir.into(),
            options: Vec::new(),
            env: Vec::new(),
            disk_mib: 512,
        }
    }
}

/// An unexpected exit of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exit {
    /// Exit code; `None` if a signal ended the process.
    pub code: Option<i32>,
    /// Signal that ended the process.
    pub signal: Option<i32>,
    /// Last lines of the log.
    pub log: String,
}

#[derive(Debug)]
enum Disk {
    Working(LoopDisk),
    Failing(FailingDisk),
}

impl Disk {
    fn mounted(&self) -> &LoopDisk {
        match self {
            Disk::Working(disk) => disk,
            Disk::Failing(failing) => failing.disk(),
        }
    }
}

/// The machine at a position: its current node, its disk and its active faults.
struct Machine {
    /// Whether it was added and not removed.
    is_member: bool,
    // Fields are dropped in this order: users of the disk before the disk.
    tracer: Option<Tracer>,
    node: Node,
    throttle: Option<Throttle>,
    bytes_per_second: Option<u64>,
    full: bool,
    /// Whether the log output fails.
    log_output_fails: bool,
    disk: Option<Disk>,
    /// Number of disks of this position so far; their names are not reused.
    disks: u32,
}

/// A cluster. Its processes, mounts, control groups and namespaces are removed when it is dropped.
pub struct IsolatedCluster {
    spec: Spec,
    // Dropped before the network: namespaces are deleted after their processes have ended.
    members: Vec<Machine>,
    /// Number of all members so far; names are not reused.
    named: usize,
    traces: u32,
    disks: PathBuf,
    network: Network,
}

impl IsolatedCluster {
    /// Creates namespaces, proxies and disks of the initial members, without starting them.
    pub fn new(spec: Spec) -> Result<IsolatedCluster> {
        ensure!(
            spec.kvd.is_file(),
            "{} does not exist: run `make test`, or set --kvd",
            spec.kvd.display()
        );
        let network = Network::new(spec.nodes, &[PEER_PORT, CLIENT_PORT])?;
        // The name identifies leftover mounts if this process is killed.
        let disks = spec.dir.join(network.name());
        std::fs::create_dir_all(&disks).with_context(|| format!("cannot create {}", disks.display()))?;
        let nodes = Node::initial(&spec.dir, &network.hosts(), &spec.kvd)?;
        let mut cluster = IsolatedCluster {
            named: spec.nodes,
            spec,
            members: nodes.into_iter().map(|node| Machine::new(node, true)).collect(),
            traces: 0,
            disks,
            network,
        };
        for i in 0..cluster.spec.nodes {
            cluster.replace_disk(i)?;
        }
        Ok(cluster)
    }

    /// Number of positions; grows when members join.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there are no positions.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Names by position, including removed members.
    pub fn names(&self) -> Vec<String> {
        self.members
            .iter()
            .map(|member| member.node.name.clone())
            .collect()
    }

    /// Client addresses by position. They are reachable from the hub: see [`Network::enter`].
    pub fn endpoints(&self) -> Vec<String> {
        (0..self.members.len())
            .map(|i| self.members[i].node.client.clone())
            .collect()
    }

    /// Whether the member was added and not removed.
    pub fn is_member(&self, i: usize) -> bool {
        self.members.get(i).is_some_and(|member| member.is_member)
    }

    /// Returns the private network, which injects the faults of links.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the parameters with which the cluster was created.
    pub fn spec(&self) -> &Spec {
        &self.spec
    }

    /// The data directory of a member.
    pub fn data_dir(&self, i: usize) -> Result<PathBuf> {
        Ok(self.member(i)?.mounted()?.data())
    }

    /// The log file of a member, which contains all starts.
    pub fn log_path(&self, i: usize) -> Result<PathBuf> {
        Ok(self.spec.dir.join(format!("{}.log", self.member(i)?.node.name)))
    }

    fn member(&self, i: usize) -> Result<&Machine> {
        let count = self.members.len();
        self.members
            .get(i)
            .with_context(|| format!("there is no member {i} of {count}"))
    }

    fn member_mut(&mut self, i: usize) -> Result<&mut Machine> {
        let count = self.members.len();
        self.members
            .get_mut(i)
            .with_context(|| format!("there is no member {i} of {count}"))
    }

    /// Replaces the disk of a member by an empty one.
    fn replace_disk(&mut self, i: usize) -> Result<()> {
        let root = self.disks.clone();
        let mib = self.spec.disk_mib;
        let member = self.member_mut(i)?;
        member.disk = None;
        member.throttle = None;
        member.full = false;
        member.bytes_per_second = None;
        let name = member.next_disk(i);
        member.disk = Some(Disk::Working(LoopDisk::new(&root, &name, mib)?));
        Ok(())
    }

    /// Sets the kvd that a member runs from its next start on.
    pub fn install(&mut self, i: usize, kvd: &Path) -> Result<()> {
        kvd.clone_into(&mut self.member_mut(i)?.node.program);
        Ok(())
    }

    /// Starts a member if it does not run, without waiting until it serves.
    pub fn start(&mut self, i: usize) -> Result<()> {
        self.start_under(i, &[])
    }

    /// Starts all stopped members that were not removed.
    pub fn start_all(&mut self) -> Result<()> {
        for i in Vec::from_iter(self.positions()) {
            self.start(i)?;
        }
        Ok(())
    }

    /// Starts a member with the command prefix `wrap`, which must keep the process id.
    fn start_under(&mut self, i: usize, wrap: &[String]) -> Result<()> {
        if self.member(i)?.node.process.is_some() {
            return Ok(());
        }
        let log = self.log_path(i)?;
        let machine = &mut self.members[i];
        machine.node.dir = machine.mounted()?.data();
        let node = &mut machine.node;
        node.log = if machine.log_output_fails {
            "/dev/full".into()
        } else {
            log
        };
        node.wrap = wrap.to_vec();
        node.extra.clone_from(&self.spec.options);
        node.env.clone_from(&self.spec.env);
        node.env.push(WallClock::new(&self.spec.dir, i + 1).variable());
        self.network.inside_member(i, || node.spawn())??;
        if let Some(throttle) = &machine.throttle {
            throttle.add(node.process().pid())?;
        }
        Ok(())
    }

    /// Whether the process of the member runs or is paused.
    pub fn is_running(&mut self, i: usize) -> Result<bool> {
        match &mut self.member_mut(i)?.node.process {
            Some(process) => Ok(process.exited()?.is_none()),
            None => Ok(false),
        }
    }

    /// Process id of a running member.
    pub fn pid(&self, i: usize) -> Result<Option<u32>> {
        Ok(self.member(i)?.node.process.as_ref().map(Process::pid))
    }

    /// Returns an unexpected exit of the member once. Afterwards, the member can be started again.
    pub fn ended(&mut self, i: usize) -> Result<Option<Exit>> {
        let member = self.member_mut(i)?;
        let Some(process) = &mut member.node.process else {
            return Ok(None);
        };
        let Some(status) = process.exited()? else {
            return Ok(None);
        };
        let ended = Exit {
            code: status.code(),
            signal: status.signal(),
            log: process.log_tail(LOG_TAIL_LINES),
        };
        member.forget_process();
        Ok(Some(ended))
    }

    /// Sends SIGKILL. Returns whether the process was running.
    pub fn kill(&mut self, i: usize) -> Result<bool> {
        let member = self.member_mut(i)?;
        let Some(process) = &mut member.node.process else {
            return Ok(false);
        };
        process.kill()?;
        member.forget_process();
        Ok(true)
    }

    /// Sends SIGKILL to all members at once.
    pub fn kill_all(&mut self) -> Result<()> {
        for process in self
            .members
            .iter()
            .filter_map(|member| member.node.process.as_ref())
        {
            process.signal(Signal::KILL);
        }
        for i in 0..self.members.len() {
            self.kill(i)?;
        }
        Ok(())
    }

    /// Stops a member gracefully, as `Node::terminate`.
    pub fn terminate(&mut self, i: usize) -> Result<Option<i32>> {
        let member = self.member_mut(i)?;
        let code = member.node.terminate();
        member.forget_process();
        code
    }

    /// Sends SIGSTOP. Returns whether the process was running.
    pub fn pause(&mut self, i: usize) -> Result<bool> {
        self.signal(i, Signal::STOP)
    }

    /// Sends SIGCONT. Returns whether the process was running.
    pub fn resume(&mut self, i: usize) -> Result<bool> {
        self.signal(i, Signal::CONT)
    }

    fn signal(&mut self, i: usize, signal: Signal) -> Result<bool> {
        let runs = self.is_running(i)?;
        if let Some(process) = &self.member(i)?.node.process {
            process.signal(signal);
        }
        Ok(runs)
    }
}

impl Machine {
    fn new(node: Node, is_member: bool) -> Machine {
        Machine {
            is_member,
            tracer: None,
            node,
            throttle: None,
            bytes_per_second: None,
            full: false,
            log_output_fails: false,
            disk: None,
            disks: 0,
        }
    }

    fn mounted(&self) -> Result<&LoopDisk> {
        self.disk
            .as_ref()
            .map(Disk::mounted)
            .with_context(|| format!("{} has no disk", self.node.name))
    }

    fn next_disk(&mut self, i: usize) -> String {
        self.disks += 1;
        format!("disk{}.{}", i + 1, self.disks)
    }

    /// Removes an ended process and its tracer.
    fn forget_process(&mut self) {
        self.node.process = None;
        self.tracer = None;
    }
}

impl Drop for IsolatedCluster {
    fn drop(&mut self) {
        // All processes must have ended before their disks are unmounted.
        let _ = self.kill_all();
        self.members.clear();
        let _ = std::fs::remove_dir_all(&self.disks);
    }
}
