//! Goal: the test harnesses detect errors. Each planted bug makes a harness fail that passes without the bug.
//! Method: `NEZHA_PLANTED_BUG` enables one bug in a `kvd` that is built with debug assertions. Each harness
//! runs with three seeds, and once with the same binary without a bug. The crash tests of the log (crate
//! nezha-vlog) cover `vote-unordered`. The scenarios of `auto_membership.rs`, `auth/` and `backup/` run once,
//! and without a bug in their own tests.

use std::time::Duration;

use nezha_jepsen::cluster::programs::planted_kvd;
use nezha_jepsen::cluster::{Cluster, block_on};

use crate::api::reads::stale_gets_at_a_slow_follower;
use crate::auth::random_requests::compare_with_model;
use crate::auth::replicated_users::snapshot_has_users;
use crate::auth::streams::event_after_revocation;
use crate::backup::bad_files::lists_missing_file;
use crate::backup::restore::cancels_old_watch;
use crate::durability::flush_order::fault_after_cut;
use crate::durability::sync_trace::early_acknowledgements;
use crate::durability::uncommitted::visible_uncommitted;
use crate::failover::leaders::{delay_syncs, is_deposed_by_firewall};
use crate::harness::membership::describe;
use crate::harness::random;
use crate::integrity::corruption::{self, Conduct};
use crate::membership::auto_membership::{self, FIVE, FOUR};

const SEEDS: [u64; 3] = [101, 102, 103];

fn with_bug(name: &str) -> Vec<(String, String)> {
    if name.is_empty() {
        Vec::new()
    } else {
        vec![("NEZHA_PLANTED_BUG".into(), name.into())]
    }
}

#[test]
#[ignore = "needs root"]
fn ack_before_fsync_is_caught_by_the_trace() {
    for seed in SEEDS {
        let early = early_acknowledgements(planted_kvd(), &with_bug("ack-before-fsync"), seed);
        assert!(!early.is_empty(), "seed {seed}: bug not detected");
        println!("seed {seed}: {}", early[0]);
    }
    let early = early_acknowledgements(planted_kvd(), &with_bug(""), SEEDS[0]);
    assert!(early.is_empty(), "failed without the bug: {early:#?}");
}

/// Returns how a node behaves if its value has a flipped bit.
fn conduct_with(bug: &str, seed: u64) -> Conduct {
    let at = 1;
    let mut cluster: Cluster = corruption::filled(seed, |cluster| {
        for node in &mut cluster.nodes {
            node.program = planted_kvd();
        }
        cluster.nodes[at].env = with_bug(bug);
    });
    let mut rng = random::rng(seed, 0);
    // The value is in a sealed segment, and the restart has emptied the cache of recent entries.
    let key = corruption::key(rand::RngExt::random_range(&mut rng, 0..20));
    let right = corruption::value(seed, &key);
    cluster.nodes[at].kill();
    let mut spot = corruption::find(&corruption::log_files(&cluster.nodes[at].dir), &right).unwrap();
    spot.offset += rand::RngExt::random_range(&mut rng, 0..right.len() as u64);
    spot.flip();
    block_on(corruption::conduct(&mut cluster, at, &key, &right, &spot))
}

#[test]
#[ignore = "slow"]
fn skip_crc_is_caught_by_a_flipped_bit() {
    for seed in SEEDS {
        assert_eq!(
            conduct_with("skip-crc", seed),
            Conduct::ServedWrongBytes,
            "seed {seed}: bug not detected"
        );
    }
    assert_ne!(
        conduct_with("", SEEDS[0]),
        Conduct::ServedWrongBytes,
        "failed without the bug"
    );
}

#[test]
#[ignore = "slow"]
fn apply_before_commit_is_caught_by_a_stranded_leader() {
    for seed in SEEDS {
        let faults = visible_uncommitted(planted_kvd(), &with_bug("apply-before-commit"), seed);
        assert!(!faults.is_empty(), "seed {seed}: bug not detected");
        println!("seed {seed}: {}", faults[0]);
    }
    let faults = visible_uncommitted(planted_kvd(), &with_bug(""), SEEDS[0]);
    assert!(faults.is_empty(), "failed without the bug: {faults:#?}");
}

#[test]
#[ignore = "needs root"]
fn flush_without_log_is_caught_by_a_power_cut() {
    for seed in SEEDS {
        let fault = fault_after_cut(planted_kvd(), &with_bug("flush-without-log"), seed);
        println!(
            "seed {seed}: {}",
            fault.unwrap_or_else(|| panic!("seed {seed}: bug not detected"))
        );
    }
    assert_eq!(
        fault_after_cut(planted_kvd(), &with_bug(""), SEEDS[0]),
        None,
        "failed without the bug"
    );
}

#[test]
#[ignore = "needs root"]
fn follower_reuses_read_index_is_caught_by_a_slow_disk() {
    let stale = stale_gets_at_a_slow_follower(&with_bug("follower-reuses-read-index"));
    assert_ne!(stale, 0, "bug not detected");
    assert_eq!(
        stale_gets_at_a_slow_follower(&with_bug("")),
        0,
        "failed without the bug"
    );
}

fn plant(bug: &str, mut cluster: Cluster) -> Cluster {
    for node in &mut cluster.nodes {
        node.program = planted_kvd();
        node.env = with_bug(bug);
    }
    cluster
}

#[test]
#[ignore = "slow"]
fn replace_two_at_once_is_caught_by_two_lost_disks() {
    let mut cluster = plant("replace-two-at-once", describe(5, 5));
    assert_ne!(block_on(auto_membership::lose_two_of_five(&mut cluster)), FIVE);
}

#[test]
#[ignore = "slow"]
fn remove_restarting_member_is_caught_by_a_stopped_member() {
    let mut cluster = plant("remove-restarting-member", describe(3, 4));
    assert_ne!(block_on(auto_membership::stop_added_member(&mut cluster)), FOUR);
}

#[test]
#[ignore = "slow"]
fn nested_branch_unchecked_is_caught_by_the_model() {
    let cluster = plant("nested-branch-unchecked", Cluster::new(1));
    let violation = compare_with_model(cluster, SEEDS[0]).expect_err("bug not detected");
    assert!(violation.contains("request_txn"), "{violation}");
}

#[test]
fn watch_outlives_permission_is_caught_by_a_revocation() {
    let cluster = plant("watch-outlives-permission", Cluster::new(1));
    assert!(event_after_revocation(cluster).is_some(), "bug not detected");
}

#[test]
#[ignore = "slow"]
fn snapshot_misses_users_is_caught_by_a_new_user() {
    let cluster = plant("snapshot-misses-users", Cluster::new(3));
    assert!(!snapshot_has_users(cluster), "bug not detected");
}

#[test]
fn restore_keeps_revision_is_caught_by_an_old_watch() {
    let cluster = plant("restore-keeps-revision", Cluster::new(1));
    assert!(!cancels_old_watch(cluster), "bug not detected");
}

#[test]
fn backup_gap_hidden_is_caught_by_a_deleted_file() {
    assert!(
        !lists_missing_file(with_bug("backup-gap-hidden")),
        "bug not detected"
    );
    assert!(lists_missing_file(with_bug("")), "failed without the bug");
}

#[test]
#[ignore = "needs root"]
fn depose_alone_is_caught_by_a_firewall() {
    let is_deposed = is_deposed_by_firewall(|cluster| plant("depose-alone", cluster));
    assert!(is_deposed, "bug not detected");
}

#[test]
#[ignore = "needs root"]
fn hung_leader_stays_is_caught_by_a_hanging_disk() {
    let mut cluster = plant(
        "hung-leader-stays",
        Cluster::new(3).with_options(&["--election-timeout=2s"]),
    )
    .start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let _tracer = delay_syncs(&mut cluster, leader, "600s");
        // The follower may still respond at the deadline, from its own log.
        let conn = cluster.nodes[(leader + 1) % 3]
            .conn()
            .patience(Duration::from_secs(4));
        let _ = conn.put("key", "value").await;
        assert_eq!(cluster.leader().await, leader, "bug not detected");
    });
}
