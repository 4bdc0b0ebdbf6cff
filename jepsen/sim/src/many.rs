//! Runs many seeds, each in its own process, and minimizes the faults of a failing seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result, bail};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::plan::{Conditions, Schedule};
use crate::run::RunResult;

/// Seeds between two progress messages.
const PROGRESS_SEEDS: u64 = 250;

/// Result of one seed, printed as one line of JSON.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SeedResult {
    /// The value of `--seed` that repeats the run.
    pub seed: u64,
    /// Round trips and syncs, in the form of `--conditions`.
    pub conditions: String,
    /// Violated invariants and other errors; empty if the run passed.
    pub violations: Vec<String>,
    /// Number of client operations.
    pub operations: u64,
    /// Number of successful operations.
    pub ok: u64,
    /// Number of events that watches have received.
    pub events: u64,
    /// Number of pairs of revisions that were compared.
    pub compared_revisions: u64,
    /// Number of renewals of the client with many leases.
    pub renewals: u64,
    /// Number of revocations that were checked.
    pub revocations: u64,
    /// Number of restored backups with a log.
    pub restores: u64,
    /// Simulated seconds.
    pub simulated: f64,
    /// Number of injected faults by name.
    pub faults: BTreeMap<String, u64>,
    /// Number of planned faults.
    pub planned: usize,
    /// Hash of the run; the same seed gives the same hash.
    pub trace: String,
}

impl SeedResult {
    /// Summarizes a run.
    pub fn of(seed: u64, result: &RunResult) -> SeedResult {
        SeedResult {
            seed,
            conditions: result.conditions.to_string(),
            violations: result.violations.clone(),
            operations: result.history.operations.len() as u64,
            ok: result.ok as u64,
            events: result.history.watch_events() as u64,
            compared_revisions: result.compared_revisions,
            renewals: result.renewals,
            revocations: result.revocations,
            restores: result.restores,
            simulated: result.simulated.as_secs_f64(),
            faults: result.faults.clone(),
            planned: result.planned,
            trace: result.trace.clone(),
        }
    }
}

/// What all seeds have in common.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// Simulated duration of load and faults, in seconds.
    pub seconds: u64,
    /// Selects the faults that each run draws.
    pub schedule: Schedule,
    /// Replaces the conditions of each seed.
    pub conditions: Option<Conditions>,
}

fn command(seed: u64, load: Load) -> Result<Command> {
    let program = std::env::current_exe().context("cannot find the path of this program")?;
    let mut command = Command::new(program);
    command
        .args(["--seed", &seed.to_string()])
        .args(["--seconds", &load.seconds.to_string()])
        .args(["--schedule", &load.schedule.to_string()]);
    if let Some(conditions) = load.conditions {
        command.args(["--conditions", &conditions.to_string()]);
    }
    Ok(command)
}

/// Runs one seed in its own process, which prints its events.
///
/// Errors: the process cannot be started.
pub fn show(seed: u64, load: Load) -> Result<()> {
    command(seed, load)?.status().context("cannot start a run")?;
    Ok(())
}

/// Runs one seed in its own process, without some of its faults.
///
/// Errors: the process cannot be started, or prints no result.
pub fn one(seed: u64, load: Load, without: &BTreeSet<usize>) -> Result<SeedResult> {
    let numbers: Vec<String> = without.iter().map(usize::to_string).collect();
    let mut command = command(seed, load)?;
    command.arg("--json");
    if !numbers.is_empty() {
        command.args(["--without", &numbers.join(",")]);
    }
    let output = command
        .stderr(Stdio::null())
        .output()
        .context("cannot start a run")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let Some(line) = text.lines().last() else {
        bail!("the run of seed {seed} printed no result: {}", output.status);
    };
    serde_json::from_str(line).with_context(|| format!("invalid result of seed {seed}: {line:?}"))
}

/// Totals of many runs.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    /// Number of runs.
    pub seeds: u64,
    /// Results of the failed runs.
    pub failed: Vec<SeedResult>,
    operations: u64,
    ok: u64,
    events: u64,
    revocations: u64,
    restores: u64,
    simulated: f64,
    faults: BTreeMap<String, u64>,
}

impl Totals {
    fn add(&mut self, line: SeedResult) {
        self.seeds += 1;
        self.operations += line.operations;
        self.ok += line.ok;
        self.events += line.events;
        self.revocations += line.revocations;
        self.restores += line.restores;
        self.simulated += line.simulated;
        for (kind, count) in &line.faults {
            *self.faults.entry(kind.clone()).or_default() += count;
        }
        if !line.violations.is_empty() {
            self.failed.push(line);
        }
    }
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} seeds, {} failed; {} operations ({} ok), {} watch events, {} revocations, {} restores, \
             {:.2} h simulated",
            self.seeds,
            self.failed.len(),
            self.operations,
            self.ok,
            self.events,
            self.revocations,
            self.restores,
            self.simulated / 3600.0,
        )
    }
}

/// Runs all seeds of a range, `jobs` at a time; with `until_found`, stops after the first failure. Prints
/// each failure, the progress and the totals.
///
/// Errors: as [`one`].
pub fn all(seeds: Range<u64>, jobs: usize, load: Load, until_found: bool) -> Result<Totals> {
    let next = AtomicU64::new(seeds.start);
    let sum = Mutex::new(Ok(Totals::default()));
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let line = one(seed, load, &BTreeSet::new());
                    let mut sum = sum.lock();
                    match (&mut *sum, line) {
                        (Ok(sum), Ok(line)) => {
                            if let Some(first) = line.violations.first() {
                                nezha_support::outln!("seed {seed} ({}) FAILED: {first}", line.conditions);
                                if until_found {
                                    next.store(seeds.end, Ordering::Relaxed);
                                }
                            }
                            sum.add(line);
                            if sum.seeds.is_multiple_of(PROGRESS_SEEDS) {
                                nezha_support::outln!("progress: {sum}; faults: {:?}", sum.faults);
                            }
                        }
                        (Ok(_), Err(error)) => *sum = Err(error),
                        (Err(_), _) => return,
                    }
                }
            });
        }
    });
    let sum = sum.into_inner()?;
    nezha_support::outln!(
        "{sum}, {:.2} CPU s per seed",
        cpu_seconds()? / sum.seeds.max(1) as f64
    );
    nezha_support::outln!("faults: {:?}", sum.faults);
    Ok(sum)
}

/// CPU time of all finished child processes.
fn cpu_seconds() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").context("cannot read /proc/self/stat")?;
    // The name may contain any character; behind it, fields 16 and 17 are the ticks of the child processes.
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let ticks = |number: usize| {
        let field = fields.split_whitespace().nth(number - 3);
        field.and_then(|field| field.parse::<f64>().ok()).unwrap_or(0.0)
    };
    Ok((ticks(16) + ticks(17)) / rustix::param::clock_ticks_per_second() as f64)
}

/// Minimizes the planned faults of a failing seed. Returns the numbers of the faults that are not needed for
/// the failure.
///
/// Errors: as [`one`]; the seed does not fail.
pub fn shrink(seed: u64, load: Load) -> Result<BTreeSet<usize>> {
    let whole = one(seed, load, &BTreeSet::new())?;
    if whole.violations.is_empty() {
        bail!("seed {seed} does not fail, so there is nothing to shrink");
    }
    let mut without = BTreeSet::new();
    let mut step = whole.planned.div_ceil(2).max(1);
    loop {
        let kept: Vec<usize> = (0..whole.planned)
            .filter(|number| !without.contains(number))
            .collect();
        for part in kept.chunks(step) {
            let mut tried = without.clone();
            tried.extend(part);
            if !one(seed, load, &tried)?.violations.is_empty() {
                without = tried;
                nezha_support::outln!(
                    "still fails with {} of {} faults",
                    whole.planned - without.len(),
                    whole.planned
                );
            }
        }
        if step == 1 {
            return Ok(without);
        }
        step = step.div_ceil(2);
    }
}
