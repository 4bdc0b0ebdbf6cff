//! The events of the most recent revisions. Watches that keep up with the writes read only these.

use std::collections::VecDeque;
use std::sync::Arc;

use super::event::Event;

/// All events from one revision up to the published one.
pub(super) struct EventCache {
    bytes_max: usize,
    /// Includes the values, even if no watch has read them yet.
    bytes: usize,
    first_revision: u64,
    events: VecDeque<Arc<Event>>,
}

impl EventCache {
    /// Creates a cache for the events after `revision`.
    pub(super) fn new(revision: u64, bytes_max: usize) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            first_revision: revision + 1,
            events: VecDeque::new(),
        }
    }

    /// Removes all events. The next one follows `revision`.
    pub(super) fn reset(&mut self, revision: u64) {
        *self = Self::new(revision, self.bytes_max);
    }

    /// Adds the next event, and evicts the oldest revisions if the cache is full.
    pub(super) fn push(&mut self, event: Event) {
        // The first events of a large revision have already been evicted.
        if event.revision() < self.first_revision {
            return;
        }
        self.bytes += event.bytes();
        self.events.push_back(Arc::new(event));
        while let Some(oldest) = self
            .events
            .pop_front_if(|oldest| self.bytes > self.bytes_max || oldest.revision() < self.first_revision)
        {
            self.bytes -= oldest.bytes();
            self.first_revision = oldest.revision() + 1;
        }
    }

    /// Whether the cache has all events from `revision` on.
    pub(super) fn has(&self, revision: u64) -> bool {
        revision >= self.first_revision
    }

    /// Returns the events from `revision` on; `None` if some are missing.
    pub(super) fn events_from(&self, revision: u64) -> Option<impl Iterator<Item = &Arc<Event>>> {
        let start = self.events.partition_point(|event| event.revision() < revision);
        self.has(revision).then(|| self.events.range(start..))
    }
}
