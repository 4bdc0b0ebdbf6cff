//! Facts about the order of writes in a history, shared by all checkers.

use rustc_hash::{FxHashMap, FxHashSet};

use super::timeline::{Effect, Loose, Seen, Timeline};
use crate::history::{Call, History, Operation, Outcome, Response, Stamp, Watch};

/// The timelines of all keys of a history, and the revisions that its responses prove.
#[derive(Debug)]
pub(super) struct Facts<'a> {
    pub(super) operations: &'a [Operation],
    /// Whether all acknowledged writes have a revision.
    pub(super) revisioned: bool,
    /// One timeline for each key, sorted by key.
    pub(super) lines: Vec<Timeline<'a>>,
    line_of: FxHashMap<&'a str, usize>,
    /// Revisions of operations without a response whose value was seen by a read or a watch.
    pub(super) resolved: FxHashMap<usize, u64>,
    /// Revisions of the known effects on all keys.
    pub(super) taken: FxHashSet<u64>,
    /// From observed writes, without the revisions that reads claim to reflect.
    pub(super) floor: Floor,
}

/// Lower limit of the reached revision, by time.
#[derive(Debug, Default)]
pub(super) struct Floor {
    /// Time of a response, highest revision until then, and the operation that proves it.
    steps: Vec<(u64, u64, usize)>,
}

impl Floor {
    pub(super) fn new(responses: impl Iterator<Item = (u64, u64, usize)>) -> Floor {
        let mut steps: Vec<(u64, u64, usize)> = responses.collect();
        steps.sort_unstable();
        for i in 1..steps.len() {
            if steps[i].1 < steps[i - 1].1 {
                (steps[i].1, steps[i].2) = (steps[i - 1].1, steps[i - 1].2);
            }
        }
        Floor { steps }
    }

    /// Revision reached before `time`, and the operation that proves it.
    pub(super) fn before(&self, time: u64) -> (u64, Option<usize>) {
        let after = self.steps.partition_point(|(ended, ..)| *ended < time);
        match after.checked_sub(1) {
            Some(last) => (self.steps[last].1, Some(self.steps[last].2)),
            None => (0, None),
        }
    }
}

/// The response, if the operation succeeded.
pub(super) fn response(operation: &Operation) -> Option<&Response> {
    match &operation.outcome {
        Outcome::Ok { response } => Some(response),
        Outcome::Fail { .. } | Outcome::Unknown { .. } => None,
    }
}

/// The revision that an acknowledged write has created. A write that changes nothing creates none.
pub(super) fn written(operation: &Operation) -> Option<u64> {
    match response(operation)? {
        Response::Written { revision }
        | Response::Deleted {
            existed: true,
            revision,
        } => *revision,
        Response::Txn {
            succeeded: true,
            revision,
            ..
        } if operation.call.mutates() => Some(*revision),
        _ => None,
    }
}

/// Whether the response to a write proves that it changed nothing.
pub(super) fn changed_nothing(operation: &Operation) -> bool {
    matches!(
        response(operation),
        Some(Response::Refused { .. } | Response::Deleted { existed: false, .. })
    )
}

/// Keys, values and metadata in a response.
pub(super) fn found(operation: &Operation) -> impl Iterator<Item = (&str, &str, Option<Stamp>)> {
    let (one, rows) = match response(operation) {
        Some(Response::Read { found, .. }) => (found.as_ref(), [].as_slice()),
        Some(Response::Rows { rows, .. }) => (None, rows.as_slice()),
        _ => (None, [].as_slice()),
    };
    let key = operation.call.key().unwrap_or_default();
    let one = one
        .into_iter()
        .map(move |found| (key, found.value.as_str(), found.stamp));
    one.chain(
        rows.iter()
            .map(|row| (row.key.as_str(), row.value.as_str(), row.stamp)),
    )
}

/// The highest revision that a response proves; with `claims`, also the revision that it claims to reflect.
pub(super) fn proven(operation: &Operation, claims: bool) -> u64 {
    let claimed = |at: &Option<u64>| at.filter(|_| claims).unwrap_or(0);
    let own = match response(operation) {
        Some(Response::Written { revision } | Response::Deleted { revision, .. }) => revision.unwrap_or(0),
        Some(Response::Refused { current, revision }) => current.unwrap_or(0).max(revision.unwrap_or(0)),
        Some(Response::Read { at, .. } | Response::Rows { at, .. }) => claimed(at),
        Some(Response::Txn { revision, .. }) => *revision,
        Some(Response::Lease { .. }) | None => 0,
    };
    let stamps = found(operation).filter_map(|(_, _, stamp)| Some(stamp?.revision));
    stamps.max().unwrap_or(0).max(own)
}

/// Keys and new values of a call, except for those with a lease.
pub(super) fn writes(call: &Call) -> Vec<(&str, Option<&str>)> {
    match call {
        Call::Txn { keys } => {
            let puts = keys.iter().filter(|key| key.value.is_some());
            puts.map(|key| (key.key.as_str(), key.value.as_deref())).collect()
        }
        _ => Vec::from_iter(
            call.key()
                .filter(|_| call.mutates())
                .map(|key| (key, call.value())),
        ),
    }
}

/// Returns position and revision of each put or transaction without a response for which a watch has received
/// an event.
fn resolve_by_watches(operations: &[Operation], watches: &[Watch]) -> Vec<(usize, u64)> {
    let mut writers = FxHashMap::default();
    for (position, operation) in operations.iter().enumerate() {
        if operation.is_open() {
            writers.extend(writes(&operation.call).into_iter().map(|write| (write, position)));
        }
    }
    let events = watches.iter().flat_map(Watch::events);
    let observed = events.flat_map(|event| {
        let versions = event.put.iter().chain(&event.previous);
        versions.map(|version| (event.key.as_str(), version))
    });
    observed
        .filter_map(|(key, version)| {
            let writer = writers.get(&(key, Some(version.value.as_str())))?;
            Some((*writer, version.stamp?.revision))
        })
        .collect()
}

/// Returns the revisions of transactions without a response whose writes were read.
fn resolve_by_transactions(operations: &[Operation]) -> FxHashMap<usize, u64> {
    let mut writers: FxHashMap<&str, usize> = FxHashMap::default();
    for (position, operation) in operations.iter().enumerate() {
        if let Call::Txn { keys } = &operation.call
            && operation.is_open()
        {
            let values = keys.iter().filter_map(|key| key.value.as_deref());
            writers.extend(values.map(|value| (value, position)));
        }
    }
    let mut resolved = FxHashMap::default();
    for operation in operations {
        let Some(Response::Txn { found, .. }) = response(operation) else {
            continue;
        };
        for found in found.iter().flatten() {
            if let (Some(writer), Some(stamp)) = (writers.get(found.value.as_str()), found.stamp) {
                resolved.entry(*writer).or_insert(stamp.revision);
            }
        }
    }
    resolved
}

impl<'a> Facts<'a> {
    /// Collects the facts about `history`.
    pub(super) fn of(history: &'a History) -> Facts<'a> {
        let operations = &history.operations;
        let mut facts = Facts {
            operations,
            revisioned: is_revisioned(operations),
            lines: Vec::new(),
            line_of: FxHashMap::default(),
            resolved: FxHashMap::default(),
            taken: FxHashSet::default(),
            floor: Floor::default(),
        };
        facts.name_keys();
        if facts.revisioned {
            let responses = operations.iter().enumerate();
            facts.floor = Floor::new(responses.filter_map(|(position, operation)| {
                Some((operation.ended?, proven(operation, false), position))
            }));
            facts.resolve(&history.watches);
            facts.place();
            facts.place_deletes(&history.watches);
        }
        for line in &mut facts.lines {
            line.seal();
        }
        facts
    }

    /// The timeline of a key.
    pub(super) fn line(&self, key: &str) -> Option<&Timeline<'a>> {
        self.line_of.get(key).map(|position| &self.lines[*position])
    }

    /// Timelines of keys in `[start, end)`; an empty end is the end of the key space.
    pub(super) fn range(&self, start: &str, end: &str) -> &[Timeline<'a>] {
        let from = self.lines.partition_point(|line| line.key < start);
        let to = if end.is_empty() {
            self.lines.len()
        } else {
            self.lines.partition_point(|line| line.key < end)
        };
        self.lines.get(from..to).unwrap_or_default()
    }

    fn name_keys(&mut self) {
        let mut keys: FxHashSet<&'a str> = FxHashSet::default();
        for operation in self.operations {
            keys.extend(operation.call.key());
            keys.extend(found(operation).map(|(key, ..)| key));
        }
        let mut keys: Vec<&str> = keys.into_iter().collect();
        keys.sort_unstable();
        self.line_of = keys
            .iter()
            .enumerate()
            .map(|(position, key)| (*key, position))
            .collect();
        self.lines = keys.into_iter().map(Timeline::new).collect();
        for (position, operation) in self.operations.iter().enumerate() {
            if operation.call.mutates()
                && let Some(key) = operation.call.key()
            {
                self.lines[self.line_of[key]].mutations.push(position);
            }
        }
        for (position, operation) in self.operations.iter().enumerate() {
            for (key, value, stamp) in found(operation) {
                let line = &mut self.lines[self.line_of[key]];
                line.stamps.extend(stamp.map(|stamp| (stamp, value, position)));
            }
        }
    }

    /// Finds the revisions of operations without a response whose effect was seen.
    fn resolve(&mut self, watches: &[Watch]) {
        self.taken = self.operations.iter().filter_map(written).collect();
        self.resolved = resolve_by_transactions(self.operations);
        for line in &mut self.lines {
            let mut writers: FxHashMap<&str, Vec<usize>> = FxHashMap::default();
            for position in &line.mutations {
                let operation = &self.operations[*position];
                if let Some(value) = operation.call.value()
                    && operation.is_open()
                {
                    writers.entry(value).or_default().push(*position);
                }
            }
            if writers.is_empty() {
                continue;
            }
            for (stamp, value, _) in &line.stamps {
                // Only if exactly one operation can have written this revision.
                if let Some([writer]) = writers.get(value).map(Vec::as_slice)
                    && !self.taken.contains(&stamp.revision)
                {
                    self.resolved.entry(*writer).or_insert(stamp.revision);
                }
            }
        }
        for (position, revision) in resolve_by_watches(self.operations, watches) {
            self.resolved.entry(position).or_insert(revision);
        }
        self.taken.extend(self.resolved.values());
    }

    /// Adds known and possible effects to the timelines.
    fn place(&mut self) {
        for line in &mut self.lines {
            for position in &line.mutations {
                let operation = &self.operations[*position];
                let value = operation.call.value();
                let revision = written(operation).or_else(|| self.resolved.get(position).copied());
                if let Some(revision) = revision {
                    line.effects.push(Effect {
                        revision,
                        value,
                        operation: Some(*position),
                    });
                } else if operation.is_open() {
                    line.loose.push(Loose {
                        from: self.floor.before(operation.invoked).0 + 1,
                        value,
                    });
                }
            }
        }
    }

    /// Adds the deletes that watches have received. [`Timeline::seal`] drops those that were known before.
    fn place_deletes(&mut self, watches: &[Watch]) {
        for event in watches.iter().flat_map(Watch::events) {
            if let (None, Some(line)) = (&event.put, self.line_of.get(event.key.as_str())) {
                self.lines[*line].effects.push(Effect {
                    revision: event.revision,
                    value: None,
                    operation: None,
                });
            }
        }
    }
}

/// Whether all acknowledged writes have a revision.
fn is_revisioned(operations: &[Operation]) -> bool {
    let has_revision = |operation: &Operation| {
        let is_write = matches!(
            response(operation),
            Some(Response::Written { .. } | Response::Deleted { existed: true, .. })
        );
        !is_write || written(operation).is_some()
    };
    operations.iter().any(|operation| written(operation).is_some())
        && operations.iter().all(has_revision)
        && !operations
            .iter()
            .any(|operation| matches!(operation.call, Call::Append { .. }))
}

/// The state of the key right before a successful write, as far as its response proves it.
pub(super) fn before(operation: &Operation) -> Option<Seen<'_>> {
    let existed = match response(operation) {
        Some(Response::Deleted { existed, .. }) => Some(*existed),
        _ => None,
    };
    match (&operation.call, existed) {
        (Call::Cas { expected, .. }, _)
        | (
            Call::Delete {
                expected: Some(expected),
                ..
            },
            _,
        ) => Some(Seen::held(expected)),
        (Call::Delete { expected: None, .. }, Some(true)) => Some(Seen::Exists),
        _ => None,
    }
}
