//! Goal: the merged messages of `KV.RangeStream` equal the response of `KV.Range`, on each member. A stream
//! has one revision, and needs little memory if its client stops reading.
//! Method: the calls that Kubernetes 1.37 makes, and the crate etcd-client, which has etcd's own messages.

use std::time::Duration;

use etcd_client::GetOptions;
use futures::TryStreamExt;
use futures::future::join_all;
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::{CompactionRequest, RangeRequest, RangeResponse, RangeStreamResponse};
use nezha_jepsen::cluster::{Cluster, Conn, block_on};
use prost::Message;
use tonic::{Code, Status, Streaming};

use super::large_ranges::{all_keys, client, fill, key, value};
use crate::api::followers::slow_down;
use crate::harness::membership::wait_logged;

type Change<'a> = &'a dyn Fn(&mut RangeRequest);

fn request(change: Change) -> RangeRequest {
    let mut range = all_keys();
    change(&mut range);
    range
}

/// Merges the remaining messages, and checks the fields of each.
async fn merge(stream: Streaming<RangeStreamResponse>) -> Result<RangeResponse, Status> {
    let messages = stream.map_ok(|message| message.range_response.unwrap());
    let messages: Vec<RangeResponse> = messages.try_collect().await?;
    let (last, others) = messages.split_last().unwrap();
    for message in others {
        assert_eq!((message.header, message.more, message.count), (None, false, 0));
    }
    for message in &messages {
        // Kubernetes fails a list after a message without keys, unless no keys follow.
        assert!(!message.kvs.is_empty() || others.is_empty() && !last.more);
        assert!(message.kvs.len() == 1 || message.encoded_len() <= 1 << 20);
    }
    let kvs = messages.iter().flat_map(|message| message.kvs.clone()).collect();
    Ok(RangeResponse { kvs, ..*last })
}

async fn read(conn: &Conn, range: RangeRequest) -> Result<RangeResponse, Status> {
    merge(client(conn).range_stream(range).await?.into_inner()).await
}

/// Starts a stream of all keys, and reads only its first message.
async fn open(conn: &Conn) -> Streaming<RangeStreamResponse> {
    let mut stream = client(conn).range_stream(all_keys()).await.unwrap().into_inner();
    stream.message().await.unwrap().unwrap();
    stream
}

/// Overwrites a key, and returns the new revision.
async fn overwrite(conn: &Conn, number: usize) -> i64 {
    let put = conn.put(key(number), "new").await.unwrap();
    put.header.unwrap().revision.cast_signed()
}

async fn compact(conn: &Conn, revision: i64) {
    let physical = false;
    client(conn)
        .compact(CompactionRequest { revision, physical })
        .await
        .unwrap();
}

#[test]
#[ignore = "slow"]
fn the_messages_of_a_stream_add_up_to_the_response_of_a_range() {
    const KEYS: usize = 3000;
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let len = |number| match number {
            20 => 2 << 20,
            21..30 => 100_000,
            _ => [0, 1, 127, 128, 3000][number % 5],
        };
        fill(&conn, KEYS, len).await;
        let past = overwrite(&conn, 0).await;
        overwrite(&conn, 1).await;
        overwrite(&conn, KEYS).await;
        compact(&conn, past).await;
        let changes: [Change; _] = [
            &|_| {},
            &|range| range.limit = 1,
            &|range| range.limit = 21,
            &|range| range.limit = KEYS as i64,
            &|range| range.limit = KEYS as i64 + 1,
            &|range| (range.limit, range.revision) = (-1, -1),
            &|range| (range.limit, range.revision) = (500, past),
            &|range| (range.key, range.limit, range.revision) = (key(500), 500, past),
            &|range| range.revision = past,
            &|range| range.revision = past - 1,
            &|range| range.revision = past + 3,
            &|range| (range.keys_only, range.limit) = (true, 7),
            &|range| (range.count_only, range.limit) = (true, 7),
            &|range| (range.serializable, range.sort_order) = (true, SortOrder::Ascend.into()),
            &|range| (range.sort_target, range.limit) = (SortTarget::Mod.into(), 5),
            &|range| range.sort_order = 9,
            &|range| range.key = "".into(),
            &|range| range.key = "kz".into(),
            &|range| range.range_end = "a".into(),
            &|range| range.range_end = "\0".into(),
            &|range| (range.key, range.range_end) = (key(20), "".into()),
        ];
        let describe = |status: Status| (status.code(), status.message().to_owned());
        for range in changes.map(request) {
            let whole = client(&conn).range(range.clone()).await;
            let whole = whole.map(tonic::Response::into_inner).map_err(describe);
            assert!(
                read(&conn, range.clone()).await.map_err(describe) == whole,
                "{range:?}"
            );
        }
        let unsupported: [Change; _] = [
            &|range| range.sort_order = SortOrder::Descend.into(),
            &|range| {
                range.set_sort_order(SortOrder::Ascend);
                range.set_sort_target(SortTarget::Mod);
            },
            &|range| range.min_mod_revision = 1,
        ];
        for range in unsupported.map(request) {
            assert_eq!(read(&conn, range).await.unwrap_err().code(), Code::Unimplemented);
        }

        let etcd = etcd_client::Client::connect([&cluster.nodes[0].client], None).await;
        let prefix = Some(GetOptions::new().with_prefix());
        let stream = etcd.unwrap().kv_client().get_stream("k", prefix).await;
        let lengths = stream.unwrap().map_ok(|message| message.kvs().len());
        let lengths: Vec<usize> = lengths.try_collect().await.unwrap();
        assert_eq!(lengths.iter().sum::<usize>(), KEYS + 1);
    });
}

#[test]
#[ignore = "needs root"]
fn a_follower_streams_all_acknowledged_writes() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let _slow_disk = slow_down(&mut cluster, follower, Duration::from_millis(500));
        cluster.nodes[leader].conn().put_surely(key(0), "new").await;
        let range = read(&cluster.nodes[follower].conn(), all_keys()).await;
        assert_eq!(range.unwrap().count, 1);
    });
}

#[test]
#[ignore = "slow"]
fn a_stalled_stream_keeps_its_revision_and_blocks_no_other_client() {
    const KEYS: usize = 400;
    const VALUE_BYTES: usize = 100_000;
    let cluster = Cluster::new(1)
        .with_options(&["--admission-timeout=100ms", "--client-memory-bytes=64MiB"])
        .plaintext()
        .start_and_serve();
    block_on(async {
        let node = &cluster.nodes[0];
        let conn = node.conn();
        fill(&conn, KEYS, |_| VALUE_BYTES).await;
        let stalled = open(&node.conn()).await;
        let revision = overwrite(&conn, KEYS - 1).await;
        compact(&conn, overwrite(&conn, KEYS).await).await;
        let rest = merge(stalled).await.unwrap();
        assert_eq!(
            (rest.header.unwrap().revision, rest.count),
            (revision - 1, KEYS as i64)
        );
        assert!(rest.kvs.last().unwrap().value == value(KEYS - 1, VALUE_BYTES));

        // The memory suffices for at most eight threads. An API server starts many more calls at once.
        let page = request(&|range| (range.keys_only, range.limit) = (true, 10));
        for page in join_all((0..50).map(|_| read(&conn, page.clone()))).await {
            assert_eq!(page.unwrap().kvs.len(), 10);
        }
        let mut stalled = Vec::new();
        for _ in 0..9 {
            stalled.push(open(&node.conn()).await);
        }
        wait_logged(node, "client cut off").await;
    });
}

#[test]
#[ignore = "slow"]
fn a_stream_fails_after_its_lifetime() {
    let cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--scan-lifetime=1s"])
        .start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        fill(&conn, 400, |_| 100_000).await;
        let unread = client(&conn).range_stream(all_keys()).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let expired = merge(unread.into_inner()).await.map(drop).unwrap_err();
        assert_eq!(expired.code(), Code::Unavailable);
        assert!(expired.message().contains("--scan-lifetime"), "{expired}");
    });
}
