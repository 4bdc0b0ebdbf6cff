//! Incompressible values. kvd compresses repeated bytes, so they would fill no disk, log segment or link.

use rand::{Rng, SeedableRng, rngs::Xoshiro256PlusPlus};

/// Returns `len` incompressible bytes that depend only on `seed`.
pub fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    Xoshiro256PlusPlus::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}
