//! Goal: honest clients, probes and members meet no hidden limit of a connection or a port. A single
//! connection cannot make a member hold much memory, and learns why it is cut off.
//! Method: a client that writes its HTTP/2 frames itself.

use std::time::{Duration, Instant};

use bytes::Bytes;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};
use nezha_jepsen::neighbour::{GRPC, Http2Connection, Window, grpc_message};
use prost::Message;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::stage::small_cluster;
use crate::operations::monitoring::{http, metric};

pub const TICK: Duration = Duration::from_millis(20);

pub async fn connect(address: &str, window: Window) -> Http2Connection {
    Http2Connection::open(address, None, window).await.unwrap()
}

/// Starts a call with one message, and returns its id. With `ends`, no further message follows.
pub fn call(connection: &mut Http2Connection, path: &str, message: &impl Message, ends: bool) -> u32 {
    let id = connection.start(path, GRPC);
    connection.send(id, grpc_message(&message.encode_to_vec()), ends);
    id
}

pub fn start_get(connection: &mut Http2Connection) -> u32 {
    let request = RangeRequest {
        key: "key".into(),
        ..RangeRequest::default()
    };
    call(connection, "/etcdserverpb.KV/Range", &request, true)
}

fn start_watch(connection: &mut Http2Connection, key: String) -> u32 {
    let create = WatchCreateRequest {
        key: key.into(),
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    call(connection, "/etcdserverpb.Watch/Watch", &request, false)
}

/// Waits for the first message of a call.
async fn expect_response(connection: &mut Http2Connection, id: u32) {
    let started = Instant::now();
    while !connection.has_response(id) {
        assert!(connection.is_open(id), "the member has refused call {id}");
        assert!(started.elapsed() < SERVING_PATIENCE, "call {id} has no response");
        connection.exchange(TICK).await.unwrap();
    }
}

async fn expect_put(connection: &mut Http2Connection) {
    let request = PutRequest {
        key: "key".into(),
        ..PutRequest::default()
    };
    let id = call(connection, "/etcdserverpb.KV/Put", &request, true);
    expect_response(connection, id).await;
}

/// Regression: a member took 128 such resets for an attack, and closed the connection with its watches.
#[test]
fn calls_that_expire_while_a_member_pauses_do_not_close_their_connection() {
    let mut cluster = small_cluster(1).start_and_serve();
    block_on(async {
        let mut connection = connect(&cluster.nodes[0].client, Window::Open).await;
        let watch = start_watch(&mut connection, "key".into());
        expect_response(&mut connection, watch).await;
        cluster.nodes[0].process().signal(Signal::STOP);
        for id in Vec::from_iter((0..300).map(|_| start_get(&mut connection))) {
            connection.cancel(id);
        }
        connection.exchange(10 * TICK).await.unwrap();
        cluster.nodes[0].process().signal(Signal::CONT);
        expect_put(&mut connection).await;
        assert!(connection.is_open(watch));
    });
}

/// Regression: a connection had at most 4096 streams, and gRPC libraries queue further calls forever.
#[test]
#[ignore = "slow"]
fn many_watch_streams_do_not_block_the_calls_of_their_connection() {
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        let mut connection = connect(&cluster.nodes[0].client, Window::Open).await;
        let watches = Vec::from_iter((0..5000).map(|n| start_watch(&mut connection, format!("key/{n}"))));
        for watch in &watches {
            expect_response(&mut connection, *watch).await;
        }
        expect_put(&mut connection).await;
        assert!(watches.iter().all(|watch| connection.is_open(*watch)));
    });
}

/// Opens connections that make one request, and then stay idle. The member may close any of them.
async fn idle_connections(address: &str, count: usize) -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(address).await.unwrap();
        let _ = stream
            .write_all(b"GET /livez HTTP/1.1\r\nHost: kvd\r\n\r\n")
            .await;
        let response = tokio::time::timeout(SERVING_PATIENCE, stream.read(&mut [0; 1024])).await;
        assert!(
            response.is_ok(),
            "{address} neither responds nor closes the connection"
        );
        connections.push(stream);
    }
    connections
}

/// Regression: a full port closed each new connection, if all others had made a request.
#[test]
#[ignore = "slow"]
fn idle_connections_lock_out_neither_probes_nor_members() {
    const OPEN_FILES: usize = 512;
    let metrics_address = |client: &str| client.replace(":7379", ":2381");
    let mut cluster = small_cluster(3);
    for node in &mut cluster.nodes {
        node.wrap = vec!["prlimit".into(), format!("--nofile={OPEN_FILES}")];
        node.extra.push(format!(
            "--listen-metrics-urls=http://{}",
            metrics_address(&node.client)
        ));
    }
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        cluster.nodes[follower].kill();
        let (client, peer) = (
            cluster.nodes[leader].client.clone(),
            cluster.nodes[leader].peer.clone(),
        );
        let metrics = metrics_address(&client);
        let mut idle = Vec::new();
        for address in [&metrics, &client, &peer] {
            idle.extend(idle_connections(address, OPEN_FILES).await);
        }
        for address in [&metrics, &client] {
            assert_eq!(http(address, "/livez").await.0, 200, "{address}");
        }
        // For its reads and writes, the follower needs new connections to the leader.
        cluster.nodes[follower].start();
        cluster.wait_node_serving(follower).await;
        cluster.nodes[follower].conn().put("key", "value").await.unwrap();
    });
}

/// Regression: each unread frame took hundreds of bytes, and flow control counted only its payload.
#[test]
#[ignore = "slow"]
fn unread_frames_of_one_byte_take_little_memory() {
    const GROWTH_BYTES_MAX: u64 = 100 << 20;
    let mut cluster = Cluster::new(1).plaintext().start_and_serve();
    let node = &mut cluster.nodes[0];
    let before = node.process().peak_resident_bytes().unwrap();
    block_on(async {
        let mut connection = connect(&node.client, Window::Zero).await;
        let renewals = grpc_message(&LeaseKeepAliveRequest { id: 404 }.encode_to_vec()).repeat(3000);
        let flood = async {
            for _ in 0..20 {
                // The responses remain unsent, so the member stops reading this stream.
                let id = connection.start("/etcdserverpb.Lease/LeaseKeepAlive", GRPC);
                connection.send(id, renewals.clone().into(), false);
                connection.exchange(5 * TICK).await?;
                for _ in 0..50_000 {
                    connection.send(id, Bytes::from_static(&[0]), false);
                }
            }
            connection.exchange(100 * TICK).await
        };
        // The member may close the connection.
        println!("{:?}", flood.await);
    });
    let growth = node.process().peak_resident_bytes().unwrap() - before;
    assert!(
        growth < GROWTH_BYTES_MAX,
        "the member has grown by {growth} bytes"
    );
}

#[test]
#[ignore = "slow"]
fn a_slow_reader_is_cut_off_before_a_call_of_another_client_fails() {
    let cluster = small_cluster(1).start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        let victim = node.conn();
        victim.put_surely("key", vec![7; 1 << 20]).await;
        let mut slow = connect(&node.client, Window::Slow).await;
        for _ in 0..200 {
            start_get(&mut slow);
        }
        for _ in 0..100 {
            slow.exchange(TICK).await.unwrap();
        }
        // Idle connections make the value larger than an equal share, so that its get cannot use the reserve.
        let _idle = idle_connections(&node.client, 64).await;
        let read = async { while slow.exchange(TICK).await.is_ok() {} };
        let (value, ended) = tokio::join!(victim.get("key"), tokio::time::timeout(SERVING_PATIENCE, read));
        value.unwrap();
        ended.expect("the member must cut it off");
    });
}

#[test]
fn a_client_that_is_cut_off_and_the_operator_learn_the_reason() {
    const ENHANCE_YOUR_CALM: &str = "GOAWAY with code 11: ";
    let mut cluster = small_cluster(1).start_and_serve();
    let node = &mut cluster.nodes[0];
    block_on(async {
        let victim = node.conn();
        victim.put_surely("key", vec![7; 1 << 20]).await;
        let mut neighbour = connect(&node.client, Window::Zero).await;
        for _ in 0..200 {
            start_get(&mut neighbour);
        }
        neighbour.exchange(100 * TICK).await.unwrap();
        // It asks for more than its share, so that it waits.
        let mut waiting = connect(&node.client, Window::Zero).await;
        for _ in 0..30 {
            start_get(&mut waiting);
        }
        let error = tokio::select! {
            ended = neighbour.exchange(SERVING_PATIENCE) => ended.expect_err("the member must cut it off"),
            ended = waiting.exchange(2 * SERVING_PATIENCE) => panic!("{ended:?}"),
        };
        victim.get("key").await.unwrap();
        let error = error.to_string();
        let reason = error.strip_prefix(ENHANCE_YOUR_CALM);
        assert!(reason.is_some_and(|reason| !reason.is_empty()), "{error}");
        assert_eq!(metric(node, "nezha_client_cutoffs_total").await, Some(1));
    });
    node.stop();
    assert!(nezha_jepsen::cluster::process::log_of(&node.log).contains("client cut off"));
}
