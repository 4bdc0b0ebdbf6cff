//! Goal: the history keeps what the store has lost, beyond its limit, and nothing else.

use super::*;

const LIMIT: u64 = 20 << 10;
const KEYS: u64 = 300;

fn set_limit(store: &mut HistoryStore, keeps_shrinkage: bool, ages_shrinkage: bool) {
    store.node.request(Request::SetHistoryLimit(SetHistoryLimit {
        bytes_max: LIMIT,
        clock_ms: 1000,
        keeps_shrinkage,
        ages_shrinkage,
    }));
    store.node.apply();
}

fn fill(store: &mut HistoryStore, value_bytes: usize) {
    for key in 0..KEYS {
        let key = format!("k{key}");
        store
            .node
            .command(Command::put(key.as_bytes(), &vec![7; value_bytes]));
    }
    store.node.apply();
}

/// Returns a store whose keys far exceed its limit, and a revision at which another key had an earlier value.
fn filled(value_bytes: usize) -> (HistoryStore, u64) {
    let mut store = HistoryStore::new(LIMIT);
    set_limit(&mut store, true, false);
    fill(&mut store, value_bytes);
    store.put("other", 1);
    store.put("other", 2);
    store.node.apply();
    let revision = store.state().revision - 1;
    (store, revision)
}

fn delete_all(store: &mut HistoryStore) {
    store.txn(vec![Op::RequestDeleteRange(DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: false,
    })]);
}

fn delete_each(store: &mut HistoryStore) {
    for key in 0..KEYS {
        store.node.command(Command::delete(format!("k{key}").as_bytes()));
    }
}

#[test]
fn a_large_delete_and_its_revert_keep_the_history() {
    for value_bytes in [1, 3000] {
        for delete in [delete_all, delete_each] {
            let (mut store, revision) = filled(value_bytes);
            delete(&mut store);
            fill(&mut store, value_bytes);
            assert!(store.state().history.bytes() > 2 * LIMIT);
            assert!(store.state().compacted() <= revision);
            assert_eq!(store.get("other", revision), Some(value(1)));
            assert_eq!(store.get("k0", revision), Some(vec![7; value_bytes].into()));
        }
    }
}

#[test]
fn overwrites_earn_only_what_they_shrink() {
    let (mut store, _) = filled(3000);
    fill(&mut store, 3000);
    assert_eq!(store.state().history.limit_bytes(), LIMIT);
    fill(&mut store, 1000);
    assert_eq!(store.state().history.limit_bytes(), LIMIT + KEYS * 2000);
}

#[test]
fn a_large_delete_leaves_the_history_after_an_hour_or_when_the_leader_says_so() {
    for (keeps_shrinkage, intervals) in [(true, 7), (false, 1)] {
        let (mut store, revision) = filled(3000);
        delete_all(&mut store);
        for _ in 0..intervals {
            store.node.apply();
            assert!(store.state().compacted() <= revision);
            set_limit(&mut store, keeps_shrinkage, keeps_shrinkage);
        }
        assert_eq!(store.state().history.limit_bytes(), LIMIT);
        assert!(store.state().compacted() > revision);
        assert_exact_live_bytes(&store.node.store.reader().super_version());
    }
}
