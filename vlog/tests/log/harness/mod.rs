//! Goal: after any crash, the log contains all acknowledged writes and a prefix of the unacknowledged ones.
//! Corruption that a crash cannot cause is reported with the right recovery case.
//!
//! Method: a seeded history of operations on CrashFs, with power failures during writes and during recovery,
//! injected faults and killed processes. After each restart, the log must equal a model after some prefix of
//! the submissions. At the end, copies of the files are corrupted.

mod check;
mod corruption;
mod history;
mod model;

use std::collections::BTreeMap;

use nezha_vlog::RecoveryCase;

pub use history::run_history;

/// Counts what the histories covered.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// Number of occurrences of each recovery case.
    pub cases: BTreeMap<RecoveryCase, u64>,
    /// Other counters by name.
    pub counts: BTreeMap<&'static str, u64>,
}

impl Tally {
    /// Counts a recovery case.
    pub fn case(&mut self, case: RecoveryCase) {
        *self.cases.entry(case).or_default() += 1;
    }

    /// Increments another counter.
    pub fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Adds another tally.
    pub fn add(&mut self, other: &Tally) {
        for (case, n) in &other.cases {
            *self.cases.entry(*case).or_default() += n;
        }
        for (what, n) in &other.counts {
            *self.counts.entry(what).or_default() += n;
        }
    }
}
