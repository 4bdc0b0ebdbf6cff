//! Goal: programs written for etcd keep their guarantees on a cluster whose leader is killed.
//! Method: the crate etcd-client: compare-and-swap loops, leases, and values above etcd's limit.
//! `tests/e2e/etcd/` compares all calls with a real etcd.

use std::time::{Duration, Instant};

use etcd_client::{
    Client, Compare, CompareOp, ConnectOptions, Error, GetOptions, PutOptions, Txn, TxnOp, TxnOpResponse,
};
use nezha_api::errors::ApiError;
use nezha_api::etcd::MemberListRequest;
use nezha_api::etcd::cluster_client::ClusterClient;
use nezha_jepsen::cluster::{Cluster, block_on, eventually};
use rustix::process::Signal;
use tonic::transport::Endpoint;

use crate::auth::session::Session;

const PATIENCE: Duration = Duration::from_secs(60);

/// Connects to all members except `without`.
async fn connect(cluster: &Cluster, without: Option<usize>) -> Client {
    let nodes = cluster.nodes.iter().enumerate();
    let endpoints: Vec<String> = nodes
        .filter(|(number, _)| Some(*number) != without)
        .map(|(_, node)| node.client.clone())
        .collect();
    let options = ConnectOptions::new().with_timeout(Duration::from_secs(5));
    Client::connect(endpoints, Some(options)).await.unwrap()
}

fn cluster() -> Cluster {
    Cluster::new(3).steady().plaintext().start_and_serve()
}

/// Repeats a call until it succeeds. It must not fail before it has waited for a leader, which may take long
/// on a busy machine.
async fn succeeds_or_waits<T>(mut call: impl AsyncFnMut() -> Result<T, Error>) -> T {
    loop {
        let began = Instant::now();
        match call().await {
            Ok(done) => return done,
            Err(error) => assert!(began.elapsed() > Duration::from_millis(1400), "{error}"),
        }
    }
}

/// Regression: calls failed until there was a leader. Clients of etcd do not repeat writes, because etcd
/// waits.
#[test]
fn the_first_call_succeeds_while_the_cluster_still_starts() {
    let mut cluster = Cluster::new(3).plaintext();
    cluster.start_all();
    let node = &cluster.nodes[0].client;
    block_on(async {
        while tokio::net::TcpStream::connect(node).await.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut client = Client::connect([node], None).await.unwrap();
        succeeds_or_waits(async || client.put("first", "1", None).await).await;
    });
}

/// Regression: calls failed until the next election, because their member still knew the dead leader.
#[test]
#[ignore = "slow"]
fn calls_wait_for_the_successor_of_a_dead_leader() {
    let mut cluster = Cluster::new(3).plaintext().start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let mut client = connect(&cluster, Some(leader)).await;
        client.put("a", "1", None).await.unwrap();
        let channel = Endpoint::from_shared(format!("http://{}", cluster.nodes[(leader + 1) % 3].client));
        let cluster_client = ClusterClient::new(channel.unwrap().connect().await.unwrap());
        cluster.nodes[leader].kill();
        let read = succeeds_or_waits(async || client.get("a", None).await);
        let listed = succeeds_or_waits(async || {
            let request = MemberListRequest { linearizable: true };
            Ok(cluster_client.clone().member_list(request).await?)
        });
        let (read, listed) = tokio::join!(read, listed);
        assert_eq!(read.kvs()[0].value(), b"1");
        assert_eq!(listed.into_inner().members.len(), 3);
    });
}

/// Regression: a leader without a majority reported itself as the leader, and its reads failed only after 4.5
/// s.
#[test]
#[ignore = "slow"]
fn a_leader_without_a_majority_reports_no_leader() {
    let mut cluster = Cluster::new(3).plaintext().start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let options = ConnectOptions::new()
            .with_require_leader(true)
            .with_timeout(Duration::from_secs(3));
        let client = Client::connect([&cluster.nodes[leader].client], Some(options))
            .await
            .unwrap();
        cluster.nodes[(leader + 1) % 3].kill();
        cluster.nodes[(leader + 2) % 3].kill();
        eventually("the error `no leader`", PATIENCE, || async {
            let error = client.clone().get("a", None).await.unwrap_err().to_string();
            error.contains("etcdserver: no leader").then_some(()).ok_or(error)
        })
        .await;
        // As in etcd, Status with `hasleader` fails, too.
        let client = Client::connect([&cluster.nodes[leader].client], None).await;
        let status = client.unwrap().status().await.unwrap();
        assert_ne!(status.leader(), leader as u64 + 1);
    });
}

/// Regression: a read at a follower waited for a leader that hangs, although the other members had elected a
/// new one.
#[test]
#[ignore = "slow"]
fn a_read_at_a_follower_does_not_wait_for_a_replaced_leader() {
    let mut cluster = Cluster::new(3).plaintext().start_and_serve();
    block_on(async {
        // On a busy machine, the connection to the leader may time out before the election ends.
        for _ in 0..4 {
            let leader = cluster.leader().await;
            let follower = cluster.nodes[(leader + 1) % 3].conn().patience(PATIENCE);
            follower.put_surely("a", "1").await;
            cluster.nodes[leader].process().signal(Signal::STOP);
            let error = follower.get("a").await.err();
            let hint = error.and_then(|status| ApiError::from_status(&status).leader);
            if hint.is_none_or(|hint| hint.id != leader as u64 + 1) {
                return;
            }
            cluster.nodes[leader].process().signal(Signal::CONT);
            cluster.wait_serving().await;
        }
        panic!("each read waited for the old leader, and then redirected to it");
    });
}

/// Increments the counter by a transaction. Returns false if the outcome is unknown.
async fn increment(client: &mut Client, key: &str) -> Result<bool, Error> {
    loop {
        let read = client.get(key, None).await?;
        let (value, revision) = read.kvs().first().map_or((0, 0), |pair| {
            (
                pair.value_str().unwrap().parse::<u64>().unwrap(),
                pair.mod_revision(),
            )
        });
        let unchanged = Compare::mod_revision(key, CompareOp::Equal, revision);
        let write = TxnOp::put(key, (value + 1).to_string(), None);
        match client.txn(Txn::new().when([unchanged]).and_then([write])).await {
            Ok(response) if response.succeeded() => return Ok(true),
            Ok(_) => {}
            Err(_) => return Ok(false),
        }
    }
}

#[test]
#[ignore = "slow"]
fn compare_and_swap_loops_lose_no_increment() {
    const CLIENTS: u64 = 6;
    const INCREMENTS: u64 = 40;
    let mut cluster = cluster();
    block_on(async {
        let leader = cluster.leader().await;
        let mut loops = Vec::new();
        for _ in 0..CLIENTS {
            let mut client = connect(&cluster, Some(leader)).await;
            loops.push(tokio::spawn(async move {
                let (mut done, mut unknown) = (0, 0);
                while done + unknown < INCREMENTS {
                    match increment(&mut client, "counter").await {
                        Ok(true) => done += 1,
                        Ok(false) => unknown += 1,
                        // During the election, reads fail.
                        Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
                    }
                }
                (done, unknown)
            }));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        cluster.nodes[leader].kill();
        let (mut done, mut unknown) = (0, 0);
        for each in loops {
            let (acknowledged, open) = tokio::time::timeout(PATIENCE, each).await.unwrap().unwrap();
            done += acknowledged;
            unknown += open;
        }
        let read = connect(&cluster, Some(leader))
            .await
            .get("counter", None)
            .await
            .unwrap();
        let counter: u64 = read.kvs()[0].value_str().unwrap().parse().unwrap();
        assert!(
            (done..=done + unknown).contains(&counter),
            "{counter} after {done} increments and {unknown} with an unknown outcome"
        );
    });
}

/// A lease that its client keeps alive survives the leader. Without keep-alives it ends in time, with its
/// keys.
#[test]
#[ignore = "slow"]
fn leases_survive_the_leader_and_end_in_time() {
    const TTL: i64 = 4;
    let mut cluster = cluster();
    block_on(async {
        let leader = cluster.leader().await;
        let mut client = connect(&cluster, Some(leader)).await;
        let lease = client.lease_grant(TTL, None).await.unwrap();
        assert_eq!(lease.ttl(), TTL);
        let attached = PutOptions::new().with_lease(lease.id());
        client.put("session", "1", Some(attached)).await.unwrap();
        cluster.nodes[leader].kill();
        let kept_until = Instant::now() + Duration::from_secs(10);
        let mut last_sent = Instant::now();
        while Instant::now() < kept_until {
            let sent = Instant::now();
            if let Ok((mut keeper, mut responses)) = client.lease_keep_alive(lease.id()).await
                && keeper.keep_alive().await.is_ok()
                && let Ok(Some(response)) = responses.message().await
            {
                assert_eq!(response.ttl(), TTL, "the lease has ended too early");
                last_sent = sent;
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        let gone = loop {
            let read = client.get("session", None).await.unwrap();
            if read.kvs().is_empty() {
                break last_sent.elapsed();
            }
            assert!(last_sent.elapsed() < PATIENCE, "the lease does not end");
            tokio::time::sleep(Duration::from_millis(50)).await;
        };
        let ttl = Duration::from_secs(TTL as u64);
        assert!(gone >= ttl && gone < ttl + Duration::from_secs(10), "{gone:?}");
        let rest = client.lease_time_to_live(lease.id(), None).await.unwrap();
        assert_eq!(rest.ttl(), -1);
    });
}

/// Each member serves all calls, also those with values that etcd refuses.
#[test]
#[ignore = "slow"]
fn every_member_serves_large_values_and_transactions() {
    let cluster = cluster();
    block_on(async {
        let value = vec![7; 3 << 20];
        for (number, node) in cluster.nodes.iter().enumerate() {
            let mut client = Client::connect([&node.client], None).await.unwrap();
            let key = format!("large/{number}");
            client.put(key.as_str(), value.clone(), None).await.unwrap();
            let all = GetOptions::new().with_prefix().with_keys_only();
            let operations = [TxnOp::get(key.as_str(), None), TxnOp::get("large/", Some(all))];
            let response = client.txn(Txn::new().and_then(operations)).await.unwrap();
            let reads = response.op_responses();
            let [TxnOpResponse::Get(one), TxnOpResponse::Get(all)] = &reads[..] else {
                panic!("{reads:?}")
            };
            assert!(one.kvs()[0].value() == value);
            assert_eq!((all.count(), all.kvs()[0].value().len()), (number as i64 + 1, 0));
            let status = client.status().await.unwrap();
            assert_eq!(status.header().unwrap().member_id(), number as u64 + 1);
        }
    });
}

/// Regression: each write of the key caused another attempt, and a log entry for it.
#[test]
#[ignore = "slow"]
fn a_comparison_of_a_busy_value_needs_few_attempts() {
    const TRANSACTIONS: u64 = 20;
    let cluster = cluster();
    block_on(async {
        let mut client = connect(&cluster, None).await;
        let leader = cluster.leader().await;
        client.put("busy", "v", None).await.unwrap();
        let write = |mut client: Client| async move { while client.put("busy", "v", None).await.is_ok() {} };
        let writers = Vec::from_iter((0..32).map(|_| tokio::spawn(write(client.clone()))));
        let entries_without_change = async || {
            let status = cluster.status(leader).await;
            status.applied_index.cast_signed() - status.header.unwrap().revision.cast_signed()
        };
        let before = entries_without_change().await;
        for _ in 0..TRANSACTIONS {
            let txn = Txn::new().when([Compare::value("busy", CompareOp::Equal, "v")]);
            let response = client.txn(txn.and_then([TxnOp::put("other", "", None)])).await;
            assert!(response.unwrap().succeeded());
        }
        writers.iter().for_each(tokio::task::JoinHandle::abort);
        cluster.wait_caught_up().await;
        let conflicts = entries_without_change().await - before;
        assert!(
            conflicts < 5 * TRANSACTIONS.cast_signed(),
            "{conflicts} conflicts"
        );
    });
}

/// Regression: spaces were escaped. Erlang's client compares the bytes.
#[test]
fn the_message_of_an_error_has_plain_spaces() {
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    let request = tonic::codegen::http::Request::post("/etcdserverpb.KV/Put")
        .header("content-type", "application/grpc");
    let empty_message = tonic::body::Body::new("\0\0\0\0\0".to_owned());
    let response = block_on(async {
        Session::anonymous(&cluster.nodes[0])
            .send(request, empty_message)
            .await
    });
    assert_eq!(
        response.headers()["grpc-message"],
        "etcdserver: key is not provided"
    );
}
