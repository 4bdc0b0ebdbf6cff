//! Runs openraft's test suite on new stores, with both index engines.

use std::io;

use futures::Stream;
use openraft::StorageError;
use openraft::storage::EntryResponder;
use openraft::testing::log::{StoreBuilder, Suite};

use super::*;
use crate::snapshot::{Snapshot, SnapshotBuilder};
use crate::types::{SnapshotMeta, StoredMembership};
use nezha_store::index::{Engine, RocksEngine, RocksOptions};

/// Stages snapshots before it installs them, because the suite passes them on without a transfer.
struct Machine(StateMachine, Arc<Store>);

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + openraft::OptionalSend,
    {
        self.0.apply(entries).await
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, sent: SnapshotData) -> io::Result<()> {
        self.0.install_snapshot(meta, stage(sent, &self.1).await).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        self.0.get_current_snapshot().await
    }
}

struct Builder {
    rocks: bool,
}

impl StoreBuilder<TypeConfig, LogStore, Machine, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore, Machine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let data = Arc::new(DataDir::open(dir.path()).unwrap());
        let engine: Arc<dyn Engine> = if self.rocks {
            Arc::new(RocksEngine::new(&RocksOptions::default()))
        } else {
            Arc::new(MapEngine::default())
        };
        let (store, writer, _) = Store::open(data, engine, small_segments()).unwrap();
        let durable = LogWriter::spawn(store.log(), writer, store.executor(), Arc::default())
            .unwrap()
            .durable();
        let store = Arc::new(store);
        // Without a store that limits purges, because the suite purges entries that it never applied.
        let log = LogStore::new(store.log().clone(), durable, Arc::default(), 128, None);
        let machine = StateMachine::new(1, store.clone(), store.clone(), FlushPolicy::default(), &log);
        Ok((dir, log, Machine(machine, store)))
    }
}

#[test]
fn openraft_suite_with_the_map_engine() {
    run(Suite::test_all(Builder { rocks: false })).unwrap();
}

#[test]
#[ignore = "slow"]
fn openraft_suite_with_rocksdb() {
    run(Suite::test_all(Builder { rocks: true })).unwrap();
}
