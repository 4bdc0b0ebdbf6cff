//! Seeds of the random tests. Each test prints its seed; `NEZHA_SEED` replays it.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Returns the seed of this run: `NEZHA_SEED` if set, else `default`. The default is fixed, so that CI runs
/// are comparable.
pub fn seed(test: &str, default: u64) -> u64 {
    let seed = match std::env::var("NEZHA_SEED") {
        Ok(text) => text.parse().expect("NEZHA_SEED is a decimal number"),
        Err(_) => default,
    };
    println!(
        "{test}: seed {seed} (replay: NEZHA_SEED={seed} NEZHA_BIN_DIR=$PWD/target/release cargo test \
         --workspace --test process {test})"
    );
    seed
}

/// Returns a random generator. Each `purpose` of one seed has its own sequence.
pub fn rng(seed: u64, purpose: u64) -> StdRng {
    StdRng::seed_from_u64(seed ^ purpose.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Returns `len` bytes that depend only on the seed and the key.
pub fn value_of(seed: u64, key: &[u8], len: usize) -> Vec<u8> {
    let purpose = key.iter().fold(0xcbf2_9ce4_8422_2325u64, |h, b| {
        (h ^ u64::from(*b)).wrapping_mul(0x100_0000_01b3)
    });
    // Xorshift: in the unoptimised tests, the generator of rand fills only 17 MB per second, a tenth of this.
    let mut state = rng(seed, purpose).random::<u64>() | 1;
    let mut value = Vec::with_capacity(len.next_multiple_of(8));
    while value.len() < len {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        value.extend_from_slice(&state.to_le_bytes());
    }
    value.truncate(len);
    value
}

/// Chooses a mixed value size: mostly below 1 KiB, some of each order of magnitude up to 1 MiB.
pub fn mixed_size(rng: &mut StdRng) -> usize {
    match rng.random_range(0..1000u32) {
        0..880 => rng.random_range(16..1024),
        880..980 => rng.random_range(1024..16 << 10),
        980..998 => rng.random_range(16 << 10..128 << 10),
        998 => rng.random_range(128 << 10..1 << 20),
        _ => 1 << 20,
    }
}

/// Chooses a size so large that the log writes a group of few values with direct I/O.
pub fn large_size(rng: &mut StdRng) -> usize {
    rng.random_range(32 << 10..256 << 10)
}
