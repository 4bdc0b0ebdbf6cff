//! Changes that make a linearizable history wrong. The comments explain why the result is not linearizable.

use nezha_checker::history::{Call, Expected, Found, History, Operation, Outcome, Response, Stamp};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::mutate_scans as scans;
use crate::simulate::{Effect, Made, Shape, simulate};

/// Changes a history; `None` if it has no suitable operation.
pub type Change = fn(&Made, &mut StdRng) -> Option<History>;

/// Changes that checkers must detect even without revisions: they are violations for every register.
pub const REGISTER: &[(&str, Change)] = &[
    ("reads swapped", swapped),
    ("stale read", stale),
    ("read of the future", future),
    ("value corrupted", corrupted),
    ("write removed from the history", unrecorded),
    ("failed write with an effect", failed),
];

/// Changes of data that histories of other stores do not have: revisions, metadata and scans.
pub const STORE: &[(&str, Change)] = &[
    ("acknowledgement too early", too_early),
    ("two writes with one revision", same_revision),
    ("wrong version", version),
    ("wrong create revision", created),
    ("wrong result of a delete", existed),
    ("rejection with an old revision", refusal),
    ("write with a failed condition", condition),
    ("read at an old revision", claim),
    ("scan of two revisions", scans::stitched),
    ("scan without a key", scans::row_lost),
    ("scan with a duplicate row", scans::row_twice),
    ("scan with a phantom row", scans::phantom),
    ("scan with a corrupt row", scans::row_corrupted),
    ("stale scan", scans::scan_past),
    ("scan at an old revision", scans::scan_claim),
    ("stale final read", lost_at_end),
];

pub(super) fn response(operation: &Operation) -> Option<&Response> {
    match &operation.outcome {
        Outcome::Ok { response } => Some(response),
        _ => None,
    }
}

fn found(operation: &Operation) -> Option<&Found> {
    match response(operation)? {
        Response::Read { found, .. } => found.as_ref(),
        _ => None,
    }
}

fn stamp(found: &Found) -> Stamp {
    found.stamp.expect("simulated reads have metadata")
}

/// Positions of operations in random order.
pub(super) fn shuffled(made: &Made, rng: &mut StdRng) -> Vec<usize> {
    let mut positions: Vec<usize> = (0..made.history.operations.len()).collect();
    positions.shuffle(rng);
    positions
}

pub(super) fn effect_at(made: &Made, revision: u64) -> Option<&Effect> {
    made.effects.iter().find(|effect| effect.revision == revision)
}

/// Returns the write of a found value, if it was acknowledged.
fn writer<'a>(made: &'a Made, found: &Found) -> Option<&'a Operation> {
    let effect = effect_at(made, stamp(found).revision)?;
    let operation = &made.history.operations[effect.operation];
    response(operation).map(|_| operation)
}

/// Whether an operation with an unknown outcome may have changed the key.
fn has_open(made: &Made, key: &str) -> bool {
    let mut operations = made.history.operations.iter();
    operations.any(|operation| operation.is_open() && operation.call.key() == Some(key))
}

fn set_found(history: &mut History, position: usize, new: Option<Found>) {
    let Outcome::Ok {
        response: Response::Read { found, .. },
    } = &mut history.operations[position].outcome
    else {
        panic!("not a read");
    };
    *found = new;
}

/// Swaps the values of two reads. The second value was written after the write of the first one had ended, so
/// no later read can return the first value.
fn swapped(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let positions = shuffled(made, rng);
    for first in &positions {
        let Some(old) = found(&operations[*first]) else {
            continue;
        };
        for second in &positions {
            let Some(new) = found(&operations[*second]) else {
                continue;
            };
            if operations[*first].call != operations[*second].call
                || !operations[*first].precedes(&operations[*second])
                || stamp(old).revision >= stamp(new).revision
            {
                continue;
            }
            if let (Some(old_writer), Some(new_writer)) = (writer(made, old), writer(made, new))
                && old_writer.precedes(new_writer)
            {
                let mut history = made.history.clone();
                set_found(&mut history, *first, Some(new.clone()));
                set_found(&mut history, *second, Some(old.clone()));
                return Some(history);
            }
        }
    }
    None
}

/// Makes a read return the previous value. The write of the new value began after that of the previous one
/// had ended, and ended before the read began.
fn stale_among(made: &Made, positions: &[usize]) -> Option<History> {
    let operations = &made.history.operations;
    for position in positions {
        let Some(new) = found(&operations[*position]) else {
            continue;
        };
        let Some(new_writer) = writer(made, new) else {
            continue;
        };
        let before = effect_at(made, stamp(new).revision).and_then(|effect| effect.before.clone());
        let Some(old) = before else { continue };
        if new_writer.precedes(&operations[*position])
            && writer(made, &old).is_some_and(|old_writer| old_writer.precedes(new_writer))
        {
            let mut history = made.history.clone();
            set_found(&mut history, *position, Some(old));
            return Some(history);
        }
    }
    None
}

fn stale(made: &Made, rng: &mut StdRng) -> Option<History> {
    stale_among(made, &shuffled(made, rng))
}

/// Makes one of the final reads stale. They begin after all writes have ended.
fn lost_at_end(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let over = operations.iter().filter(|operation| operation.call.mutates());
    let over = over
        .map(|operation| operation.ended.unwrap_or(operation.invoked))
        .max()?;
    let mut finals = shuffled(made, rng);
    finals.retain(|position| operations[*position].invoked > over);
    stale_among(made, &finals)
}

/// Makes a read return a value whose write was invoked after the read had ended.
fn future(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    for position in shuffled(made, rng) {
        let read = &operations[position];
        let Some(Response::Read { .. }) = response(read) else {
            continue;
        };
        let later: Vec<&Effect> = made
            .effects
            .iter()
            .filter(|effect| Some(effect.key.as_str()) == read.call.key())
            .filter(|effect| effect.after.is_some() && read.precedes(&operations[effect.operation]))
            .collect();
        if let Some(effect) = later.choose(rng) {
            let mut history = made.history.clone();
            set_found(&mut history, position, effect.after.clone());
            return Some(history);
        }
    }
    None
}

/// Makes a read return a value that was never written.
fn corrupted(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let position = shuffled(made, rng)
        .into_iter()
        .find(|position| found(&operations[*position]).is_some())?;
    let mut wrong = found(&operations[position])?.clone();
    wrong.value.push('?');
    let mut history = made.history.clone();
    set_found(&mut history, position, Some(wrong));
    Some(history)
}

/// Returns an acknowledged write whose value was read.
fn read_write(made: &Made, rng: &mut StdRng) -> Option<usize> {
    let operations = &made.history.operations;
    let reads = shuffled(made, rng).into_iter();
    let mut writers = reads.filter_map(|position| {
        let found = found(&operations[position])?;
        writer(made, found)?;
        Some(effect_at(made, stamp(found).revision)?.operation)
    });
    writers.next()
}

fn unrecorded(made: &Made, rng: &mut StdRng) -> Option<History> {
    let position = read_write(made, rng)?;
    let mut history = made.history.clone();
    history.operations.remove(position);
    Some(history)
}

fn failed(made: &Made, rng: &mut StdRng) -> Option<History> {
    let position = read_write(made, rng)?;
    let mut history = made.history.clone();
    history.operations[position].outcome = Outcome::Fail {
        why: "rejected by the server".to_owned(),
    };
    Some(history)
}

/// Simulates a store that loses an acknowledged write. A read that was invoked after the acknowledgement
/// returns the previous state, and no other write can explain it.
pub fn lost(made: &Made, rng: &mut StdRng) -> Option<Made> {
    (0..40).find_map(|_| lost_once(made, rng))
}

fn lost_once(made: &Made, rng: &mut StdRng) -> Option<Made> {
    let shape = Shape {
        lose: Some(rng.random_range(0..made.effects.len())),
        ..Shape::default()
    };
    let made = simulate(&shape, rng.random());
    let operations = &made.history.operations;
    let lost = made.lost?;
    let key = operations[lost].call.key()?;
    // Other operations that may change the key after the lost write began.
    let begun = operations[lost].invoked;
    let mut changes = operations.iter().enumerate().filter(|(position, operation)| {
        let may_be_later = operation.is_open() && operation.ended.is_none_or(|_| true);
        *position != lost
            && operation.call.mutates()
            && operation.call.key() == Some(key)
            && (may_be_later || operation.ended.is_none_or(|ended| ended > begun))
    });
    let read = operations.iter().find(|operation| {
        operation.call.key() == Some(key)
            && operations[lost].precedes(operation)
            && matches!(response(operation), Some(Response::Read { .. }))
    })?;
    let undisturbed = changes.all(|(_, change)| read.precedes(change));
    undisturbed.then_some(made)
}

/// Moves a write to an earlier time: it ends before a write with a lower revision begins.
fn too_early(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let acknowledged = |effect: &&Effect| response(&operations[effect.operation]).is_some();
    let effects: Vec<&Effect> = made.effects.iter().filter(acknowledged).collect();
    for _ in 0..100 {
        let (first, second) = (effects.choose(rng)?, effects.choose(rng)?);
        let began = operations[first.operation].invoked;
        if first.revision < second.revision && began > 2 {
            let mut history = made.history.clone();
            let moved = &mut history.operations[second.operation];
            moved.invoked = began - 2;
            moved.ended = Some(began - 1);
            moved.process = 1 << 40;
            history.sort();
            return Some(history);
        }
    }
    None
}

fn same_revision(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let is_written =
        |position: &usize| matches!(response(&operations[*position]), Some(Response::Written { .. }));
    let writes: Vec<usize> = shuffled(made, rng).into_iter().filter(is_written).collect();
    let mut history = made.history.clone();
    history.operations[*writes.first()?].outcome = operations[*writes.get(1)?].outcome.clone();
    Some(history)
}

/// Changes the metadata in a read of a key without unknown outcomes.
fn with_stamp(made: &Made, rng: &mut StdRng, change: fn(&mut Stamp)) -> Option<History> {
    let operations = &made.history.operations;
    let position = shuffled(made, rng).into_iter().find(|position| {
        let operation = &operations[*position];
        found(operation).is_some_and(|found| stamp(found).version > 1)
            && !has_open(made, operation.call.key().unwrap_or_default())
    })?;
    let mut wrong = found(&operations[position])?.clone();
    change(wrong.stamp.as_mut()?);
    let mut history = made.history.clone();
    set_found(&mut history, position, Some(wrong));
    Some(history)
}

fn version(made: &Made, rng: &mut StdRng) -> Option<History> {
    let change = if rng.random_bool(0.5) {
        |stamp: &mut Stamp| stamp.version += 1
    } else {
        |stamp: &mut Stamp| stamp.version -= 1
    };
    with_stamp(made, rng, change)
}

fn created(made: &Made, rng: &mut StdRng) -> Option<History> {
    with_stamp(made, rng, |stamp| stamp.created -= 1)
}

fn existed(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    let position = shuffled(made, rng).into_iter().find(|position| {
        let operation = &operations[*position];
        matches!(response(operation), Some(Response::Deleted { .. }))
            && !has_open(made, operation.call.key().unwrap_or_default())
    })?;
    let mut history = made.history.clone();
    if let Outcome::Ok {
        response: Response::Deleted { existed, .. },
    } = &mut history.operations[position].outcome
    {
        *existed = !*existed;
    }
    Some(history)
}

/// Returns the revisions of acknowledged puts of `key` that another acknowledged write replaced before the
/// revision `by`.
fn overwritten(made: &Made, key: &str, by: u64) -> Vec<u64> {
    let acknowledged = |effect: &&Effect| response(&made.history.operations[effect.operation]).is_some();
    let effects: Vec<&Effect> = made
        .effects
        .iter()
        .filter(|effect| effect.key == key && effect.revision < by)
        .filter(acknowledged)
        .collect();
    let earlier = effects.split_last().map_or([].as_slice(), |(_, earlier)| earlier);
    let puts = earlier.iter().filter(|effect| effect.after.is_some());
    puts.map(|effect| effect.revision).collect()
}

/// Makes the response to a rejected write contain a revision that the key no longer had.
fn refusal(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    for position in shuffled(made, rng) {
        let Some(Response::Refused {
            revision: Some(revision),
            ..
        }) = response(&operations[position])
        else {
            continue;
        };
        let key = operations[position].call.key()?;
        if let Some(wrong) = overwritten(made, key, *revision).choose(rng) {
            let mut history = made.history.clone();
            if let Outcome::Ok {
                response: Response::Refused { current, .. },
            } = &mut history.operations[position].outcome
            {
                *current = Some(*wrong);
            }
            return Some(history);
        }
    }
    None
}

/// Makes a conditional write succeed although the expected revision had been overwritten.
fn condition(made: &Made, rng: &mut StdRng) -> Option<History> {
    let operations = &made.history.operations;
    for position in shuffled(made, rng) {
        let Some(Response::Written {
            revision: Some(revision),
        }) = response(&operations[position])
        else {
            continue;
        };
        let Call::Cas { key, .. } = &operations[position].call else {
            continue;
        };
        if let Some(wrong) = overwritten(made, key, *revision).choose(rng) {
            let mut history = made.history.clone();
            if let Call::Cas { expected, .. } = &mut history.operations[position].call {
                *expected = Expected::Revision(*wrong);
            }
            return Some(history);
        }
    }
    None
}

/// Returns a successful operation, and the revision of a write that was acknowledged before its invocation.
pub(super) fn after_write(made: &Made, rng: &mut StdRng, of: fn(&Response) -> bool) -> Option<(usize, u64)> {
    let operations = &made.history.operations;
    for position in shuffled(made, rng) {
        if !response(&operations[position]).is_some_and(of) {
            continue;
        }
        let before: Vec<u64> = made
            .effects
            .iter()
            .filter(|effect| response(&operations[effect.operation]).is_some())
            .filter(|effect| operations[effect.operation].precedes(&operations[position]))
            .map(|effect| effect.revision)
            .collect();
        if let Some(revision) = before.choose(rng) {
            return Some((position, *revision));
        }
    }
    None
}

fn claim(made: &Made, rng: &mut StdRng) -> Option<History> {
    let (position, revision) = after_write(made, rng, |response| matches!(response, Response::Read { .. }))?;
    let mut history = made.history.clone();
    if let Outcome::Ok {
        response: Response::Read { at, .. },
    } = &mut history.operations[position].outcome
    {
        *at = Some(revision - 1);
    }
    Some(history)
}
