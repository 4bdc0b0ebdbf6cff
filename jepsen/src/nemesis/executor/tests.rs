//! Goal: all faults of a schedule are undone, also if processes exit in the meantime, and unexpected exits
//! are explained correctly.
//! Method: a fake cluster that records its active faults and simulates the clock; schedules with all kinds.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use anyhow::Result;
use nezha_checker::history::Call;
use parking_lot::Mutex;

use crate::cluster::ClosedPorts;
use crate::neighbour::Attack;
use crate::nemesis::*;
use crate::workload::Recorder;

/// What is wrong with a member or a link now; empty for a sound cluster.
type Wrongs = BTreeSet<String>;

struct Fake {
    now: Instant,
    members: Vec<bool>,
    running: BTreeSet<usize>,
    wrongs: Wrongs,
    ended: Vec<(usize, Exit)>,
    needs_snapshots: bool,
}

impl Fake {
    fn of(count: usize) -> Fake {
        Fake {
            members: vec![true; count],
            running: (0..count).collect(),
            now: Instant::now(),
            wrongs: Wrongs::new(),
            ended: Vec::new(),
            needs_snapshots: false,
        }
    }

    fn mark(&mut self, wrong: bool, what: String) -> Result<()> {
        if wrong {
            self.wrongs.insert(what)
        } else {
            self.wrongs.remove(&what)
        };
        Ok(())
    }
}

impl TargetCluster for Fake {
    fn names(&self) -> Vec<String> {
        (1..=self.members.len())
            .map(|number| format!("n{number}"))
            .collect()
    }
    fn endpoints(&self) -> Vec<String> {
        self.names()
    }
    fn now(&self) -> Instant {
        self.now
    }
    fn sleep(&mut self, duration: Duration) {
        self.now += duration;
    }
    fn is_running(&mut self, member: usize) -> bool {
        self.running.contains(&member)
    }
    fn exit(&mut self, member: usize) -> Result<Option<Exit>> {
        let found = self.ended.iter().position(|(ended, _)| *ended == member);
        Ok(found.map(|at| {
            self.running.remove(&member);
            // A member that has ended is not paused.
            self.wrongs.remove(&format!("{member} paused"));
            self.ended.remove(at).1
        }))
    }
    fn start(&mut self, member: usize) -> Result<()> {
        assert!(self.members[member], "a removed member stays away");
        assert!(self.running.insert(member), "it runs already");
        Ok(())
    }
    fn kill(&mut self, member: usize) -> Result<()> {
        self.running.remove(&member);
        self.mark(false, format!("{member} paused"))
    }
    fn terminate(&mut self, member: usize) -> Result<Option<Exit>> {
        self.kill(member).map(|()| None)
    }
    fn pause(&mut self, member: usize) -> Result<()> {
        self.mark(true, format!("{member} paused"))
    }
    fn resume(&mut self, member: usize) -> Result<()> {
        self.mark(false, format!("{member} paused"))
    }
    fn start_with_kill_at_install(&mut self, member: usize) -> Result<()> {
        self.start(member)
    }
    fn stall_disk(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
    fn stall_log(&mut self, _: usize) -> Result<()> {
        Ok(())
    }
    fn power_cut(&mut self, members: &[usize]) -> Result<()> {
        members.iter().try_for_each(|member| self.kill(*member))
    }
    fn cut(&mut self, from: Side, to: Side, cut: bool) -> Result<()> {
        self.mark(cut, format!("{from:?} to {to:?} cut"))
    }
    fn loss(&mut self, from: Side, to: Side, percent: u8) -> Result<()> {
        self.mark(percent > 0, format!("{from:?} to {to:?} lossy"))
    }
    fn delay(&mut self, from: Side, to: Side, delay: Duration, _: Duration) -> Result<()> {
        self.mark(delay > Duration::ZERO, format!("{from:?} to {to:?} late"))
    }
    fn close_ports(&mut self, member: usize, closed: Option<ClosedPorts>) -> Result<()> {
        self.mark(closed.is_some(), format!("{member} closed"))
    }
    fn half_open(&mut self, from: Side, to: Side, stuck: bool) -> Result<()> {
        self.mark(stuck, format!("{from:?} to {to:?} half open"))
    }
    fn disk_full(&mut self, member: usize, full: bool) -> Result<()> {
        self.mark(full, format!("{member} full"))
    }
    fn disk_errors(&mut self, member: usize, failing: bool) -> Result<()> {
        if !failing {
            self.kill(member)?;
        }
        self.mark(failing, format!("{member} fails to sync"))
    }
    fn has_staging_failed(&self, member: usize) -> Result<bool> {
        Ok(self.needs_snapshots && self.wrongs.contains(&format!("{member} fails to sync")))
    }
    fn slow_disk(&mut self, member: usize, bytes_per_second: Option<u64>) -> Result<()> {
        self.mark(bytes_per_second.is_some(), format!("{member} slow"))
    }
    fn inject_syscall_faults(&mut self, member: usize, injection: Option<&str>) -> Result<()> {
        self.mark(injection.is_some(), format!("{member} injected"))
    }
    fn restore_older_copy(&mut self, member: usize) -> Result<Option<Exit>> {
        self.kill(member)?;
        Ok(Some(Exit {
            code: Some(13),
            signal: None,
            log: String::new(),
        }))
    }
    fn fail_log_output(&mut self, member: usize, fails: bool) -> Result<Option<Exit>> {
        self.kill(member)?;
        self.start(member)?;
        self.mark(fails, format!("{member} logs nothing")).map(|()| None)
    }
    fn start_neighbour(&mut self, _: usize, _: Attack) -> Result<()> {
        assert!(
            !self.wrongs.contains("neighbour"),
            "a neighbour is already running"
        );
        self.mark(true, "neighbour".to_owned())
    }
    fn stop_neighbour(&mut self) -> Result<()> {
        self.mark(false, "neighbour".to_owned())
    }
    fn request_removal(&mut self, _: usize) -> Result<bool> {
        Ok(false)
    }
    fn rot(&mut self, member: usize, _: u64) -> Result<Option<String>> {
        Ok(Some(format!("a file of {member}")))
    }
    fn join(&mut self) -> Result<usize> {
        self.members.push(true);
        self.running.insert(self.members.len() - 1);
        Ok(self.members.len() - 1)
    }
    fn remove(&mut self, member: usize) -> Result<()> {
        self.members[member] = false;
        self.wrongs
            .retain(|wrong| !wrong.starts_with(&format!("{member} ")));
        self.kill(member)
    }
}

/// The first that is asked leads; everything is done.
struct Willing;

impl Api for Willing {
    fn leader(&self, endpoints: &[String]) -> Option<usize> {
        (!endpoints.is_empty()).then_some(0)
    }
    fn transfer(&self, _: &str) -> Result<()> {
        Ok(())
    }
    fn gc(&self, _: &str) -> Result<()> {
        Ok(())
    }
    fn purge(&self, _: &str) -> Result<()> {
        Ok(())
    }
}

/// What an executor says, line by line.
type Said = Arc<Mutex<Vec<String>>>;

fn executor(fake: Fake) -> (Executor<Fake, Willing>, Arc<Recorder>, Said) {
    let (recorder, said) = (Arc::new(Recorder::default()), Said::default());
    let say = {
        let said = said.clone();
        move |text: &str| said.lock().push(text.to_owned())
    };
    (
        Executor::new(fake, Willing, recorder.clone(), 1, say),
        recorder,
        said,
    )
}

#[test]
#[ignore = "slow"]
fn all_faults_are_undone() {
    let kinds: Vec<FaultKind> = FaultKind::all().collect();
    let simulated = Duration::from_secs(120);
    let mut injected = BTreeSet::new();
    // With the last seed, an early `kill-at-install` postpones the other faults.
    for seed in (0..200).chain([131_953_722]) {
        let (mut nemesis, recorder, said) = executor(Fake::of(3));
        let schedule = Schedule::draw(seed, &kinds, simulated);
        nemesis.run(&schedule, simulated, &AtomicBool::new(false));
        // A process may exit while faults are active.
        let death = Exit {
            code: Some(101),
            signal: None,
            log: "panicked".into(),
        };
        let running = nemesis.cluster().running.first().copied();
        if let Some(member) = running {
            nemesis.cluster().ended.push((member, death));
        }
        nemesis.heal();
        let members: BTreeSet<usize> = nemesis.members().iter().copied().collect();
        let (fake, told) = nemesis.finish();
        let said = said.lock().join("\n");
        assert!(
            told.harness_failures.is_empty(),
            "seed {seed}: {:?}\n{said}",
            told.harness_failures
        );
        assert!(fake.wrongs.is_empty(), "seed {seed}: {:?}\n{said}", fake.wrongs);
        assert_eq!(members.len(), 3, "seed {seed}\n{said}");
        assert_eq!(
            fake.running, members,
            "seed {seed}: all members run, and nobody else\n{said}"
        );
        assert_eq!(
            told.findings.len(),
            usize::from(running.is_some()),
            "seed {seed}: the panic is told\n{said}"
        );
        let history = recorder.history();
        assert!(
            history.faults.len() > kinds.len(),
            "seed {seed}: {} faults",
            history.faults.len()
        );
        let open = history.faults.iter().find(|fault| fault.ended.is_none());
        assert_eq!(open, None, "seed {seed}: each fault has an end\n{said}");
        injected.extend(told.done.into_keys());
    }
    assert_eq!(injected, kinds.iter().map(|kind| kind.name()).collect());
}

#[test]
fn an_end_that_a_fault_explains_is_no_finding_and_any_other_is() {
    let plan = |kind, parameters| Schedule {
        seed: 0,
        faults: vec![PlannedFault {
            at: Duration::ZERO,
            kind,
            target: Target::Leader,
            duration: Duration::from_millis(300),
            parameters,
        }],
    };
    let call = Parameters::Call {
        calls: Syscalls::Sync,
        nth: 1,
    };
    for (code, findings) in [(11, 0), (12, 1), (101, 1)] {
        let end = Exit {
            code: Some(code),
            signal: None,
            log: String::new(),
        };
        let (mut nemesis, recorder, _) = executor(Fake::of(3));
        let schedule = plan(FaultKind::Eio, call);
        nemesis.run(&schedule, Duration::from_millis(100), &AtomicBool::new(false));
        nemesis.cluster().ended.push((0, end));
        nemesis.heal();
        let (fake, told) = nemesis.finish();
        assert_eq!(
            told.findings.len(),
            findings,
            "exit code {code}: {:?}",
            told.findings
        );
        assert_eq!(fake.running.len(), 3, "members that ended are started again");
        assert!(recorder.history().faults.iter().any(|fault| fault.kind == "exit"));
    }
}

/// Once, a member that a fault had killed was looked at only after a long change of members, and its end was
/// a finding.
#[test]
fn an_end_counts_from_when_it_was_looked_for_last() {
    let minute = Duration::from_secs(60);
    for (watched_after, findings) in [(Duration::ZERO, 0), (minute, 1)] {
        let (mut nemesis, _, _) = executor(Fake::of(3));
        let over = nemesis.cluster().now();
        nemesis.cluster().sleep(2 * minute);
        nemesis.past.insert(0, (FaultKind::KillAtInstall, over));
        nemesis.last_restart_check = over + watched_after;
        let end = Exit {
            code: None,
            signal: Some(9),
            log: String::new(),
        };
        nemesis.cluster().ended.push((0, end));
        nemesis.restart_exited();
        let (_, told) = nemesis.finish();
        assert_eq!(told.findings.len(), findings, "{:?}", told.findings);
    }
}

/// Regression: a run on a busy machine was invalid, because its time ended before one kind was injected.
#[test]
fn a_missing_kind_is_injected_once_after_the_schedule() {
    let (mut nemesis, _, _) = executor(Fake::of(3));
    let schedule = Schedule::draw(1, &[FaultKind::RemoveLive], Duration::from_secs(20));
    nemesis.inject_missing(&schedule);
    let (fake, report) = nemesis.finish();
    assert_eq!((report.done["remove-live"], fake.running.len()), (1, 3));
}

/// Regression: on a busy machine, all attempts ended before the member had started.
#[test]
fn a_fault_without_effect_is_repeated_for_longer() {
    let (mut nemesis, _, _) = executor(Fake::of(3));
    let mut schedule = Schedule::draw(1, &[FaultKind::FsyncErrors], Duration::from_secs(20));
    schedule.faults.truncate(1);
    schedule.faults[0].duration = Duration::from_secs(10);
    let started = nemesis.cluster().now();
    nemesis.inject_missing(&schedule);
    assert!(nemesis.cluster().now() - started >= Duration::from_secs(70));
}

/// Regression: a run was invalid, because a lagging member survived each failure of its disk.
#[test]
fn disk_errors_count_without_an_exit_only_if_a_staging_has_failed() {
    for needs_snapshots in [false, true] {
        let (mut nemesis, _, _) = executor(Fake {
            needs_snapshots,
            ..Fake::of(3)
        });
        let schedule = Schedule::draw(1, &[FaultKind::FsyncErrors], Duration::from_secs(20));
        nemesis.inject_missing(&schedule);
        let (_, report) = nemesis.finish();
        assert_eq!(report.done["fsync-errors"], u64::from(needs_snapshots));
    }
}

#[test]
fn only_a_healthy_majority_must_make_progress() {
    for (target, findings) in [(Target::Leader, 1), (Target::Majority { pick: 0 }, 0)] {
        let (mut nemesis, recorder, _) = executor(Fake::of(3));
        let _never_ends = recorder.begin(0, "", Call::Read { key: "key".into() });
        let mut schedule = Schedule::draw(1, &[FaultKind::Pause], Duration::from_secs(20));
        schedule.faults.truncate(1);
        schedule.faults[0].target = target;
        nemesis.run(&schedule, Duration::from_secs(20), &AtomicBool::new(false));
        assert_eq!(nemesis.finish().1.findings.len(), findings);
    }
}
