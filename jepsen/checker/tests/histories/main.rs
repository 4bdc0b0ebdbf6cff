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

/// Returns the first seed of a test. It is random only in `make test-all`, because an unlucky seed can miss a
/// statistical bound or exceed the limit of a search.
fn seed() -> u64 {
    let is_random = std::env::var_os("NEZHA_TEST_ALL").is_some();
    nezha_seeds::replayed_seed().unwrap_or_else(|| {
        if is_random {
            rand::random_range(0..1 << 40)
        } else {
            1
        }
    })
}
