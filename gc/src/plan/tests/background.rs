//! Goal: background jobs end, sort a store of any size with few copies, and leave the disk to heavy writes.
//! Method: the simulation, in which no scan reads a segment.

use std::time::{Duration, Instant};

use super::sim::workload::{Keys, keys_of, load, overwrite};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::{GcReason, Limits};

/// Speeds of GC at which the writes of the simulation are heavy and light.
const HEAVY: f64 = 2.0;
const LIGHT: f64 = 20.0;

fn member(memory_segments: u64, gc_speed: f64) -> Sim {
    let limits = Limits {
        scanned_per_mille: Limits::default().scanned_per_mille,
        ..Sim::limits()
    };
    let mut sim = Sim::new(1, limits);
    sim.member.memory_bytes = memory_segments * SEGMENT_BYTES;
    sim.gc_speed = gc_speed;
    sim
}

/// Runs GC without writes, and returns the number of jobs.
fn idle(sim: &mut Sim) -> u64 {
    let mut jobs = 0;
    // The first decision still finds new writes.
    for _ in 0..2 {
        sim.member.now += Duration::from_secs(1);
        jobs += sim.run_gc();
    }
    jobs
}

#[test]
fn a_heavy_load_is_sorted_after_its_end() {
    // 20 GB need no merge, and 100 GB need one.
    for (segments, copies_max) in [(300, 1.0), (1500, 2.2)] {
        let mut sim = member(32, HEAVY);
        let loaded = load(&mut sim, segments);
        assert!(loaded.write_amplification() < 1.07, "{}", loaded.summary());
        idle(&mut sim);
        assert!(sim.unsorted_share() <= 0.02);
        assert!(sim.overlap() <= 12, "{}", sim.overlap());
        assert!(sim.copies() <= copies_max, "{}", sim.copies());
    }
}

#[test]
fn sorting_keeps_up_with_light_overwrites() {
    let mut sim = member(8, LIGHT);
    load(&mut sim, 60);
    overwrite(&mut sim, &Keys::Uniform(keys_of(60)), 3 * keys_of(60));
    assert!(sim.unsorted_share() < 0.1);
    let metrics = &sim.metrics;
    assert!(
        metrics.write_amplification() < 5.0 && metrics.overlap_max < 20,
        "{}",
        metrics.summary()
    );
    assert!(metrics.jobs[&GcReason::Background] > 0 && metrics.delayed == 0);
}

/// Shows how the cost of background sorting grows with the store, for random keys. The write amplification
/// includes the log, but not the spill files, which add about 1.
///
/// | Store | Amplification of a load | Runs over one key afterwards | Amplification of light overwrites |
/// |---|---|---|---|
/// | 4 GB | 2.0 | 4 | 3.6 |
/// | 20 GB | 2.0 | 10 | 4.5 |
/// | 100 GB | 3.0 | 10 | 4.5 |
/// | 1 TB | 4.0 | 12 | not simulated to a steady state |
#[test]
#[ignore = "prints the figures in its doc comment; takes many minutes"]
fn background_metrics() {
    for segments in [15, 60, 300, 1500, 15_000] {
        let mut sim = member((segments / 8).min(32), HEAVY);
        let loaded = load(&mut sim, segments).write_amplification();
        let started = Instant::now();
        let jobs = idle(&mut sim);
        println!(
            "S {segments}: load {loaded:.2}, then {:.2} copies in {jobs} jobs and {:?}; overlap {}",
            sim.copies(),
            started.elapsed(),
            sim.overlap()
        );
        sim.reset_metrics();
        // The policy must forget the previous speed.
        sim.member.now += Duration::from_hours(1);
        sim.gc_speed = LIGHT;
        overwrite(
            &mut sim,
            &Keys::Uniform(keys_of(segments)),
            2 * keys_of(segments.min(1500)),
        );
        idle(&mut sim);
        println!(
            "  overwrites: {}; final overlap {}",
            sim.metrics.summary(),
            sim.overlap()
        );
    }
}
