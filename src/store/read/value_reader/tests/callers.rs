//! Regressions: hashes and the gets of a transaction read their values one by one.

use super::{Counts, Setup, key, scattered};
use crate::handles::hasher::StateHash;
use crate::index::ScanRange;
use crate::txn::{OperationResult, RangeRead, RangeResult, TxnResult};
use crate::{Cursor, HashOptions, ReadTier};

#[test]
fn the_gets_of_a_transaction_are_prefetched_together_and_are_no_scan() {
    let Setup { counts, node, .. } = scattered(200, 2000);
    let super_version = node.store.reader().super_version();
    let get = |number, keys_only| {
        let entry = super_version.index().get(&key(number)).unwrap().unwrap();
        OperationResult::Range {
            revision: 1,
            keys_only,
            read: RangeRead::Done(RangeResult {
                pairs: vec![(key(number).into(), entry)],
                more: false,
                count: 1,
            }),
        }
    };
    let txn = |operations| TxnResult {
        succeeded: true,
        operations,
    };
    let nested = OperationResult::Txn(txn(vec![get(3, false), get(4, true)]));
    let txn = txn(vec![get(9, false), nested, get(9, false), get(100, false)]);
    for is_cold in [true, false] {
        counts.reset(is_cold);
        let mut gets = Cursor::over_gets(txn.gets(), Some(super_version.clone()));
        for number in [9_u8, 3, 9, 100] {
            let (row, _) = gets.next_row(u64::MAX, ReadTier::DISK).unwrap().unwrap();
            assert_eq!(row.value, vec![number; 2000]);
            assert_eq!(Counts::get(&counts.prefetch_bytes) >= 4 * 2000, is_cold);
        }
    }
    assert_eq!(super_version.scan_credit.total_bytes(), 0);
}

#[test]
fn a_hash_prefetches_its_values_and_keeps_their_order() {
    let Setup { counts, node, .. } = scattered(300, 2000);
    let mut expected = StateHash::default();
    for key in (0..300).map(key) {
        let (entry, value) = node.store.reader().super_version().get(&key).unwrap().unwrap();
        expected.add(&key, &entry, Some(&value[..]));
    }
    let options = HashOptions {
        range: ScanRange::all(),
        applied_index: 0,
        wait_until: std::time::Instant::now(),
        keys_only: false,
        keys_max: 0,
        revision: 0,
        history_start: 0,
        system_start: None,
    };
    counts.reset(true);
    let hash = node.store.hasher().hash(&options, &mut || true).unwrap();
    assert_eq!(hash.digest, expected.finish());
    assert!(Counts::get(&counts.prefetch_bytes) >= 300 * 2000);
}
