//! Goal: the tests of store, purge and snapshot notice what they are there for. Method: each in a child process with one line
//! missing (`NEZHA_PLANTED_BUG`), for three seeds; it must fail with the bug and pass without it.
#![allow(clippy::print_stdout, reason = "the test runner captures the output")]

use std::process::{Command, Output};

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

fn is_caught(bug: &str, test: &str) {
    for seed in SEEDS {
        let without = run(test, seed, None);
        let text = String::from_utf8_lossy(&without.stdout);
        assert!(
            without.status.success() && text.contains("1 passed"),
            "seed {seed} without a bug: {text}"
        );
        let with = run(test, seed, Some(bug));
        assert!(
            !with.status.success(),
            "seed {seed}: {test} does not notice {bug}"
        );
        println!("{bug}, seed {seed}: {}", reason(&with));
    }
}

#[test]
fn relocate_without_compare_is_caught() {
    is_caught(
        "relocate-without-compare",
        "storage::gc_test::concurrent_writes_win_over_relocation",
    );
    is_caught(
        "relocate-without-compare",
        "storage::steps_test::crash_at_any_step_of_a_gc_job",
    );
}

#[test]
fn unlink_before_flush_is_caught() {
    is_caught(
        "unlink-before-flush",
        "storage::steps_test::crash_at_any_step_of_a_gc_job",
    );
}

#[test]
fn unlink_pinned_is_caught() {
    is_caught(
        "unlink-pinned",
        "storage::steps_test::crash_at_any_step_of_a_snapshot_transfer",
    );
}

#[test]
fn install_not_atomic_is_caught() {
    is_caught(
        "install-not-atomic",
        "storage::steps_test::crash_at_any_step_of_a_snapshot_transfer",
    );
}

#[test]
fn purge_past_flushed_is_caught() {
    is_caught(
        "purge-past-flushed",
        "raft::purge_test::a_purge_up_to_a_snapshot_survives_power_cuts",
    );
}

#[test]
fn snapshot_misses_last_is_caught() {
    is_caught(
        "snapshot-misses-last",
        "raft::raft_test::an_installed_snapshot_is_the_senders_state",
    );
}

#[test]
fn bugs_of_the_history_are_caught() {
    let model_test = "storage::metamorphic_test::replicas_with_different_settings_are_equal";
    is_caught("snapshot-misses-history", model_test);
    is_caught("history-bytes-kept", model_test);
    is_caught(
        "bucket-dropped-under-reader",
        "storage::history::history_test::counterexamples::case_10_a_long_scan_survives_the_drop_of_its_bucket",
    );
}

#[test]
fn bugs_of_watches_are_caught() {
    for bug in ["progress-overtakes-event", "watch-misses-start"] {
        is_caught(bug, "watch::watch_test::watches_receive_the_events_of_the_model");
    }
    is_caught(
        "slow-watch-loses-event",
        "watch::watch_test::a_revision_that_exceeds_the_cache_and_a_page_arrives_in_one_update",
    );
}
