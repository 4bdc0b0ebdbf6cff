//! All known changes of keys: the writes of the clients, and the events that a write without a known revision
//! explains.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashMap;

use crate::facts::{Facts, found, writes, written};
use crate::history::{Call, Found, LeaseStep, Operation, Outcome, Stamp};

/// The first violation of a watch, and the write that shows it.
pub(super) struct Violation {
    pub(super) text: String,
    pub(super) operation: Option<usize>,
}

pub(super) fn violation(guarantee: &str, text: String, operation: Option<usize>) -> Result<(), Violation> {
    let text = format!("{guarantee}: {text}");
    Err(Violation { text, operation })
}

/// A put or a delete of one key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Change<'a> {
    /// New value; `None` for a delete.
    pub(super) value: Option<&'a str>,
    /// Metadata after a put, as it was first observed.
    pub(super) stamp: Option<Stamp>,
    /// The write, if it is known.
    pub(super) operation: Option<usize>,
}

/// The known changes of a history.
pub(super) struct Changes<'a> {
    operations: &'a [Operation],
    by_revision: BTreeMap<(u64, &'a str), Change<'a>>,
    by_key: BTreeSet<(&'a str, u64)>,
    /// Number of puts (true) and deletes (false) of each key that may exist at an unknown revision: deletes
    /// without a response, and the put and the expiry of a key with a lease.
    unplaced: FxHashMap<(&'a str, bool), usize>,
}

impl<'a> Changes<'a> {
    /// Collects the writes whose revision is known, with the metadata that reads have returned.
    pub(super) fn of(facts: &Facts<'a>) -> Changes<'a> {
        let mut changes = Changes {
            operations: facts.operations,
            by_revision: BTreeMap::new(),
            by_key: BTreeSet::new(),
            unplaced: FxHashMap::default(),
        };
        for (position, operation) in facts.operations.iter().enumerate() {
            if let Some(revision) = written(operation).or_else(|| facts.resolved.get(&position).copied()) {
                for (key, value) in writes(&operation.call) {
                    let change = Change {
                        value,
                        stamp: None,
                        operation: Some(position),
                    };
                    changes.insert(key, revision, change);
                }
            }
            match &operation.call {
                Call::Delete { key, .. } if operation.is_open() => {
                    *changes.unplaced.entry((key, false)).or_default() += 1;
                }
                Call::Lease {
                    key,
                    step: LeaseStep::Attach,
                } if !matches!(operation.outcome, Outcome::Fail { .. }) => {
                    changes
                        .unplaced
                        .extend([((key.as_str(), true), 1), ((key.as_str(), false), 1)]);
                }
                _ => {}
            }
        }
        for (key, _, stamp) in facts.operations.iter().flat_map(found) {
            if let Some(change) = stamp.and_then(|stamp| changes.by_revision.get_mut(&(stamp.revision, key)))
            {
                change.stamp = stamp;
            }
        }
        changes
    }

    fn insert(&mut self, key: &'a str, revision: u64, change: Change<'a>) {
        self.by_revision.insert((revision, key), change);
        self.by_key.insert((key, revision));
    }

    /// Changes of the revisions `first..=last`, sorted by revision.
    pub(super) fn between(&self, first: u64, last: u64) -> impl Iterator<Item = (u64, &'a str, &Change<'a>)> {
        let changes = self.by_revision.range((first, "")..);
        changes
            .map(|((revision, key), change)| (*revision, *key, change))
            .take_while(move |(revision, ..)| *revision <= last)
    }

    /// The last change of `key` before `revision`, and its revision.
    pub(super) fn before(&self, key: &'a str, revision: u64) -> Option<(u64, &Change<'a>)> {
        let (_, last) = self.by_key.range((key, 0)..(key, revision)).next_back()?;
        Some((*last, &self.by_revision[&(*last, key)]))
    }

    /// All keys with a known change.
    pub(super) fn keys(&self) -> impl Iterator<Item = &'a str> {
        self.by_key.iter().map(|(key, _)| *key)
    }

    /// The write that has created `revision`, if it is known.
    pub(super) fn owner(&self, revision: u64) -> Option<usize> {
        self.between(revision, revision)
            .find_map(|(.., change)| change.operation)
    }

    /// Whether a delete of `key`, or its put with a lease, may exist at an unknown revision.
    pub(super) fn is_unplaced(&self, key: &'a str, value: Option<&str>) -> bool {
        // The name of a value with a lease starts with its key.
        value.is_none_or(|value| value.starts_with(key))
            && self
                .unplaced
                .get(&(key, value.is_some()))
                .is_some_and(|count| *count > 0)
    }

    /// Compares a put or a delete that a watch has `received` with the known changes, and adds it to them.
    pub(super) fn observe(
        &mut self,
        key: &'a str,
        revision: u64,
        put: Option<&'a Found>,
        received: u64,
    ) -> Result<(), Violation> {
        let observed = Change {
            value: put.map(|put| put.value.as_str()),
            stamp: put.and_then(|put| put.stamp),
            operation: None,
        };
        let problem = match self.by_revision.get_mut(&(revision, key)) {
            None => self.place(key, revision, observed),
            Some(known) if known.value != observed.value => {
                let text = format!("this revision has the {}", describe(key, known.value));
                Some((text, known.operation))
            }
            Some(known) if known.stamp.is_some() && known.stamp != observed.stamp => {
                let stamp = known
                    .stamp
                    .map(|stamp| format!("another response has it {stamp}"));
                stamp.map(|text| (text, known.operation))
            }
            Some(known) => {
                known.stamp = observed.stamp;
                let early = known
                    .operation
                    .filter(|write| received < self.operations[*write].invoked);
                early.map(|write| ("the write was sent later".to_owned(), Some(write)))
            }
        };
        let Some((why, operation)) = problem else {
            return Ok(());
        };
        let what = describe(key, observed.value);
        let when = observed
            .stamp
            .map_or(format!("at {revision}"), |stamp| stamp.to_string());
        violation(
            "committed",
            format!("received the {what} {when}, but {why}"),
            operation,
        )
    }

    /// Adds a change that no write with a known revision has made. Returns the reason if it cannot exist, and
    /// a write that shows it.
    fn place(&mut self, key: &'a str, revision: u64, change: Change<'a>) -> Option<(String, Option<usize>)> {
        let owner = self.owner(revision);
        if owner.is_some() {
            return Some(("another write has this revision".to_owned(), owner));
        }
        if self.is_unplaced(key, change.value) {
            *self.unplaced.entry((key, change.value.is_some())).or_default() -= 1;
            self.insert(key, revision, change);
            return None;
        }
        let has_value = |operation: &Operation| writes(&operation.call).contains(&(key, change.value));
        let writer = change
            .value
            .and_then(|_| self.operations.iter().position(has_value));
        Some(("no write made this change at this revision".to_owned(), writer))
    }
}

/// Text for a put or a delete.
pub(super) fn describe(key: &str, value: Option<&str>) -> String {
    match value {
        Some(value) => format!("put of {key} {value:?}"),
        None => format!("delete of {key}"),
    }
}
