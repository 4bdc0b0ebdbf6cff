//! Goal: a graceful stop loses no data, transfers leadership, and exits with code 0.
//! Method: the test sends SIGTERM to the leader three times under load (a rolling restart), then to all
//! nodes. Then it compares every key on every node. A node logs a message if it stops without a successful
//! leadership transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::{DeleteRangeRequest, PutRequest};
use nezha_api::v1::ScanRequest;
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, STOP_PATIENCE, block_on};
use rustix::process::Signal;
use tonic::{Request, Status};

use crate::harness::load::Ledger;
use crate::harness::random;

#[test]
#[ignore = "slow"]
fn rolling_restart_by_sigterm() {
    let seed = random::seed("rolling_restart_by_sigterm", 2);
    let mut cluster = Cluster::serving_steadily(3);
    let ledger = Ledger::new(seed);
    block_on(async {
        let load = ledger.start(&cluster.nodes, 8, random::mixed_size);
        for _ in 0..3 {
            load.wait_acknowledged(300, SERVING_PATIENCE).await;
            let leader = cluster.leader().await;
            let term = cluster.status(leader).await.header.unwrap().term;
            cluster.nodes[leader].stop();
            let log = std::fs::read_to_string(&cluster.nodes[leader].log).unwrap();
            assert!(!log.contains("leadership transfer failed"), "{log}");
            let next = cluster.leader().await;
            assert_ne!(next, leader);
            assert!(cluster.status(next).await.header.unwrap().term > term);
            load.wait_acknowledged(100, SERVING_PATIENCE).await;
            cluster.start_all();
            cluster.wait_serving().await;
        }
        load.stop().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.stop_all();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

/// Makes calls of both APIs without retries, until `is_done` is set.
async fn call_until(conn: Conn, is_done: Arc<AtomicBool>) -> Result<(), Status> {
    let mut etcd = KvClient::new(conn.channel());
    while !is_done.load(Ordering::Relaxed) {
        let mut put = Request::new(PutRequest {
            key: "etcd".into(),
            ..PutRequest::default()
        });
        put.metadata_mut().insert("hasleader", "true".parse().unwrap());
        let delete = DeleteRangeRequest {
            key: "etcd".into(),
            ..DeleteRangeRequest::default()
        };
        let scan = ScanRequest {
            prefix: "etcd".into(),
            ..ScanRequest::default()
        };
        let mut other = etcd.clone();
        tokio::try_join!(
            etcd.put(put),
            other.delete_range(delete),
            conn.put("nezha", "value"),
            conn.get("nezha"),
            conn.scan(scan)
        )?;
    }
    Ok(())
}

/// Regression: followers passed the error STOPPING of the leader on to their clients, and openraft logged
/// errors after its stop.
#[test]
#[ignore = "slow"]
fn a_planned_stop_fails_no_call_to_another_member_and_logs_no_error() {
    const ROWS: usize = 16;
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        for row in 0..ROWS {
            cluster.nodes[0]
                .conn()
                .put_surely(format!("row/{row}"), vec![7; 1 << 20])
                .await;
        }
        for offset in [0, 1, 0] {
            cluster.wait_caught_up().await;
            let stopped = (cluster.leader().await + offset) % 3;
            let others = [1, 2].map(|offset| cluster.nodes[(stopped + offset) % 3].conn());
            let is_done = Arc::<AtomicBool>::default();
            let clients = others
                .clone()
                .map(|conn| tokio::spawn(call_until(conn, is_done.clone())));
            // This scan is larger than all buffers, and is read only during the stop.
            let scan = ScanRequest {
                prefix: "row/".into(),
                ..ScanRequest::default()
            };
            let mut chunks = others[0].kv().scan(scan).await.unwrap().into_inner();
            cluster.nodes[stopped].process().signal(Signal::TERM);
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut rows = 0;
            while let Some(chunk) = chunks.message().await.unwrap() {
                rows += chunk.rows.len();
            }
            assert_eq!(rows, ROWS);
            assert_eq!(cluster.nodes[stopped].ends().0, 0);
            is_done.store(true, Ordering::Relaxed);
            for client in clients {
                client.await.unwrap().unwrap();
            }
            cluster.start_all();
        }
    });
    for node in &mut cluster.nodes {
        let log = node.process().log();
        assert!(!log.contains(" ERROR "), "{log}");
    }
}

/// Regression: the last member waited for its pending writes until the shutdown timeout.
#[test]
#[ignore = "slow"]
fn a_leader_without_a_majority_stops_before_its_shutdown_timeout() {
    let timeout = 5 * STOP_PATIENCE;
    let mut cluster = Cluster::new(2)
        .with_options(&["--shutdown-timeout", &format!("{}s", timeout.as_secs())])
        .start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        conn.put_surely("stops/pending", "first").await;
        cluster.nodes[1 - leader].kill();
        let conn = conn.patience(timeout);
        let put = tokio::spawn(async move { conn.put("stops/pending", "second").await });
        tokio::time::sleep(Duration::from_millis(300)).await;
        cluster.nodes[leader].stop();
        put.await.unwrap().unwrap_err();
    });
}

#[test]
#[ignore = "slow"]
fn signals_stop_a_node_in_order_or_leave_it_running() {
    let mut cluster = Cluster::serving(1);
    for signal in [Signal::TERM, Signal::INT, Signal::QUIT] {
        for ignored in [Signal::HUP, Signal::USR1, Signal::USR2] {
            cluster.nodes[0].process().signal(ignored);
        }
        block_on(async { cluster.nodes[0].conn().put_surely("stops/after", "signals").await });
        cluster.nodes[0].process().signal(signal);
        let (code, log) = cluster.nodes[0].ends();
        assert_eq!(code, 0, "{signal:?}: {log}");
        assert!(log.trim_end().ends_with("stopped"), "{log}");
        cluster.nodes[0].start();
        block_on(cluster.wait_serving());
    }
}

/// Regression test: a node exited when it could not write a log message.
#[test]
fn a_node_serves_whatever_happens_to_its_log() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].log = "/dev/full".into();
    cluster.nodes[0].extra = vec!["--log-level".into(), "debug".into()];
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        cluster.nodes[0].conn().put_surely("stops/log", "lost").await;
    });
    cluster.nodes[0].process().signal(Signal::TERM);
    assert_eq!(cluster.nodes[0].process().exit_code(STOP_PATIENCE).unwrap(), 0);
}
