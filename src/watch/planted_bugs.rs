//! Planted bugs, which the tests must detect. They exist only in builds with debug assertions.

use nezha_vlog::Command;

use super::Hub;
use super::event::Origin;
use nezha_store::Change;
use nezha_store::index::{IndexEntry, ValueLocation};

/// A bug that the environment variable `NEZHA_PLANTED_BUG` enables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bug {
    /// `progress-overtakes-event`: a progress notification has the revision of the store, even if the watch has unread events.
    ProgressOvertakesEvent,
    /// `slow-watch-loses-event`: a watch skips one revision when it changes from the cache to the history.
    SlowWatchLosesEvent,
    /// `event-before-commit`: the leader publishes a put when it proposes the put.
    EventBeforeCommit,
    /// `watch-misses-start`: a watch with a past start revision starts after the current one.
    WatchMissesStart,
}

/// Whether `bug` is enabled. Reads the environment once.
#[cfg(debug_assertions)]
pub(super) fn planted(bug: Bug) -> bool {
    use std::sync::OnceLock;
    static ENABLED: OnceLock<Option<Bug>> = OnceLock::new();
    let enabled = ENABLED.get_or_init(|| match std::env::var("NEZHA_PLANTED_BUG").as_deref() {
        Ok("progress-overtakes-event") => Some(Bug::ProgressOvertakesEvent),
        Ok("slow-watch-loses-event") => Some(Bug::SlowWatchLosesEvent),
        Ok("event-before-commit") => Some(Bug::EventBeforeCommit),
        Ok("watch-misses-start") => Some(Bug::WatchMissesStart),
        _ => None,
    });
    *enabled == Some(bug)
}

/// Release builds have no planted bugs.
#[cfg(not(debug_assertions))]
pub(super) const fn planted(_: Bug) -> bool {
    false
}

impl Hub {
    /// `event-before-commit`: publishes a plain put that follows the last applied entry. The event is correct if the put is committed.
    pub fn plant_early_event(&self, command: &Command) {
        let store = &self.readers.store;
        if !planted(Bug::EventBeforeCommit)
            || !command.request().is_empty()
            || store.log().last_log_id() != store.index().state().applied
        {
            return;
        }
        let super_version = store.super_version();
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
            log_index: 0,
            location: ValueLocation::Inline(put.value),
        };
        let change = Change {
            revision,
            key: put.key,
            old,
            new: Some(new),
        };
        self.publish(vec![change], &Origin::of(&super_version), revision);
    }
}
