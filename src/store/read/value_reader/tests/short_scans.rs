//! Short scans are read from memory, with one read per sorted run, and lose no row when they must block.

use std::sync::Arc;

use nezha_api::etcd::RangeRequest;
use nezha_api::log::operation::Operation;
use nezha_api::log::{self, Txn};

use super::{Counts, Setup, key, run_gc, scattered};
use crate::index::{IndexError, ScanRange, ValueLocation};
use crate::tests::fixture::Fixture;
use crate::txn::{self, CountCache, OperationResult, RangeError, RangeMemory, RangeRead};
use crate::{Cursor, KeyScan, PinnedView, ReadTier, StoreError};

/// Returns a cursor over the first or last `rows` keys.
fn scan(node: &Fixture, rows: u64, reverse: bool) -> Cursor {
    let view = Arc::new(PinnedView::of(node.store.reader().super_version(), ReadTier::DISK).unwrap());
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

/// Checks that `cursor` returns exactly the rows with these numbers, from memory until the first miss.
/// Returns the number of rows before that miss.
fn assert_rows(mut cursor: Cursor, numbers: impl Iterator<Item = u64>, len: usize) -> Option<usize> {
    let mut rows = Vec::new();
    let mut missed_at = None;
    loop {
        let tier = missed_at.map_or(ReadTier::Memory, |_| ReadTier::DISK);
        match cursor.next_row(u64::MAX, tier) {
            Ok(Some((row, _))) => rows.push((row.key.to_vec(), row.value.to_vec())),
            Ok(None) => break,
            Err(StoreError::Index(IndexError::WouldBlock)) if missed_at.is_none() => {
                missed_at = Some(rows.len())
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(
        rows.into_iter()
            .eq(numbers.map(|number| (key(number), vec![number as u8; len])))
    );
    missed_at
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
        assert_eq!(assert_rows(scan(&node, 100, false), 0..100, 4000), None);
        assert_eq!(credit() > before, earns);
    }
}

#[test]
fn a_cached_short_scan_needs_the_reads_of_a_blocking_one_and_no_thread() {
    let Setup { counts, node, .. } = sorted(300, 4000);
    counts.reset(false);
    let mut cursor = scan(&node, 100, false);
    while cursor.next_row(u64::MAX, ReadTier::DISK).unwrap().is_some() {}
    let blocking_reads = Counts::get(&counts.reads);

    counts.reset(false);
    assert_eq!(assert_rows(scan(&node, 100, false), 0..100, 4000), None);
    assert_eq!(Counts::get(&counts.reads), blocking_reads);
}

#[test]
fn a_scan_that_is_long_or_not_in_memory_blocks_only_on_a_thread_and_loses_no_row() {
    // The index in memory stops early at every third revision, which is 1 above the number of rows.
    for (case, keys, len, is_cold) in [
        ("a long value", 3, (1 << 20) + 1, false),
        ("too many rows", 1200, 20, false),
        ("values on disk", 300, 1000, true),
        ("index on disk", 299, 1000, false),
    ] {
        let Setup { counts, node, .. } = sorted(keys, len);
        for reverse in [false, true] {
            counts.reset(is_cold);
            let mut cursor = scan(&node, u64::MAX, reverse);
            assert!(cursor.next_row(u64::MAX, ReadTier::Memory).is_err(), "{case}");
            let work = [&counts.opens, &counts.reads, &counts.prefetches].map(Counts::get);
            assert_eq!(work, [0; 3], "{case}");
            let number = |row| if reverse { keys - 1 - row } else { row };
            let missed_at = assert_rows(scan(&node, u64::MAX, reverse), (0..keys).map(number), len);
            assert_eq!(missed_at, Some(0), "{case}");
        }
    }
}

#[test]
fn a_scan_continues_on_a_thread_where_memory_ends() {
    let Setup { counts, node, .. } = sorted(300, 4000);
    counts.reset(false);
    let mut cursor = scan(&node, u64::MAX, false);
    cursor.next_row(u64::MAX, ReadTier::Memory).unwrap().unwrap();
    counts.reset(true);
    let missed_at = assert_rows(cursor, 1..300, 4000);
    assert!(matches!(missed_at, Some(1..100)), "{missed_at:?}");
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
    for _ in 0..number {
        cursor.next_row(u64::MAX, ReadTier::Memory).unwrap().unwrap();
    }
    let in_memory = cursor.next_row(u64::MAX, ReadTier::Memory);
    assert!(matches!(
        in_memory,
        Err(StoreError::Index(IndexError::WouldBlock))
    ));
    let on_disk = cursor.next_row(u64::MAX, ReadTier::DISK);
    assert!(matches!(on_disk, Err(StoreError::Corruption { .. })));
}

#[test]
fn an_etcd_range_is_read_without_blocking_only_if_it_is_short() {
    let Setup { node, .. } = scattered(1200, 20);
    let count = |keys| {
        let operation = Some(Operation::Range(RangeRequest {
            key: key(0).into(),
            range_end: key(keys).into(),
            ..RangeRequest::default()
        }));
        let request = Txn {
            success: vec![log::Operation { operation }],
            ..Txn::default()
        };
        let super_version = node.store.reader().super_version();
        let memory = RangeMemory::new(u64::MAX);
        match txn::read(
            &request,
            &super_version,
            &CountCache::default(),
            memory,
            ReadTier::Memory,
        ) {
            Err(RangeError::Store(StoreError::Index(IndexError::WouldBlock))) => None,
            read => match &read.unwrap().unwrap().txn.operations[..] {
                [
                    OperationResult::Range {
                        read: RangeRead::Done(range),
                        ..
                    },
                ] => Some((range.count, range.more)),
                other => panic!("{other:?}"),
            },
        }
    };
    assert_eq!(count(1024), Some((1024, false)));
    assert_eq!(count(1025), None);
}
