//! The memory and the files that reads use, and the activity that they record.

use std::sync::Arc;

use super::{Counts, Setup, key, push_first, run_gc, scattered, setup_with};
use crate::StoreOptions;
use crate::index::{ScanItem, ScanRange};
use crate::tests::fixture::options;

/// Regression: a response counted only its value, but kept the whole cached entry in memory.
#[test]
fn a_cached_value_does_not_share_the_memory_of_its_entry() {
    let log = nezha_vlog::Options::default();
    let Setup { counts, mut node, .. } = setup_with(StoreOptions { log, ..options() });
    node.put(b"key", &[1; 1000]);
    node.apply();
    counts.reset(false);
    let super_version = node.store.reader().super_version();
    let entry = super_version.index().get(b"key").unwrap().unwrap();
    assert!(super_version.read(&entry, b"key").unwrap().is_unique());
    assert_eq!(Counts::get(&counts.reads), 0);
}

#[test]
fn open_files_are_limited_and_only_blocking_reads_open_one() {
    let Setup { counts, mut node, .. } = setup_with(StoreOptions {
        value_segment_bytes: 1,
        log: options().log.with_open_files(4),
        ..options()
    });
    // Each open file has a reference. The writer of the log has one file at all times.
    let references_max = Arc::strong_count(&counts) + 4;
    for number in 0..40 {
        node.put(&key(number), &[number as u8; 10_000]);
    }
    node.apply();
    node.purge();
    let read_all = || {
        let super_version = node.store.reader().super_version();
        let mut opens = 0;
        for number in 0..40 {
            let entry = super_version.index().get(&key(number)).unwrap().unwrap();
            let try_read = || super_version.try_read(&entry, &key(number)).unwrap();
            counts.reset(false);
            try_read();
            assert_eq!(Counts::get(&counts.opens), 0);
            let value = super_version.read(&entry, &key(number)).unwrap();
            assert_eq!(value, vec![number as u8; 10_000]);
            assert_eq!(try_read(), Some(value));
            assert!(Arc::strong_count(&counts) <= references_max);
            opens += Counts::get(&counts.opens);
        }
        assert!(opens > 4, "{opens}");
    };
    read_all();
    run_gc(&node, 2);
    read_all();
}

#[test]
fn scans_and_gc_change_the_activity_and_gets_do_not() {
    let Setup { node, .. } = scattered(50, 1000);
    let mut before = node.store.activity();
    let mut has_changed = || std::mem::replace(&mut before, node.store.activity()) != before;
    node.store.reader().super_version().get(&key(5)).unwrap();
    assert!(!has_changed());
    push_first(&node, 10, |_| {}).pop().unwrap();
    assert!(has_changed());
    run_gc(&node, 2);
    assert!(has_changed());
}

#[test]
fn scan_of_keys_reads_no_value_file() {
    let Setup { counts, node, .. } = scattered(300, 1000);
    run_gc(&node, 2);
    counts.reset(false);
    let mut keys = 0;
    let mut visit = |item| {
        keys += u64::from(matches!(item, ScanItem::Row { .. }));
        std::ops::ControlFlow::Continue(())
    };
    let super_version = node.store.reader().super_version();
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    assert_eq!(keys, 300);
    assert_eq!((Counts::get(&counts.opens), Counts::get(&counts.reads)), (0, 0));
    // The counters work: a read of a value changes them.
    super_version.get(&key(5)).unwrap().unwrap();
    assert_eq!(Counts::get(&counts.reads), 1);
}
