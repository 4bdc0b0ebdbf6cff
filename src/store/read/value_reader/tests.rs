//! Goal: the reader returns correct values in order, wherever they are on disk, and a short scan reads
//! nothing beyond its rows.
//! Method: random stores before and after GC, with all ways of pushing and popping, on a file system that
//! counts reads and can simulate a cold cache.

mod callers;
mod counting_fs;
mod credit;
mod prefetch;
mod resources;
mod short_scans;

use std::ops::ControlFlow;

use nezha_gc::plan::{GcJob, GcReason};
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{Command, Payload};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::gc::rewrite;
use crate::index::{MapEngine, ScanItem, ScanRange};
use crate::tests::fixture::{Fixture, options};
use crate::tests::model::Rows;
use crate::*;
use counting_fs::{CountingFs, Counts};

struct Setup {
    fs: CrashFs,
    counts: Arc<Counts>,
    node: Fixture,
}

fn setup() -> Setup {
    setup_with(options())
}

fn setup_with(options: StoreOptions) -> Setup {
    let fs = CrashFs::new();
    let counts = Arc::<Counts>::default();
    let counting = CountingFs {
        fs: fs.clone(),
        counts: Arc::clone(&counts),
    };
    let engine = Arc::new(MapEngine::default()) as Arc<dyn Engine>;
    let node = Fixture::open_with(Arc::new(counting), engine, options).unwrap();
    Setup { fs, counts, node }
}

fn key(number: u64) -> Vec<u8> {
    format!("key-{number:05}").into_bytes()
}

/// Creates a node with `rows` keys and values of `len` bytes, written in random order.
fn scattered(rows: u64, len: usize) -> Setup {
    let mut setup = setup();
    let mut numbers: Vec<u64> = (0..rows).collect();
    numbers.shuffle(&mut StdRng::seed_from_u64(rows));
    for (index, number) in (1..).zip(numbers) {
        let command = Command::put(&key(number), &vec![number as u8; len]);
        setup.node.append(index, Payload::Command(command.seal(index)));
    }
    setup.node.apply();
    setup
}

/// Pushes the first `rows` keys, calls `pushed` after each, and submits them.
fn push_first(node: &Fixture, rows: usize, mut pushed: impl FnMut(&mut ValueReader)) -> ValueReader {
    let super_version = node.store.reader().super_version();
    let mut reader = ValueReader::new(Arc::clone(&super_version));
    let mut left = rows;
    let mut visit = |item| {
        if let ScanItem::Row { key, entry } = item {
            reader.push(key, entry);
            pushed(&mut reader);
            left -= 1;
        }
        match left {
            0 => std::ops::ControlFlow::Break(()),
            _ => std::ops::ControlFlow::Continue(()),
        }
    };
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    reader.submit();
    reader
}

/// Rewrites all sealed segments, so that their records are in key order.
fn run_gc(node: &Fixture, level: u8) {
    let logs = node.store.log().segments().into_iter();
    let values = node.store.reader().super_version().values().segments();
    let inputs = logs
        .filter(|segment| segment.sealed)
        .map(|segment| segment.id)
        .chain(values.iter().map(|segment| segment.summary().id));
    let job = GcJob {
        reason: GcReason::Overlap,
        inputs: inputs.collect(),
        output_level: level,
        key_ranges: None,
        split_keys: Vec::new(),
        input_bytes: 0,
        copy_bytes: 0,
        freed_bytes: 0,
    };
    let done = rewrite(
        &node.store,
        &job,
        node.store.reader().super_version().number,
        &mut |_| ControlFlow::Continue(()),
    );
    assert!(done.unwrap().finished);
}

/// Returns all rows in the order of a scan. Calls `submit` after each `submit_after` rows.
fn read_all(node: &Fixture, reverse: bool, submit_after: Option<usize>) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
    let super_version = node.store.reader().super_version();
    let mut reader = ValueReader::new(Arc::clone(&super_version));
    let mut pushed = Vec::new();
    let mut rows = Vec::new();
    let mut take = |reader: &mut ValueReader| {
        while let Some((row, value)) = reader.pop_value().unwrap() {
            assert_eq!(
                row.record,
                super_version.read_record(&row.entry, &row.key).unwrap()
            );
            assert_eq!(value, super_version.read(&row.entry, &row.key).unwrap());
            rows.push((row.key.to_vec(), value.to_vec(), row.entry.log_index));
        }
        rows.len()
    };
    let mut visit = |item| {
        if let ScanItem::Row { key, entry } = item {
            pushed.push(key.clone());
            reader.push(key, entry);
            if submit_after.is_some_and(|after| pushed.len() % after == 0) {
                reader.submit();
                assert_eq!(take(&mut reader), pushed.len(), "all rows are available");
            }
            take(&mut reader);
        }
        std::ops::ControlFlow::Continue(())
    };
    let range = ScanRange {
        reverse,
        ..ScanRange::all()
    };
    super_version.index().scan(&range, &mut visit).unwrap();
    reader.submit();
    take(&mut reader);
    assert!(pushed.iter().eq(rows.iter().map(|(key, ..)| key)));
    rows
}

fn assert_reads(node: &Fixture, expected: &Rows) {
    for reverse in [false, true] {
        for submit_after in [None, Some(1), Some(3)] {
            let mut rows = read_all(node, reverse, submit_after);
            if reverse {
                rows.reverse();
            }
            let expected = expected.iter();
            assert!(
                expected
                    .map(|(key, (value, revision))| (key.clone(), value.clone(), *revision))
                    .eq(rows),
                "reverse {reverse}, submit after {submit_after:?}"
            );
        }
    }
}

#[test]
fn values_are_read_in_any_order_on_disk() {
    for seed in 0..6 {
        let Setup { counts, mut node, .. } = setup();
        let mut rng = StdRng::seed_from_u64(seed);
        // Inline values, garbage, log segments, and value segments of two levels.
        for level in [0, 1, 2, 1] {
            if level > 0 {
                run_gc(&node, level);
            }
            for _ in 0..120 {
                let number = rng.random_range(0..150);
                let len = [3, rng.random_range(17..400), rng.random_range(4000..9000)];
                match rng.random_range(0..6) {
                    0 => node.delete(&key(number)),
                    _ => node.put(&key(number), &vec![rng.random(); len[rng.random_range(0..3)]]),
                }
            }
            node.apply();
            let expected = node.expected();
            for cold in [false, true] {
                counts.reset(cold);
                assert_reads(&node, &expected);
            }
        }
    }
}

#[test]
fn values_larger_than_a_batch_are_read_one_at_a_time() {
    let Setup { counts, mut node, .. } = setup();
    for (number, len) in [100, 300 << 10, 200 << 10, 100 << 10, 1 << 20, 50]
        .into_iter()
        .enumerate()
    {
        node.put(&key(number as u64), &vec![number as u8; len]);
    }
    node.apply();
    let expected = node.expected();
    for cold in [false, true] {
        counts.reset(cold);
        assert_reads(&node, &expected);
    }
}

#[test]
fn corruption_fails_only_its_own_row() {
    let Setup { fs, counts, node } = scattered(200, 1000);
    run_gc(&node, 2);
    let super_version = node.store.reader().super_version();
    let entry = super_version.index().get(&key(70)).unwrap().unwrap();
    let crate::index::ValueLocation::At(at) = entry.location else {
        panic!("{entry:?}")
    };
    let file = if at.segment.is_log() {
        nezha_vlog::format::segment_path(&node.store.data().log_dir(), at.segment)
    } else {
        super_version
            .values()
            .get(at.segment)
            .unwrap()
            .path()
            .to_path_buf()
    };
    assert!(fs.flip_bit(&file, at.offset + 300, 5));
    for cold in [false, true] {
        counts.reset(cold);
        let mut reader = ValueReader::new(Arc::clone(&super_version));
        for number in 0..200 {
            let entry = super_version.index().get(&key(number)).unwrap().unwrap();
            reader.push(key(number).into(), entry);
        }
        reader.submit();
        for number in 0..200 {
            match reader.pop_value() {
                Ok(Some((row, value))) => {
                    assert_eq!((&row.key[..], value[0]), (&key(number)[..], number as u8))
                }
                Err(StoreError::Corruption {
                    file: named, offset, ..
                }) => assert_eq!((number, &named, offset), (70, &file, at.offset)),
                other => panic!("{number}: {other:?}"),
            }
        }
        assert!(reader.pop().unwrap().is_none());
    }
}
