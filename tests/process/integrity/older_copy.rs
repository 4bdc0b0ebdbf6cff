//! Goal: a member never continues with an older copy of its data directory, such as a backup or a restored
//! virtual machine, because that would lose acknowledged writes.
//! Method: the test copies data directories, continues to use them, and then replaces them by their copies,
//! in each state in which an operator could do so.

use std::path::{Path, PathBuf};
use std::process::Command;

use nezha_jepsen::cluster::{Cluster, block_on, retry};
use rustix::process::Signal;

use crate::harness::membership::{describe, wait_logged, wait_members};
use crate::integrity::corruption::{find, log_files};

const REFUSED: i32 = 13;
const CONFLICT: i32 = 16;

/// Copies a data directory. Returns the path of the copy.
pub fn copy(dir: &Path) -> PathBuf {
    copy_to(dir, "copy")
}

fn copy_to(dir: &Path, extension: &str) -> PathBuf {
    let copy = dir.with_extension(extension);
    let done = Command::new("cp").arg("-a").args([dir, &copy]).status().unwrap();
    assert!(done.success());
    copy
}

fn put_back(dir: &Path, copy: &Path) {
    std::fs::remove_dir_all(dir).unwrap();
    std::fs::rename(copy, dir).unwrap();
}

async fn value(cluster: &Cluster, i: usize, key: &str) -> Option<String> {
    let conn = cluster.nodes[i].conn();
    let got = retry("a linearizable read", || conn.get(key)).await;
    got.found.then(|| String::from_utf8(got.value.to_vec()).unwrap())
}

/// A member with the only live copy of the last write restarts from an older copy, while another member is
/// down.
#[test]
#[ignore = "slow"]
fn an_older_copy_is_refused_as_often_as_it_is_started() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        cluster.nodes[0].conn().put_surely("a", "1").await;
        cluster.nodes[2].stop();
        let old = copy(&cluster.nodes[2].dir);
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.nodes[1].stop();
        cluster.nodes[0].conn().put_surely("b", "2").await;
        cluster.nodes[2].stop();
        cluster.nodes[0].stop();
        let dir = cluster.nodes[2].dir.clone();
        let latest = copy_to(&dir, "latest");
        put_back(&dir, &old);
        cluster.nodes[1].start();
        for _ in 0..2 {
            cluster.nodes[2].start();
            let (code, log) = cluster.nodes[2].ends();
            assert_eq!(code, REFUSED, "{log}");
            for part in [
                "older copy",
                "healthy majority",
                "kvctl member remove n3",
                "kvctl member add",
            ] {
                assert!(log.contains(part), "{part} is missing in:\n{log}");
            }
        }
        // With its latest directory the member continues, and the member that rejected the older copy accepts
        // it.
        put_back(&dir, &latest);
        cluster.nodes[2].start();
        cluster.nodes[0].start();
        cluster.wait_serving().await;
        assert_eq!(value(&cluster, 0, "b").await.as_deref(), Some("2"));
        cluster.nodes[0].kill();
        cluster.nodes[1].conn().put_surely("c", "3").await;
    });
}

/// The copy was taken while kvd ran, as in a snapshot of a virtual machine. It therefore contains the last
/// start of the member.
#[test]
#[ignore = "slow"]
fn a_copy_of_a_running_member_is_refused() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let conn = cluster.nodes[leader].conn();
        conn.put_surely("a", "1").await;
        cluster.wait_caught_up().await;
        cluster.nodes[follower].process().signal(Signal::STOP);
        let old = copy(&cluster.nodes[follower].dir);
        cluster.nodes[follower].process().signal(Signal::CONT);
        conn.put_surely("b", "2").await;
        cluster.wait_caught_up().await;
        cluster.nodes[follower].kill();
        put_back(&cluster.nodes[follower].dir, &old);
        cluster.nodes[follower].start();
        let (code, log) = cluster.nodes[follower].ends();
        assert_eq!(code, REFUSED, "{log}");
        assert!(log.contains("older copy"), "{log}");
        // The leader must not have retried in a loop.
        let lines = std::fs::read_to_string(&cluster.nodes[leader].log).unwrap();
        assert!(lines.lines().count() < 200, "{lines}");
    });
}

/// Regression: the others recorded the start of the copy, and refused the original from then on.
#[test]
#[ignore = "slow"]
fn a_copy_cannot_end_the_original() {
    let mut cluster = Cluster::new(3).plaintext().start_and_serve();
    let clone = cluster.describe_joiner();
    let [.., original, second] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    original.stop();
    second.dir = copy(&original.dir);
    second.name.clone_from(&original.name);
    second.tls.clear();
    second.origin = vec![format!("--advertise-peer={}", original.peer)];
    let records = std::fs::read(second.dir.join("PEERS")).unwrap();
    // The copy waits while the original is down, because the others cannot call it.
    second.start();
    block_on(async {
        let conn = second.conn();
        retry("the status of the copy", || conn.status()).await;
    });
    original.start();
    let (code, log) = second.ends();
    assert_eq!(code, REFUSED, "{log}");
    assert_eq!(std::fs::read(second.dir.join("PEERS")).unwrap(), records);

    // A copy that has the latest start, with the address of the original and with its own.
    block_on(async { original.conn().put_surely("a", "1").await });
    original.process().signal(Signal::STOP);
    second.dir = copy_to(&original.dir, "running");
    original.process().signal(Signal::CONT);
    for addr in [original.peer.clone(), second.peer.clone()] {
        second.origin = vec![format!("--advertise-peer={addr}")];
        second.start();
        let (code, log) = second.ends();
        assert_eq!(code, REFUSED, "{log}");
    }
    original.stop();

    // The member can still move.
    second.dir.clone_from(&original.dir);
    second.start();
    cluster.nodes[0].kill();
    block_on(async {
        cluster.nodes[clone].conn().put_surely("b", "2").await;
        assert_eq!(value(&cluster, clone, "a").await.as_deref(), Some("1"));
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_whose_members_were_copied_together_starts_from_the_copies() {
    let mut cluster = Cluster::serving(3);
    block_on(async { cluster.nodes[0].conn().put_surely("a", "1").await });
    cluster.stop_all();
    let copies: Vec<PathBuf> = cluster.nodes.iter().map(|node| copy(&node.dir)).collect();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        cluster.nodes[0].conn().put_surely("a", "2").await;
    });
    cluster.stop_all();
    for (node, copy) in cluster.nodes.iter().zip(&copies) {
        put_back(&node.dir, copy);
    }
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        assert_eq!(value(&cluster, 2, "a").await.as_deref(), Some("1"));
    });
    cluster.kill_and_check();
}

const LOST: &str = "the only copy";

/// Makes the cluster lose a write that only the first member has, and leaves that member stopped. The cluster
/// accepts the copy, because no live member has seen the later start.
async fn lose_a_write(cluster: &mut Cluster) {
    cluster.nodes[0].conn().put_surely("a", "1").await;
    cluster.nodes[1].stop();
    cluster.nodes[2].stop();
    let old = copy(&cluster.nodes[2].dir);
    cluster.nodes[2].start();
    cluster.nodes[0].conn().put_surely("b", LOST).await;
    cluster.nodes[2].stop();
    cluster.nodes[0].stop();
    put_back(&cluster.nodes[2].dir, &old);
    cluster.nodes[1].start();
    cluster.nodes[2].start();
    cluster.nodes[1].conn().put_surely("c", "3").await;
    assert_eq!(
        value(cluster, 1, "b").await,
        None,
        "the cluster cannot detect this case"
    );
}

/// The member that has the lost write keeps it.
#[test]
#[ignore = "slow"]
fn a_member_does_not_follow_a_leader_that_lacks_a_committed_entry() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        lose_a_write(&mut cluster).await;
        cluster.nodes[0].start();
        let (code, log) = cluster.nodes[0].ends();
        assert_eq!(code, CONFLICT, "{log}");
        assert!(
            log.contains("is committed here, but the leader has entry T"),
            "{log}"
        );
        let (code, output) = cluster.nodes[0].check();
        assert_eq!(code, 0, "{output}");
    });
}

#[test]
#[ignore = "slow"]
fn a_removed_member_keeps_the_only_copy_of_a_write_when_it_joins_again() {
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        lose_a_write(&mut cluster).await;
        let other = cluster.nodes[1].conn();
        retry("the removal", || other.remove_member("m-0")).await;
        // Without space for the old data, it stays out.
        cluster.nodes[0]
            .extra
            .push("--disk-reserve-bytes=1000000GiB".into());
        cluster.nodes[0].start();
        wait_logged(&cluster.nodes[0], "may have the only copy of a write").await;
        cluster.nodes[0].kill();
        cluster.nodes[0].extra.pop();

        cluster.nodes[0].start();
        wait_members(&cluster, "m-0=4 m-1=2 m-2=3").await;
        let warnings = cluster.status(0).await.warnings;
        assert!(warnings.concat().contains("removed-1"), "{warnings:?}");
        cluster.nodes[0].kill();
        cluster.nodes[0].dir.push("removed-1");
        assert!(find(&log_files(&cluster.nodes[0].dir), LOST.as_bytes()).is_some());
        let (code, output) = cluster.nodes[0].check();
        assert_eq!(code, 0, "{output}");
    });
}
