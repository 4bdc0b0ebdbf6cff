//! Workloads of the simulation.

use rand::RngExt;
use rand::rngs::StdRng;

use super::{Metrics, RECORD_BYTES, SEGMENT_BYTES, Sim};

/// Distribution of keys.
pub(in crate::plan) enum Keys {
    Uniform(u64),
    /// Cumulative probability of each rank.
    Zipfian(Vec<f64>),
}

impl Keys {
    /// A zipfian distribution over `keys` keys, with the constant of YCSB.
    pub(in crate::plan) fn zipfian(keys: u64) -> Keys {
        let mut total = 0.0;
        let mut shares: Vec<f64> = Vec::new();
        for rank in 1..=keys {
            total += (rank as f64).powf(-0.99);
            shares.push(total);
        }
        Keys::Zipfian(shares.into_iter().map(|share| share / total).collect())
    }

    pub(in crate::plan) fn draw(&self, rng: &mut StdRng) -> u64 {
        match self {
            Keys::Uniform(keys) => rng.random_range(0..*keys),
            Keys::Zipfian(shares) => {
                let drawn: f64 = rng.random();
                shares
                    .partition_point(|share| *share < drawn)
                    .min(shares.len() - 1) as u64
            }
        }
    }
}

/// All keys are below this one.
pub(in crate::plan) const KEYS_END: u64 = 1 << 40;

/// Maps consecutive numbers to keys all over the key space.
pub(in crate::plan) fn spread(number: u64) -> u64 {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 24
}

pub(in crate::plan) fn keys_of(segments: u64) -> u64 {
    segments * SEGMENT_BYTES / RECORD_BYTES
}

pub(in crate::plan) fn load(sim: &mut Sim, segments: u64) -> Metrics {
    (0..keys_of(segments)).for_each(|number| sim.put(spread(number)));
    let metrics = sim.metrics.clone();
    sim.reset_metrics();
    metrics
}

pub(in crate::plan) fn overwrite(sim: &mut Sim, keys: &Keys, times: u64) {
    for _ in 0..times {
        let number = keys.draw(&mut sim.rng);
        sim.put(spread(number));
    }
}

/// Loads a data set and overwrites it five times. Returns the metrics of both phases.
pub(in crate::plan) fn overwritten(mut sim: Sim, segments: u64, zipfian: bool) -> (Metrics, Metrics) {
    let loaded = load(&mut sim, segments);
    let keys = if zipfian {
        Keys::zipfian(keys_of(segments))
    } else {
        Keys::Uniform(keys_of(segments))
    };
    overwrite(&mut sim, &keys, 5 * keys_of(segments));
    let metrics = sim.metrics.clone();
    sim.run_gc();
    sim.assert_consistent();
    (loaded, metrics)
}
