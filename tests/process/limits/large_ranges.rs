//! Goal: each member sends ranges of up to 2 GiB with little memory. They are linearizable, and equal to
//! responses that are not streamed.
//! Method: calls of the etcd API. Some tests read the bytes of a response one frame at a time, to inject a
//! fault within its message.

use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::{Buf, BufMut, Bytes};
use http_body_util::{BodyExt, Full};
use nezha_api::etcd::compare::{CompareTarget, TargetUnion};
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::response_op::Response as OperationResponse;
use nezha_api::etcd::{Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse};
use nezha_jepsen::cluster::{Cluster, Conn, block_on};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt;

use crate::api::followers::slow_down;
use crate::api::watches::WatchStream;
use crate::harness::membership::wait_logged;
use crate::harness::random::value_of;
use crate::integrity::corruption::{find, log_files};

pub fn client(conn: &Conn) -> KvClient<Channel> {
    KvClient::new(conn.channel()).max_decoding_message_size(usize::MAX)
}

pub fn key(number: usize) -> Bytes {
    format!("k{number:05}").into()
}

pub fn value(number: usize, len: usize) -> Bytes {
    value_of(1, &key(number), len).into()
}

pub fn all_keys() -> RangeRequest {
    RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..RangeRequest::default()
    }
}

pub fn txn_of(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
    let operations = operations.into_iter().map(Some);
    TxnRequest {
        success: operations.map(|request| RequestOp { request }).collect(),
        ..TxnRequest::default()
    }
}

/// Writes `keys` keys. `len` returns the length of the value for each number.
pub async fn fill(conn: &Conn, keys: usize, len: impl Fn(usize) -> usize) {
    for first in (0..keys).step_by(100) {
        let puts = (first..keys.min(first + 100)).map(|number| {
            Operation::RequestPut(PutRequest {
                key: key(number),
                value: value(number, len(number)),
                ..PutRequest::default()
            })
        });
        client(conn).txn(txn_of(puts)).await.unwrap();
    }
}

/// A response of which only the first frame was read.
struct OpenResponse {
    body: Body,
    first: Bytes,
}

impl OpenResponse {
    async fn start(conn: &Conn, method: &str, request: impl Message) -> Self {
        Self::with_timeout(conn, method, request, "60S").await
    }

    /// States a timeout, and enforces it only until the response starts, like the Rust client.
    async fn with_timeout(conn: &Conn, method: &str, request: impl Message, timeout: &str) -> Self {
        let mut message = vec![0];
        message.put_u32(request.encoded_len() as u32);
        request.encode_raw(&mut message);
        let request = http::Request::post(format!("/etcdserverpb.KV/{method}"))
            .header("content-type", "application/grpc")
            .header("grpc-timeout", timeout)
            .body(Body::new(Full::from(message)));
        let mut body = conn
            .channel()
            .oneshot(request.unwrap())
            .await
            .unwrap()
            .into_body();
        let first = body.frame().await.unwrap().unwrap().into_data().unwrap();
        Self { body, first }
    }

    /// Passes the message to `receive` in parts. Returns the status, and the number of bytes that are
    /// missing.
    async fn finish(mut self, mut receive: impl FnMut(&[u8])) -> (Status, usize) {
        self.first.advance(1);
        let mut missing = self.first.get_u32() as usize;
        let mut data = self.first;
        loop {
            receive(&data);
            missing -= data.len();
            let frame = match self.body.frame().await.unwrap() {
                Ok(frame) => frame,
                Err(reset) => return (reset, missing),
            };
            if let Some(trailers) = frame.trailers_ref() {
                return (Status::from_header_map(trailers).unwrap(), missing);
            }
            data = frame.into_data().unwrap();
        }
    }
}

#[test]
#[ignore = "slow"]
fn each_member_sends_a_range_of_any_size_with_little_memory() {
    const KEYS: usize = 10_000;
    const VALUE_BYTES: usize = 10_000;
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        fill(&cluster.nodes[0].conn(), KEYS, |_| VALUE_BYTES).await;
        cluster.wait_caught_up().await;
        // Resets the peak of the resident memory.
        cluster.stop_all();
        cluster.start_all();
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let peaks = |cluster: &mut Cluster| {
            [0, 1, 2].map(|i| cluster.nodes[i].process().peak_resident_bytes().unwrap())
        };
        let before = peaks(&mut cluster);
        let follower = cluster.nodes[(leader + 1) % 3].conn();
        let range = client(&cluster.nodes[leader].conn()).range(all_keys()).await;
        let range = range.unwrap().into_inner();
        assert_eq!(
            (range.kvs.len(), range.count, range.more),
            (KEYS, KEYS as i64, false)
        );
        for (number, pair) in range.kvs.iter().enumerate() {
            assert!(
                pair.key == key(number) && pair.value == value(number, VALUE_BYTES),
                "{number}"
            );
        }

        let repeated = |times| txn_of(vec![Operation::RequestRange(all_keys()); times]);
        let almost_2_gib = OpenResponse::start(&follower, "Txn", repeated(21)).await;
        let mut received = 0;
        let (status, missing) = almost_2_gib.finish(|part| received += part.len()).await;
        assert_eq!((status.code(), missing), (Code::Ok, 0), "{status}");
        assert!(received > 21 * KEYS * VALUE_BYTES, "{received}");
        let refused = client(&follower).txn(repeated(22)).await.unwrap_err();
        assert!(refused.message().contains("limit 2147483647"), "{refused}");
        for (before, after) in before.into_iter().zip(peaks(&mut cluster)) {
            println!(
                "peak of the resident memory: {} MiB, then {} MiB",
                before >> 20,
                after >> 20
            );
            // Most of it is for the 220,000 keys.
            assert!(after < before + (128 << 20));
        }

        // As in etcd, a response depends only on the member that sends it.
        let open = OpenResponse::start(&follower, "Range", all_keys()).await;
        cluster.nodes[leader].kill();
        let mut message = Vec::new();
        let (status, _) = open.finish(|part| message.extend_from_slice(part)).await;
        assert_eq!(status.code(), Code::Ok, "{status}");
        assert!(RangeResponse::decode(Bytes::from(message)).unwrap().kvs == range.kvs);
    });
}

/// Runs the reads of `txn` in a transaction with a nested one, so that its response is not streamed.
async fn not_streamed(client: &mut KvClient<Channel>, mut txn: TxnRequest) -> TxnResponse {
    let nested = txn_of([Operation::RequestTxn(TxnRequest::default())]).success;
    txn.success.extend(nested.clone());
    txn.failure.extend(nested);
    let mut response = client.txn(txn).await.unwrap().into_inner();
    response.responses.pop();
    response
}

#[test]
#[ignore = "slow"]
fn a_streamed_response_equals_one_that_is_not_streamed() {
    const KEYS: usize = 20_000;
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let len = |number| match number {
            0..4 => 1 << 20,
            _ => [0, 1, 100, 127, 128, 129, 1000][number % 7],
        };
        fill(&conn, KEYS, len).await;
        let past = conn.put(key(0), "old").await.unwrap().header.unwrap().revision;
        conn.put(key(0), "new").await.unwrap();
        let options: [&dyn Fn(&mut RangeRequest); 7] = [
            &|_| {},
            &|range| range.limit = 10,
            &|range| range.keys_only = true,
            &|range| range.serializable = true,
            &|range| range.revision = past.cast_signed(),
            &|range| (range.sort_order, range.limit) = (SortOrder::Descend.into(), 15_000),
            &|range| (range.sort_target, range.keys_only) = (SortTarget::Value.into(), true),
        ];
        let ranges = options.map(|set| {
            let mut range = all_keys();
            set(&mut range);
            range
        });
        let mut client = client(&conn);
        for range in &ranges {
            let streamed = client.range(range.clone()).await.unwrap().into_inner();
            let txn = txn_of([Operation::RequestRange(range.clone())]);
            let TxnResponse {
                header, responses, ..
            } = not_streamed(&mut client, txn).await;
            let Some(OperationResponse::ResponseRange(whole)) = responses[0].response.clone() else {
                panic!("not the response to a range");
            };
            assert!(streamed == RangeResponse { header, ..whole }, "{range:?}");
        }
        let single = |key| RangeRequest {
            key,
            ..RangeRequest::default()
        };
        let reads = ranges.into_iter().chain([key(1), key(KEYS)].map(single));
        let succeeding = txn_of(reads.map(Operation::RequestRange));
        let failing = TxnRequest {
            // The version of this key is not 0.
            compare: vec![Compare {
                key: key(1),
                ..Compare::default()
            }],
            success: Vec::new(),
            failure: succeeding.success.clone(),
        };
        for (txn, succeeds) in [(succeeding, true), (failing, false)] {
            let streamed = client.txn(txn.clone()).await.unwrap().into_inner();
            assert_eq!((streamed.succeeded, streamed.responses.len()), (succeeds, 9));
            assert!(streamed == not_streamed(&mut client, txn).await);
        }

        let mut http = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
        let range = r#"{"key": "aw==", "range_end": "bA=="}"#;
        let request = format!(
            "POST /v3/kv/range HTTP/1.0\r\nContent-Length: {}\r\n\r\n{range}",
            range.len()
        );
        http.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        http.read_to_string(&mut response).await.unwrap();
        let json: serde_json::Value =
            serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap();
        assert_eq!(json["count"], KEYS.to_string());
        for number in 1..KEYS {
            let encoded = json["kvs"][number]["value"].as_str().unwrap_or("");
            assert!(
                BASE64_STANDARD.decode(encoded).unwrap() == value(number, len(number)),
                "{number}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_follower_sends_a_large_range_only_with_all_acknowledged_writes() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        let follower = (leader + 1) % 3;
        fill(&conn, 4, |_| 1 << 20).await;
        cluster.wait_caught_up().await;
        let _slow_disk = slow_down(&mut cluster, follower, Duration::from_millis(500));
        conn.put(key(0), "new").await.unwrap();
        let range = client(&cluster.nodes[follower].conn()).range(all_keys()).await;
        assert_eq!(range.unwrap().into_inner().kvs[0].value, "new");
    });
}

#[test]
#[ignore = "slow"]
fn a_large_range_waits_until_a_client_that_does_not_read_is_cut_off() {
    let cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--admission-timeout=100ms", "--client-memory-bytes=64MiB"])
        .start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        for number in 0..2 {
            conn.put_surely(key(number), vec![0; 16 << 20]).await;
        }
        // Each response reserves 17 MiB.
        let mut unread = Vec::new();
        for _ in 0..4 {
            unread.push(OpenResponse::start(&cluster.nodes[0].conn(), "Range", all_keys()).await);
        }
        assert_eq!(
            client(&conn)
                .range(all_keys())
                .await
                .unwrap()
                .into_inner()
                .kvs
                .len(),
            2
        );
        wait_logged(&cluster.nodes[0], "client cut off").await;
    });
}

/// Regression: a response ended at the stated deadline, and kept the memory of its request, for which writes
/// and a stop wait.
#[test]
#[ignore = "slow"]
fn a_slow_client_receives_its_response_and_delays_no_other_call() {
    let mut cluster = Cluster::new(1).plaintext();
    let limits = ["--value-bytes-max=1MiB", "--client-memory-bytes=16MiB"];
    cluster.nodes[0].extra.extend(limits.map(String::from));
    let cluster = cluster.start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        for number in 0..20 {
            conn.put_surely(key(number), vec![0; 1 << 20]).await;
        }
        let mut large_request = txn_of([Operation::RequestRange(all_keys())]);
        large_request.failure = large_request.success.clone();
        large_request.compare.push(Compare {
            key: key(0),
            target: CompareTarget::Value.into(),
            target_union: Some(TargetUnion::Value(vec![0; 15 << 19].into())),
            ..Compare::default()
        });
        let slow = OpenResponse::with_timeout(&cluster.nodes[0].conn(), "Txn", large_request, "2S").await;
        conn.put("other", vec![0; 1 << 20]).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let (status, missing) = slow.finish(|_| {}).await;
        assert_eq!((status.code(), missing), (Code::Ok, 0), "{status}");
    });
}

/// Regression: a follower failed each large range with a corrupt value, although the leader had the value.
#[test]
#[ignore = "slow"]
fn a_follower_with_a_corrupt_file_serves_large_ranges() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        // More than the recent entries that a member has in memory.
        fill(&cluster.nodes[leader].conn(), 500, |_| 100_000).await;
        cluster.wait_caught_up().await;
        let spot = find(
            &log_files(&cluster.nodes[follower].dir),
            &value(50, 100_000)[..64],
        );
        // A repair would clear the mark.
        cluster.nodes[follower].conn().gc_pause().await.unwrap();
        spot.unwrap().flip();
        let mut client = client(&cluster.nodes[follower].conn());
        let range = client.range(all_keys()).await.unwrap().into_inner();
        assert!(range.kvs.len() == 500 && range.kvs[50].value == value(50, 100_000));
        assert_eq!(cluster.status(follower).await.corrupt_files.len(), 1);
    });
}

/// Regression: the second expiry closed the connection, with its watches.
#[test]
#[ignore = "slow"]
fn a_response_is_reset_after_its_lifetime() {
    const KEYS: usize = 400;
    const VALUE_BYTES: usize = 100_000;
    let cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--scan-lifetime=3s"])
        .start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        fill(&conn, KEYS, |_| VALUE_BYTES).await;
        let mut watch = WatchStream::plain(&conn).await;
        for _ in 0..2 {
            let unread = OpenResponse::start(&conn, "Range", all_keys()).await;
            tokio::time::sleep(Duration::from_secs(4)).await;
            let (status, missing) = unread.finish(|_| {}).await;
            assert!(
                status.code() == Code::Unavailable
                    && format!("{status:?}").contains("REFUSED_STREAM")
                    && missing > 0,
                "{status}, {missing}"
            );
            let retry = client(&conn).range(all_keys()).await.map(drop).unwrap_err();
            assert!(
                retry.code() == Code::Unavailable && retry.message().contains("--scan-lifetime"),
                "{retry}"
            );
        }
        conn.put_surely("k", "new").await;
        assert_eq!(watch.next_value().await, "new");
    });
}

#[test]
#[ignore = "slow"]
fn a_transaction_that_has_written_is_not_reported_as_invalid() {
    let cluster = Cluster::serving_steadily(2);
    block_on(async {
        let conn = cluster.nodes[0].conn();
        conn.put_surely("k", vec![0; 1 << 20]).await;
        // One of the members forwards the call.
        for node in &cluster.nodes {
            let put = Operation::RequestPut(PutRequest {
                key: node.name.clone().into(),
                value: "written".into(),
                ..PutRequest::default()
            });
            let reads = vec![Operation::RequestRange(all_keys()); 80];
            let txn = txn_of([put].into_iter().chain(reads));
            let status = client(&node.conn()).txn(txn).await.unwrap_err();
            assert_eq!(status.code(), Code::Unknown, "{status}");
            assert!(status.message().contains("the write took effect"), "{status}");
            assert_eq!(conn.get(&node.name).await.unwrap().value, "written");
        }
    });
}
