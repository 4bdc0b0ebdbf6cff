//! Generates values cheaply, so that the benchmark measures the store rather than itself. Each value is a
//! slice of one pseudo-random pool, chosen by a seed, and is never copied.

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::Xoshiro256PlusPlus};

use crate::json_orders;

/// Number of offsets at which a value can start. It far exceeds a compressor's window.
const STARTS: u64 = 32 << 20;
/// Every process must derive the same bytes: a run verifies what an earlier load wrote.
const SEED: u64 = 0x6e65_7a68_6100_0001;

/// A bijection on `u64` (the finalizer of splitmix64) that spreads consecutive numbers.
pub(crate) fn mix(number: u64) -> u64 {
    let mut x = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// FNV-1a: cheap for a few dozen bytes. Mix it before you use its low bits.
pub(crate) fn hash_bytes(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// What values consist of: the property `valueformat`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueFormat {
    /// Incompressible bytes.
    Random,
    /// An excerpt of JSON documents, which starts and ends anywhere in one.
    Json,
}

/// The pool of bytes.
#[derive(Debug, Clone)]
pub(crate) struct Values {
    pool: Bytes,
}

impl Values {
    /// A pool for values of up to `bytes_max` bytes. Takes a fraction of a second and `32 MiB +
    /// bytes_max` of memory.
    pub(crate) fn new(format: ValueFormat, bytes_max: usize) -> Values {
        let length = STARTS as usize + bytes_max;
        let mut random = Xoshiro256PlusPlus::seed_from_u64(SEED);
        let pool = match format {
            ValueFormat::Random => {
                let mut pool = vec![0; length];
                random.fill_bytes(&mut pool);
                pool
            }
            ValueFormat::Json => json_orders::generate(&mut random, length),
        };
        Values {
            pool: Bytes::from(pool),
        }
    }

    /// The `length` bytes that follow from `seed`. They are the same in every process.
    ///
    /// Panics: if `length` is above the pool's `bytes_max`.
    pub(crate) fn window(&self, seed: u64, length: usize) -> &[u8] {
        let start = (mix(seed) % STARTS) as usize;
        &self.pool[start..start + length]
    }

    /// `window`, or a part of it, as `Bytes`; nothing is copied.
    pub(crate) fn share(&self, window: &[u8]) -> Bytes {
        self.pool.slice_ref(window)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_follow_from_the_seed_alone() {
        let small = Values::new(ValueFormat::Random, 256);
        let large = Values::new(ValueFormat::Random, 70_000);
        for seed in 0..50 {
            assert_eq!(small.window(seed, 256), &large.window(seed, 70_000)[..256]);
            assert_ne!(small.window(seed, 256), small.window(seed + 1, 256));
        }
        assert_eq!(small.share(small.window(1, 256)), small.window(1, 256));
    }

    #[test]
    fn bytes_of_the_pool_are_spread_evenly() {
        let values = Values::new(ValueFormat::Random, 1 << 20);
        let mut counts = [0_u32; 256];
        for byte in values.window(7, 1 << 20) {
            counts[usize::from(*byte)] += 1;
        }
        // 4096 of each expected; six standard deviations are 384.
        assert!(counts.iter().all(|c| (3_700..4_500).contains(c)));
    }
}
