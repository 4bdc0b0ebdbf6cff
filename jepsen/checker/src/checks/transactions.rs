//! Transaction check: the revisions define the order of all transactions, so that one pass over them verifies
//! every comparison, and every key that a transaction has read.
//!
//! `witness` checks that each revision belongs to one write only, and that the revisions follow the order in
//! time. Only transactions change these keys, and clients expect only revisions that a transaction has
//! returned. The state at each revision is therefore known, except for writes that no transaction has read.

use rustc_hash::FxHashMap;

use crate::facts::{Facts, response, written};
use crate::history::{Call, Found, Operation, Response, TxnKey};
use crate::report::{Findings, Options};

/// The last write of a key.
#[derive(Clone, Copy, Debug)]
struct Last<'a> {
    value: &'a str,
    revision: u64,
    operation: usize,
}

pub(crate) fn check(facts: &Facts<'_>, options: &Options) -> Findings {
    let mut findings = Findings::new("transactions", options);
    let mut state: FxHashMap<&str, Last<'_>> = FxHashMap::default();
    for (revision, is_unchanged, position) in by_revision(facts) {
        let operation = &facts.operations[position];
        let Call::Txn { keys } = &operation.call else {
            continue;
        };
        let responded = match response(operation) {
            Some(Response::Txn { succeeded, found, .. }) => Some((*succeeded, found)),
            _ => None,
        };
        // Without a response, its writes were read, so that it has succeeded.
        let succeeded = responded.is_none_or(|(succeeded, _)| succeeded);
        let current = |key: &TxnKey| state.get(key.key.as_str()).map_or(0, |last| last.revision);
        let is_unexpected = |key: &&TxnKey| key.expected.is_some_and(|expected| expected != current(key));
        let unexpected = keys.iter().find(is_unexpected);
        if succeeded != unexpected.is_none() {
            let text = match unexpected {
                Some(key) => format!(
                    "the transaction at revision {revision} succeeded, but {} had revision {}",
                    key.key,
                    current(key)
                ),
                None => format!(
                    "the transaction at revision {revision} was refused, but all its keys had the expected \
                     revisions"
                ),
            };
            let writers = keys.iter().filter_map(|key| state.get(key.key.as_str()));
            findings.add(text, writers.map(|last| last.operation).chain([position]));
        }
        if !is_unchanged {
            for key in keys {
                if let Some(value) = &key.value {
                    let last = Last {
                        value,
                        revision,
                        operation: position,
                    };
                    state.insert(&key.key, last);
                }
            }
        }
        let Some((_, found)) = responded else { continue };
        for (number, key) in keys.iter().enumerate() {
            let found = found.get(number).and_then(Option::as_ref);
            let last = state.get(key.key.as_str());
            if !is_last(found, last) {
                let text = format!("{} at revision {revision}: {}", key.key, difference(found, last));
                findings.add(
                    text,
                    last.map(|last| last.operation).into_iter().chain([position]),
                );
            }
        }
    }
    findings
}

/// Returns revision and position of all transactions whose revision is known, in their order. At the same
/// revision, the one that has created it is the first; the others have changed nothing.
fn by_revision(facts: &Facts<'_>) -> Vec<(u64, bool, usize)> {
    let place = |(position, operation): (usize, &Operation)| {
        if !matches!(operation.call, Call::Txn { .. }) {
            return None;
        }
        let created = written(operation).or_else(|| facts.resolved.get(&position).copied());
        let revision = match response(operation) {
            Some(Response::Txn { revision, .. }) => *revision,
            _ => created?,
        };
        Some((revision, created.is_none(), position))
    };
    let mut order: Vec<(u64, bool, usize)> = facts.operations.iter().enumerate().filter_map(place).collect();
    order.sort_unstable();
    order
}

fn is_last(found: Option<&Found>, last: Option<&Last<'_>>) -> bool {
    let found = found.map(|found| (found.value.as_str(), found.stamp.map(|stamp| stamp.revision)));
    found == last.map(|last| (last.value, Some(last.revision)))
}

fn difference(found: Option<&Found>, last: Option<&Last<'_>>) -> String {
    let found = found.map_or_else(|| "absent".to_owned(), ToString::to_string);
    match last {
        Some(last) => format!(
            "the response has {found}, but the last write is {:?} at {}",
            last.value, last.revision
        ),
        None => format!("the response has {found}, but no transaction has written it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{History, Outcome, Stamp};

    /// A key of a transaction: name, expected revision, new value.
    type Key = (&'static str, Option<u64>, Option<&'static str>);

    /// A key in a response: value, create revision, revision, version.
    type Read = Option<(&'static str, u64, u64, u64)>;

    fn txn(invoked: u64, keys: &[Key], outcome: Outcome) -> Operation {
        let key = |(key, expected, value): &Key| TxnKey {
            key: (*key).to_owned(),
            expected: *expected,
            value: value.map(str::to_owned),
        };
        Operation {
            process: invoked,
            invoked,
            ended: Some(invoked + 5),
            endpoint: String::new(),
            call: Call::Txn {
                keys: keys.iter().map(key).collect(),
            },
            outcome,
        }
    }

    fn done(succeeded: bool, revision: u64, found: &[Read]) -> Outcome {
        let found = found.iter().map(|read| {
            read.map(|(value, created, revision, version)| Found {
                value: value.to_owned(),
                stamp: Some(Stamp {
                    created,
                    revision,
                    version,
                }),
            })
        });
        let response = Response::Txn {
            succeeded,
            found: found.collect(),
            revision,
        };
        Outcome::Ok { response }
    }

    /// Two keys are written together, compared and read. One write has no response, but is read later.
    fn valid() -> Vec<Operation> {
        let (a, b) = (Some(("a1", 2, 2, 1)), Some(("b1", 2, 2, 1)));
        let (a2, b2) = (Some(("a2", 2, 3, 2)), Some(("b2", 2, 4, 2)));
        let unknown = Outcome::Unknown {
            why: "timeout".into(),
        };
        vec![
            txn(
                0,
                &[("a", Some(0), Some("a1")), ("b", Some(0), Some("b1"))],
                done(true, 2, &[a, b]),
            ),
            txn(
                10,
                &[("a", None, None), ("b", None, None)],
                done(true, 2, &[a, b]),
            ),
            txn(20, &[("a", Some(2), Some("a2"))], done(true, 3, &[a2])),
            txn(
                30,
                &[("a", Some(2), Some("a3")), ("b", Some(2), Some("b3"))],
                done(false, 3, &[a2, b]),
            ),
            txn(40, &[("b", None, Some("b2"))], unknown),
            txn(
                50,
                &[("a", None, None), ("b", None, None)],
                done(true, 4, &[a2, b2]),
            ),
            txn(60, &[("c", None, None)], done(true, 4, &[None])),
        ]
    }

    fn checks(operations: Vec<Operation>) -> Vec<String> {
        let history = History {
            operations,
            ..History::default()
        };
        let report = crate::check(&history, &Options::default());
        assert_eq!(report.undecided, [""; 0]);
        report.findings.into_iter().map(|finding| finding.check).collect()
    }

    #[test]
    fn a_linearizable_history_passes() {
        assert_eq!(checks(valid()), [""; 0]);
    }

    #[test]
    fn each_violation_is_found() {
        let (a, b) = (Some(("a1", 2, 2, 1)), Some(("b1", 2, 2, 1)));
        let a2 = Some(("a2", 2, 3, 2));
        let cases = [
            (
                "a stale key in a read of two keys",
                5,
                done(true, 4, &[a, Some(("b2", 2, 4, 2))]),
                "transactions",
            ),
            (
                "a read of two revisions",
                1,
                done(true, 2, &[a2, b]),
                "transactions",
            ),
            ("a stale read", 5, done(true, 2, &[a, b]), "witness"),
            ("a lost key", 5, done(true, 4, &[a2, None]), "transactions"),
            ("a key without a writer", 6, done(true, 4, &[a]), "transactions"),
            ("a response without a key", 1, done(true, 2, &[a]), "transactions"),
            (
                "two writes with one revision",
                2,
                done(true, 2, &[Some(("a2", 2, 2, 2))]),
                "witness",
            ),
            (
                "a refusal although all keys are as expected",
                2,
                done(false, 2, &[a]),
                "transactions",
            ),
            (
                "a success although a key has changed",
                3,
                done(true, 5, &[Some(("a3", 2, 5, 3)), Some(("b3", 2, 5, 2))]),
                "transactions",
            ),
        ];
        for (what, position, outcome, check) in cases {
            let mut operations = valid();
            operations[position].outcome = outcome;
            let found = checks(operations);
            assert!(found.iter().any(|name| name == check), "{what}: {found:?}");
        }
    }

    #[test]
    fn the_other_api_must_reflect_a_transaction() {
        let read = |at| Operation {
            call: Call::Read { key: "other".into() },
            outcome: Outcome::Ok {
                response: Response::Read {
                    found: None,
                    at: Some(at),
                },
            },
            ..txn(70, &[], Outcome::Fail { why: String::new() })
        };
        assert_eq!(checks([valid(), vec![read(4)]].concat()), [""; 0]);
        assert_eq!(checks([valid(), vec![read(3)]].concat()), ["revisions"]);
    }
}
