//! A run: starts a cluster and clients, injects faults, repairs them, reads everything, checks the history,
//! and writes the report.

mod attend;
mod backup;
pub mod bugs;
mod converge;
mod failover;
pub mod finals;
mod hunt;
pub mod load;
mod machine;
mod options;
mod progress;
pub mod replicas;
mod stage;
mod validity;
pub mod watchers;
mod wrong_clock;

pub use attend::{AttendOptions, attend};
pub use hunt::{Hunt, hunt};
pub use options::{Options, kvd};

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use nezha_checker::history::History;
use nezha_checker::{CORRUPTING_FAULTS, Finding};

use crate::cluster::wall_clock::WallClock;
use crate::cluster::{IsolatedCluster, Spec, tls};
use crate::nemesis::{ApiClient, LocalCluster, Schedule};
use crate::report::{self, LogFile, RunOutcome};
use crate::space;
use crate::workload::{self, Recorder};
use backup::Backup;
use load::runtime;
use progress::Console;
use stage::{PhaseResults, RunContext};
use wrong_clock::WrongClock;

/// Time limit until a new cluster serves requests.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Result of a run.
#[derive(Debug)]
pub struct RunResult {
    /// How the run ended.
    pub outcome: RunOutcome,
    /// Directory with the results.
    pub dir: PathBuf,
    /// Violations of the guarantees of the store; empty if none was found.
    pub findings: Vec<Finding>,
    /// Number of operations in the history.
    pub operations: usize,
    /// Wall-clock time of the run in seconds, including the start and the checks.
    pub seconds: f64,
    /// Outcome, seed and counts, as text.
    pub summary: String,
}

/// Runs once.
///
/// Errors: invalid options, or the run cannot start. Later errors are part of the result.
pub fn run(options: &Options) -> Result<RunResult> {
    let workloads = workload::named(&options.workload).map_err(anyhow::Error::msg)?;
    let seed = options.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let kinds = options.kinds().map_err(anyhow::Error::msg)?;
    let context = RunContext {
        options,
        seed,
        schedule: Schedule::draw(seed, &kinds, Duration::from_secs(options.seconds)),
        workloads,
        recorder: Arc::new(Recorder::default()),
        console: Console::new(options.quiet),
    };
    let started = SystemTime::now();
    let started_unix_ms = started.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    let dir = create_run_dir(&options.dir, started_unix_ms, seed)?;
    context
        .console
        .say(&format!("run {}: {}", dir.display(), options.command(seed)));
    context.console.say(&context.schedule.to_string());
    let results = play(&context, &dir)?;
    conclude(&context, &dir, started, started_unix_ms, results)
}

fn create_run_dir(root: &Path, started_unix_ms: u64, seed: u64) -> Result<PathBuf> {
    std::fs::create_dir_all(root).with_context(|| format!("cannot create {}", root.display()))?;
    let dir = root.join(format!("run-{started_unix_ms}-{seed}"));
    std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    // Mounts and processes need the real path.
    dir.canonicalize()
        .with_context(|| format!("cannot resolve {}", dir.display()))
}

/// Starts the cluster, and runs all phases.
fn play(context: &RunContext<'_>, dir: &Path) -> Result<PhaseResults> {
    let options = context.options;
    if options.tls {
        tls::enable(&dir.join("tls"))?;
    }
    let mut env = options.env().map_err(anyhow::Error::msg)?;
    // A backup delays purges and gc, which the recipes of planted bugs rely on.
    let has_bug = env.iter().any(|(name, _)| name == "NEZHA_PLANTED_BUG");
    // Deadlines allow one wrong clock, whereas the check of the backup makes all of them wrong.
    let has_deadlines = context
        .workloads
        .iter()
        .any(|chosen| chosen.name() == workload::Ttl::NAME);
    if !has_bug || has_deadlines {
        env.push(WallClock::library(dir)?);
    }
    let mut cluster = IsolatedCluster::new(Spec {
        nodes: options.nodes,
        kvd: kvd(options.kvd.as_ref()),
        dir: dir.join("cluster"),
        options: options.member_options(context.seed),
        env,
        disk_mib: options.disk_mib,
    })?;
    if let Some(old) = &options.upgrade_from {
        (0..options.nodes).try_for_each(|member| cluster.install(member, old))?;
    }
    cluster.start_all()?;
    cluster
        .wait_serving(START_TIMEOUT)
        .context("cannot start the cluster")?;
    let wrong_clock =
        has_deadlines.then(|| WrongClock::start(&dir.join("cluster"), options.nodes, context.seed));
    let backup = (!has_bug && !has_deadlines)
        .then(|| Backup::start(&cluster, &dir.join("backup"), context.seed))
        .transpose()?;
    // A new thread, because it enters the network namespace of the clients, which its child threads inherit.
    std::thread::scope(|scope| {
        let stage = scope.spawn(|| {
            cluster.network().enter()?;
            let runtime = runtime()?;
            let endpoints = cluster.endpoints();
            let api = || ApiClient::new(runtime.handle().clone(), &endpoints);
            let (own, mut results) = stage::play(
                context,
                runtime.handle(),
                LocalCluster::new(cluster),
                api()?,
                &api()?,
            )?;
            wrong_clock.map(WrongClock::stop).transpose()?;
            find_unexplained_corruption(own.cluster(), &mut results)?;
            if let Some(backup) = backup
                && let Err(error) = backup.check(&context.recorder.history(), context.seed, &mut results)
            {
                results
                    .harness_failures
                    .push(format!("cannot check the backup: {error:#}"));
            }
            Ok(results)
        });
        let results = stage.join();
        results.unwrap_or_else(|_| Err(anyhow::anyhow!("the run panicked; see above")))
    })
}

/// Reports corruption in the logs of the members, unless a fault may have caused it. Clients do not notice a
/// corrupt record, because the member reads it from another one.
fn find_unexplained_corruption(cluster: &IsolatedCluster, results: &mut PhaseResults) -> Result<()> {
    if CORRUPTING_FAULTS
        .iter()
        .any(|fault| results.done.contains_key(fault))
    {
        return Ok(());
    }
    for (member, name) in cluster.names().iter().enumerate() {
        // A member that never started has no log.
        let log = std::fs::read(cluster.log_path(member)?).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        if let Some(line) = log.lines().find(|line| line.contains("corrupt file found")) {
            let text = format!("corrupt data on {name} without an injected fault: {line}");
            results.findings.push(stage::finding("corruption", text));
        }
    }
    Ok(())
}

/// Checks the history and writes the report.
fn conclude(
    context: &RunContext<'_>,
    dir: &Path,
    started: SystemTime,
    started_unix_ms: u64,
    results: PhaseResults,
) -> Result<RunResult> {
    let history: History = context.recorder.history();
    let mut report = nezha_checker::check(&history, &nezha_checker::Options::default());
    report.findings.extend(results.findings);
    report.findings.extend(space::check(&history, 1));
    report.undecided.extend(results.undecided);
    let requirements = validity::requirements(&history, &context.schedule, &results.done, results.calm_until);
    let failovers = failover::of(&history);
    let mut harness_failures = results.harness_failures;
    let version = results.versions.join(", then ");
    let run = report::Run {
        seed: context.seed,
        command: context.options.command(context.seed),
        version: version.clone(),
        started_unix_ms,
        machine: machine::facts(),
        options: facts(context.options, context.seed),
        members: results.members,
        history: &history,
        load_until: results.load_until,
        report: &report,
        requirements: requirements.clone(),
        failovers: failovers.clone(),
        harness_failures: harness_failures.clone(),
        schedule: context.schedule.to_string(),
        logs: logs(&dir.join("cluster")),
    };
    if let Err(error) = report::write(dir, &run) {
        harness_failures.push(format!("cannot write the report: {error:#}"));
    } else if let Err(error) = std::fs::remove_dir_all(dir.join("cluster")) {
        harness_failures.push(format!("cannot remove the files of the members: {error}"));
    }
    let no_page = report::make_page(dir).err();
    let unmet: Vec<String> = requirements
        .iter()
        .filter(|requirement| !requirement.met())
        .map(|r| format!("{}: {} of {}", r.what, r.happened, r.needed))
        .collect();
    let outcome = RunOutcome::of(report.verdict(), &harness_failures, &requirements);
    let seconds = started.elapsed().unwrap_or_default().as_secs_f64();
    let mut lines = vec![format!(
        "{outcome:?} after {seconds:.0} s, seed {}: {}",
        context.seed,
        dir.display()
    )];
    let faults: Vec<String> = results
        .done
        .iter()
        .map(|(kind, count)| format!("{kind} {count}"))
        .collect();
    lines.push(version);
    lines.push(format!("faults: {}", faults.join(", ")));
    lines.extend(
        report
            .counts
            .iter()
            .map(|(what, count)| format!("  {what}: {count}")),
    );
    lines.extend(failover::describe(&failovers));
    lines.extend(no_page.map(|why| format!("no report page: {why:#}")));
    lines.push(results.converged);
    lines.extend(results.restored);
    lines.extend(results.skipped.iter().map(|what| format!("skipped: {what}")));
    lines.extend(unmet.iter().map(|what| format!("invalid: {what}")));
    lines.extend(report.undecided.iter().map(|what| format!("undecided: {what}")));
    lines.extend(
        harness_failures
            .iter()
            .map(|what| format!("harness failure: {what}")),
    );
    lines.extend(
        report
            .findings
            .iter()
            .map(|f| format!("VIOLATION {}: {}", f.check, f.text)),
    );
    Ok(RunResult {
        outcome,
        dir: dir.to_owned(),
        operations: history.operations.len(),
        findings: report.findings,
        seconds,
        summary: lines.join("\n"),
    })
}

fn facts(options: &Options, seed: u64) -> Vec<(String, String)> {
    vec![
        ("fault injection".to_owned(), format!("{} s", options.seconds)),
        ("workload".to_owned(), options.workload.clone()),
        (
            "faults".to_owned(),
            options.only.clone().unwrap_or_else(|| "all".into()),
        ),
        ("clients".to_owned(), options.clients.to_string()),
        ("watchers".to_owned(), options.watchers.to_string()),
        (
            "target operations per second".to_owned(),
            options.rate.to_string(),
        ),
        ("members".to_owned(), options.nodes.to_string()),
        ("disk per member".to_owned(), format!("{} MiB", options.disk_mib)),
        (
            "member options".to_owned(),
            options.member_options(seed).join(" "),
        ),
        ("member environment".to_owned(), options.kvd_env.join(" ")),
    ]
}

/// Log files of all current and former members.
fn logs(dir: &Path) -> Vec<LogFile> {
    let files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut logs: Vec<LogFile> = files
        .filter(|file| {
            file.path()
                .extension()
                .is_some_and(|extension| extension == "log")
        })
        .map(|file| LogFile {
            name: file.file_name().to_string_lossy().into_owned(),
            path: file.path(),
        })
        .collect();
    logs.sort_by(|one, other| one.name.cmp(&other.name));
    logs
}
