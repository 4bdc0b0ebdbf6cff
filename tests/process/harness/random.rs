//! Seeds of the random tests. Each test prints its seed; `NEZHA_SEED` replays it.

use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::digest::{SHA256, digest};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Prints and returns the seed of this run, which is `fixed` unless [`nezha_seeds::seed`] finds another.
pub fn seed(test: &str, fixed: u64) -> u64 {
    let seed = nezha_seeds::seed(fixed);
    println!(
        "{test}: seed {seed} (replay: NEZHA_SEED={seed} NEZHA_BIN_DIR=$PWD/target/release cargo test \
         --workspace --test process -- --include-ignored {test})"
    );
    seed
}

/// Returns a random generator. Each `purpose` of one seed has its own sequence.
pub fn rng(seed: u64, purpose: u64) -> StdRng {
    StdRng::seed_from_u64(seed ^ purpose.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Returns `len` incompressible bytes that depend only on the seed and the key. Use it wherever the stored
/// size or the stored bytes of a value matter, because kvd compresses repeated bytes.
pub fn value_of(seed: u64, key: &[u8], len: usize) -> Vec<u8> {
    // This code is not optimized, but the assembly of AES is: it fills gigabytes per second.
    let digest = digest(&SHA256, &[&seed.to_le_bytes(), key].concat());
    let key = UnboundCipherKey::new(&AES_256, digest.as_ref()).expect("the digest has 256 bits");
    let mut value = vec![0; len];
    let counter = EncryptionContext::Iv128([0; 16].into());
    EncryptingKey::ctr(key)
        .and_then(|key| key.less_safe_encrypt(&mut value, counter))
        .expect("counter mode accepts each length");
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
