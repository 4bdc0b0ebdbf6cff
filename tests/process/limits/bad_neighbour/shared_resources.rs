//! Goal: a client cannot take the leader's memory, the time of apply or the threads from other clients, also
//! with requests that need more preparation than those in the table of the bad neighbour.
//! Method: one regression test for each resource.

use std::time::Instant;

use futures::future::join_all;
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use nezha_api::v1::HashRequest;
use nezha_api::v1::maintenance_service_client::MaintenanceServiceClient;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};
use nezha_jepsen::neighbour::Window;
use rustix::process::Signal;
use tokio::task::JoinSet;

use super::connections::{TICK, call, connect};
use super::stage::{GROWTH_BYTES_MAX, small_cluster};
use crate::limits::large_ranges::txn_of;
use crate::operations::monitoring::metric;

fn put(key: String) -> Operation {
    Operation::RequestPut(PutRequest {
        key: key.into(),
        ..PutRequest::default()
    })
}

fn delete_all() -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    }
}

/// Regression: each stream loaded the whole revision, and kept it while it waited for memory.
#[test]
#[ignore = "slow"]
fn watches_that_wait_for_memory_hold_no_events() {
    const STREAMS: u64 = 80;
    let mut cluster = small_cluster(1).start_and_serve();
    let node = &mut cluster.nodes[0];
    block_on(async {
        let mut kv = KvClient::new(node.conn().channel());
        for batch in 0..40 {
            kv.txn(txn_of((0..128).map(|n| put(format!("{batch}/{n:01500}")))))
                .await
                .unwrap();
        }
        let deleted = kv.delete_range(delete_all()).await.unwrap().into_inner();
        let create = WatchCreateRequest {
            range_end: "\0".into(),
            start_revision: deleted.header.unwrap().revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        let before = node.process().anonymous_bytes().unwrap();
        let mut neighbour = connect(&node.client, Window::Zero).await;
        for _ in 0..STREAMS {
            call(&mut neighbour, "/etcdserverpb.Watch/Watch", &request, false);
        }
        let started = Instant::now();
        while metric(node, "nezha_watch_history_reads_total").await.unwrap() < STREAMS {
            assert!(
                started.elapsed() < 4 * SERVING_PATIENCE,
                "the watches do not read"
            );
            neighbour.exchange(10 * TICK).await.unwrap();
        }
        let growth = node.process().anonymous_bytes().unwrap().saturating_sub(before);
        assert!(
            growth < GROWTH_BYTES_MAX,
            "the member has grown by {growth} bytes"
        );
    });
}

/// Regression: the leader kept the unread responses, and the client its connection.
#[test]
#[ignore = "slow"]
fn a_cut_off_at_the_leader_closes_the_connection_at_the_follower() {
    let cluster = small_cluster(3).start_and_serve();
    block_on(async {
        let position = cluster.leader().await;
        let leader = &cluster.nodes[position];
        let follower = &cluster.nodes[(position + 1) % 3];
        leader.conn().put_surely("key", vec![7; 1 << 20]).await;
        let get = Operation::RequestRange(RangeRequest {
            key: "key".into(),
            ..RangeRequest::default()
        });
        let request = txn_of([put("other".into()), get]);
        let mut neighbour = connect(&follower.client, Window::Zero).await;
        for _ in 0..200 {
            call(&mut neighbour, "/etcdserverpb.KV/Txn", &request, true);
        }
        // With these connections, the value exceeds an equal part of the budget, so the victim waits for it.
        let idle = Vec::from_iter((0..70).map(|_| leader.conn()));
        for conn in &idle {
            conn.get("absent").await.unwrap();
        }
        let victim = async {
            loop {
                idle[0].get("key").await.unwrap();
                tokio::time::sleep(5 * TICK).await;
            }
        };
        let error = tokio::select! {
            ended = neighbour.exchange(SERVING_PATIENCE) => ended.expect_err("the follower must cut it off"),
            () = victim => unreachable!(),
        };
        assert!(error.to_string().contains("on the leader"), "{error}");
    });
}

/// Regression: thousands of small requests queued minutes of work for apply.
#[test]
fn a_connection_proposes_few_commands_that_scan_a_range() {
    let mut cluster = small_cluster(2).start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let mut neighbour = connect(&cluster.nodes[leader].client, Window::Open).await;
        cluster.nodes[1 - leader].process().signal(Signal::STOP);
        for _ in 0..100 {
            call(
                &mut neighbour,
                "/etcdserverpb.KV/DeleteRange",
                &delete_all(),
                true,
            );
        }
        neighbour.exchange(25 * TICK).await.unwrap();
        let pending = metric(&cluster.nodes[leader], "etcd_server_proposals_pending").await;
        cluster.nodes[1 - leader].process().signal(Signal::CONT);
        assert!(pending.unwrap() <= 8, "{pending:?}");
    });
}

/// Regression: two such hashes blocked all others, and the check of the replicas, for up to an hour.
#[test]
fn hashes_that_wait_for_a_log_index_do_not_block_other_hashes() {
    let cluster = small_cluster(1).start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        let mut neighbour = connect(&node.client, Window::Open).await;
        let request = HashRequest {
            applied_index: 1 << 40,
            ..HashRequest::default()
        };
        for _ in 0..20 {
            call(
                &mut neighbour,
                "/nezha.v1.MaintenanceService/Hash",
                &request,
                true,
            );
        }
        neighbour.exchange(25 * TICK).await.unwrap();
        let mut victim = MaintenanceServiceClient::new(node.conn().channel());
        victim.hash(HashRequest::default()).await.unwrap();
    });
}

/// Regression: the few reads of other clients kept all threads of a burst alive, and with them 130 MiB.
#[test]
#[ignore = "slow"]
fn the_threads_of_a_burst_end_although_other_clients_read() {
    const EXTRA_THREADS_MAX: usize = 8;
    let mut cluster = Cluster::new(1).plaintext().start_and_serve();
    let node = &mut cluster.nodes[0];
    let tasks = format!("/proc/{}/task", node.process().pid());
    let threads = || std::fs::read_dir(&tasks).unwrap().count();
    block_on(async {
        let conn = node.conn();
        for first in (0..10_000).step_by(100) {
            join_all((first..first + 100).map(|n| conn.put_surely(format!("key/{n}"), ""))).await;
        }
        let threads_max = threads() + EXTRA_THREADS_MAX;
        let started = Instant::now();
        // Each of these ranges occupies a thread while it visits all keys.
        let filtered = RangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            min_mod_revision: i64::MAX,
            ..RangeRequest::default()
        };
        let mut burst = JoinSet::new();
        for _ in 0..48 {
            let mut client = KvClient::new(conn.channel());
            let range = filtered.clone();
            burst.spawn(async move { while client.range(range.clone()).await.is_ok() {} });
        }
        while threads() < threads_max + EXTRA_THREADS_MAX {
            assert!(started.elapsed() < SERVING_PATIENCE, "the burst does not start");
            tokio::time::sleep(TICK).await;
        }
        burst.shutdown().await;
        // With a limit, even an empty range is read on a thread.
        let empty = RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit: 1,
            ..RangeRequest::default()
        };
        while threads() > threads_max {
            assert!(
                started.elapsed() < SERVING_PATIENCE,
                "{} threads remain",
                threads()
            );
            KvClient::new(conn.channel()).range(empty.clone()).await.unwrap();
            tokio::time::sleep(TICK).await;
        }
    });
}
