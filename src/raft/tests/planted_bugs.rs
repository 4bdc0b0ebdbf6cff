//! Goal: the tests of purge and snapshots notice what they are there for. Method: each in a child
//! process with one line missing (`NEZHA_PLANTED_BUG`), for three seeds; it must fail with the bug and pass
//! without it.

use nezha_seeds::is_caught;

#[test]
fn purge_past_flushed_is_caught() {
    is_caught(
        "purge-past-flushed",
        "log::tests::a_purge_up_to_a_snapshot_survives_power_cuts",
    );
}

#[test]
fn snapshot_misses_last_is_caught() {
    is_caught(
        "snapshot-misses-last",
        "tests::an_installed_snapshot_is_the_senders_state",
    );
}
