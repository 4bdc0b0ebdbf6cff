//! Goal: keys that are deleted without a slot in the batch behave like all others.

use nezha_api::log::SetHistoryLimit;

use super::*;
use crate::history::HistoryReader;

#[test]
fn overlapping_ranges_delete_each_key_once() {
    Machine::each(|mut machine| {
        let puts = ["a", "b", "c", "d", "e", "f", "g"].map(|key| put(key, "1"));
        machine.txn(txn(vec![], puts.to_vec(), vec![])).unwrap();
        let operations = vec![
            delete("b", "c"),
            delete("a", "f"),
            delete("c", "g"),
            get("c", ""),
            get("a", "z"),
        ];
        // The comparison gives its key a slot.
        let result = machine.txn(txn(vec![version_is("d", 1)], operations, vec![]));
        assert_eq!(read_keys(result.unwrap()), [vec![], vec!["g"]]);
        let changes = machine.changes.take().pop().unwrap();
        let keys: Vec<_> = changes.into_iter().map(|change| change.key).collect();
        assert_eq!(keys, ["b", "a", "c", "d", "e", "f"]);
        assert_eq!(machine.keys(), ["g"]);
    });
}

/// Regression: apply held 800 bytes for each deleted key, in its batch, the write batch and the memtable.
#[test]
fn a_large_delete_is_atomic_and_bypasses_the_memtable() {
    const KEYS: usize = 5000;
    let key = |n: usize| Bytes::from(format!("k{n:09}"));
    for revokes in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let engine = RocksEngine::new(&RocksOptions {
            write_buffer_bytes: 64 << 10,
            ..RocksOptions::default()
        });
        let mut machine = Machine {
            node: Fixture::in_dir(dir.path(), Arc::new(engine)),
            changes: RefCell::default(),
            _dir: dir,
        };
        // The delete fits, but drops the bucket of the puts.
        machine.node.request(Kind::SetHistoryLimit(SetHistoryLimit {
            bytes_max: 170 * KEYS as u64,
            clock_ms: 0,
            ..SetHistoryLimit::default()
        }));
        let id = 7;
        let grant_index = machine.grant(7);
        let leased = |n| PutRequest {
            key: key(n),
            lease: id,
            ..PutRequest::default()
        };
        let puts = (0..KEYS).rev().map(leased).map(put_with).collect();
        machine.txn(txn(vec![], puts, vec![])).unwrap();
        let index = machine.node.store.reader().index();
        let before = index.view().unwrap();

        let result = if revokes {
            machine.request(Kind::LeaseRevoke(LeaseRevoke { id, grant_index }))
        } else {
            machine.txn(txn(vec![], vec![delete("k", "l")], vec![]))
        };

        let result = result.unwrap();
        let after = index.view().unwrap();
        assert_eq!(index.flushed(), before.state().applied, "an ingestion flushes");
        assert_eq!(before.lease_keys(id).unwrap().len(), KEYS);
        assert!(machine.keys().is_empty() && after.lease_keys(id).unwrap().is_empty());
        assert_eq!(*after.state(), index.state());
        assert_eq!(after.state().compacted(), result.revision);
        let expected = (0..KEYS).map(|n| (key(n), before.get(&key(n)).unwrap()));
        let listed = machine.changes.take().pop().unwrap().into_iter();
        assert!(listed.map(|change| (change.key, change.old)).eq(expected.clone()));
        let reader = HistoryReader::new(&*after);
        let recorded = reader
            .changes(result.revision..result.revision + 1)
            .map(Result::unwrap);
        assert!(recorded.map(|change| (change.key, change.old)).eq(expected));
    }
}
