//! A bucket that is compacted in part loses the values of its compacted revisions.

use super::*;

/// Returns a store with 600 versions of 4 KiB, of which `batch` share a write of the index.
fn overwritten(batch: u64) -> HistoryStore {
    let mut store = HistoryStore::new(UNLIMITED);
    for revision in 2..=601 {
        store
            .node
            .command(Command::put(b"k", &value(revision).repeat(20)));
        if revision % batch == 0 {
            store.node.apply();
        }
    }
    store.node.request(Request::Compact(590));
    store.node.apply();
    store
}

#[test]
fn replicas_with_different_blocks_trim_the_same_changes() {
    let mut stores = [overwritten(1), overwritten(13)];
    for _ in 0..13 {
        for store in &mut stores {
            assert_ne!(store.state().history.trim_from, 0);
            store.node.request(Request::TrimHistory(50));
            store.node.apply();
            assert_exact_live_bytes(&store.node.store.reader().super_version());
        }
        assert_eq!(stores[0].state().history, stores[1].state().history);
    }
    let store = &stores[1];
    assert_eq!(store.state().history.trim_from, 0);
    let with_values = store.view(|_, view| {
        let reader = HistoryReader::new(view);
        let changes = reader.changes(0..u64::MAX).map(Result::unwrap);
        Vec::from_iter(changes.filter_map(|change| change.old.and(Some(change.revision))))
    });
    assert_eq!(with_values, Vec::from_iter(590..=601));
}

#[test]
fn gc_does_not_relocate_a_value_that_was_trimmed_during_the_job() {
    let mut store = overwritten(13);
    store.node.request(Request::TrimHistory(1000));
    let copies = std::cell::Cell::new(0);
    // The first copy may be the current value, before the job reads the history.
    let jobs = store.gc(|store| {
        if copies.replace(copies.get() + 1) == 2 {
            store.node.apply();
        }
    });
    assert!(jobs[0].finished && jobs[0].overtaken > 0, "{jobs:?}");
    for revision in 590..=601 {
        assert_eq!(store.get("k", revision).unwrap(), value(revision).repeat(20));
    }
}

#[test]
fn a_large_revision_is_trimmed_in_steps() {
    let mut store = HistoryStore::new(UNLIMITED);
    for _ in 0..2 {
        let put = |n| {
            Op::RequestPut(PutRequest {
                key: format!("{n:03}").into(),
                value: value(n).repeat(20).into(),
                ..PutRequest::default()
            })
        };
        store.txn((0..300).map(put).collect());
    }
    store.put("last", 0);
    store.node.request(Request::Compact(3));
    store.node.apply();
    for _ in 0..6 {
        assert_ne!(store.state().history.trim_from, 0);
        store.node.request(Request::TrimHistory(100));
        store.node.apply();
        assert_exact_live_bytes(&store.node.store.reader().super_version());
    }
    assert_eq!(store.state().history.trim_from, 0);
    assert!(store.node.store.reader().index().history_value_bytes().is_empty());
}

/// Returns puts of 2,000 keys with values of 1 KiB.
fn many_puts() -> Vec<Op> {
    let put = |n| {
        Op::RequestPut(PutRequest {
            key: format!("{n:04}").into(),
            value: vec![0; 1 << 10].into(),
            ..PutRequest::default()
        })
    };
    (0..2000).map(put).collect()
}

/// With the smaller limit, the delete has its own bucket.
#[test]
fn a_current_revision_with_many_changes_is_trimmed_in_steps() {
    for (bytes_max, first, steps) in [(UNLIMITED, 2, 6), (8 << 20, 4, 3)] {
        let mut store = HistoryStore::new(bytes_max);
        store.txn(many_puts());
        store.txn(many_puts());
        store.txn(vec![Op::RequestDeleteRange(DeleteRangeRequest {
            key: "0".into(),
            range_end: "9".into(),
            prev_kv: false,
        })]);
        store.node.apply();
        let bucket = *store.state().history.buckets.last().unwrap();
        assert_eq!(bucket.first, first);
        store.node.request(Request::Compact(4));
        store.node.apply();
        assert_eq!(store.state().history.buckets, [bucket]);
        for _ in 0..steps {
            assert_ne!(store.state().history.trim_from, 0);
            store.node.request(Request::TrimHistory(1000));
            store.node.apply();
            assert_exact_live_bytes(&store.node.store.reader().super_version());
        }
        assert_eq!(store.state().history.trim_from, 0);
        assert!(store.node.store.reader().index().history_value_bytes().is_empty());
        let events = store.view(|_, view| HistoryReader::new(view).changes(4..5).count());
        assert_eq!((store.state().oldest_changes(), events), (4, 2000));
    }
}

/// Regression: one log entry rewrote up to a million changes, and all other writes waited.
#[test]
fn a_lower_limit_drops_a_current_revision_with_many_changes() {
    let mut store = HistoryStore::new(UNLIMITED);
    for _ in 0..2 {
        store.txn(many_puts());
    }
    store.node.request(Request::SetHistoryLimit(SetHistoryLimit {
        bytes_max: 1 << 20,
        clock_ms: 1000,
        ..SetHistoryLimit::default()
    }));
    store.node.apply();
    assert_exact_live_bytes(&store.node.store.reader().super_version());
    assert_eq!(
        (store.state().compacted(), store.state().oldest_changes()),
        (3, 4)
    );
}
