//! Advances the simulation: injects scheduled faults, restarts processes and checks the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use nezha_checker::history::History;
use nezha_jepsen::workload::Recorder;
use nezha_vlog::fs::FsOperation;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use sha2::{Digest, Sha256};
use turmoil::Sim;

use crate::checks::invariants::{Invariants, Subject};
use crate::env::host::{Bootstrap, Host, HostOptions, ProcessExit, Running};
use crate::env::{firewall, net};
use crate::full_disks::SeenStore;
use crate::operator::OperatorQueue;
use crate::plan::{self, Conditions, CrashKind, DiskSpeed, PlannedFault, PowerCutPoint, Schedule};

/// Interval of the checks of the invariants, in milliseconds: a multiple of each tick.
const CHECK_MILLIS: u128 = 10;
/// Delay before a process that has exited is started again.
const RESTART_MILLIS: std::ops::Range<u64> = 100..2_000;

/// One of so many starts loses power again within its first disk operations, and two more at a rare
/// operation.
const POWER_CUT_AT_START_ONE_IN: u32 = 6;
const POWER_CUT_AT_START_OPERATIONS: std::ops::Range<u64> = 0..80;

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct RunOptions {
    /// Determines the whole run.
    pub seed: u64,
    /// Simulated duration of load and faults, in a quick run.
    pub duration: Duration,
    /// Selects the faults that the run draws.
    pub schedule: Schedule,
    /// Replaces the conditions of the seed.
    pub conditions: Option<Conditions>,
    /// Numbers of planned faults to leave out.
    pub without: BTreeSet<usize>,
}

/// Result of a run.
#[derive(Debug, Default)]
pub struct RunResult {
    /// Speeds of links and disks.
    pub conditions: Conditions,
    /// Violated invariants and other errors.
    pub violations: Vec<String>,
    /// Events with their times.
    pub timeline: Vec<String>,
    /// Number of injected faults by name.
    pub faults: BTreeMap<String, u64>,
    /// Number of planned faults.
    pub planned: usize,
    /// Client operations with their results.
    pub history: History,
    /// Number of successful operations.
    pub ok: usize,
    /// Number of pairs of revisions that were compared (R22).
    pub compared_revisions: u64,
    /// Number of renewals of the client with many leases (R23).
    pub renewals: u64,
    /// Number of revocations that were checked (R26).
    pub revocations: u64,
    /// Number of restored backups with a log (R27).
    pub restores: u64,
    /// Simulated duration.
    pub simulated: Duration,
    /// Hash of all observations; the same seed gives the same hash.
    pub trace: String,
}

/// Messages of panics in any thread.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records the panics of all threads; the runtime would swallow those of tasks.
pub(crate) fn record_panics() {
    std::panic::set_hook(Box::new(|info| {
        let text = format!("panic: {info}");
        nezha_support::errln!("{text}");
        PANICS.lock().push(text.replace('\n', " "));
    }));
}

fn take_panics() -> Vec<String> {
    std::mem::take(&mut *PANICS.lock())
}

/// Action at a later simulated time.
pub(crate) enum Scheduled {
    Start(usize),
    EndPartition(Vec<(usize, usize)>),
    EndDelay((usize, usize)),
    EndLoss(Vec<(usize, usize)>),
    OpenPorts(IpAddr),
    /// Position of the host, and number of the recorded fault.
    FreeDisk(usize, usize),
    EndSlowDisk(usize),
    EndWrongClock(usize),
    CorrectNames,
    StopRemoved(usize),
    Replace(usize),
}

pub(crate) struct Runner<'a> {
    pub(crate) sim: Sim<'a>,
    pub(crate) hosts: Vec<Arc<Host>>,
    /// Hosts whose process runs, or has exited and was not cleaned up yet.
    pub(crate) alive: Vec<bool>,
    /// Whether an injected fault may end the process.
    pub(crate) may_exit: Vec<bool>,
    /// Whether a file is corrupt: the process may end at any time.
    pub(crate) is_corrupt: Vec<bool>,
    /// Whether the last write in the log is corrupt: the member must not start.
    pub(crate) must_not_start: Vec<bool>,
    /// False once the operator has removed the member.
    pub(crate) is_member: Vec<bool>,
    /// How long a removed member continues to run.
    pub(crate) runs_on: Vec<Duration>,
    /// Number of member names used so far.
    pub(crate) named: usize,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) scheduled: Vec<(Duration, Scheduled)>,
    pub(crate) partitions: BTreeMap<(usize, usize), u32>,
    pub(crate) delays: BTreeMap<(usize, usize), u32>,
    pub(crate) operator: OperatorQueue,
    /// Whether all faults are repaired and no new ones follow.
    pub(crate) is_healed: bool,
    /// Whether all members run with `--history off`.
    pub(crate) is_history_off: bool,
    pub(crate) schedule: Schedule,
    pub(crate) conditions: Conditions,
    pub(crate) invariants: Invariants,
    /// The last observation of each host's store, which outlasts its crashes.
    pub(crate) stores: BTreeMap<usize, SeenStore>,
    pub(crate) rng: StdRng,
    pub(crate) trace: Sha256,
    pub(crate) result: RunResult,
}

impl<'a> Runner<'a> {
    /// Adds a host with an empty disk and its node.
    pub(crate) fn add(&mut self, name: &str, bootstrap: Bootstrap, seed: u64) {
        let position = self.hosts.len();
        let options = HostOptions {
            schedule: self.schedule,
            is_history_off: self.is_history_off,
            // A fast clock shortens the timeouts, and slow conditions need the defaults.
            has_fast_clocks: self.schedule != Schedule::OrdinaryDay && self.conditions.is_quick(),
            sync: self.conditions.sync(position),
        };
        let host = Host::new(name, bootstrap, options, seed);
        self.hosts.push(host.clone());
        self.alive.push(true);
        self.may_exit.push(false);
        self.is_corrupt.push(false);
        self.must_not_start.push(false);
        self.is_member.push(true);
        self.runs_on.push(Duration::ZERO);
        self.sim.host(name, move || {
            let host = host.clone();
            async move {
                host.live().await;
                Ok(())
            }
        });
        for (other, host) in self.hosts[..position].iter().enumerate() {
            let round_trip = self.conditions.round_trip(position, other);
            if !round_trip.is_zero() {
                self.sim
                    .set_link_latency(name, host.name.as_str(), round_trip / 2);
            }
        }
    }

    pub(crate) fn say(&mut self, text: String) {
        self.result
            .timeline
            .push(format!("{:8.3} s  {text}", self.sim.elapsed().as_secs_f64()));
    }

    pub(crate) fn violated(&mut self, text: String) {
        self.say(format!("VIOLATION {text}"));
        if self.result.violations.len() < 20 {
            self.result.violations.push(text);
        }
    }

    /// Advances the simulation by one tick and checks the cluster. Returns false after a violation.
    pub(crate) fn step(&mut self) -> bool {
        if let Err(error) = self.sim.step() {
            self.violated(format!("the simulation failed: {error}"));
        }
        let now = self.sim.elapsed();
        let (due, later) = std::mem::take(&mut self.scheduled)
            .into_iter()
            .partition(|(at, _)| *at <= now);
        self.scheduled = later;
        let due: Vec<(Duration, Scheduled)> = due;
        for (_, action) in due {
            self.run_scheduled(action);
        }
        for position in 0..self.hosts.len() {
            self.restart_ended(position);
        }
        if now.as_millis().is_multiple_of(CHECK_MILLIS) {
            self.apply_member_changes();
            self.check_invariants();
            self.check_discards();
        }
        for panic in take_panics() {
            self.violated(panic);
        }
        self.result.violations.is_empty()
    }

    pub(crate) fn check_invariants(&mut self) {
        for (position, host) in self.hosts.clone().iter().enumerate() {
            let Some(running) = host.running().filter(|_| self.alive[position]) else {
                continue;
            };
            if self.must_not_start[position] {
                self.violated(format!("R19: {} started with a corrupt last write", host.name));
            }
            let subject = Subject {
                name: &host.name,
                running: &running,
                disk: &host.disk(),
                is_corrupt: self.is_corrupt[position],
            };
            let (position_counters, violations) = self.invariants.check(&subject);
            self.trace.update([position as u8]);
            for number in position_counters {
                self.trace.update(number.to_le_bytes());
            }
            for text in violations {
                self.violated(text);
            }
        }
    }

    /// Restarts a host whose process has exited or whose power was cut at a disk operation.
    pub(crate) fn restart_ended(&mut self, position: usize) {
        if !self.alive[position] {
            return;
        }
        let host = self.hosts[position].clone();
        if host.disk().is_halted() {
            self.say(format!("{} loses power during a disk operation", host.name));
            self.crash(position, CrashKind::PowerCut);
            self.start_soon(position);
            return;
        }
        let Some(ProcessExit { code, why }) = host.ended() else {
            return;
        };
        self.say(format!("{} ended with exit code {code}: {why}", host.name));
        // If it was not removed, the final comparison reports it as missing.
        let was_removed = why.contains("was removed from the cluster");
        if code != 0 && !was_removed && !self.may_exit[position] && !self.is_corrupt[position] {
            self.violated(format!("{} ended with exit code {code}: {why}", host.name));
        }
        // After a failed sync, the content of the disk is unknown until the machine restarts.
        self.crash(
            position,
            match code {
                0 => CrashKind::Kill,
                _ => CrashKind::PowerCut,
            },
        );
        self.start_soon(position);
    }

    pub(crate) fn crash(&mut self, position: usize, kind: CrashKind) {
        self.alive[position] = false;
        let host = &self.hosts[position];
        self.invariants.forget(&host.name);
        self.sim.crash(host.name.as_str());
        host.crash(kind);
    }

    pub(crate) fn start_soon(&mut self, position: usize) {
        let after = Duration::from_millis(self.rng.random_range(RESTART_MILLIS));
        self.after(after, Scheduled::Start(position));
    }

    pub(crate) fn start(&mut self, position: usize) {
        if self.alive[position] || !self.is_member[position] {
            return;
        }
        self.alive[position] = true;
        // A full disk stays full; other disk faults end with the process.
        self.may_exit[position] = self.hosts[position].disk().space_is_limited();
        let name = self.hosts[position].name.clone();
        self.say(format!("{name} starts"));
        if !self.is_healed && self.schedule != Schedule::OrdinaryDay {
            self.plan_power_cut(position);
        }
        self.sim.bounce(name.as_str());
    }

    /// Plans a power cut during recovery for some starts, and at a rarely written file for others; most of
    /// the latter never happen.
    fn plan_power_cut(&mut self, position: usize) {
        let point = match self.rng.random_range(0..POWER_CUT_AT_START_ONE_IN) {
            0 => {
                self.count_fault("power-cut-at-start");
                PowerCutPoint::Operation(
                    FsOperation::Any,
                    self.rng.random_range(POWER_CUT_AT_START_OPERATIONS),
                )
            }
            1 | 2 => plan::rare_power_cut_point(&mut self.rng),
            _ => return,
        };
        self.expect_eio(position);
        self.hosts[position].power_cut_at(point);
    }

    pub(crate) fn after(&mut self, time: Duration, action: Scheduled) {
        self.scheduled.push((self.sim.elapsed() + time, action));
    }

    pub(crate) fn run_scheduled(&mut self, action: Scheduled) {
        match action {
            Scheduled::Start(position) => self.start(position),
            Scheduled::EndPartition(links) => {
                for link in links {
                    Self::count(&mut self.partitions, link, false);
                    self.set_link(link);
                }
            }
            Scheduled::EndDelay(link) => {
                Self::count(&mut self.delays, link, false);
                self.set_link(link);
                self.set_link((link.1, link.0));
            }
            Scheduled::EndLoss(links) => {
                for link in links {
                    self.lose(link, 0);
                    // Turmoil repairs a failed link only with its next message.
                    self.set_link(link);
                    self.set_link((link.1, link.0));
                }
            }
            Scheduled::OpenPorts(machine) => firewall::open(machine),
            Scheduled::FreeDisk(position, number) => {
                self.hosts[position].disk().set_capacity(None);
                let ended = Some(self.recorder.last_invoked_at());
                self.recorder.change_fault(number, |fault| fault.ended = ended);
            }
            Scheduled::EndSlowDisk(position) => self.hosts[position].set_disk_speed(DiskSpeed::Normal),
            Scheduled::EndWrongClock(position) => self.hosts[position].set_clock_error(0),
            Scheduled::CorrectNames => net::misdirect(&[]),
            Scheduled::StopRemoved(position) => {
                if self.alive[position] {
                    self.crash(position, CrashKind::Kill);
                }
            }
            Scheduled::Replace(position) => self.replace(position),
        }
    }

    /// The running leader with the highest term.
    pub(crate) fn leader(&self) -> Option<usize> {
        let leads = |(position, host): (usize, &Arc<Host>)| {
            let metrics = host.running()?.raft.monitor().metrics();
            let id = metrics.leader?.id;
            let me = metrics
                .members
                .iter()
                .find(|member| member.node.name == host.name)?;
            (me.id == id && self.alive[position]).then_some((metrics.term, position))
        };
        let found = self.hosts.iter().enumerate().filter_map(leads).max();
        found.map(|(_, position)| position)
    }

    /// The highest term of the running members.
    pub(crate) fn term(&self) -> u64 {
        let running = self.members().filter_map(|host| host.running());
        running
            .map(|one| one.raft.monitor().durable_term())
            .max()
            .unwrap_or(0)
    }

    pub(crate) fn play(&mut self, options: &RunOptions, plan: &[PlannedFault]) {
        let begun = self.sim.elapsed();
        let slowdown = self.conditions.slowdown();
        let mut next = plan.iter().enumerate().peekable();
        while self.sim.elapsed() < begun + options.duration * slowdown {
            while let Some((number, planned)) =
                next.next_if(|(_, planned)| begun + planned.at * slowdown <= self.sim.elapsed())
            {
                if !options.without.contains(&number) {
                    self.say(format!("[{number}] {:?}", planned.fault));
                    self.inject(&planned.fault);
                }
            }
            if !self.step() {
                return;
            }
        }
    }

    /// As [`Runner::wait_at_most`], with the time limit of a quick run, which the conditions extend.
    pub(crate) fn wait_for(&mut self, what: &str, patience: Duration, holds: impl Fn(&Self) -> bool) -> bool {
        self.wait_at_most(what, patience * self.conditions.slowdown(), holds)
    }

    /// Steps until `holds` returns true; a timeout is a violation. Returns false after a violation.
    pub(crate) fn wait_at_most(
        &mut self,
        what: &str,
        patience: Duration,
        holds: impl Fn(&Runner<'a>) -> bool,
    ) -> bool {
        if !self.result.violations.is_empty() {
            return false;
        }
        let begun = self.sim.elapsed();
        while !holds(self) {
            if self.sim.elapsed() > begun + patience {
                let term = self.term();
                self.violated(format!("R20: timeout after {patience:?} in term {term}: {what}"));
            }
            if !self.step() {
                return false;
            }
        }
        self.say(format!("{what}, in term {}", self.term()));
        true
    }

    /// Hosts that were not removed from the cluster.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Arc<Host>> {
        let hosts = self.hosts.iter().zip(&self.is_member);
        hosts.filter_map(|(host, is_member)| is_member.then_some(host))
    }

    /// The nodes of all members, or `None` if one does not run.
    pub(crate) fn running(&self) -> Option<Vec<Running>> {
        self.members().map(|host| host.running()).collect()
    }

    pub(crate) fn is_serving(&self) -> bool {
        self.leader().is_some() && self.running().is_some()
    }

    /// Whether the operator is idle and all members have applied the last log entry.
    pub(crate) fn is_converged(&self) -> bool {
        if self.operator.is_busy() {
            return false;
        }
        let Some(running) = self.running().filter(|_| self.leader().is_some()) else {
            return false;
        };
        let last = running
            .iter()
            .map(|one| one.store.log().last_log_id())
            .max()
            .flatten();
        running
            .iter()
            .all(|one| one.store.reader().index().state().applied == last)
    }
}
