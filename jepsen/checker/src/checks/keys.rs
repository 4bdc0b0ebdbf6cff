//! Linearizability check of each key.
//!
//! A history of single-key operations is linearizable if the history of each key is (Herlihy and Wing 1990).
//! `scans` and `witness` check scans, if the history contains revisions. If it does not, each row counts as a
//! read of its key. This is weaker than the guarantee of a scan, and the report mentions it.

use std::hash::Hash;
use std::time::Instant;

use rustc_hash::{FxHashMap, FxHashSet};

use crate::cover::Scan;
use crate::facts::{Facts, response, written};
use crate::history::{Call, Expected, Operation, Outcome, Response, Stamp};
use crate::models::{Register, RegisterOp, Text, TextOp, UNSEEN, ValueId, When};
use crate::report::{Findings, Options, Report};
use crate::shrink::shrink;
use crate::timeline::Timeline;
use crate::wgl::{Budget, Model, Search, Span, search};

pub(crate) fn check(facts: &Facts<'_>, options: &Options, until: Instant, report: &mut Report) {
    let mut findings = Findings::new("keys", options);
    let is_text = facts
        .operations
        .iter()
        .any(|operation| matches!(operation.call, Call::Append { .. }));
    let scanned = if facts.revisioned { Vec::new() } else { rows(facts) };
    if !scanned.is_empty() {
        report
            .undecided
            .push("atomicity of scans: the history has no revisions".to_owned());
    }
    let mut events: Vec<Vec<Event<'_>>> = vec![Vec::new(); facts.lines.len()];
    for (line, event) in direct(facts).chain(scanned) {
        events[line].push(event);
    }
    for (line, events) in facts.lines.iter().zip(events) {
        let mut spans: Vec<Span> = events
            .iter()
            .enumerate()
            .map(|(number, event)| event.span(number))
            .collect();
        let budget = Budget {
            states: options.states_max,
            until,
        };
        let judged = if is_text {
            let operations: Vec<TextOp> = events.iter().map(Event::text).collect();
            classify(&operations, &mut spans);
            judge(&Text { operations }, &spans, budget, findings.wants_more())
        } else {
            let model = register(facts, &events);
            classify(&model.operations, &mut spans);
            for (span, operation) in spans.iter_mut().zip(&model.operations) {
                span.sees = operation.sees().and_then(|value| usize::try_from(value).ok());
            }
            judge(&model, &spans, budget, findings.wants_more())
        };
        match judged {
            Judged::Fine => {}
            Judged::GivenUp => report.undecided.push(format!(
                "{}: search over {} operations stopped after {} states",
                line.key,
                events.len(),
                options.states_max
            )),
            Judged::Violated(witness) => {
                let text = format!("{}: these operations are not linearizable", name(line));
                findings.add(text, witness.iter().map(|number| events[*number].position));
            }
        }
    }
    findings.report(report);
}

fn name<'a>(line: &Timeline<'a>) -> &'a str {
    if line.key.is_empty() {
        "the only key"
    } else {
        line.key
    }
}

enum Judged {
    Fine,
    GivenUp,
    /// Numbers of the operations that show the violation.
    Violated(Vec<usize>),
}

fn judge<M: Model>(model: &M, spans: &[Span], mut budget: Budget, is_reported: bool) -> Judged {
    match search(model, spans, &mut budget) {
        Search::Linearizable => Judged::Fine,
        Search::GivenUp => Judged::GivenUp,
        Search::Impossible if is_reported => Judged::Violated(shrink(model, spans, budget.until)),
        Search::Impossible => Judged::Violated(Vec::new()),
    }
}

/// An operation on a key, or a row of a scan.
#[derive(Clone, Copy, Debug)]
struct Event<'a> {
    position: usize,
    operation: &'a Operation,
    /// What a scan observed of this key.
    row: Option<Option<(&'a str, Option<Stamp>)>>,
    /// Revision of the effect, if it is known.
    revision: Option<u64>,
}

/// Operations on one key, without those that neither change nor observe it.
fn direct<'a>(facts: &Facts<'a>) -> impl Iterator<Item = (usize, Event<'a>)> {
    let all = facts.operations.iter().enumerate();
    all.filter_map(|(position, operation)| {
        let key = operation.call.key()?;
        let is_telling = operation.is_open() || response(operation).is_some();
        let revision = written(operation).or_else(|| facts.resolved.get(&position).copied());
        let event = Event {
            position,
            operation,
            row: None,
            revision,
        };
        let line = facts.lines.partition_point(|line| line.key < key);
        is_telling.then_some((line, event))
    })
}

fn rows<'a>(facts: &Facts<'a>) -> Vec<(usize, Event<'a>)> {
    let mut events = Vec::new();
    for (position, operation) in facts.operations.iter().enumerate() {
        let Some(scan) = Scan::of(operation) else {
            continue;
        };
        for (line, row) in scan.covered(facts) {
            let event = Event {
                position,
                operation,
                row: Some(row.map(|row| (row.value.as_str(), row.stamp))),
                revision: None,
            };
            events.push((facts.lines.partition_point(|other| other.key < line.key), event));
        }
    }
    events
}

impl<'a> Event<'a> {
    fn span(&self, number: usize) -> Span {
        let has_response = response(self.operation).is_some();
        Span {
            operation: number,
            invoked: self.operation.invoked,
            ended: has_response.then_some(self.operation.ended.unwrap_or(u64::MAX)),
            sure: self.is_sure(),
            rank: self.revision,
            sees: None,
            class: None,
        }
    }

    /// Whether the operation certainly took effect.
    fn is_sure(&self) -> bool {
        response(self.operation).is_some() || self.revision.is_some()
    }

    fn found(&self) -> Option<(&'a str, Option<Stamp>)> {
        match (self.row, response(self.operation)) {
            (Some(row), _) => row,
            (None, Some(Response::Read { found, .. })) => {
                found.as_ref().map(|found| (found.value.as_str(), found.stamp))
            }
            _ => None,
        }
    }

    fn text(&self) -> TextOp {
        let value = |value: &str| value.to_owned();
        let expected = |expected: &Expected| match expected {
            Expected::Value(value) => Some(value.clone()),
            Expected::Absent => Some(String::new()),
            Expected::Revision(_) => None,
        };
        let is_refused = matches!(response(self.operation), Some(Response::Refused { .. }));
        match &self.operation.call {
            Call::Read { .. } | Call::Scan { .. } | Call::Txn { .. } | Call::Lease { .. } => TextOp::Read {
                found: self
                    .found()
                    .map_or_else(String::new, |(found, _)| found.to_owned()),
            },
            Call::Cas { expected: e, .. }
            | Call::Delete {
                expected: Some(e), ..
            } if is_refused => TextOp::Refused {
                expected: expected(e),
            },
            Call::Cas {
                expected: e,
                value: v,
                ..
            } => match expected(e) {
                Some(expected) => TextOp::Cas {
                    expected,
                    value: value(v),
                },
                None => TextOp::Put { value: value(v) },
            },
            Call::Write { value: v, .. } => TextOp::Put { value: value(v) },
            Call::Append { value: v, .. } => TextOp::Append { value: value(v) },
            Call::Delete { .. } => TextOp::Delete,
        }
    }

    fn register(&self, id: &mut impl FnMut(&'a str) -> ValueId) -> RegisterOp {
        let revision = self.revision;
        let mut when = |expected: Option<&'a Expected>| match expected {
            None => When::Always,
            Some(Expected::Absent) => When::Absent,
            Some(Expected::Revision(revision)) => When::Revision(*revision),
            Some(Expected::Value(value)) => When::Value(id(value)),
        };
        match (&self.operation.call, &self.operation.outcome) {
            (
                Call::Cas { expected, .. }
                | Call::Delete {
                    expected: Some(expected),
                    ..
                },
                Outcome::Ok {
                    response: Response::Refused { current, revision },
                },
            ) => RegisterOp::Refused {
                when: when(Some(expected)),
                current: *current,
                revision: *revision,
            },
            (Call::Read { .. } | Call::Scan { .. } | Call::Txn { .. } | Call::Lease { .. }, _) => {
                RegisterOp::Read {
                    found: self.found().map(|(value, stamp)| (id(value), stamp)),
                }
            }
            (Call::Write { value, .. } | Call::Append { value, .. }, _) => RegisterOp::Put {
                value: id(value),
                when: When::Always,
                revision,
            },
            (Call::Cas { expected, value, .. }, _) => RegisterOp::Put {
                when: when(Some(expected)),
                value: id(value),
                revision,
            },
            (Call::Delete { expected, .. }, outcome) => {
                let (existed, revision) = match outcome {
                    Outcome::Ok {
                        response: Response::Deleted { existed, revision },
                    } => (Some(*existed), *revision),
                    _ => (None, revision),
                };
                RegisterOp::Delete {
                    when: when(expected.as_ref()),
                    existed,
                    revision,
                }
            }
        }
    }
}

/// Groups equal operations with an unknown outcome.
fn classify<T: Eq + Hash>(operations: &[T], spans: &mut [Span]) {
    let mut classes: FxHashMap<&T, usize> = FxHashMap::default();
    for (span, operation) in spans.iter_mut().zip(operations).filter(|(span, _)| !span.sure) {
        let new = classes.len();
        span.class = Some(*classes.entry(operation).or_insert(new));
    }
}

fn register<'b>(facts: &'b Facts<'_>, events: &[Event<'_>]) -> Register<'b> {
    let mut ids: FxHashMap<&str, ValueId> = FxHashMap::default();
    let mut operations = Vec::with_capacity(events.len());
    for event in events {
        operations.push(event.register(&mut |value| {
            // No key has so many operations.
            let new = ValueId::try_from(ids.len()).unwrap_or(UNSEEN);
            *ids.entry(value).or_insert(new)
        }));
    }
    let mut writers: FxHashMap<ValueId, usize> = FxHashMap::default();
    let mut observed: FxHashSet<ValueId> = FxHashSet::default();
    for operation in &operations {
        writers.extend(
            operation
                .writes()
                .map(|value| (value, writers.get(&value).map_or(1, |n| n + 1))),
        );
        observed.extend(operation.sees());
        if let RegisterOp::Refused {
            when: When::Value(value),
            ..
        } = operation
        {
            observed.insert(*value);
        }
    }
    for (operation, event) in operations.iter_mut().zip(events) {
        if let RegisterOp::Put { value, .. } = operation
            && !event.is_sure()
            && !observed.contains(value)
        {
            *value = UNSEEN;
        }
    }
    let all = 0..ValueId::try_from(ids.len()).unwrap_or(UNSEEN);
    Register {
        operations,
        taken: &facts.taken,
        stamped: events
            .iter()
            .any(|event| matches!(event.found(), Some((_, Some(_))))),
        unique: all.map(|value| writers.get(&value) == Some(&1)).collect(),
    }
}
