//! Goal: a full job copies each value once, and stalls no writes, even if it is interrupted.
//! Method: the simulation, with a store that is not scanned.

use nezha_seeds::{PrintSeedOnPanic, seeds};

use super::Sim;
use super::workload::{Keys, keys_of, load, overwrite};
use crate::plan::{GcJob, LEVEL_BOTTOM, Limits, plan_full};

const SEGMENTS: u64 = 64;

/// Returns a store that was loaded, and overwritten `rounds` times. A few wide segments are in L2.
fn store(seed: u64, rounds: u64) -> Sim {
    let mut sim = Sim::new(seed, Sim::limits());
    sim.limits.scanned_per_mille = Limits::default().scanned_per_mille;
    (0..keys_of(7)).for_each(|number| sim.put(number << 33));
    start(&mut sim);
    sim.run_gc();
    load(&mut sim, SEGMENTS);
    overwrite_all(&mut sim, rounds);
    sim.run_gc();
    sim.reset_metrics();
    sim
}

fn overwrite_all(sim: &mut Sim, rounds: u64) {
    overwrite(sim, &Keys::Uniform(keys_of(SEGMENTS)), rounds * keys_of(SEGMENTS));
}

fn full_job(sim: &Sim, available_bytes: u64) -> Option<GcJob> {
    let limits = Limits {
        available_bytes,
        ..sim.limits.manual()
    };
    plan_full(&sim.stats(), &limits)
}

fn start(sim: &mut Sim) {
    sim.start(full_job(sim, u64::MAX).unwrap());
}

/// Continues to overwrite. No write may stall, and the store must return to its space limit.
fn assert_no_stalls(sim: &mut Sim) {
    overwrite_all(sim, 3);
    assert_eq!(
        sim.metrics.delayed + sim.metrics.rejected,
        0,
        "{}",
        sim.metrics.summary()
    );
    sim.run_gc();
    sim.assert_consistent();
    assert!(!sim.pressure().needs_gc());
}

#[test]
fn a_manual_run_copies_each_value_once() {
    for rounds in [0, 2] {
        let mut sim = store(1, rounds);
        let mut stepwise = store(1, rounds);
        // A manual run seals the active log segment first.
        sim.rotate_log();
        stepwise.rotate_log();
        start(&mut sim);
        for sim in [&mut sim, &mut stepwise] {
            sim.limits = sim.limits.manual();
            sim.run_gc();
            let copied = sim.metrics.copied_bytes as f64 / sim.live_bytes as f64;
            println!("{rounds} rounds: {copied:.2} copied per live byte");
        }
        assert!(sim.metrics.copied_bytes <= sim.live_bytes);
        assert!(sim.stats().iter().all(|stat| stat.level == LEVEL_BOTTOM));
        // A few new values do not justify another full job.
        overwrite(&mut sim, &Keys::Uniform(10), keys_of(3));
        assert_eq!(full_job(&sim, u64::MAX), None);
    }
}

#[test]
fn a_full_job_needs_disk_space_and_all_of_l2() {
    let mut sim = store(1, 0);
    assert!(full_job(&sim, 2 * sim.live_bytes).is_some());
    assert_eq!(full_job(&sim, sim.live_bytes * 3 / 2), None);
    let mut segments = sim.segments.values_mut();
    segments
        .find(|segment| segment.level == LEVEL_BOTTOM)
        .unwrap()
        .pinned = true;
    assert_eq!(full_job(&sim, u64::MAX), None);
}

#[test]
fn overwrites_during_a_full_job_do_not_stall() {
    let mut sim = store(1, 2);
    sim.gc_speed = 2.0;
    start(&mut sim);
    assert_no_stalls(&mut sim);
}

#[test]
fn gc_recovers_from_an_interrupted_full_job() {
    for seed in seeds(12) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = store(seed, seed % 3);
        start(&mut sim);
        sim.copy_budget = sim.live_bytes as f64 * 0.9;
        sim.collect();
        sim.crash();
        assert_no_stalls(&mut sim);
    }
}
