//! Goal: the index needs only a small part of a small disk to free its space.
//! Method: a real RocksDB, whose budget measures an empty simulated disk.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};

use bytes::Bytes;
use nezha_vlog::fs::CrashFs;
use rocksdb::WaitForCompactOptions;

use super::*;
use crate::Demand;
use crate::index::{Index, IndexEntry, ScanRange, ValueLocation, WriteSet};

const MIB: u64 = 1 << 20;
const KEYS: u64 = 20_000;

struct Setup {
    fs: CrashFs,
    index: RocksIndex,
    _dir: tempfile::TempDir,
}

impl Setup {
    /// Creates an index of 10 MiB, on a disk with `disk_mib` of which 100 are reserved.
    fn new(disk_mib: u64) -> Setup {
        let dir = tempfile::tempdir().unwrap();
        let fs = CrashFs::new();
        fs.set_capacity(Some(disk_mib * MIB));
        let budget = DiskBudget::new(Arc::new(fs.clone()), Path::new("/"), Some(100 * MIB)).unwrap();
        let settings = RocksOptions::default();
        let index = RocksIndex::open_with(dir.path(), settings.build(), &settings, budget).unwrap();
        for first in (0..KEYS).step_by(500) {
            index.commit(set_of(first..first + 500, Some(entry()))).unwrap();
        }
        index.flush().unwrap();
        index.compact_range(None, None);
        index
            .db
            .wait_for_compact(&WaitForCompactOptions::default())
            .unwrap();
        index.space.budget.measure(Demand::default).unwrap();
        assert_eq!(index.space().pinned_bytes, 0);
        Setup { fs, index, _dir: dir }
    }

    fn table_bytes(&self) -> u64 {
        self.index.property("rocksdb.live-sst-files-size").unwrap()
    }

    fn keys(&self) -> Vec<Bytes> {
        let mut keys = Vec::new();
        let view = self.index.view().unwrap();
        let mut visit = |key, _| {
            keys.push(key);
            ControlFlow::Continue(())
        };
        view.scan(&ScanRange::all(), &mut visit).unwrap();
        keys
    }
}

fn key(number: u64) -> Bytes {
    format!("{number:06}{}", "k".repeat(500)).into()
}

fn entry() -> IndexEntry {
    IndexEntry {
        location: ValueLocation::Inline(Bytes::new()),
        create_revision: 1,
        mod_revision: 1,
        version: 1,
        lease: 0,
        deadline_ms: 0,
        log_index: 1,
    }
}

fn set_of(numbers: impl Iterator<Item = u64>, entry: Option<IndexEntry>) -> WriteSet {
    WriteSet {
        entries: numbers.map(|number| (key(number), entry.clone())).collect(),
        ..WriteSet::default()
    }
}

/// Regression: the tombstones of a large delete did not fit on a full disk.
#[test]
fn a_range_is_deleted_without_space_for_its_tombstones() {
    let setup = Setup::new(90);
    let ranges: [Range<u64>; 2] = [1..9_000, 9_001..KEYS - 1];
    let deleted = ranges.iter().cloned().flatten().filter(|number| *number != 5_000);
    let mut set = set_of(deleted, None);
    set.entries.push((key(5_000), Some(entry())));
    set.cleared_ranges = BTreeMap::from_iter(ranges.map(|range| (key(range.start), key(range.end - 1))));
    let before = setup.table_bytes();
    setup.index.commit(set).unwrap();
    assert!(setup.index.memtable_bytes().unwrap() < MIB / 4 && setup.table_bytes() <= before);

    let survivors = [0, 5_000, 9_000, KEYS - 1].map(key);
    assert_eq!(setup.keys(), survivors);
    setup.index.compact_deleted().unwrap();
    assert!(setup.table_bytes() < MIB / 4, "{}", setup.table_bytes());
    assert_eq!(setup.keys(), survivors);
}

#[test]
fn scattered_deletes_are_compacted_when_the_disk_runs_low() {
    let setup = Setup::new(1024);
    let before = setup.table_bytes();
    let deleted = set_of((0..KEYS).step_by(50), None);
    setup.index.commit(deleted).unwrap();
    setup.index.compact_deleted().unwrap();
    assert!(setup.table_bytes() >= before);

    setup.fs.set_capacity(Some(90 * MIB));
    setup.index.space.budget.measure(Demand::default).unwrap();
    setup.index.compact_deleted().unwrap();
    assert!(setup.table_bytes() < before / 100 * 99);
}

#[test]
fn table_files_follow_the_size_of_the_disk() {
    let setup = Setup::new(1024);
    let largest = |index: &RocksIndex| index.table_files().unwrap().iter().map(|file| file.size).max();
    assert!(largest(&setup.index) < Some(5 << 20));
    let levels = Vec::from_iter(0..7);
    assert!(setup.index.level_bytes(&levels).abs_diff(setup.table_bytes()) <= MIB);

    setup.fs.set_capacity(Some(100 << 30));
    setup.index.space.budget.measure(Demand::default).unwrap();
    setup.index.compact_deleted().unwrap();
    setup.index.commit(set_of(0..KEYS, Some(entry()))).unwrap();
    setup.index.flush().unwrap();
    assert!(largest(&setup.index) > Some(9 << 20));
}

#[test]
fn a_view_pins_the_entries_that_are_deleted_while_it_is_open() {
    let setup = Setup::new(1024);
    let view = setup.index.view().unwrap();
    assert_eq!(setup.index.space().pinned_bytes, 0);
    setup.index.commit(set_of(0..KEYS, None)).unwrap();
    assert!(setup.index.space().pinned_bytes > 9 * MIB);
    drop(view);
    assert_eq!(setup.index.space().pinned_bytes, 0);
}

/// Regression: many leases expired at once, and their tombstones filled the disk ahead of the compactions.
#[test]
fn deletes_of_leased_keys_wait_for_a_compaction_on_a_full_disk() {
    for (disk_mib, is_compacted) in [(1024, false), (45, true)] {
        let setup = Setup::new(disk_mib);
        let before = setup.table_bytes();
        let mut set = set_of((0..KEYS).step_by(50), None);
        set.leased_key_bytes = 20 * MIB;
        setup.index.commit(set).unwrap();
        setup.index.commit(WriteSet::default()).unwrap();
        assert_eq!(setup.table_bytes() < before, is_compacted, "{disk_mib} MiB");
    }
}

/// Regression: each commit on a full disk started a compaction of the whole index.
#[test]
fn a_full_disk_does_not_compact_for_a_few_changes() {
    let setup = Setup::new(90);
    setup.index.compact_deleted().unwrap();
    setup.index.commit(set_of(0..10, None)).unwrap();
    let before = setup.table_bytes();
    setup.index.compact_deleted().unwrap();
    assert_eq!(setup.table_bytes(), before);
}

#[test]
fn an_iterator_pins_the_files_that_a_compaction_replaces() {
    let setup = Setup::new(90);
    let view = setup.index.view().unwrap();
    let iterator = setup.index.db.raw_iterator();
    setup.index.commit(set_of((0..KEYS).step_by(50), None)).unwrap();
    setup.index.compact_deleted().unwrap();
    assert!(setup.index.space().pinned_bytes > 9 * MIB);
    drop((iterator, view));
    assert_eq!(setup.index.space().pinned_bytes, 0);
}
