//! Goal: the tests of the store find its planted bugs.

use nezha_seeds::is_caught;

#[test]
#[ignore = "slow"]
fn relocate_without_compare_is_caught() {
    is_caught(
        "relocate-without-compare",
        "gc::tests::concurrent_writes_win_over_relocation",
    );
    is_caught(
        "relocate-without-compare",
        "tests::steps::crash_at_any_step_of_a_gc_job",
    );
}

#[test]
#[ignore = "slow"]
fn unlink_before_flush_is_caught() {
    is_caught(
        "unlink-before-flush",
        "tests::steps::crash_at_any_step_of_a_gc_job",
    );
}

#[test]
#[ignore = "slow"]
fn unlink_pinned_is_caught() {
    is_caught(
        "unlink-pinned",
        "tests::steps::crash_at_any_step_of_a_snapshot_transfer",
    );
}

#[test]
#[ignore = "slow"]
fn install_not_atomic_is_caught() {
    is_caught(
        "install-not-atomic",
        "tests::steps::crash_at_any_step_of_a_snapshot_transfer",
    );
}

#[test]
#[ignore = "slow"]
fn bugs_of_the_history_are_caught() {
    let model_test = "tests::metamorphic::replicas_with_different_settings_are_equal";
    is_caught("snapshot-misses-history", model_test);
    is_caught("history-bytes-kept", model_test);
    is_caught(
        "bucket-dropped-under-reader",
        "history::tests::counterexamples::case_10_a_long_scan_survives_the_drop_of_its_bucket",
    );
}

#[test]
fn repair_other_version_is_caught() {
    is_caught(
        "repair-other-version",
        "tests::repair::any_flipped_bit_of_a_segment_is_found_and_repaired",
    );
}
