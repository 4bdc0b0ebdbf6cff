//! Goal: each series that the alerts and the dashboard of etcd's mixin (3.5 and 3.7) read exists, and follows
//! the cluster.
//! Method: reads the metrics before and after writes, and after the loss of the majority.

use nezha_api::etcd::PutRequest;
use nezha_api::etcd::kv_client::KvClient;
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually};

use super::monitoring::http;
use crate::harness::random::value_of;

const PUTS: &str = r#"grpc_method="Put" grpc_service="etcdserverpb.KV" grpc_type="unary""#;
const VALUE_BYTES: usize = 1 << 20;

/// Returns the sum of the series that `selector` matches: a name and labels, separated by spaces.
/// Panics if there is none.
fn sum(metrics: &str, selector: &str) -> f64 {
    let (name, labels) = selector.split_once(' ').unwrap_or((selector, ""));
    let lines = metrics.lines().filter(|line| {
        line.split(['{', ' ']).next() == Some(name) && labels.split(' ').all(|label| line.contains(label))
    });
    let values = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values
        .reduce(|a, b| a + b)
        .unwrap_or_else(|| panic!("no series {selector}"))
}

async fn scrape(node: &Node) -> String {
    http(&node.client, "/metrics").await.1
}

async fn wait_rise(node: &Node, before: &str, selector: &str, rise_min: usize) {
    eventually(selector, SERVING_PATIENCE, || async {
        let rise = sum(&scrape(node).await, selector) - sum(before, selector);
        (rise >= rise_min as f64).then_some(()).ok_or(rise.to_string())
    })
    .await;
}

async fn put(node: &Node) -> Result<(), tonic::Status> {
    let put = PutRequest {
        key: "k".into(),
        value: value_of(1, b"k", VALUE_BYTES).into(),
        ..PutRequest::default()
    };
    KvClient::new(node.conn().channel()).put(put).await.map(drop)
}

#[test]
#[ignore = "slow"]
fn the_series_of_the_mixin_exist_and_move() {
    let mut cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        let at = cluster.leader().await;
        let leader = &cluster.nodes[at];
        let follower = &cluster.nodes[(at + 1) % 3];
        let of_leader = scrape(leader).await;
        let of_follower = scrape(follower).await;
        put(follower).await.unwrap();
        for (node, before) in [(leader, &of_leader), (follower, &of_follower)] {
            for name in [
                "etcd_server_has_leader",
                "etcd_server_leader_changes_seen_total",
                "etcd_server_quota_backend_bytes",
                "process_resident_memory_bytes",
            ] {
                assert!(sum(before, name) > 0.0, "{name}");
            }
            assert_eq!(sum(before, "etcd_server_proposals_pending"), 0.0);
            for service in ["Watch", "Lease"] {
                for name in ["grpc_server_started_total", "grpc_server_handled_total"] {
                    let streams = format!(r#"{name} "etcdserverpb.{service}" grpc_type="bidi_stream""#);
                    assert_eq!(sum(before, &streams), 0.0);
                }
            }
            for (name, rise) in [
                ("etcd_server_proposals_committed_total", 1),
                ("etcd_server_proposals_applied_total", 1),
                ("etcd_disk_wal_fsync_duration_seconds_bucket", 1),
                ("etcd_disk_backend_commit_duration_seconds_bucket", 1),
                // The files of the index may shrink a little at the same time.
                ("etcd_mvcc_db_total_size_in_bytes", VALUE_BYTES * 9 / 10),
                ("etcd_mvcc_db_total_size_in_use_in_bytes", VALUE_BYTES * 9 / 10),
                // The value travels to the leader and back.
                ("etcd_network_peer_received_bytes_total", VALUE_BYTES),
                ("etcd_network_peer_sent_bytes_total", VALUE_BYTES),
                ("etcd_network_client_grpc_sent_bytes_total", 1),
            ] {
                wait_rise(node, before, name, rise).await;
            }
        }
        wait_rise(
            follower,
            &of_follower,
            "etcd_network_client_grpc_received_bytes_total",
            VALUE_BYTES,
        )
        .await;
        for calls in [
            "started_total",
            r#"handled_total grpc_code="OK""#,
            "handling_seconds_bucket +Inf",
        ] {
            let puts = format!("grpc_server_{calls} {PUTS}");
            assert_eq!(
                [
                    sum(&scrape(follower).await, &puts),
                    sum(&scrape(leader).await, &puts)
                ],
                [1.0, 0.0]
            );
        }
        assert!(!of_leader.contains(r#"handling_seconds_count{grpc_method="Lock""#));
        wait_rise(
            leader,
            &of_leader,
            "etcd_network_peer_round_trip_time_seconds_bucket To=",
            1,
        )
        .await;

        cluster.nodes[(at + 1) % 3].kill();
        cluster.nodes[(at + 2) % 3].kill();
        let alone = &cluster.nodes[at];
        wait_rise(alone, &of_leader, "etcd_network_peer_sent_failures_total To=", 2).await;
        eventually("the loss of the leader", SERVING_PATIENCE, || async {
            let has_leader = sum(&scrape(alone).await, "etcd_server_has_leader");
            (has_leader == 0.0).then_some(()).ok_or(String::new())
        })
        .await;
        // The gate learns of the loss a moment later, and a put before this would wait for its commit.
        eventually("a refused put", SERVING_PATIENCE, || async {
            let put = tokio::time::timeout(SERVING_PATIENCE / 6, put(alone)).await;
            put.ok().and_then(Result::err).ok_or(String::new())
        })
        .await;
        wait_rise(alone, &of_leader, "etcd_server_proposals_failed_total", 1).await;
        let failed = format!(r#"grpc_server_handled_total grpc_code="Unavailable" {PUTS}"#);
        assert!(sum(&scrape(alone).await, &failed) >= 1.0);
    });
}
