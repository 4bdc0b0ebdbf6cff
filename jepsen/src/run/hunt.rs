//! Checks that the harness finds planted bugs: repeats runs with each bug until one fails or the time is
//! over.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::bugs::{self, Recipe};
use super::{RunOutcome, RunResult, run};

/// Duration of the faults in the first run; each further run is longer.
const FIRST_SECONDS: u64 = 12;
const LATER_SECONDS_MAX: u64 = 45;
/// Duration of the faults in the control run.
const CONTROL_SECONDS: u64 = 20;

/// Result for one bug.
#[derive(Debug)]
struct BugResult {
    bug: &'static str,
    /// The checks that found the bug, or the reason why none did.
    found: Result<String, String>,
    nemesis: String,
    workload: String,
    operations: usize,
    seconds: f64,
}

/// Parameters of [`hunt`].
#[derive(Debug)]
pub struct Hunt<'a> {
    /// kvd binary with planted bugs.
    pub kvd: &'a Path,
    /// Directory for the results of the runs.
    pub dir: &'a Path,
    /// Bugs to look for; `None` means all.
    pub only: Option<&'a str>,
    /// Time limit for each bug, in minutes.
    pub minutes: u64,
    /// Seed of the runs; `None` means random.
    pub seed: Option<u64>,
}

/// Looks for planted bugs and prints a table. Returns whether all were found and the control run without a
/// bug passed.
///
/// Errors: unknown names, runs that cannot start.
pub fn hunt(what: &Hunt<'_>) -> Result<bool> {
    let Hunt {
        kvd, dir, minutes, ..
    } = *what;
    let recipes = bugs::named(what.only).map_err(anyhow::Error::msg)?;
    let seed = what.seed.unwrap_or_else(|| rand::random::<u32>().into());
    let budget = Duration::from_secs(minutes * 60);
    nezha_support::outln!(
        "seed {seed}, {} bugs, at most {minutes} min for each",
        recipes.len()
    );
    let mut lines = Vec::new();
    for recipe in &recipes {
        let line = hunt_one(recipe, kvd, dir, seed, budget)?;
        nezha_support::outln!("{}", row(&line));
        lines.push(line);
    }
    let control = run(&bugs::control(kvd, dir, seed, CONTROL_SECONDS)).context("control run failed")?;
    let passed = control.findings.is_empty() && control.outcome != RunOutcome::HarnessFailed;
    let what = if passed {
        "passed".to_owned()
    } else {
        format!("FAILED\n{}", control.summary)
    };
    nezha_support::outln!("\n{}", table(&lines));
    nezha_support::outln!("control without a bug: {what}, {} operations", control.operations);
    Ok(passed && lines.iter().all(|line| line.found.is_ok()))
}

fn hunt_one(recipe: &Recipe, kvd: &Path, dir: &Path, seed: u64, budget: Duration) -> Result<BugResult> {
    let started = Instant::now();
    let mut operations = 0;
    let mut found = Err("not found".to_owned());
    let mut seconds = FIRST_SECONDS;
    let mut attempt = 0;
    while started.elapsed() < budget {
        let options = recipe.options(kvd, dir, seed + attempt, seconds, true);
        let result = run(&options).with_context(|| format!("run with {} failed", recipe.bug))?;
        operations += result.operations;
        if let Some(check) = found_by(&result) {
            found = Ok(check);
            break;
        }
        if result.outcome == RunOutcome::HarnessFailed {
            found = Err(format!("not found; harness failed, see {}", result.dir.display()));
        }
        attempt += 1;
        seconds = (seconds * 2).min(LATER_SECONDS_MAX);
    }
    Ok(BugResult {
        bug: recipe.bug,
        found,
        nemesis: recipe.only.to_owned(),
        workload: recipe.workload.to_owned(),
        operations,
        seconds: started.elapsed().as_secs_f64(),
    })
}

/// Names of the checks that found a violation.
fn found_by(result: &RunResult) -> Option<String> {
    let mut checks: Vec<&str> = result
        .findings
        .iter()
        .map(|finding| finding.check.as_str())
        .collect();
    checks.sort_unstable();
    checks.dedup();
    (!checks.is_empty()).then(|| checks.join(", "))
}

fn row(line: &BugResult) -> String {
    let found = match &line.found {
        Ok(check) => check,
        Err(why) => why,
    };
    let (bug, nemesis, workload) = (line.bug, &line.nemesis, &line.workload);
    format!(
        "| {bug} | {found} | {nemesis} | {workload} | {} | {:.0} |",
        line.operations, line.seconds
    )
}

fn table(lines: &[BugResult]) -> String {
    let mut rows = vec![
        "| bug | found by | nemesis | workload | operations | seconds |".to_owned(),
        "|---|---|---|---|---|---|".to_owned(),
    ];
    rows.extend(lines.iter().map(row));
    rows.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_the_check_that_found_a_bug() {
        let line = |found| BugResult {
            bug: "skip-crc",
            found,
            nemesis: "bit-rot".into(),
            workload: "churn".into(),
            operations: 1234,
            seconds: 20.4,
        };
        let text = table(&[line(Ok("witness".into())), line(Err("not found".into()))]);
        assert!(
            text.contains("| skip-crc | witness | bit-rot | churn | 1234 | 20 |"),
            "{text}"
        );
        assert!(text.contains("| not found |"));
    }
}
