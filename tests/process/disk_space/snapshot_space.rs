//! Goal: followers that are low on space neither stay behind nor block the log. A member collects its garbage
//! if a snapshot does not fit next to its store, and discards the store if that is not enough (I19).
//! Method: small stores, and a file that fills most of each small disk.

use std::time::Duration;

use futures::future::join_all;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, assert_refused, block_on, retry};
use tonic::Code;

use super::space::fill;
use crate::harness::collection::{SHORT_HISTORY, logged, with_small_segments};
use crate::harness::membership::wait_logged;
use crate::harness::random::value_of;

/// The data has 32 MiB, and the garbage 16 MiB.
const KEYS: u8 = 128;
const VALUE_BYTES: usize = 256 << 10;
const FREE_BYTES: u64 = 31 << 20;
const RECEIVER: usize = 2;
const DISCARDED: &str = "discarded the store";

/// Starts a cluster in which `RECEIVER` follows, and has a small disk.
fn start(option: &str) -> (Cluster, LoopDisk) {
    let options = [SHORT_HISTORY, "--disk-reserve-bytes=8MiB", option];
    let mut cluster = with_small_segments(Cluster::new(3), &options).steady();
    let disk = LoopDisk::new(cluster.root(), "disk", 192).unwrap();
    cluster.nodes[RECEIVER].dir = disk.data();
    cluster = cluster.start_and_serve();
    block_on(async {
        if cluster.leader().await == RECEIVER {
            cluster.transfer_leader(RECEIVER, 0).await;
        }
    });
    (cluster, disk)
}

async fn put_keys(cluster: &Cluster, keys: impl Iterator<Item = u8>) {
    let conn = cluster.nodes[0].conn();
    for key in keys {
        conn.put_surely(key.to_string(), value_of(1, &[key], VALUE_BYTES))
            .await;
    }
}

/// Restarts the receiver with `free_bytes`, after the others have purged an entry that it lacks.
async fn miss_an_entry(cluster: &mut Cluster, disk: &LoopDisk, free_bytes: u64) {
    // The purge flushes the index, so that the receiver knows its garbage right after its restart.
    cluster.purge_all().await;
    cluster.nodes[RECEIVER].kill();
    cluster.nodes[0].conn().put_surely("missed", "value").await;
    cluster.purge_all().await;
    fill(disk.path(), free_bytes);
    cluster.nodes[RECEIVER].start();
}

async fn assert_receiver_has(cluster: &mut Cluster, keys: std::ops::Range<u8>) {
    wait_logged(&cluster.nodes[RECEIVER], "installed a snapshot").await;
    cluster.wait_serving().await;
    cluster.wait_caught_up().await;
    let conn = cluster.nodes[RECEIVER].conn();
    for key in keys {
        let got = conn.get_stale(key.to_string()).await.unwrap();
        assert!(got.value == value_of(1, &[key], VALUE_BYTES), "key {key} differs");
    }
}

#[test]
#[ignore = "needs root"]
fn a_receiver_collects_its_garbage_before_a_snapshot() {
    let (mut cluster, disk) = start("--snapshot-bytes-per-second=0");
    block_on(async {
        // A third of each segment is garbage, which is too little to start GC.
        put_keys(
            &cluster,
            (0..KEYS).flat_map(|key| vec![key; 1 + usize::from(key % 2)]),
        )
        .await;
        miss_an_entry(&mut cluster, &disk, FREE_BYTES).await;
        wait_logged(&cluster.nodes[RECEIVER], "snapshot postponed").await;
        assert_receiver_has(&mut cluster, 0..KEYS).await;
        assert_eq!(logged(&cluster, RECEIVER, "receiving a snapshot"), 1);
        assert_eq!(logged(&cluster, RECEIVER, DISCARDED), 0);
    });
    cluster.kill_and_check();
}

/// Regression: a member stayed down for good if a snapshot did not fit next to its store.
#[test]
#[ignore = "needs root"]
fn a_discarded_store_serves_nothing_and_its_member_still_votes() {
    // The transfer takes four seconds.
    let (mut cluster, disk) = start("--snapshot-bytes-per-second=8MiB");
    block_on(async {
        put_keys(&cluster, 0..KEYS).await;
        miss_an_entry(&mut cluster, &disk, 24 << 20).await;
        wait_logged(&cluster.nodes[RECEIVER], DISCARDED).await;
        let read = cluster.nodes[RECEIVER].conn().get_stale("0").await;
        let error = assert_refused(read, Code::Unavailable, "NOT_READY");
        assert!(format!("{error:?}").contains("discarded"), "{error:?}");

        cluster.nodes[RECEIVER].kill();
        let dir = cluster.nodes[RECEIVER].dir.to_str().unwrap();
        let (code, _, error) = run(&kvd(), &["recover", dir], SERVING_PATIENCE);
        assert!(code != 0 && error.contains("discarded"), "{code}: {error}");

        // The remaining voter needs the receiver's vote, and then the receiver itself for its first commit.
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        cluster.nodes[RECEIVER].start();
        assert_receiver_has(&mut cluster, 0..KEYS).await;
        cluster.nodes[1 - leader].conn().put_surely("last", "value").await;
    });
    cluster.kill_and_check();
}

/// Regression: the deletes were behind puts that the follower could not append.
#[test]
#[ignore = "needs root"]
fn a_full_follower_receives_the_deletes_that_free_it() {
    let (mut cluster, disk) = start("--snapshot-bytes-per-second=0");
    block_on(async {
        fill(disk.path(), FREE_BYTES);
        put_keys(&cluster, 0..KEYS).await;
        wait_logged(&cluster.nodes[RECEIVER], "appends from the leader wait").await;
        for key in KEYS / 2..KEYS {
            cluster.nodes[0].conn().delete(key.to_string()).await.unwrap();
        }
        assert_receiver_has(&mut cluster, 0..KEYS / 2).await;
    });
    cluster.kill_and_check();
}

/// Regression: a new leader proposed the waiting puts before it knew that no follower could store them.
#[test]
#[ignore = "needs root"]
fn a_new_leader_proposes_no_put_that_would_block_the_deletes() {
    let mut cluster = with_small_segments(Cluster::new(3), &["--disk-reserve-bytes=8MiB"]).steady();
    let disks = [1, 2].map(|member| {
        let disk = LoopDisk::new(cluster.root(), &format!("disk{member}"), 192).unwrap();
        cluster.nodes[member].dir = disk.data();
        disk
    });
    cluster = cluster.start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        conn.put_surely("key", "value").await;
        for disk in &disks {
            fill(disk.path(), 5 << 20);
        }
        for member in [1, 2] {
            wait_logged(&cluster.nodes[member], "rejecting puts").await;
        }
        let writers = join_all((0..8).map(async |writer| {
            loop {
                let put = conn.put("large", value_of(writer, b"", 2 << 20)).await;
                assert!(put.is_err(), "no majority has the space");
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }));
        let handovers = async {
            for _ in 0..4 {
                // A full leader hands over to the member with space.
                retry("a transfer", || conn.transfer_leader(&cluster.nodes[1].name)).await;
                while cluster.leader().await != 0 {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                retry("a delete", || conn.delete("key")).await;
            }
        };
        tokio::select! {
            _ = writers => unreachable!("the writers do not stop"),
            () = handovers => {}
        }
    });
    cluster.kill_and_check();
}
