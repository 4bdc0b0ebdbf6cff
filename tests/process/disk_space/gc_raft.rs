//! Goal: gc never deletes data that Raft needs. Leaders change, uncommitted entries are truncated, and
//! followers read old entries and receive snapshots, while every node moves values and purges its log.
//! Afterwards gc frees the space.
//! Method: small segments and a small log cache. Clients overwrite few keys at full speed, while gc runs are
//! requested continuously on every node. The test counts each kind of event and fails if one did not happen.
//! At the end all nodes must have the same state, and it must match the responses to the clients.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use nezha_api::v1::GcPin;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, retry};
use rand::RngExt;
use rustix::process::Signal;

use crate::harness::collection::{
    GcRequests, SHORT_HISTORY, assert_filled, collect, collect_all, fill, jobs, logged, with_small_segments,
};
use crate::harness::load::{Ledger, Load, assert_same_on_every_node};
use crate::harness::membership::wait_logged;
use crate::harness::random;

const HOT_KEYS: usize = 100;

/// Pause between two requested gc runs.
const PAUSE: Duration = Duration::from_millis(100);

/// Key of the writes that a leader receives without a quorum.
const STRANDED: &str = "stranded";

const TRUNCATED: &str = "truncated uncommitted log entries";
const RECEIVING: &str = "receiving a snapshot";
const INSTALLED: &str = "installed a snapshot";

/// Stops the writes, and compares all nodes before and after gc has removed all garbage.
async fn assert_unharmed(cluster: &Cluster, ledger: &Ledger, churn: Load, collecting: GcRequests) {
    churn.stop().await;
    collecting.stop().await;
    let before = assert_same_on_every_node(cluster).await;
    ledger.assert_holds(cluster).await;
    assert!(
        before.iter().all(|row| row.key != STRANDED),
        "an uncommitted write is visible"
    );
    for i in cluster.started() {
        let status = collect_all(cluster, i).await;
        println!(
            "n{}: {:?}; {} bytes in files, {} live",
            i + 1,
            jobs(cluster, i),
            status.file_bytes,
            status.live_bytes
        );
    }
    let after = assert_same_on_every_node(cluster).await;
    assert!(before == after, "gc has changed the visible state");
    ledger.assert_holds(cluster).await;
}

#[test]
#[ignore = "slow"]
fn leaders_change_during_gc() {
    let seed = random::seed("leaders_change_during_gc", 31);
    let mut rng = random::rng(seed, 0);
    let mut cluster = with_small_segments(Cluster::new(3), &[SHORT_HISTORY, "--log-cache-bytes", "1MiB"]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let ledger = Ledger::of_overwrites(seed, HOT_KEYS);
        let churn = ledger.start(&cluster.nodes, 8, |_| 9_000);
        let collecting = GcRequests::start(cluster.conns(), PAUSE);
        for _ in 0..4 {
            churn.wait_acknowledged(500, SERVING_PATIENCE).await;
            let leader = cluster.leader().await;
            cluster
                .transfer_leader(leader, (leader + rng.random_range(1..3)) % 3)
                .await;
        }
        for _ in 0..2 {
            churn.wait_acknowledged(500, SERVING_PATIENCE).await;
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
            churn.wait_acknowledged(200, SERVING_PATIENCE).await;
            cluster.start_all();
            cluster.wait_serving().await;
        }
        for _ in 0..2 {
            churn.wait_acknowledged(500, SERVING_PATIENCE).await;
            overrule_the_leader(&mut cluster, &churn).await;
        }
        for i in 0..3 {
            let sum = jobs(&cluster, i);
            assert!(sum.records > 0 && sum.overtaken > 0, "n{}: {sum:?}", i + 1);
        }
        assert_unharmed(&cluster, &ledger, churn, collecting).await;
    });
    cluster.kill_and_check();
}

/// Kills the followers, and writes to the leader, which appends the entry but cannot commit it. Returns the
/// leader.
async fn strand_an_entry(cluster: &mut Cluster) -> usize {
    for _ in 0..5 {
        let leader = cluster.leader().await;
        for other in (0..3).filter(|i| *i != leader) {
            cluster.nodes[other].kill();
        }
        let last = cluster.status(leader).await.last_log_index;
        let hopeless = cluster.nodes[leader].conn().patience(Duration::from_secs(1));
        let answer = hopeless.put(STRANDED, "only on the old leader").await;
        assert!(answer.is_err(), "acknowledged without a quorum: {answer:?}");
        if cluster.status(leader).await.last_log_index > last {
            return leader;
        }
        // A follower requested votes before it was killed, so the leader stepped down.
        cluster.start_all();
        cluster.wait_serving().await;
    }
    panic!("no leader has appended the write");
}

/// Leaves the leader with entries that no other node has. The other nodes continue without it, and it must
/// truncate these entries.
async fn overrule_the_leader(cluster: &mut Cluster, churn: &Load) {
    let old = strand_an_entry(cluster).await;
    let truncated = logged(cluster, old, TRUNCATED);
    cluster.nodes[old].process().signal(Signal::STOP);
    for other in (0..3).filter(|i| *i != old) {
        cluster.nodes[other].start();
    }
    churn.wait_acknowledged(500, SERVING_PATIENCE).await;
    cluster.nodes[old].process().signal(Signal::CONT);
    eventually("truncation of the old leader's log", SERVING_PATIENCE, || async {
        if logged(cluster, old, TRUNCATED) > truncated {
            Ok(())
        } else {
            Err("no uncommitted entries truncated".to_string())
        }
    })
    .await;
    cluster.wait_serving().await;
}

/// Number of keys that are written once. They are the data that a snapshot transfer copies.
const FILL_KEYS: u64 = 6_000;

#[test]
#[ignore = "slow"]
fn followers_catch_up_during_gc() {
    let seed = random::seed("followers_catch_up_during_gc", 32);
    let options = [
        SHORT_HISTORY,
        "--log-cache-bytes",
        "1MiB",
        "--lagging-log-bytes-max",
        "24MiB",
    ];
    let mut cluster = with_small_segments(Cluster::new(3), &options).steady();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        fill(&cluster, seed, FILL_KEYS, 1..=1).await;
        cluster.wait_caught_up().await;
        let leader = cluster.leader().await;
        let away = (leader + 1) % 3;
        let ledger = Ledger::of_overwrites(seed, HOT_KEYS);
        let churn = ledger.start(&cluster.nodes, 8, |_| 9_000);
        let collecting = GcRequests::start(cluster.conns(), PAUSE);

        let collected = jobs(&cluster, leader).count;
        eventually("a gc job on the leader", SERVING_PATIENCE, || async {
            if jobs(&cluster, leader).count > collected {
                Ok(())
            } else {
                Err(format!("still {collected} jobs"))
            }
        })
        .await;

        // The follower lacks less log than the bound, but more than the cache contains. The leader therefore
        // reads old entries from its segments.
        let installed = logged(&cluster, away, INSTALLED);
        cluster.nodes[away].kill();
        churn.wait_acknowledged(900, SERVING_PATIENCE).await;
        // A slow start must not take the lag beyond the bound.
        churn.stop().await;
        cluster.nodes[away].start();
        cluster.status(away).await;
        let churn = ledger.start(&cluster.nodes, 8, |_| 9_000);
        wait_for_all_of(&cluster, away, leader).await;
        assert_eq!(
            logged(&cluster, away, INSTALLED),
            installed,
            "the follower must catch up from the log"
        );

        // The follower lacks more log than the bound.
        cluster.nodes[away].kill();
        let last = cluster.status(leader).await.last_log_index;
        eventually("the log to be purged", SERVING_PATIENCE, || async {
            match cluster.status(leader).await.purged_index {
                purged if purged > last => Ok(()),
                purged => Err(format!("purged up to {purged}, {last} is needed")),
            }
        })
        .await;
        let held = stall_a_transfer(&mut cluster, away, leader).await;
        wait_for_all_of(&cluster, away, leader).await;
        assert_eq!(cluster.leader().await, leader, "the leader must not change");
        eventually("the transfer to unpin its files", SERVING_PATIENCE, || async {
            match (&held & &held_files(&cluster, leader).await).len() {
                0 => Ok(()),
                left => Err(format!("{left} files are still pinned")),
            }
        })
        .await;

        // A transfer pins the log after its snapshot for a minute, unless the process ends. Restart the
        // leader to release it.
        cluster.nodes[leader].kill();
        cluster.start_all();
        cluster.wait_serving().await;
        assert_unharmed(&cluster, &ledger, churn, collecting).await;
        assert_filled(&cluster, seed, FILL_KEYS, 1).await;
    });
    cluster.kill_and_check();
}

/// Starts a member that needs a snapshot, and pauses it during the transfer. The leader must keep the files
/// that the transfer still reads, and delete other garbage. Returns the files that only the transfer pinned.
async fn stall_a_transfer(cluster: &mut Cluster, away: usize, leader: usize) -> BTreeSet<String> {
    let (receiving, installed) = (logged(cluster, away, RECEIVING), logged(cluster, away, INSTALLED));
    cluster.nodes[away].start();
    let started = Instant::now();
    while logged(cluster, away, RECEIVING) == receiving {
        assert!(
            started.elapsed() < SERVING_PATIENCE,
            "the transfer has not started"
        );
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    cluster.nodes[away].process().signal(Signal::STOP);
    let done = logged(cluster, away, INSTALLED) - installed;
    assert_eq!(done, 0, "the transfer ended before the test could pause it");
    // The next gc run deletes files without readers. The files that the transfer still needs remain.
    let node = &*cluster;
    let held = eventually("files that the transfer pins", SERVING_PATIENCE, || async {
        let before = held_files(node, leader).await;
        collect(node, leader).await;
        match &before & &held_files(node, leader).await {
            held if held.is_empty() => Err(format!("none of {before:?}")),
            held => Ok(held),
        }
    })
    .await;
    cluster.nodes[away].process().signal(Signal::CONT);
    eventually("installation of the snapshot", SERVING_PATIENCE, || async {
        if logged(cluster, away, INSTALLED) > installed {
            Ok(())
        } else {
            Err("not installed".to_string())
        }
    })
    .await;
    held
}

/// Returns the sorted segments of a node that a snapshot transfer pins, as of the last gc run.
async fn held_files(cluster: &Cluster, i: usize) -> BTreeSet<String> {
    let conn = cluster.nodes[i].conn();
    let status = retry("the gc status", || conn.gc_status()).await;
    // The leader pins its log for the receiver for some time after the transfer.
    let of_transfer = |pin: &GcPin| pin.reason == "snapshot" && pin.file.starts_with("value");
    let pins = status.pins.into_iter().filter(of_transfer);
    pins.map(|pin| pin.file).collect()
}

/// Waits until `behind` has applied every entry that `leader` has applied by now.
async fn wait_for_all_of(cluster: &Cluster, behind: usize, leader: usize) {
    let goal = cluster.status(leader).await.applied_index;
    eventually("a member to catch up", SERVING_PATIENCE, || async {
        match cluster.status(behind).await.applied_index {
            applied if applied >= goal => Ok(()),
            applied => Err(format!("{applied} of {goal}")),
        }
    })
    .await;
}

/// Pauses one follower while gc runs on every other member. Then `fail_over` makes `next` the leader. The log
/// of the new leader must still contain the entries that the follower lacks.
fn a_lagging_follower_catches_up_from_the_log(
    seed: u64,
    fail_over: impl AsyncFn(&mut Cluster, usize, usize),
) {
    let mut cluster = with_small_segments(Cluster::new(3).steady(), &[SHORT_HISTORY, "--gc", "manual"]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let (next, lagging) = ((leader + 1) % 3, (leader + 2) % 3);
        fill(&cluster, seed, 50, 1..=2).await;
        cluster.wait_caught_up().await;
        cluster.nodes[lagging].process().signal(Signal::STOP);
        fill(&cluster, seed, 50, 3..=30).await;
        collect(&cluster, leader).await;
        collect(&cluster, next).await;
        fail_over(&mut cluster, leader, next).await;
        // The new leader has never replicated to the follower.
        collect(&cluster, next).await;
        cluster.nodes[lagging].process().signal(Signal::CONT);
        fill(&cluster, seed, 50, 31..=31).await;
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_filled(&cluster, seed, 50, 31).await;
        assert_eq!(
            logged(&cluster, lagging, INSTALLED),
            0,
            "the follower must catch up from the log"
        );
    });
    cluster.kill_and_check();
}

/// Regression test: followers purged entries that another member still needed, and writes waited for a whole
/// snapshot transfer.
#[test]
#[ignore = "slow"]
fn a_failover_leaves_a_lagging_follower_its_log() {
    let seed = random::seed("a_failover_leaves_a_lagging_follower_its_log", 45);
    a_lagging_follower_catches_up_from_the_log(seed, async |cluster, leader, next| {
        cluster.transfer_leader(leader, next).await;
    });
}

/// Regression: the leader kept all entries after the snapshot for another minute, and stalled writes when
/// space was short.
#[test]
#[ignore = "slow"]
fn the_leader_keeps_no_log_for_a_removed_receiver_of_a_snapshot() {
    let seed = random::seed("the_leader_keeps_no_log_for_a_removed_receiver_of_a_snapshot", 26);
    let mut cluster =
        with_small_segments(Cluster::new(1), &[SHORT_HISTORY, "--gc", "manual"]).start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        fill(&cluster, seed, 50, 1..=1).await;
        conn.purge(0).await.unwrap();
        let joiner = cluster.describe_joiner();
        let node = &cluster.nodes[joiner];
        conn.add_member(&node.name, &node.peer, &node.client)
            .await
            .unwrap();
        cluster.nodes[joiner].start();
        cluster.wait_caught_up().await;
        wait_logged(&cluster.nodes[joiner], INSTALLED).await;
        cluster.nodes[joiner].kill();
        conn.remove_member(&cluster.nodes[joiner].name).await.unwrap();
        fill(&cluster, seed, 50, 2..=10).await;
        let status = collect(&cluster, 0).await;
        assert!(status.files_deleted >= 2, "{status:?}");
    });
}
