//! Checks the history against the order of the revisions: each write that changes keys creates the next
//! revision.
//!
//! One pass over the history in the order of time. A write takes effect at its revision. A read is assigned
//! to the first revision that matches its response and is not older than any earlier response. The first
//! match is never too late. So if no revision matches, or a write has a revision that was already reached,
//! the history is not linearizable.

use rustc_hash::FxHashMap;

use crate::cover::{self, Scan};
use crate::facts::{Facts, before, response, written};
use crate::history::{Call, Expected, Operation, Outcome, Response};
use crate::report::{Findings, Options};
use crate::timeline::{RevisionRange, Seen, Timeline};

/// The highest revision so far, and the operation that proves it.
#[derive(Clone, Copy, Debug, Default)]
struct Reached {
    revision: u64,
    by: Option<usize>,
}

pub(crate) fn check(facts: &Facts<'_>, options: &Options) -> Findings {
    let mut pass = Pass {
        facts,
        findings: Findings::new("witness", options),
    };
    pass.unique();
    let mut reached = Reached::default();
    let mut reached_before = vec![Reached::default(); facts.operations.len()];
    for (position, is_end) in in_time(facts.operations) {
        if !is_end {
            reached_before[position] = reached;
            pass.unanswered(position, reached);
        } else if let Some(revision) = pass.place(position, reached_before[position])
            && revision > reached.revision
        {
            reached = Reached {
                revision,
                by: Some(position),
            };
        }
    }
    pass.findings
}

/// Invocations and responses, sorted by time; at equal times, invocations first.
fn in_time(operations: &[Operation]) -> Vec<(usize, bool)> {
    let mut marks: Vec<(u64, bool, usize)> = Vec::with_capacity(2 * operations.len());
    for (position, operation) in operations.iter().enumerate() {
        marks.push((operation.invoked, false, position));
        if response(operation).is_some() {
            // A response without a time has arrived by the end.
            marks.push((operation.ended.unwrap_or(u64::MAX), true, position));
        }
    }
    marks.sort_unstable();
    marks
        .into_iter()
        .map(|(_, is_end, position)| (position, is_end))
        .collect()
}

struct Pass<'a> {
    facts: &'a Facts<'a>,
    findings: Findings,
}

impl<'a> Pass<'a> {
    /// Checks that all writes have different revisions.
    fn unique(&mut self) {
        let mut owners: FxHashMap<u64, usize> = FxHashMap::default();
        for (position, operation) in self.facts.operations.iter().enumerate() {
            let revision = written(operation).or_else(|| self.facts.resolved.get(&position).copied());
            let Some(revision) = revision else {
                continue;
            };
            if let Some(other) = owners.insert(revision, position) {
                let text = format!("two writes have revision {revision}");
                self.findings.add(text, [other, position]);
            }
        }
    }

    /// Checks a write without a response whose effect was seen: like other writes.
    fn unanswered(&mut self, position: usize, reached: Reached) {
        if let Some(revision) = self.facts.resolved.get(&position) {
            self.wrote(position, *revision, reached);
        }
    }

    /// Revision of an operation, if one matches.
    fn place(&mut self, position: usize, reached: Reached) -> Option<u64> {
        let operation = &self.facts.operations[position];
        match response(operation)? {
            Response::Written { .. } | Response::Deleted { existed: true, .. } => {
                let revision = written(operation)?;
                self.wrote(position, revision, reached);
                Some(revision)
            }
            Response::Deleted {
                existed: false,
                revision,
            } => self.unchanged(position, Seen::Absent, *revision, reached),
            Response::Refused { current, revision } => self.refused(position, *current, *revision, reached),
            Response::Read { found, at } => {
                let line = self.facts.line(operation.call.key()?)?;
                let seen = found
                    .as_ref()
                    .map_or(Seen::Absent, |found| Seen::Value(&found.value, found.stamp));
                let within = RevisionRange {
                    lo: reached.revision.max(at.unwrap_or(0)),
                    hi: u64::MAX,
                };
                self.stood(position, line, seen, within, reached)
            }
            Response::Rows { .. } => self.scanned(position, &Scan::of(operation)?, reached),
            Response::Txn { revision, .. } => {
                // `transactions` checks the keys.
                if written(operation).is_some() {
                    self.wrote(position, *revision, reached);
                } else if *revision < reached.revision {
                    self.behind(position, *revision, reached);
                }
                Some(*revision)
            }
            Response::Lease { .. } => None,
        }
    }

    fn wrote(&mut self, position: usize, revision: u64, reached: Reached) {
        let operation = &self.facts.operations[position];
        if revision <= reached.revision {
            let text = format!(
                "a write has revision {revision}, but revision {} was reached before its invocation",
                reached.revision
            );
            self.findings.add(text, reached.by.into_iter().chain([position]));
        }
        if let (Some(seen), Some(line)) = (
            before(operation),
            operation.call.key().and_then(|key| self.facts.line(key)),
        ) {
            let just_before = revision.saturating_sub(1);
            let within = RevisionRange {
                lo: just_before,
                hi: just_before,
            };
            self.stood(position, line, seen, within, Reached::default());
        }
    }

    fn refused(
        &mut self,
        position: usize,
        current: Option<u64>,
        at: Option<u64>,
        reached: Reached,
    ) -> Option<u64> {
        let operation = &self.facts.operations[position];
        let (Call::Cas { expected, .. }
        | Call::Delete {
            expected: Some(expected),
            ..
        }) = &operation.call
        else {
            self.findings
                .add("an unconditional write was refused".to_owned(), [position]);
            return None;
        };
        let is_as_expected = match (expected, current) {
            (Expected::Absent, Some(current)) => current == 0,
            (Expected::Revision(expected), Some(current)) => current == *expected,
            (Expected::Value(_), _) | (_, None) => false,
        };
        if is_as_expected {
            let text = "refused, but the response confirms the condition".to_owned();
            self.findings.add(text, [position]);
            return None;
        }
        let seen = match current {
            Some(0) => Seen::Absent,
            Some(current) => Seen::Revision(current),
            None => Seen::not_held(expected),
        };
        self.unchanged(position, seen, at, reached)
    }

    /// Checks what a write that changed nothing has observed at the revision `at`.
    fn unchanged(
        &mut self,
        position: usize,
        seen: Seen<'_>,
        at: Option<u64>,
        reached: Reached,
    ) -> Option<u64> {
        let within = match at {
            Some(at) if at < reached.revision => {
                self.behind(position, at, reached);
                return None;
            }
            Some(at) => RevisionRange { lo: at, hi: at },
            None => RevisionRange {
                lo: reached.revision,
                hi: u64::MAX,
            },
        };
        let line = self.facts.line(self.facts.operations[position].call.key()?)?;
        self.stood(position, line, seen, within, reached)
    }

    fn scanned(&mut self, position: usize, scan: &Scan<'a>, reached: Reached) -> Option<u64> {
        // `scans` checks scans without a revision.
        let at = scan.at?;
        if at < reached.revision {
            self.behind(position, at, reached);
            return None;
        }
        let within = RevisionRange { lo: at, hi: at };
        for (line, row) in scan.covered(self.facts) {
            self.stood(position, line, cover::seen(row), within, Reached::default())?;
        }
        Some(at)
    }

    fn behind(&mut self, position: usize, at: u64, reached: Reached) {
        let text = format!(
            "the response has revision {at}, but revision {} was reached before the call",
            reached.revision
        );
        self.findings.add(text, reached.by.into_iter().chain([position]));
    }

    /// First revision within `within` at which the key had the observed state.
    fn stood(
        &mut self,
        position: usize,
        line: &Timeline<'_>,
        seen: Seen<'_>,
        within: RevisionRange,
        reached: Reached,
    ) -> Option<u64> {
        let first = line.windows(seen, within).next();
        if first.is_none() && self.findings.wants_more() {
            let (text, others) = explain(self.facts, line, seen, within);
            let others = others.into_iter().chain(reached.by).chain([position]);
            self.findings.add(text, others);
        } else if first.is_none() {
            self.findings.add(String::new(), []);
        }
        first.map(|window| window.lo)
    }
}

/// Explains why a key cannot have had the observed state. Returns the text and the operations that prove it.
pub(crate) fn explain(
    facts: &Facts<'_>,
    line: &Timeline<'_>,
    seen: Seen<'_>,
    within: RevisionRange,
) -> (String, Vec<usize>) {
    let key = line.key;
    let when = match within {
        RevisionRange { lo, hi } if lo == hi => format!("at revision {lo}"),
        RevisionRange { lo, hi: u64::MAX } => format!("at revision {lo} or later"),
        RevisionRange { lo, hi } => format!("between revisions {lo} and {hi}"),
    };
    let at_begin = line.base(line.gap(within.lo));
    let instead = match at_begin {
        Some(effect) => match effect.value {
            Some(value) => format!("it was {value:?} since revision {}", effect.revision),
            None => format!("it did not exist since revision {}", effect.revision),
        },
        None => "it was not written yet".to_owned(),
    };
    let mut others: Vec<usize> = at_begin.and_then(|effect| effect.operation).into_iter().collect();
    let text = match seen {
        Seen::Absent => format!("{key} did not exist {when}: {instead}"),
        Seen::Exists => format!("{key} existed {when}: {instead}"),
        Seen::Revision(revision) => format!("{key} had revision {revision} {when}: {instead}"),
        Seen::OtherThanRevision(revision) => {
            format!("{key} did not have revision {revision} {when}: {instead}")
        }
        Seen::OtherThan(value) => format!("{key} was not {value:?} {when}: {instead}"),
        Seen::Value(value, stamp) => {
            let writes = line.mutations.iter().copied();
            let writers: Vec<usize> = writes
                .filter(|position| facts.operations[*position].call.value() == Some(value))
                .collect();
            let why = match writers.first().map(|writer| &facts.operations[*writer]) {
                None => "no operation wrote this value".to_owned(),
                Some(Operation {
                    outcome: Outcome::Fail { .. },
                    ..
                }) => "the write of this value failed".to_owned(),
                Some(_) => instead,
            };
            others.extend(writers.first());
            let revision = stamp.map(|stamp| format!(" of revision {}", stamp.revision));
            format!(
                "{key} was {value:?}{} {when}: {why}",
                revision.unwrap_or_default()
            )
        }
    };
    (text, others)
}
