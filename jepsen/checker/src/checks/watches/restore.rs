//! Restore check: a store that was restored to a revision has the last change of each key up to this
//! revision, and no other key.

use std::collections::BTreeMap;

use super::changes::{Changes, describe};
use super::observe;
use crate::facts::{Facts, writes};
use crate::history::{History, Row};
use crate::report::{Finding, Findings, Options};

/// Compares `rows`, all keys of a store that was restored to `revision`, with the responses and events in
/// `history`. A write without a response or an event may have any revision that no other write has.
pub fn check_restore(history: &History, revision: u64, rows: &[Row]) -> Vec<Finding> {
    let facts = Facts::of(history);
    let mut changes = Changes::of(&facts);
    for watch in &history.watches {
        // The watch check reports wrong events.
        let _ = observe(watch, &mut changes);
    }
    let is_free = |revision| changes.owner(revision).is_none();
    let mut restored: BTreeMap<_, _> = changes.keys().map(|key| (key, None)).collect();
    restored.extend(rows.iter().map(|row| (row.key.as_str(), Some(row))));
    let mut findings = Findings::new("restore", &Options::default());
    for (key, row) in restored {
        let value = row.map(|row| row.value.as_str());
        let stamp = row.and_then(|row| row.stamp);
        let (changed_at, last) = changes.before(key, revision + 1).unzip();
        let mut later = changed_at.unwrap_or(0) + 1..=revision;
        let is_right = match (stamp, last) {
            (Some(stamp), Some(last)) if Some(stamp.revision) == changed_at => {
                last.value == value && last.stamp.is_none_or(|known| known == stamp)
            }
            (Some(stamp), _) => {
                later.contains(&stamp.revision)
                    && is_free(stamp.revision)
                    && (changes.is_unplaced(key, value) || is_unresolved(&facts, key, value))
            }
            (None, _) if row.is_some() => false,
            (None, _) => {
                last.is_none_or(|last| last.value.is_none())
                    || changes.is_unplaced(key, None) && later.any(is_free)
            }
        };
        if !is_right {
            let found = value
                .zip(stamp)
                .map_or("absent".to_owned(), |(value, stamp)| format!("{value:?} {stamp}"));
            let expected = last.zip(changed_at).map_or("none".to_owned(), |(last, at)| {
                format!("{} at {at}", describe(key, last.value))
            });
            let text = format!("{key} is {found} after a restore to {revision}; last change: {expected}");
            findings.add(text, last.and_then(|last| last.operation));
        }
    }
    findings.described
}

/// Whether a client has sent this write, and no client has seen its outcome.
fn is_unresolved(facts: &Facts<'_>, key: &str, value: Option<&str>) -> bool {
    facts.operations.iter().enumerate().any(|(position, operation)| {
        operation.is_open()
            && !facts.resolved.contains_key(&position)
            && writes(&operation.call).contains(&(key, value))
    })
}
