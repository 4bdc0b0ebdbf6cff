//! Goal: under endless overwrites, history and files stay within their limits, gc keeps up, and no write is
//! rejected.
//! Method: clients overwrite random keys as fast as they can, for one minute; with `NEZHA_TEST_ALL`, for ten
//! minutes with larger limits.

use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_api::etcd::CompactionRequest;
use nezha_api::v1::history_service_client::HistoryServiceClient;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, block_on, eventually};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::space::{fill, wait_low};
use crate::harness::collection::with_small_segments;
use crate::harness::random;

const WRITERS: u64 = 8;
const VALUE_BYTES_MAX: usize = 16 << 10;

/// Writes values of random sizes while `continues` returns true for the bytes so far. Each write must
/// succeed.
async fn overwrite(conn: &Conn, seed: u64, keys: u64, continues: impl Fn(u64) -> bool) {
    let written = std::cell::Cell::new(0);
    let write = async |writer| {
        let mut rng = StdRng::seed_from_u64(seed + writer);
        while continues(written.get()) {
            let value = random::value_of(rng.random(), b"", rng.random_range(0..VALUE_BYTES_MAX));
            written.set(written.get() + value.len() as u64);
            conn.put(rng.random_range(0..keys).to_string(), value)
                .await
                .unwrap();
        }
    };
    join_all((0..WRITERS).map(write)).await;
    println!("wrote {} MiB", written.get() >> 20);
}

/// Waits until the history is on, and its limit is at most `bytes_max`.
async fn wait_limit(conn: &Conn, bytes_max: u64) {
    eventually("a lower limit of the history", SERVING_PATIENCE, || async {
        let limit = conn.gc_status().await.unwrap().history.unwrap().bytes_max;
        (1..=bytes_max)
            .contains(&limit)
            .then_some(())
            .ok_or(limit.to_string())
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn overwrites_keep_history_and_files_within_their_limits() {
    let seed = random::seed("overwrites_keep_history_and_files_within_their_limits", 35);
    let scale = if nezha_seeds::is_complete() { 10 } else { 1 };
    let history_max = (16 * scale) << 20;
    let segment_bytes = scale << 20;
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].extra.extend([
        "--admission-timeout=15s".to_owned(),
        format!("--history-bytes-max={history_max}"),
        format!("--log-segment-bytes={segment_bytes}"),
        format!("--space-floor-bytes={}", 8 * segment_bytes),
    ]);
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let end = Instant::now() + Duration::from_secs(60 * scale);
        let monitor = async {
            let (mut largest_history, mut largest_share) = (0, 0);
            for round in (1..).take_while(|_| Instant::now() < end) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let status = conn.gc_status().await.unwrap();
                let history = status.history.unwrap();
                let bound = 2 * (status.live_bytes + history_max - history.value_bytes);
                largest_history = history.bytes.max(largest_history);
                largest_share = (status.file_bytes * 1000 / bound).max(largest_share);
                if round % (200 * scale) == 0 {
                    let compaction = CompactionRequest {
                        revision: history.revision as i64,
                        physical: false,
                    };
                    HistoryServiceClient::new(conn.channel())
                        .compact(compaction)
                        .await
                        .unwrap();
                }
            }
            (largest_history, largest_share)
        };
        let ((), (history, share)) = tokio::join!(
            overwrite(&conn, seed, 4000 * scale, |_| Instant::now() < end),
            monitor
        );
        let status = conn.gc_status().await.unwrap();
        println!(
            "history: at most {history} bytes; files: at most {share} of 1000 of their limit; {status:?}"
        );
        assert!((history_max / 2..=history_max).contains(&history));
        // The status combines statistics of two moments, so it may exceed the limit slightly.
        assert!(share <= 1020);
        assert!(status.jobs_finished > 0 && status.last_error.is_empty());
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "needs root"]
fn the_history_is_shorter_if_a_follower_has_a_small_disk() {
    let seed = random::seed("the_history_is_shorter_if_a_follower_has_a_small_disk", 35);
    let options = ["--space-floor-bytes=8MiB", "--admission-timeout=15s"];
    let mut cluster = with_small_segments(Cluster::new(2).steady(), &options);
    let disk = LoopDisk::new(cluster.root(), "disk", 128).unwrap();
    cluster.nodes[1].dir = disk.data();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        // Each write needs both members.
        cluster.transfer_leader(0, 0).await;
        let conn = cluster.nodes[0].conn();
        wait_limit(&conn, 32 << 20).await;
        overwrite(&conn, seed, 100, |bytes| bytes < 192 << 20).await;
        let history = conn.gc_status().await.unwrap().history.unwrap();
        assert!(history.bytes > 0 && history.bytes_max <= 32 << 20, "{history:?}");
    });
    cluster.kill_and_check();
}

/// Regression: the leader dropped the history at once. `gc/src/policy/tests.rs` tests a lasting
/// shortage.
#[test]
#[ignore = "needs root"]
fn the_history_survives_a_short_lack_of_space_on_one_follower() {
    let seed = random::seed("the_history_survives_a_short_lack_of_space_on_one_follower", 35);
    let mut cluster = with_small_segments(Cluster::new(3).steady(), &[]);
    let disks = [0, 1, 2].map(|i| LoopDisk::new(cluster.root(), &format!("disk{i}"), 128).unwrap());
    for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
        node.dir = disk.data();
    }
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        cluster.transfer_leader(0, 0).await;
        let conn = cluster.nodes[0].conn();
        overwrite(&conn, seed, 10, |bytes| bytes < 3 << 20).await;
        let limit = conn.gc_status().await.unwrap().history.unwrap().bytes_max;
        assert!(limit > 12 << 20, "{limit}");
        disks[1].fill().unwrap();
        wait_low(&cluster, 1).await;
        // The limit follows the second disk only if the leader knows that the first one is fuller still.
        let ballast = fill(disks[2].path(), 48 << 20);
        wait_limit(&conn, 12 << 20).await;
        let history = conn.gc_status().await.unwrap().history.unwrap();
        assert_eq!(history.oldest_revision, 1, "{history:?}");
        std::fs::remove_file(ballast).unwrap();
        // All disks are almost full, but still accept the new limit.
        disks[1].free().unwrap();
        let ballast = disks.each_ref().map(|disk| fill(disk.path(), 5 << 20));
        wait_limit(&conn, 1 << 20).await;
        ballast
            .iter()
            .for_each(|file| std::fs::remove_file(file).unwrap());
    });
    cluster.kill_and_check();
}
