//! `nezha-jepsen attend`: runs clients and checks for a cluster into which another program injects faults.
//!
//! The clients stop only during a check. Commands are lines on stdin, and each response is a line of JSON on
//! stdout: see `nezha-jepsen attend --help`.

use std::collections::BTreeMap;
use std::io::BufRead;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use nezha_checker::history::{Call, History, Outcome};
use rand::SeedableRng;
use rand::rngs::StdRng;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::finals::{self, Extent};
use super::load::{Load, Plan, collector};
use crate::cluster::tls;
use crate::workload::client::connection::Connection;
use crate::workload::{self, Client, Parts, Recorder, Workload, Writes};

/// Gaps between the acknowledgements of these writes are outages.
const PROBE: Writes = Writes {
    name: "probe",
    reused_keys: None,
    size_of: |_| 1024,
};
/// Number of probe clients and interval of their writes: short, to measure outages precisely.
const PROBES: usize = 4;
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of a probe write.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of `nezha-jepsen attend`.
#[derive(Clone, Debug, Args)]
pub struct AttendOptions {
    /// Initial members: NAME=HOST:PORT,...
    #[arg(long, required = true, value_name = "LIST")]
    pub members: String,
    /// Workloads, separated by commas; probe writes always run too
    #[arg(long, default_value = "register,set", value_name = "NAMES")]
    pub workload: String,
    /// Target rate of these workloads, in operations per second
    #[arg(long, default_value_t = 100, value_name = "N")]
    pub rate: u32,
    /// Number of clients of these workloads
    #[arg(long, default_value_t = 12, value_name = "N")]
    pub clients: usize,
    /// Seed of clients and operations
    #[arg(long, default_value_t = 1, value_name = "SEED")]
    pub seed: u64,
    /// Write the history to this file if a check finds a violation
    #[arg(long, value_name = "FILE")]
    pub history: Option<PathBuf>,
}

/// Executes commands until the end of stdin.
///
/// Errors: invalid options and commands; clients that do not stop.
pub fn attend(options: &AttendOptions) -> Result<()> {
    let runtime = super::load::runtime()?;
    let mut workloads = workload::named(&options.workload).map_err(anyhow::Error::msg)?;
    let mut session = Session {
        options,
        recorder: Arc::default(),
        members: parse_members(&options.members)?,
        marked: 0,
        checks: 0,
        workloads: workloads.clone(),
    };
    workloads.push(Arc::new(PROBE));
    let mut clients = Some(session.start(runtime.handle())?);
    for line in std::io::stdin().lock().lines() {
        let line = line.context("cannot read a command")?;
        let response = match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["mark"] => {
                session.marked = session.recorder.now();
                json!({})
            }
            ["outage"] => session.outage(),
            ["check", members] => {
                let members = parse_members(members)?;
                if let Some(clients) = clients.take() {
                    clients.stop(runtime.handle())?;
                }
                let response = session.check(runtime.handle(), &workloads, &members)?;
                session.members = members;
                clients = Some(session.start(runtime.handle())?);
                response
            }
            _ => bail!("unknown command {line:?}; known commands: mark, outage, check MEMBERS"),
        };
        nezha_support::outln!("{response}");
    }
    Ok(())
}

struct Session<'a> {
    options: &'a AttendOptions,
    recorder: Arc<Recorder>,
    members: Vec<(String, String)>,
    /// Start of the outage measurement, on the clock of the recorder.
    marked: u64,
    checks: u64,
    workloads: Vec<Arc<dyn Workload>>,
}

/// Running clients.
struct Clients {
    load: Load,
    stop: Arc<AtomicBool>,
    probes: Vec<JoinHandle<()>>,
}

impl Clients {
    fn stop(self, runtime: &Handle) -> Result<()> {
        self.stop.store(true, Ordering::Relaxed);
        for probe in self.probes {
            runtime.block_on(probe).context("a probe panicked")?;
        }
        runtime.block_on(self.load.stop())
    }
}

fn probe_label(check: u64, number: usize) -> String {
    format!("{check}p{number}")
}

impl Session<'_> {
    fn start(&self, runtime: &Handle) -> Result<Clients> {
        let _inside = runtime.enter();
        let (names, endpoints): (Vec<String>, Vec<String>) = self.members.iter().cloned().unzip();
        let plan = Plan {
            seed: self.options.seed + self.checks,
            names: &names,
            endpoints: &endpoints,
            workloads: &self.workloads,
            clients: self.options.clients,
            rate: self.options.rate,
            label: format!("{}", self.checks),
            dialer: tls::dialer(),
            roaming: None,
            slowdown: 1,
        };
        let load = Load::start(runtime, &plan, &self.recorder)?;
        let stop = Arc::new(AtomicBool::new(false));
        let mut probes = Vec::new();
        for number in 0..PROBES {
            let mut client = Client::new(Parts {
                recorder: self.recorder.clone(),
                connection: Connection::client(&endpoints, true, PROBE_TIMEOUT, &tls::dialer())?,
                endpoint: String::new(),
                rng: StdRng::seed_from_u64(self.options.seed + number as u64),
                label: probe_label(self.checks, number),
                interval: PROBE_INTERVAL,
                stop: stop.clone(),
                collect: collector(&endpoints, &tls::dialer())?,
            });
            probes.push(tokio::spawn(async move { PROBE.run(&mut client).await }));
        }
        Ok(Clients { load, stop, probes })
    }

    fn outage(&self) -> Value {
        let history = self.recorder.history();
        let now = self.recorder.now();
        let prefixes = (0..PROBES).map(|number| format!("probe/{}.", probe_label(self.checks, number)));
        let longest = prefixes
            .map(|prefix| longest_gap(&history, &prefix, self.marked, now))
            .max();
        json!({ "longest_ms": longest.unwrap_or(0) / 1_000_000, "failed": failures(&history, self.marked) })
    }

    /// Reads everything from `members` and checks the history. The clients must be stopped.
    fn check(
        &mut self,
        runtime: &Handle,
        workloads: &[Arc<dyn Workload>],
        members: &[(String, String)],
    ) -> Result<Value> {
        let dialer = tls::dialer();
        let asked = finals::read(&self.recorder, workloads, members, Extent::Scans, &dialer);
        let unanswered = runtime.block_on(asked)?;
        let history = self.recorder.history();
        let report = nezha_checker::check(&history, &nezha_checker::Options::default());
        let findings: Vec<String> = report
            .findings
            .iter()
            .map(|finding| format!("{}: {}", finding.check, finding.text))
            .chain(unanswered)
            .collect();
        if let Some(file) = self.options.history.as_ref().filter(|_| !findings.is_empty()) {
            crate::report::write_history(file, self.options.seed, &[], &history)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        self.checks += 1;
        Ok(json!({
            "operations": history.operations.len(), "findings": findings, "undecided": report.undecided,
            "counts": report.counts,
        }))
    }
}

/// Longest time between `from` and `until` without an acknowledged write below `prefix`, in nanoseconds.
fn longest_gap(history: &History, prefix: &str, from: u64, until: u64) -> u64 {
    let mut acknowledged: Vec<u64> = history
        .operations
        .iter()
        .filter(|operation| matches!(&operation.call, Call::Write { key, .. } if key.starts_with(prefix)))
        .filter(|operation| matches!(operation.outcome, Outcome::Ok { .. }))
        .filter_map(|operation| operation.ended.filter(|ended| (from..=until).contains(ended)))
        .collect();
    acknowledged.sort_unstable();
    let ends = acknowledged.iter().copied().chain([until]);
    let begins = [from].into_iter().chain(acknowledged.iter().copied());
    begins
        .zip(ends)
        .map(|(begin, end)| end - begin)
        .max()
        .unwrap_or(0)
}

/// Reasons of failed probe writes since `from` with their counts, most frequent first.
fn failures(history: &History, from: u64) -> Vec<(String, u64)> {
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for operation in history
        .operations
        .iter()
        .filter(|operation| operation.invoked >= from)
    {
        let is_probe = matches!(&operation.call, Call::Write { key, .. } if key.starts_with("probe/"));
        if let (true, Outcome::Fail { why } | Outcome::Unknown { why }) = (is_probe, &operation.outcome) {
            *counts.entry(why).or_default() += 1;
        }
    }
    let mut counts: Vec<(String, u64)> = counts
        .into_iter()
        .map(|(why, count)| (why.to_owned(), count))
        .collect();
    counts.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    counts.truncate(5);
    counts
}

fn parse_members(list: &str) -> Result<Vec<(String, String)>> {
    let pair = |item: &str| {
        let (name, endpoint) = item.split_once('=')?;
        Some((name.to_owned(), endpoint.to_owned()))
    };
    let members: Option<Vec<_>> = list.split(',').map(pair).collect();
    members.with_context(|| format!("{list:?}: expected NAME=HOST:PORT,..."))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nezha_checker::history::{Operation, Response};

    fn write(key: &str, ended: u64, acknowledged: bool) -> Operation {
        Operation {
            process: 0,
            invoked: ended.saturating_sub(1),
            ended: Some(ended),
            endpoint: String::new(),
            call: Call::Write {
                key: key.into(),
                value: "v".into(),
            },
            outcome: if acknowledged {
                Outcome::Ok {
                    response: Response::Written { revision: None },
                }
            } else {
                Outcome::Unknown {
                    why: "no response".into(),
                }
            },
        }
    }

    #[test]
    fn an_outage_lasts_from_one_acknowledgement_to_the_next() {
        let operations = vec![
            write("probe/0p1.1", 5, true),
            write("probe/0p1.2", 20, true),
            write("probe/0p1.3", 40, false),
            // A write of another probe does not end this outage.
            write("probe/0p11.1", 45, true),
            write("probe/0p1.4", 50, true),
        ];
        let history = History {
            operations,
            ..History::default()
        };
        let gap = |from, until| longest_gap(&history, "probe/0p1.", from, until);
        assert_eq!(gap(10, 55), 30);
        assert_eq!(gap(10, 95), 45, "an outage that has not ended counts");
        assert_eq!(
            gap(51, 60),
            9,
            "without an acknowledged write, the outage lasts the whole time"
        );
        assert_eq!(gap(0, 22), 15);
        assert_eq!(failures(&history, 30), [("no response".to_owned(), 1)]);
        assert_eq!(failures(&history, 40), []);
    }

    #[test]
    fn members_are_names_and_endpoints() {
        let members = parse_members("n1=h:1,n2=h:2").unwrap();
        assert_eq!(members[1], ("n2".to_owned(), "h:2".to_owned()));
        assert!(parse_members("n1=h:1,n2").is_err());
        assert!(parse_members("").is_err());
    }
}
