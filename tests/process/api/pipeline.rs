//! Goal: an operation on a pipeline has the same effect as the same unary call, on the leader and on a
//! follower, while other operations are in progress. A client that does not read ends only its own stream.
//! Method: raw streams to real nodes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::pipeline_service_client::PipelineServiceClient;
use nezha_api::v1::precondition::Condition;
use nezha_api::v1::{
    Consistency, DeleteRequest, GetRequest, PipelineRequest, PipelineResponse, Precondition, PutRequest,
    pipeline_response,
};
use nezha_client::{Client, ClientError, ClientOptions};
use nezha_jepsen::cluster::{Cluster, Conn, block_on, tls};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

/// Timeout of one response.
const PATIENCE: Duration = Duration::from_secs(20);

/// One stream to one node.
struct Pipe {
    requests: mpsc::Sender<PipelineRequest>,
    answers: Streaming<PipelineResponse>,
    last_id: u64,
}

impl Pipe {
    async fn open(conn: &Conn) -> Pipe {
        let (requests, queue) = mpsc::channel(4096);
        let mut client = PipelineServiceClient::new(conn.channel()).max_decoding_message_size(2 << 20);
        let answers = client.pipeline(ReceiverStream::new(queue)).await.unwrap();
        Pipe {
            requests,
            answers: answers.into_inner(),
            last_id: 0,
        }
    }

    async fn send(&mut self, operation: Operation) -> u64 {
        self.last_id += 1;
        let request = PipelineRequest {
            write_id: None,
            id: self.last_id,
            timeout_ms: 10_000,
            operation: Some(operation),
        };
        self.requests.send(request).await.unwrap();
        self.last_id
    }

    async fn next(&mut self) -> Result<PipelineResponse, Status> {
        let next = tokio::time::timeout(PATIENCE, self.answers.message()).await;
        Ok(next
            .expect("a response before the timeout")?
            .expect("the stream is still open"))
    }

    /// Sends one operation and waits for its response. No other operation is in progress.
    async fn ask(&mut self, operation: Operation) -> pipeline_response::Result {
        let id = self.send(operation).await;
        let response = self.next().await.unwrap();
        assert_eq!(response.id, id);
        response.result.unwrap()
    }
}

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>, condition: Option<Condition>) -> Operation {
    Operation::Put(PutRequest {
        lease: 0,
        expiry: None,
        key: key.into(),
        value: value.into(),
        precondition: condition.map(|condition| Precondition {
            condition: Some(condition),
        }),
    })
}

fn get(key: impl Into<Bytes>, consistency: Consistency) -> Operation {
    Operation::Get(GetRequest {
        key: key.into(),
        consistency: consistency.into(),
        keys_only: false,
        revision: 0,
    })
}

fn delete(key: impl Into<Bytes>) -> Operation {
    Operation::Delete(DeleteRequest {
        key: key.into(),
        precondition: None,
    })
}

/// Regression: a stale get waited until an earlier linearizable get had failed.
#[test]
#[ignore = "slow"]
fn a_stale_get_does_not_wait_for_a_majority() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        cluster.wait_caught_up().await;
        let mut pipe = Pipe::open(&cluster.nodes[leader].conn()).await;
        cluster.nodes[(leader + 1) % 3].kill();
        cluster.nodes[(leader + 2) % 3].kill();
        pipe.send(get("key", Consistency::Linearizable)).await;
        // The gets must not arrive together.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let stale = pipe.send(get("key", Consistency::Stale)).await;
        assert_eq!(pipe.next().await.unwrap().id, stale);
    });
}

#[test]
#[ignore = "slow"]
fn operations_of_a_pipeline() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        for (node, conn) in cluster.conns().iter().enumerate() {
            let mut pipe = Pipe::open(conn).await;
            each_kind_does_what_its_call_does(&mut pipe, node).await;
            refusals_concern_one_operation(&mut pipe).await;
            many_at_once_are_each_answered(&mut pipe, node).await;
        }
        let conn = &cluster.conns()[leader];
        too_long_messages_end_only_their_stream(conn).await;
        large_values_are_left_to_calls(conn).await;
        metadata_has_the_size_of_the_value(conn).await;
        the_first_answer_has_the_header(conn, &cluster.nodes[leader].client).await;
    });
}

async fn metadata_has_the_size_of_the_value(conn: &Conn) {
    let mut pipe = Pipe::open(conn).await;
    // An empty value, one in the index, and one in the log.
    for size in [0, 3, 5000] {
        pipe.ask(put("sized", vec![1; size], None)).await;
        let request = GetRequest {
            key: "sized".into(),
            keys_only: true,
            ..GetRequest::default()
        };
        let pipeline_response::Result::Get(got) = pipe.ask(Operation::Get(request)).await else {
            panic!("the get has failed");
        };
        assert!(got.value.is_empty());
        assert_eq!(got.metadata.unwrap().value_bytes, Some(size as u64));
    }
}

async fn each_kind_does_what_its_call_does(pipe: &mut Pipe, node: usize) {
    let key = format!("piped/{node}");
    let pipeline_response::Result::Put(first) = pipe
        .ask(put(key.clone(), "one", Some(Condition::Absent(true))))
        .await
    else {
        panic!("not the response to a put");
    };
    assert!(first.succeeded && first.mod_revision > 0 && first.header.is_none());
    let pipeline_response::Result::Put(refused) = pipe
        .ask(put(key.clone(), "two", Some(Condition::Absent(true))))
        .await
    else {
        panic!("not the response to a put");
    };
    assert_eq!(
        (refused.succeeded, refused.mod_revision),
        (false, first.mod_revision)
    );
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let pipeline_response::Result::Get(got) = pipe.ask(get(key.clone(), consistency)).await else {
            panic!("not the response to a get");
        };
        // A follower may not have applied the put yet. A stale read then does not find the key.
        if consistency == Consistency::Linearizable {
            assert_eq!((got.found, &got.value[..]), (true, &b"one"[..]));
            assert_eq!(got.metadata.unwrap().mod_revision, first.mod_revision);
        }
    }
    let pipeline_response::Result::Delete(deleted) = pipe.ask(delete(key.clone())).await else {
        panic!("not the response to a delete");
    };
    assert!(deleted.succeeded && deleted.deleted);
    let pipeline_response::Result::Get(gone) = pipe.ask(get(key, Consistency::Linearizable)).await else {
        panic!("not the response to a get");
    };
    assert!(!gone.found);
}

async fn refusals_concern_one_operation(pipe: &mut Pipe) {
    for (operation, code) in [
        (put("", "v", None), Code::InvalidArgument),
        (put(vec![0; 9 << 10], "v", None), Code::InvalidArgument),
        (get("", Consistency::Linearizable), Code::InvalidArgument),
        (
            put("k", "v", Some(Condition::ModRevision(0))),
            Code::InvalidArgument,
        ),
    ] {
        let pipeline_response::Result::Error(failure) = pipe.ask(operation.clone()).await else {
            panic!("{operation:?} was not rejected");
        };
        assert_eq!(Code::from_i32(failure.code), code, "{operation:?}");
        assert!(!failure.message.is_empty() && !failure.details.is_empty());
    }
    let id = pipe.last_id + 1;
    pipe.last_id = id;
    let request = PipelineRequest {
        write_id: None,
        id,
        timeout_ms: 0,
        operation: None,
    };
    pipe.requests.send(request).await.unwrap();
    let response = pipe.next().await.unwrap();
    assert!(
        matches!(response.result, Some(pipeline_response::Result::Error(_))),
        "{response:?}"
    );
}

/// Sends more operations than a stream accepts at once. Each must receive exactly one response, its own.
async fn many_at_once_are_each_answered(pipe: &mut Pipe, node: usize) {
    const KEYS: u64 = 3000;
    let first = pipe.last_id + 1;
    let requests = pipe.requests.clone();
    let sending = tokio::spawn(async move {
        for n in 0..KEYS {
            let request = PipelineRequest {
                write_id: None,
                id: first + n,
                timeout_ms: 0,
                operation: Some(put(format!("many/{node}/{n}"), n.to_string(), None)),
            };
            requests.send(request).await.unwrap();
        }
    });
    let mut revisions = BTreeMap::new();
    for _ in 0..KEYS {
        let response = pipe.next().await.unwrap();
        let Some(pipeline_response::Result::Put(done)) = response.result else {
            panic!("not the response to a put: {response:?}");
        };
        assert!(done.succeeded && done.mod_revision == response.revision);
        let twice = revisions.insert(response.id, done.mod_revision);
        assert!(twice.is_none(), "request {} received two responses", response.id);
    }
    sending.await.unwrap();
    pipe.last_id = first + KEYS;
    assert_eq!(
        revisions.keys().copied().collect::<Vec<_>>(),
        (first..first + KEYS).collect::<Vec<_>>()
    );
    for n in (0..KEYS).step_by(500) {
        let pipeline_response::Result::Get(got) = pipe
            .ask(get(format!("many/{node}/{n}"), Consistency::Linearizable))
            .await
        else {
            panic!("not the response to a get");
        };
        assert_eq!(got.value, n.to_string());
        assert_eq!(got.metadata.unwrap().mod_revision, revisions[&(first + n)]);
    }
}

async fn too_long_messages_end_only_their_stream(conn: &Conn) {
    let (mut one, mut other) = (Pipe::open(conn).await, Pipe::open(conn).await);
    one.send(put("k", vec![0; 2 << 20], None)).await;
    let status = one.next().await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    assert!(status.message().contains("KvService"), "{status}");
    assert!(matches!(
        other.ask(put("k", "v", None)).await,
        pipeline_response::Result::Put(_)
    ));
}

async fn large_values_are_left_to_calls(conn: &Conn) {
    conn.put("large", vec![7; (1 << 20) + 1]).await.unwrap();
    let mut pipe = Pipe::open(conn).await;
    let pipeline_response::Result::Error(failure) = pipe.ask(get("large", Consistency::Linearizable)).await
    else {
        panic!("the pipeline returned a value of more than 1 MiB");
    };
    assert_eq!(Code::from_i32(failure.code), Code::OutOfRange);
    let longest = vec![9; 1 << 20];
    assert!(matches!(
        pipe.ask(put("longest", longest.clone(), None)).await,
        pipeline_response::Result::Put(_)
    ));
    let pipeline_response::Result::Get(got) = pipe.ask(get("longest", Consistency::Linearizable)).await
    else {
        panic!("the pipeline did not return a value of 1 MiB");
    };
    assert_eq!(got.value, longest);
}

async fn the_first_answer_has_the_header(conn: &Conn, endpoint: &str) {
    let mut pipe = Pipe::open(conn).await;
    for first in [true, false] {
        pipe.send(put("k", "v", None)).await;
        let response = pipe.next().await.unwrap();
        assert_eq!(response.header.is_some(), first, "{response:?}");
        assert!(response.revision > 0);
        if let Some(header) = response.header {
            assert_eq!(header.leader_endpoint, endpoint);
            assert_eq!(header.revision, response.revision);
        }
    }
}

/// The Rust client uses pipelines while its leader is killed. No acknowledged write may be lost.
#[test]
#[ignore = "slow"]
fn a_pipelined_client_follows_the_leader() {
    let mut cluster = Cluster::serving_steadily(3);
    let endpoints: Vec<String> = cluster.nodes.iter().map(|node| node.client.clone()).collect();
    block_on(async {
        let options = ClientOptions {
            dialer: tls::dialer(),
            ..ClientOptions::default()
        };
        let client = Client::connect(&endpoints, options).unwrap();
        let mut acknowledged = write(&client, 0..50).await;
        assert_eq!(acknowledged.len(), 50, "every write must succeed before the kill");
        let leader = cluster.leader().await;
        cluster.nodes[leader].kill();
        acknowledged.extend(write(&client, 50..100).await);
        // The client sends one write at a time, so at most one write has an unknown outcome.
        assert!(acknowledged.len() >= 99, "{} of 100", acknowledged.len());
        for key in acknowledged {
            let got = client
                .get_versioned(key.clone(), Consistency::Linearizable)
                .await
                .unwrap();
            assert_eq!(got.found.map(|found| found.value), Some(Bytes::from(key)));
        }
    });
}

/// Writes one key after the other; the value equals the key. Returns the acknowledged keys.
async fn write(client: &Client, keys: Range<u32>) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for key in keys.map(|n| format!("follow/{n}")) {
        match client.put(key.clone(), key.clone()).await {
            Ok(_) => acknowledged.push(key),
            Err(ClientError::OutcomeUnknown { .. }) => {}
            Err(other) => panic!("{key}: {other}"),
        }
    }
    acknowledged
}
