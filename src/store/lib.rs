//! One node's storage: the Raft log, the index and the value segments, behind one interface.
//!
//! A value is written once, to the log, and apply stores its location in the index. GC may later move it to a
//! value segment. Start with `apply/` for writes, `read/` for reads, and `gc/` for how values move.
//!
//! The index and the value segments live in `store-<n>/`, apart from the log, which survives a snapshot
//! install. A received snapshot is built in `store-<n+1>/`, and replacing the CURRENT file switches to it
//! atomically, so a crash always leaves one complete store. If the disk cannot hold both, the old store is
//! first replaced by one without keys: see `snapshot/discard.rs`.
#![forbid(unsafe_code)]

#[macro_use(planted)]
extern crate nezha_vlog;

mod apply;
pub mod command;
pub mod data_dir;
mod error;
mod executor;
pub mod gc;
mod handles;
pub mod history;
pub mod index;
mod marks;
mod read;
mod snapshot;
pub mod system;
#[cfg(test)]
mod tests;
pub mod txn;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use nezha_gc::ValueSegments;
use nezha_vlog::{Log, LogId, RecoveryReport, SegmentId, Writer};
use parking_lot::Mutex;

use crate::data_dir::{DataDir, io_error};
use crate::index::{DiscardedIndex, Engine, Index};
use crate::system::auth::AuthState;
use crate::system::{Alarms, Backups, ImportState};

#[cfg(any(test, feature = "testing"))]
pub use apply::apply_entries;
pub use apply::{ApplyContext, ApplyResult, Change};
pub use data_dir::disk_budget::{
    Demand, Disk, DiskBudget, MeasuredDisk, PendingWrite, Reservation, ReserveError, WriteSize,
};
pub use error::{FatalCause, StoreError, caused_by_no_space};
pub use executor::{
    BEFORE_EXIT, EXIT_CODE_OVERRIDE, Executor, JoinError, SimulatedExecutor, Work, exit_process,
};
pub use gc::obsolete_files::PinnedBy;
pub use gc::segment_stats::{StoreActivity, StoreStats};
pub use gc::space::{NO_SPACE_PAUSE, NO_SPACE_REFUSAL_MAX};
pub use handles::disk_usage::DiskUsage;
pub use handles::hasher::{HashError, HashOptions, StoreHasher};
pub use handles::reader::StoreReader;
pub use handles::system_cache::SystemCache;
pub use index::KEY_BYTES_MAX;
pub use index::consistency::{Inconsistency, LogFacts, check_order, check_segments};
pub use marks::{CorruptFile, Difference, LastScrub, Marks, ScrubPosition};
pub use nezha_gc::policy::SpaceUser;
pub use read::children::{CHILDREN_BYTES_MAX, list_children};
pub use read::cursor::{Cursor, KeyScan, PinnedView, ROW_OVERHEAD_BYTES, Rest};
pub use read::pins::{PinHandle, PinRevoked, ReaderPin, ReaderPins};
pub use read::super_version::SuperVersion;
pub use read::tier::ReadTier;
pub use read::value_reader::{ValueReader, ValueRow};
pub use snapshot::export::{export, export_bytes, export_with_hash, log_position};
pub use snapshot::install::SnapshotInstall;
pub use snapshot::pins::{SnapshotPin, SnapshotPins};
pub use snapshot::stager::StagedSnapshot;

use apply::Relocation;
use apply::barrier::ApplyBarrier;
use apply::thread::ApplyThread;
use gc::obsolete_files::ObsoleteFiles;
use read::super_version::{ReadRemote, RemoteRecords};
use snapshot::stager::AbandonedStores;

/// Size of all memtables with the default options, in bytes. A flush of the index may wait for all of them.
const FLUSH_BYTES: u64 = 192 << 20;

/// Settings of a store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// Values up to this length are stored inline in the index. It does not affect what clients see, so it
    /// may differ between nodes and may change. Keep it small: each write of a key reads its old index entry.
    /// Bytes; default 128; any.
    pub inline_value_max: u32,
    /// Length at which a value segment is completed. A GC job relocates keys after each completed segment, so
    /// this also bounds the keys that it keeps in memory, and the work that a crash loses. Bytes; default 64
    /// MiB; 64 KiB and up. A small disk lowers it.
    pub value_segment_bytes: u64,
    /// Keys that a GC job relocates in one write of the index: bounds how long apply waits for the job. A
    /// snapshot being received blocks nothing and writes eight times as many at once. Default 64; 1 and up.
    pub relocate_keys: usize,
    /// Memory of a GC job, for sorting records and relocating keys. Bytes; default 256 MiB; any.
    pub gc_memory_bytes: u64,
    /// Overrides the default disk reserve, in bytes.
    pub disk_reserve_bytes: Option<u64>,
    /// Settings of the log.
    pub log: nezha_vlog::Options,
    /// Runs blocking work outside of the async workers.
    pub executor: Executor,
    /// A log segment that has lost its end, with the consent of the operator. The store then opens although
    /// the index is ahead of the log. The caller has to delete the keys whose values are lost.
    pub truncated_segment: Option<nezha_vlog::SegmentId>,
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions {
            inline_value_max: 128,
            value_segment_bytes: 64 << 20,
            relocate_keys: 64,
            gc_memory_bytes: gc::MEMORY_BYTES_MAX,
            disk_reserve_bytes: None,
            log: nezha_vlog::Options::default(),
            executor: Executor::default(),
            truncated_segment: None,
        }
    }
}

/// The open storage of one node.
///
/// Only the code that changes it needs all of it: apply, snapshots and garbage collection. Other callers
/// receive a [`StoreReader`], a [`SystemCache`], a [`DiskUsage`] or a [`StoreHasher`].
pub struct Store {
    data: Arc<DataDir>,
    engine: Arc<dyn Engine>,
    options: StoreOptions,
    log: Log,
    reader: Arc<StoreReader>,
    disk_usage: Arc<DiskUsage>,
    remote_records: RemoteRecords,
    /// Serializes changes of the index, and of which index is live: apply, relocation, install. (I6)
    commits: Arc<Mutex<()>>,
    apply_barrier: Arc<ApplyBarrier>,
    apply_thread: ApplyThread,
    obsolete_files: Mutex<ObsoleteFiles>,
    /// Serializes the calls of [`Store::delete_obsolete_files`].
    deletions: Mutex<()>,
    /// Lowest unused id of a value segment.
    next_value_segment: AtomicU64,
    /// Upper bound of the bytes that the running GC job still has to write. They count as used space.
    gc_output: AtomicU64,
    /// The results of [`Store::sample_records`], in bytes.
    sampled_record_bytes: Mutex<BTreeMap<SegmentId, u64>>,
    snapshot_pins: SnapshotPins,
    /// Why Raft has stopped. openraft keeps only the text of an error.
    pub fatal_cause: OnceLock<FatalCause>,
    abandoned_stores: AbandonedStores,
    next_store: AtomicU64,
}

impl Store {
    /// Opens log, index and value segments in `data`, or creates them in an empty directory.
    ///
    /// Checks that log and index are consistent (I3, I4, I5), and never repairs an inconsistent directory.
    ///
    /// Errors: `Inconsistent`, `IncompleteDataDir`, `Corruption`, or an error of log, values or index.
    pub fn open(
        data: Arc<DataDir>,
        engine: Arc<dyn Engine>,
        options: StoreOptions,
    ) -> Result<(Store, Writer, RecoveryReport), StoreError> {
        let current = find_current_store(&data)?;
        let disk_budget = DiskBudget::new(Arc::clone(data.fs()), data.path(), options.disk_reserve_bytes)?;
        let log_dir = data.log_dir();
        let opened = Log::open(Arc::clone(data.fs()), &log_dir, options.log.clone());
        let (log, writer, recovered) = opened.map_err(|e| StoreError::log(&log_dir, e))?;
        log.limit_segment_bytes(disk_budget.file_sizes().log_segment_bytes);
        let number = match current {
            Some(number) => number,
            None => create_first(&data, engine.as_ref(), &disk_budget, &recovered)?,
        };
        let remote_records = RemoteRecords::default();
        let super_version = open_super_version(
            &data,
            engine.as_ref(),
            &disk_budget,
            number,
            &log,
            &remote_records,
        )?;
        check_consistency(&super_version, options.truncated_segment).map_err(|inconsistency| {
            StoreError::Inconsistent {
                dir: data.path().to_path_buf(),
                inconsistency,
            }
        })?;
        if let Some(applied) = super_version.index.state().applied
            && log.last_log_id().is_none_or(|last| last.index < applied.index)
        {
            // A crash came between the install of a snapshot and the purge record: the log continues after
            // the snapshot.
            log.purge(applied, Box::new(|_| {}))
                .map_err(|e| StoreError::log(&log_dir, e))?;
        }
        // A crash may have left replaced or incomplete stores.
        for other in data.stores()?.into_iter().filter(|other| *other != number) {
            remove_store(&data, engine.as_ref(), other)?;
        }
        data.remove_temporary_current()?;
        gc::obsolete_files::delete_unreferenced(&super_version)?;
        let next_value_segment = AtomicU64::new(first_free_value_segment(&super_version));
        let reader = Arc::new(StoreReader::new(
            data.clone(),
            options.executor.clone(),
            super_version,
        )?);
        let store = Store {
            data,
            engine,
            options,
            log,
            next_value_segment,
            disk_usage: Arc::new(DiskUsage::new(reader.clone(), disk_budget)),
            reader,
            remote_records,
            commits: Arc::default(),
            apply_barrier: Arc::default(),
            apply_thread: ApplyThread::default(),
            obsolete_files: Mutex::default(),
            deletions: Mutex::default(),
            gc_output: AtomicU64::new(0),
            sampled_record_bytes: Mutex::default(),
            snapshot_pins: SnapshotPins::default(),
            fatal_cause: OnceLock::new(),
            abandoned_stores: AbandonedStores::default(),
            next_store: AtomicU64::new(number + 1),
        };
        Ok((store, writer, recovered))
    }

    /// Returns the executor for blocking work.
    pub fn executor(&self) -> &Executor {
        &self.options.executor
    }

    /// Returns the Raft log, which also contains the values that GC has not copied.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Sets the function that reads a corrupt record from other members. Later calls change nothing.
    pub fn set_remote_records(&self, read: ReadRemote) {
        let _ = self.remote_records.set(read);
    }

    /// Returns the pins that outgoing snapshots have on the log.
    pub fn snapshot_pins(&self) -> &SnapshotPins {
        &self.snapshot_pins
    }

    /// Returns the data directory.
    pub fn data(&self) -> &Arc<DataDir> {
        &self.data
    }

    /// Returns the settings that the store was opened with.
    pub fn options(&self) -> &StoreOptions {
        &self.options
    }

    /// Flushes the live index and returns the durable applied log id. Blocking.
    pub fn flush(&self) -> Result<Option<LogId>, StoreError> {
        self.flush_index(self.reader.index().as_ref())
    }

    /// Like [`Store::flush`], for an index that a snapshot may have replaced.
    pub fn flush_index(&self, index: &dyn Index) -> Result<Option<LogId>, StoreError> {
        let flush = || index.flush().map_err(StoreError::from);
        let is_fault = |error: &StoreError| !error.is_no_space();
        let monitor = self.data.write_monitor();
        monitor.observe("flush", Path::new("index"), FLUSH_BYTES, flush, is_fault)
    }

    /// Replaces the live store by a staged snapshot, atomically: after a crash, the node has the old store or
    /// the new one.
    ///
    /// The caller has synced all log changes on which the snapshot relies. Readers may continue to use a
    /// pinned SuperVersion of the old store. [`Store::delete_obsolete_files`] deletes the old store when none
    /// is left.
    ///
    /// Errors: `InvalidSnapshot` if the live store has applied more than the snapshot contains. After an
    /// error the old store is still live, and the caller may retry with the same snapshot. Blocking: syncs
    /// three small files.
    pub fn install(&self, staged: &StagedSnapshot) -> Result<(), StoreError> {
        let _commits = self.commits.lock();
        let applied = staged.applied();
        let old = self.reader.index().state().applied;
        if let Some(old) = old.filter(|old| old.index > applied.index) {
            let reason = format!("it ends at {applied}, but this node has already applied {old}");
            return Err(StoreError::InvalidSnapshot { reason });
        }
        let super_version = staged.super_version();
        let alarms = Alarms::read(super_version.index())?;
        let backups = Backups::read(super_version.index())?;
        let import_state = Arc::new(ImportState::read(super_version.index())?);
        let auth = AuthState::read(super_version.index())?;
        let purged = self.log.purged();
        assert!(
            purged.is_none_or(|purged| purged.index <= applied.index),
            "I8: cannot install a snapshot that ends at {applied}, the log is purged up to {purged:?}"
        );
        planted!("install-not-atomic" => let _ = self.data.fs().remove(&self.data.current_path()));
        // Crash before the rename in `write_current`: the old store is live, and the next open deletes the
        // new one. Crash after it: the new store is live, and its `installed_at` allows a log that ends
        // before `applied`.
        self.data.write_current(super_version.number)?;
        staged.keep();
        self.next_value_segment
            .fetch_max(first_free_value_segment(&super_version), Ordering::Relaxed);
        let system = self.reader.system();
        system.alarms.store(Arc::new(alarms));
        system.backups.store(Arc::new(backups));
        system.auth.replace(auth);
        // Clients must not read a partial import, neither in the new store nor in the old one.
        if import_state.is_unfinished() {
            system.import_state.store(import_state.clone());
        }
        let old = self.reader.replace_super_version(super_version);
        system.import_state.store(import_state);
        self.obsolete_files().push(old, Vec::new());
        self.apply_barrier.release(applied.index);
        Ok(())
    }

    /// Sets the upper bound of the bytes that the running GC job still has to write. They count as used
    /// space.
    pub(crate) fn set_gc_output(&self, bytes: u64) {
        self.gc_output.store(bytes, Ordering::Relaxed);
    }

    /// Returns an unused id for a new value segment.
    pub(crate) fn next_value_segment(&self) -> SegmentId {
        SegmentId::new(self.next_value_segment.fetch_add(1, Ordering::Relaxed))
    }

    fn next_store_number(&self) -> u64 {
        self.next_store.fetch_add(1, Ordering::Relaxed)
    }
}

/// Returns the lowest id that is higher than those of all value segments in the files and in the index.
fn first_free_value_segment(super_version: &SuperVersion) -> u64 {
    let last = super_version
        .values
        .segments()
        .last()
        .map(|segment| segment.summary().id.get());
    let recorded = super_version.index.state().next_value_segment;
    recorded.max(last.map_or(0, |last| last + 1))
}

fn check_consistency(
    super_version: &SuperVersion,
    truncated: Option<nezha_vlog::SegmentId>,
) -> Result<(), Inconsistency> {
    let state = super_version.index.state();
    let at_applied = state.applied.and_then(|applied| {
        let range = applied.index..applied.index.saturating_add(1);
        super_version
            .log
            .log_ids(range)
            .into_iter()
            .find(|id| id.index == applied.index)
    });
    let log = &super_version.log;
    let facts = LogFacts {
        purged: log.purged(),
        last: log.last_log_id(),
        at_applied,
        has_vote: log.vote().is_some(),
    };
    match index::consistency::check_order(&state, &facts) {
        Err(Inconsistency::IndexAhead { .. }) if truncated.is_some() => {}
        other => other?,
    }
    let mut live_bytes = super_version.index.live_bytes();
    live_bytes.retain(|segment, _| Some(*segment) != truncated);
    index::consistency::check_segments(live_bytes, |segment| super_version.segment_bytes(segment))
}

fn open_super_version(
    data: &DataDir,
    engine: &dyn Engine,
    budget: &Arc<DiskBudget>,
    number: u64,
    log: &Log,
    remote_records: &RemoteRecords,
) -> Result<SuperVersion, StoreError> {
    let values_dir = data.values_dir(number);
    let values = ValueSegments::open(data.fs(), &values_dir, log.file_cache())
        .map_err(|e| StoreError::values(&values_dir, e))?;
    let mut index = engine.open(&data.index_dir(number), budget)?;
    if index.state().is_discarded && !planted!("discarded-store-is-used") {
        index = Arc::new(DiscardedIndex(index));
    }
    Ok(SuperVersion {
        scan_credit: Arc::default(),
        waiting_gets: Arc::default(),
        number,
        index,
        values: Arc::new(values),
        log: log.clone(),
        log_dir: data.log_dir(),
        marks: Marks::open(data, number)?,
        remote_records: remote_records.clone(),
    })
}

/// Returns the number of the live store; `None` in a new directory.
///
/// Errors: `IncompleteDataDir` if the store or the log is missing. A new log must not replace a lost one,
/// because votes and acknowledged entries would be forgotten.
fn find_current_store(data: &DataDir) -> Result<Option<u64>, StoreError> {
    let fs = data.fs().as_ref();
    let exists = |dir: &Path| fs.exists(dir).map_err(io_error("look for", dir));
    let Some(number) = data.read_current()? else {
        if data.stores()?.iter().any(|number| *number != 1) {
            return Err(incomplete_data_dir(data, "CURRENT is missing, but there is data"));
        }
        return Ok(None);
    };
    if !exists(&data.store_dir(number))? {
        let reason = format!("store-{number} is missing, but CURRENT refers to it");
        return Err(incomplete_data_dir(data, &reason));
    }
    let log_dir = data.log_dir();
    let has_log = exists(&log_dir)? && !fs.list(&log_dir).map_err(io_error("list", &log_dir))?.is_empty();
    if !has_log {
        return Err(incomplete_data_dir(
            data,
            "the log is missing, but there is a store",
        ));
    }
    Ok(Some(number))
}

/// Creates the first store. CURRENT is written last: a directory with an empty log and without CURRENT is one
/// whose creation was interrupted by a crash.
fn create_first(
    data: &DataDir,
    engine: &dyn Engine,
    budget: &Arc<DiskBudget>,
    log: &RecoveryReport,
) -> Result<u64, StoreError> {
    if log.last.is_some() || log.vote.is_some() {
        return Err(incomplete_data_dir(data, "CURRENT is missing, but there is data"));
    }
    remove_store(data, engine, 1)?;
    data.create_store_dir(1)?;
    drop(engine.open(&data.index_dir(1), budget)?);
    data.sync_store_dir(1)?;
    data.write_current(1)?;
    Ok(1)
}

fn incomplete_data_dir(data: &DataDir, reason: &str) -> StoreError {
    StoreError::IncompleteDataDir {
        dir: data.path().to_path_buf(),
        reason: reason.to_owned(),
    }
}

fn remove_store(data: &DataDir, engine: &dyn Engine, number: u64) -> Result<(), StoreError> {
    let dir = data.store_dir(number);
    if data.fs().exists(&dir).map_err(io_error("look for", &dir))? {
        data.fs().remove_dir_all(&dir).map_err(io_error("remove", &dir))?;
    }
    engine.removed(&data.index_dir(number));
    Ok(())
}
