//! Reads the events for one client's watches.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;

use futures::FutureExt;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::consume_budget;

use super::WatchId;
use super::change_index::FoundChanges;
use super::event::{EventReader, ReadError, WatchReaders};
use super::history::{EVENTS_MAX, Page, PageRequest};
use super::hub::{Notification, WatchHub, WatcherId};
use super::selection::{Selection, Watch};
use crate::metrics::{WATCH_STREAMS, WATCHES};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Revision 1 is the empty store, and has no events.
const FIRST_EVENT_REVISION: u64 = 2;
/// How many times a round may wait for the change index, so that a long replay does not block watches that
/// are keeping up.
const INDEX_WAITS_MAX: usize = 2;

/// The next events of a watch, or its cancellation.
pub enum Update {
    /// All events of the watch in one or more revisions; never empty.
    Events(EventReader),
    /// The history lacks its next events, and the watch has ended. A new one can start at this revision.
    Compacted(u64),
}

struct WatchState {
    watch: Watch,
    /// All its events before this revision were returned.
    next: u64,
    /// The hub reports its first event after this revision. `None` if the hub has done so.
    subscribed_at: Option<u64>,
    /// GC has moved one of the values in its next events, so they cannot be read from the cache.
    needs_history: bool,
}

/// The remaining work of a round. Each watch is in at most one of the lists after `notifications`.
#[derive(Default)]
struct Round {
    notifications: VecDeque<Notification>,
    /// Watches that look for their next events.
    ready: VecDeque<WatchId>,
    /// Watches whose next revision is not in the change index, with this revision.
    unindexed: Vec<(u64, WatchId)>,
    index_waits: usize,
    /// Watches that have found their next events in the history.
    requests: VecDeque<PageRequest>,
    page: Page,
}

/// Any number of watches, which one task reads in rounds. In each round, a watch reads the cache up to the
/// published revision, or one page of the history. Idle watches cost a round nothing.
pub struct Watcher {
    hub: Arc<WatchHub>,
    id: WatcherId,
    changed: Arc<Notify>,
    value_readers: Arc<WatchReaders>,
    watches: BTreeMap<WatchId, WatchState>,
    /// Start revisions of all watches.
    starts: BTreeSet<(u64, WatchId)>,
    /// Next revisions of the watches that are not idle. An idle watch has read up to its subscription.
    unread: BTreeSet<(u64, WatchId)>,
    /// Published revision at the start of the round. No later event was returned.
    published: u64,
    round: Round,
}

impl Watcher {
    /// Creates a watcher without watches. The hub wakes the watchers of a `group` one after another, and
    /// limits their share of the threads.
    pub async fn new(hub: Arc<WatchHub>, group: u64) -> Self {
        WATCH_STREAMS.inc();
        let changed = Arc::<Notify>::default();
        let watcher = Self {
            id: hub.open(group, changed.clone()),
            value_readers: hub.value_readers.for_group(group),
            hub,
            changed,
            watches: BTreeMap::new(),
            starts: BTreeSet::new(),
            unread: BTreeSet::new(),
            published: 0,
            round: Round::default(),
        };
        if !watcher.hub.store.reader().index().state().history.is_on() {
            // Otherwise the first watch would start before changes that neither the cache nor the history
            // has.
            let mut is_skipping = watcher.hub.is_skipping_changes.subscribe();
            let _ = is_skipping.wait_for(|is_skipping| !is_skipping).await;
        }
        watcher
    }

    /// Adds a watch, which reads from the next round on at the latest. `id` must be unused.
    pub fn add(&mut self, id: WatchId, mut watch: Watch) {
        let state = self.hub.store.reader().index().state();
        let is_compacted = state.history.is_on() && watch.start_revision < state.compacted();
        if !is_compacted {
            watch.start_revision = watch.start_revision.max(FIRST_EVENT_REVISION);
            // The last revision of an import has no events either. The locks of etcd's clients watch from the
            // current revision, and would otherwise fail.
            if watch.start_revision == self.hub.store.reader().system().import_state().finish_revision {
                watch.start_revision += 1;
            }
        }
        planted!("watch-misses-start" => watch.start_revision = watch.start_revision.max(state.revision + 1));
        let next = watch.start_revision;
        let state = WatchState {
            next,
            subscribed_at: Some(self.hub.subscribe(self.id, id, &watch)),
            // All members refuse a compacted revision, even one that is still in their cache.
            needs_history: is_compacted,
            watch,
        };
        assert!(self.watches.insert(id, state).is_none(), "watch {id} exists");
        self.starts.insert((next, id));
        self.advance(id, next);
        WATCHES.inc();
    }

    /// Removes a watch, if it exists.
    pub fn remove(&mut self, id: WatchId) {
        if let Some(state) = self.watches.remove(&id) {
            self.hub.unsubscribe(self.id, id, &state.watch);
            self.starts.remove(&(state.watch.start_revision, id));
            self.unread.remove(&(state.next, id));
            // A new watch may get the same id.
            self.round.requests.retain(|request| request.id != id);
            self.round.page.selections.retain(|(other, _)| *other != id);
            WATCHES.dec();
        }
    }

    /// Waits until a watch may have events. Cancel-safe.
    pub async fn changed(&self) {
        if self.is_behind() {
            return tokio::task::yield_now().await;
        }
        if let Some((next, _)) = self.unread.first() {
            self.hub.wake_at(self.id, *next);
        }
        self.changed.notified().await;
    }

    /// Whether a watch has not read all revisions of the last round.
    pub fn is_behind(&self) -> bool {
        self.unread
            .first()
            .is_some_and(|(next, _)| *next <= self.published)
    }

    /// Returns the revision that the hub had published at the start of the round.
    pub fn published(&self) -> u64 {
        self.published
    }

    /// Returns the revision up to which a watch has returned all its events, and no later ones. `None` if it
    /// is behind, or if this member has not reached its start: a client that resumed at the next revision
    /// would receive events twice. Valid between two rounds.
    pub fn progress(&self, id: WatchId) -> Option<u64> {
        let state = self.watches.get(&id)?;
        let is_started = state.watch.start_revision <= self.published + 1;
        planted!("progress-overtakes-event" => return is_started.then(|| self.store_revision()));
        let is_behind = state.next <= self.published && self.unread.contains(&(state.next, id));
        (is_started && !is_behind).then_some(self.published)
    }

    /// Returns [`Watcher::progress`] if there are watches, and all have it.
    pub fn common_progress(&self) -> Option<u64> {
        let last_to_start = self.starts.last()?;
        let slowest = self.unread.first().unwrap_or(last_to_start);
        self.progress(slowest.1).and(self.progress(last_to_start.1))
    }

    /// Starts a round, after the previous one has ended.
    pub fn start_round(&mut self) {
        let batch = self.hub.take_notifications(self.id);
        self.round.notifications = batch.notifications;
        self.published = batch.published;
        let behind = self.unread.range(..=(self.published, WatchId::MAX));
        // The newest first, because their events are in the cache.
        self.round.ready = behind.rev().map(|(_, id)| *id).collect();
    }

    /// Returns the next update of this round; `None` at its end. Not cancel-safe.
    ///
    /// Errors: a value or the history cannot be read. The watcher must not be used again.
    pub async fn next(&mut self) -> Result<Option<(WatchId, Update)>, ReadError> {
        self.next_unless(std::future::pending()).await
    }

    /// Like [`Watcher::next`], but stops waiting for the change index when the client asks for a `new_watch`.
    /// Watches that resume together must pass through the history together, or else each reads it again.
    pub async fn next_unless(
        &mut self,
        new_watch: impl Future<Output = ()>,
    ) -> Result<Option<(WatchId, Update)>, ReadError> {
        let mut new_watch = pin!(new_watch);
        loop {
            // Otherwise many watches would block a thread that Raft also needs.
            consume_budget().await;
            let update = if let Some((id, selection)) = self.round.page.selections.pop_front() {
                self.read_page(id, selection).await?
            } else if let Some(id) = self.next_ready().await {
                self.read(id).await?
            } else if !self.round.requests.is_empty() {
                self.load_page().await?;
                None
            } else if !self.round.unindexed.is_empty() && self.round.index_waits < INDEX_WAITS_MAX {
                tokio::select! {
                    biased;
                    () = &mut new_watch => self.round.index_waits = INDEX_WAITS_MAX,
                    loaded = self.load_index() => loaded?,
                }
                None
            } else {
                self.round = Round::default();
                return Ok(None);
            };
            if update.is_some() {
                return Ok(update);
            }
        }
    }

    /// Takes back the last update before it was read, and frees all loaded events. The watcher returns them
    /// again later.
    pub fn rewind(&mut self, id: WatchId, events: EventReader) {
        self.round.page = Page::default();
        self.advance(id, events.first_revision);
        self.watches
            .entry(id)
            .and_modify(|state| state.needs_history = !events.is_cached);
        if self.round.ready.front() != Some(&id) {
            self.round.ready.push_front(id);
        }
    }

    /// Returns the next watch that looks for its events, unless the requests already fill a page.
    async fn next_ready(&mut self) -> Option<WatchId> {
        let requested = self.round.requests.iter().map(|request| request.revisions.len());
        if requested.sum::<usize>() >= EVENTS_MAX {
            return None;
        }
        while let Some(Notification { revision, watches }) = self.round.notifications.front_mut() {
            let Some(id) = watches.pop_first() else {
                self.round.notifications.pop_front();
                continue;
            };
            if let Some(state) = self.watches.get_mut(&id) {
                state.subscribed_at = None;
                if !self.unread.contains(&(state.next, id)) {
                    state.next = state.next.max(*revision);
                    self.unread.insert((state.next, id));
                    return Some(id);
                }
            }
            consume_budget().await;
        }
        self.round.ready.pop_front()
    }

    /// Reads the next events of a watch from the cache, or adds the watch to another list of the round.
    async fn read(&mut self, id: WatchId) -> Result<Option<(WatchId, Update)>, ReadError> {
        let Some(state) = self.watches.get_mut(&id) else {
            return Ok(None);
        };
        let (first, last) = (
            state.next,
            self.published.min(state.subscribed_at.unwrap_or(u64::MAX)),
        );
        if first > last {
            return Ok(None);
        }
        let watch = &state.watch;
        let cache = &self.hub.cache;
        let scanned = (cache.read().events_from(first))
            .filter(|_| !state.needs_history)
            .map(|events| watch.scan(events, last));
        if let Some(Some(selection)) = scanned {
            return self.deliver(id, selection, true).await;
        }
        if scanned.is_none()
            && let oldest = self.hub.store.reader().index().state().oldest_changes()
            && first < oldest
        {
            self.remove(id);
            return Ok(Some((id, Update::Compacted(oldest))));
        }
        let Some(FoundChanges { changes, last }) = self.hub.change_index.find(watch, first..=last) else {
            self.round.unindexed.push((first, id));
            return Ok(None);
        };
        let cached = (cache.read().get(&changes))
            .filter(|_| !state.needs_history || changes.is_empty())
            .and_then(|events| watch.scan(events, last));
        if let Some(selection) = cached {
            drop(changes);
            return self.deliver(id, selection, true).await;
        }
        state.needs_history = false;
        let by_revision = changes.chunk_by(|a, b| a.revision == b.revision);
        let revisions = by_revision.map(|changes| changes[0].revision);
        self.round.requests.push_back(PageRequest {
            id,
            watch: watch.clone(),
            revisions: revisions.collect(),
            last,
        });
        Ok(None)
    }

    /// Extends the change index for the newest and for the oldest watch that needs it, and lets all try
    /// again.
    async fn load_index(&mut self) -> Result<(), ReadError> {
        let unindexed = std::mem::take(&mut self.round.unindexed);
        for (revision, _) in unindexed.iter().max().into_iter().chain(unindexed.iter().min()) {
            self.hub.change_index.load(*revision, self.published).await?;
        }
        self.round.ready.extend(unindexed.iter().map(|(_, id)| id));
        self.round.index_waits += 1;
        Ok(())
    }

    async fn load_page(&mut self) -> Result<(), ReadError> {
        let mut requests = std::mem::take(&mut self.round.requests);
        let index = self.hub.change_index.clone();
        let seeks = move |request: &PageRequest| index.seeks(&request.watch, &request.revisions);
        let read = move |super_version: &_| Ok((Page::read(super_version, &mut requests, seeks)?, requests));
        let readers = self.hub.history_readers.for_group(self.id.group);
        (self.round.page, self.round.requests) = readers.run(read).await?;
        planted!("slow-watch-loses-event" => self.skip_revision());
        Ok(())
    }

    /// Returns the first response with the events that a watch has in the page.
    async fn read_page(
        &mut self,
        id: WatchId,
        Selection { mut events, last }: Selection,
    ) -> Result<Option<(WatchId, Update)>, ReadError> {
        let selection = self.watches[&id].watch.scan(events.iter(), last);
        let selection = selection.expect("the watch selects all of them");
        let read_to = selection.last;
        events.drain(..selection.events.len());
        let update = self.deliver(id, selection, false).await?;
        if update.is_some() && read_to < last {
            let rest = Selection { events, last };
            self.round.page.selections.push_front((id, rest));
        }
        Ok(update)
    }

    /// Returns the update with the selected events, unless there are none, or GC has moved a value.
    async fn deliver(
        &mut self,
        id: WatchId,
        Selection { events, last }: Selection,
        is_cached: bool,
    ) -> Result<Option<(WatchId, Update)>, ReadError> {
        let state = self.watches.get_mut(&id).expect("the watch has selected them");
        let mut update = None;
        if !events.is_empty() {
            let mut reader =
                match EventReader::open(&self.value_readers, events, state.watch.prev_kv, is_cached).await {
                    Err(ReadError::Moved) => {
                        state.needs_history = true;
                        return Ok(None);
                    }
                    opened => opened?,
                };
            reader.memory_bytes += if is_cached { 0 } else { self.round.page.bytes };
            update = Some((id, Update::Events(reader)));
        }
        self.advance(id, last + 1);
        if is_cached && last < self.published {
            self.round.ready.push_front(id);
        }
        Ok(update)
    }

    /// Sets the next revision of a watch, and subscribes it if it has caught up.
    fn advance(&mut self, id: WatchId, next: u64) {
        let state = self.watches.get_mut(&id).expect("the watch exists");
        self.unread
            .remove(&(std::mem::replace(&mut state.next, next), id));
        if state.subscribed_at.is_none() && next > self.published {
            state.subscribed_at = Some(self.hub.subscribe(self.id, id, &state.watch));
        }
        if state.subscribed_at.is_none_or(|revision| next <= revision) {
            self.unread.insert((next, id));
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        let hub = self.hub.clone();
        let watcher = self.id;
        let watches = std::mem::take(&mut self.watches);
        hub.close(watcher);
        WATCH_STREAMS.dec();
        let mut removal = Box::pin(async move {
            for (id, state) in watches {
                hub.unsubscribe(watcher, id, &state.watch);
                WATCHES.dec();
                consume_budget().await;
            }
        });
        // Continues in another task if there are too many watches to remove them without yielding.
        if (&mut removal).now_or_never().is_none()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(removal);
        }
    }
}
