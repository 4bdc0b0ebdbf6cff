//! Goal: each watch receives exactly its events, however slowly it reads, and whatever happens to cache,
//! values and history. (I16)
//! Method: watchers on a store without Raft are compared with a model.

mod bump;
mod cost;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::etcd::event::EventType;
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::{DeleteRangeRequest, Event, KeyValue, PutRequest, RequestOp, TxnRequest};
use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_gc::plan::{Limits, plan};
use nezha_raft::Applier;
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_store::data_dir::DataDir;
use nezha_store::gc::rewrite;
use nezha_store::index::MapEngine;
use nezha_store::{ApplyContext, Store, StoreOptions, command, txn};
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{Command, Entry, LogId, Payload, Vote, Writer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const UNLIMITED: u64 = 1 << 40;

/// A store with a hub, and a model of its events. Writes take effect with the next [`Fixture::apply`].
struct Fixture {
    store: Arc<Store>,
    writer: Writer,
    hub: Arc<WatchHub>,
    keys: BTreeMap<Bytes, KeyValue>,
    events: Vec<Event>,
}

fn revision(event: &Event) -> u64 {
    event.kv.as_ref().unwrap().mod_revision.cast_unsigned()
}

fn put(key: &str, value: impl Into<Bytes>) -> Operation {
    Operation::RequestPut(PutRequest {
        key: key.to_owned().into(),
        value: value.into(),
        ..PutRequest::default()
    })
}

/// Deletes all keys from `key` on.
fn delete_from(key: &str) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: Bytes::from_static(&[0]),
        prev_kv: false,
    })
}

fn all_keys(start_revision: u64) -> Watch {
    Watch {
        prev_kv: true,
        ..Watch::new(KeyRange::new(&[0], &[0]), start_revision)
    }
}

impl Fixture {
    fn new(cache_bytes: u64, history_bytes: u64) -> Self {
        let data = DataDir::unlocked(Arc::new(CrashFs::new()), Path::new("/data")).unwrap();
        let options = StoreOptions {
            log: nezha_vlog::Options::default()
                .with_segment_bytes(16 << 10)
                .with_cache_bytes(0),
            ..StoreOptions::default()
        };
        let (store, writer, _) =
            Store::open(Arc::new(data), Arc::new(MapEngine::default()), options).unwrap();
        let vote = Vote {
            term: 1,
            node: 1,
            committed: true,
        };
        store.log().save_vote(vote, Box::new(|_| {})).unwrap();
        let store = Arc::new(store);
        let mut fixture = Self {
            hub: Arc::new(WatchHub::new(store.clone(), cache_bytes)),
            store,
            writer,
            keys: BTreeMap::new(),
            events: Vec::new(),
        };
        fixture.limit_history(history_bytes);
        fixture
    }

    fn limit_hub(&mut self, cache_bytes: u64, change_index_bytes: usize) {
        self.hub = Arc::new(WatchHub::with_limits(
            self.store.clone(),
            cache_bytes,
            change_index_bytes,
        ));
    }

    fn limit_history(&mut self, bytes_max: u64) {
        self.request(Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max,
            clock_ms: 0,
            ..SetHistoryLimit::default()
        }));
    }

    fn request(&mut self, request: Request) {
        self.append(command::request(request));
        self.apply();
    }

    fn append(&mut self, command: Command) {
        let index = self.store.log().last_log_id().map_or(1, |id| id.index + 1);
        let entry = Entry {
            log_id: LogId::new(1, 1, index),
            payload: Payload::Command(command.seal(index)),
        };
        self.store.log().append(vec![entry], Box::new(|_| {})).unwrap();
        while self.writer.step().unwrap().is_some() {}
    }

    fn write(&mut self, operations: impl IntoIterator<Item = Operation>) {
        let mod_revision = self
            .events
            .last()
            .map_or(2, |last| revision(last) + 1)
            .cast_signed();
        let mut request = TxnRequest::default();
        for operation in operations {
            self.model(&operation, mod_revision);
            request.success.push(RequestOp {
                request: Some(operation),
            });
        }
        let prepared = txn::prepare(
            request,
            &self.store.reader().super_version(),
            &mut txn::RangeMemory::new(u64::MAX),
            &|| false,
        )
        .unwrap();
        self.append(command::txn(
            command::Author::default(),
            prepared.txn,
            &prepared.values,
        ));
    }

    fn model(&mut self, operation: &Operation, mod_revision: i64) {
        let changed = |key: &Bytes| KeyValue {
            key: key.clone(),
            mod_revision,
            ..KeyValue::default()
        };
        match operation {
            Operation::RequestPut(put) => {
                let old = self.keys.get(&put.key);
                let new = KeyValue {
                    create_revision: old.map_or(mod_revision, |old| old.create_revision),
                    version: old.map_or(1, |old| old.version + 1),
                    value: put.value.clone(),
                    ..changed(&put.key)
                };
                let prev_kv = self.keys.insert(put.key.clone(), new.clone());
                self.events.push(Event {
                    r#type: EventType::Put.into(),
                    kv: Some(new),
                    prev_kv,
                });
            }
            Operation::RequestDeleteRange(delete) => {
                let deleted = self.keys.split_off(&delete.key).into_values();
                self.events.extend(deleted.map(|old| Event {
                    r#type: EventType::Delete.into(),
                    kv: Some(changed(&old.key)),
                    prev_kv: Some(old),
                }));
            }
            _ => unreachable!(),
        }
    }

    fn unapplied(&self) -> Vec<Entry> {
        let next = self
            .store
            .reader()
            .index()
            .state()
            .applied
            .map_or(1, |id| id.index + 1);
        self.store
            .log()
            .entries_without_values(next..u64::MAX, 16)
            .unwrap()
    }

    fn apply(&self) {
        while let entries = self.unapplied()
            && !entries.is_empty()
        {
            if self.hub.try_apply(&entries, ApplyContext::default()).is_err() {
                self.hub.apply(entries, ApplyContext::default()).unwrap();
            }
        }
    }

    /// Changes the store without the hub, as a snapshot does, and as apply does before it publishes.
    fn apply_unpublished(&self) {
        self.store
            .apply(self.unapplied(), &ApplyContext::default())
            .unwrap();
    }

    /// Rewrites and deletes all sealed segments.
    fn gc(&mut self) {
        self.apply();
        let applied = self.store.flush().unwrap().unwrap();
        self.store.log().purge(applied, Box::new(|_| {})).unwrap();
        while self.writer.step().unwrap().is_some() {}
        while let stats = self.store.segment_stats(applied.index).unwrap()
            && let Some(job) = plan(&stats.segments, stats.usage, &Limits::default().manual())
        {
            rewrite(&self.store, &job, stats.store, &mut |_| ControlFlow::Continue(())).unwrap();
            assert_eq!(self.store.delete_obsolete_files().unwrap().pinned, 0);
        }
    }

    async fn watch(&self, watches: impl IntoIterator<Item = Watch>) -> Client {
        let mut client = Client {
            watcher: Watcher::new(self.hub.clone(), 0).await,
            watches: Vec::new(),
            rewinds: 0,
        };
        watches.into_iter().for_each(|watch| client.add(watch));
        client
    }

    /// Returns the events of `watch` up to revision `last`.
    fn expected(&self, watch: &Watch, last: u64) -> Vec<Event> {
        let selected = self.events.iter().filter(|event| {
            let is_omitted = match event.r#type() {
                EventType::Put => watch.no_puts,
                EventType::Delete => watch.no_deletes,
            };
            let key = &event.kv.as_ref().unwrap().key;
            !is_omitted
                && watch.range.contains(key)
                && (watch.start_revision..=last).contains(&revision(event))
        });
        let as_sent = |event: &Event| Event {
            prev_kv: event.prev_kv.clone().filter(|_| watch.prev_kv),
            ..event.clone()
        };
        selected.map(as_sent).collect()
    }
}

struct Received {
    watch: Watch,
    events: Vec<Event>,
    compacted: Option<u64>,
}

struct Client {
    watcher: Watcher,
    /// By id.
    watches: Vec<Received>,
    /// Number of updates that it takes back next.
    rewinds: usize,
}

impl Client {
    fn add(&mut self, watch: Watch) {
        self.watcher.add(self.watches.len() as WatchId, watch.clone());
        self.watches.push(Received {
            watch,
            events: Vec::new(),
            compacted: None,
        });
    }

    /// Reads one update and checks it. At the end of a round, checks the progress, starts the next round, and
    /// returns false.
    async fn read(&mut self, fixture: &Fixture) -> bool {
        let Some((id, update)) = self.watcher.next().await.unwrap() else {
            for (id, received) in (0..).zip(&self.watches) {
                if let Some(progress) = self.watcher.progress(id) {
                    assert!(progress + 1 >= received.watch.start_revision);
                    assert!(
                        received.events == fixture.expected(&received.watch, progress),
                        "untrue progress"
                    );
                }
            }
            let live = (0..)
                .zip(&self.watches)
                .filter(|(_, watch)| watch.compacted.is_none());
            let slowest = live.map(|(id, _)| self.watcher.progress(id)).min();
            assert_eq!(self.watcher.common_progress(), slowest.flatten());
            self.watcher.start_round();
            return false;
        };
        let received = &mut self.watches[id as usize];
        match update {
            Update::Compacted(oldest) => {
                let next = received
                    .events
                    .last()
                    .map_or(received.watch.start_revision, |last| revision(last) + 1);
                assert!(next < oldest && oldest <= fixture.store.reader().index().state().oldest_changes());
                received.compacted = Some(oldest);
            }
            Update::Events(reader) if self.rewinds > 0 => {
                self.rewinds -= 1;
                self.watcher.rewind(id, reader);
            }
            Update::Events(mut reader) => {
                let mut len = 0;
                while !reader.is_done() {
                    for event in reader.next_piece().await.unwrap() {
                        len += event.field_len();
                        received.events.push(event.decode());
                    }
                }
                assert_eq!(len, reader.encoded_len);
                assert!(
                    received.events == fixture.expected(&received.watch, reader.revision),
                    "wrong events"
                );
            }
        }
        true
    }

    /// Reads until each watch has caught up or has ended.
    async fn catch_up(&mut self, fixture: &Fixture) {
        while self.read(fixture).await {}
        while self.read(fixture).await || self.watcher.is_behind() {}
        for received in self
            .watches
            .iter()
            .filter(|received| received.compacted.is_none())
        {
            assert!(
                received.events == fixture.expected(&received.watch, u64::MAX),
                "missing events"
            );
        }
    }

    fn compacted(&self) -> Vec<Option<u64>> {
        self.watches.iter().map(|received| received.compacted).collect()
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn watches_receive_the_events_of_the_model() {
    for seed in seeds(12) {
        let _seed = PrintSeedOnPanic(seed);
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut fixture = Fixture::new(0, UNLIMITED);
        let cache_bytes = [0, 20 << 10, 1 << 20, UNLIMITED][rng.random_range(0..4)];
        fixture.limit_hub(cache_bytes, [0, 64 << 10, 32 << 20][rng.random_range(0..3)]);
        let mut clients = [fixture.watch([all_keys(1)]).await, fixture.watch([]).await];
        let key = |rng: &mut StdRng| format!("k{}", rng.random_range(0..12));
        for step in 0..500 {
            let len = [0, 8, 200, 200, 200, 900, 9000][rng.random_range(0..7)];
            let value = vec![step as u8; len];
            let current = fixture.store.reader().index().revision();
            match rng.random_range(0..100) {
                0..2 => fixture.write((0..150).map(|number| put(&format!("j{number}"), ""))),
                2..45 => fixture.write([put(&key(rng), value)]),
                45..52 => fixture.write([
                    put("z", value.clone()),
                    put(&key(rng), value),
                    delete_from(&key(rng)),
                ]),
                52..72 => fixture.apply(),
                72 => {
                    fixture.apply_unpublished();
                    fixture.hub.publish_snapshot();
                }
                73..75 => fixture.gc(),
                75 if step > 300 => {
                    fixture.request(Request::Compact(rng.random_range(1..=current).cast_signed()))
                }
                75..78 => clients[1].add(Watch {
                    range: KeyRange::new(
                        key(rng).as_bytes(),
                        [&b""[..], b"\0", b"l"][rng.random_range(0..3)],
                    ),
                    start_revision: rng.random_range(1..current + 10),
                    no_puts: rng.random_ratio(1, 6),
                    no_deletes: rng.random_ratio(1, 6),
                    prev_kv: rng.random(),
                }),
                78..83 => drop(clients[0].read(&fixture).await),
                83..86 => clients[step % 2].rewinds += 1,
                _ => drop(clients[1].read(&fixture).await),
            }
        }
        fixture.apply();
        for client in &mut clients {
            client.catch_up(&fixture).await;
        }
    }
}

#[tokio::test]
async fn one_batch_has_events_for_versions_that_were_never_in_the_index() {
    for cache_bytes in [0, UNLIMITED] {
        let mut fixture = Fixture::new(cache_bytes, UNLIMITED);
        let mut client = fixture.watch([all_keys(2), all_keys(3), all_keys(5)]).await;
        for operation in [
            put("k", vec![1; 200]),
            put("k", vec![2; 200]),
            delete_from("k"),
            put("k", "3"),
        ] {
            fixture.write([operation]);
        }
        fixture.apply();
        client.catch_up(&fixture).await;
        assert_eq!(client.watches[0].events.len(), 4);
    }
}

#[tokio::test]
async fn a_revision_that_is_stored_but_not_published_is_neither_sent_nor_reported_as_progress() {
    let mut fixture = Fixture::new(0, UNLIMITED);
    fixture.write([put("a", "1")]);
    fixture.apply();
    fixture.write([put("b", "2")]);
    fixture.apply_unpublished();
    let mut client = fixture.watch([all_keys(2)]).await;
    client.watcher.start_round();
    while client.read(&fixture).await {}
    assert_eq!(
        (client.watches[0].events.len(), client.watcher.progress(0)),
        (1, Some(2))
    );
    fixture.hub.publish_snapshot();
    client.catch_up(&fixture).await;
}

#[tokio::test]
async fn a_revision_that_exceeds_the_cache_and_a_page_arrives_in_one_update() {
    let mut fixture = Fixture::new(100 << 10, UNLIMITED);
    let mut client = fixture.watch([all_keys(2)]).await;
    fixture.write([put("before", "")]);
    fixture.apply();
    client.catch_up(&fixture).await;
    for txn in 0..30 {
        fixture.write((0..100).map(|number| put(&format!("k{txn}-{number}"), vec![7; 200])));
    }
    fixture.write([delete_from("k")]);
    fixture.write([put("after", "")]);
    fixture.apply();
    client.catch_up(&fixture).await;
    assert_eq!(client.watches[0].events.len(), 6002);
}

#[tokio::test]
async fn a_watch_from_the_empty_store_is_canceled_once_it_is_compacted() {
    let mut fixture = Fixture::new(UNLIMITED, UNLIMITED);
    fixture.write([put("k", vec![1])]);
    for (compacted, canceled) in [(1, None), (2, Some(2))] {
        fixture.request(Request::Compact(compacted));
        let mut client = fixture.watch([all_keys(1)]).await;
        client.catch_up(&fixture).await;
        assert_eq!(client.compacted(), [canceled]);
    }
}

#[tokio::test]
async fn a_watch_can_start_at_the_compacted_revision_but_not_before_it() {
    let mut fixture = Fixture::new(UNLIMITED, UNLIMITED);
    let mut client = fixture.watch([Watch::new(KeyRange::new(b"idle", b""), 2)]).await;
    fixture.write([put("k", vec![1; 200])]);
    fixture.write([delete_from("k")]);
    fixture.request(Request::Compact(3));
    [2, 3].into_iter().for_each(|start| client.add(all_keys(start)));
    client.catch_up(&fixture).await;
    assert_eq!(client.compacted(), [None, Some(3), None]);
    let mut uncached = Fixture {
        hub: Arc::new(WatchHub::new(fixture.store.clone(), 0)),
        ..fixture
    };
    uncached.gc();
    let mut client = uncached.watch([all_keys(3)]).await;
    client.catch_up(&uncached).await;
    assert_eq!(client.watches[0].events.len(), 1);
}

#[tokio::test]
async fn a_watch_is_canceled_if_the_history_started_after_its_first_event() {
    let mut fixture = Fixture::new(UNLIMITED, 0);
    fixture.write([put("k", "1")]);
    fixture.limit_history(UNLIMITED);
    let mut client = fixture.watch([all_keys(2), all_keys(3)]).await;
    fixture.write([put("k", "2")]);
    fixture.apply();
    client.catch_up(&fixture).await;
    assert_eq!(client.compacted(), [Some(3), None]);
}

#[tokio::test]
async fn without_the_history_a_watch_continues_until_it_misses_the_cache() {
    let mut fixture = Fixture::new(4 << 10, 0);
    let mut fast = fixture.watch([all_keys(2)]).await;
    let mut slow = fixture.watch([all_keys(2)]).await;
    for number in 0..20 {
        fixture.write([put("k", vec![number; 200])]);
        fixture.apply();
        fast.catch_up(&fixture).await;
    }
    slow.catch_up(&fixture).await;
    assert_eq!([fast.compacted(), slow.compacted()], [[None], [Some(22)]]);
}

#[tokio::test]
async fn a_long_replay_does_not_delay_a_newer_watch() {
    let mut fixture = Fixture::new(0, UNLIMITED);
    (0..1000).for_each(|_| fixture.write([put("k", "")]));
    fixture.apply();
    let mut client = fixture.watch([all_keys(2), all_keys(1001)]).await;
    while client.watches[1].events.is_empty() {
        client.read(&fixture).await;
    }
    assert!(client.watches[0].events.len() < 500);
    client.catch_up(&fixture).await;
}

#[tokio::test]
async fn watches_share_the_encoding_of_an_event() {
    let mut fixture = Fixture::new(UNLIMITED, UNLIMITED);
    let without_previous = Watch {
        prev_kv: false,
        ..all_keys(2)
    };
    let mut clients = [
        fixture.watch([all_keys(2)]).await,
        fixture.watch([without_previous]).await,
    ];
    fixture.write([put("k", vec![1; 200])]);
    fixture.apply();
    let mut encodings = Vec::new();
    for client in &mut clients {
        client.watcher.start_round();
        let Some((_, Update::Events(mut reader))) = client.watcher.next().await.unwrap() else {
            panic!("no events");
        };
        encodings.push(reader.next_piece().await.unwrap().remove(0));
    }
    assert_eq!(encodings[0].parts[0].as_ptr(), encodings[1].parts[0].as_ptr());
}

#[cfg(feature = "testing")]
#[test]
#[ignore = "slow"]
fn bugs_of_watches_are_caught() {
    use nezha_seeds::is_caught;
    for bug in ["progress-overtakes-event", "watch-misses-start"] {
        is_caught(bug, "tests::watches_receive_the_events_of_the_model");
    }
    is_caught(
        "slow-watch-loses-event",
        "tests::a_revision_that_exceeds_the_cache_and_a_page_arrives_in_one_update",
    );
}
