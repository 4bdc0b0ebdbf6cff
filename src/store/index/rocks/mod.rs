//! The production index engine: RocksDB without a write-ahead log.
//!
//! This is crash-safe because all records share one column family. Each write batch therefore lands in a
//! single memtable, and memtables are flushed in order, so after a crash RocksDB contains an exact prefix of
//! the batches, including their applied log ids.

mod compaction;
mod errors;
mod garbage;
mod ingest;
pub(super) mod options;
mod space;
mod verify;
mod view;
mod write;

pub(crate) use ingest::STAGED_FILE;
pub use options::{RocksOptions, block_cache};

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nezha_vlog::fs::OsFs;
use nezha_vlog::{LogId, SegmentId};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::{ColumnFamilyDescriptor, DB, FlushOptions, IteratorMode, ReadOptions};

use super::format::{self, DecodeError};
use super::live_bytes::LiveBytes;
use super::{
    AppliedState, BucketSegment, CacheStats, Index, IndexEntry, IndexError, IndexSpace, IndexView,
    NonBlockingIndex, WriteSet,
};

use crate::data_dir::disk_budget::DiskBudget;
use crate::index::feature_level;
use errors::{decode_error, engine_error};
use garbage::Garbage;
use space::{Space, unmeasured};
pub use view::memory_only_reads;
use view::{RocksView, decode_entry};

const FAMILY: &str = "default";

/// An index in a RocksDB directory.
///
/// Dropping it flushes, because RocksDB does so without a write-ahead log. A process that stops because the
/// Raft log is poisoned must exit without dropping it (I7).
pub struct RocksIndex {
    db: DB,
    dir: PathBuf,
    options: rocksdb::Options,
    garbage: Garbage,
    inner: Mutex<CachedState>,
    /// Reads only from memory.
    in_memory: ReadOptions,
    space: Space,
    /// Calls of `try_get`, and how many of them did not find the entry in memory.
    reads: AtomicU64,
    misses: AtomicU64,
    /// Revisions after the last commit and after the running one, if any.
    committed_revision: AtomicU64,
    committing_revision: AtomicU64,
}

/// Copy of the state records, so that reads of the state need no disk access.
struct CachedState {
    state: AppliedState,
    live: LiveBytes,
    history_value_bytes: LiveBytes<BucketSegment>,
    /// Number of commits since the index was opened.
    commits: u64,
    flushed: Flushed,
}

/// State as of a flush. RocksDB also flushes automatically, and the crate rocksdb has no listener for that:
/// more may be durable.
#[derive(Clone)]
struct Flushed {
    /// Number of commits that it contains; orders concurrent flushes.
    commits: u64,
    applied: Option<LogId>,
    live: LiveBytes,
}

impl RocksIndex {
    /// Opens or creates the index in `dir` without a store, and so with its own disk budget.
    ///
    /// Errors: `UnknownFormat`, `Corruption`, or `Engine` if RocksDB cannot open it.
    pub fn open(dir: &Path, settings: &RocksOptions) -> Result<RocksIndex, IndexError> {
        RocksIndex::open_with(dir, settings.build(), settings, own_budget(dir)?)
    }

    /// `options` must be built from `settings`.
    pub(super) fn open_with(
        dir: &Path,
        mut options: rocksdb::Options,
        settings: &RocksOptions,
        budget: Arc<DiskBudget>,
    ) -> Result<RocksIndex, IndexError> {
        let space = Space::new(settings, budget);
        space.sizes().set_in(&mut options);
        options.create_if_missing(true);
        let family = ColumnFamilyDescriptor::new(FAMILY, options.clone());
        let db =
            DB::open_cf_descriptors(&options, dir, [family]).map_err(|e| engine_error("open", dir, &e))?;
        verify::check_table_files(&db, dir)?;
        let content = check_format(&db, dir)?;
        let index = RocksIndex::load(db, dir, options, space)?;
        index.remove_staged_file()?;
        index.space.record_files(&index.table_files()?);
        if content == Content::Empty {
            index.write_format()?;
        }
        Ok(index)
    }

    /// Opens the index of a stopped node read-only: `commit` and `flush` fail.
    pub fn open_read_only(dir: &Path, options: &RocksOptions) -> Result<RocksIndex, IndexError> {
        let space = Space::new(options, own_budget(dir)?);
        let options = options.build();
        let family = ColumnFamilyDescriptor::new(FAMILY, options.clone());
        let db = DB::open_cf_descriptors_read_only(&options, dir, [family], false)
            .map_err(|e| engine_error("open", dir, &e))?;
        check_format(&db, dir)?;
        RocksIndex::load(db, dir, options, space)
    }

    fn load(db: DB, dir: &Path, options: rocksdb::Options, space: Space) -> Result<RocksIndex, IndexError> {
        let dir = dir.to_path_buf();
        let state = read_state(&dir, |key| db.get(key))?;
        feature_level::check("the data directory", state.feature_level)?;
        let live = read_live_bytes(&db, &dir, format::PREFIX_LIVE, format::decode_live)?;
        let history_value_bytes = read_live_bytes(
            &db,
            &dir,
            format::PREFIX_HISTORY_BYTES,
            format::decode_history_bytes,
        )?;
        let flushed = Flushed {
            commits: 0,
            applied: state.applied,
            live: live.clone(),
        };
        Ok(RocksIndex {
            db,
            options,
            garbage: Garbage::new(&state),
            in_memory: memory_only_reads(),
            space,
            reads: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            committed_revision: AtomicU64::new(state.revision),
            committing_revision: AtomicU64::new(state.revision),
            dir,
            inner: Mutex::new(CachedState {
                state,
                live,
                history_value_bytes,
                commits: 0,
                flushed,
            }),
        })
    }

    /// Takes a RocksDB snapshot, and reads its applied state with `options`.
    fn view_with(&self, options: fn() -> ReadOptions) -> Result<Box<dyn IndexView + '_>, IndexError> {
        let rocks_snapshot = self.db.snapshot();
        let state = read_state(&self.dir, |key| rocks_snapshot.get_opt(key, options()))?;
        Ok(Box::new(RocksView {
            db: &self.db,
            skips: &self.garbage.skips,
            dir: &self.dir,
            history_rows: Mutex::default(),
            rocks_snapshot,
            state,
        }))
    }

    /// Converts the error of a write. Waiting for disk space would block.
    fn error(&self, op: &'static str, error: &rocksdb::Error, may_block: bool) -> IndexError {
        match engine_error(op, &self.dir, error) {
            IndexError::NoSpace { .. } if !may_block => IndexError::WouldBlock,
            other => other,
        }
    }

    fn property(&self, name: &str) -> Result<u64, IndexError> {
        let value = self.db.property_int_value(name);
        Ok(value
            .map_err(|e| engine_error("measure", &self.dir, &e))?
            .unwrap_or(0))
    }

    fn lock(&self) -> MutexGuard<'_, CachedState> {
        self.inner.lock()
    }
}

/// Returns a budget for the disk of `dir`, which may not exist yet.
fn own_budget(dir: &Path) -> Result<Arc<DiskBudget>, IndexError> {
    let existing = dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."));
    DiskBudget::new(Arc::new(OsFs), existing, None).map_err(|error| unmeasured(dir, &error))
}

#[derive(Debug, PartialEq, Eq)]
enum Content {
    Empty,
    Index,
}

/// Checks the format version. This comes first, because the other records of an unknown version would look
/// corrupt.
fn check_format(db: &DB, dir: &Path) -> Result<Content, IndexError> {
    match db
        .get(format::KEY_FORMAT)
        .map_err(|e| engine_error("open", dir, &e))?
    {
        Some(bytes) => match format::decode_format(&bytes).map_err(|e| decode_error(dir, e))? {
            format::VERSION => Ok(Content::Index),
            found => Err(IndexError::UnknownFormat {
                dir: dir.into(),
                found,
                supported: format::VERSION,
            }),
        },
        None => match db.iterator(IteratorMode::Start).next() {
            None => Ok(Content::Empty),
            Some(Err(e)) => Err(engine_error("open", dir, &e)),
            // The first batch contains the format record, so another program wrote this data.
            Some(Ok(_)) => Err(IndexError::Corruption {
                file: dir.into(),
                offset: 0,
                reason: "format record is missing".to_owned(),
            }),
        },
    }
}

impl NonBlockingIndex for RocksIndex {
    fn get_nonblocking(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self.db.get_pinned_opt(format::user_key(key), &self.in_memory);
        let found = found.map_err(|error| engine_error("get", &self.dir, &error))?;
        found.map(|bytes| decode_entry(&self.dir, &bytes)).transpose()
    }

    fn system_row_nonblocking(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        let found = self.db.get_opt(format::system_key(key), &self.in_memory);
        Ok(found
            .map_err(|error| engine_error("get", &self.dir, &error))?
            .map(Bytes::from))
    }

    fn commit_nonblocking(&self, set: WriteSet) -> Result<(), IndexError> {
        self.write_set(set, false)
    }
}

impl Index for RocksIndex {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self
            .db
            .get_pinned(format::user_key(key))
            .map_err(|e| engine_error("get", &self.dir, &e))?;
        found.map(|bytes| decode_entry(&self.dir, &bytes)).transpose()
    }

    fn try_get(&self, key: &[u8]) -> Result<Option<Option<IndexEntry>>, IndexError> {
        self.reads.fetch_add(1, Ordering::Relaxed);
        match self.get_nonblocking(key) {
            Err(IndexError::WouldBlock) => {
                self.misses.fetch_add(1, Ordering::Relaxed);
                Ok(None)
            }
            found => found.map(Some),
        }
    }

    fn try_get_at_revision(&self, key: &[u8]) -> Result<Option<(u64, Option<IndexEntry>)>, IndexError> {
        let revision = self.committed_revision.load(Ordering::SeqCst);
        let Some(entry) = self.try_get(key)? else {
            return Ok(None);
        };
        // `commit` sets this before it writes: if it is unchanged, the entry is not newer than `revision`.
        let is_current = self.committing_revision.load(Ordering::SeqCst) == revision;
        // An entry that was written by then and still exists was the one at `revision` too.
        let is_old = entry.as_ref().is_some_and(|entry| entry.mod_revision <= revision);
        Ok((is_current || is_old).then_some((revision, entry)))
    }

    fn nonblocking(&self) -> Option<&dyn NonBlockingIndex> {
        (!self.space.is_check_due()).then_some(self)
    }

    fn multi_get(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        if let [key] = keys {
            return Ok(vec![self.get(key)?]);
        }
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| format::user_key(key)).collect();
        let family = self.db.cf_handle(FAMILY).expect("the default family was opened");
        let found = self.db.batched_multi_get_cf(family, keys.iter(), false);
        found
            .into_iter()
            .map(
                |result| match result.map_err(|e| engine_error("multi-get", &self.dir, &e))? {
                    Some(bytes) => decode_entry(&self.dir, &bytes).map(Some),
                    None => Ok(None),
                },
            )
            .collect()
    }

    fn cache_stats(&self) -> CacheStats {
        // Fails only for an unknown property.
        let property = |name| self.property(name).unwrap_or(0);
        CacheStats {
            capacity_bytes: property("rocksdb.block-cache-capacity"),
            used_bytes: property("rocksdb.block-cache-usage"),
            reads: self.reads.load(Ordering::Relaxed),
            misses: self.misses.load(Ordering::Relaxed),
        }
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        let found = self.db.get(format::system_key(key));
        Ok(found
            .map_err(|e| engine_error("get", &self.dir, &e))?
            .map(Bytes::from))
    }

    fn state(&self) -> AppliedState {
        self.lock().state.clone()
    }

    fn revision(&self) -> u64 {
        self.committed_revision.load(Ordering::SeqCst)
    }

    fn live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.lock().live.by_segment().clone()
    }

    fn history_value_bytes(&self) -> BTreeMap<BucketSegment, u64> {
        self.lock().history_value_bytes.by_segment().clone()
    }

    fn check_space(&self) -> Result<(), IndexError> {
        self.check_commit_space()
    }

    fn space(&self) -> IndexSpace {
        self.measure_space()
    }

    fn verify(&self, start: &[u8], on_read: &mut dyn FnMut(&[u8], u64)) -> Result<(), IndexError> {
        // Corruption replaces the member, so a second pass must confirm it.
        self.verify_files(start, on_read)
            .or_else(|_| self.verify_files(start, on_read))
    }

    fn compact(&self) -> Result<(), IndexError> {
        self.compact_files()
    }

    fn compact_deleted(&self) -> Result<(), IndexError> {
        self.follow_disk_size()?;
        self.compact_garbage()
    }

    fn commit(&self, set: WriteSet) -> Result<(), IndexError> {
        self.compact_before(&set)?;
        self.write_set(set, true)
    }

    fn view(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        self.view_with(ReadOptions::default)
    }

    fn view_nonblocking(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        self.view_with(memory_only_reads)
    }

    fn flush(&self) -> Result<Option<LogId>, IndexError> {
        let captured = {
            let inner = self.lock();
            Flushed {
                commits: inner.commits,
                applied: inner.state.applied,
                live: inner.live.clone(),
            }
        };
        let applied = captured.applied;
        self.check_flush_space()?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db
            .flush_opt(&options)
            .map_err(|e| engine_error("flush", &self.dir, &e))?;
        let mut inner = self.lock();
        // Two flushes may run concurrently: keep the later state.
        if inner.flushed.commits < captured.commits {
            inner.flushed = captured;
        }
        let flushed = inner.flushed.applied;
        let now = inner.state.applied;
        assert!(
            flushed.map(|id| id.index) <= now.map(|id| id.index),
            "I8: flushed {flushed:?} is beyond applied {now:?}"
        );
        Ok(applied)
    }

    fn flushed(&self) -> Option<LogId> {
        self.lock().flushed.applied
    }

    fn flushed_live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.lock().flushed.live.by_segment().clone()
    }
}

fn read_live_bytes<K: Copy + Ord + Debug>(
    db: &DB,
    dir: &Path,
    prefix: &[u8],
    decode: impl Fn(&[u8], &[u8]) -> Result<(K, u64), DecodeError>,
) -> Result<LiveBytes<K>, IndexError> {
    let mut options = ReadOptions::default();
    options.set_iterate_range(rocksdb::PrefixRange(prefix));
    let records = db.iterator_opt(IteratorMode::Start, options).map(|record| {
        let (key, value) = record.map_err(|e| engine_error("open", dir, &e))?;
        decode(&key, &value).map_err(|e| decode_error(dir, e))
    });
    Ok(LiveBytes::new(records.collect::<Result<_, _>>()?))
}

fn read_state(
    dir: &Path,
    read: impl Fn(&'static [u8]) -> Result<Option<Vec<u8>>, rocksdb::Error>,
) -> Result<AppliedState, IndexError> {
    let state = read(format::KEY_STATE).map_err(|e| engine_error("read state", dir, &e))?;
    let membership = read(format::KEY_MEMBERSHIP).map_err(|e| engine_error("read state", dir, &e))?;
    format::decode_state(state.as_deref(), membership.as_deref()).map_err(|e| decode_error(dir, e))
}
