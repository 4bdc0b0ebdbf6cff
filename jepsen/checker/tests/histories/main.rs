//! Tests of the checkers with recorded histories whose verdicts are known, with simulated linearizable
//! histories, and with simulated histories that contain one error.
#![allow(clippy::print_stdout, reason = "the test runner captures the output")]

mod exhaustive;
mod formats;
mod good;
mod mutants;
mod mutate;
mod mutate_scans;
mod recorded;
mod simulate;
mod speed;

/// Returns the first seed of a test.
fn seed() -> u64 {
    nezha_seeds::seed(1)
}
