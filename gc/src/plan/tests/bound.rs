//! Goal: whatever clients do, the log and GC together write at most four times what the log alone does.
//! Method: the simulation, with random sequences of workloads on stores from 128 MiB to a terabyte.

use nezha_seeds::{PrintSeedOnPanic, seeds};
use rand::RngExt;

use super::sim::workload::{KEYS_END, Keys, keys_of, overwrite, spread};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::Limits;

/// Runs one random workload, which writes about `writes` of the store's `keys`.
fn run_workload(sim: &mut Sim, keys: &mut u64, writes: u64) {
    let distribution = match sim.rng.random_range(0..3) {
        0 => Keys::zipfian(*keys),
        1 => Keys::Uniform(*keys / 10 + 1),
        _ => Keys::Uniform(*keys),
    };
    // Few rounds are bursts, and many are a trickle.
    let rounds = sim.rng.random_range(1..=40).min(writes);
    let writing = sim.rng.random_range(0..5);
    let reading = sim.rng.random_range(0..5);
    let has_pauses = sim.rng.random();
    sim.has_unlimited_credit = reading == 0;
    for _ in 0..rounds {
        for _ in 0..writes / rounds {
            match writing {
                0 => {
                    *keys += 1;
                    sim.put(spread(*keys));
                }
                1 => {
                    let number = distribution.draw(&mut sim.rng);
                    sim.delete(spread(number));
                }
                _ => overwrite(sim, &distribution, 1),
            }
        }
        match reading {
            1 => sim.export(),
            2 => _ = sim.scan(KEYS_END, *keys / 20),
            3 => _ = sim.scan(KEYS_END / 100, *keys / 20),
            _ => {}
        }
        if has_pauses {
            sim.run_gc();
        }
        sim.metrics.assert_bounded();
    }
}

/// Loads a store of `segments`, and runs `workloads` that each write up to `percent` of it.
fn run_store(seed: u64, segments: u64, workloads: u64, percent: u64) {
    let _print_seed = PrintSeedOnPanic(seed);
    let mut sim = Sim::new(seed, Sim::limits());
    sim.gc_speed = sim.rng.random_range(1.0..20.0);
    sim.member.memory_bytes = sim.rng.random_range(1..=2 * segments) * SEGMENT_BYTES;
    sim.member.history_limit = sim.rng.random_range(0..=16) * SEGMENT_BYTES;
    let mut keys = keys_of(segments);
    (0..keys).for_each(|number| sim.put(spread(number)));
    for _ in 0..workloads {
        let writes = sim.rng.random_range(1..=keys_of(segments) * percent / 100);
        run_workload(&mut sim, &mut keys, writes);
    }
    sim.has_unlimited_credit = true;
    sim.run_gc();
    println!("{segments} segments: {}", sim.metrics.summary());
    sim.metrics.assert_bounded();
    sim.assert_consistent();
}

#[test]
fn random_workloads_keep_the_bound() {
    for seed in seeds(24) {
        run_store(seed, 2 << (seed % 6), 8, 200);
    }
}

#[test]
#[ignore = "slow"]
fn random_workloads_keep_the_bound_in_large_stores() {
    for seed in seeds(1) {
        run_store(seed, 1000, 6, 60);
        run_store(seed, (1 << 40) / Limits::default().segment_bytes, 2, 10);
    }
}
