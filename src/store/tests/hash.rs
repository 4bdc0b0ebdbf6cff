//! Goal: the hash depends on each field of each key, and not on the locations of values. It covers exactly
//! the requested log index, even while entries are applied.
//! Method: golden values, and one change per field; the node without Raft of `tests/fixture.rs`, before and
//! after GC, and with another inline limit; threads that request future log indices.

use std::ops::{Bound, ControlFlow};
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{AlarmRequest, AlarmType};
use nezha_api::log::LeaseGrant;
use nezha_api::log::request::Request;
use nezha_gc::plan::{GcJob, GcReason};
use nezha_vlog::fs::CrashFs;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::gc::rewrite;
use crate::handles::hasher::{RangeHash, StateHash};
use crate::index::{IndexEntry, MapEngine, ScanRange, ValueLocation};
use crate::tests::fixture::{Fixture, options};
use crate::*;

/// Limits only the duration of a failing test.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn options_at(applied_index: u64) -> HashOptions {
    HashOptions {
        range: ScanRange::all(),
        applied_index,
        wait_until: std::time::Instant::now() + TIMEOUT,
        keys_only: false,
        keys_max: 0,
        revision: 0,
        history_start: 1,
        system_start: Some(Bytes::new()),
    }
}

fn hash(store: &Store, options: &HashOptions) -> RangeHash {
    store.hasher().hash(options, &mut || true).unwrap()
}

fn entry(value: &[u8], revisions: [u64; 3]) -> IndexEntry {
    IndexEntry {
        location: ValueLocation::Inline(Bytes::copy_from_slice(value)),
        create_revision: revisions[0],
        mod_revision: revisions[1],
        version: revisions[2],
        lease: 0,
        deadline_ms: 0,
        log_index: revisions[1],
    }
}

fn hash_rows(rows: &[(&[u8], &[u8], [u64; 3])], keys_only: bool) -> String {
    let mut hash = StateHash::default();
    for (key, value, revisions) in rows {
        hash.add(key, &entry(value, *revisions), (!keys_only).then_some(value));
    }
    hash.finish().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Computed with Python: hashlib over struct.pack("<Q").
#[test]
fn golden_values() {
    let rows: [(&[u8], &[u8], [u64; 3]); 2] = [(b"a", b"one", [1, 2, 3]), (b"bc", b"", [4, 5, 6])];
    assert_eq!(
        hash_rows(&[], false),
        "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
    );
    assert_eq!(
        hash_rows(&rows, false),
        "845f731fd586a2319a48423c279a7141276240dbb32b8d45d808674cd4ccab36"
    );
    assert_eq!(
        hash_rows(&rows, true),
        "211a88ed1e4420d97b25ed478a56c52b656bf147a0aaf2f87fdceadfeee95af6"
    );
}

#[test]
fn hash_depends_on_every_field() {
    type Rows<'a> = &'a [(&'a [u8], &'a [u8], [u64; 3])];
    let base: Rows = &[(b"a", b"one", [1, 2, 3]), (b"bc", b"two", [4, 5, 6])];
    let others: [Rows; 10] = [
        &[(b"A", b"one", [1, 2, 3]), (b"bc", b"two", [4, 5, 6])],
        &[(b"a", b"onE", [1, 2, 3]), (b"bc", b"two", [4, 5, 6])],
        &[(b"a", b"one", [0, 2, 3]), (b"bc", b"two", [4, 5, 6])],
        &[(b"a", b"one", [1, 3, 3]), (b"bc", b"two", [4, 5, 6])],
        &[(b"a", b"one", [1, 2, 4]), (b"bc", b"two", [4, 5, 6])],
        &[(b"a", b"one", [1, 2, 3])],
        &[(b"bc", b"two", [4, 5, 6])],
        &[(b"bc", b"two", [4, 5, 6]), (b"a", b"one", [1, 2, 3])],
        // The same bytes, divided differently between the fields.
        &[(b"a", b"onetwo", [1, 2, 3]), (b"bc", b"", [4, 5, 6])],
        &[(b"ab", b"one", [1, 2, 3]), (b"c", b"two", [4, 5, 6])],
    ];
    for (at, other) in others.into_iter().enumerate() {
        assert_ne!(hash_rows(base, false), hash_rows(other, false), "change {at}");
        // A hash of keys only does not include values, but their lengths.
        assert_eq!(
            hash_rows(base, true) == hash_rows(other, true),
            at == 1,
            "change {at}"
        );
    }
}

/// Returns a node that has applied `requests`.
fn after(requests: impl IntoIterator<Item = Request>) -> Fixture {
    let mut node = Fixture::in_memory(&CrashFs::new(), &Arc::default());
    for (index, request) in (1..).zip(requests) {
        node.append(
            index,
            nezha_vlog::Payload::Command(command::request(request).seal(index)),
        );
    }
    let entries = node.store.log().entries_without_values(1..node.last() + 1, 0);
    node.store
        .apply(entries.unwrap(), &ApplyContext::default())
        .unwrap();
    node
}

fn grant(id: i64, ttl: i64) -> Request {
    Request::LeaseGrant(LeaseGrant { id, ttl })
}

/// Regression: the hash covered neither.
#[test]
fn replicas_that_differ_only_in_a_lease_or_an_alarm_differ() {
    let alarm = |member_id| {
        Request::Alarm(AlarmRequest {
            action: AlarmAction::Activate.into(),
            member_id,
            alarm: AlarmType::Nospace.into(),
        })
    };
    let requests = [
        Request::ClockMs(1),
        grant(1, 60),
        grant(2, 60),
        grant(1, 61),
        alarm(1),
        alarm(2),
    ];
    let without_rows = HashOptions {
        system_start: None,
        ..options_at(1)
    };
    for (options, is_covered) in [(options_at(1), true), (without_rows, false)] {
        let digest = |request: &Request| hash(&after([request.clone()]).store, &options).digest;
        for one in &requests {
            for other in &requests {
                assert_eq!(
                    digest(one) != digest(other),
                    is_covered && one != other,
                    "{one:?}, {other:?}"
                );
            }
        }
    }
}

#[test]
fn pages_of_the_system_table_cover_each_row_once() {
    let pages = |changed: i64| {
        let node = after((1..=5).map(|id| grant(id, 60 + i64::from(id == changed))));
        let mut options = HashOptions {
            keys_max: 2,
            ..options_at(0)
        };
        [false, false, true].map(|is_last| {
            let page = hash(&node.store, &options);
            assert_eq!(page.system_next.is_empty(), is_last);
            options.system_start = Some(page.system_next);
            page.digest
        })
    };
    for (changed, page) in (1..).zip([0, 0, 1, 1, 2]) {
        let (ours, theirs) = (pages(0), pages(changed));
        assert!(
            (0..3).all(|at| (ours[at] != theirs[at]) == (at == page)),
            "lease {changed}"
        );
    }
    let beyond = HashOptions {
        system_start: Some(vec![u8::MAX; 2].into()),
        ..options_at(0)
    };
    assert!(hash(&after([grant(1, 60)]).store, &beyond).system_next.is_empty());
}

#[test]
fn hash_does_not_depend_on_value_locations() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::in_memory(&fs, &engine);
    let mut rng = StdRng::seed_from_u64(7);
    while node.store.log().segments().len() < 5 {
        node.write(&mut rng);
    }
    node.apply();
    let last = node.last();
    let before = hash(&node.store, &options_at(last));
    let keys_before = hash(
        &node.store,
        &HashOptions {
            keys_only: true,
            ..options_at(0)
        },
    );
    let rows = node.rows();
    let bytes = rows
        .iter()
        .map(|(key, (value, _))| key.len() + value.len())
        .sum::<usize>();
    assert_eq!((before.applied_index, before.keys), (last, rows.len() as u64));
    assert_eq!((before.bytes, keys_before.bytes), (bytes as u64, bytes as u64));
    assert_eq!(&before.last_key[..], rows.keys().next_back().unwrap());
    assert_ne!(before.digest, keys_before.digest);

    // The same log on a replica without inline values.
    let other = Fixture::in_memory(&CrashFs::new(), &Arc::new(MapEngine::default()));
    let metas = node.store.log().entries_without_values(1..last + 1, 0).unwrap();
    other.store.apply(metas, &ApplyContext::default()).unwrap();
    let keys_only = HashOptions {
        keys_only: true,
        ..options_at(last)
    };
    assert_eq!(hash(&other.store, &keys_only), keys_before);

    // After GC: values are in value segments instead of the log.
    node.store.flush().unwrap();
    let sealed = node
        .store
        .log()
        .segments()
        .into_iter()
        .filter(|segment| segment.sealed);
    let job = GcJob {
        reason: GcReason::Garbage,
        inputs: sealed.map(|segment| segment.id).collect(),
        output_level: 1,
        key_ranges: None,
        split_keys: Vec::new(),
        input_bytes: 0,
        copy_bytes: 0,
        freed_bytes: 0,
    };
    let number = node.store.reader().super_version().number;
    let done = rewrite(&node.store, &job, number, &mut |_| ControlFlow::Continue(())).unwrap();
    assert!(done.records > 0, "{done:?}");
    assert_eq!(hash(&node.store, &options_at(last)), before);

    // In ranges of three keys.
    let mut start = Bound::Unbounded;
    let mut keys = 0;
    loop {
        let piece = HashOptions {
            range: ScanRange {
                start: start.clone(),
                ..ScanRange::all()
            },
            keys_max: 3,
            ..options_at(0)
        };
        let piece = hash(&node.store, &piece);
        keys += piece.keys;
        if piece.keys < 3 {
            break;
        }
        start = Bound::Excluded(piece.last_key);
    }
    assert_eq!(keys, before.keys);
}

#[test]
fn corruption_fails_the_hash() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::in_memory(&fs, &engine);
    node.put(b"a", &[1; 500]);
    node.put(b"b", &[2; 500]);
    node.apply();
    let entry = node.store.reader().index().get(b"b").unwrap().unwrap();
    let ValueLocation::At(at) = entry.location else {
        panic!("{entry:?}")
    };
    let path = nezha_vlog::format::segment_path(&node.store.data().log_dir(), at.segment);
    assert!(fs.flip_bit(&path, at.offset + 300, 5));
    match node.store.hasher().hash(&options_at(0), &mut || true) {
        Err(HashError::Store(StoreError::Corruption { file, offset, .. })) => {
            assert_eq!((file, offset), (path, at.offset));
        }
        other => panic!("{other:?}"),
    }
    let keys_only = HashOptions {
        keys_only: true,
        ..options_at(0)
    };
    assert_eq!(hash(&node.store, &keys_only).keys, 2);
}

/// Returns the hash at each log index, from a node that applies one entry at a time.
fn hash_at_each_index(metas: &[nezha_vlog::Entry]) -> Vec<[u8; 32]> {
    let node = Fixture::in_memory(&CrashFs::new(), &Arc::new(MapEngine::default()));
    let digests = metas.iter().map(|meta| {
        node.store
            .apply(vec![meta.clone()], &ApplyContext::default())
            .unwrap();
        let keys_only = HashOptions {
            keys_only: true,
            ..options_at(0)
        };
        hash(&node.store, &keys_only).digest
    });
    digests.collect()
}

#[test]
fn hash_covers_exactly_the_requested_index() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::in_memory(&fs, &engine);
    let mut rng = StdRng::seed_from_u64(8);
    for _ in 0..200 {
        node.write(&mut rng);
    }
    let metas = node
        .store
        .log()
        .entries_without_values(1..201, options().inline_value_max)
        .unwrap();
    let expected = hash_at_each_index(&metas);
    let requested = [1_u64, 2, 60, 60, 61, 99, 150, 200];
    let store = &node.store;
    std::thread::scope(|scope| {
        let threads = requested.map(|index| {
            let keys_only = HashOptions {
                keys_only: true,
                ..options_at(index)
            };
            scope.spawn(move || hash(store, &keys_only))
        });
        // All threads wait before the first entry is applied. Then two batches are applied.
        while store.apply_barrier.waiters() < requested.len() {
            std::thread::yield_now();
        }
        let (first, second) = metas.split_at(100);
        for metas in [first, second] {
            let outcomes = store.apply(metas.to_vec(), &ApplyContext::default()).unwrap();
            assert_eq!(outcomes.len(), metas.len());
        }
        for (index, thread) in requested.into_iter().zip(threads) {
            let hashed = thread.join().unwrap();
            assert_eq!(hashed.applied_index, index);
            assert_eq!(hashed.digest, expected[index as usize - 1], "at index {index}");
        }
    });
    assert_eq!(store.apply_barrier.waiters(), 0);
    // Current, past, and future index.
    assert_eq!(hash(store, &options_at(200)).applied_index, 200);
    let past = store.hasher().hash(&options_at(199), &mut || true);
    assert!(
        matches!(past, Err(HashError::AlreadyApplied { applied: 200 })),
        "{past:?}"
    );
    let late = HashOptions {
        wait_until: std::time::Instant::now(),
        ..options_at(201)
    };
    let late = store.hasher().hash(&late, &mut || true);
    assert!(
        matches!(late, Err(HashError::NotApplied { applied: 200 })),
        "{late:?}"
    );
    // Canceled while it waits, and while it reads.
    let canceled = store.hasher().hash(&options_at(201), &mut || false);
    assert!(matches!(canceled, Err(HashError::Canceled)), "{canceled:?}");
    let canceled = store.hasher().hash(&options_at(0), &mut || false);
    assert!(matches!(canceled, Err(HashError::Canceled)), "{canceled:?}");
    assert_eq!(store.apply_barrier.waiters(), 0);
    let pins = store.reader().reader_pins();
    let revoked = store.hasher().hash(&options_at(0), &mut || {
        pins.revoke(pins.list()[0].id);
        true
    });
    assert!(matches!(revoked, Err(HashError::Revoked(_))), "{revoked:?}");
    assert!(pins.list().is_empty());
}

/// Apply resumes even if the waiter does not pin the state in time.
#[test]
fn slow_waiter_does_not_block_apply_forever() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::in_memory(&fs, &engine);
    node.put(b"a", b"1");
    let store = &node.store;
    let until = std::time::Instant::now() + TIMEOUT;
    std::thread::scope(|scope| {
        let (done, applied) = mpsc::channel::<()>();
        let slow = scope.spawn(move || {
            let applied_index = || store.reader().applied_index();
            let pause = store
                .apply_barrier
                .pause_at(&store.commits, applied_index, 1, until, &mut || true)
                .unwrap();
            applied.recv_timeout(TIMEOUT).unwrap();
            drop(pause);
        });
        while store.apply_barrier.waiters() < 1 {
            std::thread::yield_now();
        }
        node.apply();
        done.send(()).unwrap();
        slow.join().unwrap();
    });
}
