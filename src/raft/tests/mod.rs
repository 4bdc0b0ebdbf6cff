//! Goal: the storage meets openraft's requirements, also after crashes.
//!
//! Method: openraft's test suite on new stores, with both index engines. Then our tests with crashes: seeded
//! operations through openraft's traits on [`CrashFs`] and [`MapEngine`], a power failure, and a comparison
//! with a model. A failed test prints its seed; `NEZHA_SEED=n` repeats it.

mod openraft_suite;
#[cfg(feature = "testing")]
mod planted_bugs;

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use futures::StreamExt;
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::{Command, Options, Writer};
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{IOFlushed, RaftLogReader, RaftLogStorage, RaftSnapshotBuilder, RaftStateMachine};
use openraft::type_config::TypeConfigExt;
use openraft::type_config::alias::OneshotReceiverOf;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;

use super::drop_on_blocking::DropOnBlocking;
use super::log::storage::LogStore;
use super::log::writer::LogWriter;
use super::snapshot::SnapshotData;
use super::state_machine::{FlushPolicy, StateMachine};
use super::types::{Entry, LogId, TypeConfig, Vote};

/// Without watches.
impl crate::Applier for Store {
    fn apply(
        &self,
        entries: Vec<nezha_vlog::Entry>,
        context: nezha_store::ApplyContext<'_>,
    ) -> Result<Vec<nezha_store::ApplyResult>, nezha_store::index::IndexError> {
        Store::apply(self, entries, &context)
    }

    fn try_apply(
        &self,
        entries: &[nezha_vlog::Entry],
        context: nezha_store::ApplyContext<'_>,
    ) -> Result<Vec<nezha_store::ApplyResult>, nezha_store::index::IndexError> {
        Store::try_apply(self, entries, &context)
    }

    fn publish_snapshot(&self) {}
}
use nezha_store::data_dir::DataDir;
use nezha_store::index::MapEngine;
use nezha_store::{Store, StoreOptions};

fn small_segments() -> StoreOptions {
    StoreOptions {
        log: Options::default()
            .with_segment_bytes(16 << 10)
            .with_cache_bytes(4 << 10),
        ..StoreOptions::default()
    }
}

/// A node without Raft: disk, store and openraft's storage traits.
pub(super) struct Storage {
    pub(super) fs: CrashFs,
    engine: Arc<MapEngine>,
    pub(super) store: Arc<Store>,
    pub(super) log: LogStore,
    pub(super) machine: StateMachine,
}

impl Storage {
    pub(super) fn open(fs: CrashFs, engine: Arc<MapEngine>) -> Storage {
        let (node, writer) = Storage::open_with_writer(fs, engine, None);
        drop(writer);
        node
    }

    /// With `durable`, no thread writes the log: the caller steps the returned writer.
    fn open_with_writer(
        fs: CrashFs,
        engine: Arc<MapEngine>,
        durable: Option<watch::Receiver<u64>>,
    ) -> (Storage, Option<Writer>) {
        let dyn_fs: Arc<dyn Fs> = Arc::new(fs.clone());
        dyn_fs.create_dir_all(Path::new("/node")).unwrap();
        let data = Arc::new(DataDir::unlocked(dyn_fs, Path::new("/node")).unwrap());
        let (store, writer, _) = Store::open(data, engine.clone(), small_segments()).unwrap();
        let store = Arc::new(store);
        let (durable, writer) = match durable {
            Some(durable) => (durable, Some(writer)),
            None => (
                LogWriter::spawn(store.log(), writer, store.executor(), Arc::default())
                    .unwrap()
                    .durable(),
                None,
            ),
        };
        let inline = store.options().inline_value_max;
        let log = LogStore::new(
            store.log().clone(),
            durable,
            Arc::default(),
            inline,
            Some(store.reader().clone()),
        );
        let machine = StateMachine::new(1, store.clone(), store.clone(), FlushPolicy::default(), &log);
        (
            Storage {
                fs,
                engine,
                store,
                log,
                machine,
            },
            writer,
        )
    }

    /// Simulates a power failure and reopens the store.
    pub(super) fn crash(self, seed: u64) -> Storage {
        let fs = self.fs.crash(seed);
        self.engine.crash();
        Storage::open(fs, self.engine)
    }

    pub(super) async fn append(
        &mut self,
        entries: Vec<Entry>,
    ) -> OneshotReceiverOf<TypeConfig, Result<(), std::io::Error>> {
        let (tx, rx) = TypeConfig::oneshot();
        self.log.append(entries, IOFlushed::signal(tx)).await.unwrap();
        rx
    }

    /// Applies all log entries up to `index`.
    pub(super) async fn apply_to(&mut self, index: u64) {
        let from = self
            .store
            .reader()
            .index()
            .state()
            .applied
            .map_or(0, |id| id.index + 1);
        let mut reader = self.log.get_log_reader().await;
        let entries = reader.entries_stream(from..index + 1).await;
        let entries = pin!(entries.map(|entry| entry.map(|entry| (entry, None))));
        self.machine.apply(entries).await.unwrap();
    }

    pub(super) fn values(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        values(&self.store.reader().super_version())
    }
}

pub(super) fn values(super_version: &nezha_store::SuperVersion) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let mut keys = Vec::new();
    let all = nezha_store::index::ScanRange::all();
    super_version
        .index()
        .scan(&all, &mut |item| {
            if let nezha_store::index::ScanItem::Row { key, .. } = item {
                keys.push(key);
            }
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();
    keys.into_iter()
        .map(|key| (key.to_vec(), super_version.get(&key).unwrap().unwrap().1.to_vec()))
        .collect()
}

pub(super) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: 1 }, index)
}

pub(super) fn put(term: u64, index: u64, key: &[u8], value: &[u8]) -> Entry {
    let command = Command::put(key, value);
    Entry::new(log_id(term, index), EntryPayload::Normal(command))
}

pub(super) fn run<F: Future>(test: F) -> F::Output {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap()
        .block_on(test)
}

/// Imports an outgoing snapshot into `store`, as a transfer does.
pub(super) async fn stage(sent: SnapshotData, store: &Store) -> SnapshotData {
    let SnapshotData::SnapshotStream(mut stream) = sent else {
        panic!("not an outgoing snapshot")
    };
    let mut incoming = store.begin_install().unwrap();
    while let Some(chunk) = stream.next_chunk().await.unwrap() {
        incoming.write_all(&chunk).unwrap();
    }
    SnapshotData::StagedSnapshot(DropOnBlocking::new(store.executor(), incoming.finish().unwrap()))
}

/// I1, I2: after a power failure, all acknowledged entries exist, the others are a prefix, and no truncated
/// entry returns.
#[test]
fn acknowledged_votes_and_entries_survive_power_cuts() {
    for seed in seeds(60) {
        let _guard = PrintSeedOnPanic(seed);
        run(async {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut node = Storage::open(CrashFs::new(), Arc::default());
            let mut term = 1;
            let mut vote: Option<Vote> = None;
            // Last submitted log id of each index.
            let mut submitted: BTreeMap<u64, LogId> = BTreeMap::new();
            for round in 0..6 {
                let mut acked: Option<u64> = None;
                for _ in 0..40 {
                    let next = submitted.last_key_value().map_or(0, |(index, _)| index + 1);
                    match rng.random_range(0..10) {
                        0 => {
                            term += 1;
                            let new = Vote::new_committed(term, 1);
                            node.log.save_vote(&new).await.unwrap();
                            vote = Some(new);
                        }
                        1 if next > 0 => {
                            let keep = rng.random_range(0..=next);
                            let after = keep.checked_sub(1).map(|index| submitted[&index]);
                            node.log.truncate_after(after).await.unwrap();
                            submitted.split_off(&keep);
                            acked = acked.min(keep.checked_sub(1));
                            term += 1;
                        }
                        _ => {
                            let count = rng.random_range(1..5);
                            let entries: Vec<Entry> = (next..next + count)
                                .map(|index| {
                                    let value = vec![index as u8; rng.random_range(0..3000)];
                                    put(term, index, format!("key{}", index % 17).as_bytes(), &value)
                                })
                                .collect();
                            submitted.extend(entries.iter().map(|entry| (entry.index(), entry.log_id())));
                            let done = node.append(entries).await;
                            if rng.random_bool(0.5) {
                                done.await.unwrap().unwrap();
                                acked = Some(next + count - 1);
                            }
                        }
                    }
                }
                node = node.crash(seed * 100 + round);
                let mut reader = node.log.get_log_reader().await;
                assert_eq!(
                    reader.read_vote().await.unwrap(),
                    vote,
                    "the vote after round {round}"
                );
                let found = reader.try_get_log_entries(0..u64::MAX).await.unwrap();
                for (at, entry) in found.iter().enumerate() {
                    assert_eq!(entry.index(), at as u64, "a hole after round {round}");
                }
                if let Some(acked) = acked {
                    let ids: Vec<LogId> = found
                        .iter()
                        .take(acked as usize + 1)
                        .map(|e| e.log_id())
                        .collect();
                    let expected: Vec<LogId> = submitted.range(..=acked).map(|(_, id)| *id).collect();
                    assert_eq!(ids, expected, "acknowledged entries after round {round}");
                }
                submitted = found
                    .iter()
                    .map(|entry| (entry.index(), entry.log_id()))
                    .collect();
            }
        });
    }
}

/// I3, I8: after a crash, the index has the state at its flushed applied id, and replaying the log restores
/// the rest.
#[test]
fn replay_from_the_flushed_applied_id_gives_the_same_state() {
    for seed in seeds(40) {
        let _guard = PrintSeedOnPanic(seed);
        run(async {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut node = Storage::open(CrashFs::new(), Arc::default());
            let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            let mut states: BTreeMap<u64, BTreeMap<Vec<u8>, Vec<u8>>> = BTreeMap::new();
            let mut next = 0;
            let mut committed = None;
            for round in 0..5 {
                for _ in 0..30 {
                    let key = format!("key{}", rng.random_range(0..20)).into_bytes();
                    let value = vec![rng.random::<u8>(); rng.random_range(0..2000)];
                    let done = node.append(vec![put(1, next, &key, &value)]).await;
                    model.insert(key, value);
                    states.insert(next, model.clone());
                    done.await.unwrap().unwrap();
                    committed = Some(next);
                    next += 1;
                    match rng.random_range(0..6) {
                        0 => node.apply_to(next - 1).await,
                        1 => {
                            node.store.flush().unwrap();
                        }
                        _ => {}
                    }
                }
                let flushed = node.store.reader().index().flushed();
                node = node.crash(seed * 100 + round);
                let (applied, _) = node.machine.applied_state().await.unwrap();
                assert_eq!(
                    applied.map(|id| id.index),
                    flushed.map(|id| id.index),
                    "round {round}"
                );
                let expected = flushed.map_or_else(BTreeMap::new, |id| states[&id.index].clone());
                assert_eq!(node.values(), expected, "state at the flushed id, round {round}");
                node.apply_to(committed.unwrap()).await;
                assert_eq!(node.values(), model, "state after replay, round {round}");
            }
        });
    }
}

/// I3: apply gets no entry before it is durable on this node, even if a quorum has it.
#[test]
fn apply_waits_for_the_local_flush() {
    run(async {
        let (durable_tx, durable) = watch::channel(0);
        let (mut node, writer) = Storage::open_with_writer(CrashFs::new(), Arc::default(), Some(durable));
        let mut writer = writer.unwrap();
        let done = node.append(vec![put(1, 0, b"k", &[7; 1000])]).await;
        let mut reader = node.log.get_log_reader().await;
        {
            let mut read = pin!(reader.try_get_log_entries(0..1));
            assert!(
                futures::poll!(read.as_mut()).is_pending(),
                "an entry reached apply before it was durable"
            );
            // Durable, but the reader has not been notified yet.
            let seq = writer.step().unwrap().unwrap();
            done.await.unwrap().unwrap();
            assert!(futures::poll!(read.as_mut()).is_pending());
            durable_tx.send_replace(seq);
            assert_eq!(read.await.unwrap().len(), 1);
        }
        // Replication does not wait for the local sync.
        node.append(vec![put(1, 1, b"k", &[8; 1000])]).await;
        assert_eq!(reader.limited_get_log_entries(1, 2).await.unwrap().len(), 1);
    });
}

/// I2: a failed sync returns an error to every waiting caller, and the log accepts no further writes.
#[test]
fn a_failed_sync_poisons_the_log() {
    run(async {
        let (_tx, durable) = watch::channel(0);
        let (mut node, writer) = Storage::open_with_writer(CrashFs::new(), Arc::default(), Some(durable));
        let mut writer = writer.unwrap();
        let done = node.append(vec![put(1, 0, b"k", b"v")]).await;
        node.fs.inject(
            nezha_vlog::fs::FsOperation::Sync,
            0,
            nezha_vlog::fs::InjectedError::Eio,
        );
        assert!(writer.step().is_err());
        assert!(done.await.unwrap().is_err());
        let (tx, _rx) = TypeConfig::oneshot();
        assert!(
            node.log
                .append(vec![put(1, 1, b"k", b"v")], IOFlushed::signal(tx))
                .await
                .is_err()
        );
        assert!(node.log.save_vote(&Vote::new(2, 1)).await.is_err());
    });
}

/// I4: the log is never purged beyond the flushed applied id.
#[test]
#[should_panic(expected = "I4")]
fn purging_beyond_the_flushed_index_panics() {
    run(async {
        let mut node = Storage::open(CrashFs::new(), Arc::default());
        node.append(vec![put(1, 0, b"k", b"v")])
            .await
            .await
            .unwrap()
            .unwrap();
        node.apply_to(0).await;
        let _ = node.log.purge(log_id(1, 0)).await;
    });
}

/// I8: a snapshot is never ahead of the flushed index, so the purge that it allows is not either.
#[test]
fn a_built_snapshot_is_not_ahead_of_the_flushed_index() {
    run(async {
        let mut node = Storage::open(CrashFs::new(), Arc::default());
        assert!(node.machine.get_current_snapshot().await.unwrap().is_none());
        let entries = (0..10).map(|index| put(1, index, b"k", &[1; 500])).collect();
        node.append(entries).await.await.unwrap().unwrap();
        node.apply_to(9).await;
        let mut builder = node.machine.get_snapshot_builder().await;
        let built = builder.build_snapshot().await.unwrap();
        assert_eq!(built.meta.last_log_id, Some(log_id(1, 9)));
        assert_eq!(node.store.reader().index().flushed().map(|id| id.index), Some(9));
        node.log.purge(log_id(1, 9)).await.unwrap();
        let mut purged = node.log.durable_purge();
        purged.wait_for(|at| *at == Some(9)).await.unwrap();
        let mut node = node.crash(1);
        let state = node.log.get_log_state().await.unwrap();
        assert_eq!(
            (state.last_purged_log_id, state.last_log_id),
            (Some(log_id(1, 9)), Some(log_id(1, 9)))
        );
        assert_eq!(
            node.values().len(),
            1,
            "purging is logical: the value is still there"
        );
    });
}

/// An installed snapshot has the same state as the sender, in the live store and after a power failure.
#[test]
fn an_installed_snapshot_is_the_senders_state() {
    run(async {
        let mut sender = Storage::open(CrashFs::new(), Arc::default());
        let entries = (0..300)
            .map(|index| {
                put(
                    1,
                    index,
                    format!("key{:03}", index % 90).as_bytes(),
                    &vec![index as u8; 40 * index as usize],
                )
            })
            .collect();
        sender.append(entries).await.await.unwrap().unwrap();
        sender.apply_to(299).await;
        let snapshot = sender.machine.get_current_snapshot().await.unwrap().unwrap();

        let mut receiver = Storage::open(CrashFs::new(), Arc::default());
        receiver.log.save_vote(&Vote::new_committed(1, 1)).await.unwrap();
        receiver
            .append(vec![put(1, 0, b"old", b"state")])
            .await
            .await
            .unwrap()
            .unwrap();
        receiver.apply_to(0).await;
        let staged = stage(snapshot.snapshot, &receiver.store).await;
        receiver
            .machine
            .install_snapshot(&snapshot.meta, staged)
            .await
            .unwrap();
        assert_eq!(receiver.values(), sender.values());
        let mut receiver = receiver.crash(7);
        assert_eq!(receiver.values(), sender.values());
        let (applied, _) = receiver.machine.applied_state().await.unwrap();
        assert_eq!(applied, Some(log_id(1, 299)));
    });
}

/// Concurrent readers get complete entries while the log is written, rotated and evicted from the cache.
#[test]
fn concurrent_readers_get_complete_entries() {
    run(async {
        let mut node = Storage::open(CrashFs::new(), Arc::default());
        let expected = Arc::new(Mutex::new(Vec::new()));
        for index in 0..400 {
            let value = vec![index as u8; 700];
            expected.lock().push(value.clone());
            node.append(vec![put(1, index, b"key", &value)]).await;
            if index % 20 == 19 {
                let mut reader = node.log.get_log_reader().await;
                let expected = expected.clone();
                tokio::spawn(async move {
                    let mut at = 0;
                    while at <= index {
                        let entries = reader.limited_get_log_entries(at, index + 1).await.unwrap();
                        assert!(!entries.is_empty());
                        for entry in entries {
                            let EntryPayload::Normal(command) = entry.payload else {
                                panic!()
                            };
                            let op = command.records().next().unwrap();
                            assert_eq!(op.value.stored_bytes().as_ref(), expected.lock()[at as usize]);
                            at += 1;
                        }
                    }
                })
                .await
                .unwrap();
            }
        }
    });
}
