//! Goal: the reader returns correct values in order, wherever they are on disk, and a short scan reads
//! nothing beyond its rows.
//! Method: random stores before and after gc, with all ways of pushing and popping, on a file system that
//! counts reads and can simulate a cold cache.

mod callers;

use std::io::{self, IoSlice};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use nezha_gc::plan::{GcJob, GcReason};
use nezha_vlog::fs::{CrashFs, DiskSpace, File, Fs};
use nezha_vlog::{Command, Payload};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::gc::rewrite;
use crate::index::{MapEngine, ScanItem, ScanRange};
use crate::tests::fixture::{Fixture, options};
use crate::tests::model::Rows;
use crate::*;

/// Counts operations on files.
#[derive(Debug, Default)]
struct Counts {
    opens: AtomicU64,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    sequential_reads: AtomicU64,
    prefetches: AtomicU64,
    prefetch_bytes: AtomicU64,
    /// Simulates a cold cache: each read waits for the disk.
    cold: AtomicBool,
}

impl Counts {
    fn reset(&self, cold: bool) {
        for count in [
            &self.opens,
            &self.reads,
            &self.read_bytes,
            &self.sequential_reads,
            &self.prefetches,
            &self.prefetch_bytes,
        ] {
            count.store(0, Ordering::Relaxed);
        }
        self.cold.store(cold, Ordering::Relaxed);
    }

    fn get(count: &AtomicU64) -> u64 {
        count.load(Ordering::Relaxed)
    }
}

/// A file system that counts operations.
#[derive(Debug, Clone)]
struct CountingFs {
    fs: CrashFs,
    counts: Arc<Counts>,
}

impl CountingFs {
    fn count(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        self.counts.opens.fetch_add(1, Ordering::Relaxed);
        Arc::new(CountingFile {
            file,
            counts: Arc::clone(&self.counts),
        })
    }
}

impl Fs for CountingFs {
    fn space(&self, dir: &Path) -> io::Result<DiskSpace> {
        self.fs.space(dir)
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.create(path).map(|file| self.count(file))
    }
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open(path).map(|file| self.count(file))
    }
    fn open_write(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.fs.open_write(path).map(|file| self.count(file))
    }
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.fs.list(dir)
    }
    fn len(&self, path: &Path) -> io::Result<u64> {
        self.fs.len(path)
    }
    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.fs.exists(path)
    }
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.fs.rename(from, to)
    }
    fn remove(&self, path: &Path) -> io::Result<()> {
        self.fs.remove(path)
    }
    fn remove_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.remove_dir_all(dir)
    }
    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.fs.create_dir_all(dir)
    }
    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.fs.sync_dir(dir)
    }
}

#[derive(Debug)]
struct CountingFile {
    file: Arc<dyn File>,
    counts: Arc<Counts>,
}

impl File for CountingFile {
    fn write_all_vectored_at(&self, bufs: &[IoSlice<'_>], offset: u64) -> io::Result<()> {
        self.file.write_all_vectored_at(bufs, offset)
    }
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        self.counts.reads.fetch_add(1, Ordering::Relaxed);
        let read = self.file.read_at(buf, offset)?;
        self.counts.read_bytes.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
    fn try_read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<Option<usize>> {
        if self.counts.cold.load(Ordering::Relaxed) {
            Ok(None)
        } else {
            self.read_at(buf, offset).map(Some)
        }
    }
    fn read_sequential(&self, len: usize, offset: u64) -> io::Result<Vec<u8>> {
        self.counts.sequential_reads.fetch_add(1, Ordering::Relaxed);
        self.read_vec_at(len, offset)
    }
    fn prefetch(&self, _offset: u64, len: u64) {
        self.counts.prefetches.fetch_add(1, Ordering::Relaxed);
        self.counts.prefetch_bytes.fetch_add(len, Ordering::Relaxed);
    }
    fn sync_data(&self) -> io::Result<()> {
        self.file.sync_data()
    }
    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }
}

struct Setup {
    fs: CrashFs,
    counts: Arc<Counts>,
    node: Fixture,
}

fn setup() -> Setup {
    setup_with(options())
}

fn setup_with(options: StoreOptions) -> Setup {
    let (fs, counts) = (CrashFs::new(), Arc::<Counts>::default());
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
    let super_version = node.store.super_version();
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

/// Pops all available rows, and returns their number.
fn pop_available(reader: &mut ValueReader) -> usize {
    let mut rows = 0;
    while reader.pop().unwrap().is_some() {
        rows += 1;
    }
    rows
}

/// Rewrites all sealed segments, so that their records are in key order.
fn run_gc(node: &Fixture, level: u8) {
    let logs = node.store.log().segments().into_iter();
    let values = node.store.super_version().values().segments();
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
    let done = rewrite(&node.store, &job, node.store.super_version().number, &mut |_| {
        ControlFlow::Continue(())
    });
    assert!(done.unwrap().finished);
}

/// Returns all rows in the order of a scan. Calls `submit` after each `submit_after` rows.
fn read_all(node: &Fixture, reverse: bool, submit_after: Option<usize>) -> Vec<(Vec<u8>, Vec<u8>, u64)> {
    let super_version = node.store.super_version();
    let mut reader = ValueReader::new(Arc::clone(&super_version));
    let (mut pushed, mut rows) = (Vec::new(), Vec::new());
    let mut take = |reader: &mut ValueReader| {
        while let Some(row) = reader.pop().unwrap() {
            let value = row.value();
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
fn sorted_values_need_few_reads() {
    const ROWS: usize = 1000;
    let Setup { counts, node, .. } = scattered(ROWS as u64, 1000);
    let record_bytes = node.store.index().state().live_bytes;
    let count = |cold| {
        counts.reset(cold);
        let mut rows = 0;
        let mut reader = push_first(&node, ROWS, |reader| rows += pop_available(reader));
        assert_eq!(rows + pop_available(&mut reader), ROWS);
        Counts::get(&counts.reads)
    };
    let before = count(false);
    assert!(before > 300, "scattered: {before} reads");
    run_gc(&node, 2);
    for cold in [false, true] {
        // Some reads are for the active log segment, which gc does not rewrite.
        let reads = count(cold);
        assert!(reads < 40, "sorted: {reads} reads");
        let bytes = Counts::get(&counts.read_bytes);
        // Adjacent records in the active segment are read with the frame headers between them.
        assert!(
            bytes <= record_bytes + record_bytes / 100,
            "{bytes} bytes read for {record_bytes}"
        );
        assert_eq!(Counts::get(&counts.prefetches), if cold { reads } else { 0 });
    }
    assert_eq!(
        Counts::get(&counts.prefetch_bytes),
        Counts::get(&counts.read_bytes)
    );
}

#[test]
fn only_long_scans_of_sorted_values_use_the_readahead_of_the_kernel() {
    for len in [20 << 10, 300 << 10] {
        let Setup { counts, mut node, .. } = setup_with(StoreOptions {
            value_segment_bytes: 64 << 20,
            ..options()
        });
        let rows = (8 << 20) / len;
        for index in 1..=rows as u64 {
            let command = Command::put(&key(index), &vec![index as u8; len]);
            node.append(index, Payload::Command(command.seal(index)));
        }
        node.apply();
        let sequential_reads = |node: &Fixture, rows| {
            counts.reset(true);
            assert_eq!(pop_available(&mut push_first(node, rows, |_| ())), rows);
            Counts::get(&counts.sequential_reads)
        };
        assert_eq!(sequential_reads(&node, rows), 0);
        run_gc(&node, 2);
        // Newer values in the log do not interrupt the run.
        for number in (1..=rows as u64).step_by(10) {
            node.put(&key(number), &[1; 100]);
        }
        node.apply();
        assert_eq!(sequential_reads(&node, rows / 2), 0);
        assert!(sequential_reads(&node, rows) >= 8);
        assert!(Counts::get(&counts.prefetch_bytes) < 5 << 20);
        assert_eq!(read_all(&node, false, None).len(), rows);
    }
}

#[test]
fn scattered_values_are_prefetched() {
    let Setup { counts, node, .. } = scattered(2000, 2000);
    counts.reset(true);
    let mut reader = push_first(&node, 100, |_| ());
    assert_eq!(Counts::get(&counts.reads), 0);
    let prefetched = Counts::get(&counts.prefetches);
    assert!(prefetched > 80, "{prefetched} prefetches");
    assert_eq!(pop_available(&mut reader), 100);
    assert_eq!(Counts::get(&counts.reads), prefetched);
    let bytes = Counts::get(&counts.read_bytes);
    assert!(bytes < 110 * 2100, "{bytes} bytes for 100 rows");
}

#[test]
fn long_cold_scan_prefetches_with_bounded_memory() {
    let Setup { counts, node, .. } = scattered(3000, 3000);
    counts.reset(true);
    let (mut pushed, mut popped, mut most) = (0, 0, 0);
    let mut ahead = u64::MAX;
    let mut reader = push_first(&node, 3000, |reader| {
        pushed += 1;
        popped += pop_available(reader);
        most = most.max(pushed - popped);
        let reads = Counts::get(&counts.reads);
        if reads > 0 {
            ahead = ahead.min(Counts::get(&counts.prefetches) - reads);
        }
    });
    assert!(popped > 0, "rows are returned before the scan ends");
    assert!(ahead > 500, "only {ahead} reads were prefetched");
    assert!(most < 2000, "{most} rows in memory");
    assert_eq!(popped + pop_available(&mut reader), 3000);
}

/// Regression: the disk was idle while a scan sent a value of 256 KiB or more.
#[test]
fn long_records_are_prefetched_but_read_only_when_they_are_popped() {
    const MIB: u64 = 1 << 20;
    let Setup { counts, node, .. } = scattered(12, MIB as usize);
    counts.reset(true);
    let mut popped = 0;
    let mut reader = push_first(&node, 12, |reader| {
        assert!(Counts::get(&counts.read_bytes) / MIB <= popped);
        popped += pop_available(reader) as u64;
        if popped > 0 {
            // The first record is not prefetched.
            assert_eq!(1 + Counts::get(&counts.prefetch_bytes) / MIB - popped, 4);
        }
    });
    assert_eq!((popped, pop_available(&mut reader)), (7, 5));
}

/// Regression: a response counted only its value, but kept the whole cached entry in memory.
#[test]
fn a_cached_value_does_not_share_the_memory_of_its_entry() {
    let log = nezha_vlog::Options::default();
    let Setup { counts, mut node, .. } = setup_with(StoreOptions { log, ..options() });
    node.put(b"key", &[1; 1000]);
    node.apply();
    counts.reset(false);
    let super_version = node.store.super_version();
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
        let super_version = node.store.super_version();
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
    node.store.super_version().get(&key(5)).unwrap();
    assert!(!has_changed());
    push_first(&node, 10, |_| {});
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
    let super_version = node.store.super_version();
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    assert_eq!(keys, 300);
    assert_eq!((Counts::get(&counts.opens), Counts::get(&counts.reads)), (0, 0));
    // The counters work: a read of a value changes them.
    super_version.get(&key(5)).unwrap().unwrap();
    assert_eq!(Counts::get(&counts.reads), 1);
}

#[test]
fn corruption_fails_only_its_own_row() {
    let Setup { fs, counts, node } = scattered(200, 1000);
    run_gc(&node, 2);
    let super_version = node.store.super_version();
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
            match reader.pop() {
                Ok(Some(row)) => assert_eq!((&row.key[..], row.value()[0]), (&key(number)[..], number as u8)),
                Err(StoreError::Corruption {
                    file: named, offset, ..
                }) => assert_eq!((number, &named, offset), (70, &file, at.offset)),
                other => panic!("{number}: {other:?}"),
            }
        }
        assert!(reader.pop().unwrap().is_none());
    }
}
