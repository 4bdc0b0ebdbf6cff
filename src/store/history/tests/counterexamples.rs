//! Sequences of events that break a simpler design of the history. The numbers are those of the design
//! review.

use nezha_gc::plan::LEVEL_HISTORY;

use super::*;
use crate::index::MapEngine;

#[test]
fn case_07_a_crash_keeps_or_drops_a_bucket_completely() {
    let engine = Arc::new(MapEngine::default());
    let mut store = HistoryStore::on(engine.clone(), 10 << 10);
    for number in 0..100 {
        store.put("k", number);
        store.node.apply();
    }
    let expected = store.state().history;
    assert!(expected.compacted > 50, "{expected:?}");
    for kept in 0..=101 {
        store.node =
            Fixture::open(Arc::new(store.fs.fork()), Arc::new(engine.after_crash(|_| kept))).unwrap();
        assert_exact_live_bytes(&store.node.store.reader().super_version());
        store.node.apply();
        store.gc(|_| {});
        assert_eq!(store.state().history, expected);
    }
}

#[test]
fn case_08_gc_finds_an_entry_that_moves_to_the_history_during_the_job() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..200).for_each(|n| store.put(&format!("{n:03}"), n));
    store.node.apply();
    store.put("000", 999);
    assert_eq!(store.gc(|store| store.node.apply())[0].overtaken, 1);
    assert_eq!(store.get("000", 201), Some(value(0)));
}

#[test]
fn case_09_gc_does_not_relocate_into_a_dropped_bucket() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..200).for_each(|n| store.put("k", n));
    store.node.apply();
    store.node.request(Request::Compact(201));
    let job = store.gc(|store| store.node.apply())[0];
    assert!(job.records > 100 && job.overtaken == job.records, "{job:?}");
    assert_eq!(store.node.store.reader().super_version().values().bytes(), 0);
}

#[test]
fn case_10_a_long_scan_survives_the_drop_of_its_bucket() {
    let mut store = HistoryStore::new(UNLIMITED);
    for value in ["old", "new"] {
        let put = |n| {
            Op::RequestPut(PutRequest {
                key: format!("{n:05}").into(),
                value: value.into(),
                ..PutRequest::default()
            })
        };
        store.txn((0..12_000).map(put).collect());
    }
    store.put("last", 0);
    store.node.apply();
    store.node.request(Request::Compact(4));
    store.view(|files, view| {
        store.node.apply();
        store.node.store.flush().unwrap();
        assert_eq!(store.state().history.bucket_of(3), None);
        let rows = scan(files, view, &ScanRange::all(), 2);
        assert!(rows.len() == 12_000 && rows.iter().all(|row| row.2 == "old"));
    });
}

#[test]
fn case_11_a_get_survives_the_drop_of_its_bucket_and_gc() {
    let mut store = HistoryStore::new(UNLIMITED);
    (0..200).for_each(|n| store.put("k", n));
    store.node.apply();
    let files = store.node.store.reader().super_version();
    let found = files.index().with_view(|view| {
        store.node.request(Request::Compact(201));
        store.node.apply();
        assert!(store.gc(|_| {})[0].finished);
        get(&files, view, b"k", 2)
    });
    assert_eq!(found.unwrap(), Some(value(0)));
}

#[test]
fn case_12_versions_within_one_batch_are_kept() {
    let mut store = HistoryStore::new(UNLIMITED);
    store.put("k", 2);
    store.put("k", 3);
    store.node.command(Command::delete(b"k"));
    store.put("k", 5);
    store.node.apply();
    let found = [1, 2, 3, 4, 5].map(|revision| store.get("k", revision));
    assert_eq!(
        found,
        [None, Some(value(2)), Some(value(3)), None, Some(value(5))]
    );
}

#[test]
fn case_13_the_limit_holds_for_long_values_and_for_short_keys() {
    for value_bytes in [0, 3 << 10, 30 << 10] {
        let mut store = HistoryStore::new(20 << 10);
        for key in 0..=255 {
            store.node.command(Command::put(&[key], &vec![0; value_bytes]));
            store.node.command(Command::delete(&[key]));
            store.node.apply();
            assert!(store.state().history.bytes() <= 20 << 10);
        }
        assert_exact_live_bytes(&store.node.store.reader().super_version());
        let history = store.state().history;
        assert!(
            history.compacted > 2 && history.buckets.len() <= 11,
            "{history:?}"
        );
        assert!(
            history.bytes() > 16 << 10 || value_bytes > 20 << 10,
            "{history:?}"
        );
    }
}

#[test]
fn case_14_times_ascend_although_the_clock_of_a_leader_is_slow() {
    const MINUTE: u64 = 60_000;
    let mut store = HistoryStore::new(UNLIMITED);
    store
        .node
        .command(command::stamp(command::request(Request::ClockMs(1000)), 1000));
    // Each write has a new leader. The clock of the third one is slow.
    for minute in [5, 10, 2, 20] {
        store.node.request(Request::ClockMs(minute * MINUTE));
        store.put("k", minute);
    }
    store.node.apply();
    store.view(|_, view| {
        let reader = HistoryReader::new(view);
        assert_eq!(
            [2, 3, 4, 5].map(|revision| reader.time_of(revision).unwrap().unwrap() / MINUTE),
            [5, 10, 10, 20]
        );
        assert_eq!(
            [0, 4, 5, 19, 99].map(|minute| reader.revision_at(minute * MINUTE).unwrap()),
            [None, Some(1), Some(2), Some(4), Some(5)]
        );
    });
}

#[test]
fn case_15_gc_copies_many_versions_of_one_key_to_one_segment() {
    let mut store = HistoryStore::new(UNLIMITED);
    (2..10_002).for_each(|revision| store.put("k", revision));
    store.node.apply();
    store.gc(|_| {});
    let mut records = 0;
    for segment in store.node.store.reader().super_version().values().segments() {
        assert_eq!(segment.summary().level, LEVEL_HISTORY);
        segment.walk(&mut |_, _| records += 1).unwrap();
    }
    assert!(records > 9900, "{records}");
    for revision in (2..10_002).step_by(97) {
        assert_eq!(store.get("k", revision), Some(value(revision)));
    }
    store.node.request(Request::Compact(10_001));
    store.node.apply();
    assert!(store.gc(|_| {}).iter().all(|job| job.records == 0));
    assert_eq!(store.node.store.reader().super_version().values().bytes(), 0);
}

#[test]
fn case_16_versions_with_ignore_value_do_not_share_a_record() {
    let engine = Arc::new(MapEngine::default());
    let mut store = HistoryStore::on(engine.clone(), UNLIMITED);
    store.put("k", 7);
    for _ in 0..100 {
        store.node.apply();
        store.txn(vec![Op::RequestPut(PutRequest {
            key: "k".into(),
            ignore_value: true,
            ..PutRequest::default()
        })]);
    }
    // Opening fails if a segment has more live bytes than bytes.
    store.node = Fixture::open(Arc::new(store.fs.fork()), engine).unwrap();
    assert_exact_live_bytes(&store.node.store.reader().super_version());
    assert_eq!(store.get("k", 50), Some(value(7)));
}
