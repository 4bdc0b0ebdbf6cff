//! Phases of a run with a running cluster: load, faults, repair, final reads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::Result;
use nezha_checker::Finding;
use tokio::runtime::Handle;

use super::converge::{self, BOUND, Converged};
use super::finals;
use super::load::{self, Load};
use super::machine::version_of;
use super::options::Options;
use super::progress::Console;
use super::replicas::{self, ReplicaVerdict};
use super::watchers::Watchers;
use crate::cluster::tls;
use crate::nemesis::{ApiClient, Executor, LocalCluster, Schedule, TargetCluster};
use crate::workload::{Recorder, Workload};

/// Load without faults at the start.
const FAULT_FREE_START: Duration = Duration::from_secs(3);
/// Load after the repair, so that its results are tested too.
const LOAD_AFTER_REPAIR: Duration = Duration::from_secs(3);

/// Shared state of all phases of a run.
pub struct RunContext<'a> {
    pub options: &'a Options,
    pub seed: u64,
    pub schedule: Schedule,
    pub workloads: Vec<Arc<dyn Workload>>,
    pub recorder: Arc<Recorder>,
    pub console: Console,
}

/// Results besides the history.
#[derive(Debug, Default)]
pub struct PhaseResults {
    /// Violations that are not visible in the history.
    pub findings: Vec<Finding>,
    /// Checks without a result.
    pub undecided: Vec<String>,
    /// Errors of the harness.
    pub harness_failures: Vec<String>,
    /// Planned faults that were not injected, with the reason.
    pub skipped: Vec<String>,
    /// Number of injected faults by kind.
    pub done: BTreeMap<&'static str, u64>,
    /// End of the phase without faults.
    pub calm_until: u64,
    /// End of the load. The final reads follow.
    pub load_until: u64,
    /// Recovery times after the repair, as text.
    pub converged: String,
    /// The restore of the backup, as text.
    pub restored: Option<String>,
    /// Names of the members at the start.
    pub members: Vec<String>,
    /// The version at the start, then each different version at the end.
    pub versions: Vec<String>,
}

/// Runs all phases. Returns the cluster and the results.
pub fn play(
    context: &RunContext<'_>,
    runtime: &Handle,
    cluster: LocalCluster,
    api: ApiClient,
    asking: &ApiClient,
) -> Result<(LocalCluster, PhaseResults)> {
    let recorder = &context.recorder;
    let console = &context.console;
    let mut results = PhaseResults {
        members: cluster.names(),
        versions: vec![version_of(runtime, &cluster.endpoints()[0])],
        ..PhaseResults::default()
    };
    let plan = load::Plan {
        label: String::new(),
        seed: context.seed,
        names: &cluster.names(),
        endpoints: &cluster.endpoints(),
        workloads: &context.workloads,
        clients: context.options.clients,
        rate: context.options.rate,
        dialer: tls::dialer(),
        roaming: None,
        slowdown: 1,
    };
    let load = Load::start(runtime, &plan, recorder)?;
    let watchers = Watchers::start(runtime, &plan, context.options.watchers.into(), recorder)?;
    let progress = console.progress(recorder.clone());
    let say = {
        let recorder = recorder.clone();
        let console = console.clone();
        move |text: &str| console.say(&format!("{:7.2} s  {text}", recorder.now() as f64 / 1e9))
    };
    let mut nemesis = Executor::new(cluster, api, recorder.clone(), context.seed, say);
    std::thread::sleep(FAULT_FREE_START);
    results.calm_until = recorder.now();
    let duration = Duration::from_secs(context.options.seconds);
    if context.options.upgrade_from.is_some() {
        run_upgrade(&mut nemesis, &context.schedule, duration)?;
    } else {
        nemesis.run(&context.schedule, duration, &AtomicBool::new(false));
    }
    console.say("repairing all faults");
    nemesis.heal();
    nemesis.inject_missing(&context.schedule);
    let converged = converge::wait(runtime, &mut nemesis, asking);
    record_recovery(&converged, console, &mut results);
    std::thread::sleep(LOAD_AFTER_REPAIR);
    nemesis.restart_exited();
    if let Err(error) = runtime.block_on(load.stop()) {
        results.harness_failures.push(format!("{error:#}"));
    }
    results.load_until = recorder.now();
    drop(progress);
    match runtime.block_on(watchers.stop()) {
        Ok(stalled) => results
            .findings
            .extend(stalled.into_iter().map(|text| finding("liveness", text))),
        Err(error) => results.harness_failures.push(format!("{error:#}")),
    }
    let names = nemesis.cluster().names();
    let endpoints = nemesis.cluster().endpoints();
    let members: Vec<(String, String)> = nemesis
        .members()
        .iter()
        .map(|member| (names[*member].clone(), endpoints[*member].clone()))
        .collect();
    if converged.silent.is_empty() {
        check_final_state(context, runtime, &members, &mut results)?;
    }
    nemesis.restart_exited();
    let (cluster, told) = nemesis.finish();
    let exits = told.findings.into_iter().map(|text| finding("processes", text));
    results.findings.extend(exits);
    results.harness_failures.extend(told.harness_failures);
    results.skipped = told.skipped;
    results.done = told.done;
    Ok((cluster, results))
}

/// Records the recovery times after the repair, and a finding if a member has served no read.
fn record_recovery(converged: &Converged, console: &Console, results: &mut PhaseResults) {
    let text = |time: Option<Duration>| {
        time.map_or("never".to_owned(), |time| format!("{:.1} s", time.as_secs_f64()))
    };
    let leader = text(converged.leader);
    let serving = text(converged.serving);
    results.converged = format!(
        "recovery after the repair: leader elected after {leader}, all members serving after {serving}"
    );
    console.say(&results.converged);
    if !converged.silent.is_empty() {
        let silent = converged.silent.join(", ");
        let text = format!("{silent}: no linearizable read within {BOUND:?} after all faults were repaired");
        results.findings.push(finding("liveness", text));
    }
}

/// Records the versions, runs the final reads and compares the replicas. `members` has names and endpoints.
fn check_final_state(
    context: &RunContext<'_>,
    runtime: &Handle,
    members: &[(String, String)],
    results: &mut PhaseResults,
) -> Result<()> {
    let console = &context.console;
    let versions = members.iter().map(|(_, endpoint)| version_of(runtime, endpoint));
    results.versions.extend(versions);
    results.versions.dedup();
    console.say("final reads");
    let unanswered = runtime.block_on(finals::read(
        &context.recorder,
        &context.workloads,
        members,
        finals::Extent::Everything,
        &tls::dialer(),
    ))?;
    results
        .findings
        .extend(unanswered.into_iter().map(|text| finding("liveness", text)));
    match runtime.block_on(replicas::compare(members))? {
        ReplicaVerdict::Equal { keys } => console.say(&format!("all members have the same {keys} keys")),
        ReplicaVerdict::Different(text) => results.findings.push(finding("replicas", text)),
        ReplicaVerdict::Undecided(text) => results.undecided.push(format!("replicas: {text}")),
    }
    Ok(())
}

/// Runs `schedule` in one part for each member, and a last one in which the cluster raises its feature level.
/// A member is upgraded if a fault restarts it during its part, and else at the end of this part.
fn run_upgrade(
    nemesis: &mut Executor<LocalCluster, ApiClient>,
    schedule: &Schedule,
    duration: Duration,
) -> Result<()> {
    let members = nemesis.members().to_vec();
    let length = duration / (members.len() as u32 + 1);
    let never = AtomicBool::new(false);
    for (part, member) in (0..).zip(members) {
        nemesis.cluster().upgrade(member)?;
        nemesis.run(&schedule.part(length * part, length), length, &never);
        nemesis.heal();
        // A fault may have replaced it by a new member, which has the new version.
        if nemesis.members().contains(&member) {
            nemesis.restart(member)?;
        }
    }
    nemesis.run(&schedule.part(duration - length, length), length, &never);
    Ok(())
}

pub(super) fn finding(check: &str, text: String) -> Finding {
    Finding {
        check: check.to_owned(),
        text,
        operations: Vec::new(),
    }
}
