mod repair;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::progress::Progress;
use super::target_cluster::{Api, Refused, TargetCluster};
use super::undo::{ActiveFault, Link, Undo};
use super::{FaultKind, Maintenance, PlannedFault, Schedule};
use crate::workload::Recorder;
use nezha_checker::history::Fault;

/// Interval at which schedule and processes are checked.
const TICK: Duration = Duration::from_millis(50);
/// How long a fault waits for an available member or a leader before it is skipped.
const POSTPONED_MAX: Duration = Duration::from_secs(12);
/// Factors of the durations in the further attempts for a kind of fault that has not happened. On a slow
/// machine, a short fault can end before it has an effect.
const ATTEMPT_FACTORS: [u32; 3] = [1, 2, 4];
/// Time limit until a restarted member installs a snapshot.
const INSTALL_PATIENCE: Duration = Duration::from_secs(12);
/// Pause before a refused membership change is retried.
const REFUSED_PAUSE: Duration = Duration::from_secs(2);
/// Time limits of the election and of the membership changes after the repair.
const LEADER_PATIENCE: Duration = Duration::from_secs(30);
const CHANGES_PATIENCE: Duration = Duration::from_secs(90);

/// Results of a nemesis.
#[derive(Debug, Default)]
pub struct NemesisReport {
    /// Process exits that no fault explains, and other errors of the cluster.
    pub findings: Vec<String>,
    /// Errors of the harness.
    pub harness_failures: Vec<String>,
    /// Planned faults that could not be injected, with the reason.
    pub skipped: Vec<String>,
    /// Number of injected faults by kind.
    pub done: BTreeMap<&'static str, u64>,
}

/// Injects the faults of a schedule, and undoes them.
pub struct Executor<V, A> {
    pub(super) cluster: V,
    pub(super) api: A,
    pub(super) recorder: Arc<Recorder>,
    pub(super) members: Vec<usize>,
    pub(super) active: Vec<ActiveFault>,
    /// Number of faults that cut each link.
    pub(super) cuts: BTreeMap<Link, u32>,
    pub(super) rng: StdRng,
    pub(super) report: NemesisReport,
    /// Last ended fault of the process or disk of each member.
    pub(super) past: BTreeMap<usize, (FaultKind, Instant)>,
    /// Time of the last check of all processes.
    pub(super) last_restart_check: Instant,
    /// [`INSTALL_PATIENCE`] times the factor of the current attempt.
    install_patience: Duration,
    /// Numbers of the faults that have caused a process exit.
    pub(super) fatal_faults: BTreeSet<usize>,
    /// Number of unexplained exits of each member.
    pub(super) unexplained: BTreeMap<usize, u32>,
    pub(super) progress: Progress,
    say: Box<dyn Fn(&str) + Send>,
}

/// Reason why a fault was not injected.
pub(super) enum InjectError {
    /// Not possible now, for this reason.
    Postponed(String),
    /// Not possible until all active faults have ended. Later faults wait too.
    ClusterNotHealthy,
    /// Error of the harness.
    Failed(anyhow::Error),
}

impl From<anyhow::Error> for InjectError {
    fn from(error: anyhow::Error) -> InjectError {
        InjectError::Failed(error)
    }
}

impl<V: TargetCluster, A: Api> Executor<V, A> {
    /// Creates an executor for the current members of `cluster`. `say` receives a line for each event.
    pub fn new(
        cluster: V,
        api: A,
        recorder: Arc<Recorder>,
        seed: u64,
        say: impl Fn(&str) + Send + 'static,
    ) -> Self {
        let members = (0..cluster.names().len()).collect();
        Executor {
            last_restart_check: cluster.now(),
            install_patience: INSTALL_PATIENCE,
            cluster,
            api,
            recorder,
            members,
            active: Vec::new(),
            cuts: BTreeMap::new(),
            rng: StdRng::seed_from_u64(seed ^ 0x6465_6564),
            report: NemesisReport::default(),
            past: BTreeMap::new(),
            fatal_faults: BTreeSet::new(),
            unexplained: BTreeMap::new(),
            progress: None,
            say: Box::new(say),
        }
    }

    /// Injects and undoes the planned faults until `duration` is over or `stop` is set. An error of the
    /// harness ends it.
    pub fn run(&mut self, schedule: &Schedule, duration: Duration, stop: &AtomicBool) {
        let started = self.cluster.now();
        // Each with the time since which it waits.
        let mut planned: Vec<(&PlannedFault, Duration)> =
            schedule.faults.iter().map(|fault| (fault, fault.at)).collect();
        while !stop.load(Ordering::Relaxed) && self.report.harness_failures.is_empty() {
            let now = self.cluster.now() - started;
            self.restart_exited();
            if self.waits_for_progress(now) {
                self.cluster.sleep(TICK);
                continue;
            }
            if now >= duration {
                break;
            }
            self.undo_due(now);
            let mut waiting = Vec::new();
            // Membership changes that are due need a healthy cluster too.
            let mut held = self
                .active
                .iter()
                .any(|fault| fault.undo.is_membership() && fault.until <= now);
            for (fault, since) in planned {
                let now = self.cluster.now() - started;
                if fault.at > now || !self.report.harness_failures.is_empty() {
                    waiting.push((fault, since));
                    continue;
                }
                if held {
                    waiting.push((fault, now));
                    continue;
                }
                match self.inject(fault, started) {
                    Ok(()) => {}
                    Err(InjectError::Failed(error)) => self.failed(fault.kind.name(), &error),
                    Err(hindrance) if now < since + POSTPONED_MAX => {
                        held = matches!(hindrance, InjectError::ClusterNotHealthy);
                        waiting.push((fault, since));
                    }
                    Err(InjectError::ClusterNotHealthy) => {
                        let why = "other faults were active all the time";
                        self.report.skipped.push(format!("{}: {why}", fault.kind.name()))
                    }
                    Err(InjectError::Postponed(why)) => {
                        self.report.skipped.push(format!("{}: {why}", fault.kind.name()))
                    }
                }
            }
            planned = waiting;
            self.cluster.sleep(TICK);
        }
        for (fault, _) in planned {
            if fault.at < self.cluster.now() - started {
                let why = "it could not be injected before the end";
                self.report.skipped.push(format!("{}: {why}", fault.kind.name()));
            }
        }
    }

    /// Injects and undoes each kind of `schedule` that has not happened yet, one at a time. On a busy
    /// machine, other faults can postpone a kind until the end. Call it after [`Executor::heal`].
    pub fn inject_missing(&mut self, schedule: &Schedule) {
        for kind in FaultKind::all() {
            let planned = schedule.faults.iter().filter(|fault| fault.kind == kind);
            for (fault, factor) in planned.cycle().zip(ATTEMPT_FACTORS) {
                let is_done = self.report.done.get(kind.name()).is_some_and(|count| *count > 0);
                if is_done || !self.report.findings.is_empty() || !self.report.harness_failures.is_empty() {
                    break;
                }
                let duration = fault.duration * factor;
                self.install_patience = INSTALL_PATIENCE * factor;
                let single = Schedule {
                    seed: schedule.seed,
                    faults: vec![PlannedFault {
                        at: Duration::ZERO,
                        duration,
                        ..fault.clone()
                    }],
                };
                let extra = if kind == FaultKind::KillAtInstall {
                    self.install_patience
                } else {
                    REFUSED_PAUSE
                };
                self.wait_for_leader();
                self.run(&single, duration + extra, &AtomicBool::new(false));
                self.heal();
            }
        }
    }

    /// Undoes all active faults in random order, and starts all stopped members.
    pub fn heal(&mut self) {
        self.restart_exited();
        let mut active = std::mem::take(&mut self.active);
        active.shuffle(&mut self.rng);
        // Membership changes last, because they need a majority.
        active.sort_by_key(|fault| fault.undo.is_membership());
        let (postponed, first): (Vec<_>, Vec<_>) =
            active.into_iter().partition(|fault| fault.undo.is_membership());
        for fault in first {
            self.undo(fault);
        }
        if let Err(error) = self.cluster.heal_network() {
            self.failed("repairing the network", &error);
        }
        self.start_all(&postponed);
        if !postponed.is_empty() {
            self.wait_for_leader();
        }
        self.active = postponed;
        let started = self.cluster.now();
        while !self.active.is_empty() && self.cluster.now() - started < CHANGES_PATIENCE {
            for fault in std::mem::take(&mut self.active) {
                self.undo(fault);
            }
            self.restart_exited();
        }
        for fault in std::mem::take(&mut self.active) {
            let what = fault.kind.name();
            let text = format!(
                "timeout after {CHANGES_PATIENCE:?}: the cluster did not restore its members after {what}"
            );
            self.report.findings.push(text);
        }
        if let Err(error) = self.cluster.remove_late_members() {
            self.failed("removing members that were added after a timeout", &error);
        }
        self.start_all(&[]);
    }

    /// Stops a member gracefully, and starts it again. Call it after [`Executor::heal`].
    pub fn restart(&mut self, member: usize) -> Result<()> {
        self.log(&format!("restarting {}", self.name(member)));
        if let Some(exit) = self.cluster.terminate(member)? {
            self.stop_failed(member, &exit);
        }
        self.cluster.start(member)
    }

    /// Restarts members whose processes have exited, and records the exits. Also used after
    /// [`Executor::heal`].
    pub fn restart_exited(&mut self) {
        for member in self.members.clone() {
            match self.cluster.exit(member) {
                Ok(None) => {}
                Ok(Some(exit)) => self.ended(member, &exit),
                Err(error) => self.failed("checking a process", &error),
            }
        }
        self.last_restart_check = self.cluster.now();
    }

    /// Positions of the current members.
    pub fn members(&self) -> &[usize] {
        &self.members
    }

    /// Returns the cluster into which the faults are injected.
    pub fn cluster(&mut self) -> &mut V {
        &mut self.cluster
    }

    /// Returns the cluster and the results.
    pub fn finish(self) -> (V, NemesisReport) {
        (self.cluster, self.report)
    }

    fn wait_for_leader(&mut self) {
        let started = self.cluster.now();
        while self.leader().is_none() && self.cluster.now() - started < LEADER_PATIENCE {
            self.restart_exited();
            self.cluster.sleep(TICK);
        }
    }

    fn start_all(&mut self, except: &[ActiveFault]) {
        for member in self.members.clone() {
            if except.iter().any(|fault| fault.holds.contains(&member)) || self.cluster.is_running(member) {
                continue;
            }
            if let Err(error) = self.cluster.start(member) {
                self.failed("starting a member", &error);
            }
        }
    }

    pub(super) fn leader(&mut self) -> Option<usize> {
        let endpoints = self.cluster.endpoints();
        let asked: Vec<String> = self.members.iter().map(|m| endpoints[*m].clone()).collect();
        let found = self.api.leader(&asked)?;
        self.members.get(found).copied()
    }

    pub(super) fn name(&self, member: usize) -> String {
        self.cluster.names()[member].clone()
    }

    pub(super) fn failed(&mut self, what: &str, error: &anyhow::Error) {
        let text = format!("{what}: {error:#}");
        (self.say)(&format!("harness failure: {text}"));
        self.report.harness_failures.push(text);
    }

    pub(super) fn log(&self, text: &str) {
        (self.say)(text);
    }

    /// Records a fault that is about to be injected. Returns its number.
    pub(super) fn record(&mut self, kind: FaultKind, members: &[usize], detail: String) -> usize {
        let names: Vec<String> = members.iter().map(|member| self.name(*member)).collect();
        self.log(&format!("{} {} {detail}", kind.name(), names.join(",")));
        *self.report.done.entry(kind.name()).or_default() += 1;
        self.recorder.fault(Fault {
            kind: kind.name().to_owned(),
            members: names,
            detail,
            began: self.recorder.now(),
            ended: None,
        })
    }

    fn undo_due(&mut self, now: Duration) {
        let mut kept = Vec::new();
        let calm = self.active.iter().all(|fault| fault.undo.is_membership());
        for fault in std::mem::take(&mut self.active) {
            let due = fault.until <= now;
            // Membership changes need a majority: they wait until no other fault is active, or until the end.
            if let (true, Undo::KillAtInstall(member)) = (due, &fault.undo) {
                let member = *member;
                self.run_maintenance_on_all(Maintenance::Purge);
                if let Err(error) = self.cluster.start_with_kill_at_install(member) {
                    self.failed("starting a member that needs a snapshot", &error);
                }
                kept.push(ActiveFault {
                    undo: Undo::SyscallFaults(member),
                    until: now + self.install_patience,
                    ..fault
                });
            } else if due && (!fault.undo.is_membership() || calm && self.leader().is_some()) {
                self.undo(fault);
            } else {
                kept.push(fault);
            }
        }
        kept.append(&mut self.active);
        self.active = kept;
    }

    fn undo(&mut self, fault: ActiveFault) {
        // A process that has just exited did so under this fault.
        for member in &fault.holds {
            if let Ok(Some(exit)) = self.cluster.exit(*member) {
                self.active.push(fault.clone());
                self.ended(*member, &exit);
                self.active.pop();
            }
        }
        let nothing = !self.had_effect(&fault);
        match self.undo_now(&fault) {
            Ok(()) => {}
            Err((rest, error)) if error.downcast_ref::<Refused>().is_some() => {
                self.log(&format!("cannot undo {} yet: {error:#}", fault.kind.name()));
                self.active.push(ActiveFault {
                    undo: rest,
                    until: fault.until + REFUSED_PAUSE,
                    ..fault
                });
                return;
            }
            Err((_, error)) => self.failed(&format!("undoing {}", fault.kind.name()), &error),
        }
        let ended = self.recorder.now();
        self.recorder.change_fault(fault.number, |written| {
            written.ended = Some(ended);
            if nothing {
                written.detail.push_str("; without effect");
            }
        });
        if nothing && let Some(done) = self.report.done.get_mut(fault.kind.name()) {
            *done -= 1;
        }
        for member in fault.holds {
            self.past.insert(member, (fault.kind, self.cluster.now()));
        }
    }

    pub(super) fn remove(&mut self, member: usize) -> Result<()> {
        let name = self.name(member);
        self.cluster
            .remove(member)
            .with_context(|| format!("cannot remove {name}"))?;
        self.members.retain(|kept| *kept != member);
        Ok(())
    }

    pub(super) fn join(&mut self) -> Result<usize> {
        let member = self.cluster.join().context("cannot add a member")?;
        self.members.push(member);
        Ok(member)
    }

    /// Draws a number for a choice during the run.
    pub(super) fn draw(&mut self) -> u64 {
        self.rng.random()
    }
}

#[cfg(test)]
mod tests;
