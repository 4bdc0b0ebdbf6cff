//! Goal: every way to write a value compresses it, no client can tell, and `--compression` may change at any
//! restart.
//! Method: the tests write compressible values, read them back, and compare the two sizes in the status.

use bytes::Bytes;
use nezha_api::etcd::compare::{CompareTarget, TargetUnion};
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::watch_client::WatchClient;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{Compare, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest, WatchRequest};
use nezha_api::v1::pipeline_service_client::PipelineServiceClient;
use nezha_api::v1::{self, PipelineRequest, ScanRequest, pipeline_request};
use nezha_jepsen::cluster::{Cluster, Node, block_on};
use tokio_stream::StreamExt;

use crate::failover::write_ids::wait_for_ids;
use crate::limits::large_ranges::txn_of;
use crate::operations::monitoring::metric;

/// Sizes that an async worker handles itself, and that go to a blocking thread.
const SIZES: [usize; 2] = [4 << 10, 300 << 10];

/// Returns `len` bytes of text that starts with `label`.
pub fn text(label: &str, len: usize) -> Bytes {
    let lines = (0..).flat_map(|line| format!("{label}, line {}\n", line % 50).into_bytes());
    lines.take(len).collect()
}

async fn saved_bytes(node: &Node) -> u64 {
    let status = node.conn().status().await.unwrap();
    status.original_bytes - status.live_bytes
}

fn etcd_put(key: &'static str, value: &Bytes) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.clone(),
        ..PutRequest::default()
    }
}

/// Writes `value` to the keys `a` to `d`, each in another way, and checks that each write was compressed.
async fn write_in_each_way(node: &Node, value: &Bytes) {
    let conn = node.conn();
    let mut etcd = KvClient::new(conn.channel());
    let assert_compressed = async |values: u64| {
        let saved = saved_bytes(node).await;
        let len = value.len() as u64;
        assert!(
            saved > values * len - len * 3 / 4 && saved < values * len,
            "{saved} of {values} values"
        );
    };
    conn.put("a", value.clone()).await.unwrap();
    assert_compressed(1).await;
    etcd.put(etcd_put("b", value)).await.unwrap();
    assert_compressed(2).await;
    let if_a_has_the_value = Compare {
        key: "a".into(),
        target: CompareTarget::Value.into(),
        target_union: Some(TargetUnion::Value(value.clone())),
        ..Compare::default()
    };
    let txn = TxnRequest {
        compare: vec![if_a_has_the_value],
        ..txn_of([Operation::RequestPut(etcd_put("c", value))])
    };
    assert!(etcd.txn(txn).await.unwrap().into_inner().succeeded);
    assert_compressed(3).await;
    let put = PipelineRequest {
        operation: Some(pipeline_request::Operation::Put(v1::PutRequest {
            key: "d".into(),
            value: value.clone(),
            ..v1::PutRequest::default()
        })),
        ..PipelineRequest::default()
    };
    let mut pipeline = PipelineServiceClient::new(conn.channel());
    let mut responses = pipeline
        .pipeline(tokio_stream::iter([put]))
        .await
        .unwrap()
        .into_inner();
    responses.message().await.unwrap().unwrap();
    assert_compressed(4).await;
}

#[test]
fn clients_see_only_the_original_values_and_sizes() {
    let mut cluster = Cluster::new(1).steady().plaintext().start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        wait_for_ids(&cluster).await;
        let conn = node.conn();
        let mut etcd = KvClient::new(conn.channel());
        for len in SIZES {
            let value = text("v", len);
            write_in_each_way(node, &value).await;
            let got = conn.get("a").await.unwrap();
            let metadata = got.metadata.unwrap();
            assert!(got.value == value && metadata.value_bytes == Some(len as u64));
            let (rows, _) = conn.scan(ScanRequest::default()).await.unwrap();
            assert!(rows.len() == 4 && rows.iter().all(|row| row.value == value));
            let stored = metric(node, "nezha_data_stored_bytes").await.unwrap();
            let original = metric(node, "nezha_data_original_bytes").await.unwrap();
            assert!(
                original > 4 * len as u64 && stored < original / 4,
                "{stored} of {original}"
            );

            for key in ["a", "b", "c", "d"] {
                conn.delete(key).await.unwrap();
            }
            assert_eq!(saved_bytes(node).await, 0);
            let past = RangeRequest {
                key: "a".into(),
                revision: metadata.mod_revision.cast_signed(),
                ..RangeRequest::default()
            };
            let create = WatchCreateRequest {
                key: "a".into(),
                start_revision: past.revision,
                prev_kv: true,
                ..WatchCreateRequest::default()
            };
            assert!(etcd.range(past).await.unwrap().into_inner().kvs[0].value == value);
            let request = WatchRequest {
                request_union: Some(RequestUnion::CreateRequest(create)),
            };
            let requests = tokio_stream::iter([request]).chain(tokio_stream::pending());
            let mut watch = WatchClient::new(conn.channel())
                .watch(requests)
                .await
                .unwrap()
                .into_inner();
            let mut events = Vec::new();
            while events.len() < 2 {
                events.extend(watch.message().await.unwrap().unwrap().events);
            }
            assert!(events[0].kv.as_ref().unwrap().value == value);
            assert!(events[1].prev_kv.as_ref().unwrap().value == value);
        }
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn the_codec_may_change_at_any_restart() {
    const CODECS: [&str; 3] = ["zstd", "none", "lz4"];
    let mut cluster = Cluster::new(1).steady();
    let options = cluster.nodes[0].extra.clone();
    for (number, codec) in CODECS.into_iter().enumerate() {
        cluster.nodes[0].extra = [&options[..], &[format!("--compression={codec}")]].concat();
        cluster.nodes[0].start();
        block_on(async {
            cluster.wait_serving().await;
            wait_for_ids(&cluster).await;
            let node = &cluster.nodes[0];
            let before = saved_bytes(node).await;
            node.conn().put_surely(codec, text(codec, SIZES[0])).await;
            assert_eq!(saved_bytes(node).await > before, codec != "none", "{codec}");
            for key in &CODECS[..=number] {
                assert!(
                    node.conn().get(key).await.unwrap().value == text(key, SIZES[0]),
                    "{key}"
                );
            }
        });
        cluster.nodes[0].stop();
    }
    let (code, report) = cluster.nodes[0].check();
    assert_eq!(code, 0, "{report}");
}
