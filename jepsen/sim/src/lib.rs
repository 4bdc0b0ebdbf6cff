//! Simulates clusters of production nodes on one thread: log, gc, Raft, state machine and server run over a simulated disk,
//! network and clock. A seed determines all faults.
//!
//! An ordered map ([`nezha_store::index::MapEngine`]) replaces RocksDB, because RocksDB uses its own threads and files.
#![forbid(unsafe_code)]

mod clients;
mod executor;
mod faults;
mod host;
mod invariants;
pub mod many;
mod many_leases;
mod model;
mod net;
mod operator;
mod ordinary_day;
mod past;
pub mod plan;
mod revisions;
pub mod run;
mod runner;

use rand::SeedableRng;
use rand::rngs::StdRng;

/// Replaces all random sources and clocks of this process by simulated ones. Call it once, before anything else.
pub fn seal(seed: u64) {
    mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
    // The guard would restore the real clock.
    std::mem::forget(mad_turmoil::time::SimClocksGuard::init());
}
