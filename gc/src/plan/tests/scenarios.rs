//! Goal: over long workloads, GC keeps the space limit, has a low write amplification, merges overlapping
//! segments, and finishes when there is nothing left to collect.
//! Method: a simulation runs seeded workloads and calls `plan` for each job; `sim.rs` checks each job and the
//! store. `NEZHA_SEED=n` runs a single seed.
//!
//! Results for different limits (seed 1;
//! `cargo test --workspace --lib metrics -- --ignored --nocapture`). A data set of S output segments is
//! loaded with unique keys in random order, then overwritten 5 times, uniform / zipfian. GC may copy 6 bytes
//! per written byte if it does not pause. "written" is the write amplification: log and
//! copies of GC per logical byte. "space" is the size of the files per live byte. "slowed" is the number of
//! delayed writes per 1000; none was rejected. Below S 20, `space_floor_bytes` replaces the limit on space
//! amplification. All log segments count as scanned; a store without scans copies less. Even so, a load
//! can stay below 2, because `l0_debt_per_mille` lets up to half of the live bytes remain unsorted.
//!
//! ```text
//!                         load     overwrites
//!                      written   written       space, most   mean overlap   L0 of live    slowed
//! defaults, S 16          1.52   1.97 / 1.81   - / -          9.6 / 9.8     0.50 / 0.33   0
//! defaults, S 32          1.52   2.01 / 1.80   1.78 / 1.76    11.0 / 11.2   0.53 / 0.42   0
//! defaults, S 64          1.54   2.08 / 1.95   1.76 / 1.77    11.2 / 11.6   0.50 / 0.39   0
//! defaults, S 256         1.81   2.11 / 2.12   1.79 / 1.78    11.5 / 11.5   0.49 / 0.33   0
//! defaults, S 1024        1.99   2.53 / 2.51   1.68 / 1.64    12.5 / 12.9   0.53 / 0.39   0
//! S 64 and L0 debt 300    1.76   2.33 / 1.89   1.78 / 1.77    11.6 / 11.8   0.33 / 0.27   0
//!          L0 debt 800    1.29   1.79 / 1.99   1.78 / 1.77    10.5 / 11.0   0.77 / 0.49   0
//!          overlap 8      1.54   2.28 / 2.12   1.78 / 1.79    7.9 / 8.3     0.52 / 0.45   0
//!          overlap 16     1.54   1.98 / 1.81   1.78 / 1.77    14.6 / 14.6   0.49 / 0.38   0
//!          garbage 500    1.54   2.25 / 2.28   1.66 / 1.71    11.4 / 11.5   0.51 / 0.22   0
//!          garbage 900    1.54   2.07 / 1.90   1.77 / 1.77    11.3 / 11.2   0.50 / 0.41   0
//!          bound 1500     1.52   2.61 / 2.80   1.40 / 1.40    12.2 / 12.5   0.50 / 0.17   0
//!          bound 3000     1.54   1.99 / 1.63   2.05 / 2.13    10.5 / 10.6   0.49 / 0.43   0
//!          gc at 0.5      1.12   1.47 / 1.48   2.03 / 2.04    13.4 / 20.1   1.14 / 0.97   8 / 85
//!          gc at 2        1.45   1.89 / 1.77   1.83 / 1.83    11.5 / 11.8   0.64 / 0.52   0
//!          long records   1.01   1.52 / 1.57   1.66 / 1.66    19.5 / 30.6   1.10 / 0.89   0
//! ```
//!
//! Lower limits on debt or overlap make scans more sequential, but GC then writes more.

use nezha_seeds::{PrintSeedOnPanic, seeds};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::sim::workload::{Keys, keys_of, load, overwrite, overwritten, spread};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::{GcReason, Limits};

#[test]
#[ignore = "prints the table at the start of this file"]
fn metrics() {
    let base = Sim::limits;
    let mut cases: Vec<(&str, u64, Limits, f64)> = Vec::new();
    for segments in [16, 32, 64, 256, 1024] {
        cases.push(("defaults", segments, base(), 6.0));
    }
    for l0_debt_per_mille in [300, 800] {
        cases.push((
            "L0 debt",
            64,
            Limits {
                l0_debt_per_mille,
                ..base()
            },
            6.0,
        ));
    }
    for overlap_max in [8, 16] {
        cases.push((
            "overlap",
            64,
            Limits {
                overlap_max,
                ..base()
            },
            6.0,
        ));
    }
    for garbage_per_mille in [500, 900] {
        cases.push((
            "garbage",
            64,
            Limits {
                garbage_per_mille,
                ..base()
            },
            6.0,
        ));
    }
    for space_amplification_max_per_mille in [1500, 3000] {
        cases.push((
            "bound",
            64,
            Limits {
                space_amplification_max_per_mille,
                ..base()
            },
            6.0,
        ));
    }
    for pace in [0.5, 2.0] {
        cases.push(("pace", 64, base(), pace));
    }
    cases.push(("long records", 64, long_records(), 6.0));
    for (name, segments, limits, pace) in cases {
        for zipfian in [false, true] {
            let (loaded, metrics) = overwritten(1, &limits, segments, zipfian, pace);
            println!(
                "{name} S {segments} pace {pace} {} load {:.2} {} {limits:?}",
                if zipfian { "zipfian" } else { "uniform" },
                loaded.write_amplification(),
                metrics.summary()
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn overwrites_keep_the_space_limit_with_low_write_amplification() {
    for seed in seeds(2) {
        let _print_seed = PrintSeedOnPanic(seed);
        for (segments, zipfian) in [
            (32, false),
            (32, true),
            (64, false),
            (64, true),
            (200, false),
            (200, true),
        ] {
            for limits in [Sim::limits(), long_records()] {
                let (loaded, metrics) = overwritten(seed, &limits, segments, zipfian, 6.0);
                let case = format!(
                    "{segments} segments, zipfian {zipfian}, seed {seed}, {limits:?}: {}",
                    metrics.summary()
                );
                println!("{case}");
                // Without overwrites, long values are written once.
                let written_max = if limits == long_records() { 1.05 } else { 2.5 };
                assert!(
                    loaded.write_amplification() <= written_max,
                    "{}",
                    loaded.summary()
                );
                assert!(metrics.write_amplification() <= 2.5, "{case}");
                assert!(metrics.allowance_max_per_mille <= 1000, "{case}");
                assert_eq!(metrics.rejected, 0, "{case}");
                assert!(metrics.overlap_max <= 18 || limits == long_records(), "{case}");
                // A rewrite for garbage leaves a smaller file.
                assert!(metrics.files_max <= 6 * segments + 50, "{case}");
            }
        }
    }
}

#[test]
fn a_store_without_scans_copies_only_for_garbage() {
    for segments in [38, 200] {
        let [scanned, unscanned] = [0, Limits::default().scanned_per_mille].map(|scanned_per_mille| {
            let mut sim = Sim::new(
                1,
                Limits {
                    scanned_per_mille,
                    ..Sim::limits()
                },
            );
            let loaded = load(&mut sim, segments);
            overwrite(&mut sim, &Keys::Uniform(keys_of(segments)), 2 * keys_of(segments));
            sim.run_gc();
            (loaded.write_amplification(), sim.metrics.write_amplification())
        });
        println!("{segments} segments: with scans {scanned:.2?}, without {unscanned:.2?}");
        assert!(unscanned.0 < 1.02 && unscanned.1 < 1.5, "{unscanned:?}");
    }
}

/// The default limits for a store in which all records are long.
fn long_records() -> Limits {
    Limits {
        unsorted_record_bytes_min: 0,
        ..Sim::limits()
    }
}

#[test]
#[ignore = "slow"]
fn other_limits_are_kept() {
    let base = Sim::limits();
    for seed in seeds(3) {
        let _print_seed = PrintSeedOnPanic(seed);
        for (bound, floor, garbage, overlap) in [
            (1300, 16, 700, 12),
            (1500, 16, 300, 4),
            (3000, 16, 900, 20),
            (5000, 8, 1000, 1),
            (1100, 16, 50, 2),
        ] {
            let limits = Limits {
                space_amplification_max_per_mille: bound,
                space_floor_bytes: floor * SEGMENT_BYTES,
                garbage_per_mille: garbage,
                overlap_max: overlap,
                ..base.clone()
            };
            // A low limit needs more copying, so GC must be faster.
            let (_, metrics) = overwritten(seed, &limits, 64, seed % 2 == 0, 24.0);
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
        let (_, metrics) = overwritten(seed, &Sim::limits(), 64, false, 0.3);
        println!("{}", metrics.summary());
        assert!(metrics.delayed > 0, "{}", metrics.summary());
        assert!(metrics.allowance_max_per_mille <= 1000, "{}", metrics.summary());
        assert!(metrics.write_amplification() <= 2.5, "{}", metrics.summary());
    }
}

#[test]
fn time_ordered_keys_are_copied_at_most_once() {
    let mut sim = Sim::new(1, Sim::limits());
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
        sim.metrics.write_amplification() <= 2.0,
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
    assert!(files.all <= 3 * files.if_full + 30, "{files:?}");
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
        let mut sim = Sim::new(seed, Sim::limits());
        // A low limit on the debt, so that there is always a job.
        sim.limits.l0_debt_per_mille = 100;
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

/// Random combinations of workloads, pins, a lagging follower, crashes during jobs, limits and GC speed.
#[test]
#[ignore = "slow"]
fn random_workloads() {
    for seed in seeds(40) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut rng = StdRng::seed_from_u64(!seed);
        let base = Sim::limits();
        let limits = Limits {
            garbage_per_mille: rng.random_range(50..=1000),
            garbage_batch_per_mille: rng.random_range(0..100),
            l0_debt_per_mille: rng.random_range(0..1500),
            l0_debt_bytes_min: rng.random_range(0..10) * SEGMENT_BYTES,
            overlap_max: rng.random_range(1..20),
            space_amplification_max_per_mille: rng.random_range(1100..4000),
            space_floor_bytes: rng.random_range(16..40) * SEGMENT_BYTES,
            job_per_mille: rng.random_range(20..500),
            job_bytes_max: rng.random_range(1..200) * SEGMENT_BYTES,
            ..base
        };
        let mut sim = Sim::new(seed, limits);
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
            "{}",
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
