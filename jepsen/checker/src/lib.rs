//! Checks whether a recorded history of a key-value store is linearizable, and minimizes the operations that
//! show a violation. Only [`history`] reads and writes files.
//!
//! - [`keys`]: searches a linearization of the operations on each key (Wing, Gong, Lowe). It treats the store
//!   as a black box, except that it uses the order of revisions and the metadata in responses.
//! - [`witness`]: compares all responses with the order that the revisions define. Each write that changes
//!   keys creates the next revision, so that one pass over the history checks all keys and scans.
//! - [`transactions`]: verifies all transactions in the order of their revisions.
//! - [`leases`]: checks that no key is deleted before its lease can have expired.
//! - [`watches`]: compares the events of each watch with the writes, and with all other watches.
//! - [`scans`]: searches a single revision at which all rows of a scan existed, without relying on the
//!   reported revision.
//! - [`sets`], [`durability`], [`revisions`]: simple, independent checks for lost elements, lost writes and
//!   wrong metadata.
//! - [`check_restore`]: compares a restored backup with the writes up to its revision.
//!
//! An operation with an unknown outcome may take effect at any time after its invocation, or never. All
//! checkers allow both.
#![forbid(unsafe_code)]

mod checks;
mod cover;
mod display;
mod facts;
pub mod history;
mod models;
mod shrink;
mod timeline;
mod wgl;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::history::{Call, History, Operation, Outcome};
pub use checks::corruption::CORRUPTING_FAULTS;
pub use checks::watches::restore::check_restore;
use checks::{corruption, durability, keys, leases, revisions, scans, sets, transactions, watches, witness};
use facts::Facts;

/// Limits of a check.
#[derive(Clone, Debug)]
pub struct Options {
    /// Largest number of states in the search for one key. Default: 2,000,000, about 300 MB.
    pub states_max: u64,
    /// Time limit of all searches together. Default: 5 min.
    pub time_max: Duration,
    /// Largest number of findings that a checker describes; it only counts the others. Default: 10.
    pub findings_max: usize,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            states_max: 2_000_000,
            time_max: Duration::from_secs(300),
            findings_max: 10,
        }
    }
}

/// A violation, with the operations that show it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Name of the checker.
    pub check: String,
    /// Description of the violation.
    pub text: String,
    /// Sorted positions of the operations in the history.
    pub operations: Vec<usize>,
}

/// Result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No checker found a violation.
    Linearizable,
    /// The history violates a guarantee of the store.
    Violated,
    /// No violation was found, but not everything could be checked. This is not a pass.
    Undecided,
}

/// Results of all checkers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// Violations.
    pub findings: Vec<Finding>,
    /// Checks without a result.
    pub undecided: Vec<String>,
    /// Number of checked operations and keys, and of findings of each checker.
    pub counts: BTreeMap<String, u64>,
    /// Operations of the findings, by position.
    pub shown: BTreeMap<usize, Operation>,
}

impl Report {
    /// The verdict. A violation takes precedence over an undecided check.
    pub fn verdict(&self) -> Verdict {
        if !self.findings.is_empty() {
            Verdict::Violated
        } else if !self.undecided.is_empty() {
            Verdict::Undecided
        } else {
            Verdict::Linearizable
        }
    }

    fn count(&mut self, what: &str, number: usize) {
        *self.counts.entry(what.to_owned()).or_default() += number as u64;
    }
}

/// Findings of one checker.
#[derive(Debug, Default)]
struct Findings {
    check: &'static str,
    described: Vec<Finding>,
    more: usize,
    max: usize,
}

impl Findings {
    fn new(check: &'static str, options: &Options) -> Findings {
        Findings {
            check,
            described: Vec::new(),
            more: 0,
            max: options.findings_max.max(1),
        }
    }

    /// Whether the next finding needs a description.
    fn wants_more(&self) -> bool {
        self.described.len() < self.max
    }

    fn add(&mut self, text: String, operations: impl IntoIterator<Item = usize>) {
        if !self.wants_more() {
            self.more += 1;
            return;
        }
        let mut operations: Vec<usize> = operations.into_iter().collect();
        operations.sort_unstable();
        operations.dedup();
        self.described.push(Finding {
            check: self.check.to_owned(),
            text,
            operations,
        });
    }

    fn report(self, report: &mut Report) {
        report.count(
            &format!("findings of {}", self.check),
            self.described.len() + self.more,
        );
        report.findings.extend(self.described);
    }
}

/// Runs all checkers that apply to `history`.
pub fn check(history: &History, options: &Options) -> Report {
    let mut report = Report::default();
    let until = Instant::now() + options.time_max;
    let operations = &history.operations;
    let facts = Facts::of(history);
    tally(operations, &facts, &mut report);
    if !history.watches.is_empty() {
        watches::tally(&history.watches, &mut report);
        watches::check(&facts, &history.watches, options).report(&mut report);
    }
    if facts.revisioned {
        witness::check(&facts, options).report(&mut report);
        revisions::check(&facts, options).report(&mut report);
    }
    scans::check(&facts, options).report(&mut report);
    sets::check(&facts, options).report(&mut report);
    durability::check(&facts, options, &mut report.counts).report(&mut report);
    corruption::check(history, options).report(&mut report);
    let has = |is_kind: fn(&Call) -> bool| operations.iter().any(|operation| is_kind(&operation.call));
    if has(|call| matches!(call, Call::Txn { .. })) {
        transactions::check(&facts, options).report(&mut report);
    }
    if has(|call| matches!(call, Call::Lease { .. })) {
        leases::check(operations, options).report(&mut report);
    }
    keys::check(&facts, options, until, &mut report);
    for finding in &report.findings {
        let shown = finding.operations.iter();
        report
            .shown
            .extend(shown.map(|position| (*position, operations[*position].clone())));
    }
    report
}

fn tally(operations: &[Operation], facts: &Facts<'_>, report: &mut Report) {
    report.count("operations", operations.len());
    report.count("keys", facts.lines.len());
    for outcome in ["ok", "failed", "unknown"] {
        report.count(outcome, 0);
    }
    for operation in operations {
        let outcome = match operation.outcome {
            Outcome::Ok { .. } => "ok",
            Outcome::Fail { .. } => "failed",
            Outcome::Unknown { .. } => "unknown",
        };
        report.count(outcome, 1);
    }
    report.count("unknown, seen later", facts.resolved.len());
    report.count("checked by revision", usize::from(facts.revisioned));
}
