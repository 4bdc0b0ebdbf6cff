//! Reads the events of the watches of one client.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

use tokio::sync::Notify;

use super::WatchId;
use super::event::{Event, EventReader, PIECE_BYTES, ReadError};
use super::history::Page;
use super::hub::{Hub, Unread, WatcherId, add_unread};
use super::range_index::KeyRange;
use crate::metrics::{WATCH_EVENTS, WATCH_STREAMS, WATCHES};

planted!(mod "../../jepsen/planted/watch.rs");

/// Number of events after which a watch releases the cache at the next revision, so that it does not delay
/// apply.
const EXAMINED_MAX: usize = 4096;
/// Revision 1 is the empty store, and has no events.
const FIRST_EVENT_REVISION: u64 = 2;

/// Selects events.
#[derive(Debug, Clone)]
pub struct Watch {
    /// Their keys.
    pub range: KeyRange,
    /// Their first revision. It may be in the past or in the future.
    pub start_revision: u64,
    /// Whether puts are omitted.
    pub no_puts: bool,
    /// Whether deletes are omitted.
    pub no_deletes: bool,
    /// Whether events have the previous value.
    pub prev_kv: bool,
}

impl Watch {
    /// Selects all events of `range` from `start_revision` on, without previous values.
    pub fn new(range: KeyRange, start_revision: u64) -> Self {
        Self {
            range,
            start_revision,
            no_puts: false,
            no_deletes: false,
            prev_kv: false,
        }
    }

    /// Selects from `events` up to revision `last`. Stops early, but only between two revisions. Also returns
    /// the last revision that it has examined.
    fn select<'a>(&self, events: impl Iterator<Item = &'a Arc<Event>>, last: u64) -> (Vec<Arc<Event>>, u64) {
        let (mut selected, mut bytes) = (Vec::new(), 0);
        // The revision that is being examined, and the number of selected events before it.
        let (mut revision, mut complete) = (0, 0);
        for (examined, event) in events.take_while(|event| event.revision() <= last).enumerate() {
            if event.revision() > revision {
                if examined >= EXAMINED_MAX || bytes >= PIECE_BYTES {
                    return (selected, revision);
                }
                (revision, complete) = (event.revision(), selected.len());
            }
            let is_omitted = [self.no_deletes, self.no_puts][usize::from(event.change.new.is_some())];
            if is_omitted || !self.range.contains(&event.change.key) {
                continue;
            }
            bytes += event.encoded_len_max(self.prev_kv);
            // A large revision gets its own response, which the client may then still accept.
            if bytes > PIECE_BYTES && complete > 0 {
                selected.truncate(complete);
                return (selected, revision - 1);
            }
            selected.push(event.clone());
        }
        (selected, last)
    }
}

/// The next events of a watch, or its cancellation.
pub enum Update {
    /// Its next events.
    Events(EventReader),
    /// The history lacks its next events, and the watch has ended. A new one can start at this revision.
    Compacted(u64),
}

struct WatchState {
    watch: Watch,
    /// Gc has moved a value of its next events, so the cache is of no use for them.
    needs_history: bool,
    /// Value of [`Watcher::rounds`] when the watch was added.
    added_in_round: u64,
}

/// Source of the events of a watch in a round. Reads of the cache run first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Cache,
    History,
}

/// Any number of watches, which one task reads in rounds. In each round, a watch reads the cache up to the
/// published revision, or one page of the history.
pub struct Watcher {
    hub: Arc<Hub>,
    id: WatcherId,
    changed: Arc<Notify>,
    watches: BTreeMap<WatchId, WatchState>,
    unread: Unread,
    /// Published revision at the start of the round. Apart from `unread`, all events up to it were returned.
    published: u64,
    /// Number of started rounds.
    rounds: u64,
    /// Watches that still read in this round.
    round: VecDeque<(WatchId, Source)>,
    /// Events of the watches that read the history in this round.
    page: Option<Page>,
}

impl Watcher {
    /// Creates a watcher without watches. The hub wakes the watchers of a `group` one after another.
    pub async fn new(hub: Arc<Hub>, group: u64) -> Self {
        WATCH_STREAMS.inc();
        let changed = Arc::<Notify>::default();
        let watcher = Self {
            id: hub.open(group, changed.clone()),
            hub,
            changed,
            watches: BTreeMap::new(),
            unread: Unread::new(),
            published: 0,
            rounds: 0,
            round: VecDeque::new(),
            page: None,
        };
        if !watcher.hub.readers.store.index().state().history.is_on() {
            // Otherwise the first watch would start before changes that neither the cache nor the history
            // has.
            let mut is_skipping = watcher.hub.is_skipping_changes.subscribe();
            let _ = is_skipping.wait_for(|is_skipping| !is_skipping).await;
        }
        watcher
    }

    /// Adds a watch, which reads from the next round on. `id` must be unused.
    pub fn add(&mut self, id: WatchId, mut watch: Watch) {
        let state = self.hub.readers.store.index().state();
        let is_compacted = state.history.is_on() && watch.start_revision < state.compacted();
        if !is_compacted {
            watch.start_revision = watch.start_revision.max(FIRST_EVENT_REVISION);
        }
        planted!("watch-misses-start" => watch.start_revision = watch.start_revision.max(state.revision + 1));
        self.hub.add(self.id, id, &watch.range, watch.start_revision);
        let state = WatchState {
            // All members refuse a compacted revision, even one that is still in their cache.
            needs_history: is_compacted,
            added_in_round: self.rounds,
            watch,
        };
        assert!(self.watches.insert(id, state).is_none(), "watch {id} exists");
        WATCHES.inc();
    }

    /// Removes a watch, if it exists.
    pub fn remove(&mut self, id: WatchId) {
        if let Some(state) = self.watches.remove(&id) {
            self.hub.remove(self.id, id, &state.watch.range);
            self.unread.remove(&id);
            WATCHES.dec();
        }
    }

    /// Waits until a watch may have events. Cancel-safe.
    pub async fn changed(&self) {
        if self.is_behind() {
            return tokio::task::yield_now().await;
        }
        self.changed.notified().await;
    }

    /// Whether a watch has not read all revisions of the last round.
    pub fn is_behind(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Returns the revision that the hub had published at the start of the round.
    pub fn published(&self) -> u64 {
        self.published
    }

    /// Returns the revision up to which a watch has returned all its events, and no later ones. `None` if it
    /// is behind, or if this member has not reached its start: a client that resumed at the next revision
    /// would receive events twice.
    pub fn progress(&self, id: WatchId) -> Option<u64> {
        let state = self.watches.get(&id)?;
        let is_started =
            state.added_in_round < self.rounds && state.watch.start_revision <= self.published + 1;
        planted!("progress-overtakes-event" => return is_started.then(|| self.store_revision()));
        (is_started && !self.unread.contains_key(&id)).then_some(self.published)
    }

    /// Starts a round, after the previous one has ended.
    pub fn start_round(&mut self) {
        self.rounds += 1;
        let unread;
        (unread, self.published) = self.hub.take_unread(self.id);
        for (id, revisions) in unread {
            let revisions = self.watches[&id].watch.start_revision.max(*revisions.start())..=*revisions.end();
            if !revisions.is_empty() {
                add_unread(&mut self.unread, id, &revisions);
            }
        }
        let cache = self.hub.cache.read();
        for (id, revisions) in &self.unread {
            let is_cached = cache.has(*revisions.start()) && !self.watches[id].needs_history;
            self.round
                .push_back((*id, if is_cached { Source::Cache } else { Source::History }));
        }
        if self.rounds.is_multiple_of(2) {
            // In every second round, only the watches with the newest start read the history, so that a long
            // replay does not block them.
            let start = |id: &WatchId| *self.unread[id].start();
            let behind = self.round.iter().filter(|(_, source)| *source == Source::History);
            let newest = behind.map(|(id, _)| start(id)).max();
            self.round
                .retain(|(id, source)| *source == Source::Cache || Some(start(id)) == newest);
        }
        self.round.make_contiguous().sort_by_key(|(_, source)| *source);
    }

    /// Returns the next update of this round; `None` at its end. Not cancel-safe.
    ///
    /// Errors: a value or the history cannot be read. The watcher must not be used again.
    pub async fn next(&mut self) -> Result<Option<(WatchId, Update)>, ReadError> {
        while let Some(&(id, source)) = self.round.front() {
            if source == Source::History && self.page.is_none() {
                self.page = Some(self.read_page().await?);
            }
            if let Some(update) = self.read(id).await? {
                return Ok(Some((id, update)));
            }
        }
        self.page = None;
        Ok(None)
    }

    /// Reads the history for the rest of the round.
    async fn read_page(&mut self) -> Result<Page, ReadError> {
        let mut watches = Vec::new();
        for (id, _) in &self.round {
            let (Some(state), Some(unread)) = (self.watches.get_mut(id), self.unread.get_mut(id)) else {
                continue;
            };
            planted!("slow-watch-loses-event" => bugs::skip_revision(&state.watch, unread));
            state.needs_history = false;
            watches.push((state.watch.range.clone(), unread.clone()));
        }
        let read = move |super_version: &_| {
            Page::read(super_version, &watches).map_err(|e| ReadError::Store(e.into()))
        };
        self.hub.readers.run(read).await
    }

    /// Reads the next events of the first watch of the round, or removes the watch from the round.
    async fn read(&mut self, id: WatchId) -> Result<Option<Update>, ReadError> {
        let (Some(state), Some(unread)) = (self.watches.get_mut(&id), self.unread.get(&id)) else {
            self.round.pop_front();
            return Ok(None);
        };
        let (first, last) = unread.clone().into_inner();
        let selected = match &self.page {
            Some(page) if first < page.oldest_revision => {
                let oldest = page.oldest_revision;
                self.remove(id);
                return Ok(Some(Update::Compacted(oldest)));
            }
            Some(page) => (first <= page.last_revision).then(|| {
                state
                    .watch
                    .select(page.events_from(first), last.min(page.last_revision))
            }),
            None => {
                let cache = self.hub.cache.read();
                cache
                    .events_from(first)
                    .map(|events| state.watch.select(events, last))
            }
        };
        let Some((events, read_to)) = selected else {
            self.round.pop_front();
            return Ok(None);
        };
        if events.is_empty() {
            // Otherwise a long search would block a thread that Raft also needs.
            tokio::task::consume_budget().await;
            self.set_unread(id, read_to + 1..=last);
            return Ok(None);
        }
        let count = events.len() as u64;
        match EventReader::open(&self.hub.readers, events, state.watch.prev_kv).await {
            Ok(mut reader) => {
                WATCH_EVENTS.inc_by(count);
                reader.is_cached = self.page.is_none();
                reader.memory_bytes += self.page.as_ref().map_or(0, |page| page.bytes);
                self.set_unread(id, read_to + 1..=last);
                Ok(Some(Update::Events(reader)))
            }
            Err(ReadError::Moved) => {
                state.needs_history = true;
                self.round.pop_front();
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    fn set_unread(&mut self, id: WatchId, revisions: RangeInclusive<u64>) {
        if revisions.is_empty() {
            self.unread.remove(&id);
        } else {
            self.unread.insert(id, revisions);
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        while let Some(id) = self.watches.keys().next() {
            self.remove(*id);
        }
        self.hub.close(self.id);
        WATCH_STREAMS.dec();
    }
}
