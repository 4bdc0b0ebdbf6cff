//! Goal: with `--auto-membership`, a lost disk and a changed size need no command, and no member is removed
//! unless that is safe.
//! Method: each test deletes data directories or changes the file with the size, and compares names and ids
//! of the members. `planted_bugs.rs` runs two of the scenarios with bugs.

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::disk::TinyDisk;
use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use rustix::process::Signal;

use crate::harness::load::{Ledger, Load};
use crate::harness::membership::{
    automate, describe, has_logged, members, resize, size_file, wait_logged, wait_members, wipe,
};
use crate::harness::random;
use crate::integrity::corruption;
use crate::operations::monitoring::http;

/// Exit code of a removed member.
const REMOVED: i32 = 13;
/// Exit code if the disk is full.
const DISK_FULL: i32 = 10;
/// Time in which the leader checks the members several times.
const SEVERAL_CHECKS: Duration = Duration::from_secs(2);

/// Removes the member NAME=ID. Retries only while it has this id, because its node may join again
/// immediately.
async fn remove(cluster: &Cluster, member: &str) {
    let (name, _) = member.split_once('=').unwrap();
    eventually("a removal", SERVING_PATIENCE, || async {
        if !members(cluster).await.split(' ').any(|each| each == member) {
            return Ok(());
        }
        let leader = cluster.nodes[cluster.leader().await].conn();
        leader
            .remove_member(name)
            .await
            .map(drop)
            .map_err(|status| status.to_string())
    })
    .await;
}

/// Starts two clients that write to the first three nodes.
fn load(cluster: &Cluster, ledger: &Ledger) -> Load {
    ledger.start(&cluster.nodes[..3], 2, |_| 100)
}

#[test]
#[ignore = "slow"]
fn a_member_that_lost_its_disk_replaces_itself() {
    let ledger = Ledger::new(random::seed("a_member_that_lost_its_disk_replaces_itself", 1));
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        let load = load(&cluster, &ledger);
        // The first member created the cluster, and must not create it again. Its second replacement has a
        // later id to remove.
        for wanted in ["m-0=4 m-1=2 m-2=3", "m-0=5 m-1=2 m-2=3"] {
            load.wait_acknowledged(200, SERVING_PATIENCE).await;
            cluster.transfer_leader(1, 0).await;
            wipe(&mut cluster.nodes[0]);
            cluster.nodes[0].start();
            wait_members(&cluster, wanted).await;
        }
        load.stop().await;
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        assert_eq!(members(&cluster).await, "m-0=5 m-1=2 m-2=3");
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

/// Members of five after two of them lost their disks, if none was replaced.
pub const FIVE: &str = "m-0=1 m-1=2 m-2=3 m-3=4 m-4=5";

/// Starts five members, and wipes two at once. Returns the members when both have been refused, or when the
/// members have changed.
pub async fn lose_two_of_five(cluster: &mut Cluster) -> String {
    cluster.start_all();
    cluster.wait_serving().await;
    cluster.wait_caught_up().await;
    wipe(&mut cluster.nodes[3]);
    wipe(&mut cluster.nodes[4]);
    cluster.start_all();
    let is_refused = |i: usize| has_logged(&cluster.nodes[i], "only while all other voters are alive");
    eventually("a refusal or a replacement", SERVING_PATIENCE, || async {
        let are_refused = is_refused(3) && is_refused(4);
        let members = members(cluster).await;
        if are_refused || members != FIVE {
            Ok(members)
        } else {
            Err(members)
        }
    })
    .await
}

#[test]
#[ignore = "slow"]
fn two_members_that_lost_their_disks_wait_for_the_operator() {
    let mut cluster = describe(5, 5);
    block_on(async {
        assert_eq!(lose_two_of_five(&mut cluster).await, FIVE);
        // The command in the log. Without a running m-4, the order of the new ids is certain.
        wait_logged(&cluster.nodes[3], "`kvctl member remove m-4`").await;
        cluster.nodes[4].kill();
        remove(&cluster, "m-4=5").await;
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=6").await;
        cluster.nodes[4].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=6 m-4=7").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_lost_majority_creates_no_new_cluster_and_joins_the_recovered_one() {
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        cluster.nodes[2].conn().put_surely("kept", "value").await;
        cluster.wait_caught_up().await;
        cluster.nodes[2].stop();
        wipe(&mut cluster.nodes[0]);
        wipe(&mut cluster.nodes[1]);
        cluster.nodes[0].start();
        cluster.nodes[1].start();
        wait_logged(&cluster.nodes[0], "cannot determine whether the cluster exists").await;
        cluster.nodes[2].start();
        wait_logged(&cluster.nodes[0], "no leader").await;
        assert!(!cluster.nodes[0].dir.join("IDENTITY").exists());

        cluster.nodes[1].kill();
        cluster.nodes[2].stop();
        let dir = cluster.nodes[2].dir.display().to_string();
        assert_eq!(run(&kvd(), &["recover", &dir], SERVING_PATIENCE).0, 0);
        cluster.nodes[2].start();
        wait_members(&cluster, "m-0=4 m-2=3").await;
        cluster.nodes[1].start();
        wait_members(&cluster, "m-0=4 m-1=5 m-2=3").await;
        // The options of the new members still give the id of the old cluster.
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_eq!(
            cluster.nodes[1].conn().get_stale("kept").await.unwrap().value,
            "value"
        );
    });
}

#[test]
#[ignore = "slow"]
fn no_member_is_replaced_while_another_is_corrupt() {
    let seed = random::seed("no_member_is_replaced_while_another_is_corrupt", 1);
    let mut cluster = corruption::filled(seed, |cluster| {
        automate(cluster, 3);
        cluster.nodes[1].extra.push("--log-cache-bytes=1MiB".into());
    });
    let key = corruption::key(0);
    let files = corruption::log_files(&cluster.nodes[1].dir);
    let mut spot = corruption::find(&files, &corruption::value(seed, &key)).unwrap();
    spot.offset += 100;
    block_on(async {
        cluster.wait_caught_up().await;
        // A repair would clear the mark.
        cluster.nodes[1].conn().gc_pause().await.unwrap();
        spot.flip();
        cluster.nodes[1].conn().get_stale(&key).await.unwrap();
        wipe(&mut cluster.nodes[2]);
        cluster.nodes[2].start();
        wait_logged(&cluster.nodes[2], "while m-1 is corrupt").await;
        assert_eq!(members(&cluster).await, "m-0=1 m-1=2 m-2=3");

        // The operator removes the lost member, and then the corrupt one, which keeps its directory.
        remove(&cluster, "m-2=3").await;
        wait_members(&cluster, "m-0=1 m-1=2 m-2=4").await;
        remove(&cluster, "m-1=2").await;
        assert_eq!(cluster.nodes[1].ends().0, REMOVED);
        wait_members(&cluster, "m-0=1 m-2=4").await;
        cluster.nodes[1].start();
        wait_members(&cluster, "m-0=1 m-1=5 m-2=4").await;
        cluster.wait_caught_up().await;
        let got = cluster.nodes[1].conn().get_stale(&key).await.unwrap();
        assert!(got.value == corruption::value(seed, &key));
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_node_at_another_address_or_of_another_cluster_replaces_no_member() {
    let mut cluster = describe(3, 4);
    (0..3).for_each(|i| cluster.nodes[i].start());
    block_on(async {
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        cluster.nodes[2].stop();
        cluster.nodes[3].name = "m-2".into();
        cluster.nodes[3].start();
        wait_logged(&cluster.nodes[3], "a member with this name has the peer address").await;
        wipe(&mut cluster.nodes[3]);
        cluster.nodes[3].name = "other-0".into();
        cluster.nodes[3].extra.push("--cluster-token=other".into());
        cluster.nodes[3].start();
        wait_logged(
            &cluster.nodes[3],
            "has another --initial-cluster or --cluster-token",
        )
        .await;
        assert_eq!(members(&cluster).await, "m-0=1 m-1=2 m-2=3");
    });
}

#[test]
#[ignore = "slow"]
fn a_learner_is_not_ready_and_blocks_a_replacement() {
    let mut cluster = describe(3, 4);
    let metrics = cluster.nodes[3].client.replace(":7379", ":2381");
    cluster.nodes[3]
        .extra
        .push(format!("--listen-metrics-urls=http://{metrics}"));
    (0..3).for_each(|i| cluster.nodes[i].start());
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.nodes[cluster.leader().await].conn();
        let absent = &cluster.nodes[3];
        leader
            .add_member("absent", &absent.peer, &absent.client)
            .await
            .unwrap();
        cluster.wait_caught_up().await;
        wipe(&mut cluster.nodes[2]);
        cluster.nodes[2].start();
        wait_logged(&cluster.nodes[2], "absent is still a learner").await;
        assert_eq!(members(&cluster).await, "absent=4? m-0=1 m-1=2 m-2=3");

        // A leader without the option promotes no learner.
        cluster.kill_all();
        for node in &mut cluster.nodes {
            node.extra.retain(|option| option.starts_with("--listen"));
        }
        cluster.nodes[3].name = "absent".into();
        cluster.nodes[3].origin = vec![format!("--join={}", cluster.nodes[0].peer)];
        [0, 1, 3].into_iter().for_each(|i| cluster.nodes[i].start());
        cluster.wait_serving().await;
        let (code, text) = http(&metrics, "/readyz").await;
        assert!(code == 503 && text.contains("[-]non_learner"), "{code}: {text}");
    });
}

#[test]
#[ignore = "slow"]
fn scaling_adds_and_removes_members_in_order() {
    let ledger = Ledger::new(random::seed("scaling_adds_and_removes_members_in_order", 1));
    let mut cluster = describe(3, 7);
    cluster.start_all();
    block_on(async {
        wait_logged(&cluster.nodes[3], "cannot join the cluster yet").await;
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3").await;
        let load = load(&cluster, &ledger);
        resize(&cluster, 7);
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=4 m-4=5 m-5=6 m-6=7").await;

        // Like Kubernetes, stop all surplus members at once. They are a majority, and one of them is the
        // leader.
        cluster.transfer_leader(0, 3).await;
        // SIGSTOP prevents the leader from removing a member before that member receives SIGTERM.
        (3..7).for_each(|i| cluster.nodes[i].process().signal(Signal::STOP));
        resize(&cluster, 3);
        for signal in [Signal::TERM, Signal::CONT] {
            (3..7).for_each(|i| cluster.nodes[i].process().signal(signal));
        }
        for node in &mut cluster.nodes[3..] {
            assert_eq!(node.ends().0, 0, "{}", node.name);
        }
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3").await;

        // A removed member keeps its data until it is added again.
        std::fs::remove_file(&cluster.nodes[3].log).unwrap();
        cluster.nodes[3].start();
        wait_logged(&cluster.nodes[3], "the cluster size is 3").await;
        cluster.nodes[4].start();
        assert!(cluster.nodes[3].dir.join("CURRENT").exists());
        resize(&cluster, 5);
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=8 m-4=9").await;
        load.wait_acknowledged(100, SERVING_PATIENCE).await;
        load.stop().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

/// Members after scaling to four.
pub const FOUR: &str = "m-0=1 m-1=2 m-2=3 m-3=4";

/// Scales from three to four members, and stops the fourth. Returns the members when they have changed, or
/// after 10 s.
pub async fn stop_added_member(cluster: &mut Cluster) -> String {
    resize(cluster, 4);
    cluster.start_all();
    wait_members(cluster, FOUR).await;
    cluster.nodes[3].stop();
    cluster.leader().await;
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        let is_expired = Instant::now() > end;
        let members = members(cluster).await;
        if is_expired || members != FOUR {
            return members;
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[test]
#[ignore = "slow"]
fn only_a_smaller_size_removes_a_member() {
    let mut cluster = describe(3, 4);
    block_on(async {
        assert_eq!(stop_added_member(&mut cluster).await, FOUR);
        cluster.nodes[3].start();
        // The size 0 stops a cluster, and an unreadable size is not a smaller one.
        resize(&cluster, 0);
        tokio::time::sleep(SEVERAL_CHECKS).await;
        std::fs::remove_file(size_file(&cluster)).unwrap();
        wait_logged(
            &cluster.nodes[cluster.leader().await],
            "reading the cluster size failed",
        )
        .await;
        assert_eq!(members(&cluster).await, FOUR);
        // The leader also removes a member that was killed.
        cluster.nodes[3].kill();
        resize(&cluster, 3);
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3").await;
    });
}

/// Regression: the removed member looked empty. The others created a new cluster, and it deleted the last
/// copy of the data.
#[test]
#[ignore = "slow"]
fn the_data_of_a_removed_member_prevents_a_new_cluster() {
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        cluster.wait_caught_up().await;
        cluster.nodes[1].stop();
        remove(&cluster, "m-1=2").await;
        wait_members(&cluster, "m-0=1 m-2=3").await;
        cluster.wait_caught_up().await;
        wipe(&mut cluster.nodes[2]);
        std::fs::remove_file(&cluster.nodes[1].log).unwrap();
        cluster.nodes[1].start();
        wait_logged(&cluster.nodes[1], "no leader has responded").await;
        wipe(&mut cluster.nodes[0]);
        cluster.start_all();
        for i in [0, 2] {
            wait_logged(&cluster.nodes[i], "no leader has responded").await;
        }
        assert!(cluster.nodes[1].dir.join("CURRENT").exists());

        // The waiting nodes create a cluster when no data remains.
        wipe(&mut cluster.nodes[1]);
        cluster.nodes[1].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3").await;
    });
}

/// Regression: the leader tried only the highest ordinal, whose removal would have left no live majority.
#[test]
#[ignore = "slow"]
fn a_surplus_member_that_is_down_is_removed_first() {
    let mut cluster = describe(3, 5);
    resize(&cluster, 5);
    cluster.start_all();
    block_on(async {
        wait_members(&cluster, FIVE).await;
        cluster.nodes[3].kill();
        wipe(&mut cluster.nodes[2]);
        cluster.nodes[2].start();
        resize(&cluster, 3);
        assert_eq!(cluster.nodes[4].ends().0, REMOVED);
        wait_members(&cluster, "m-0=1 m-1=2 m-2=6").await;
    });
}

/// Regression: the learner waited for the lost voter, and the voter for the learner.
#[test]
#[ignore = "slow"]
fn an_unfinished_join_and_a_lost_disk_do_not_block_each_other() {
    let mut cluster = describe(3, 4);
    resize(&cluster, 4);
    (0..3).for_each(|i| cluster.nodes[i].start());
    block_on(async {
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        let leader = cluster.nodes[cluster.leader().await].conn();
        let new = &cluster.nodes[3];
        leader.add_member("m-3", &new.peer, &new.client).await.unwrap();
        wipe(&mut cluster.nodes[2]);
        cluster.nodes[3].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=5").await;
        cluster.nodes[2].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=6 m-3=5").await;
    });
}

/// Regression: the node exited with a full disk before it could delete its old data.
#[test]
#[ignore = "needs root"]
fn a_removed_member_with_a_full_disk_joins_again() {
    let mut cluster = describe(3, 4);
    let disk = TinyDisk::new(cluster.root().join("tiny"), 256 << 10).unwrap();
    cluster.nodes[3].dir = disk.path().join("data");
    resize(&cluster, 4);
    cluster.start_all();
    block_on(async {
        wait_members(&cluster, FOUR).await;
        cluster.nodes[3].stop();
        // Otherwise the next start could reuse the block of this file.
        std::fs::remove_file(cluster.nodes[3].dir.join("LOCK")).unwrap();
        let mut filler = File::create(cluster.nodes[3].dir.join("store-1/filler")).unwrap();
        let error = io::copy(&mut io::repeat(1), &mut filler).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        drop(filler);
        cluster.nodes[3].start();
        let (code, log) = cluster.nodes[3].ends();
        assert!(code == DISK_FULL && log.contains("kvd needs"), "{code}: {log}");

        resize(&cluster, 3);
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3").await;
        cluster.wait_caught_up().await;
        resize(&cluster, 4);
        cluster.nodes[3].start();
        wait_members(&cluster, "m-0=1 m-1=2 m-2=3 m-3=5").await;
    });
    cluster.kill_and_check();
}

/// Regression: the node asked only once. After a timeout, it started as the removed member and exited.
#[test]
#[ignore = "slow"]
fn a_removed_member_joins_again_if_the_others_respond_late() {
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        cluster.transfer_leader(1, 0).await;
        cluster.wait_caught_up().await;
        cluster.nodes[2].stop();
        remove(&cluster, "m-2=3").await;
        cluster.wait_caught_up().await;
        (0..2).for_each(|i| cluster.nodes[i].process().signal(Signal::STOP));
        cluster.nodes[2].start();
        // Longer than the timeout of one connection.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        (0..2).for_each(|i| cluster.nodes[i].process().signal(Signal::CONT));
        wait_members(&cluster, "m-0=1 m-1=2 m-2=4").await;
    });
}
