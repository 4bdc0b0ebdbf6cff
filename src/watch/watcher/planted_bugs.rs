//! The planted bugs of watches.

use nezha_store::Change;
use nezha_store::index::{IndexEntry, ValueLocation};
use nezha_vlog::Command;

use crate::event::EventFiles;
use crate::selection::Selection;
use crate::{WatchHub, Watcher};

impl Watcher {
    /// `slow-watch-loses-event`: each watch skips its first revision in a page, unless it is still at its
    /// start.
    pub(super) fn skip_revision(&mut self) {
        for (id, Selection { events, .. }) in &mut self.round.page.selections {
            let state = &self.watches[id];
            let first = events.first().map(|event| event.revision());
            events
                .retain(|event| state.next == state.watch.start_revision || Some(event.revision()) != first);
        }
    }

    /// `progress-overtakes-event`: returns the revision of the store, which may be ahead of the events.
    pub(super) fn store_revision(&self) -> u64 {
        self.hub.store.reader().index().revision()
    }
}

impl WatchHub {
    /// `event-before-commit`: publishes a plain put that follows the last applied entry. The event is correct
    /// if the put is committed.
    pub fn publish_early(&self, command: &Command) {
        let store = &self.store;
        // A plain put has at most a header, which starts with its length.
        let request = command.request();
        let is_plain = request
            .first()
            .is_none_or(|len| request.len() == 1 + usize::from(*len));
        if !is_plain || store.log().last_log_id() != store.reader().index().state().applied {
            return;
        }
        let super_version = store.reader().super_version();
        let revision = super_version.index().revision() + 1;
        let Some(put) = command.clone().seal(1).records().find(|record| !record.is_delete) else {
            return;
        };
        let old = super_version.index().get(&put.key).ok().flatten();
        let new = IndexEntry {
            create_revision: old.as_ref().map_or(revision, |old| old.create_revision),
            mod_revision: revision,
            version: old.as_ref().map_or(1, |old| old.version + 1),
            lease: 0,
            deadline_ms: 0,
            log_index: 0,
            location: ValueLocation::Inline(
                put.value.into_original().expect("this member has compressed it"),
            ),
        };
        let change = Change {
            revision,
            key: put.key,
            old,
            new: Some(new),
        };
        self.publish(vec![change].into(), &EventFiles::of(&super_version), revision);
    }
}
