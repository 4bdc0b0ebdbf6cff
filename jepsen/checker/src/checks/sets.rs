//! Set check: once a key that is written only once was acknowledged or seen, each later scan of its range
//! must contain it.

use crate::cover::Scan;
use crate::facts::{Facts, response};
use crate::history::{Call, Expected, Operation, Outcome, Response};
use crate::report::{Findings, Options};
use crate::timeline::Timeline;

/// Observations of an element.
#[derive(Clone, Copy, Debug)]
struct Element {
    add: usize,
    /// Time since which the element must exist, and the operation that proves it.
    since: Option<(u64, usize)>,
    /// The last scan that contains the element, by invocation.
    shown: Option<(u64, usize)>,
    /// The first later scan without the element.
    missed: Option<usize>,
}

pub(crate) fn check(facts: &Facts<'_>, options: &Options) -> Findings {
    let mut findings = Findings::new("sets", options);
    let operations = facts.operations;
    let scans: Vec<(usize, Scan<'_>)> = operations
        .iter()
        .enumerate()
        .filter_map(|(position, operation)| Some((position, Scan::of(operation)?)))
        .collect();
    if scans.is_empty() {
        return findings;
    }
    let mut elements: Vec<Option<Element>> =
        facts.lines.iter().map(|line| element(operations, line)).collect();
    let number = |line: &Timeline<'_>| facts.lines.partition_point(|other| other.key < line.key);
    for (position, scan) in &scans {
        let operation = &operations[*position];
        for row in scan.rows {
            let Some(line) = facts.line(&row.key) else {
                continue;
            };
            if line.mutations.iter().all(|add| !may_add(&operations[*add])) {
                findings.add(format!("{}: in a scan, but never added", row.key), [*position]);
            }
            let Some(element) = &mut elements[number(line)] else {
                continue;
            };
            let since = operation.ended.map(|ended| (ended, *position));
            element.since = element.since.into_iter().chain(since).min();
            element.shown = element.shown.max(Some((operation.invoked, *position)));
        }
    }
    for (position, scan) in &scans {
        let operation = &operations[*position];
        for (line, row) in scan.covered(facts) {
            if row.is_some() {
                continue;
            }
            if let Some(element) = &mut elements[number(line)]
                && element.missed.is_none()
                && element.since.is_some_and(|(since, _)| since < operation.invoked)
            {
                element.missed = Some(*position);
            }
        }
    }
    for (line, element) in facts.lines.iter().zip(&elements) {
        let Some(element) = element else { continue };
        let (Some(missed), Some((_, known))) = (element.missed, element.since) else {
            continue;
        };
        let is_later =
            |(invoked, _): &(u64, usize)| operations[missed].ended.is_some_and(|ended| *invoked > ended);
        let (what, witness) = match element.shown {
            None => ("acknowledged, but in no scan", None),
            Some(shown) if is_later(&shown) => (
                "missing in one scan, but present before and after it",
                Some(shown.1),
            ),
            Some(_) => ("lost: present, then missing", None),
        };
        let text = format!("{}: {what}", line.key);
        findings.add(text, [element.add, known, missed].into_iter().chain(witness));
    }
    findings
}

/// Whether the operation may have created its key.
fn may_add(operation: &Operation) -> bool {
    operation.call.value().is_some()
        && !matches!(operation.outcome, Outcome::Fail { .. })
        && !matches!(response(operation), Some(Response::Refused { .. }))
}

/// The element of this key, if its only write creates it.
fn element(operations: &[Operation], line: &Timeline<'_>) -> Option<Element> {
    let mut effects = line.mutations.iter().filter(|position| {
        let operation = &operations[**position];
        may_add(operation)
            || (matches!(operation.call, Call::Delete { .. })
                && !matches!(operation.outcome, Outcome::Fail { .. }))
    });
    let (Some(add), None) = (effects.next(), effects.next()) else {
        return None;
    };
    let operation = &operations[*add];
    let is_add = matches!(
        operation.call,
        Call::Write { .. }
            | Call::Cas {
                expected: Expected::Absent,
                ..
            }
    );
    let acknowledged = response(operation).and(operation.ended);
    is_add.then_some(Element {
        add: *add,
        since: acknowledged.map(|ended| (ended, *add)),
        shown: None,
        missed: None,
    })
}
