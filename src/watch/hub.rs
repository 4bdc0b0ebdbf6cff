//! Receives the changes from apply, and notifies the watches that have events.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use nezha_vlog::Entry;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};

use super::WatchId;
use super::cache::EventCache;
use super::event::{Event, Origin, Readers};
use super::range_index::{KeyRange, RangeIndex};
use crate::metrics::{WATCH_EVENTS, WATCH_HISTORY_READS, WATCH_STREAMS, WATCHES};
use nezha_store::index::IndexError;
use nezha_store::{ApplyContext, ApplyResult, Change, Store};

/// Identifies a watcher: its group, and a unique number.
pub(super) type WatcherId = (u64, u64);
/// For each watch, the revisions in which it may have unread events.
pub(super) type Unread = BTreeMap<WatchId, RangeInclusive<u64>>;

/// Adds later revisions to those that a watch has not read.
pub(super) fn add_unread(unread: &mut Unread, id: WatchId, revisions: &RangeInclusive<u64>) {
    let known = unread.entry(id).or_insert_with(|| revisions.clone());
    *known = *known.start()..=*revisions.end();
}

/// Connects apply with the watchers of one member.
pub struct Hub {
    pub(super) readers: Readers,
    /// Receives the events of a revision before it is published.
    pub(super) cache: RwLock<EventCache>,
    registry: Mutex<Registry>,
    /// Whether apply is running without listing its changes, because there was no watcher when it started.
    pub(super) is_skipping_changes: watch::Sender<bool>,
}

#[derive(Default)]
struct Registry {
    /// All watches have been notified of their events up to this revision. The store may already have later
    /// ones.
    published: u64,
    watches: RangeIndex<(WatcherId, WatchId)>,
    inboxes: HashMap<WatcherId, Inbox>,
    last_watcher: u64,
}

/// Notifications that a watcher has not taken yet.
struct Inbox {
    unread: Unread,
    changed: Arc<Notify>,
}

fn notify(
    inboxes: &mut HashMap<WatcherId, Inbox>,
    watch: (WatcherId, WatchId),
    revisions: &RangeInclusive<u64>,
) {
    if let Some(inbox) = inboxes.get_mut(&watch.0) {
        if inbox.unread.is_empty() {
            inbox.changed.notify_one();
        }
        add_unread(&mut inbox.unread, watch.1, revisions);
    }
}

impl Hub {
    /// Creates the hub of `store`. `cache_bytes` limits the memory of recent events.
    pub fn new(store: Arc<Store>, cache_bytes: u64) -> Self {
        // The metrics exist before the first watch.
        [&WATCH_STREAMS, &WATCHES].iter().for_each(|gauge| gauge.add(0));
        [&WATCH_EVENTS, &WATCH_HISTORY_READS]
            .iter()
            .for_each(|counter| counter.inc_by(0));
        let published = store.index().revision();
        let cache_bytes = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        Self {
            readers: Readers::new(store),
            cache: RwLock::new(EventCache::new(published, cache_bytes)),
            registry: Mutex::new(Registry {
                published,
                ..Registry::default()
            }),
            is_skipping_changes: watch::Sender::new(false),
        }
    }

    /// Calls [`Store::apply`], and publishes the changes. Calls of this and of [`Hub::publish_snapshot`] must
    /// not overlap.
    pub fn apply(
        &self,
        entries: Vec<Entry>,
        context: ApplyContext<'_>,
    ) -> Result<Vec<ApplyResult>, IndexError> {
        let store = &self.readers.store;
        let origin = Origin::of(&store.super_version());
        let has_watchers = {
            let registry = self.registry.lock();
            self.is_skipping_changes.send_replace(registry.inboxes.is_empty());
            !registry.inboxes.is_empty()
        };
        let changes = RefCell::new(Vec::new());
        let collect = |list| changes.borrow_mut().extend(list);
        let context = ApplyContext {
            on_changes: has_watchers.then_some(&collect),
            ..context
        };
        let results = store.apply(entries, &context)?;
        self.publish(changes.into_inner(), &origin, store.index().revision());
        self.is_skipping_changes.send_replace(false);
        Ok(results)
    }

    /// Publishes the revisions of an installed snapshot. All watches read them from the history.
    pub fn publish_snapshot(&self) {
        let super_version = self.readers.store.super_version();
        let revision = super_version.index().revision();
        self.publish(Vec::new(), &Origin::of(&super_version), revision);
    }

    /// Publishes the revisions up to `revision`. Unless `changes` has all of them, every watch searches the
    /// history.
    pub(super) fn publish(&self, changes: Vec<Change>, origin: &Origin, revision: u64) {
        let mut registry = self.registry.lock();
        let Registry {
            published,
            watches,
            inboxes,
            ..
        } = &mut *registry;
        if revision <= *published {
            return;
        }
        let first = std::mem::replace(published, revision) + 1;
        // Counts the revisions, because a bump can leave a gap anywhere in the batch.
        if changes.chunk_by(|a, b| a.revision == b.revision).count() as u64 != revision + 1 - first {
            self.cache.write().reset(revision);
            return watches
                .values()
                .for_each(|watch| notify(inboxes, *watch, &(first..=revision)));
        }
        // Each watch is notified once for all changes.
        let mut changed = HashMap::new();
        let mut cache = self.cache.write();
        for change in changes {
            for (range, watches) in watches.find(&change.key) {
                let found = changed.entry(range).or_insert((watches, change.revision, 0));
                found.2 = change.revision;
            }
            cache.push(Event::new(change, origin, true));
        }
        drop(cache);
        for (watches, first, last) in changed.into_values() {
            watches
                .iter()
                .for_each(|watch| notify(inboxes, *watch, &(first..=last)));
        }
    }

    /// Registers a watcher. `changed` is notified when one of its watches has unread revisions.
    pub(super) fn open(&self, group: u64, changed: Arc<Notify>) -> WatcherId {
        let mut registry = self.registry.lock();
        registry.last_watcher += 1;
        let (id, unread) = ((group, registry.last_watcher), Unread::new());
        registry.inboxes.insert(id, Inbox { unread, changed });
        id
    }

    /// Removes a watcher that has no watches.
    pub(super) fn close(&self, watcher: WatcherId) {
        self.registry.lock().inboxes.remove(&watcher);
    }

    /// Adds a watch, and notifies it of the revisions from `start` on that are already published.
    pub(super) fn add(&self, watcher: WatcherId, id: WatchId, range: &KeyRange, start: u64) {
        let mut registry = self.registry.lock();
        registry.watches.insert(range, (watcher, id));
        let past = start..=registry.published;
        if !past.is_empty() {
            notify(&mut registry.inboxes, (watcher, id), &past);
        }
    }

    pub(super) fn remove(&self, watcher: WatcherId, id: WatchId, range: &KeyRange) {
        let mut registry = self.registry.lock();
        registry.watches.remove(range, &(watcher, id));
        if let Some(inbox) = registry.inboxes.get_mut(&watcher) {
            inbox.unread.remove(&id);
        }
    }

    /// Takes the notifications of a watcher. Also returns the revision up to which they are complete.
    pub(super) fn take_unread(&self, watcher: WatcherId) -> (Unread, u64) {
        let mut registry = self.registry.lock();
        let inbox = registry.inboxes.get_mut(&watcher);
        let unread = inbox.map(|inbox| std::mem::take(&mut inbox.unread));
        (unread.unwrap_or_default(), registry.published)
    }
}
