//! Goal: each caller of a pipeline gets its own response, writes are never sent twice, and unary calls
//! replace a pipeline that cannot be used. Method: fake servers count the requests that they receive.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{self, LeaderHint};
use nezha_api::v1::pipeline_request::Operation;
use nezha_api::v1::{
    Consistency, GetResponse, OperationError, PipelineRequest, PipelineResponse, PutResponse, ResponseHeader,
    pipeline_response,
};
use nezha_client::{Client, ClientError, ClientOptions};
use parking_lot::Mutex;
use tonic::Status;

use crate::support::{Script, Server, Step, header, respond, written};

fn client(endpoints: &[&str]) -> Client {
    let options = ClientOptions {
        timeout: Duration::from_secs(30),
        attempt_timeout: Duration::from_secs(10),
        backoff_base: Duration::from_millis(1),
        backoff_max: Duration::from_millis(20),
        sync_interval: None,
        ..ClientOptions::default()
    };
    Client::connect(endpoints, options).unwrap()
}

fn response(id: u64, result: pipeline_response::Result) -> PipelineResponse {
    PipelineResponse {
        id,
        header: header(""),
        revision: 100 + id,
        result: Some(result),
    }
}

fn put_done(mod_revision: u64) -> pipeline_response::Result {
    pipeline_response::Result::Put(PutResponse {
        header: None,
        succeeded: true,
        mod_revision,
    })
}

fn get_done(value: Bytes) -> pipeline_response::Result {
    pipeline_response::Result::Get(GetResponse {
        found: true,
        value,
        ..GetResponse::default()
    })
}

fn operation_error(status: &Status) -> pipeline_response::Result {
    pipeline_response::Result::Error(OperationError {
        code: status.code().into(),
        message: status.message().to_owned(),
        details: status.details().to_vec().into(),
    })
}

fn piped(piper: impl Fn(u32, PipelineRequest) -> Step + Send + Sync + 'static) -> Script {
    Script {
        pipeline: Some(Arc::new(piper)),
        ..Script::default()
    }
}

/// Responds to each put immediately.
fn puts(_: u32, request: PipelineRequest) -> Step {
    assert!(
        matches!(request.operation, Some(Operation::Put(_))),
        "{request:?}"
    );
    Step::Respond(vec![response(request.id, put_done(7))])
}

/// The value of each key is the key. The responses come in reverse order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_get_their_own_responses_in_any_order() {
    const CALLERS: u32 = 40;
    let held = Mutex::new(Vec::new());
    let server = Server::start(piped(move |_, request| {
        let Some(Operation::Get(get)) = request.operation else {
            panic!("not a get: {request:?}");
        };
        let mut held = held.lock();
        held.push(response(request.id, get_done(get.key)));
        if held.len() == CALLERS as usize {
            Step::Respond(held.drain(..).rev().collect())
        } else {
            Step::Respond(Vec::new())
        }
    }))
    .await;
    let client = client(&[&server.endpoint]);
    let calls = (0..CALLERS).map(|n| {
        let client = client.clone();
        tokio::spawn(async move {
            let key = format!("key {n}");
            let get = client
                .get_versioned(key.clone(), Consistency::Linearizable)
                .await
                .unwrap();
            assert_eq!(get.found.unwrap().value, key);
            get.header
        })
    });
    let calls: Vec<_> = calls.collect();
    let mut revisions = Vec::new();
    for call in calls {
        let header = call.await.unwrap();
        assert_eq!(header.cluster_id, 7);
        revisions.push(header.revision);
    }
    revisions.sort_unstable();
    revisions.dedup();
    assert_eq!(
        revisions.len(),
        CALLERS as usize,
        "each response has its own revision"
    );
    assert_eq!((server.pipelines(), server.gets()), (1, 0));
}

/// The server sends a header only if it has changed, but always the revision.
#[tokio::test]
async fn response_without_a_header_has_the_last_one() {
    let server = Server::start(piped(|nth, request| {
        let response = response(request.id, put_done(u64::from(nth)));
        let header = response.header.filter(|_| nth == 1);
        Step::Respond(vec![PipelineResponse { header, ..response }])
    }))
    .await;
    let client = client(&[&server.endpoint]);
    let mut headers: Vec<ResponseHeader> = Vec::new();
    for _ in 0..2 {
        headers.push(client.put("k", "v").await.unwrap().header);
    }
    assert_eq!((headers[0].term, headers[1].term), (2, 2));
    assert!(headers.iter().all(|header| header.revision >= 100));
}

#[tokio::test]
async fn large_values_use_unary_calls() {
    let script = Script {
        put: respond(|_, _| Ok(written(""))),
        get: respond(|_, _| {
            Ok(GetResponse {
                header: header(""),
                found: true,
                value: vec![1; 2 << 20].into(),
                metadata: None,
            })
        }),
        ..piped(|_, request| {
            let too_long = operation_error(&Status::out_of_range("longer than a pipeline carries"));
            Step::Respond(vec![match request.operation {
                Some(Operation::Get(_)) => response(request.id, too_long),
                _ => response(request.id, put_done(1)),
            }])
        })
    };
    let server = Server::start(script).await;
    let client = client(&[&server.endpoint]);
    client.put("k", vec![0; 1 << 20]).await.unwrap();
    assert_eq!(server.puts(), 0, "1 MiB goes through the pipeline");
    client.put("k", vec![0; (1 << 20) + 1]).await.unwrap();
    assert_eq!(server.puts(), 1);
    let get = client
        .get_versioned("k", Consistency::Linearizable)
        .await
        .unwrap();
    assert_eq!(get.found.unwrap().value.len(), 2 << 20);
    assert_eq!(server.gets(), 1);
}

#[tokio::test]
async fn server_without_pipelines_gets_unary_calls() {
    let server = Server::with_put(respond(|_, _| Ok(written("")))).await;
    let client = client(&[&server.endpoint]);
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!(server.puts(), 3);
}

#[tokio::test]
async fn failed_operation_follows_the_leader_hint_and_keeps_the_stream() {
    let leader = Server::start(piped(puts)).await;
    let hint = leader.endpoint.clone();
    let follower = Server::start(piped(move |_, request| {
        let endpoint = hint.clone();
        let status = errors::not_leader("n1", 2, Some(LeaderHint { id: 2, endpoint }));
        Step::Respond(vec![response(request.id, operation_error(&status.into()))])
    }))
    .await;
    let client = client(&[&follower.endpoint]);
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!((follower.pipelines(), leader.pipelines()), (1, 1));
}

/// `proposed=false` in the status of the stream is not about the operations that the server has already read.
#[tokio::test]
async fn write_on_a_closed_stream_is_outcome_unknown() {
    for status in [
        errors::invalid_request("message", "too long").into(),
        errors::stopping("n1").into(),
        Status::internal("no reason at all"),
    ] {
        let ends = status.clone();
        let server = Server::start(piped(move |_, _| Step::End(ends.clone()))).await;
        let error = client(&[&server.endpoint]).put("k", "v").await.unwrap_err();
        assert!(
            matches!(error, ClientError::OutcomeUnknown { .. }),
            "{status}: {error}"
        );
        assert_eq!((server.pipelines(), server.puts()), (1, 0), "never sent twice");
    }
}

#[tokio::test]
async fn read_on_a_closed_stream_is_retried_on_a_new_one() {
    let server = Server::start(piped(|nth, request| match nth {
        1 => Step::End(Status::internal("restarted")),
        _ => Step::Respond(vec![response(request.id, get_done("v".into()))]),
    }))
    .await;
    let get = client(&[&server.endpoint])
        .get_versioned("k", Consistency::Linearizable)
        .await
        .unwrap();
    assert_eq!(get.found.unwrap().value, "v");
    assert_eq!(server.pipelines(), 2);
}

/// The id of a request that timed out is not reused before its response has arrived.
#[tokio::test]
async fn late_response_reaches_no_other_caller() {
    let late = Mutex::new(None);
    let (arrival, mut arrived) = tokio::sync::mpsc::unbounded_channel();
    let server = Server::start(piped(move |nth, request| {
        let Some(Operation::Get(get)) = request.operation else {
            panic!("not a get: {request:?}");
        };
        let response = response(request.id, get_done(get.key));
        match nth {
            1 => {
                *late.lock() = Some(response);
                arrival.send(()).unwrap();
                Step::Respond(Vec::new())
            }
            _ => Step::Respond(late.lock().take().into_iter().chain([response]).collect()),
        }
    }))
    .await;
    let client = client(&[&server.endpoint]);
    tokio::select! {
        get = client.get_versioned("first", Consistency::Linearizable) => panic!("unexpected {get:?}"),
        _ = arrived.recv() => {}
    }
    for key in ["second", "third"] {
        let get = client
            .get_versioned(key, Consistency::Linearizable)
            .await
            .unwrap();
        assert_eq!(get.found.unwrap().value, key);
    }
    assert_eq!(server.pipelines(), 1);
}

#[tokio::test]
async fn stopping_server_gets_no_new_requests() {
    let server = Server::start(piped(|nth, request| {
        Step::Respond(vec![match nth {
            1 => response(request.id, operation_error(&errors::stopping("n1").into())),
            _ => response(request.id, put_done(1)),
        }])
    }))
    .await;
    client(&[&server.endpoint]).put("k", "v").await.unwrap();
    assert_eq!(
        server.pipelines(),
        2,
        "the next attempt has a connection of its own"
    );
}
