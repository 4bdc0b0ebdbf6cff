//! Goal: a member reports that a write has no effect only if it can no longer commit, and returns a response
//! only to the author of the write. (I10)
//! Method: the tests create the ids, and send and resolve their writes in a chosen order.

use std::time::Duration;

use hyper_util::client::legacy::Client as HttpClient;
use hyper_util::rt::TokioExecutor;
use nezha_api::WRITE_ID_HEADER;
use nezha_api::etcd::TxnResponse;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::outcome_service_client::OutcomeServiceClient;
use nezha_api::v1::{
    BatchOperation, BatchWriteRequest, BatchWriteResponse, DeleteRangeRequest, DeleteRangeResponse,
    DeleteRequest, PrepareRequest, PrepareResponse, PutRequest, PutResponse, ResolveRequest, WriteId,
};
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{
    CALL_PATIENCE, Cluster, SERVING_PATIENCE, assert_refused, block_on, eventually, retry,
};
use prost::Message;
use rustix::process::Signal;
use serde_json::json;
use tonic::metadata::{Binary, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::auth::scenario;
use crate::auth::session::{Session, encode, number};
use crate::integrity::corruption::active_log;

const KEY: &str = "a/key";

async fn prepare(channel: Channel) -> PrepareResponse {
    let call = async || {
        OutcomeServiceClient::new(channel.clone())
            .prepare(PrepareRequest {})
            .await
    };
    retry("a log index", call).await.into_inner()
}

/// Waits until all members know a leader for new ids, and have applied the highest feature level.
pub async fn wait_for_ids(cluster: &Cluster) {
    for i in cluster.started() {
        prepare(cluster.nodes[i].conn().channel()).await;
        eventually("the highest feature level", SERVING_PATIENCE, || async {
            let status = cluster.status(i).await;
            (status.feature_level == status.feature_level_max)
                .then_some(())
                .ok_or(format!("node {i} has {}", status.feature_level))
        })
        .await;
    }
}

/// Returns an id for the current leader, and a committed log index.
async fn new_id(channel: Channel, sequence: u64) -> (WriteId, u64) {
    let PrepareResponse { header, log_index } = prepare(channel).await;
    let (term, leader_id) = header.map(|header| (header.term, header.leader_id)).unwrap();
    (
        WriteId {
            client: 7,
            sequence,
            term,
            leader_id,
            member: 0,
        },
        log_index.unwrap(),
    )
}

fn with_id<Q>(message: Q, id: WriteId) -> Request<Q> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert_bin(WRITE_ID_HEADER, MetadataValue::from_bytes(&id.encode_to_vec()));
    request
}

async fn put(channel: Channel, id: WriteId) -> Result<PutResponse, Status> {
    let put = PutRequest {
        key: KEY.into(),
        ..PutRequest::default()
    };
    let request = with_id(put, id);
    Ok(KvServiceClient::new(channel).put(request).await?.into_inner())
}

/// Returns the revision of a put; `None` if it can no longer commit.
async fn resolve(channel: Channel, write: (WriteId, u64)) -> Result<Option<u64>, Status> {
    let response = resolve_call(channel, write, "/nezha.v1.KvService/Put").await?;
    Ok(response.map(|put: PutResponse| put.mod_revision))
}

fn resolve_request(
    (id, after_index): (WriteId, u64),
    method: &str,
    timeout: Duration,
) -> Request<ResolveRequest> {
    let mut request = Request::new(ResolveRequest {
        id: Some(id),
        method: method.into(),
        after_index,
    });
    request.set_timeout(timeout);
    request
}

/// Returns the member's own response at the timeout of the call. This needs a plain HTTP/2 client, because a
/// `Channel` cancels the call at about the same time.
async fn resolve_until_timeout(address: &str, write: (WriteId, u64), method: &str) -> Result<(), Status> {
    let http = HttpClient::builder(TokioExecutor::new())
        .http2_only(true)
        .build_http();
    let origin = format!("http://{address}").parse().unwrap();
    let mut client = OutcomeServiceClient::with_origin(http, origin);
    let request = resolve_request(write, method, Duration::from_secs(3));
    let response = tokio::time::timeout(CALL_PATIENCE, client.resolve(request));
    response.await.expect("no response").map(drop)
}

async fn resolve_call<A: Message + Default>(
    channel: Channel,
    write: (WriteId, u64),
    method: &str,
) -> Result<Option<A>, Status> {
    let request = resolve_request(write, method, CALL_PATIENCE);
    let resolved = OutcomeServiceClient::new(channel).resolve(request).await?;
    Ok(resolved
        .into_inner()
        .response
        .map(|bytes| A::decode(bytes).unwrap()))
}

#[test]
#[ignore = "slow"]
fn a_late_copy_is_refused_and_apply_ignores_ids() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let conns = cluster.conns();
        let follower = (leader + 1) % 3;
        let (late, after) = new_id(conns[follower].channel(), 1).await;
        assert_eq!(
            resolve(conns[follower].channel(), (late, after)).await.unwrap(),
            None
        );
        let id = WriteId { sequence: 2, ..late };
        let of_other_leader = WriteId {
            leader_id: id.leader_id % 3 + 1,
            ..id
        };
        for conn in &conns {
            for refused in [late, of_other_leader] {
                assert_refused(
                    put(conn.channel(), refused).await,
                    Code::Unavailable,
                    "NOT_LEADER",
                );
            }
            assert!(!conn.get(KEY).await.unwrap().found);
        }

        let revision = put(conns[follower].channel(), id).await.unwrap().mod_revision;
        // A member that has not applied the write would request a fence, which refuses the second copy below.
        cluster.wait_caught_up().await;
        for conn in &conns {
            assert_eq!(
                resolve(conn.channel(), (id, after)).await.unwrap(),
                Some(revision)
            );
        }
        cluster.nodes[follower].stop();
        cluster.nodes[follower].start();
        cluster.wait_serving().await;
        let forgotten = resolve(cluster.nodes[follower].conn().channel(), (late, after)).await;
        assert!(forgotten.unwrap_err().message().contains("does not remember"));
        // Only two members remember this id, but all apply its second copy.
        put(conns[leader].channel(), id).await.unwrap();
        for conn in cluster.conns() {
            assert_eq!(conn.get(KEY).await.unwrap().metadata.unwrap().version, 2);
        }
    });
}

#[test]
#[ignore = "slow"]
fn any_member_returns_the_lost_response_of_a_batch_or_a_range_delete() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let [called, asked] = [1, 2].map(|i| cluster.nodes[(leader + i) % 3].conn());
        for key in [KEY, "a/1", "a/2"] {
            called.put_surely(key, "").await;
        }
        let operation = Some(Operation::Delete(DeleteRequest {
            key: KEY.into(),
            precondition: None,
        }));
        let batch = BatchWriteRequest {
            operations: vec![BatchOperation { operation }],
        };
        let write = new_id(called.channel(), 1).await;
        called
            .kv()
            .batch_write(with_id(batch.clone(), write.0))
            .await
            .unwrap();
        let method = "/nezha.v1.KvService/BatchWrite";
        let resolved = resolve_call(asked.channel(), write, method).await;
        let response: BatchWriteResponse = resolved.unwrap().unwrap();
        assert_eq!((response.succeeded, response.deleted), (true, 1));

        let range = DeleteRangeRequest {
            prefix: "a/".into(),
            ..DeleteRangeRequest::default()
        };
        let write = new_id(called.channel(), 2).await;
        let deleted = called.kv().delete_range(with_id(range, write.0)).await.unwrap();
        let method = "/nezha.v1.KvService/DeleteRange";
        let resolved = resolve_call(asked.channel(), write, method).await;
        let response: DeleteRangeResponse = resolved.unwrap().unwrap();
        let revision = deleted.into_inner().header.unwrap().revision;
        assert_eq!(
            (response.deleted, response.header.unwrap().revision),
            (2, revision)
        );

        // The translation keeps the id, so a copy that arrives after its fence is refused.
        let late = new_id(called.channel(), 3).await;
        assert_eq!(resolve(asked.channel(), late).await.unwrap(), None);
        let refused = called.kv().batch_write(with_id(batch, late.0)).await;
        assert_refused(refused, Code::Unavailable, "NOT_LEADER");
    });
}

/// Apply refuses the first attempt, because the compared value has changed since the leader has read it.
#[test]
#[ignore = "slow"]
fn a_transaction_with_several_attempts_has_the_outcome_of_the_last_one() {
    const METHOD: &str = "/etcdserverpb.KV/Txn";
    let mut cluster = Cluster::new(3)
        .plaintext()
        .with_options(&["--election-timeout=30s"])
        .start_and_serve();
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let conns = cluster.conns();
        let conn = &conns[leader];
        let address = cluster.nodes[leader].client.clone();
        let followers = [1, 2].map(|i| (leader + i) % 3);
        let last_index = async || conn.status().await.unwrap().last_log_index;
        let wait_beyond = async |log_index| {
            let has_grown = || async {
                (last_index().await > log_index)
                    .then_some(())
                    .ok_or(String::new())
            };
            eventually("a proposal", SERVING_PATIENCE, has_grown).await;
        };
        for (sequence, is_fenced) in [(1, false), (2, true)] {
            conn.put(KEY, "old").await.unwrap();
            let write = new_id(conn.channel(), sequence).await;
            let header = MetadataValue::<Binary>::from_bytes(&write.0.encode_to_vec());
            let header = str::from_utf8(header.as_encoded_bytes()).unwrap();
            let session = Session::anonymous(&cluster.nodes[leader]).with_header(WRITE_ID_HEADER, header);
            let compare = json!({"key": encode(KEY), "target": "VALUE", "value": encode("new")});
            let [success, failure] =
                ["success", "failure"].map(|key| json!({"request_put": {"key": encode(key)}}));
            let txn = json!({"compare": [compare], "success": [success], "failure": [failure]});
            let mut signal = |signal| followers.map(|i| cluster.nodes[i].process().signal(signal));
            signal(Signal::STOP);
            let before = last_index().await;
            let run = async {
                wait_beyond(before).await;
                let with_put = last_index().await;
                let resume = async {
                    wait_beyond(with_put).await;
                    if is_fenced {
                        let pending = resolve_until_timeout(&address, write, METHOD);
                        // The leader sets the fence before it waits for the first attempt.
                        assert_refused(pending.await, Code::DeadlineExceeded, "OUTCOME_UNKNOWN");
                    }
                    signal(Signal::CONT);
                };
                tokio::join!(session.call("KV/Txn", txn), resume).0
            };
            let (put, response) = tokio::join!(conn.put(KEY, "new"), run);
            put.unwrap();
            let resolved = resolve_call::<TxnResponse>(conns[followers[0]].channel(), write, METHOD);
            let resolved = resolved
                .await
                .unwrap()
                .map(|txn| (txn.succeeded, txn.header.unwrap().revision as u64));
            let response = response
                .ok()
                .map(|txn| (true, number(&txn["header"]["revision"])));
            assert_eq!((resolved, resolved.is_none()), (response, is_fenced));
            assert_eq!(conn.get("success").await.unwrap().metadata.unwrap().version, 1);
            assert!(!conn.get("failure").await.unwrap().found);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_write_whose_response_fails_is_not_repeated() {
    let mut cluster = Cluster::serving(1);
    block_on(async {
        cluster.nodes[0].conn().put_surely(KEY, vec![1; 10_000]).await;
        // The restart empties the cache.
        cluster.stop_all();
        cluster.start_all();
        wait_for_ids(&cluster).await;
        let output = cluster.root().join("trace");
        let node = &mut cluster.nodes[0];
        let log = active_log(&node.dir);
        let injection = "pread64,preadv,preadv2:error=EIO";
        let tracer = Tracer::inject_into(node.process().pid(), output, injection, &log).unwrap();
        let put = r#"{"key":"<a/key>","prev_kv":true}"#;
        Session::anonymous(node).call("KV/Put", put).await.unwrap_err();
        drop(tracer);
        assert_eq!(node.conn().get(KEY).await.unwrap().metadata.unwrap().version, 2);
    });
}

#[test]
fn another_user_cannot_read_a_response() {
    scenario(Cluster::new(1), async |cluster, root, _| {
        let alice = Session::with_certificate(&cluster.nodes[0], "alice").channel;
        let write = new_id(alice.clone(), 1).await;
        let revision = put(alice.clone(), write.0).await.unwrap().mod_revision;
        assert!(
            resolve(root.channel, write)
                .await
                .unwrap_err()
                .message()
                .contains("another user")
        );
        assert_eq!(resolve(alice, write).await.unwrap(), Some(revision));
    });
}
