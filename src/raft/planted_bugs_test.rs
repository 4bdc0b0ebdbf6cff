//! Goal: the tests of purge, snapshots and watches notice what they are there for. Method: each in a child
//! process with one line missing (`NEZHA_PLANTED_BUG`), for three seeds; it must fail with the bug and pass
//! without it.

use crate::test_seeds::is_caught;

#[test]
fn purge_past_flushed_is_caught() {
    is_caught(
        "purge-past-flushed",
        "raft::log::purge_test::a_purge_up_to_a_snapshot_survives_power_cuts",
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
fn bugs_of_watches_are_caught() {
    for bug in ["progress-overtakes-event", "watch-misses-start"] {
        is_caught(bug, "watch::watch_test::watches_receive_the_events_of_the_model");
    }
    is_caught(
        "slow-watch-loses-event",
        "watch::watch_test::a_revision_that_exceeds_the_cache_and_a_page_arrives_in_one_update",
    );
}
