//! The reader merges adjacent reads, and prefetches with bounded memory.

use nezha_vlog::{Command, Payload};

use super::{Counts, Setup, key, push_first, read_all, run_gc, scattered, setup_with};
use crate::tests::fixture::{Fixture, options};
use crate::{StoreOptions, ValueReader};

/// Pops all available rows, and returns their number.
fn pop_available(reader: &mut ValueReader) -> usize {
    let mut rows = 0;
    while reader.pop().unwrap().is_some() {
        rows += 1;
    }
    rows
}

#[test]
fn sorted_values_need_few_reads() {
    const ROWS: usize = 1000;
    let Setup { counts, node, .. } = scattered(ROWS as u64, 1000);
    let record_bytes = node.store.reader().index().state().live_bytes;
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
        // Some reads are for the active log segment, which GC does not rewrite.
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
    reader.pop().unwrap().unwrap();
    assert_eq!(Counts::get(&counts.reads), 1);
    let prefetched = Counts::get(&counts.prefetches);
    assert!(prefetched > 80, "{prefetched} prefetches");
    assert_eq!(pop_available(&mut reader), 99);
    assert_eq!(Counts::get(&counts.reads), prefetched);
    let bytes = Counts::get(&counts.read_bytes);
    assert!(bytes < 110 * 2100, "{bytes} bytes for 100 rows");
}

#[test]
fn long_cold_scan_prefetches_with_bounded_memory() {
    let Setup { counts, node, .. } = scattered(3000, 3000);
    counts.reset(true);
    let mut pushed = 0;
    let mut popped = 0;
    let mut most = 0;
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
            assert_eq!(Counts::get(&counts.prefetch_bytes) / MIB - popped, 4);
        }
    });
    assert_eq!((popped, pop_available(&mut reader)), (7, 5));
}
