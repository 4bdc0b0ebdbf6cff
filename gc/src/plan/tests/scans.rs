//! Goal: GC finishes the sort that scans have asked for, with few copies, and then stays quiet.
//! Method: the simulation, in which scans read 400 MB/s and a segment stands for 64 MiB.

use super::sim::workload::{Keys, keys_of, load, overwrite, spread};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::{Limits, Usage};

/// Bytes that scans read per second.
const SCAN_RATE: u64 = 6 * SEGMENT_BYTES;
/// All keys are below this one.
const KEYS_END: u64 = 1 << 40;

fn loaded(segments: u64) -> Sim {
    let mut sim = Sim::new(1, Sim::limits());
    sim.limits.scanned_per_mille = Limits::default().scanned_per_mille;
    sim.gc_speed = 3.0;
    load(&mut sim, segments);
    sim
}

fn scan(sim: &mut Sim, end: u64, seconds: u64) {
    (0..seconds).for_each(|_| sim.scan_for_a_second(end, SCAN_RATE));
}

/// Returns the reads of a scan of 100 rows: one per sorted run, and one per row in the log.
fn reads_per_scan(sim: &Sim) -> f64 {
    sim.overlap() as f64 + 100.0 * sim.unsorted_share()
}

/// Regression: GC stopped when half of the store was sorted, and a scan made about 50 reads.
#[test]
fn settled_short_scans_make_at_most_five_reads() {
    // The largest store has 10 GiB, and is sorted into so many runs that they must be merged.
    for (segments, seconds, copies_max) in [(15, 45, 1.0), (23, 45, 1.0), (61, 60, 1.0), (161, 150, 2.1)] {
        let mut sim = loaded(segments);
        scan(&mut sim, KEYS_END, seconds);
        let reads = reads_per_scan(&sim);
        assert!(reads <= 4.5, "{segments} segments: {reads} reads");
        assert!(
            sim.copies() <= copies_max,
            "{segments} segments: {}",
            sim.copies()
        );

        sim.reset_metrics();
        scan(&mut sim, KEYS_END, 60);
        assert!(sim.metrics.jobs.is_empty(), "{}", sim.metrics.summary());
    }
}

#[test]
fn a_small_store_and_a_store_without_scans_stay_unsorted() {
    for (segments, scan_rate) in [(7, SCAN_RATE), (61, 0)] {
        let mut sim = loaded(segments);
        (0..60).for_each(|_| sim.scan_for_a_second(KEYS_END, scan_rate));
        assert_eq!(sim.metrics.copied_bytes, 0, "{segments} segments");
    }
}

#[test]
fn scans_of_a_hot_range_merge_only_that_range() {
    let mut sim = loaded(161);
    scan(&mut sim, KEYS_END / 100, 200);
    // Every log segment holds some of the hot keys.
    assert!((0.9..1.3).contains(&sim.copies()), "{}", sim.copies());
}

#[test]
#[ignore = "slow"]
fn writes_beside_scans_cause_few_copies() {
    const SEGMENTS: u64 = 64;
    // One put stands for 1 MiB, and YCSB E inserts about that much in two seconds.
    for (puts, inserts) in [(1, true), (1, false), (16, false)] {
        let mut sim = loaded(SEGMENTS);
        scan(&mut sim, KEYS_END, 60);
        sim.reset_metrics();
        for number in keys_of(SEGMENTS)..keys_of(2 * SEGMENTS) {
            if inserts {
                sim.put(spread(number));
            } else {
                overwrite(&mut sim, &Keys::Uniform(keys_of(SEGMENTS)), 1);
            }
            if number.is_multiple_of(puts) {
                scan(&mut sim, KEYS_END, 2);
            }
        }
        let case = format!("{puts} puts, inserts {inserts}: {}", sim.metrics.summary());
        println!("{case}; {:.0} reads", reads_per_scan(&sim));
        assert!(sim.metrics.write_amplification() < 3.0, "{case}");
        assert!(sim.metrics.allowance_max_per_mille <= 1000, "{case}");
    }
}

#[test]
fn a_steady_writer_does_not_keep_gc_finishing_a_large_store() {
    let usage = Usage {
        file_bytes: 1 << 40,
        live_bytes: 1 << 40,
    };
    let overlap_max = |write_rate| Limits::default().for_scans(usage, write_rate).overlap_max;
    assert_eq!([1 << 10, 1 << 20].map(overlap_max), [3, 12]);
}

/// This is the most expensive workload, because GC finishes the sort in every long pause.
#[test]
fn bursts_of_writes_do_not_rewrite_the_store_each_time() {
    let mut sim = loaded(32);
    scan(&mut sim, KEYS_END, 60);
    sim.reset_metrics();
    for _ in 0..50 {
        overwrite(&mut sim, &Keys::Uniform(keys_of(32)), keys_of(32) / 100);
        scan(&mut sim, KEYS_END, 70);
        assert!(reads_per_scan(&sim) <= 4.5, "{}", reads_per_scan(&sim));
    }
    assert!(
        sim.metrics.write_amplification() < 16.0,
        "{}",
        sim.metrics.summary()
    );
}

#[test]
fn heavy_writes_that_start_during_a_large_job_keep_the_space_limit() {
    for segments in [16, 32] {
        let mut sim = loaded(segments);
        // The load is over.
        sim.scan_for_a_second(KEYS_END, 0);
        // Scans pay for the whole store, and the job starts with little time to copy.
        sim.gc_speed = 0.1;
        sim.scan_for_a_second(KEYS_END, segments * SEGMENT_BYTES);
        assert!(sim.metrics.copied_bytes > 0);
        sim.gc_speed = 3.0;
        overwrite(&mut sim, &Keys::Uniform(keys_of(segments)), 2 * keys_of(segments));
        assert!(
            sim.metrics.allowance_max_per_mille <= 1000,
            "{}",
            sim.metrics.summary()
        );
    }
}
