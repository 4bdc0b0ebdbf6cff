//! Seeds of tests: a failed test prints its seed, and `NEZHA_SEED` repeats it.

use std::process::{Command, Output};

/// Returns the seeds to run: only `NEZHA_SEED` if it is set, otherwise the first `count`.
pub(crate) fn seeds(count: u64) -> Vec<u64> {
    match std::env::var("NEZHA_SEED") {
        Ok(seed) => vec![seed.parse().expect("NEZHA_SEED is a decimal number")],
        Err(_) => (0..count).collect(),
    }
}

/// Prints the seed if the test panics.
pub(crate) struct PrintSeedOnPanic(pub(crate) u64);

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
        .args([test, "--exact"])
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

/// Runs `test` in a child process for each of [`SEEDS`]. It must fail with the planted `bug`, and pass
/// without it.
#[cfg(debug_assertions)]
#[allow(clippy::print_stdout, reason = "the test runner captures the output")]
pub(crate) fn is_caught(bug: &str, test: &str) {
    use nezha_vlog::planted::list::UNKNOWN_BUG_EXIT_CODE;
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
