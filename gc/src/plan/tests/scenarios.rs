//! Goal: over long workloads, GC keeps the space limit, has a low write amplification, and finishes when
//! there is nothing left to collect.
//! Method: a simulation runs seeded workloads and calls `plan` for each job; `sim.rs` checks each job and the
//! store. `NEZHA_SEED=n` runs a single seed.

use nezha_seeds::{PrintSeedOnPanic, seeds};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::sim::workload::{Keys, keys_of, load, overwrite, overwritten, spread};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::{GcReason, Limits};
use crate::policy::ManualRun;

/// Returns an empty store in which every sealed segment is paid for.
fn scanned(seed: u64, limits: Limits) -> Sim {
    let mut sim = Sim::new(seed, limits);
    sim.has_unlimited_credit = true;
    sim
}

#[test]
#[ignore = "slow"]
fn overwrites_keep_the_space_limit_with_low_write_amplification() {
    for seed in seeds(2) {
        let _print_seed = PrintSeedOnPanic(seed);
        for (segments, zipfian) in [32, 64, 200]
            .into_iter()
            .flat_map(|size| [(size, false), (size, true)])
        {
            // Without credit, or with long values, a load is written once.
            for (has_credit, record_bytes, loaded_max, written_max) in [
                (false, 4 << 10, 1.02, 1.65),
                (true, 32 << 10, 1.02, 1.65),
                (true, 4 << 10, 3.05, 4.0),
            ] {
                let mut sim = Sim::new(seed, Sim::limits());
                sim.has_unlimited_credit = has_credit;
                sim.record_bytes = record_bytes;
                let (loaded, metrics) = overwritten(sim, segments, zipfian);
                let case = format!(
                    "{segments} segments, zipfian {zipfian}, credit {has_credit}, {record_bytes} B: {}",
                    metrics.summary()
                );
                println!("{case}");
                assert!(loaded.write_amplification() <= loaded_max, "{}", loaded.summary());
                assert!(metrics.write_amplification() <= written_max, "{case}");
                assert!(metrics.allowance_max_per_mille <= 1000, "{case}");
                assert_eq!(metrics.rejected, 0, "{case}");
                // A rewrite for garbage leaves a smaller file.
                assert!(metrics.files_max <= 6 * segments + 50, "{case}");
            }
        }
    }
}

#[test]
fn a_store_without_scans_copies_only_for_garbage() {
    for segments in [38, 200] {
        let mut sim = Sim::new(1, Sim::limits());
        let loaded = load(&mut sim, segments).write_amplification();
        overwrite(&mut sim, &Keys::Uniform(keys_of(segments)), 2 * keys_of(segments));
        sim.run_gc();
        let written = sim.metrics.write_amplification();
        assert!(loaded < 1.02 && written < 1.5, "{loaded}, {written}");
    }
}

#[test]
#[ignore = "slow"]
fn other_limits_are_kept() {
    for seed in seeds(3) {
        let _print_seed = PrintSeedOnPanic(seed);
        for (bound, floor) in [(1300, 16), (1500, 16), (3000, 16), (5000, 8), (1100, 16)] {
            let limits = Limits {
                space_amplification_max_per_mille: bound,
                space_floor_bytes: floor * SEGMENT_BYTES,
                ..Sim::limits()
            };
            let mut sim = scanned(seed, limits);
            // A low limit needs more copying, so GC must be faster.
            sim.gc_speed = 24.0;
            let (_, metrics) = overwritten(sim, 64, seed % 2 == 0);
            let case = format!("bound {bound}, seed {seed}: {}", metrics.summary());
            println!("{case}");
            assert!(metrics.allowance_max_per_mille <= 1000, "{case}");
        }
    }
}

#[test]
fn writes_are_delayed_before_the_limit_is_exceeded() {
    for seed in seeds(3) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = scanned(seed, Sim::limits());
        sim.gc_speed = 0.3;
        let (_, metrics) = overwritten(sim, 64, false);
        println!("{}", metrics.summary());
        assert!(metrics.delayed > 0, "{}", metrics.summary());
        assert!(metrics.allowance_max_per_mille <= 1000, "{}", metrics.summary());
        assert!(metrics.write_amplification() <= 2.5, "{}", metrics.summary());
    }
}

#[test]
fn time_ordered_keys_are_copied_at_most_once() {
    let mut sim = scanned(1, Sim::limits());
    let keys = keys_of(100);
    for number in 0..4 * keys {
        sim.put(number);
        if number >= keys {
            let oldest = sim.oldest().unwrap();
            sim.delete(oldest);
        }
    }
    println!("{}", sim.metrics.summary());
    assert!(
        sim.metrics.copied_bytes <= sim.metrics.logical_bytes,
        "{}",
        sim.metrics.summary()
    );
    assert!(sim.metrics.overlap_max <= 3, "{}", sim.metrics.summary());
    assert!(
        sim.metrics.allowance_max_per_mille <= 1000,
        "{}",
        sim.metrics.summary()
    );
    sim.run_gc();
    sim.assert_consistent();
}

#[test]
fn deletes_free_space() {
    let mut sim = Sim::new(1, Sim::limits());
    load(&mut sim, 200);
    // First nine of ten keys, in random order, then the rest.
    for number in 0..keys_of(200) {
        if number % 10 > 0 {
            sim.delete(spread(number));
        }
    }
    println!("{}", sim.metrics.summary());
    assert_eq!(sim.metrics.delayed, 0);
    sim.run_gc();
    assert!(!sim.pressure().needs_gc());
    let files = sim.files();
    // The dead records fill a job's memory too, so each of its runs is about a fourth of a segment.
    assert!(files.all <= 4 * files.if_full + 30, "{files:?}");
    (0..keys_of(200)).for_each(|number| sim.delete(spread(number)));
    sim.run_gc();
    sim.assert_consistent();
    assert_eq!(sim.live_bytes(), 0);
    assert_eq!(sim.files().all, 1, "only the active log segment is left");
}

#[test]
fn ineligible_segments_do_not_block_others() {
    for seed in seeds(4) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = scanned(seed, Sim::limits());
        load(&mut sim, 100);
        let keys = Keys::Uniform(keys_of(100));
        sim.pin(50);
        overwrite(&mut sim, &keys, keys_of(30));
        // A follower stops while a third of the data set is written. Only the log segments that it needs must
        // stay.
        sim.set_lagging(true);
        let before = sim.metrics.copied_bytes;
        overwrite(&mut sim, &keys, keys_of(33));
        assert!(
            sim.metrics.copied_bytes > before,
            "gc stopped: {}",
            sim.metrics.summary()
        );
        println!("lagging: {}", sim.metrics.summary());
        assert_eq!(sim.metrics.rejected, 0);
        sim.set_lagging(false);
        sim.pin(0);
        overwrite(&mut sim, &keys, keys_of(30));
        sim.reset_metrics();
        overwrite(&mut sim, &keys, keys_of(200));
        println!("after: {}", sim.metrics.summary());
        assert!(
            sim.metrics.allowance_max_per_mille <= 1000,
            "{}",
            sim.metrics.summary()
        );
        sim.run_gc();
        sim.assert_consistent();
    }
}

#[test]
fn a_manual_run_leaves_one_value_segment_per_key() {
    for seed in seeds(6) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = Sim::new(seed, Sim::limits());
        load(&mut sim, 150);
        overwrite(&mut sim, &Keys::zipfian(keys_of(150)), keys_of(150));
        sim.run_gc();
        sim.limits = sim.limits.manual();
        let jobs = sim.run_gc();
        println!("{jobs} jobs: {}", sim.metrics.summary());
        sim.assert_consistent();
        assert!(sim.overlap() <= 1, "{}", sim.overlap());
        assert!(sim.stats().iter().all(|stat| stat.level > 0));
        let files = sim.files();
        assert!(files.all <= files.if_full * 5 / 4 + 20, "{files:?}");
    }
}

#[test]
fn a_manual_run_copies_each_value_at_most_twice_if_the_disk_has_space() {
    // 128 MiB, 2 GiB and 10 GiB.
    for (segments, free_segments, copies_max) in
        [(2, 999, 1.0), (32, 999, 2.0), (160, 999, 2.0), (160, 80, 4.0)]
    {
        let mut sim = Sim::new(1, Sim::limits());
        load(&mut sim, segments);
        sim.leave_free(free_segments);
        sim.limits = sim.limits.manual();
        sim.run_gc();
        assert!(
            sim.overlap() <= 1 && sim.copies() <= copies_max,
            "{}",
            sim.copies()
        );
    }
}

#[test]
fn writes_do_not_stall_during_a_large_job_of_a_manual_run_or_after_its_crash() {
    for seed in seeds(12) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = Sim::new(seed, Sim::limits());
        let keys = Keys::Uniform(keys_of(64));
        load(&mut sim, 64);
        overwrite(&mut sim, &keys, seed % 3 * keys_of(64));
        sim.gc_speed = 2.0;
        let mut run = ManualRun::default();
        run.extend(sim.stats().iter().map(|stat| stat.id));
        sim.member.run = Some(run);
        while !sim.metrics.jobs.contains_key(&GcReason::Overlap) {
            overwrite(&mut sim, &keys, keys_of(4));
        }
        if seed % 2 == 0 {
            sim.crash();
            sim.member.run = None;
        }
        overwrite(&mut sim, &keys, 3 * keys_of(64));
        let metrics = &sim.metrics;
        assert_eq!(metrics.delayed + metrics.rejected, 0, "{}", metrics.summary());
        sim.run_gc();
        sim.assert_consistent();
        assert!(sim.pressure().share() <= 1.0);
    }
}

/// Random combinations of workloads, pins, a lagging follower, crashes during jobs, limits and GC speed.
#[test]
#[ignore = "slow"]
fn random_workloads() {
    for seed in seeds(40) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(!seed);
        let base = Sim::limits();
        let limits = Limits {
            space_amplification_max_per_mille: rng.random_range(1100..4000),
            space_floor_bytes: rng.random_range(16..40) * SEGMENT_BYTES,
            job_bytes_max: rng.random_range(1..200) * SEGMENT_BYTES,
            ..base
        };
        let mut sim = Sim::new(seed, limits);
        sim.has_unlimited_credit = rng.random();
        sim.gc_speed = rng.random_range(0.4..20.0);
        let numbers = rng.random_range(500..6000);
        let zipfian = Keys::zipfian(numbers);
        let mut newest = 0;
        let has_ineligible = rng.random_bool(0.7);
        for _ in 0..8 {
            if has_ineligible && rng.random_bool(0.3) {
                let share = *[0, 30, 300, 1000].get(rng.random_range(0..4usize)).unwrap();
                sim.pin(share);
            }
            if has_ineligible && rng.random_bool(0.3) {
                sim.set_lagging(rng.random());
            }
            let kind = rng.random_range(0..6);
            let allowance_max_per_mille = sim.metrics.allowance_max_per_mille;
            for _ in 0..rng.random_range(100..numbers) {
                match kind {
                    0 => sim.put(spread(rng.random_range(0..numbers))),
                    1 => sim.put(spread(zipfian.draw(&mut rng))),
                    2 => sim.delete(spread(rng.random_range(0..numbers))),
                    3 => {
                        newest += 1;
                        sim.put(newest);
                    }
                    4 if newest > 0 => sim.delete(rng.random_range(0..=newest)),
                    _ if rng.random_bool(0.2) => sim.delete(spread(zipfian.draw(&mut rng))),
                    _ => sim.put(spread(zipfian.draw(&mut rng))),
                }
            }
            if !has_ineligible && matches!(kind, 2 | 4) {
                // Deletes are never slowed down, so they may exceed the limit until GC has caught up.
                sim.run_gc();
                assert!(sim.pressure().share() <= 1.0, "{:?}", sim.pressure());
                sim.metrics.allowance_max_per_mille = allowance_max_per_mille;
            }
            if has_ineligible && rng.random_bool(0.2) {
                sim.crash();
            }
            if rng.random_bool(0.2) {
                sim.run_gc();
            }
        }
        sim.assert_consistent();
        assert!(
            has_ineligible || sim.metrics.allowance_max_per_mille <= 1000,
            "{} per mille; {}",
            sim.metrics.allowance_max_per_mille,
            sim.metrics.summary()
        );
        sim.run_gc();
        sim.pin(0);
        sim.set_lagging(false);
        sim.run_gc();
        sim.assert_consistent();
        let limits = sim.limits.clone();
        sim.limits = limits.manual();
        sim.run_gc();
        sim.assert_consistent();
        assert!(sim.overlap() <= 1, "{}", sim.overlap());
        // GC does not rewrite sorted segments again.
        sim.limits = limits;
        sim.reset_metrics();
        sim.run_gc();
        assert!(
            sim.metrics.jobs.keys().all(|reason| *reason == GcReason::Empty),
            "{}",
            sim.metrics.summary()
        );
    }
}
