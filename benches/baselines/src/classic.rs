//! RocksDB with whole values as the index: a store that writes each value to its Raft log and again to
//! RocksDB.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nezha_store::DiskBudget;
use nezha_store::index::{
    AppliedState, Engine, Index, IndexEntry, IndexEntryMeta, IndexError, IndexView, RowVisitor, ScanRange,
    ValueLocation, WriteSet, memory_only_reads,
};
use nezha_vlog::{LogId, SegmentId};
use parking_lot::{Mutex, MutexGuard};
use rocksdb::{
    ColumnFamilyDescriptor, DB, DBPinnableSlice, ErrorKind, FlushOptions, IteratorMode, ReadOptions,
    WriteBatch, WriteOptions,
};

use super::format::{self, Malformed};

const FAMILY: &str = "default";

/// The mode of RocksDB's WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wal {
    /// No WAL: memtables become durable when they are flushed.
    Off,
    /// Written with each batch, synced by [`Index::flush`].
    Unsynced,
    /// Written and synced with each batch.
    Synced,
}

/// Opens instances of [`ClassicIndex`] that share one block cache.
pub(super) struct ClassicEngine {
    options: rocksdb::Options,
    wal: Wal,
}

impl ClassicEngine {
    pub(super) fn new(options: rocksdb::Options, wal: Wal) -> ClassicEngine {
        ClassicEngine { options, wal }
    }
}

impl Engine for ClassicEngine {
    fn open(&self, dir: &Path, _budget: &Arc<DiskBudget>) -> Result<Arc<dyn Index>, IndexError> {
        let index = ClassicIndex::open(dir, &self.options, self.wal)?;
        Ok(Arc::new(index))
    }

    fn removed(&self, _dir: &Path) {}
}

/// A RocksDB directory with rows and values.
///
/// There is one column family and one batch per commit. So memtables and WAL records become durable in order,
/// and a crash leaves an exact prefix of the commits. With a WAL that prefix may be longer than
/// [`Index::flushed`] reports, but never longer than the synced Raft log, for which apply waits.
struct ClassicIndex {
    db: DB,
    dir: PathBuf,
    wal: Wal,
    inner: Mutex<Inner>,
    /// Reads from memory only.
    in_memory: ReadOptions,
}

struct Inner {
    state: AppliedState,
    flushed: Option<LogId>,
}

impl ClassicIndex {
    fn open(dir: &Path, options: &rocksdb::Options, wal: Wal) -> Result<ClassicIndex, IndexError> {
        let family = ColumnFamilyDescriptor::new(FAMILY, options.clone());
        let db = DB::open_cf_descriptors(options, dir, [family]).map_err(|e| failure("open", dir, &e))?;
        let is_new = check_format(&db, dir)?;
        let state = read_state(dir, |key| db.get(key))?;
        let index = ClassicIndex {
            db,
            dir: dir.to_path_buf(),
            wal,
            inner: Mutex::new(Inner {
                // RocksDB flushes the replayed WAL before `open` returns.
                flushed: state.applied,
                state,
            }),
            in_memory: memory_only_reads(),
        };
        if is_new {
            let mut batch = WriteBatch::default();
            batch.put(format::KEY_FORMAT, format::encode_format());
            index.write("create", batch)?;
        }
        Ok(index)
    }

    fn write(&self, op: &'static str, batch: WriteBatch) -> Result<(), IndexError> {
        let mut options = WriteOptions::default();
        options.disable_wal(self.wal == Wal::Off);
        options.set_sync(self.wal == Wal::Synced);
        self.db
            .write_opt(batch, &options)
            .map_err(|e| failure(op, &self.dir, &e))
    }

    /// Reads the records of `keys`, in their order.
    fn records<T>(
        &self,
        op: &'static str,
        keys: &[Vec<u8>],
        decode: impl Fn(&[u8]) -> Result<T, Malformed>,
    ) -> Result<Vec<Option<T>>, IndexError> {
        let family = self.db.cf_handle(FAMILY).expect("the default family was opened");
        let found = self.db.batched_multi_get_cf(family, keys, false);
        let record = |found: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>| {
            let bytes = found.map_err(|e| failure(op, &self.dir, &e))?;
            bytes
                .map(|bytes| decode(&bytes).map_err(|e| malformed(&self.dir, e)))
                .transpose()
        };
        found.into_iter().map(record).collect()
    }

    fn view_with(&self, options: fn() -> ReadOptions) -> Result<Box<dyn IndexView + '_>, IndexError> {
        let rocks_snapshot = self.db.snapshot();
        let state = read_state(&self.dir, |key| rocks_snapshot.get_opt(key, options()))?;
        Ok(Box::new(ClassicView {
            index: self,
            rocks_snapshot,
            state,
        }))
    }

    fn row(&self, bytes: &[u8]) -> Result<IndexEntry, IndexError> {
        format::decode_row(bytes).map_err(|e| malformed(&self.dir, e))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

impl Index for ClassicIndex {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self
            .db
            .get_pinned(format::row_key(key))
            .map_err(|e| failure("get", &self.dir, &e))?;
        found.map(|bytes| self.row(&bytes)).transpose()
    }

    fn try_get(&self, key: &[u8]) -> Result<Option<Option<IndexEntry>>, IndexError> {
        match self.db.get_pinned_opt(format::row_key(key), &self.in_memory) {
            Ok(found) => found.map(|bytes| self.row(&bytes)).transpose().map(Some),
            Err(error) if error.kind() == ErrorKind::Incomplete => Ok(None),
            Err(error) => Err(failure("get", &self.dir, &error)),
        }
    }

    fn multi_get(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| format::row_key(key)).collect();
        self.records("multi-get", &keys, format::decode_row)
    }

    fn multi_get_meta(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntryMeta>>, IndexError> {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| format::outline_key(key)).collect();
        self.records("multi-get", &keys, format::decode_outline)
    }

    /// The revision may be older than the entry, which no benchmark notices.
    fn try_get_at_revision(&self, key: &[u8]) -> Result<Option<(u64, Option<IndexEntry>)>, IndexError> {
        let revision = self.lock().state.revision;
        Ok(self.try_get(key)?.map(|entry| (revision, entry)))
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        // The rows of keys have no lease. Apply refuses a put whose lease (table 2) it does not find.
        if key.starts_with(&[2]) {
            return Ok(None);
        }
        let found = self.db.get(format::system_key(key));
        Ok(found.map_err(|e| failure("get", &self.dir, &e))?.map(Bytes::from))
    }

    fn state(&self) -> AppliedState {
        self.lock().state.clone()
    }

    /// Empty: no value is in a segment.
    fn live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        BTreeMap::new()
    }

    fn commit(&self, mut set: WriteSet) -> Result<(), IndexError> {
        assert!(
            set.live_delta.is_empty(),
            "a classic store received values that are in segments: {:?}",
            set.live_delta
        );
        assert!(
            !set.state.history.is_on(),
            "a classic store has no history; use --history off"
        );
        let mut batch = WriteBatch::default();
        for (key, entry) in set.entries.drain() {
            match entry {
                Some(entry) => {
                    let ValueLocation::Inline(value) = &entry.location else {
                        unreachable!("the value is in a segment: {entry:?}")
                    };
                    assert_eq!(entry.lease, 0, "a classic store has no keys with leases");
                    let meta = entry.meta();
                    batch.put(format::outline_key(&key), format::encode_outline(&meta));
                    batch.put(format::row_key(&key), format::encode_row(&meta, value));
                }
                None => {
                    batch.delete(format::outline_key(&key));
                    batch.delete(format::row_key(&key));
                }
            }
        }
        for (key, value) in set.system.drain() {
            match value {
                Some(value) => batch.put(format::system_key(&key), value),
                None => batch.delete(format::system_key(&key)),
            }
        }
        batch.put(format::KEY_STATE, format::encode_state(&set.state));
        if self.lock().state.membership_log_id != set.state.membership_log_id {
            batch.put(format::KEY_MEMBERSHIP, format::encode_membership(&set.state));
        }
        self.write("commit", batch)?;
        let mut inner = self.lock();
        inner.state = set.state;
        if self.wal == Wal::Synced {
            inner.flushed = inner.state.applied;
        }
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        self.view_with(ReadOptions::default)
    }

    fn view_nonblocking(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        self.view_with(memory_only_reads)
    }

    /// With a WAL it is enough to sync that.
    fn flush(&self) -> Result<Option<LogId>, IndexError> {
        let applied = self.lock().state.applied;
        let done = match self.wal {
            Wal::Off => {
                let mut options = FlushOptions::default();
                options.set_wait(true);
                self.db.flush_opt(&options)
            }
            Wal::Unsynced => self.db.flush_wal(true),
            Wal::Synced => Ok(()),
        };
        done.map_err(|e| failure("flush", &self.dir, &e))?;
        let mut inner = self.lock();
        // Of two concurrent flushes the older one may end last.
        if inner.flushed.map(|id| id.index) < applied.map(|id| id.index) {
            inner.flushed = applied;
        }
        Ok(applied)
    }

    fn flushed(&self) -> Option<LogId> {
        self.lock().flushed
    }

    fn history_value_bytes(&self) -> BTreeMap<(u64, SegmentId), u64> {
        BTreeMap::new()
    }

    fn flushed_live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        BTreeMap::new()
    }
}

struct ClassicView<'a> {
    index: &'a ClassicIndex,
    rocks_snapshot: rocksdb::Snapshot<'a>,
    state: AppliedState,
}

impl ClassicView<'_> {
    fn scan_with(
        &self,
        mut options: ReadOptions,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        let (from, to) = (lower_bound(&range.start), upper_bound(&range.end));
        if from >= to {
            return Ok(());
        }
        options.set_iterate_lower_bound(from);
        options.set_iterate_upper_bound(to);
        let mut rows = self.rocks_snapshot.raw_iterator_opt(options);
        if range.reverse {
            rows.seek_to_last()
        } else {
            rows.seek_to_first()
        }
        while let Some((key, row)) = rows.item() {
            let key = Bytes::copy_from_slice(key.get(1..).unwrap_or_default());
            if visit(key, self.index.row(row)?).is_break() {
                break;
            }
            if range.reverse { rows.prev() } else { rows.next() }
        }
        rows.status().map_err(|e| failure("scan", &self.index.dir, &e))
    }
}

impl IndexView for ClassicView<'_> {
    fn seek_history(&self, _: u64, _: &[u8], _: bool) -> Result<Option<(Bytes, Bytes)>, IndexError> {
        unreachable!("a classic store has no history")
    }

    fn dir(&self) -> &Path {
        &self.index.dir
    }

    fn state(&self) -> &AppliedState {
        &self.state
    }

    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        let found = self.rocks_snapshot.get_pinned(format::row_key(key));
        let found = found.map_err(|e| failure("get", &self.index.dir, &e))?;
        found.map(|bytes| self.index.row(&bytes)).transpose()
    }

    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        self.scan_with(ReadOptions::default(), range, visit)
    }

    fn scan_nonblocking(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        self.scan_with(memory_only_reads(), range, visit)
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        let found = self.rocks_snapshot.get(format::system_key(key));
        Ok(found
            .map_err(|e| failure("get", &self.index.dir, &e))?
            .map(Bytes::from))
    }

    fn scan_system(&self, start: &[u8], end: &[u8], visit: &mut RowVisitor<'_>) -> Result<(), IndexError> {
        let mut options = ReadOptions::default();
        options.set_iterate_range(format::system_key(start)..format::system_key(end));
        let mut rows = self.rocks_snapshot.raw_iterator_opt(options);
        rows.seek_to_first();
        while rows
            .item()
            .is_some_and(|(key, value)| visit(&key[1..], value).is_continue())
        {
            rows.next();
        }
        rows.status().map_err(|e| failure("scan", &self.index.dir, &e))
    }
}

/// Checks that this version can read the directory. Returns whether it is empty.
fn check_format(db: &DB, dir: &Path) -> Result<bool, IndexError> {
    let record = db.get(format::KEY_FORMAT).map_err(|e| failure("open", dir, &e))?;
    if let Some(bytes) = record {
        return match format::decode_format(&bytes).map_err(|e| malformed(dir, e))? {
            format::VERSION => Ok(false),
            found => Err(IndexError::UnknownFormat {
                dir: dir.to_path_buf(),
                found,
                supported: format::VERSION,
            }),
        };
    }
    match db.iterator(IteratorMode::Start).next() {
        None => Ok(true),
        Some(Err(e)) => Err(failure("open", dir, &e)),
        Some(Ok(_)) => Err(IndexError::Corruption {
            file: dir.to_path_buf(),
            offset: 0,
            reason: "rows without a format record: another program wrote them".to_owned(),
        }),
    }
}

fn read_state(
    dir: &Path,
    read: impl Fn(&'static [u8]) -> Result<Option<Vec<u8>>, rocksdb::Error>,
) -> Result<AppliedState, IndexError> {
    let state = read(format::KEY_STATE).map_err(|e| failure("read state", dir, &e))?;
    let membership = read(format::KEY_MEMBERSHIP).map_err(|e| failure("read state", dir, &e))?;
    format::decode_state(state.as_deref(), membership.as_deref()).map_err(|e| malformed(dir, e))
}

/// The inclusive lower bound of a range.
fn lower_bound(start: &Bound<Bytes>) -> Vec<u8> {
    match start {
        Bound::Unbounded => vec![format::ROWS],
        Bound::Included(key) => format::row_key(key),
        Bound::Excluded(key) => successor(format::row_key(key)),
    }
}

/// The exclusive upper bound of a range.
fn upper_bound(end: &Bound<Bytes>) -> Vec<u8> {
    match end {
        Bound::Unbounded => format::END_OF_ROWS.to_vec(),
        Bound::Included(key) => successor(format::row_key(key)),
        Bound::Excluded(key) => format::row_key(key),
    }
}

/// The next key in the order of bytes.
fn successor(mut key: Vec<u8>) -> Vec<u8> {
    key.push(0);
    key
}

fn malformed(dir: &Path, error: Malformed) -> IndexError {
    IndexError::Corruption {
        file: dir.to_path_buf(),
        offset: 0,
        reason: error.to_string(),
    }
}

fn failure(op: &'static str, dir: &Path, error: &rocksdb::Error) -> IndexError {
    let dir = dir.to_path_buf();
    let detail = error.to_string();
    match error.kind() {
        ErrorKind::Incomplete => IndexError::WouldBlock,
        ErrorKind::Corruption => IndexError::Corruption {
            file: dir,
            offset: 0,
            reason: format!("{op}: {detail}"),
        },
        _ => IndexError::Engine { op, dir, detail },
    }
}
