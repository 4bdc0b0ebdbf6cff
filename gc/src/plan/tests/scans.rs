//! Goal: GC sorts what scans keep reading, with few copies, and then stays quiet. Other reads cost no copy.
//! Method: the simulation, in which a segment stands for 64 MiB.

use super::sim::workload::{KEYS_END, Keys, keys_of, load, overwrite, spread};
use super::sim::{SEGMENT_BYTES, Sim};

fn loaded(segments: u64) -> Sim {
    let mut sim = Sim::new(1, Sim::limits());
    sim.gc_speed = 3.0;
    load(&mut sim, segments);
    sim
}

fn scan(sim: &mut Sim, end: u64, seconds: u64) {
    (0..seconds).for_each(|_| sim.scan_for_a_second(end));
}

/// Regression: GC stopped when half of the store was sorted, and never sorted a small one.
#[test]
#[ignore = "slow"]
fn settled_short_scans_make_at_most_sixteen_reads() {
    // The largest store has 10 GiB, and is sorted into so many runs that they must be merged.
    for (segments, copies_max) in [(7, 1.0), (15, 1.0), (23, 2.0), (40, 2.0), (61, 2.0), (161, 2.0)] {
        let mut sim = loaded(segments);
        scan(&mut sim, KEYS_END, 100 * segments);
        let reads = sim.reads_per_scan();
        let case = format!(
            "{segments} segments: {reads:.1} reads, {:.2} copies",
            sim.copies()
        );
        println!("{case}");
        assert!(reads <= 16.0 && sim.copies() <= copies_max, "{case}");

        sim.reset_metrics();
        scan(&mut sim, KEYS_END, 60);
        assert!(sim.metrics.jobs.is_empty(), "{}", sim.metrics.summary());
    }
}

/// Regression: each of these made GC rewrite the store.
#[test]
fn one_export_a_small_prefix_and_ordered_keys_cause_no_copy() {
    let mut sim = loaded(161);
    sim.export();
    sim.scan(KEYS_END / 100, 60);
    assert_eq!(sim.run_gc(), 0);

    let mut sim = Sim::new(1, Sim::limits());
    (0..keys_of(16)).for_each(|key| sim.put(key));
    (0..100).for_each(|_| sim.export());
    assert_eq!(sim.run_gc(), 0);
}

#[test]
fn scans_of_a_hot_range_merge_only_that_range() {
    let mut sim = loaded(161);
    scan(&mut sim, KEYS_END / 100, 2000);
    // Every log segment holds some of the hot keys, and a segment of L1 spans up to half of all keys.
    assert!((0.9..1.5).contains(&sim.copies()), "{}", sim.copies());
}

/// Regression: this cost 17, because GC finished the sort every night.
#[test]
fn a_nightly_export_costs_at_most_two_and_a_half() {
    const SEGMENTS: u64 = 16;
    let mut sim = loaded(SEGMENTS);
    for night in 0..400 {
        if night == 100 {
            sim.reset_metrics();
        }
        overwrite(
            &mut sim,
            &Keys::Uniform(keys_of(SEGMENTS)),
            keys_of(SEGMENTS) / 100,
        );
        sim.export();
        sim.run_gc();
    }
    let case = format!("{}; {:.0} reads", sim.metrics.summary(), sim.reads_per_scan());
    println!("{case}");
    assert!(sim.metrics.write_amplification() <= 2.5, "{case}");
}

#[test]
#[ignore = "slow"]
fn writes_beside_scans_cause_few_copies() {
    const SEGMENTS: u64 = 64;
    // One put stands for 1 MiB, and YCSB E inserts about that much in two seconds.
    for (puts, inserts) in [(1, true), (1, false), (16, false)] {
        let mut sim = loaded(SEGMENTS);
        scan(&mut sim, KEYS_END, 1000);
        sim.reset_metrics();
        for number in keys_of(SEGMENTS)..keys_of(3 * SEGMENTS) {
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
        println!("{case}; {:.0} reads", sim.reads_per_scan());
        assert!(sim.metrics.write_amplification() < 3.2, "{case}");
        assert!(sim.metrics.allowance_max_per_mille <= 1000, "{case}");
    }
}

#[test]
fn heavy_writes_that_start_during_a_sort_keep_the_space_limit() {
    for segments in [16, 32] {
        let mut sim = loaded(segments);
        // Scans pay for the whole store, and the job starts with little time to copy.
        sim.gc_speed = 0.1;
        sim.has_unlimited_credit = true;
        sim.scan_for_a_second(KEYS_END);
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

#[test]
fn a_store_beyond_its_memory_is_sorted_once_without_a_scan() {
    // 20 GB, loaded by fast and by slow writers.
    for gc_speed in [2.0, 20.0] {
        let mut sim = Sim::new(1, Sim::limits());
        sim.member.memory_bytes = 32 * SEGMENT_BYTES;
        sim.gc_speed = gc_speed;
        (0..keys_of(300)).for_each(|number| sim.put(spread(number)));
        sim.run_gc();
        assert!(sim.unsorted_share() <= 0.02);
        assert!(sim.copies() <= 1.0, "{}", sim.copies());

        sim.reset_metrics();
        overwrite(&mut sim, &Keys::Uniform(keys_of(300)), 3 * keys_of(300));
        let metrics = &sim.metrics;
        println!("{}", metrics.summary());
        assert!(
            metrics.write_amplification() <= 3.0 && metrics.delayed == 0,
            "{}",
            metrics.summary()
        );
    }
}
