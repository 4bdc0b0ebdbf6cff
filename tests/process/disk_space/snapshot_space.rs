//! Goal: a member collects its garbage if a snapshot does not fit next to its store, and then needs only one
//! transfer.
//! Method: a third of each segment is garbage, which is too little to start gc. While the member is down, the
//! others purge their logs, and a file fills most of its disk.

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, block_on};

use super::space::fill;
use crate::harness::collection::{SHORT_HISTORY, logged, with_small_segments};
use crate::harness::membership::wait_logged;
use crate::harness::random::value_of;

/// The data has 32 MiB, and the garbage 16 MiB.
const KEYS: u8 = 128;
const VALUE_BYTES: usize = 256 << 10;
const FREE_BYTES: u64 = 31 << 20;
const RECEIVER: usize = 2;

#[test]
#[ignore = "needs root"]
fn a_receiver_collects_its_garbage_before_a_snapshot() {
    let options = [SHORT_HISTORY, "--disk-reserve-bytes=8MiB"];
    let mut cluster = with_small_segments(Cluster::new(3), &options).steady();
    let disk = LoopDisk::new(cluster.root(), "disk", 192).unwrap();
    cluster.nodes[RECEIVER].dir = disk.data();
    cluster = cluster.start_and_serve();
    block_on(async {
        if cluster.leader().await == RECEIVER {
            cluster.transfer_leader(RECEIVER, 0).await;
        }
        let conn = cluster.nodes[0].conn();
        for key in 0..KEYS {
            // Every second key is written twice.
            for _ in 0..=key % 2 {
                conn.put_surely(key.to_string(), value_of(1, &[key], VALUE_BYTES))
                    .await;
            }
        }
        // The purge flushes the index, so that the receiver knows its garbage right after its restart.
        cluster.purge_all().await;
        cluster.nodes[RECEIVER].kill();
        conn.put_surely("missed", "value").await;
        cluster.purge_all().await;
        fill(disk.path(), FREE_BYTES);

        cluster.nodes[RECEIVER].start();
        wait_logged(&cluster.nodes[RECEIVER], "snapshot postponed").await;
        wait_logged(&cluster.nodes[RECEIVER], "installed a snapshot").await;
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_eq!(logged(&cluster, RECEIVER, "receiving a snapshot"), 1);
        let conn = cluster.nodes[RECEIVER].conn();
        for key in 0..KEYS {
            let got = conn.get_stale(key.to_string()).await.unwrap();
            assert!(got.value == value_of(1, &[key], VALUE_BYTES), "key {key} differs");
        }
    });
    cluster.kill_and_check();
}
