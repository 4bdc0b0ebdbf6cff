//! Writes the files of a received snapshot into a new store, while the old one is still live.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use nezha_gc::SegmentWriter;
use nezha_gc::plan::{LEVEL_BOTTOM, LEVEL_HISTORY};
use nezha_vlog::{Log, LogId, SegmentId, decode_record};
use parking_lot::Mutex;

use super::format::KeyMeta;
use crate::apply::account;
use crate::data_dir::DataDir;
use crate::data_dir::disk_budget::DiskBudget;
use crate::error::StoreError;
use crate::history::{HistoryWriter, PastChange};
use crate::index::{AppliedState, Bucket, Engine, Index, IndexEntry, ValueLocation, WriteSet};
use crate::read::super_version::RemoteRecords;
use crate::read::super_version::SuperVersion;
use crate::{Store, StoreOptions, open_super_version, system};

/// Limits of one write of the index: this many times `relocate_keys`, or this many bytes.
const BATCH_RELOCATIONS: usize = 8;
const BATCH_BYTES_MAX: usize = 1 << 20;

/// Writes the files of a snapshot that is being received.
///
/// If it is dropped before [`SnapshotStager::finish`], [`Store::delete_obsolete_files`] deletes its files.
///
/// Memory: one batch of index entries, and the write buffer of one value segment. Blocking: every method.
pub(crate) struct SnapshotStager {
    data: Arc<DataDir>,
    engine: Arc<dyn Engine>,
    disk_budget: Arc<DiskBudget>,
    log: Log,
    remote_records: RemoteRecords,
    options: StoreOptions,
    index: Arc<dyn Index>,
    state: AppliedState,
    entries: Vec<(Bytes, Option<IndexEntry>)>,
    entries_bytes: usize,
    system: Vec<(Bytes, Option<Bytes>)>,
    live_delta: BTreeMap<SegmentId, i64>,
    history: HistoryWriter,
    segment: Option<SegmentWriter>,
    last_key: Option<Bytes>,
    /// Must be the last field: the index must be closed before the directory may be deleted.
    dir_guard: StoreDirGuard,
}

impl Store {
    /// Creates a store for a new snapshot. Each call uses a new directory.
    pub(crate) fn stage(&self) -> Result<SnapshotStager, StoreError> {
        let number = self.next_store_number();
        let dir_guard = StoreDirGuard {
            number,
            kept: AtomicBool::new(false),
            abandoned_stores: self.abandoned_stores.clone(),
        };
        self.data.create_store_dir(number)?;
        let index = self
            .engine
            .open(&self.data.index_dir(number), self.disk_usage.disk_budget())?;
        // Continue the ids of the live store, so that no id is ever reused.
        let next_value_segment = self.reader.index().state().next_value_segment;
        Ok(SnapshotStager {
            data: Arc::clone(&self.data),
            engine: Arc::clone(&self.engine),
            disk_budget: Arc::clone(self.disk_usage.disk_budget()),
            log: self.log.clone(),
            remote_records: self.remote_records.clone(),
            options: StoreOptions {
                value_segment_bytes: self.value_segment_bytes(),
                ..self.options.clone()
            },
            index,
            state: AppliedState {
                next_value_segment,
                ..AppliedState::default()
            },
            entries: Vec::new(),
            entries_bytes: 0,
            system: Vec::new(),
            live_delta: BTreeMap::new(),
            history: HistoryWriter::default(),
            segment: None,
            last_key: None,
            dir_guard,
        })
    }
}

impl SnapshotStager {
    /// Adds a row of the system table.
    ///
    /// Errors: `InvalidSnapshot` if this build cannot decode it.
    pub(crate) fn push_row(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        system::describe(&key, &value).map_err(|e| invalid(e.to_string()))?;
        planted!("snapshot-misses-users" => if system::describe(&key, &value)?.table == "users" {
            return Ok(());
        });
        self.entries_bytes += 2 * size_of::<Bytes>() + key.len() + value.len();
        self.system.push((key, Some(value)));
        self.write_if_full()
    }

    /// Adds the next key with its value record.
    ///
    /// Errors: `InvalidSnapshot` if the record is corrupt or a delete, if the keys do not ascend, or if
    /// the key is missing in the rows of its lease.
    pub(crate) fn push(&mut self, meta: KeyMeta, record: Bytes) -> Result<(), StoreError> {
        if !self.state.history.buckets.is_empty() {
            return Err(invalid("a key follows the history".to_owned()));
        }
        // All rows precede the keys, which are checked against them.
        if self.last_key.is_none() && !self.system.is_empty() {
            self.commit()?;
        }
        let (key, entry) = self.write_value(meta, record)?;
        if entry.lease != 0 && !system::lease::is_attached(&*self.index, entry.lease, &key)? {
            return Err(invalid(format!(
                "a key is missing in its lease {:x}",
                entry.lease
            )));
        }
        if entry.deadline_ms != 0 {
            let row_key = system::deadline::row_key(entry.deadline_ms, &key);
            self.entries_bytes += row_key.len();
            self.system.push((row_key, Some(Bytes::new())));
        }
        account(
            &mut self.state,
            &mut self.live_delta,
            &key,
            None,
            Some(entry.meta()),
        );
        self.last_key = Some(key.clone());
        self.entries.push((key, Some(entry)));
        self.write_if_full()
    }

    /// Adds the next change of the history, which follows all keys. `old` provides its key and
    /// its old index entry.
    ///
    /// Errors: as [`SnapshotStager::push`].
    pub(crate) fn push_change(
        &mut self,
        bucket: u64,
        mut change: PastChange,
        old: Option<(KeyMeta, Bytes)>,
    ) -> Result<(), StoreError> {
        if self
            .state
            .history
            .buckets
            .last()
            .is_none_or(|last| last.first != bucket)
        {
            self.finish_segment()?;
            self.state.history.buckets.push(Bucket {
                first: bucket,
                bytes: 0,
            });
        }
        if let Some((meta, record)) = old {
            let (key, entry) = self.write_value(meta, record)?;
            change.key = key;
            change.old = Some(entry);
        }
        self.state.history.buckets.last_mut().expect("added above").bytes += change.bytes();
        self.entries_bytes += size_of::<PastChange>() + change.key.len();
        planted!("snapshot-misses-history" => return self.write_if_full());
        self.history.push(bucket, change);
        self.write_if_full()
    }

    /// Verifies a record, writes it to a segment unless its value can be inlined, and returns its key and its
    /// index entry.
    fn write_value(&mut self, meta: KeyMeta, bytes: Bytes) -> Result<(Bytes, IndexEntry), StoreError> {
        let KeyMeta {
            create_revision,
            mod_revision,
            version,
            lease,
            deadline_ms,
        } = meta;
        let record = decode_record(bytes.clone()).map_err(|e| invalid(e.to_string()))?;
        if record.is_delete {
            return Err(invalid("it contains a delete record".to_owned()));
        }
        if self.state.history.buckets.is_empty()
            && self.last_key.as_ref().is_some_and(|last| *last >= record.key)
        {
            return Err(invalid("its keys do not ascend".to_owned()));
        }
        if create_revision > mod_revision || version == 0 {
            return Err(invalid(format!(
                "create revision {create_revision} or version {version} does not match mod revision \
                 {mod_revision}"
            )));
        }
        let stored = record.value.stored_bytes();
        let inline = record.value.codec().is_none() && stored.len() <= self.options.inline_value_max as usize;
        let location = if inline {
            ValueLocation::Inline(Bytes::copy_from_slice(stored))
        } else {
            ValueLocation::At(self.segment()?.append(&bytes).map_err(|e| self.values_error(e))?)
        };
        let entry = IndexEntry {
            location,
            create_revision,
            mod_revision,
            version,
            lease,
            deadline_ms,
            log_index: record.log_index,
        };
        // Copy the key: a slice would keep the whole record in memory.
        let key = Bytes::copy_from_slice(&record.key);
        self.entries_bytes += key.len() + if inline { stored.len() } else { 0 };
        Ok((key, entry))
    }

    fn write_if_full(&mut self) -> Result<(), StoreError> {
        let entries_max = self.options.relocate_keys * BATCH_RELOCATIONS;
        if self.entries.len() >= entries_max || self.entries_bytes >= BATCH_BYTES_MAX {
            self.commit()?;
        }
        if self
            .segment
            .as_ref()
            .is_some_and(|segment| segment.len() >= self.options.value_segment_bytes)
        {
            self.finish_segment()?;
        }
        Ok(())
    }

    /// Completes and syncs the store, and opens it, so that the install is fast. `sent` is the state of the
    /// sender; its counts and segment ids are ignored.
    pub(crate) fn finish(mut self, sent: AppliedState) -> Result<StagedSnapshot, StoreError> {
        self.finish_segment()?;
        let Some(applied) = sent.applied else {
            let reason = "it has no log id".to_owned();
            return Err(StoreError::InvalidSnapshot { reason });
        };
        let received = &self.state.history.buckets;
        if *received != sent.history.buckets {
            return Err(invalid(format!(
                "its history has {received:?}, but the sender has {:?}",
                sent.history.buckets
            )));
        }
        self.history.end_block();
        self.state = AppliedState {
            installed_at: sent.applied,
            keys: self.state.keys,
            live_bytes: self.state.live_bytes,
            saved_bytes: self.state.saved_bytes,
            next_value_segment: self.state.next_value_segment,
            ..sent
        };
        self.commit()?;
        self.index.flush()?;
        let SnapshotStager {
            data,
            engine,
            disk_budget,
            log,
            remote_records,
            index,
            state,
            dir_guard,
            ..
        } = self;
        drop(index);
        data.sync_store_dir(dir_guard.number)?;
        let super_version = open_super_version(
            &data,
            engine.as_ref(),
            &disk_budget,
            dir_guard.number,
            &log,
            &remote_records,
        )?;
        let found = super_version.index.state();
        if found != state {
            return Err(invalid(format!("wrote {state:?}, but read back {found:?}")));
        }
        Ok(StagedSnapshot {
            super_version: Arc::new(super_version),
            applied,
            dir_guard,
        })
    }

    fn segment(&mut self) -> Result<&mut SegmentWriter, StoreError> {
        if self.segment.is_none() {
            let id = SegmentId::new(self.state.next_value_segment);
            self.state.next_value_segment += 1;
            // The current values form one sorted run over the whole key space.
            let level = if self.state.history.buckets.is_empty() {
                LEVEL_BOTTOM
            } else {
                LEVEL_HISTORY
            };
            let created = SegmentWriter::create(Arc::clone(self.data.fs()), &self.values_dir(), level, id);
            self.segment = Some(created.map_err(|e| self.values_error(e))?);
        }
        Ok(self.segment.as_mut().expect("created above"))
    }

    fn finish_segment(&mut self) -> Result<(), StoreError> {
        if let Some(segment) = self.segment.take() {
            segment.finish().map_err(|e| self.values_error(e))?;
        }
        Ok(())
    }

    fn commit(&mut self) -> Result<(), StoreError> {
        self.entries_bytes = 0;
        let entries = std::mem::take(&mut self.entries);
        let history = self.history.take(&mut self.live_delta);
        let live_delta = std::mem::take(&mut self.live_delta);
        Ok(self.index.commit(WriteSet {
            cleared_ranges: BTreeMap::new(),
            leased_key_bytes: 0,
            entries: entries.into(),
            system: std::mem::take(&mut self.system).into(),
            history,
            live_delta,
            state: self.state.clone(),
        })?)
    }

    fn values_dir(&self) -> PathBuf {
        self.data.values_dir(self.dir_guard.number)
    }

    fn values_error(&self, error: nezha_gc::Error) -> StoreError {
        StoreError::values(&self.values_dir(), error)
    }
}

/// A complete, durable store that is not live yet.
///
/// If it is dropped without [`Store::install`], [`Store::delete_obsolete_files`] deletes its files.
pub struct StagedSnapshot {
    super_version: Arc<SuperVersion>,
    applied: LogId,
    dir_guard: StoreDirGuard,
}

impl StagedSnapshot {
    /// Returns the last log id that the snapshot covers.
    pub fn applied(&self) -> LogId {
        self.applied
    }

    /// Returns the applied state of the snapshot.
    pub fn state(&self) -> AppliedState {
        self.super_version.index.state()
    }

    pub(crate) fn super_version(&self) -> Arc<SuperVersion> {
        Arc::clone(&self.super_version)
    }

    /// Keeps the files, because the store is live now.
    pub(crate) fn keep(&self) {
        self.dir_guard.kept.store(true, Ordering::Relaxed);
    }
}

/// Store directories to delete. Dropping a snapshot only records its directory, because `Drop` must not
/// block.
#[derive(Debug, Clone, Default)]
pub(crate) struct AbandonedStores(Arc<Mutex<Vec<u64>>>);

impl AbandonedStores {
    pub(crate) fn take(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock())
    }

    fn push(&self, number: u64) {
        self.0.lock().push(number);
    }
}

/// Marks a store directory for deletion on drop, unless it is kept.
struct StoreDirGuard {
    number: u64,
    kept: AtomicBool,
    abandoned_stores: AbandonedStores,
}

impl Drop for StoreDirGuard {
    fn drop(&mut self) {
        if !*self.kept.get_mut() {
            self.abandoned_stores.push(self.number);
        }
    }
}

pub(super) fn invalid(reason: String) -> StoreError {
    StoreError::InvalidSnapshot { reason }
}
