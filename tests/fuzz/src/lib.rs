//! Fuzz targets for the parsers of untrusted bytes. `make fuzz` runs them with libFuzzer.
//!
//! The crate includes the source files of the node's parsers, so that it does not link RocksDB.

mod authority;
mod checksums;
mod etcd_snapshot;
mod gateway;
mod log;
mod record;
mod transaction;
mod value_segment;

/// A parser, and the checks of its results.
pub struct Target {
    /// The name for `make fuzz TARGET=name`.
    pub name: &'static str,
    /// Returns valid inputs, from which the fuzzer starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// Parses an input, and returns whether it is valid. Panics if it finds a bug.
    pub run: fn(&[u8]) -> bool,
}

/// All targets. `run.sh` has the same names.
pub const TARGETS: [Target; 7] = [
    authority::TARGET,
    etcd_snapshot::TARGET,
    gateway::TARGET,
    log::TARGET,
    record::TARGET,
    transaction::TARGET,
    value_segment::TARGET,
];
