//! Goal: status, leadership, logins and streams follow the verdict of a member on its own health.
//! Method: the tests block syncs with strace, or change the data directory of a running member.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, retry};
use serde_json::json;
use tonic::Code;

use super::leaders::delay_syncs;
use super::write_ids::wait_for_ids;
use crate::auth::scenario;
use crate::auth::session::{PASSWORD, Reply, Session, number};
use crate::harness::random::value_of;
use crate::integrity::corruption::{active_log, log_files, wait_for_log};

const WRONG_DIRECTORY: i32 = 13;

fn assert_unhealthy(reply: Reply) {
    let status = reply.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(status.message().contains("is unhealthy"), "{status}");
}

async fn wait_lock_keys(session: &Session, count: u64) {
    eventually("the keys of the lock", SERVING_PATIENCE, || async {
        let range = json!({"key": "<lock/>", "range_end": "<lock0>"});
        match session.call("KV/Range", range).await {
            Ok(keys) if number(&keys["count"]) == count => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

/// Regression: the watches stayed silent, a waiter blocked the lock for all, and tokens had a replaced key.
#[test]
#[ignore = "needs root"]
fn a_member_that_cannot_apply_ends_its_streams_and_locks_and_refuses_logins() {
    scenario(Cluster::new(3), async |cluster, root, _| {
        let follower = (cluster.leader().await + 1) % 3;
        let sick = root.at(&cluster.nodes[follower]);
        let healthy = root.at(&cluster.nodes[(follower + 1) % 3]);
        for id in [1, 2] {
            healthy.grant_lease(id).await;
        }
        let lock = |lease: u32| json!({"name": "<lock>", "lease": lease});
        healthy.ok("Lock/Lock", lock(1)).await;
        let watch = json!({"create_request": {"key": "<key>"}});
        let mut streams = Vec::new();
        for (method, request) in [
            ("Watch/Watch", watch.clone()),
            ("WatchService/Watch", watch.clone()),
            ("Election/Observe", json!({"name": "<lock>"})),
            ("Lease/LeaseKeepAlive", json!({"ID": 2})),
        ] {
            streams.push(retry(method, || sick.start(method, request.clone())).await);
        }
        let hang = async {
            wait_lock_keys(&sick, 2).await;
            let tracer = delay_syncs(cluster, follower, "600s");
            healthy.put("key", 0).await;
            tracer
        };
        let (waited, tracer) = tokio::join!(sick.call("Lock/Lock", lock(2)), hang);
        assert_unhealthy(waited);
        for stream in &mut streams {
            assert_unhealthy(stream.receive().await);
        }
        wait_lock_keys(&healthy, 1).await;
        assert_unhealthy(sick.call("Lock/Lock", lock(2)).await);
        assert_unhealthy(sick.authenticate("alice", PASSWORD).await);
        drop(tracer);
        retry("a new watch", || sick.start("Watch/Watch", watch.clone())).await;
    });
}

/// Regression: the leader could not record the start of a follower, which then stayed out of the cluster.
#[test]
#[ignore = "slow"]
fn a_leader_that_cannot_write_a_small_file_transfers_leadership() {
    let mut cluster = Cluster::serving(3);
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let obstacle = cluster.nodes[leader].dir.join("PEERS.tmp");
        let block = || async { fs::create_dir(&obstacle).map_err(|error| error.to_string()) };
        eventually("the end of the last write", SERVING_PATIENCE, block).await;
        cluster.nodes[(leader + 1) % 3].kill();
        cluster.start_all();
        eventually("another leader", SERVING_PATIENCE, || async {
            let error = cluster.status(leader).await.file_error;
            let has_moved = error.contains("PEERS") && cluster.leader().await != leader;
            has_moved.then_some(()).ok_or(error)
        })
        .await;
        fs::remove_dir(&obstacle).unwrap();
        cluster.wait_serving().await;
    });
}

/// Regression: the member acknowledged writes into deleted files.
#[test]
#[ignore = "slow"]
fn a_member_ends_when_its_data_directory_is_gone() {
    let delete_segments = |dir: &Path| {
        for segment in fs::read_dir(dir.join("log")).unwrap() {
            fs::remove_file(segment.unwrap().path()).unwrap();
        }
    };
    let replace_log = |dir: &Path| {
        fs::create_dir(dir.join("copy")).unwrap();
        for segment in fs::read_dir(dir.join("log")).unwrap().map(Result::unwrap) {
            fs::copy(segment.path(), dir.join("copy").join(segment.file_name())).unwrap();
        }
        fs::rename(dir.join("log"), dir.join("original")).unwrap();
        fs::rename(dir.join("copy"), dir.join("log")).unwrap();
    };
    let rename = |dir: &Path| fs::rename(dir, dir.with_extension("moved")).unwrap();
    for lose in [delete_segments, replace_log, rename] {
        let mut cluster = Cluster::serving(1);
        let dir = &cluster.nodes[0].dir;
        // GC deletes the first segment of a new node.
        let active = [active_log(dir)];
        wait_for_log(dir, |_, _| log_files(dir) == active);
        lose(dir);
        assert_ends_without_directory(&mut cluster);
    }
}

/// Regression: the log writer noticed the loss first, and reported a failed disk.
#[test]
fn a_failed_write_reports_that_the_data_directory_is_gone() {
    let options = ["--log-segment-bytes=1MiB"];
    let mut cluster = Cluster::new(1).with_options(&options).start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let dir = &cluster.nodes[0].dir;
        fs::rename(dir, dir.with_extension("moved")).unwrap();
        for _ in 0..2 {
            // The second put needs a new segment.
            let _ = conn.put("key", value_of(1, b"key", 1 << 20)).await;
        }
    });
    assert_ends_without_directory(&mut cluster);
}

fn assert_ends_without_directory(cluster: &mut Cluster) {
    let (code, log) = cluster.nodes[0].ends();
    assert_eq!(code, WRONG_DIRECTORY, "{log}");
    assert!(log.contains("the data directory is gone"), "{log}");
}

#[test]
#[ignore = "slow"]
fn a_healthy_cluster_logs_no_warning() {
    // Other tests may delay requests and heartbeats. kvd warns about the single CA of the tests.
    let options = ["--warning-unary-request-duration=1m"];
    let mut cluster = Cluster::new(3).plaintext().steady().with_options(&options);
    for node in &mut cluster.nodes {
        node.start();
        std::thread::sleep(Duration::from_secs(1));
    }
    block_on(async {
        cluster.wait_serving().await;
        for conn in cluster.conns().iter().cycle().take(30) {
            conn.put("key", "value").await.unwrap();
        }
        wait_for_ids(&cluster).await;
        tokio::time::sleep(Duration::from_secs(2)).await;
    });
    for node in &mut cluster.nodes {
        let log = node.process().log();
        for text in ["WARN", "ERROR", "upgrade waits"] {
            assert!(!log.contains(text), "{log}");
        }
    }
}
