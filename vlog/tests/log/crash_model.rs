//! Goal: whatever the disk does, the log keeps every acknowledged write and contains nothing that was not
//! submitted. Every recovery case occurs. Method: see `harness`.
//!
//! `NEZHA_SEED=<seed>` runs one history with this seed, and `NEZHA_HISTORIES=<n>` runs more, with the
//! following seeds.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_vlog::RecoveryCase;

use crate::harness::{Tally, run_history};

fn env(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|value| value.parse().expect("a number"))
}

#[test]
fn histories_survive_crashes() {
    let first = env("NEZHA_SEED");
    let histories = env("NEZHA_HISTORIES").unwrap_or(if first.is_some() { 1 } else { 2000 });
    let end = first.unwrap_or(0) + histories;
    let total = Mutex::new(Tally::default());
    let failed = Mutex::new(Vec::new());
    let next = AtomicU64::new(first.unwrap_or(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end || !failed.lock().unwrap().is_empty() {
                        break;
                    }
                    match catch_unwind(AssertUnwindSafe(|| run_history(seed))) {
                        Ok(tally) => total.lock().unwrap().add(&tally),
                        Err(_) => failed.lock().unwrap().push(seed),
                    }
                }
            });
        }
    });
    let failed = failed.into_inner().unwrap();
    assert!(failed.is_empty(), "failed; replay with NEZHA_SEED={}", failed[0]);
    let tally = total.into_inner().unwrap();
    println!("{:#?}", tally.counts);
    for case in RecoveryCase::ALL {
        println!("{case}: {}", tally.cases.get(&case).unwrap_or(&0));
    }
    if histories >= 2000 {
        for case in RecoveryCase::ALL {
            let hits = tally.cases.get(&case).copied().unwrap_or(0);
            assert!(hits >= 20, "recovery case {case} was hit {hits} times");
        }
    }
}

/// Goal: the harness detects real bugs. Method: a child process runs the same histories with a planted bug.
/// Each of three batches must fail with the bug and pass without it.
mod planted {
    use std::process::Command;

    use nezha_vlog::planted::UNKNOWN_BUG_EXIT_CODE;

    /// Histories per batch. The bug has no effect in some of them.
    const BATCH: u64 = 25;

    fn batch_passes(batch: u64, bug: Option<&str>) -> bool {
        let mut child = Command::new(std::env::current_exe().unwrap());
        child
            .args(["crash_model::histories_survive_crashes", "--exact"])
            .env("NEZHA_HISTORIES", BATCH.to_string());
        child.env("NEZHA_SEED", (batch * BATCH).to_string());
        child
            .env_remove("NEZHA_PLANTED_BUG")
            .envs(bug.map(|bug| ("NEZHA_PLANTED_BUG", bug)));
        let status = child.output().unwrap().status;
        assert_ne!(status.code(), Some(UNKNOWN_BUG_EXIT_CODE), "unknown bug");
        status.success()
    }

    fn is_caught(bug: &str) {
        for batch in 1..=3 {
            assert!(batch_passes(batch, None), "batch {batch} without a bug");
            assert!(
                !batch_passes(batch, Some(bug)),
                "batch {batch} does not detect {bug}"
            );
        }
    }

    #[test]
    #[should_panic(expected = "unknown bug")]
    fn a_misspelled_bug_is_refused() {
        is_caught("skip-crcs");
    }

    #[test]
    fn ack_before_fsync_is_caught() {
        is_caught("ack-before-fsync");
    }

    #[test]
    fn vote_unordered_is_caught() {
        is_caught("vote-unordered");
    }

    #[test]
    fn skip_crc_is_caught() {
        is_caught("skip-crc");
    }

    #[test]
    fn corrupt_as_torn_is_caught() {
        is_caught("corrupt-as-torn");
    }

    #[test]
    fn prepared_length_trusted_is_caught() {
        is_caught("prepared-length-trusted");
    }

    #[test]
    fn zeros_without_version_is_caught() {
        is_caught("zeros-without-version");
    }

    #[test]
    fn seal_keeps_zeros_is_caught() {
        is_caught("seal-keeps-zeros");
    }
}
