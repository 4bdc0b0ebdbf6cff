//! One simulated run: starts a cluster, injects faults under load, repairs them, and checks the results.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_checker::Verdict;
use nezha_checker::history::History;
use nezha_jepsen::space;
use nezha_jepsen::workload::{self, Lease, Recorder, Scan, Ttl, Workload};
use nezha_store::HashOptions;
use nezha_store::index::ScanRange;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sha2::{Digest, Sha256};

use crate::checks::backup;
use crate::checks::invariants::{Invariants, Subject};
use crate::clients::Clients;
use crate::env::host::{Bootstrap, Host};
use crate::env::net::client_addr;
use crate::operator::{self, OperatorQueue};
use crate::plan::{self, Conditions, Schedule};
use crate::runner::{Runner, record_panics};
use crate::signals::Signals;
use crate::{full_disks, ordinary_day};

pub use crate::runner::{RunOptions, RunResult};

/// Step of the simulated network in a quick run, and in a slow run, which lasts longer.
const QUICK_TICK: Duration = Duration::from_millis(1);
const SLOW_TICK: Duration = Duration::from_millis(5);
/// Operations per second of all clients together, in a quick run and in a slow run.
const QUICK_RATE: u32 = 200;
const SLOW_RATE: u32 = 40;
/// Time limit until a new cluster serves requests.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit until all members have the same data after the repair.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(40);
/// Time limit of the final reads.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// One of so many runs has large values in scans, which take as much CPU time as everything else.
const LONG_ONE_IN: u32 = 8;

/// One of so many runs has `--history off`.
const HISTORY_OFF_ONE_IN: u32 = 6;

/// One of so many runs has users.
const USERS_ONE_IN: u32 = 3;

/// One of so many runs has backups. They delay purges, so that members need fewer snapshots.
const BACKUPS_ONE_IN: u32 = 3;

/// A run with so many successful operations is invalid if its watches have received no event.
const OK_WITHOUT_EVENTS_MAX: usize = 1000;

/// Runs a simulation. Call it once per process: the sealed random sources continue from their last state.
pub fn run(options: &RunOptions) -> RunResult {
    record_panics();
    let mut rng = StdRng::seed_from_u64(options.seed);
    let members = if rng.random_ratio(1, 5) { 5 } else { 3 };
    let names: Vec<String> = (1..=members).map(|number| format!("n{number}")).collect();
    let conditions = options.conditions.unwrap_or_else(|| match options.schedule {
        Schedule::Mixed | Schedule::FullDisks => Conditions::draw(options.seed, members),
        Schedule::PowerCuts | Schedule::OrdinaryDay => Conditions::default(),
    });
    let builder = draw_network(&mut rng, conditions);
    let seeds: Vec<u64> = names.iter().map(|_| rng.random()).collect();
    let draw = match options.schedule {
        Schedule::Mixed => plan::draw,
        Schedule::PowerCuts => plan::power_cuts,
        Schedule::OrdinaryDay => ordinary_day::draw,
        Schedule::FullDisks => full_disks::draw,
    };
    let plan = draw(rng.random(), members, options.duration);
    let is_ordinary_day = options.schedule == Schedule::OrdinaryDay;
    let mut clients = draw_clients(&mut rng, conditions, is_ordinary_day);
    let recorder = clients.recorder.clone();
    let signals = clients.signals.clone();
    let mut runner = Runner {
        sim: builder.build(),
        hosts: Vec::new(),
        alive: Vec::new(),
        may_exit: Vec::new(),
        is_corrupt: Vec::new(),
        must_not_start: Vec::new(),
        is_member: Vec::new(),
        runs_on: Vec::new(),
        named: members,
        recorder: recorder.clone(),
        scheduled: Vec::new(),
        partitions: BTreeMap::new(),
        delays: BTreeMap::new(),
        operator: OperatorQueue::default(),
        is_healed: false,
        stores: BTreeMap::new(),
        invariants: Invariants::new(StdRng::seed_from_u64(rng.random())),
        schedule: options.schedule,
        is_history_off: !is_ordinary_day && rng.random_ratio(1, HISTORY_OFF_ONE_IN),
        rng,
        conditions,
        trace: Sha256::new(),
        result: RunResult {
            conditions,
            planned: plan.len(),
            ..RunResult::default()
        },
    };
    runner.say(format!(
        "{members} members, round trips/syncs in ms: {conditions}"
    ));
    for (name, seed) in names.iter().zip(seeds) {
        runner.add(name, Bootstrap::Initial(names.clone()), seed);
    }
    clients.hosts.clone_from(&runner.hosts);
    if is_ordinary_day && conditions.is_quick() {
        runner.move_members_apart();
    }
    if runner.wait_for(
        "the cluster serves requests",
        BOOTSTRAP_TIMEOUT,
        Runner::is_serving,
    ) && runner.check_idle_cluster()
    {
        let backups = clients.backups.clone().unwrap_or_default();
        runner.start_clients(clients, &names);
        runner.check_loaded_cluster();
        runner.play(options, &plan);
        runner.heal();
        if options.schedule == Schedule::Mixed {
            runner.check_progress();
        }
        if runner.stop_clients_and_converge(&signals) {
            if is_ordinary_day {
                runner.wait_for_compaction();
            }
            runner.read(&signals);
            runner.compare();
            runner.restore_backups(std::mem::take(&mut backups.lock()));
        }
    }
    runner.result.violations.append(&mut signals.violations.lock());
    runner.result.compared_revisions = signals.compared_revisions.load(Ordering::Relaxed);
    runner.result.renewals = signals.renewals.load(Ordering::Relaxed);
    runner.result.revocations = signals.revocations.load(Ordering::Relaxed);
    runner.check(recorder.history())
}

/// Draws the seed and the latencies of the simulated network.
fn draw_network(rng: &mut StdRng, conditions: Conditions) -> turmoil::Builder {
    let tick = if conditions.is_quick() {
        QUICK_TICK
    } else {
        SLOW_TICK
    };
    let mut builder = turmoil::Builder::new();
    builder
        .rng_seed(rng.random())
        .tick_duration(tick)
        .tcp_capacity(1 << 16)
        .enable_random_order()
        .min_message_latency(Duration::from_micros(100))
        .max_message_latency(Duration::from_millis(rng.random_range(1..20)))
        .simulation_duration(Duration::from_secs(100_000));
    builder
}

/// Draws the clients and their workloads. The caller sets the hosts.
fn draw_clients(rng: &mut StdRng, conditions: Conditions, is_ordinary_day: bool) -> Clients {
    let recorder = Arc::new(Recorder::default());
    let signals = Arc::new(Signals::default());
    Clients {
        seed: rng.random(),
        hosts: Vec::new(),
        holds_many_leases: is_ordinary_day,
        has_users: rng.random_ratio(1, USERS_ONE_IN),
        backups: rng.random_ratio(1, BACKUPS_ONE_IN).then(Arc::default),
        workloads: workloads(rng.random_ratio(1, LONG_ONE_IN)),
        clients: 16,
        watchers: 3,
        rate: if conditions.is_quick() {
            QUICK_RATE
        } else {
            SLOW_RATE
        },
        slowdown: conditions.slowdown(),
        recorder,
        signals,
    }
}

fn workloads(long: bool) -> Vec<Arc<dyn Workload>> {
    let mut chosen = workload::named("register,set,counter,churn,txn").expect("these exist");
    chosen.push(Arc::new(Lease::with_fast_clocks()));
    chosen.push(Arc::new(Ttl::with_fast_clocks()));
    chosen.push(if long {
        Arc::new(Scan::default())
    } else {
        Arc::new(Scan::light())
    });
    chosen
}

impl Runner<'_> {
    /// Starts the clients and the operator, and waits until the load has started.
    fn start_clients(&mut self, clients: Clients, names: &[String]) {
        let signals = clients.signals.clone();
        let shared = signals.clone();
        self.sim.client("clients", async move {
            if let Err(error) = clients.run().await {
                shared.violations.lock().push(format!("{error:#}"));
            }
            shared.done.store(true, Ordering::Relaxed);
            Ok(())
        });
        let queue = self.operator.clone();
        let slowdown = self.conditions.slowdown();
        let endpoints = names.iter().map(|name| client_addr(name)).collect();
        self.sim
            .client("operator", operator::run(queue, endpoints, slowdown));
        self.wait_for("clients start", BOOTSTRAP_TIMEOUT, |_| {
            signals.started.load(Ordering::Relaxed)
        });
    }

    /// Returns whether the clients have stopped and all members have reached the same data in time.
    fn stop_clients_and_converge(&mut self, signals: &Signals) -> bool {
        signals.stop.store(true, Ordering::Relaxed);
        let stopped = |_: &Runner<'_>| signals.stopped.load(Ordering::Relaxed);
        self.wait_for("clients stop", CONVERGE_TIMEOUT, stopped)
            && self.wait_for(
                "all members have the same data",
                CONVERGE_TIMEOUT,
                Runner::is_converged,
            )
    }

    fn read(&mut self, signals: &Signals) {
        let names = self.members().map(|host| host.name.clone()).collect();
        *signals.members.lock() = names;
        signals.read.store(true, Ordering::Relaxed);
        let done: &AtomicBool = &signals.done;
        self.wait_for("final reads are complete", READ_TIMEOUT, |_| {
            done.load(Ordering::Relaxed)
        });
    }

    /// Compares every key of every member with the model, and the hashes of all members.
    fn compare(&mut self) {
        if !self.wait_for(
            "all members have the same data",
            CONVERGE_TIMEOUT,
            Runner::is_converged,
        ) {
            return;
        }
        // A lease may have ended since the last check, and the model must contain that.
        self.check_invariants();
        let Some(running) = self.running() else { return };
        let request = HashOptions {
            range: ScanRange {
                start: Bound::Unbounded,
                end: Bound::Unbounded,
                reverse: false,
            },
            applied_index: 0,
            wait_until: std::time::Instant::now(),
            keys_only: false,
            keys_max: 0,
            revision: 0,
            history_start: 1,
            system_start: Some(bytes::Bytes::new()),
        };
        let mut first: Option<[u8; 32]> = None;
        let members: Vec<Arc<Host>> = self.members().cloned().collect();
        for (host, one) in members.iter().zip(running) {
            let subject = Subject {
                name: &host.name,
                running: &one,
                disk: &host.disk(),
                is_corrupt: false,
            };
            for text in self.invariants.compare(&subject) {
                self.violated(text);
            }
            match one.store.hasher().hash(&request, &mut || true) {
                Ok(hashed) => {
                    let same = *first.get_or_insert(hashed.digest) == hashed.digest;
                    self.trace.update(hashed.digest);
                    if !same {
                        self.violated(format!("R13: {} has different data", host.name));
                    }
                }
                Err(error) => self.violated(format!("hash of {} failed: {error}", host.name)),
            }
        }
    }

    /// Restores each backup, and compares it with the model. (R27)
    fn restore_backups(&mut self, chains: Vec<backup::Chain>) {
        for chain in chains {
            let has_log = chain.has_log();
            match backup::check_restore(chain, &self.invariants.model, &mut self.rng) {
                Ok(()) => self.result.restores += u64::from(has_log),
                Err(error) => self.violated(format!("R27: {error:#}")),
            }
        }
    }

    fn check(mut self, history: History) -> RunResult {
        let report = nezha_checker::check(&history, &nezha_checker::Options::default());
        if report.verdict() != Verdict::Linearizable {
            for finding in &report.findings {
                self.violated(format!("{}: {}", finding.check, finding.text));
            }
            for undecided in &report.undecided {
                self.violated(format!("undecided: {undecided}"));
            }
        }
        if let Some(finding) = space::check(&history, self.conditions.slowdown()) {
            self.violated(format!("R29: {}", finding.text));
        }
        for operation in &history.operations {
            let text = serde_json::to_string(operation).expect("operations can be written");
            self.trace.update(text);
        }
        for watch in &history.watches {
            self.trace
                .update(serde_json::to_vec(watch).expect("watches can be written"));
        }
        let trace = self.trace.clone().finalize();
        self.result.trace = trace.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
        self.result.ok = history
            .operations
            .iter()
            .filter(|operation| matches!(operation.outcome, nezha_checker::history::Outcome::Ok { .. }))
            .count();
        if self.result.violations.is_empty()
            && self.result.ok > OK_WITHOUT_EVENTS_MAX
            && history.watch_events() == 0
        {
            self.violated("no watch has received an event".to_owned());
        }
        self.result.history = history;
        self.result.simulated = self.sim.elapsed();
        self.result
    }
}
