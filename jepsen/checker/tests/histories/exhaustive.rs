//! Goal: the checker has the same verdicts as an exhaustive search. Method: very short random histories of
//! one key, many of them not linearizable. The exhaustive search uses a simple model, and tries all orders
//! and all outcomes of unacknowledged writes.

use nezha_checker::history::{Call, Expected, Found, History, Operation, Outcome, Response, Stamp};
use nezha_checker::{Options, Verdict, check};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::simulate::{Shape, simulate};

/// State of the key in the simple model.
#[derive(Clone, Debug)]
struct Key {
    here: Option<(String, Stamp)>,
    revision: u64,
}

/// Returns the state after `operation`, or `None` if the operation is impossible in this state. A write whose
/// response has no revision gets the revision `free`.
fn next(key: &Key, operation: &Operation, free: u64) -> Option<Key> {
    let response = match &operation.outcome {
        Outcome::Ok { response } => Some(response),
        _ => None,
    };
    let holds = |expected: &Expected| match (expected, &key.here) {
        (Expected::Absent, here) => here.is_none(),
        (Expected::Value(value), Some((here, _))) => here == value,
        (Expected::Revision(revision), Some((_, stamp))) => stamp.revision == *revision,
        (_, None) => false,
    };
    let put = |value: &str, revision: Option<u64>| {
        let revision = revision.unwrap_or(free);
        let stamp = key.here.as_ref().map_or(
            Stamp {
                created: revision,
                revision,
                version: 1,
            },
            |(_, stamp)| Stamp {
                created: stamp.created,
                revision,
                version: stamp.version + 1,
            },
        );
        let here = Some((value.to_owned(), stamp));
        (revision > key.revision).then_some(Key { here, revision })
    };
    if let Some(Response::Refused { current, revision }) = response {
        let (Call::Cas { expected, .. }
        | Call::Delete {
            expected: Some(expected),
            ..
        }) = &operation.call
        else {
            return None;
        };
        let is_told =
            current.is_none_or(|current| current == key.here.as_ref().map_or(0, |(_, stamp)| stamp.revision));
        // Nothing changes, so that it may be the revision of the last write.
        let revision = revision.unwrap_or(key.revision);
        let here = key.here.clone();
        return (!holds(expected) && is_told && revision >= key.revision).then_some(Key { here, revision });
    }
    match (&operation.call, response) {
        _ if matches!(operation.outcome, Outcome::Fail { .. }) => None,
        (Call::Read { .. }, Some(Response::Read { found, .. })) => {
            let is_right = match (found, &key.here) {
                (None, None) => true,
                (Some(found), Some((value, stamp))) => {
                    found.value == *value && found.stamp.is_none_or(|seen| seen == *stamp)
                }
                _ => false,
            };
            is_right.then(|| key.clone())
        }
        (Call::Write { value, .. }, Some(Response::Written { revision })) => put(value, *revision),
        (Call::Write { value, .. }, None) => put(value, None),
        (Call::Cas { expected, value, .. }, Some(Response::Written { revision })) if holds(expected) => {
            put(value, *revision)
        }
        (Call::Cas { expected, value, .. }, None) if holds(expected) => put(value, None),
        (Call::Delete { expected, .. }, response) if expected.as_ref().is_none_or(holds) => {
            let (is_right, revision) = match response {
                Some(Response::Deleted { existed, revision }) => (*existed == key.here.is_some(), *revision),
                _ => (true, None),
            };
            let revision = revision.unwrap_or(free);
            let is_later = revision > key.revision || key.here.is_none() && revision == key.revision;
            (is_right && is_later).then_some(Key { here: None, revision })
        }
        _ => None,
    }
}

/// Whether the remaining operations are linearizable. Tries all orders.
fn has_order(operations: &[Operation], done: u32, key: &Key, revisions: &[u64]) -> bool {
    let is_done = |position: usize| done & (1 << position) != 0;
    // If the history has no revisions, the next one is always possible.
    let next_free = revisions.is_empty().then_some(key.revision + 1);
    let left: Vec<usize> = (0..operations.len())
        .filter(|position| !is_done(*position))
        .collect();
    if left
        .iter()
        .all(|position| !matches!(operations[*position].outcome, Outcome::Ok { .. }))
    {
        return true;
    }
    left.iter().any(|position| {
        let operation = &operations[*position];
        let has_response = |other: &Operation| matches!(other.outcome, Outcome::Ok { .. });
        let overtakes = left
            .iter()
            .any(|other| has_response(&operations[*other]) && operations[*other].precedes(operation));
        let is_free = !has_response(operation) || revisions.is_empty();
        let place = if is_free { revisions } else { &[0] };
        !overtakes
            && place.iter().chain(&next_free).any(|free| {
                let next = next(key, operation, *free);
                next.is_some_and(|key| has_order(operations, done | 1 << position, &key, revisions))
            })
    })
}

fn pick<T: Clone>(rng: &mut StdRng, of: &[T]) -> T {
    of[rng.random_range(0..of.len())].clone()
}

/// Generates a random history without revisions.
fn any(rng: &mut StdRng) -> Vec<Operation> {
    let values = ["a", "b", "c"];
    let key = || "k".to_owned();
    let length = rng.random_range(2..8);
    let mut operations: Vec<Operation> = (0..length)
        .map(|process| {
            let value = pick(rng, &values).to_owned();
            let expected = Expected::Value(pick(rng, &values).to_owned());
            let expected = pick(rng, &[Expected::Absent, expected]);
            let call = match rng.random_range(0..8) {
                0..3 => Call::Read { key: key() },
                3..5 => Call::Write { key: key(), value },
                5 => Call::Delete {
                    key: key(),
                    expected: rng.random_bool(0.5).then_some(expected),
                },
                _ => Call::Cas {
                    key: key(),
                    expected,
                    value,
                },
            };
            let refused = Response::Refused {
                current: None,
                revision: None,
            };
            let is_conditional = matches!(
                call,
                Call::Cas { .. }
                    | Call::Delete {
                        expected: Some(_),
                        ..
                    }
            );
            let response = match &call {
                Call::Read { .. } => Response::Read {
                    found: rng.random_bool(0.7).then(|| Found {
                        value: pick(rng, &values).to_owned(),
                        stamp: None,
                    }),
                    at: None,
                },
                _ if is_conditional && rng.random_bool(0.5) => refused,
                Call::Delete { .. } => Response::Deleted {
                    existed: rng.random_bool(0.5),
                    revision: None,
                },
                _ => Response::Written { revision: None },
            };
            operation(rng, process, call, response)
        })
        .collect();
    operations.sort_by_key(|operation| operation.invoked);
    operations
}

fn operation(rng: &mut StdRng, process: u64, call: Call, response: Response) -> Operation {
    let invoked = rng.random_range(0..20);
    let is_unknown = call.mutates() && rng.random_bool(0.3);
    Operation {
        process,
        invoked,
        ended: Some(invoked + rng.random_range(1..10)),
        endpoint: String::new(),
        call,
        outcome: if is_unknown {
            Outcome::Unknown { why: String::new() }
        } else {
            Outcome::Ok { response }
        },
    }
}

/// Compares the verdicts of the checker with those of the exhaustive search, and returns the number of
/// linearizable histories. The checker must never report a false violation. It may miss up to `missed_max`
/// violations, in which no revision is left for a write with an unknown outcome: finding them would make its
/// search too expensive.
fn compare(
    rounds: usize,
    seed: u64,
    make: fn(&mut StdRng) -> Vec<Operation>,
    free: fn(&[Operation]) -> Vec<u64>,
    mut missed_max: usize,
) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut right = 0;
    for round in 0..rounds {
        let operations = make(&mut rng);
        let start = Key {
            here: None,
            revision: 0,
        };
        let expected = if has_order(&operations, 0, &start, &free(&operations)) {
            right += 1;
            Verdict::Linearizable
        } else {
            Verdict::Violated
        };
        let history = History {
            operations,
            ..History::default()
        };
        let report = check(&history, &Options::default());
        if expected == Verdict::Violated && report.verdict() == Verdict::Linearizable && missed_max > 0 {
            missed_max -= 1;
            continue;
        }
        assert_eq!(
            report.verdict(),
            expected,
            "seed {seed}, round {round}: {report}\n{history:#?}"
        );
    }
    right
}

/// Simulates a history of one key with revisions, and changes one response, usually to that of another
/// operation.
fn with_a_changed_response(rng: &mut StdRng) -> Vec<Operation> {
    let shape = Shape {
        operations: 7,
        keys: 1,
        clients: 3,
        unknown: 0.3,
        scans: 0.0,
        deletes: 0.25,
        adds: 0.0,
        lose: None,
    };
    let mut operations = simulate(&shape, rng.random()).history.operations;
    operations.retain(|operation| operation.call.key().is_some());
    for operation in &mut operations {
        if let Outcome::Ok {
            response: Response::Read { at, .. },
        } = &mut operation.outcome
        {
            *at = None;
        }
    }
    let (one, other) = (
        rng.random_range(0..operations.len()),
        rng.random_range(0..operations.len()),
    );
    let given = operations[other].outcome.clone();
    match (&mut operations[one].outcome, given) {
        (
            Outcome::Ok {
                response: Response::Read { found, .. },
            },
            Outcome::Ok {
                response: Response::Read { found: given, .. },
            },
        ) => {
            *found = given;
            if let Some(Found {
                stamp: Some(stamp), ..
            }) = found
                && rng.random_bool(0.2)
            {
                stamp.version += 1;
            }
        }
        (
            Outcome::Ok {
                response: Response::Deleted { existed, .. },
            },
            _,
        ) => *existed = !*existed,
        (
            Outcome::Ok {
                response: Response::Refused { current, .. },
            },
            Outcome::Ok {
                response: Response::Written { revision },
            },
        ) => *current = revision,
        (
            Outcome::Ok {
                response: Response::Written { revision },
            },
            Outcome::Ok {
                response: Response::Written {
                    revision: Some(given),
                },
            },
        ) if one != other => *revision = Some(given + 1),
        _ => {}
    }
    operations
}

/// Returns the revisions that writes with an unknown outcome may have.
fn free(operations: &[Operation]) -> Vec<u64> {
    let own = |operation: &Operation| match &operation.outcome {
        Outcome::Ok {
            response:
                Response::Written { revision }
                | Response::Deleted {
                    existed: true,
                    revision,
                },
        } => *revision,
        _ => None,
    };
    let taken: Vec<u64> = operations.iter().filter_map(own).collect();
    // At most 5 writes can follow the last revision in a response.
    let shown = |operation: &Operation| match &operation.outcome {
        Outcome::Ok {
            response: Response::Read { found, .. },
        } => found.as_ref()?.stamp.map(|stamp| stamp.revision),
        Outcome::Ok {
            response: Response::Refused { revision, .. } | Response::Deleted { revision, .. },
        } => *revision,
        _ => own(operation),
    };
    let last = operations.iter().filter_map(shown).max().unwrap_or_default();
    (1..last + 6)
        .filter(|revision| !taken.contains(revision))
        .collect()
}

#[test]
fn verdicts_match_the_exhaustive_search_with_revisions() {
    let seed = crate::seed();
    let rounds = 1_000;
    let right = compare(rounds, seed, with_a_changed_response, free, rounds / 200);
    println!("seed {seed}: {right} of {rounds} histories are linearizable");
    assert!(
        right > rounds / 10 && right < rounds * 9 / 10,
        "seed {seed}: {right} of {rounds} histories are linearizable"
    );
}

#[test]
fn verdicts_match_the_exhaustive_search_without_revisions() {
    let seed = crate::seed();
    let rounds = 10_000;
    let right = compare(rounds, seed, any, |_| Vec::new(), 0);
    println!("seed {seed}: {right} of {rounds} histories are linearizable");
    assert!(
        right > rounds / 10 && right < rounds * 9 / 10,
        "seed {seed}: {right} of {rounds} histories are linearizable"
    );
}
