//! The limits and the results of a check.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::history::Operation;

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
    /// The violations, up to [`Options::findings_max`] of each checker.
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

    pub(crate) fn count(&mut self, what: &str, number: usize) {
        *self.counts.entry(what.to_owned()).or_default() += number as u64;
    }
}

/// Findings of one checker.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    check: &'static str,
    pub(crate) described: Vec<Finding>,
    more: usize,
    max: usize,
}

impl Findings {
    pub(crate) fn new(check: &'static str, options: &Options) -> Findings {
        Findings {
            check,
            described: Vec::new(),
            more: 0,
            max: options.findings_max.max(1),
        }
    }

    /// Whether the next finding needs a description.
    pub(crate) fn wants_more(&self) -> bool {
        self.described.len() < self.max
    }

    pub(crate) fn add(&mut self, text: String, operations: impl IntoIterator<Item = usize>) {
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

    pub(crate) fn report(self, report: &mut Report) {
        report.count(
            &format!("findings of {}", self.check),
            self.described.len() + self.more,
        );
        report.findings.extend(self.described);
    }
}
