//! Short scans are read from memory, with one read per sorted run, and lose no row when they must block.

use std::sync::Arc;

use nezha_api::etcd::RangeRequest;

use super::{Counts, Setup, key, run_gc, scattered};
use crate::index::{ScanRange, ValueLocation};
use crate::tests::fixture::Fixture;
use crate::txn::{OperationResult, RangeRead, try_read_range};
use crate::{Cursor, KeyScan, PinnedView, Rest};

const MESSAGE_BYTES: u64 = 1 << 20;

/// Returns a cursor over the first or last `rows` keys.
fn scan(node: &Fixture, rows: u64, reverse: bool) -> Cursor {
    let view = Arc::new(PinnedView::of(node.store.reader().super_version()).unwrap());
    let scan = KeyScan {
        revision: view.view().state().revision,
        view,
        range: ScanRange {
            reverse,
            ..ScanRange::all()
        },
        rows_left: rows,
        bytes_left: u64::MAX,
    };
    Cursor::scan(scan, false)
}

/// Checks that `cursor` returns exactly the rows with these numbers.
fn assert_rows(mut cursor: Cursor, numbers: impl Iterator<Item = u64>, len: usize) {
    let mut rows = Vec::new();
    let add = |row: nezha_api::etcd::KeyValue, _| rows.push((row.key.to_vec(), row.value.to_vec()));
    cursor.read_piece(u64::MAX, &|| false, add).unwrap();
    assert!(
        rows.into_iter()
            .eq(numbers.map(|number| (key(number), vec![number as u8; len])))
    );
}

/// Like `scattered`, but sorted, and with all files open.
fn sorted(rows: u64, len: usize) -> Setup {
    let setup = scattered(rows, len);
    run_gc(&setup.node, 1);
    assert_rows(scan(&setup.node, rows, false), 0..rows, len);
    setup
}

#[test]
fn a_short_scan_earns_credit_only_for_scattered_values() {
    for (Setup { node, .. }, earns) in [(scattered(1000, 4000), true), (sorted(1000, 4000), false)] {
        assert_rows(scan(&node, 100, false), 0..100, 4000);
        let credit = || node.store.reader().super_version().scan_credit.total_bytes();
        let before = credit();
        scan(&node, 100, false).try_load(MESSAGE_BYTES).unwrap().unwrap();
        assert_eq!(credit() > before, earns);
    }
}

#[test]
fn a_cached_short_scan_is_loaded_with_the_reads_of_a_blocking_one_or_fewer() {
    let Setup { counts, node, .. } = sorted(300, 4000);
    counts.reset(false);
    assert_rows(scan(&node, 100, false), 0..100, 4000);
    let blocking_reads = Counts::get(&counts.reads);

    counts.reset(false);
    let mut cursor = scan(&node, 100, false);
    let loaded = cursor.try_load(MESSAGE_BYTES).unwrap().unwrap();
    assert_eq!(loaded.rest, Rest::BeyondLimit);
    assert!((1..=blocking_reads).contains(&Counts::get(&counts.reads)));
    counts.reset(true);
    assert_rows(cursor, 0..100, 4000);
    assert_eq!(Counts::get(&counts.reads), 0);
}

#[test]
fn a_scan_that_is_long_or_not_in_memory_is_not_loaded_and_loses_no_row() {
    // The index in memory stops early at every third revision, which is 1 above the number of rows.
    for (case, keys, len, is_cold) in [
        ("too many bytes", 300, 4000, false),
        ("too many rows", 1200, 20, false),
        ("values on disk", 300, 1000, true),
        ("index on disk", 299, 1000, false),
    ] {
        let Setup { counts, node, .. } = sorted(keys, len);
        for reverse in [false, true] {
            counts.reset(is_cold);
            let mut cursor = scan(&node, u64::MAX, reverse);
            assert_eq!(cursor.try_load(MESSAGE_BYTES).unwrap(), None, "{case}");
            assert_eq!(Counts::get(&counts.reads), 0, "{case}");
            cursor.read_keys(&|| false).unwrap();
            let is_loaded = cursor.try_load(MESSAGE_BYTES).unwrap().is_some();
            assert_eq!(is_loaded, case == "index on disk", "{case}");
            let number = |row| if reverse { keys - 1 - row } else { row };
            assert_rows(cursor, (0..keys).map(number), len);
        }
    }
}

#[test]
fn a_corrupt_record_is_left_to_the_blocking_read() {
    let Setup { fs, node, .. } = sorted(300, 1000);
    let super_version = node.store.reader().super_version();
    let location = |number| super_version.index().get(&key(number)).unwrap().unwrap().location;
    let (number, at) = (0..100)
        .find_map(|number| match location(number) {
            ValueLocation::At(at) if !at.segment.is_log() => Some((number, at)),
            _ => None,
        })
        .unwrap();
    let segment = super_version.values().get(at.segment).unwrap();
    assert!(fs.flip_bit(segment.path(), at.offset + 300, 5));
    let mut cursor = scan(&node, 100, false);
    assert_eq!(cursor.try_load(MESSAGE_BYTES).unwrap(), None);
    let mut rows = 0;
    assert!(cursor.read_piece(u64::MAX, &|| false, |_, _| rows += 1).is_err());
    assert_eq!(rows, number);
}

#[test]
fn an_etcd_range_is_read_without_blocking_only_if_it_is_short() {
    let Setup { node, .. } = scattered(1200, 20);
    let count = |keys| {
        let request = RangeRequest {
            key: key(0).into(),
            range_end: key(keys).into(),
            ..RangeRequest::default()
        };
        let result = try_read_range(&request, &node.store.reader().super_version()).unwrap()?;
        match &result.txn.operations[..] {
            [
                OperationResult::Range {
                    read: RangeRead::Done(range),
                    ..
                },
            ] => Some((range.count, range.more)),
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(count(1024), Some((1024, false)));
    assert_eq!(count(1025), None);
}
