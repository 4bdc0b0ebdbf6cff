//! Reads events from the history, for watches that the cache cannot serve.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::event::{Event, Origin};
use super::range_index::{KeyRange, RangeIndex};
use crate::metrics::WATCH_HISTORY_READS;
use nezha_store::history::{HistoryReader, PastChange};
use nezha_store::index::{IndexEntry, IndexError, IndexView};
use nezha_store::{Change, SuperVersion};

/// A page ends with the revision in which it reaches this number of events,
const EVENTS_MAX: usize = 256;
/// or has examined this number of changes.
const CHANGES_MAX: usize = 16 << 10;
/// Maximum size of a page whose watches share the encoded events, in bytes. The values of a larger page are
/// read for each watch.
const SHARED_BYTES_MAX: usize = 4 << 20;

/// The events of consecutive revisions.
pub(super) struct Page {
    /// Oldest revision whose events the history has.
    pub(super) oldest_revision: u64,
    /// The page has the events of each requested watch up to this revision, unless the watch is older than
    /// the history.
    pub(super) last_revision: u64,
    /// Upper bound of its memory.
    pub(super) bytes: usize,
    events: Vec<Arc<Event>>,
}

impl Page {
    /// Reads the next events of `watches`, each with its keys and its unread revisions. Starts at the oldest
    /// one that the history has.
    ///
    /// Errors: of the index. Blocking.
    pub(super) fn read(
        super_version: &Arc<SuperVersion>,
        watches: &[(KeyRange, RangeInclusive<u64>)],
    ) -> Result<Page, IndexError> {
        WATCH_HISTORY_READS.inc();
        let (oldest_revision, (changes, last_revision)) = super_version.index().with_view(|view| {
            let oldest = view.state().oldest_changes();
            let (mut ranges, mut first, mut last) = (RangeIndex::default(), u64::MAX, 0);
            for (range, unread) in watches.iter().filter(|(_, unread)| *unread.start() >= oldest) {
                ranges.insert(range, ());
                (first, last) = (first.min(*unread.start()), last.max(*unread.end()));
            }
            read_changes(view, &ranges, first..=last).map(|read| (oldest, read))
        })??;
        let value_len = |entry: &Option<IndexEntry>| entry.as_ref().map_or(0, IndexEntry::value_len);
        let values = changes
            .iter()
            .map(|change| value_len(&change.old) + value_len(&change.new));
        let is_shared = watches.len() > 1 && values.sum::<usize>() <= SHARED_BYTES_MAX;
        let origin = Origin::of(super_version);
        let event = |change| Arc::new(Event::new(change, &origin, is_shared));
        let events: Vec<_> = changes.into_iter().map(event).collect();
        Ok(Page {
            oldest_revision,
            last_revision,
            bytes: events.iter().map(|event| event.bytes()).sum(),
            events,
        })
    }

    /// Returns the events from `revision` on.
    pub(super) fn events_from(&self, revision: u64) -> impl Iterator<Item = &Arc<Event>> {
        self.events[self.events.partition_point(|event| event.revision() < revision)..].iter()
    }
}

/// Returns the changes of `ranges` in the first few of `revisions`, in the order of their operations, and the
/// last revision that was read.
fn read_changes(
    view: &dyn IndexView,
    ranges: &RangeIndex<()>,
    revisions: RangeInclusive<u64>,
) -> Result<(Vec<Change>, u64), IndexError> {
    let (mut reader, (first, mut last)) = (HistoryReader::new(view), revisions.into_inner());
    let (mut found, mut previous) = (Vec::<PastChange>::new(), first);
    for (examined, change) in reader.changes(first..last + 1).enumerate() {
        let change = change?;
        if change.revision > previous && (found.len() >= EVENTS_MAX || examined >= CHANGES_MAX) {
            last = previous;
            break;
        }
        previous = change.revision;
        if ranges.find(&change.key).next().is_some() {
            found.push(change);
        }
    }
    found.sort_by_key(|change| (change.revision, change.position));
    // The history has only the entries that changes have replaced. So the new entry of a put is the old one
    // of the next change.
    let mut replaced_next: HashMap<_, Option<IndexEntry>> = HashMap::new();
    let mut changes = Vec::with_capacity(found.len());
    for past in found.into_iter().rev() {
        let new = match replaced_next.insert(past.key.clone(), past.old.clone()) {
            _ if past.is_delete => None,
            Some(next) => next,
            None => reader.get(&past.key, past.revision)?,
        };
        if !past.is_delete && new.as_ref().map(|new| new.mod_revision) != Some(past.revision) {
            return Err(reader.missing(past.revision));
        }
        changes.push(Change {
            revision: past.revision,
            key: past.key,
            old: past.old,
            new,
        });
    }
    changes.reverse();
    Ok((changes, last))
}
