//! Seeds of tests: a failed test prints its seed, and `NEZHA_SEED` repeats it.
#![allow(
    clippy::print_stderr,
    clippy::print_stdout,
    reason = "the test runner captures the output"
)]
#![forbid(unsafe_code)]

use std::hash::{BuildHasher, RandomState};
use std::process::{Command, Output};

use nezha_vlog::planted::UNKNOWN_BUG_EXIT_CODE;

/// Returns `NEZHA_SEED` if it is set. Panics if it is not a number.
pub fn replayed_seed() -> Option<u64> {
    let seed = std::env::var("NEZHA_SEED").ok()?;
    Some(seed.parse().expect("NEZHA_SEED is a decimal number"))
}

/// Returns whether long tests run at full length, as in `make test-all`.
pub fn is_complete() -> bool {
    std::env::var_os("NEZHA_TEST_ALL").is_some()
}

/// Returns the seed of a test: `NEZHA_SEED` if it is set, a new one in `make test-all`, otherwise `fixed`.
pub fn seed(fixed: u64) -> u64 {
    match replayed_seed() {
        Some(seed) => seed,
        // Tests derive further seeds by adding to this one.
        None if is_complete() => RandomState::new().hash_one(0) % (1 << 40),
        None => fixed,
    }
}

/// Returns the seeds to run: only `NEZHA_SEED` if it is set, otherwise the first `count`.
pub fn seeds(count: u64) -> Vec<u64> {
    replayed_seed().map_or_else(|| (0..count).collect(), |seed| vec![seed])
}

/// Prints the seed if the test panics.
pub struct PrintSeedOnPanic(pub u64);

impl Drop for PrintSeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failing seed: NEZHA_SEED={}", self.0);
        }
    }
}

const SEEDS: [u64; 3] = [1, 2, 3];

fn run(test: &str, seed: u64, bug: Option<&str>) -> Output {
    let mut child = Command::new(std::env::current_exe().expect("a test knows its program"));
    child
        .args([test, "--exact", "--include-ignored"])
        .env("NEZHA_SEED", seed.to_string())
        .env_remove("NEZHA_PLANTED_BUG")
        .envs(bug.map(|bug| ("NEZHA_PLANTED_BUG", bug)));
    child.output().expect("the program of this test starts again")
}

/// What a failed test said: the line after the first panic's place.
fn reason(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout);
    let mut lines = text.lines().skip_while(|line| !line.contains("panicked at"));
    lines.nth(1).unwrap_or_default().to_owned()
}

/// Runs `test` in a child process for each of `SEEDS`. It must fail with the planted `bug`, and pass
/// without it.
pub fn is_caught(bug: &str, test: &str) {
    for seed in SEEDS {
        let without = run(test, seed, None);
        let text = String::from_utf8_lossy(&without.stdout);
        assert!(
            without.status.success() && text.contains("1 passed"),
            "seed {seed} without a bug: {text}"
        );
        let with = run(test, seed, Some(bug));
        assert_ne!(
            with.status.code(),
            Some(UNKNOWN_BUG_EXIT_CODE),
            "unknown bug {bug}"
        );
        assert!(
            !with.status.success(),
            "seed {seed}: {test} does not notice {bug}"
        );
        println!("{bug}, seed {seed}: {}", reason(&with));
    }
}
