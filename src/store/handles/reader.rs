//! Read access to the live store.

use std::sync::Arc;

use arc_swap::ArcSwap;
use nezha_vlog::Log;
use tokio::sync::Notify;

use super::system_cache::SystemCache;
use crate::data_dir::DataDir;
use crate::executor::Executor;
use crate::index::{Index, IndexError};
use crate::marks::{Difference, Marks};
use crate::read::pins::ReaderPins;
use crate::read::super_version::SuperVersion;

/// Reads the live store, and follows it when a snapshot replaces it. Readers record the corruption and the
/// differences that they find in its [`Marks`].
pub struct StoreReader {
    data: Arc<DataDir>,
    executor: Executor,
    log: Log,
    super_version: ArcSwap<SuperVersion>,
    system: Arc<SystemCache>,
    reader_pins: ReaderPins,
    /// Notified when a difference is set or cleared.
    difference_changed: Notify,
}

impl StoreReader {
    pub(crate) fn new(
        data: Arc<DataDir>,
        executor: Executor,
        super_version: SuperVersion,
    ) -> Result<Self, IndexError> {
        Ok(Self {
            data,
            executor,
            log: super_version.log.clone(),
            system: Arc::new(SystemCache::read(super_version.index())?),
            super_version: ArcSwap::from_pointee(super_version),
            reader_pins: ReaderPins::default(),
            difference_changed: Notify::new(),
        })
    }

    /// Gives `new` to all further reads, and returns the old read state. The caller holds the commit lock.
    pub(crate) fn replace_super_version(&self, new: Arc<SuperVersion>) -> Arc<SuperVersion> {
        self.super_version.swap(new)
    }

    /// Returns the executor for reads that block.
    pub fn executor(&self) -> &Executor {
        &self.executor
    }

    /// Returns the data directory.
    pub fn data(&self) -> &Arc<DataDir> {
        &self.data
    }

    /// Returns the Raft log.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Returns the users, the alarms, and the progress of backups and imports.
    pub fn system(&self) -> &Arc<SystemCache> {
        &self.system
    }

    /// Pins and returns the current read state. A long reader also registers in [`StoreReader::reader_pins`].
    pub fn super_version(&self) -> Arc<SuperVersion> {
        self.super_version.load_full()
    }

    /// Returns the live index. To read values too, use [`StoreReader::super_version`].
    pub fn index(&self) -> Arc<dyn Index> {
        Arc::clone(&self.super_version.load().index)
    }

    /// Returns the last applied log index of the live index; 0 before the first.
    pub fn applied_index(&self) -> u64 {
        self.index().state().applied.map_or(0, |id| id.index)
    }

    /// Returns the pins of long readers.
    pub fn reader_pins(&self) -> &ReaderPins {
        &self.reader_pins
    }

    /// Returns the marks of the live store.
    pub fn marks(&self) -> Arc<Marks> {
        Arc::clone(&self.super_version.load().marks)
    }

    /// Whether a majority of the replicas has other keys than the live store. Cheap enough for each request.
    pub fn is_minority(&self) -> bool {
        self.super_version.load().marks.is_minority()
    }

    /// Whether the live store has given up its keys for a snapshot. Cheap enough for each request.
    pub fn is_discarded(&self) -> bool {
        self.super_version.load().index.is_discarded()
    }

    /// Waits until [`StoreReader::is_minority`] is true.
    pub async fn wait_minority(&self) {
        loop {
            let changed = self.difference_changed.notified();
            if self.is_minority() {
                return;
            }
            changed.await;
        }
    }

    /// Records the verdict of `kvctl check replicas` on the live store, and returns whether it is durable.
    /// Blocking.
    pub fn set_checked_difference(&self, difference: Option<Difference>) -> bool {
        let is_saved = self.marks().set_checked_difference(difference);
        self.difference_changed.notify_waiters();
        is_saved
    }

    /// Records the verdict of the background comparison on store `number`, unless a snapshot has replaced it,
    /// or its mark [is checked](Difference::is_checked). Blocking.
    pub fn set_difference(&self, number: u64, difference: Option<Difference>) {
        let super_version = self.super_version();
        if super_version.number == number {
            super_version.marks.set_difference(difference);
            self.difference_changed.notify_waiters();
        }
    }
}
