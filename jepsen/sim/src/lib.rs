//! Deterministic simulation of whole clusters on one thread. The production log, GC, Raft, state machine and
//! server run on a simulated disk, network and clock, and a seed determines every fault, so a failing run can
//! be replayed exactly.
//!
//! RocksDB brings its own threads and files, so an ordered map ([`nezha_store::index::MapEngine`]) stands in
//! for it.
#![forbid(unsafe_code)]

mod checks;
mod clients;
mod env;
mod faults;
mod full_disks;
pub mod many;
mod operator;
mod ordinary_day;
pub mod plan;
mod progress;
pub mod run;
mod runner;
mod signals;
pub mod write_cost;

use rand::SeedableRng;
use rand::rngs::StdRng;

/// Replaces all random sources and clocks of this process by simulated ones. Call it once, before anything
/// else.
pub fn seal(seed: u64) {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    // The guard would restore the real clock.
    std::mem::forget(mad_turmoil::time::SimClocksGuard::init());
}
