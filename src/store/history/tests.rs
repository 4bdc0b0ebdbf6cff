//! Goal: each revision that is not compacted can be read exactly as it was, and the live bytes stay exact.
//! Method: a store on RocksDB is compared with a copy of its rows at each revision.
//! `store/tests/metamorphic.rs` adds crashes and snapshots.

mod bump;
mod counterexamples;
mod import;
mod shrinkage;
mod trim;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use nezha_api::etcd::request_op::Request as Op;
use nezha_api::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_gc::plan::{Limits, plan};
use nezha_vlog::Command;
use nezha_vlog::fs::CrashFs;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rocksdb::perf::{PerfContext, PerfMetric, PerfStatsLevel, set_perf_stats};

use super::*;
use crate::gc::{GcStep, RewriteStats, rewrite};
use crate::index::{AppliedState, Engine, IndexError, IndexView, ScanRange};
use crate::tests::fixture::{Fixture, RocksBelow};
use crate::txn::{
    self, CountCache, OperationResult, PreparedTxn, RangeMemory, RangeRead, RangeResult, Refusal,
};
use crate::{ApplyContext, HashOptions, SuperVersion, command};

/// Key, `mod_revision` and value of each key.
type Rows = Vec<(Bytes, u64, Bytes)>;

const UNLIMITED: u64 = 1 << 40;

/// A store whose history is on.
struct HistoryStore {
    node: Fixture,
    fs: CrashFs,
    counts: CountCache,
    _dir: Option<tempfile::TempDir>,
}

impl HistoryStore {
    fn new(bytes_max: u64) -> HistoryStore {
        let dir = tempfile::tempdir().unwrap();
        let fixture = HistoryStore::on(Arc::new(RocksBelow(dir.path().into())), bytes_max);
        HistoryStore {
            _dir: Some(dir),
            ..fixture
        }
    }

    fn on(engine: Arc<dyn Engine>, bytes_max: u64) -> HistoryStore {
        let fs = CrashFs::new();
        let node = Fixture::open(Arc::new(fs.clone()), engine).unwrap();
        let mut fixture = HistoryStore {
            node,
            fs,
            counts: CountCache::default(),
            _dir: None,
        };
        fixture.node.request(Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max,
            clock_ms: 1000,
            ..SetHistoryLimit::default()
        }));
        fixture
    }

    /// Writes a value that is not inline.
    fn put(&mut self, key: &str, number: u64) {
        self.node.command(Command::put(key.as_bytes(), &value(number)));
    }

    fn prepare(&self, operations: Vec<Op>) -> PreparedTxn {
        let success = operations
            .into_iter()
            .map(|op| RequestOp { request: Some(op) })
            .collect();
        let request = TxnRequest {
            success,
            ..TxnRequest::default()
        };
        txn::prepare(
            request,
            &self.node.store.reader().super_version(),
            &mut RangeMemory::new(u64::MAX),
            &|| false,
        )
        .unwrap()
    }

    fn txn(&mut self, operations: Vec<Op>) {
        let prepared = self.prepare(operations);
        self.node.command(command::txn(
            command::Author::default(),
            prepared.txn,
            &prepared.values,
        ));
    }

    fn state(&self) -> AppliedState {
        self.node.store.reader().index().state()
    }

    fn view<T>(&self, read: impl FnOnce(&SuperVersion, &dyn IndexView) -> T) -> T {
        let super_version = self.node.store.reader().super_version();
        super_version
            .index()
            .with_view(|view| read(&super_version, view))
            .unwrap()
    }

    fn get(&self, key: &str, revision: u64) -> Option<Bytes> {
        self.view(|files, view| get(files, view, key.as_bytes(), revision))
    }

    fn range(&self, range: RangeRequest) -> Result<RangeResult, Refusal> {
        let prepared = self.prepare(vec![Op::RequestRange(range)]);
        let read = txn::read(
            &prepared.txn,
            &self.node.store.reader().super_version(),
            &self.counts,
            RangeMemory::new(u64::MAX),
            crate::ReadTier::DISK,
        );
        match read.unwrap()?.txn.operations.remove(0) {
            OperationResult::Range {
                read: RangeRead::Done(result),
                ..
            } => Ok(result),
            other => panic!("{other:?}"),
        }
    }

    /// Runs GC on all applied entries, and calls `on_copy` before each copy. Returns the statistics of all
    /// jobs.
    fn gc(&mut self, on_copy: impl Fn(&HistoryStore)) -> Vec<RewriteStats> {
        self.node.purge();
        let store = &self.node.store;
        let mut jobs = Vec::new();
        loop {
            let stats = store.segment_stats(store.reader().applied_index()).unwrap();
            let Some(job) = plan(&stats.segments, stats.usage, &Limits::default().manual()) else {
                assert_exact_live_bytes(&store.reader().super_version());
                return jobs;
            };
            let mut on_step = |step| {
                if let GcStep::Copy(_) = step {
                    on_copy(self);
                }
                ControlFlow::Continue(())
            };
            jobs.push(rewrite(store, &job, stats.store, &mut on_step).unwrap());
            store.delete_obsolete_files().unwrap();
        }
    }
}

fn value(number: u64) -> Bytes {
    format!("{number:0200}").into()
}

fn get(files: &SuperVersion, view: &dyn IndexView, key: &[u8], revision: u64) -> Option<Bytes> {
    let entry = HistoryReader::new(view).get(key, revision).unwrap()?;
    Some(files.read(&entry, key).unwrap())
}

fn scan(files: &SuperVersion, view: &dyn IndexView, range: &ScanRange, revision: u64) -> Rows {
    let mut rows = Vec::new();
    let scanned = HistoryReader::new(view).scan(range, revision, &mut |key, entry| {
        rows.push((key.clone(), entry.mod_revision, files.read(&entry, &key).unwrap()));
        ControlFlow::Continue(())
    });
    scanned.unwrap();
    rows
}

/// Counts the bytes of all current and old values, and compares them with the numbers of the index. (I15)
pub(crate) fn assert_exact_live_bytes(super_version: &SuperVersion) {
    let index = super_version.index();
    let mut live = BTreeMap::new();
    let mut by_bucket = BTreeMap::new();
    let mut total = 0;
    let mut count = |key: &[u8], entry: &IndexEntry, bucket: Option<u64>| {
        let Some(segment) = entry.segment() else { return };
        *live.entry(segment).or_insert(0) += entry.record_len(key);
        if let Some(bucket) = bucket {
            *by_bucket.entry((bucket, segment)).or_insert(0) += entry.record_len(key);
        }
    };
    let scanned = index.with_view(|view| {
        for change in HistoryReader::new(view).changes(0..u64::MAX).map(Result::unwrap) {
            total += change.bytes();
            if let Some(old) = &change.old {
                count(&change.key, old, view.state().history.bucket_of(change.revision));
            }
        }
        view.scan(&ScanRange::all(), &mut |key, entry| {
            count(&key, &entry, None);
            ControlFlow::Continue(())
        })
    });
    scanned.unwrap().unwrap();
    let history = index.state().history;
    assert_eq!(
        (index.live_bytes(), index.history_value_bytes(), history.bytes()),
        (live, by_bucket, total)
    );
    assert!(total <= history.limit_bytes(), "{history:?}");
}

/// Returns a short key of the bytes that need care in the order of shortcuts.
fn random_key(rng: &mut StdRng) -> Bytes {
    (0..rng.random_range(1..4))
        .map(|_| [0, 1, 0xff][rng.random_range(0..3)])
        .collect()
}

fn random_write(rng: &mut StdRng) -> Op {
    let key = random_key(rng);
    let value = vec![rng.random(); rng.random_range(0..60)].into();
    let delete = |key, range_end| {
        Op::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        })
    };
    match rng.random_range(0..60) {
        0 => delete(key, random_key(rng)),
        1..8 => delete(key, Bytes::new()),
        8..35 => Op::RequestPut(PutRequest {
            key: "hot".into(),
            value,
            ..PutRequest::default()
        }),
        _ => Op::RequestPut(PutRequest {
            key,
            value,
            ..PutRequest::default()
        }),
    }
}

#[test]
#[ignore = "slow"]
fn gets_scans_counts_and_versions_equal_the_past() {
    for seed in nezha_seeds::seeds(6) {
        let _seed = nezha_seeds::PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut store = HistoryStore::new(rng.random_range(20..100) << 10);
        let mut past = BTreeMap::from([(1, Rows::new())]);
        for _ in 0..600 {
            store.txn(
                (0..rng.random_range(1..4))
                    .map(|_| random_write(&mut rng))
                    .collect(),
            );
            if rng.random_ratio(1, 150) {
                store.node.request(Request::Compact(
                    store.state().revision as i64 + [1, 0, -40][rng.random_range(0..3)],
                ));
            }
            store.node.apply();
            if rng.random_ratio(1, 200) {
                store.gc(|_| {});
            }
            let (oldest, current) = (store.state().compacted().max(1), store.state().revision);
            past.insert(
                current,
                store.view(|files, view| scan(files, view, &ScanRange::all(), current)),
            );
            past = past.split_off(&oldest);
            for revision in [rng.random_range(oldest..=current), current] {
                check_revision(&store, &past, revision, &mut rng);
            }
            let read = |revision: u64| {
                store.range(RangeRequest {
                    key: "hot".into(),
                    revision: revision as i64,
                    ..RangeRequest::default()
                })
            };
            assert_eq!(read(current + 1), Err(Refusal::FutureRevision(current)));
            assert!(oldest == 1 || read(oldest - 1) == Err(Refusal::Compacted(oldest)));
        }
    }
}

fn check_revision(store: &HistoryStore, past: &BTreeMap<u64, Rows>, revision: u64, rng: &mut StdRng) {
    let rows = &past[&revision];
    let [start, end] = [(); 2].map(|()| match rng.random_range(0..3) {
        0 => Bound::Unbounded,
        1 => Bound::Included(random_key(rng)),
        _ => Bound::Excluded(random_key(rng)),
    });
    let range = ScanRange {
        start,
        end,
        reverse: rng.random(),
    };
    let mut inside: Rows = rows
        .iter()
        .filter(|row| range.contains(&row.0))
        .cloned()
        .collect();
    if range.reverse {
        inside.reverse();
    }
    store.view(|files, view| {
        assert_eq!(
            scan(files, view, &range, revision),
            inside,
            "{range:?} at {revision}"
        );
        for key in [random_key(rng), "hot".into()] {
            let row = |rows: &Rows| rows.iter().find(|row| row.0 == key).cloned();
            assert_eq!(get(files, view, &key, revision), row(rows).map(|row| row.2));
            let mut puts: Vec<u64> = past
                .range(..=revision)
                .rev()
                .filter_map(|(_, rows)| Some(row(rows)?.1))
                .collect();
            puts.dedup();
            let versions = HistoryReader::new(view)
                .versions(&key, revision, usize::MAX)
                .unwrap();
            let found = versions.iter().filter(|version| version.entry.is_some());
            assert_eq!(
                Vec::from_iter(found.map(|version| version.revision)),
                puts,
                "{key:?} at {revision}"
            );
        }
    });
    let key = random_key(rng);
    let limit = rng.random_range(1..4);
    let count = rows.iter().filter(|row| row.0 >= key).count() as u64;
    let page = store
        .range(RangeRequest {
            key,
            range_end: "\0".into(),
            limit: limit as i64,
            revision: revision as i64,
            ..RangeRequest::default()
        })
        .unwrap();
    assert_eq!(
        (page.count, page.more, page.pairs.len() as u64),
        (count, count > limit, count.min(limit))
    );
}

/// Regression: each page read the rest of its range. The function for cancellation counts the keys that are
/// read.
#[test]
fn pages_read_each_key_only_a_few_times_during_writes() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..1000).for_each(|n| store.put(&format!("{n:04}"), 0));
    let reads = std::cell::Cell::new(0);
    // The counts of the first pass must not slow the second one.
    for page in (0..100).chain(0..100) {
        store.put(&format!("new{page}"), 0);
        store.node.apply();
        let range = RangeRequest {
            key: format!("{:04}", page * 10).into(),
            range_end: "\0".into(),
            limit: 10,
            ..RangeRequest::default()
        };
        let prepared = store.prepare(vec![Op::RequestRange(range)]);
        let count_read = || {
            reads.set(reads.get() + 1);
            false
        };
        txn::read(
            &prepared.txn,
            &store.node.store.reader().super_version(),
            &store.counts,
            RangeMemory::new(u64::MAX),
            crate::ReadTier::Disk(&count_read),
        )
        .unwrap()
        .unwrap();
    }
    assert!(reads.get() < 8000, "{reads:?}");
}

#[test]
fn a_scan_that_finds_no_keys_can_be_canceled() {
    let mut store = HistoryStore::new(UNLIMITED);
    store.put("k", 0);
    store.node.command(Command::delete(b"k"));
    store.node.apply();
    let scanned = store.view(|_, view| {
        HistoryReader::new(view)
            .cancelable(&|| true)
            .scan(&ScanRange::all(), 1, &mut |_, _| unreachable!())
    });
    assert!(matches!(scanned, Err(IndexError::Canceled)), "{scanned:?}");
}

/// Regression: each page of a deleted range made RocksDB step over the rest of the range.
#[test]
fn a_page_of_a_deleted_range_steps_over_few_keys() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..300).for_each(|n| store.put(&format!("{n:03}"), n));
    (0..300).for_each(|n| store.node.delete(format!("{n:03}").as_bytes()));
    store.node.apply();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    store
        .view(|_, view| {
            HistoryReader::new(view).scan(&ScanRange::all(), 301, &mut |_, _| ControlFlow::Break(()))
        })
        .unwrap();
    let skipped = counters.metric(PerfMetric::InternalDeleteSkippedCount);
    assert!((1..10).contains(&skipped), "{skipped}");
}

/// Regression: `count` undid all overwrites of each key, so that the first page of a long range could exceed
/// its deadline.
#[test]
fn a_count_of_the_past_does_not_read_overwrites() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..3000).for_each(|n| store.put(&format!("{:03}", n % 300), n));
    store.node.apply();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    let first_page = RangeRequest {
        key: "0".into(),
        range_end: "\0".into(),
        limit: 1,
        revision: 301,
        ..RangeRequest::default()
    };
    assert_eq!(store.range(first_page).unwrap().count, 300);
    let seeks = counters.metric(PerfMetric::SeekOnMemtableCount);
    assert!((1..100).contains(&seeks), "{seeks}");
}

/// Regression: a watch of one key read all changes of a large revision.
#[test]
fn the_changes_of_a_small_range_are_read_without_the_rest_of_their_revision() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..2000).for_each(|n| store.put(&format!("{n:04}"), n));
    store.txn(vec![Op::RequestDeleteRange(DeleteRangeRequest {
        key: "0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    })]);
    store.node.apply();
    set_perf_stats(PerfStatsLevel::EnableCount);
    let mut counters = PerfContext::default();
    counters.reset();
    let changes = store
        .view(|_, view| HistoryReader::new(view).changes_in_range(2002, b"1000", |key| key < &b"1100"[..]));
    let keys = changes.unwrap().into_iter().map(|change| change.key);
    assert!(keys.eq((1000..1100).map(|n| n.to_string())));
    let seeks = counters.metric(PerfMetric::SeekOnMemtableCount);
    assert!((1..6).contains(&seeks), "{seeks}");
}

/// Operators of etcd free space in this way. With the smaller limit, the delete has its own bucket.
#[test]
fn a_compaction_after_a_large_delete_frees_its_values_and_keeps_its_events() {
    for bytes_max in [UNLIMITED, 3 << 20] {
        let mut store = HistoryStore::new(bytes_max);
        for key in (0..300).chain(0..100) {
            store
                .node
                .command(Command::put(format!("{key:03}").as_bytes(), &[0; 4 << 10]));
            if store.node.last().is_multiple_of(50) {
                store.node.apply();
            }
        }
        store.txn(vec![Op::RequestDeleteRange(DeleteRangeRequest {
            key: "0".into(),
            range_end: "9".into(),
            prev_kv: false,
        })]);
        store.node.request(Request::Compact(402));
        store.node.apply();
        assert_exact_live_bytes(&store.node.store.reader().super_version());
        assert_eq!(
            (
                store.state().oldest_changes(),
                store.node.store.reader().index().live_bytes()
            ),
            (402, BTreeMap::new())
        );
        assert_eq!(
            store.view(|_, view| HistoryReader::new(view).changes(0..403).count()),
            300
        );
    }
}

#[test]
fn the_history_keeps_the_current_revision_if_it_fits_the_limit() {
    let mut store = HistoryStore::new(20 << 10);
    for bytes in [1500, 19 << 10, 0] {
        store.node.command(Command::put(b"k", &vec![0; bytes]));
    }
    store.node.apply();
    assert_eq!(store.state().oldest_changes(), 4);

    let mut store = HistoryStore::new(UNLIMITED);
    (2..=100).for_each(|revision| store.put("k", revision));
    store.node.request(Request::SetHistoryLimit(SetHistoryLimit {
        bytes_max: 1 << 10,
        clock_ms: 1000,
        ..SetHistoryLimit::default()
    }));
    store.node.apply();
    assert_exact_live_bytes(&store.node.store.reader().super_version());
    assert_eq!(
        (store.state().compacted(), store.state().oldest_changes()),
        (100, 100)
    );
}

#[test]
fn the_hash_covers_old_values_and_ends_at_its_revision() {
    let hash = |values: &[u64], history_start| {
        let mut store = HistoryStore::new(UNLIMITED);
        values.iter().for_each(|number| store.put("k", *number));
        store.node.apply();
        let options = HashOptions {
            range: ScanRange::all(),
            applied_index: 0,
            wait_until: std::time::Instant::now(),
            keys_only: false,
            keys_max: 0,
            revision: 3,
            history_start,
            system_start: None,
        };
        store
            .node
            .store
            .hasher()
            .hash(&options, &mut || true)
            .unwrap()
            .digest
    };
    assert_eq!(hash(&[1, 2], 0), hash(&[9, 2], 0));
    assert_ne!(hash(&[1, 2], 1), hash(&[9, 2], 1));
    assert_eq!(hash(&[1, 2], 1), hash(&[1, 2, 3], 1));
}

#[test]
fn rows_have_the_documented_bytes() {
    let old = IndexEntry {
        location: crate::index::ValueLocation::Inline("v".into()),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        lease: 0,
        deadline_ms: 0,
        log_index: 7,
    };
    let change = PastChange {
        revision: 5,
        key: "a\0".into(),
        position: 1,
        time_ms: 9,
        is_delete: true,
        old: Some(old),
    };
    let mut writer = HistoryWriter::default();
    writer.push(4, change.clone());
    writer.end_block();
    let block = Bytes::from_static(b"\x05\x09\x03\x02a\0\x06\0\0\0\x21\x02\x03\x02\x07v");
    let shortcut = (
        4,
        Bytes::from_static(b"\x01a\0\xff\0\0\0\0\0\0\0\0\0\x05"),
        Bytes::new(),
    );
    let rows = [
        shortcut,
        (4, Bytes::from_static(b"\0\0\0\0\0\0\0\0\x05a\0"), block.clone()),
    ];
    assert_eq!(writer.take(&mut BTreeMap::new()).rows, rows.to_vec().into());
    let parsed = format::Block::parse(block.clone()).unwrap();
    assert_eq!((parsed.len(), parsed.decode(0)), (1, Some(change)));
    assert!((0..block.len()).all(|len| format::Block::parse(block.slice(..len)).is_none()));
}
