//! Goal: `Defragment` and a physical compaction free the space before they return, keep what a reader or a
//! member needs, and block no client.
//! Method: automatic gc is off, and the tests measure the files directly after each call.

use std::path::Path;
use std::time::Duration;

use futures::future::join_all;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::{self, AlarmType, request_op};
use nezha_api::v1::ScanRequest;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually, retry};
use tonic::{Request, Status};

use crate::harness::collection::{assert_filled, fill, fill_value, with_small_segments};
use crate::harness::load::Ledger;

const SEED: u64 = 53;
const MIB: u64 = 1 << 20;

fn manual(members: usize) -> Cluster {
    let cluster = Cluster::new(members).with_options(&["--gc=manual"]);
    if members > 1 { cluster.steady() } else { cluster }
}

fn file_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| file_bytes(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

fn at_most(node: &Node, bytes_max: u64) -> Result<(), String> {
    let bytes = file_bytes(&node.dir);
    (bytes <= bytes_max)
        .then_some(())
        .ok_or(format!("{bytes} bytes of files"))
}

async fn status(node: &Node) -> etcd::StatusResponse {
    let mut client = MaintenanceClient::new(node.conn().channel());
    client.status(etcd::StatusRequest {}).await.unwrap().into_inner()
}

/// Compacts all but the last `kept` revisions, and returns the compacted one.
async fn compact(node: &Node, kept: i64, physical: bool) -> i64 {
    let revision = status(node).await.header.unwrap().revision - kept;
    let request = etcd::CompactionRequest { revision, physical };
    KvClient::new(node.conn().channel())
        .compact(request)
        .await
        .unwrap();
    revision
}

async fn defrag_within(node: &Node, timeout: Duration) -> Result<(), Status> {
    let mut request = Request::new(etcd::DefragmentRequest {});
    request.set_timeout(timeout);
    MaintenanceClient::new(node.conn().channel())
        .defragment(request)
        .await
        .map(drop)
}

async fn defrag(node: &Node) {
    defrag_within(node, 2 * SERVING_PATIENCE).await.unwrap();
}

/// All garbage is in the active log segment, and in a bucket that the compaction covers in part.
#[test]
#[ignore = "slow"]
fn a_physical_compaction_frees_the_called_member_and_defrag_the_others() {
    let mut cluster = manual(3).start_and_serve();
    block_on(async {
        fill(&cluster, SEED, 50, 1..=24).await;
        cluster.wait_caught_up().await;
        let leader = cluster.leader().await;
        let follower = &cluster.nodes[(leader + 1) % 3];
        assert!(
            status(follower).await.db_size_in_use > 10_000_000,
            "the history is in use"
        );
        let revision = compact(follower, 50, true).await;
        at_most(follower, 2 * MIB).unwrap();
        let before = status(&cluster.nodes[leader]).await;
        assert!(before.db_size > 5 * before.db_size_in_use, "{before:?}");
        for node in &cluster.nodes {
            defrag(node).await;
            at_most(node, 2 * MIB).unwrap();
            let after = status(node).await;
            assert!(
                (900_000..=after.db_size).contains(&after.db_size_in_use),
                "{after:?}"
            );
            assert!(after.db_size < after.db_size_in_use * 5 / 4, "{after:?}");
            let past = etcd::RangeRequest {
                key: "fill/00007".into(),
                revision,
                ..Default::default()
            };
            let past = KvClient::new(node.conn().channel()).range(past).await.unwrap();
            assert!(past.get_ref().kvs[0].value == fill_value(SEED, "fill/00007", 23));
        }
        assert_filled(&cluster, SEED, 50, 24).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn the_log_stays_for_a_dead_member_until_it_returns() {
    let mut cluster = manual(3).start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let dead = (leader + 1) % 3;
        cluster.nodes[dead].kill();
        fill(&cluster, SEED, 50, 1..=10).await;
        compact(&cluster.nodes[leader], 0, true).await;
        at_most(&cluster.nodes[leader], 4 * MIB).unwrap_err();
        cluster.nodes[dead].start();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        defrag(&cluster.nodes[leader]).await;
        at_most(&cluster.nodes[leader], MIB).unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn an_open_scan_keeps_its_values_and_little_garbage_is_not_copied() {
    let cluster = manual(1).start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        fill(&cluster, SEED, 2000, 1..=1).await;
        fill(&cluster, SEED, 50, 1..=1).await;
        compact(node, 0, true).await;
        assert_eq!(node.conn().gc_status().await.unwrap().bytes_copied, 0);
        let mut scan = node
            .conn()
            .kv()
            .scan(ScanRequest::default())
            .await
            .unwrap()
            .into_inner();
        let mut rows = scan.message().await.unwrap().unwrap().rows;
        fill(&cluster, SEED, 2000, 2..=2).await;
        compact(node, 0, true).await;
        at_most(node, 30 * MIB).unwrap_err();
        while let Some(chunk) = scan.message().await.unwrap() {
            rows.extend(chunk.rows);
        }
        assert!(rows[1999].value == fill_value(SEED, "fill/01999", 1));
        defrag(node).await;
        at_most(node, 20 * MIB).unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn concurrent_calls_end_while_clients_write() {
    let mut cluster = with_small_segments(Cluster::new(1), &["--space-floor-bytes=8MiB"]).start_and_serve();
    block_on(async {
        let ledger = Ledger::of_overwrites(SEED, 50);
        let node = &cluster.nodes[0];
        let churn = ledger.start(&cluster.nodes, 4, |_| 9_000);
        for _ in 0..3 {
            churn.wait_acknowledged(300, SERVING_PATIENCE).await;
            tokio::join!(compact(node, 5, true), join_all((0..20).map(|_| defrag(node))));
        }
        churn.stop().await;
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn paused_gc_is_an_error_and_a_timeout_does_not_stop_the_work() {
    let cluster = manual(1).start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        node.conn().gc_pause().await.unwrap();
        let error = defrag_within(node, SERVING_PATIENCE).await.unwrap_err();
        assert!(error.message().contains("kvctl gc resume"), "{error}");
        node.conn().gc_resume().await.unwrap();
        fill(&cluster, SEED, 500, 1..=3).await;
        compact(node, 1, false).await;
        // Repeated, because such a call may expire before it arrives.
        eventually("free space", SERVING_PATIENCE, || async {
            let _ = defrag_within(node, Duration::from_millis(10)).await;
            at_most(node, 6 * MIB)
        })
        .await;
    });
}

#[test]
#[ignore = "slow"]
fn the_index_shrinks_after_a_delete_of_inline_values() {
    let cluster = manual(1).start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        let mut kv = KvClient::new(node.conn().channel());
        for batch in 0..200 {
            let put = |n| etcd::RequestOp {
                request: Some(request_op::Request::RequestPut(etcd::PutRequest {
                    key: format!("k{batch}/{n}").into(),
                    value: vec![7; 120].into(),
                    ..Default::default()
                })),
            };
            kv.txn(etcd::TxnRequest {
                success: (0..100).map(put).collect(),
                ..Default::default()
            })
            .await
            .unwrap();
        }
        defrag(node).await;
        at_most(node, 2 * MIB).unwrap_err();
        let all = etcd::DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        };
        kv.delete_range(all).await.unwrap();
        node.conn().put("last", "").await.unwrap();
        compact(node, 0, true).await;
        at_most(node, MIB / 2).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn compact_defrag_and_disarm_end_a_lack_of_space() {
    let mut cluster = manual(1).with_options(&["--disk-reserve-bytes=16MiB", "--admission-timeout=300ms"]);
    let disk = LoopDisk::new(cluster.root(), "disk", 160).unwrap();
    cluster.nodes[0].dir = disk.data();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let node = &cluster.nodes[0];
        let conn = cluster.nodes[0].conn();
        fill(&cluster, SEED, 100, 1..=40).await;
        super::space::fill(disk.path(), 15 * MIB);
        eventually("a rejected put", SERVING_PATIENCE, || async {
            conn.put("a", "1").await.err().ok_or("accepted".to_owned())
        })
        .await;
        let alarm = async |action: AlarmAction| {
            let request = etcd::AlarmRequest {
                action: action.into(),
                member_id: 1,
                alarm: AlarmType::Nospace.into(),
            };
            MaintenanceClient::new(conn.channel())
                .alarm(request)
                .await
                .unwrap();
        };
        alarm(AlarmAction::Activate).await;
        // The leader may have compacted already, to shorten the history.
        let revision = status(node).await.header.unwrap().revision;
        retry("a delete", || conn.delete("fill/00099")).await;
        assert!(compact(node, 0, false).await > revision);
        defrag(node).await;
        at_most(node, 2 * MIB).unwrap();
        alarm(AlarmAction::Deactivate).await;
        conn.put("a", "2").await.unwrap();
        assert_filled(&cluster, SEED, 99, 40).await;
    });
    cluster.kill_and_check();
}
