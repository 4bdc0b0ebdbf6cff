//! Goal: a node waits for disk space only while its file system is full, and shows that it waits. If the disk
//! refuses writes for another reason, the node ends, so that it does not block the cluster as the leader.
//! Method: the leader's data is on a loop device whose image is on a smaller file system, like a thin volume
//! in a full pool. The values are so large that the log writes them with direct I/O, which returns the error
//! of the device.

use std::time::Duration;

use nezha_jepsen::cluster::disk::{FailingDisk, LoopDisk};
use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};

use crate::harness::load::Ledger;
use crate::harness::membership::wait_logged;
use crate::harness::random;

const LOG_FAILED: i32 = 11;
const DISK_MIB: u64 = 256;

/// Regression test: the leader repeated the write for ever without a message, and the cluster acknowledged no
/// more writes.
#[test]
#[ignore = "needs root"]
fn a_leader_on_a_full_thin_volume_ends_and_another_member_leads() {
    let seed = random::seed("a_leader_on_a_full_thin_volume_ends_and_another_member_leads", 39);
    let mut cluster = Cluster::new(3).steady();
    let empty = LoopDisk::new(cluster.root(), "empty", DISK_MIB).unwrap();
    let thin = FailingDisk::copy_of(&empty, cluster.root(), "thin", DISK_MIB, 32 << 10).unwrap();
    thin.fill_journal().unwrap();
    cluster.nodes[0].dir = thin.disk().data();
    cluster.start_all();
    let ledger = Ledger::new(seed);
    let load = block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        if leader != 0 {
            cluster.transfer_leader(leader, 0).await;
        }
        let load = ledger.start(&cluster.nodes, 2, |_| 1 << 20);
        let (code, log) = cluster.nodes[0].ends();
        assert_eq!(code, LOG_FAILED, "{log}");
        assert!(log.contains("although the file system has free space"), "{log}");
        load.wait_acknowledged(20, SERVING_PATIENCE).await;
        load.stop().await
    });
    assert!(load > 20, "{load} acknowledged writes");
    let larger = thin.rescue(cluster.root(), "larger").unwrap();
    cluster.nodes[0].dir = larger.data();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
    drop((empty, larger));
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_delays_writes_and_is_reported_once() {
    let seed = random::seed("a_full_disk_delays_writes_and_is_reported_once", 40);
    let mut cluster = Cluster::new(1);
    let disk = LoopDisk::new(cluster.root(), "disk", DISK_MIB).unwrap();
    cluster.nodes[0].dir = disk.data();
    // Without a reserve, the log itself reaches the end of the disk.
    let options = ["--log-segment-bytes", "1MiB", "--disk-reserve-bytes", "0"];
    cluster.nodes[0].extra = options.map(String::from).into();
    cluster.start_all();
    let log = block_on(async {
        cluster.wait_serving().await;
        disk.fill().unwrap();
        let conn = cluster.nodes[0].conn();
        let value = random::value_of(seed, b"key", 2 << 20);
        let writing = tokio::spawn({
            let conn = conn.clone();
            let value = value.clone();
            async move { conn.put_surely("key", value).await }
        });
        let endpoint = cluster.nodes[0].client.clone();
        eventually(
            "a status that reports the full disk",
            SERVING_PATIENCE,
            || async {
                let args = ["--endpoints", &endpoint, "status"];
                let (code, out, _) = run(&program("kvctl"), &args, SERVING_PATIENCE);
                if code == 6 && out.contains("waits for disk space: cannot write") {
                    Ok(())
                } else {
                    Err(out)
                }
            },
        )
        .await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert!(!writing.is_finished(), "the disk was not full");
        disk.free().unwrap();
        writing.await.unwrap();
        assert!(conn.get("key").await.unwrap().value == value);
        wait_logged(&cluster.nodes[0], "the log continues").await;
        cluster.nodes[0].process().log()
    });
    for message in ["the log waits for free space", "the log continues"] {
        assert_eq!(log.matches(message).count(), 1, "{message}:\n{log}");
    }
    cluster.kill_and_check();
    drop(disk);
}
