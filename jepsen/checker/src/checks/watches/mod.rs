//! Watch check: each watch receives exactly the changes of its keys, from its start revision to the revision
//! of its last update.
//!
//! The changes are those of the clients' writes. An event may reveal the revision of a write without a
//! response: all other watches must then agree, and [`Facts`] passes the revision to the other checkers,
//! which compare it with all reads.
//!
//! Each finding starts with the violated guarantee:
//!
//! - `committed`: each event and each previous value is a write that took effect at this revision, with the
//!   same metadata everywhere.
//! - `filter`: a watch receives only the keys and the kinds of events that it has requested.
//! - `ordered`, `unique`: revisions ascend, and no event arrives twice.
//! - `atomic`: one update has all events of a revision.
//! - `resumable`: the events start at the start revision.
//! - `reliable`: no event is missing.
//! - `progress`: a progress notification follows all events up to its revision.
//! - `previous`: previous value, version and create revision follow from the last change of the key.

mod changes;
pub(crate) mod restore;
#[cfg(test)]
mod tests;

use rustc_hash::FxHashSet;

use crate::facts::Facts;
use crate::history::{Canceled, Event, Stamp, Update, Watch};
use crate::report::{Findings, Options, Report};
use changes::{Changes, Violation, describe, violation};

pub(crate) fn check<'a>(facts: &Facts<'a>, watches: &'a [Watch], options: &Options) -> Findings {
    let mut findings = Findings::new("watches", options);
    let mut changes = Changes::of(facts);
    // All watches contribute their changes first: one watch may have missed a change that only a later one
    // has received.
    let observed: Vec<_> = watches.iter().map(|watch| observe(watch, &mut changes)).collect();
    for (watch, observed) in watches.iter().zip(observed) {
        if let Err(Violation { text, operation }) = observed.and_then(|()| check_updates(watch, &changes)) {
            findings.add(format!("{text} ({watch})"), operation);
        }
    }
    findings
}

/// Counts what the watches have received.
pub(crate) fn tally(watches: &[Watch], report: &mut Report) {
    report.count("watches", watches.len());
    for watch in watches {
        let progress = watch.updates.iter().filter(|update| update.events.is_empty());
        report.count("watch events", watch.events().count());
        report.count("watch progress notifications", progress.count());
        match watch.canceled {
            Some(Canceled::Compacted) => report.count("watches compacted", 1),
            Some(Canceled::Failed(_)) => report.count("watches failed", 1),
            None => {}
        }
    }
}

fn observe<'a>(watch: &'a Watch, changes: &mut Changes<'a>) -> Result<(), Violation> {
    for update in &watch.updates {
        for event in &update.events {
            changes.observe(&event.key, event.revision, event.put.as_ref(), update.received)?;
            if let Some(previous) = &event.previous {
                let revision = previous.stamp.map_or(0, |stamp| stamp.revision);
                changes.observe(&event.key, revision, Some(previous), update.received)?;
            }
        }
    }
    Ok(())
}

fn check_updates<'a>(watch: &'a Watch, changes: &Changes<'a>) -> Result<(), Violation> {
    let first = match (watch.start_revision, watch.updates.first()) {
        (0, Some(created)) => created.revision + 1,
        (revision, _) => revision,
    };
    let mut next = first;
    for update in &watch.updates {
        let received = check_order(watch, update, next)?;
        for (revision, key, change) in changes.between(next, update.revision) {
            if !watch.selects(key, change.value.is_some()) || received.contains(&(revision, key)) {
                continue;
            }
            let guarantee = if update.events.iter().any(|event| event.revision == revision) {
                "atomic"
            } else if next == watch.start_revision {
                "resumable"
            } else if update.events.is_empty() {
                "progress"
            } else {
                "reliable"
            };
            let text = format!(
                "reached revision {} without the {} at {revision}",
                update.revision,
                describe(key, change.value)
            );
            return violation(guarantee, text, change.operation);
        }
        for event in &update.events {
            check_previous(watch, event, first, changes)?;
        }
        next = update.revision + 1;
    }
    Ok(())
}

/// Checks that an update has only requested events from the revision `next` on, once and in order. Returns
/// their revisions and keys.
fn check_order<'a>(
    watch: &Watch,
    update: &'a Update,
    next: u64,
) -> Result<FxHashSet<(u64, &'a str)>, Violation> {
    let mut received = FxHashSet::default();
    let mut lowest = next;
    for event in &update.events {
        let (key, revision) = (event.key.as_str(), event.revision);
        if !watch.selects(key, event.put.is_some()) {
            let what = describe(key, event.put.as_ref().map(|put| put.value.as_str()));
            violation("filter", format!("received the {what} at {revision}"), None)?;
        }
        if !(lowest..=update.revision).contains(&revision) {
            let text = format!(
                "received {key} at {revision}, expected {lowest} to {}",
                update.revision
            );
            violation("ordered", text, None)?;
        }
        if !received.insert((revision, key)) {
            violation("unique", format!("received {key} at {revision} twice"), None)?;
        }
        lowest = revision;
    }
    if update.revision + 1 < next {
        let text = format!(
            "received revision {}, expected at least {}",
            update.revision,
            next - 1
        );
        violation("progress", text, None)?;
    }
    Ok(received)
}

/// Compares an event with the last change of its key. `first` is the first revision of the watch.
fn check_previous<'a>(
    watch: &Watch,
    event: &'a Event,
    first: u64,
    changes: &Changes<'a>,
) -> Result<(), Violation> {
    let (key, revision) = (event.key.as_str(), event.revision);
    let stamp = event.put.as_ref().and_then(|put| put.stamp);
    let previous = event.previous.as_ref().and_then(|previous| previous.stamp);
    let is_creation = stamp.is_some_and(|stamp| stamp.version == 1);
    let last = changes.before(key, revision);
    let operation = last.and_then(|(_, change)| change.operation);
    let expected = last
        .map(|(last, _)| last)
        .filter(|_| watch.prev_kv && !is_creation);
    let is_missing = watch.prev_kv && !is_creation && previous.is_none();
    if is_missing || previous.map(|stamp| stamp.revision) != expected {
        let found = event
            .previous
            .as_ref()
            .map_or("absent".to_owned(), ToString::to_string);
        let text = format!("the previous value of {key} at {revision} is {found}");
        return violation("previous", text, operation);
    }
    // Otherwise, an unknown change may follow the last known one.
    let is_adjacent = |last: u64| previous.is_some() || watch.filter.is_none() && last >= first;
    let Some((last, change)) = last.filter(|(last, _)| is_adjacent(*last)) else {
        return Ok(());
    };
    let expected = Stamp {
        created: change.stamp.map_or(revision, |stamp| stamp.created),
        revision,
        version: change.stamp.map_or(1, |stamp| stamp.version + 1),
    };
    if stamp.map_or(change.value.is_none(), |stamp| stamp != expected) {
        let found = event
            .put
            .as_ref()
            .map_or(format!("deleted at {revision}"), ToString::to_string);
        let text = format!(
            "{key} is {found} after the {} at {last}",
            describe(key, change.value)
        );
        return violation("previous", text, operation);
    }
    Ok(())
}
