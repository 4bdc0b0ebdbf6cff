//! Goal: the policy refuses a write only if nothing can be freed, delays only writers that are faster than
//! GC, and returns to the space limit after every disturbance.
//! Method: the simulation, with long readers, a lagging follower, large deletes, pauses and shrinking disks.
//! `sim/member.rs` checks each refusal.

use std::time::Duration;

use nezha_seeds::{PrintSeedOnPanic, seeds};
use rand::RngExt;

use super::sim::workload::{Keys, keys_of, load, overwrite, spread};
use super::sim::{SEGMENT_BYTES, Sim};
use crate::plan::Limits;
use crate::policy::ManualRun;

/// With the default size of a segment, this store has 4 GiB.
const SEGMENTS: u64 = 64;

/// Returns a loaded store without scans.
fn loaded(seed: u64, segments: u64) -> Sim {
    let mut sim = Sim::new(seed, Sim::limits());
    load(&mut sim, segments);
    sim
}

/// Returns a store with a full history, and with the garbage of long overwrites.
fn aged(seed: u64) -> Sim {
    let mut sim = loaded(seed, SEGMENTS);
    sim.member.history_limit = SEGMENTS / 4 * SEGMENT_BYTES;
    write(&mut sim, 2 * SEGMENTS);
    sim.reset_metrics();
    sim
}

fn write(sim: &mut Sim, segments: u64) {
    overwrite(sim, &Keys::Uniform(keys_of(SEGMENTS)), keys_of(segments));
}

fn assert_no_stalls(sim: &Sim) {
    assert_eq!(
        sim.metrics.delayed + sim.metrics.rejected,
        0,
        "{}",
        sim.metrics.summary()
    );
}

/// Checks that the store returns to its limit while clients write, and then keeps it.
fn assert_recovers(sim: &mut Sim) {
    write(sim, 2 * SEGMENTS);
    sim.metrics.allowance_max_per_mille = 0;
    write(sim, SEGMENTS);
    assert!(
        sim.metrics.allowance_max_per_mille <= 1000,
        "{}",
        sim.metrics.summary()
    );
    sim.assert_consistent();
}

#[test]
fn a_long_reader_causes_neither_stalls_nor_copies() {
    let mut sim = aged(1);
    sim.member.open_reader();
    write(&mut sim, 10);
    let copied = sim.metrics.copied_bytes;
    write(&mut sim, 3 * SEGMENTS);
    assert_eq!(sim.metrics.copied_bytes, copied);
    assert!(sim.member.readers.pop().is_some());
    assert_recovers(&mut sim);
    assert_no_stalls(&sim);
}

#[test]
fn overlapping_readers_do_not_stop_gc() {
    let mut sim = aged(1);
    sim.member.open_reader();
    for _ in 0..40 {
        sim.member.open_reader();
        write(&mut sim, 16);
        sim.member.readers.remove(0);
        assert!(sim.files().if_full < 4 * SEGMENTS, "{:?}", sim.files());
    }
    assert_no_stalls(&sim);
}

#[test]
fn the_garbage_of_a_delete_or_a_pause_slows_no_writer() {
    let mut sim = aged(1);
    sim.gc_speed = 1.0;
    sim.delete_at_once((0..keys_of(SEGMENTS) * 4 / 5).map(spread));
    assert_recovers(&mut sim);
    sim.member.is_paused = true;
    write(&mut sim, 3 * SEGMENTS);
    sim.member.is_paused = false;
    assert_recovers(&mut sim);
    assert_no_stalls(&sim);
}

#[test]
fn a_slow_gc_paces_writers_evenly_and_keeps_the_history() {
    let mut sim = aged(1);
    sim.gc_speed = 0.1;
    write(&mut sim, SEGMENTS);
    sim.reset_metrics();
    let mut times: Vec<Duration> = Vec::new();
    for _ in 0..3 * SEGMENTS {
        let start = sim.member.now;
        write(&mut sim, 1);
        times.push(sim.member.now - start);
    }
    times.sort_unstable();
    let median = times[times.len() / 2];
    let slowest = times[times.len() - 1];
    assert!(
        sim.metrics.delayed > 0 && slowest < 2 * median,
        "{median:?}, {slowest:?}"
    );
    assert!(
        sim.metrics.allowance_max_per_mille <= 1000,
        "{}",
        sim.metrics.summary()
    );
    assert_eq!(sim.member.history.bytes, sim.member.history_limit);
}

#[test]
fn garbage_pins_history_and_writers_yield_in_this_order() {
    let mut sim = aged(1);
    let history_bytes = sim.member.history.bytes;
    sim.set_lagging(true);
    sim.leave_free(12);
    write(&mut sim, 24);
    assert!(!sim.follower_needs_snapshot(), "garbage yields first");

    sim.member.open_reader();
    write(&mut sim, 2 * SEGMENTS);
    assert!(sim.member.readers.is_empty() && sim.follower_needs_snapshot());
    assert_eq!(
        (sim.member.history.bytes, sim.metrics.rejected),
        (history_bytes, 0)
    );

    // New keys fill the disk. The refusal checks that the history has yielded.
    for number in keys_of(SEGMENTS)..keys_of(4 * SEGMENTS) {
        sim.put(spread(number));
        if sim.metrics.rejected > 0 {
            return;
        }
    }
    panic!("the disk has not become full");
}

#[test]
fn a_requested_run_ends_while_clients_write() {
    for free_segments in [SEGMENTS, 10 * SEGMENTS] {
        let mut sim = aged(1);
        sim.leave_free(free_segments);
        let mut run = ManualRun::default();
        run.extend(sim.stats().iter().map(|stat| stat.id));
        sim.member.run = Some(run);
        write(&mut sim, 3 * SEGMENTS);
        assert!(sim.member.run.is_none(), "{}", sim.metrics.summary());
    }
}

#[test]
#[ignore = "slow"]
fn random_disturbances_cause_no_refusal() {
    for seed in seeds(20) {
        let _print_seed = PrintSeedOnPanic(seed);
        let mut sim = aged(seed);
        sim.gc_speed = sim.rng.random_range(1.0..8.0);
        for _ in 0..20 {
            let segments = sim.rng.random_range(1..SEGMENTS);
            match sim.rng.random_range(0..6) {
                0 => sim.member.open_reader(),
                1 => sim.member.readers.clear(),
                2 => sim.set_lagging(sim.needed_from.is_none()),
                3 => sim.delete_at_once((0..keys_of(segments)).map(spread)),
                // The disk keeps space for the keys that were deleted.
                _ => sim.leave_free(8 + segments + SEGMENTS.saturating_sub(sim.live_bytes() / SEGMENT_BYTES)),
            }
            write(&mut sim, segments);
        }
        sim.member.readers.clear();
        sim.set_lagging(false);
        assert_recovers(&mut sim);
        assert_eq!(sim.metrics.rejected, 0);
    }
}

/// The store has as many segments as 1 TiB has with the default options. `check_job` bounds each job.
#[test]
#[ignore = "slow"]
fn a_terabyte_keeps_its_limit() {
    let segments = (1 << 40) / Limits::default().segment_bytes;
    let mut sim = loaded(1, segments);
    sim.member.history_limit = segments / 8 * SEGMENT_BYTES;
    let keys = Keys::Uniform(keys_of(segments));
    overwrite(&mut sim, &keys, keys_of(segments) * 61 / 100);
    sim.set_lagging(true);
    sim.member.open_reader();
    sim.leave_free(segments / 100);
    overwrite(&mut sim, &keys, keys_of(segments) / 50);
    assert!(sim.member.readers.is_empty() && sim.metrics.copied_bytes > 0);
    sim.delete_at_once((0..keys_of(segments) / 10).map(spread));
    overwrite(&mut sim, &keys, keys_of(segments) / 100);
    assert!(
        sim.metrics.allowance_max_per_mille <= 1000,
        "{}",
        sim.metrics.summary()
    );
    assert_no_stalls(&sim);
}
