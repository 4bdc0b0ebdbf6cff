//! `nezha-jepsen`: runs the fault harness against real clusters. See `--help`.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use nezha_checker::Verdict;
use nezha_checker::history::jsonl;
use nezha_jepsen::nemesis::FaultKind;
use nezha_jepsen::run::{self, AttendOptions, Options, bugs};
use nezha_jepsen::workload;

/// Exit code of a command that could not do its work.
const FAILED: u8 = 3;

/// Injects faults into real kvd clusters under load, and checks all responses
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES, arg_required_else_help = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

const EXAMPLES: &str = "\
Examples:
  nezha-jepsen run --seconds 300                    all faults and workloads for five minutes
  nezha-jepsen run --only kill,partition --nodes 5 --seed 7
  nezha-jepsen check target/jepsen/run-*/history.jsonl
  nezha-jepsen bugs --only skip-crc
  nezha-jepsen list";

#[derive(Debug, Subcommand)]
enum Command {
    /// Start a cluster, inject faults under load, repair it, and check everything
    #[command(after_help = RUN)]
    Run(Options),
    /// Run clients and checks for a cluster into which another program injects faults; reads commands from
    /// stdin
    #[command(after_help = ATTEND)]
    Attend(AttendOptions),
    /// Check recorded histories
    #[command(after_help = CHECK)]
    Check(CheckArgs),
    /// List faults, workloads and planted bugs
    List,
    /// Check that the harness finds planted bugs
    #[command(after_help = BUGS)]
    Bugs(BugsArgs),
}

const RUN: &str = "\
Needs root, and the programs ip, nft, strace, mkfs.ext4 and mount: each member gets its own network \
namespace and disk.
Writes a directory with the history, the verdict and the logs; also a report page, if a Python with \
matplotlib and Jinja2
is installed. To make the page later, or one page for many runs: deploy/setup/python.sh \
jepsen/report/faults.py DIR
Exit codes: 0 passed, 1 violation found, 2 undecided or too few operations or faults, 3 harness failed.";

const ATTEND: &str = "\
Commands are lines on stdin. The response to each is a line of JSON on stdout:
  mark                   start measuring outages
  outage                 {longest_ms, failed}: longest time since mark without an acknowledged write of one \
  client,
                         and the reasons of failed writes with their counts
  check n1=H:P,n2=H:P    read everything from every member and check the history: \
  {operations, findings, undecided,
                         counts}; afterwards, the clients use these members
The program ends at the end of stdin. Exit code 3: a command failed.";

const CHECK: &str = "\
Exit codes: 0 all linearizable, 1 one is not linearizable, 2 one is undecided, 3 one could not be read.";

const BUGS: &str = "\
Needs a kvd with debug assertions, because other builds do not contain the planted bugs.
Exit codes: 0 every bug was found and the control run without a bug passed, 1 otherwise, 3 harness failed.";

#[derive(Debug, Args)]
struct CheckArgs {
    /// Files with histories
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Print one line of JSON for each file
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct BugsArgs {
    /// kvd binary with planted bugs [default: kvd in the directory of this program]
    #[arg(long, value_name = "PATH")]
    kvd: Option<PathBuf>,
    /// Bugs to look for, separated by commas [default: all]
    #[arg(long, value_name = "BUGS")]
    only: Option<String>,
    /// Time limit for each bug, in minutes. Most bugs need one or two, but some need a rare order of faults
    #[arg(long, default_value_t = 15, value_name = "N")]
    minutes: u64,
    /// Seed of the runs [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Directory for the results of the runs
    #[arg(long, default_value = "target/jepsen", value_name = "DIR")]
    dir: PathBuf,
}

fn main() -> ExitCode {
    let done = match Cli::parse().command {
        Command::Run(options) => run_once(&options),
        Command::Attend(options) => run::attend(&options).map(|()| 0),
        Command::Check(args) => Ok(check_all(&args)),
        Command::List => {
            list();
            Ok(0)
        }
        Command::Bugs(args) => hunt(&args),
    };
    match done {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            nezha_support::errln!("nezha-jepsen: {error:#}");
            ExitCode::from(FAILED)
        }
    }
}

fn run_once(options: &Options) -> anyhow::Result<u8> {
    let result = run::run(options)?;
    nezha_support::outln!("{}", result.summary);
    Ok(result.outcome.exit_code())
}

fn hunt(args: &BugsArgs) -> anyhow::Result<u8> {
    let all = run::hunt(&run::Hunt {
        kvd: &run::kvd(args.kvd.as_ref()),
        dir: &args.dir,
        only: args.only.as_deref(),
        minutes: args.minutes,
        seed: args.seed,
    })?;
    Ok(u8::from(!all))
}

/// Checks all files. Returns the worst exit code.
fn check_all(args: &CheckArgs) -> u8 {
    let codes = args.files.iter().map(|file| check_one(file, args.json));
    // From worst to best: not linearizable, not readable, undecided, linearizable.
    let worse = |code: &u8| match code {
        1 => 3,
        3 => 2,
        2 => 1,
        _ => 0,
    };
    codes.max_by_key(worse).unwrap_or(FAILED)
}

fn check_one(file: &Path, json: bool) -> u8 {
    let history = match jsonl::read(file) {
        Ok(history) => history,
        Err(error) => {
            nezha_support::errln!("{}: {error}", file.display());
            return FAILED;
        }
    };
    let report = nezha_checker::check(&history, &nezha_checker::Options::default());
    let (word, code) = match report.verdict() {
        Verdict::Linearizable => ("linearizable", 0),
        Verdict::Violated => ("not linearizable", 1),
        Verdict::Undecided => ("undecided", 2),
    };
    if json {
        let findings: Vec<serde_json::Value> = report
            .findings
            .iter()
            .map(|finding| {
                serde_json::json!({
                    "check": finding.check, "text": finding.text, "operations": finding.operations
                })
            })
            .collect();
        let line = serde_json::json!({
            "file": file, "verdict": word, "findings": findings,
            "undecided": report.undecided, "counts": report.counts
        });
        nezha_support::outln!("{line}");
    } else {
        nezha_support::outln!("{}: {word}", file.display());
        nezha_support::outln!("{}", report.to_string().trim_end());
    }
    code
}

fn list() {
    nezha_support::outln!("Faults (--only)");
    for kind in FaultKind::all() {
        nezha_support::outln!(
            "  {:<14} {:<11} {}",
            kind.name(),
            kind.group().name(),
            kind.about()
        );
    }
    nezha_support::outln!("\nWorkloads (--workload)");
    for workload in workload::all() {
        nezha_support::outln!("  {:<26} {}", workload.name(), workload.about());
    }
    nezha_support::outln!("  {:<26} all of these but ttl in one cluster", workload::MIXED);
    nezha_support::outln!("\nPlanted bugs (bugs --only)");
    for recipe in bugs::RECIPES {
        nezha_support::outln!(
            "  {:<26} {}; {} under {}",
            recipe.bug,
            recipe.about,
            recipe.workload,
            recipe.only
        );
    }
}
