//! `verdict.json`: the result of a run, for machines.
//!
//! Keys are stable: later versions may add some, and never change the meaning of one. Times are in the unit
//! of their name, and count from the start of the run.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};

use super::{Requirement, Run};
use crate::nemesis::{FaultGroup, FaultKind};
use nezha_checker::{Finding, Verdict, history};

/// The result of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunOutcome {
    /// Everything was checked and right, and everything that had to happen did.
    Passed,
    /// A response violates a guarantee of the store. This takes precedence over all other outcomes.
    Violated,
    /// The harness failed: the run shows nothing.
    HarnessFailed,
    /// A required fault, or the least number of operations, did not happen: the run shows nothing.
    Invalid,
    /// Nothing wrong was found, but not everything could be checked.
    Undecided,
}

impl RunOutcome {
    /// A violation outweighs a failure of the harness, which outweighs an unmet requirement, which outweighs
    /// an open check.
    pub fn of(checked: Verdict, harness_failures: &[String], requirements: &[Requirement]) -> RunOutcome {
        if checked == Verdict::Violated {
            RunOutcome::Violated
        } else if !harness_failures.is_empty() {
            RunOutcome::HarnessFailed
        } else if requirements.iter().any(|requirement| !requirement.met()) {
            RunOutcome::Invalid
        } else if checked == Verdict::Undecided {
            RunOutcome::Undecided
        } else {
            RunOutcome::Passed
        }
    }

    /// Exit code of `nezha-jepsen run`.
    pub fn exit_code(self) -> u8 {
        match self {
            RunOutcome::Passed => 0,
            RunOutcome::Violated => 1,
            RunOutcome::Invalid | RunOutcome::Undecided => 2,
            RunOutcome::HarnessFailed => 3,
        }
    }
}

/// Faults of one kind.
#[derive(Serialize)]
struct FaultTotal {
    /// As `nezha-jepsen list` shows it.
    group: &'static str,
    count: u64,
    /// How long they were in force, together.
    seconds: f64,
}

/// The whole of `verdict.json`.
pub(super) fn json(run: &Run<'_>) -> Value {
    let requirement =
        |r: &Requirement| json!({"what": r.what, "needed": r.needed, "happened": r.happened, "met": r.met()});
    let failover = |failover: &super::Failover| {
        let first_write = failover.first_write.map(|at| at.saturating_sub(failover.began));
        json!({
            "fault": failover.fault,
            "member": failover.member,
            "began_seconds": seconds(failover.began),
            "first_write_ms": first_write.map(|nanos| nanos as f64 / 1e6),
        })
    };
    json!({
        "format": 1,
        "verdict": RunOutcome::of(run.report.verdict(), &run.harness_failures, &run.requirements),
        // Many readers of JSON round numbers above 2^53.
        "seed": run.seed.to_string(),
        "command": run.command,
        "version": run.version,
        "started_unix_ms": run.started_unix_ms,
        "duration_seconds": seconds(end(run.history)),
        "load_seconds": seconds(run.load_until),
        "members": run.members,
        "machine": run.machine,
        "options": run.options,
        "operations": operations(run.history),
        "faults": faults(run.history),
        "requirements": run.requirements.iter().map(requirement).collect::<Vec<_>>(),
        "counts": run.report.counts,
        "findings": run.report.findings.iter().map(|found| finding(found, run.history)).collect::<Vec<_>>(),
        "undecided": run.report.undecided,
        "failovers": run.failovers.iter().map(failover).collect::<Vec<_>>(),
        "harness_failures": run.harness_failures,
    })
}

fn seconds(nanos: u64) -> f64 {
    nanos as f64 / 1e9
}

/// The last response or fault.
fn end(history: &history::History) -> u64 {
    let operations = history.operations.iter().map(|o| o.ended.unwrap_or(o.invoked));
    let faults = history.faults.iter().map(|f| f.ended.unwrap_or(f.began));
    operations.chain(faults).max().unwrap_or(0)
}

/// Operations by kind and outcome, in the words of `history.jsonl`.
fn operations(history: &history::History) -> BTreeMap<&'static str, BTreeMap<&'static str, u64>> {
    let mut kinds: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    for operation in &history.operations {
        let kind = match operation.call {
            history::Call::Read { .. } => "read",
            history::Call::Write { .. } => "write",
            history::Call::Cas { .. } => "cas",
            history::Call::Delete { .. } => "delete",
            history::Call::Append { .. } => "append",
            history::Call::Scan { .. } => "scan",
            history::Call::Txn { .. } => "txn",
            history::Call::Lease { .. } => "lease",
        };
        let outcome = match operation.outcome {
            history::Outcome::Ok { .. } => "ok",
            history::Outcome::Fail { .. } => "fail",
            history::Outcome::Unknown { .. } => "unknown",
        };
        let outcomes = kinds
            .entry(kind)
            .or_insert_with(|| BTreeMap::from([("ok", 0), ("fail", 0), ("unknown", 0)]));
        *outcomes.entry(outcome).or_default() += 1;
    }
    kinds
}

fn faults(history: &history::History) -> BTreeMap<&str, FaultTotal> {
    let mut kinds = BTreeMap::new();
    for fault in &history.faults {
        let total = kinds.entry(fault.kind.as_str()).or_insert_with(|| {
            let kind = FaultKind::all().find(|kind| kind.name() == fault.kind);
            // An unexpected exit of a member is not a scheduled fault, so it has no FaultKind.
            let group = kind.map_or(FaultGroup::Process, FaultKind::group).name();
            FaultTotal {
                group,
                count: 0,
                seconds: 0.0,
            }
        });
        total.count += 1;
        total.seconds += seconds(fault.ended.map_or(0, |ended| ended.saturating_sub(fault.began)));
    }
    kinds
}

/// A violation, with the operations that show it as in `history.jsonl`, their positions there, and their
/// text.
fn finding(finding: &Finding, history: &history::History) -> Value {
    let operation = |position: &usize| {
        let operation = history.operations.get(*position)?;
        let mut line = json!(operation);
        line["position"] = json!(position);
        line["text"] = json!(format!("{} → {}", operation.call, operation.outcome));
        Some(line)
    };
    let operations: Vec<Value> = finding.operations.iter().filter_map(operation).collect();
    json!({"check": finding.check, "text": finding.text, "operations": operations})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_with_everything_passes() {
        let failed = ["n2 did not start".to_owned()];
        let missed = [Requirement {
            what: "kill".into(),
            needed: 1,
            happened: 0,
        }];
        for (checked, failures, requirements, outcome, exit_code) in [
            (
                Verdict::Violated,
                &failed[..],
                &missed[..],
                RunOutcome::Violated,
                1,
            ),
            (Verdict::Undecided, &failed, &missed, RunOutcome::HarnessFailed, 3),
            (Verdict::Undecided, &[], &missed, RunOutcome::Invalid, 2),
            (Verdict::Undecided, &[], &[], RunOutcome::Undecided, 2),
            (Verdict::Linearizable, &[], &[], RunOutcome::Passed, 0),
        ] {
            assert_eq!(RunOutcome::of(checked, failures, requirements), outcome);
            assert_eq!(outcome.exit_code(), exit_code);
        }
    }
}
