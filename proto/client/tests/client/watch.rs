//! Goal: a watch returns each event once, in whole revisions, whenever its stream fails.
//! Method: the test plays the server side of each stream.

use std::time::Duration;

use futures::FutureExt;
use nezha_api::errors::{self, Reason};
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{Event, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse};
use nezha_client::{Client, ClientError, ClientOptions, Watch};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::support::{Script, Server, WatchCall, advance_clock, without_pings};

/// Timeout of the client and of the test. Only a failing test waits so long.
const PATIENCE: Duration = Duration::from_secs(20);

/// A watch, and the streams that it opens on two servers.
struct Fixture {
    watch: Watch,
    calls: mpsc::UnboundedReceiver<WatchCall>,
    _servers: [Server; 2],
}

impl Fixture {
    async fn new(start_revision: i64) -> Fixture {
        let (sender, calls) = mpsc::unbounded_channel();
        let script = || Script {
            watches: Some(sender.clone()),
            ..Script::default()
        };
        let servers = [Server::start(script()).await, Server::start(script()).await];
        let options = ClientOptions {
            timeout: PATIENCE,
            connect_timeout: PATIENCE,
            dialer: without_pings(),
            attempt_timeout: PATIENCE,
            backoff_base: Duration::from_millis(1),
            sync_interval: None,
            ..ClientOptions::default()
        };
        let client = Client::connect(servers.iter().map(|server| &server.endpoint), options).unwrap();
        let request = WatchCreateRequest {
            key: "k".into(),
            start_revision,
            ..WatchCreateRequest::default()
        };
        Fixture {
            watch: client.watch(request),
            calls,
            _servers: servers,
        }
    }

    /// Waits for a stream that starts at `start_revision`, and sends `responses`. The watch must return
    /// nothing before.
    async fn accept(&mut self, start_revision: i64, responses: Vec<WatchResponse>) -> WatchCall {
        let mut call = tokio::select! {
            call = timeout(PATIENCE, self.calls.recv()) => call.unwrap().unwrap(),
            update = self.watch.next() => panic!("unexpected {update:?}"),
        };
        assert_eq!(call.request.metadata().get("hasleader").unwrap(), "true");
        let Some(RequestUnion::CreateRequest(create)) = next_request(&mut call).await else {
            panic!("the first request must create the watch");
        };
        assert!(create.fragment && create.progress_notify);
        assert_eq!(create.start_revision, start_revision);
        for response in responses {
            call.responses.send(Ok(response)).await.unwrap();
        }
        call
    }

    /// Returns the revision of the next update, and those of its events.
    async fn next(&mut self) -> Result<(u64, Vec<i64>), ClientError> {
        let update = timeout(PATIENCE, self.watch.next()).await.unwrap()?;
        let events = update.events.into_iter();
        Ok((
            update.revision,
            events.map(|event| event.kv.unwrap().mod_revision).collect(),
        ))
    }

    /// Creates each new watch and then fails its stream with `status`, until the watch returns an error. Each
    /// stream takes an eighth of the timeout.
    async fn fail_all(&mut self, status: Status) -> ClientError {
        loop {
            tokio::select! {
                update = self.watch.next() => return update.unwrap_err(),
                Some(call) = self.calls.recv() => {
                    advance_clock(PATIENCE / 8).await;
                    let _ = call.responses.send(Ok(created(9))).await;
                    let _ = call.responses.send(Err(status.clone())).await;
                }
            }
        }
    }
}

async fn next_request(call: &mut WatchCall) -> Option<RequestUnion> {
    let request = timeout(PATIENCE, call.request.get_mut().message()).await;
    request.unwrap().ok()??.request_union
}

fn progress(revision: i64) -> WatchResponse {
    let header = ResponseHeader {
        cluster_id: 7,
        revision,
        ..ResponseHeader::default()
    };
    WatchResponse {
        header: Some(header),
        ..WatchResponse::default()
    }
}

fn created(revision: i64) -> WatchResponse {
    WatchResponse {
        created: true,
        ..progress(revision)
    }
}

/// The header is ahead of the events, as if the watch read from the history.
fn events(revisions: &[i64]) -> WatchResponse {
    let event = |&mod_revision| Event {
        kv: Some(KeyValue {
            mod_revision,
            ..KeyValue::default()
        }),
        ..Event::default()
    };
    WatchResponse {
        events: revisions.iter().map(event).collect(),
        ..progress(1000)
    }
}

fn fragment(revisions: &[i64]) -> WatchResponse {
    WatchResponse {
        fragment: true,
        ..events(revisions)
    }
}

#[tokio::test]
async fn a_watch_resumes_after_the_last_update() {
    let mut fixture = Fixture::new(0).await;
    fixture.accept(0, vec![created(5)]).await;
    assert_eq!(fixture.next().await.unwrap(), (5, vec![]));

    let call = fixture.accept(6, vec![created(9), events(&[6, 8])]).await;
    assert_eq!(fixture.next().await.unwrap(), (8, vec![6, 8]));
    let no_leader = errors::not_leader("n1", 1, None);
    call.responses.send(Err(no_leader.into())).await.unwrap();

    fixture.accept(9, vec![created(9), progress(20)]).await;
    assert_eq!(fixture.next().await.unwrap(), (20, vec![]));
    fixture.accept(21, vec![]).await;
}

#[tokio::test]
async fn fragments_are_joined_and_an_incomplete_revision_is_read_again() {
    let mut fixture = Fixture::new(3).await;
    fixture.accept(3, vec![created(9), fragment(&[3, 4])]).await;
    let all = vec![created(9), fragment(&[3, 4]), fragment(&[4]), events(&[4])];
    fixture.accept(3, all).await;
    assert_eq!(fixture.next().await.unwrap(), (4, vec![3, 4, 4, 4]));
}

/// The fault harness checks the server through the client.
#[tokio::test]
async fn wrong_responses_are_not_repaired() {
    let mut fixture = Fixture::new(3).await;
    fixture
        .accept(3, vec![created(9), progress(8), events(&[5, 5, 2])])
        .await;
    assert_eq!(fixture.next().await.unwrap(), (8, vec![]));
    assert_eq!(fixture.next().await.unwrap(), (2, vec![5, 5, 2]));
}

#[tokio::test]
async fn canceled_watches_are_errors() {
    let mut fixture = Fixture::new(3).await;
    let compacted = WatchResponse {
        canceled: true,
        compact_revision: 7,
        ..progress(9)
    };
    let refused = WatchResponse {
        canceled: true,
        cancel_reason: "the range is empty".into(),
        ..created(9)
    };
    for (responses, reason, text) in [
        (
            vec![created(9), compacted],
            Reason::RevisionCompacted,
            "starts at revision 7",
        ),
        (vec![refused], Reason::InvalidRequest, "the range is empty"),
    ] {
        let _call = fixture.accept(3, responses).await;
        let error = fixture.next().await.unwrap_err();
        assert_eq!(error.reason(), Some(reason));
        assert!(error.to_string().contains(text), "{error}");
    }
}

#[tokio::test]
async fn a_watch_gives_up_after_the_timeout_and_can_continue() {
    let mut fixture = Fixture::new(3).await;
    let start = Instant::now();
    let error = fixture.fail_all(errors::stopping("n1").into()).await;
    assert!(start.elapsed() >= PATIENCE);
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
    fixture.accept(3, vec![created(9), events(&[3])]).await;
    assert_eq!(fixture.next().await.unwrap(), (3, vec![3]));
}

#[tokio::test]
async fn canceled_calls_lose_nothing() {
    let mut fixture = Fixture::new(3).await;
    assert!(fixture.watch.next().now_or_never().is_none());
    // The stream opens although the caller does not wait.
    let call = timeout(PATIENCE, fixture.calls.recv()).await.unwrap().unwrap();
    for response in [created(9), fragment(&[3]), fragment(&[3])] {
        call.responses.send(Ok(response)).await.unwrap();
        let canceled = timeout(Duration::from_millis(20), fixture.watch.next()).await;
        assert!(canceled.is_err());
    }
    call.responses.send(Ok(events(&[3]))).await.unwrap();
    assert_eq!(fixture.next().await.unwrap(), (3, vec![3, 3, 3]));
}

#[tokio::test]
async fn a_progress_request_is_repeated_and_a_drop_cancels_the_stream() {
    let mut fixture = Fixture::new(3).await;
    fixture.watch.request_progress();
    fixture.accept(3, vec![created(9)]).await;
    let mut call = fixture.accept(3, vec![created(9), events(&[3])]).await;
    fixture.next().await.unwrap();
    let request = next_request(&mut call).await;
    assert!(matches!(request, Some(RequestUnion::ProgressRequest(_))));
    drop(fixture.watch);
    timeout(PATIENCE, call.responses.closed()).await.unwrap();
}

#[tokio::test]
async fn start_waits_for_a_member_and_the_revision_follows_the_updates() {
    // Without a start revision, the watch starts after the member's revision.
    for (start_revision, before, started) in [(0, 0, 5), (3, 2, 2)] {
        let mut fixture = Fixture::new(start_revision).await;
        assert_eq!(fixture.watch.revision(), before);
        let call = tokio::select! {
            call = fixture.calls.recv() => call.unwrap(),
            result = fixture.watch.start() => panic!("unexpected {result:?}"),
        };
        for response in [created(5), events(&[6, 7]), progress(20)] {
            call.responses.send(Ok(response)).await.unwrap();
        }
        fixture.watch.start().await.unwrap();
        assert_eq!(fixture.watch.revision(), started);
        assert_eq!(fixture.next().await.unwrap(), (7, vec![6, 7]));
        assert_eq!(fixture.watch.revision(), 7);
        assert_eq!(fixture.next().await.unwrap(), (20, vec![]));
        assert_eq!(fixture.watch.revision(), 20);
    }
}

impl Fixture {
    /// Lets the watch open a stream, which gets no response until the timeout while the caller is away.
    async fn miss_outage(&mut self) {
        let call = tokio::select! {
            call = self.calls.recv() => call.unwrap(),
            update = self.watch.next() => panic!("unexpected {update:?}"),
        };
        advance_clock(PATIENCE * 2).await;
        call.responses.closed().await;
        let tasks = tokio::runtime::Handle::current().metrics();
        // The task that opens the stream ends after its connection, and nothing else runs by then.
        while tasks.num_alive_tasks() > 0 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test]
async fn a_watch_resumes_even_if_its_caller_was_away_during_the_outage() {
    let mut fixture = Fixture::new(3).await;
    fixture.miss_outage().await;
    fixture.accept(3, vec![created(9), events(&[3])]).await;
    assert_eq!(fixture.next().await.unwrap(), (3, vec![3]));
}

#[tokio::test]
async fn a_caller_that_only_polls_learns_of_a_lasting_outage() {
    let mut fixture = Fixture::new(3).await;
    fixture.miss_outage().await;
    fixture.miss_outage().await;
    let error = fixture.next().await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
}
