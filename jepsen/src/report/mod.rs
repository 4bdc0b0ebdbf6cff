//! The folder of a run: everything that is needed to understand and to repeat it.
//!
//! ```text
//! verdict.json    for machines: see `verdict.rs`
//! history.jsonl   every operation, watch and fault; `nezha-jepsen check` reads it
//! schedule.txt    the planned and the injected faults
//! logs/           of the members
//! index.html      for people, made from verdict.json and history.jsonl by jepsen/report/faults.py, which
//!                 needs Python
//! ```

mod verdict;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use nezha_checker::history::{Fault, History, jsonl};

pub use verdict::RunOutcome;

/// Everything that is known about a run at its end.
#[derive(Clone, Debug)]
pub struct Run<'a> {
    /// The seed from which the operations and the faults were drawn.
    pub seed: u64,
    /// The command line that repeats the run.
    pub command: String,
    /// The versions that the members have reported, as text.
    pub version: String,
    /// When it started, in milliseconds since 1970.
    pub started_unix_ms: u64,
    /// Facts about the machine, in the order in which they are shown.
    pub machine: Vec<(String, String)>,
    /// Names and values of the options of the run, in the order in which they are shown.
    pub options: Vec<(String, String)>,
    /// Names of the members at the start; those that joined later are known from the faults.
    pub members: Vec<String>,
    /// Operations and faults; `report` refers to operations by their position.
    pub history: &'a History,
    /// When the load ended, in the history's time. Final reads come later.
    pub load_until: u64,
    /// Result of the checkers.
    pub report: &'a nezha_checker::Report,
    /// What had to happen for the run to show anything.
    pub requirements: Vec<Requirement>,
    /// From losing the leader to the next acknowledged write.
    pub failovers: Vec<Failover>,
    /// Failures of the harness itself. One is enough to spoil the run.
    pub harness_failures: Vec<String>,
    /// The planned faults, as text.
    pub schedule: String,
    /// Log files of the members, to be copied.
    pub logs: Vec<LogFile>,
}

/// Something that has to happen in a run, or it shows nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    /// The counted quantity, such as "percent of operations that succeed".
    pub what: String,
    /// The lowest value with which the run is valid: a count or a percentage.
    pub needed: u64,
    /// The value that the run has reached, in the unit of `needed`.
    pub happened: u64,
}

impl Requirement {
    /// Whether the run has reached the needed value.
    pub fn met(&self) -> bool {
        self.happened >= self.needed
    }
}

/// A fault that took the leader away. Times are nanoseconds since the start of the run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failover {
    /// Name of the kind of the fault, such as `kill`.
    pub fault: String,
    /// Name of the leader.
    pub member: String,
    /// When the fault began.
    pub began: u64,
    /// When the first write was acknowledged that was invoked after that; `None` if none was.
    pub first_write: Option<u64>,
}

/// A log file of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogFile {
    /// Its name in `logs/`, such as `n1.log`.
    pub name: String,
    /// The file that is copied into `logs/`.
    pub path: PathBuf,
}

/// Writes the folder of a run, except for `index.html`.
///
/// Errors: the first file that could not be written. The verdict comes first, so that it survives a later
/// failure.
pub fn write(dir: &Path, run: &Run<'_>) -> anyhow::Result<()> {
    fs::create_dir_all(dir.join("logs")).with_context(|| format!("create {}", dir.join("logs").display()))?;
    put(dir, "verdict.json", format!("{:#}\n", verdict::json(run)))?;
    put(dir, "schedule.txt", schedule(run))?;
    write_history(&dir.join("history.jsonl"), run.seed, &run.options, run.history)
        .with_context(|| format!("write the history in {}", dir.display()))?;
    for log in &run.logs {
        fs::copy(&log.path, dir.join("logs").join(&log.name))
            .with_context(|| format!("copy {}", log.path.display()))?;
    }
    Ok(())
}

fn put(dir: &Path, name: &str, text: String) -> anyhow::Result<()> {
    let path = dir.join(name);
    fs::write(&path, text).with_context(|| format!("write {}", path.display()))
}

/// Writes `history.jsonl`. `facts` are for readers of the history alone.
///
/// Errors: also when the file exists.
pub(crate) fn write_history(
    path: &Path,
    seed: u64,
    facts: &[(String, String)],
    history: &History,
) -> std::io::Result<()> {
    let facts = facts
        .iter()
        .map(|(name, value)| (name.clone(), value.as_str().into()));
    let writer = jsonl::Writer::create(path, &jsonl::Header::new(seed, facts.collect()))?;
    for operation in &history.operations {
        writer.operation(operation)?;
    }
    for watch in &history.watches {
        writer.watch(watch)?;
    }
    for fault in &history.faults {
        writer.fault(fault)?;
    }
    writer.flush()
}

fn schedule(run: &Run<'_>) -> String {
    let line = |fault: &Fault| {
        let seconds = |nanos: u64| nanos as f64 / 1e9;
        let lasted = fault.ended.map_or(String::new(), |ended| {
            format!(" for {:.3} s", seconds(ended.saturating_sub(fault.began)))
        });
        let kind = &fault.kind;
        let detail = &fault.detail;
        let members = fault.members.join(" ");
        format!(
            "{:.6} s{lasted}: {kind} {members}: {detail}\n",
            seconds(fault.began)
        )
    };
    let injected: String = run.history.faults.iter().map(line).collect();
    format!(
        "seed {}\n\nPlanned\n{}\n\nInjected\n{injected}",
        run.seed,
        run.schedule.trim_end()
    )
}

/// Makes the page of a run's folder with Python.
///
/// Errors: one line with the reason, and the command that makes the page later.
pub fn make_page(dir: &Path) -> anyhow::Result<()> {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut command = Command::new(repository.join("deploy/setup/python.sh"));
    command.arg(repository.join("jepsen/report/faults.py")).arg(dir);
    let reason = match command.output() {
        Ok(output) if output.status.success() => return Ok(()),
        // The last line of Python's traceback is the error.
        Ok(output) => String::from_utf8_lossy(&output.stderr)
            .lines()
            .last()
            .map_or_else(|| output.status.to_string(), str::to_owned),
        Err(error) => error.to_string(),
    };
    anyhow::bail!(
        "{reason}; to make it, run in the repository: deploy/setup/deps.sh ci && deploy/setup/python.sh \
         jepsen/report/faults.py {}",
        dir.display()
    )
}
