//! The fixture of all tests of the store: a node without Raft, in one thread.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use nezha_api::etcd::TxnRequest;
use nezha_api::log::request::Request;
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::{Command, Entry, Payload, Vote};
use rand::rngs::StdRng;

use super::model::{KeyWrite, Rows};
use crate::DiskBudget;
use crate::index::{IndexError, MapEngine, RocksIndex, RocksOptions, ScanItem, ScanRange};
use crate::*;

pub(crate) fn id(index: u64) -> LogId {
    LogId {
        term: 1,
        node: 1,
        index,
    }
}

/// Data directory in the `CrashFs`.
pub(crate) fn root() -> PathBuf {
    PathBuf::from("/data")
}

pub(crate) fn options() -> StoreOptions {
    let log = nezha_vlog::Options::default()
        .with_segment_bytes(16 << 10)
        .with_cache_bytes(0);
    StoreOptions {
        inline_value_max: 16,
        value_segment_bytes: 1 << 20,
        relocate_keys: 4,
        log,
        ..StoreOptions::default()
    }
}

/// RocksDB engine that maps each path in the `CrashFs` to a directory below a real one.
pub(crate) struct RocksBelow(pub PathBuf);

impl RocksBelow {
    fn real(&self, dir: &Path) -> PathBuf {
        self.0.join(dir.strip_prefix("/").unwrap())
    }
}

impl Engine for RocksBelow {
    fn open(&self, dir: &Path, _budget: &Arc<DiskBudget>) -> Result<Arc<dyn Index>, IndexError> {
        std::fs::create_dir_all(self.real(dir)).unwrap();
        let options = RocksOptions {
            write_buffer_bytes: 64 << 10,
            write_buffers_merged: 1,
            ..RocksOptions::default()
        };
        Ok(Arc::new(RocksIndex::open(&self.real(dir), &options)?))
    }

    fn removed(&self, dir: &Path) {
        let _ = std::fs::remove_dir_all(self.real(dir));
    }
}

/// A store whose writes are synced at once, and take effect with the next [`Fixture::apply`].
pub(crate) struct Fixture {
    pub store: Arc<Store>,
    pub writer: Writer,
    /// Expected rows after each log index, for the writes of [`Fixture::write_key`].
    pub history: BTreeMap<u64, Rows>,
}

impl Fixture {
    pub fn new(store: Store, writer: Writer) -> Fixture {
        let history = BTreeMap::from([(0, Rows::new())]);
        Fixture {
            store: Arc::new(store),
            writer,
            history,
        }
    }

    /// Opens a store that is only in memory.
    pub fn in_memory(fs: &CrashFs, engine: &Arc<MapEngine>) -> Fixture {
        Fixture::open(Arc::new(fs.clone()), engine.clone()).unwrap()
    }

    /// Opens a store in a real directory.
    pub fn in_dir(dir: &Path, engine: Arc<dyn Engine>) -> Fixture {
        let (store, writer, _) =
            Store::open(Arc::new(DataDir::open(dir).unwrap()), engine, options()).unwrap();
        Fixture::new(store, writer)
    }

    pub fn open(fs: Arc<dyn Fs>, engine: Arc<dyn Engine>) -> Result<Fixture, StoreError> {
        Fixture::open_with(fs, engine, options())
    }

    /// Opens a store. A new one gets a vote, as each log has.
    pub fn open_with(
        fs: Arc<dyn Fs>,
        engine: Arc<dyn Engine>,
        options: StoreOptions,
    ) -> Result<Fixture, StoreError> {
        let data = Arc::new(DataDir::unlocked(fs, &root()).unwrap());
        let (store, writer, _) = Store::open(data, engine, options)?;
        let mut node = Fixture::new(store, writer);
        if node.store.log().vote().is_none() {
            let vote = Vote {
                term: 1,
                node: 1,
                committed: true,
            };
            node.store
                .log()
                .save_vote(vote, Box::new(|done| done.unwrap()))
                .unwrap();
            node.step();
        }
        Ok(node)
    }

    pub fn step(&mut self) {
        while self.writer.step().unwrap().is_some() {}
    }

    pub fn last(&self) -> u64 {
        self.store.log().last_log_id().map_or(0, |id| id.index)
    }

    pub fn append(&mut self, index: u64, payload: Payload) {
        let entry = Entry {
            log_id: id(index),
            payload,
        };
        self.store
            .log()
            .append(vec![entry], Box::new(|done| done.unwrap()))
            .unwrap();
        self.step();
    }

    /// Appends a command, and returns its log index.
    pub fn command(&mut self, command: Command) -> u64 {
        let index = self.last() + 1;
        self.append(index, Payload::Command(command.seal(index)));
        index
    }

    pub fn request(&mut self, request: Request) {
        self.command(command::request(request));
    }

    pub fn txn(&mut self, request: TxnRequest) {
        let prepared = txn::prepare(
            request,
            &self.store.reader().super_version(),
            &mut txn::RangeMemory::new(u64::MAX),
            &|| false,
        )
        .unwrap();
        self.command(command::txn(
            command::Author::default(),
            prepared.txn,
            &prepared.values,
        ));
    }

    /// Appends a write, and adds its effect to the expected rows.
    pub fn write_key(&mut self, write: &KeyWrite) {
        let index = self.command(write.command());
        self.history.insert(index, write.after(self.expected(), index));
    }

    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.write_key(&KeyWrite(key.to_vec(), Some(value.to_vec())));
    }

    pub fn delete(&mut self, key: &[u8]) {
        self.write_key(&KeyWrite(key.to_vec(), None));
    }

    /// Appends a random put or delete.
    pub fn write(&mut self, rng: &mut StdRng) {
        self.write_key(&KeyWrite::random(rng, 5));
    }

    /// Returns the expected rows after the last write.
    pub fn expected(&self) -> Rows {
        self.history.last_key_value().unwrap().1.clone()
    }

    /// Applies all log entries that the index does not contain yet.
    pub fn apply(&self) {
        while self.store.reader().applied_index() < self.last() {
            self.apply_batch(&ApplyContext::default());
        }
    }

    /// Passes all of these entries to one call of [`Store::apply`], and returns its results.
    pub fn apply_batch(&self, context: &ApplyContext) -> Vec<ApplyResult> {
        let range = self.store.reader().applied_index() + 1..u64::MAX;
        let inline_max = self.store.options().inline_value_max;
        let entries = self.store.log().entries_without_values(range, inline_max);
        self.store.apply(entries.unwrap(), context).unwrap()
    }

    /// Flushes the index, and purges the log up to the applied index.
    pub fn purge(&mut self) {
        let applied = self.store.flush().unwrap().unwrap();
        self.store
            .log()
            .purge(applied, Box::new(|done| done.unwrap()))
            .unwrap();
        self.step();
    }

    /// Returns all rows with their verified values.
    pub fn rows(&self) -> Rows {
        rows(&self.store.reader().super_version())
    }
}

pub(crate) fn rows(super_version: &SuperVersion) -> Rows {
    let mut rows = Rows::new();
    let mut visit = |item| {
        if let ScanItem::Row { key, entry } = item {
            let value = super_version.read(&entry, &key).unwrap();
            if let Some(read) = super_version.try_read(&entry, &key).unwrap() {
                assert_eq!(read, value);
            }
            rows.insert(key.to_vec(), (value.to_vec(), entry.log_index));
        }
        std::ops::ControlFlow::Continue(())
    };
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    rows
}
