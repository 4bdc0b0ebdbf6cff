//! Goal: the client retries only requests that are safe to retry.
//! Method: fake servers count the requests that they receive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{self, LeaderHint, Reason};
use nezha_api::v1::{Consistency, GetResponse};
use nezha_client::{Client, ClientError, ClientOptions, FailureKind, PutResult};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::Status;

use crate::support::{
    Script, Server, advance_clock, closed_endpoint, hang, header, listen_apart, respond, wait_for,
    with_stopped_clock, without_pings, written,
};

/// Short retry delays; a long timeout.
fn options() -> ClientOptions {
    ClientOptions {
        timeout: Duration::from_secs(50),
        attempt_timeout: Duration::from_secs(20),
        connect_timeout: Duration::from_secs(20),
        dialer: without_pings(),
        backoff_base: Duration::from_millis(1),
        backoff_max: Duration::from_millis(20),
        sync_interval: None,
        ..ClientOptions::default()
    }
}

fn client(endpoints: &[&str]) -> Client {
    Client::connect(endpoints, options()).unwrap()
}

/// Writes a key with a new client.
async fn put_at(endpoints: &[&str]) -> Result<PutResult, ClientError> {
    client(endpoints).put("k", "v").await
}

fn not_leader(endpoint: &str) -> Status {
    errors::not_leader(
        "n1",
        2,
        Some(LeaderHint {
            id: 2,
            endpoint: endpoint.to_owned(),
        }),
    )
    .into()
}

fn value(text: &'static str) -> GetResponse {
    GetResponse {
        header: header(""),
        found: true,
        value: text.into(),
        metadata: None,
    }
}

#[tokio::test]
async fn leader_hint_is_followed_and_remembered() {
    let leader = Server::with_put(respond(|_, _| Ok(written("")))).await;
    let hint = leader.endpoint.clone();
    let follower = Server::with_put(respond(move |_, _| Err(not_leader(&hint)))).await;
    let client = client(&[&follower.endpoint]);
    for _ in 0..3 {
        let put = client.put("k", "v").await.unwrap();
        assert!(put.succeeded);
    }
    assert_eq!((follower.puts(), leader.puts()), (1, 3));
}

#[tokio::test]
async fn next_request_goes_to_the_leader_in_the_header() {
    let leader = Server::with_put(respond(|_, _| Ok(written("")))).await;
    let named = leader.endpoint.clone();
    let follower = Server::with_put(respond(move |_, _| Ok(written(&named)))).await;
    let client = client(&[&follower.endpoint]);
    for _ in 0..3 {
        client.put("k", "v").await.unwrap();
    }
    assert_eq!((follower.puts(), leader.puts()), (1, 2));
}

/// Regression: calls waited for the connect timeout at an advertised address, again after each penalty.
#[tokio::test]
async fn a_silent_address_of_the_leader_does_not_stall_calls() {
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let named = silent.local_addr().unwrap().to_string();
    let given = Server::with_put(respond(move |_, _| Ok(written(&named)))).await;
    let client = client(&[&given.endpoint]);
    let put = async || client.put("k", "v").await.unwrap();
    // The response names the leader.
    put().await;
    // Only the first call to this address waits for the connection, and only briefly.
    let wait_briefly = async {
        let (connection, _) = silent.accept().await.unwrap();
        tokio::time::advance(options().connect_timeout / 10).await;
        connection
    };
    let (_, mut connection) = with_stopped_clock(async { tokio::join!(put(), wait_briefly) }).await;
    for _ in 0..5 {
        // The client gives up its attempt to connect, and the penalty ends.
        advance_clock(Duration::from_secs(30)).await;
        connection.read_to_end(&mut Vec::new()).await.unwrap();
        (connection, _) = with_stopped_clock(async {
            put().await;
            silent.accept().await.unwrap()
        })
        .await;
    }
}

#[tokio::test]
async fn another_program_at_the_address_of_the_leader_fails_no_call() {
    let other = Server::with_put(respond(|_, _| Err(Status::unimplemented("")))).await;
    let named = other.endpoint.clone();
    let given = Server::with_put(respond(move |_, _| Ok(written(&named)))).await;
    let client = client(&[&given.endpoint]);
    while other.puts() == 0 {
        client.put("k", "v").await.unwrap();
    }
}

#[tokio::test]
async fn a_call_that_one_member_is_too_old_for_goes_to_the_others() {
    let old = Server::with_put(respond(|_, _| Err(Status::unimplemented("")))).await;
    let new = Server::with_put(respond(|_, _| Ok(written("")))).await;
    // Each client starts at a random endpoint.
    while old.puts() == 0 {
        put_at(&[&old.endpoint, &new.endpoint]).await.unwrap();
    }
    let error = put_at(&[&old.endpoint, &closed_endpoint().await])
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::Refused { .. }), "{error}");
}

#[tokio::test]
async fn retries_during_an_election() {
    let put = respond(|nth, _| {
        if nth < 4 {
            Err(errors::not_leader("n1", 2, None).into())
        } else {
            Ok(written(""))
        }
    });
    let server = Server::with_put(put).await;
    put_at(&[&server.endpoint]).await.unwrap();
    assert_eq!(server.puts(), 4);
}

#[tokio::test]
async fn write_is_retried_if_not_proposed() {
    let put = respond(|nth, _| match nth {
        1 => Err(errors::overloaded("n1", "too much in flight", Duration::from_millis(1)).into()),
        2 => Err(errors::timed_out("n1", "admission").into()),
        3 => Err(errors::stopping("n1").into()),
        _ => Ok(written("")),
    });
    let server = Server::with_put(put).await;
    put_at(&[&server.endpoint]).await.unwrap();
    assert_eq!(server.puts(), 4);
}

#[tokio::test]
async fn write_with_unknown_outcome_is_not_retried() {
    let statuses: [fn() -> Status; 7] = [
        || errors::outcome_unknown("n1", "leadership was lost").into(),
        || errors::internal("n1", "lost the leader", true).into(),
        || Status::unavailable("rejected by a proxy"),
        || Status::deadline_exceeded("too late"),
        || Status::cancelled("Timeout expired"),
        || Status::internal("h2 protocol error"),
        || Status::unknown("?"),
    ];
    for status in statuses {
        let failing = Server::with_put(respond(move |_, _| Err(status()))).await;
        let error = put_at(&[&failing.endpoint]).await.expect_err("no response");
        assert!(
            matches!(error, ClientError::OutcomeUnknown { .. }),
            "{:?}: {error:?}",
            status()
        );
        assert_eq!(failing.puts(), 1, "{:?}", status());
    }
}

/// Writes to a server that hangs. The paused clock advances only after the request has arrived.
async fn put_until_timeout(client: &Client, server: &Server, value_bytes: usize) -> ClientError {
    let put = client.put("k", vec![7; value_bytes]);
    let arrival = wait_for(server, |counts| counts.puts.load(Ordering::SeqCst) > 0);
    tokio::join!(put, arrival).0.unwrap_err()
}

#[tokio::test(start_paused = true)]
async fn write_timeout_is_outcome_unknown() {
    let server = Server::with_put(hang()).await;
    let start = Instant::now();
    let error = put_until_timeout(&client(&[&server.endpoint]), &server, 1).await;
    assert_eq!(start.elapsed().as_secs(), options().timeout.as_secs());
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error:?}");
    assert_eq!(server.puts(), 1);
}

/// A large value has more time than the timeout, but never more than the deadline.
#[tokio::test(start_paused = true)]
async fn a_large_value_extends_the_timeout_and_not_the_deadline() {
    let server = Server::with_put(hang()).await;
    let start = Instant::now();
    let options = ClientOptions {
        timeout: Duration::from_millis(100),
        deadline: Some(start + Duration::from_millis(700)),
        ..options()
    };
    let client = Client::connect([&server.endpoint], options).unwrap();
    put_until_timeout(&client, &server, 2 << 20).await;
    assert_eq!(start.elapsed(), Duration::from_millis(700));
    let late = client.put("k", "v").await.unwrap_err();
    assert!(
        matches!(&late, ClientError::Unavailable { failures } if failures.is_empty()),
        "{late:?}"
    );
}

/// Regression test: a put of 2 MiB to a closed port was silent for two minutes.
#[tokio::test(start_paused = true)]
async fn a_large_value_has_no_more_time_to_connect() {
    let client = client(&[&closed_endpoint().await]);
    let start = Instant::now();
    let error = client.put("k", vec![0; 2 << 20]).await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
    assert!(start.elapsed() <= options().timeout * 2, "{:?}", start.elapsed());
}

#[tokio::test]
async fn write_is_not_retried_shortly_before_the_deadline() {
    let server = Server::with_put(respond(|_, _| {
        Err(errors::overloaded("n1", "too much in flight", Duration::ZERO).into())
    }))
    .await;
    let options = ClientOptions {
        timeout: Duration::from_millis(600),
        ..options()
    };
    let client = Client::connect([&server.endpoint], options).unwrap();
    client.put("k", "v").await.unwrap_err();
    assert!(server.puts() > 1, "the write was not retried at all");
    let timeouts = server.counts.put_timeouts.lock();
    let shortest = timeouts.iter().min().unwrap();
    assert!(*shortest >= Duration::from_millis(50), "{shortest:?}");
}

/// A proxy receives the whole request and closes the connection. The server resolves no write.
#[tokio::test]
async fn connection_lost_after_sending_is_outcome_unknown() {
    const VALUE_BYTES: usize = 10_000;
    let server = Server::with_put(respond(|_, _| Err(errors::stopping("n1").into()))).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = listener.local_addr().unwrap().to_string();
    let requests = Arc::new(AtomicU32::new(0));
    let seen = requests.clone();
    tokio::spawn(async move {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut upstream = tokio::net::TcpStream::connect(&server.endpoint).await.unwrap();
            let mut response = [0; 4096];
            let mut received = 0;
            let mut buffer = [0; 4096];
            while received < VALUE_BYTES {
                tokio::select! {
                    Ok(count @ 1..) = socket.read(&mut buffer) => {
                        received += count;
                        if received < VALUE_BYTES {
                            upstream.write_all(&buffer[..count]).await.unwrap();
                        }
                    }
                    Ok(count @ 1..) = upstream.read(&mut response) => {
                        socket.write_all(&response[..count]).await.unwrap();
                    }
                    else => break,
                }
            }
            if received >= VALUE_BYTES {
                seen.fetch_add(1, Ordering::SeqCst);
            }
        }
    });
    let error = client(&[&endpoint])
        .put("k", vec![1; VALUE_BYTES])
        .await
        .unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error:?}");
    assert!(error.to_string().contains("connection lost"), "{error}");
    assert_eq!(requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn permanent_error_is_not_retried() {
    let put = respond(|_, _| Err(errors::value_too_large(20, 16).into()));
    let server = Server::with_put(put).await;
    let error = put_at(&[&server.endpoint]).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::ValueTooLarge));
    assert_eq!(error.api_error().unwrap().limit, Some(16));
    assert_eq!(server.puts(), 1);
}

#[tokio::test]
async fn refused_connection_is_retried_at_another_endpoint() {
    let closed = closed_endpoint().await;
    let server = Server::with_put(respond(|_, _| Ok(written("")))).await;
    // Clients start at a random endpoint: several clients cover both orders.
    for _ in 0..8 {
        put_at(&[&closed, &server.endpoint]).await.unwrap();
    }
    assert_eq!(server.puts(), 8);
}

#[tokio::test]
async fn retries_until_a_server_starts() {
    let endpoint = closed_endpoint().await;
    let client = client(&[&endpoint]);
    let writing = tokio::spawn(async move { client.put("k", "v").await });
    tokio::time::sleep(Duration::from_millis(50)).await;
    let listener = TcpListener::bind(&endpoint).await.unwrap();
    let script = Script {
        put: respond(|_, _| Ok(written(""))),
        ..Script::default()
    };
    let server = Server::start_on(listener, script);
    writing.await.unwrap().unwrap();
    assert_eq!(server.puts(), 1);
}

#[tokio::test]
async fn reconnects_after_a_server_restart() {
    let script = || Script {
        put: respond(|_, _| Ok(written(""))),
        ..Script::default()
    };
    let first = Server::start_on(listen_apart().await, script());
    let endpoint = first.endpoint.clone();
    let client = client(&[&endpoint]);
    client.put("k", "1").await.unwrap();
    drop(first);
    // The port is free after the old listener is closed.
    let listener = loop {
        match TcpListener::bind(&endpoint).await {
            Ok(listener) => break listener,
            Err(_) => tokio::time::sleep(Duration::from_millis(5)).await,
        }
    };
    let second = Server::start_on(listener, script());
    let read = client.get_versioned("k", Consistency::Linearizable).await;
    assert!(
        matches!(read, Err(ClientError::Refused { .. })),
        "the second server must respond: {read:?}"
    );
    client.put("k", "2").await.unwrap();
    assert_eq!(second.puts(), 1);
}

#[tokio::test]
async fn read_timeout_is_retried_at_another_endpoint() {
    let hanging = Server::with_get(hang()).await;
    let named = hanging.endpoint.clone();
    let get = respond(move |_, _| {
        Ok(GetResponse {
            header: header(&named),
            ..value("v")
        })
    });
    let healthy = Server::with_get(get).await;
    let client = client(&[&healthy.endpoint]);
    // The first response names the hanging server as the leader, so the second read goes there first.
    client
        .get_versioned("k", Consistency::Linearizable)
        .await
        .unwrap();
    let (get, ()) = tokio::join!(client.get_versioned("k", Consistency::Linearizable), async {
        wait_for(&hanging, |counts| counts.gets.load(Ordering::SeqCst) > 0).await;
        advance_clock(options().attempt_timeout).await;
    });
    assert_eq!(get.unwrap().found.unwrap().value, "v");
    assert_eq!((hanging.gets(), healthy.gets()), (1, 2));
}

#[tokio::test]
async fn a_clone_with_a_short_timeout_leaves_a_hung_member_in_time() {
    let hanging = Server::with_get(hang()).await;
    let named = hanging.endpoint.clone();
    let get = respond(move |_, _| {
        Ok(GetResponse {
            header: header(&named),
            ..value("v")
        })
    });
    let healthy = Server::with_get(get).await;
    let client = client(&[&healthy.endpoint]);
    with_stopped_clock(async {
        // The response names the hanging server as the leader.
        client.get("k").await.unwrap();
        let timeout = options().attempt_timeout / 2;
        let hasty = client.with_timeout(timeout, Some(Instant::now() + timeout));
        let (get, ()) = tokio::join!(hasty.get("k"), async {
            wait_for(&hanging, |counts| counts.gets.load(Ordering::SeqCst) > 0).await;
            tokio::time::advance(timeout * 3 / 5).await;
        });
        assert_eq!(get.unwrap().unwrap(), "v");
    })
    .await;
    assert_eq!((hanging.gets(), healthy.gets()), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn the_timeout_of_a_clone_does_not_change_the_original() {
    let client = client(&[&closed_endpoint().await]);
    let hasty = client.with_timeout(Duration::from_secs(5), None);
    for (client, seconds) in [(hasty, 5.0), (client, options().timeout.as_secs_f64())] {
        let start = Instant::now();
        let error = client.get("k").await.unwrap_err();
        assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
        assert_eq!(start.elapsed().as_secs_f64().round(), seconds);
    }
}

/// Starts a server that rejects each get and put like a member of another cluster.
async fn foreign_member() -> Server {
    let rejection = || Status::from(errors::wrong_member("n1", "belongs to another cluster"));
    Server::start(Script {
        get: respond(move |_, _| Err(rejection())),
        put: respond(move |_, _| Err(rejection())),
        ..Script::default()
    })
    .await
}

fn assert_refused_by_other_cluster(error: &ClientError) {
    assert!(matches!(error, ClientError::Refused { .. }), "{error:?}");
    assert_eq!(error.reason(), Some(Reason::WrongMember));
    assert!(error.to_string().contains("create a new client"), "{error}");
}

#[tokio::test]
async fn a_call_is_refused_at_once_if_all_endpoints_belong_to_another_cluster() {
    let servers = [foreign_member().await, foreign_member().await];
    let client = client(&[&servers[0].endpoint, &servers[1].endpoint]);
    with_stopped_clock(async {
        assert_refused_by_other_cluster(&client.get("k").await.unwrap_err());
        assert_refused_by_other_cluster(&client.put("k", "v").await.unwrap_err());
    })
    .await;
    for server in servers {
        assert_eq!((server.gets(), server.puts()), (1, 1));
    }
}

/// Returns a client whose calls outlast its connect timeout by far.
fn patient_client(endpoints: &[&str]) -> Client {
    let options = ClientOptions {
        timeout: Duration::from_hours(1),
        ..options()
    };
    Client::connect(endpoints, options).unwrap()
}

/// Advances the clock by the connect timeout once a get has started its second round at `foreign`.
async fn pass_connect_timeout(foreign: &Server) {
    wait_for(foreign, |counts| counts.gets.load(Ordering::SeqCst) >= 2).await;
    advance_clock(options().connect_timeout).await;
}

#[tokio::test]
async fn unreachable_members_get_the_connect_timeout_before_another_cluster_ends_a_call() {
    let foreign = foreign_member().await;
    let client = patient_client(&[&foreign.endpoint, &closed_endpoint().await]);
    let start = Instant::now();
    let (get, ()) = tokio::join!(client.get("k"), pass_connect_timeout(&foreign));
    assert_refused_by_other_cluster(&get.unwrap_err());
    assert!(start.elapsed() >= options().connect_timeout);
}

#[tokio::test]
async fn another_cluster_ends_no_call_while_a_member_of_the_own_responds() {
    let foreign = foreign_member().await;
    let (elect, elected) = tokio::sync::watch::channel(false);
    let own = Server::with_get(respond(move |_, _| {
        let no_leader = || errors::not_leader("n2", 2, None).into();
        elected.borrow().then(|| value("v")).ok_or_else(no_leader)
    }))
    .await;
    let client = patient_client(&[&foreign.endpoint, &own.endpoint]);
    let election = async {
        pass_connect_timeout(&foreign).await;
        let rounds = foreign.gets() + 2;
        while foreign.gets() < rounds {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        elect.send(true).unwrap();
        std::future::pending().await
    };
    tokio::select! {
        get = client.get("k") => assert_eq!(get.unwrap().unwrap(), "v"),
        () = election => {}
    }
}

#[tokio::test]
async fn stale_reads_use_the_configured_endpoints() {
    let leader = Server::with_get(respond(|_, _| Ok(value("new")))).await;
    let named = leader.endpoint.clone();
    let get = respond(move |_, _| {
        Ok(GetResponse {
            header: header(&named),
            ..value("old")
        })
    });
    let given = Server::with_get(get).await;
    let client = client(&[&given.endpoint]);
    for _ in 0..2 {
        let get = client.get_versioned("k", Consistency::Stale).await.unwrap();
        assert_eq!(get.found.unwrap().value, "old");
    }
    assert_eq!((leader.gets(), given.gets()), (0, 2));
}

#[tokio::test]
async fn stale_reads_avoid_a_member_that_is_not_ready() {
    let not_ready = Server::with_get(respond(|_, _| Err(errors::in_minority("n1").into()))).await;
    let ready = Server::with_get(respond(|_, _| Ok(value("v")))).await;
    let client = client(&[&not_ready.endpoint, &ready.endpoint]);
    for _ in 0..100 {
        client.get_versioned("k", Consistency::Stale).await.unwrap();
    }
    assert!((1..20).contains(&not_ready.gets()), "{}", not_ready.gets());
}

#[tokio::test]
async fn a_cluster_without_write_ids_gets_no_write_and_the_error_names_its_level() {
    let script = Script {
        log_index: None,
        ..Script::default()
    };
    let server = Server::start(script).await;
    let options = ClientOptions {
        timeout: Duration::from_secs(1),
        backoff_base: Duration::from_hours(1),
        backoff_max: Duration::from_hours(1),
        ..options()
    };
    let client = Client::connect([&server.endpoint], options).unwrap();
    let error = client.put("k", "v").await.unwrap_err();
    assert!(error.to_string().contains("below feature level 5"), "{error}");
    assert_eq!(server.counts.puts.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn error_has_the_cause_for_each_endpoint() {
    let closed = [closed_endpoint().await, closed_endpoint().await];
    let options = ClientOptions {
        timeout: Duration::from_secs(1),
        // Only one round of attempts, so that none starts shortly before the timeout.
        backoff_base: Duration::from_hours(1),
        backoff_max: Duration::from_hours(1),
        ..options()
    };
    let client = Client::connect(&closed, options).unwrap();
    let error = client.put("k", "v").await.unwrap_err();
    let ClientError::Unavailable { failures } = &error else {
        panic!("{error:?}")
    };
    for endpoint in &closed {
        let failure = failures
            .iter()
            .find(|failure| &failure.endpoint == endpoint)
            .unwrap();
        assert_eq!(failure.kind, FailureKind::Unreachable);
        assert!(failure.cause.contains("refused"), "{failure:?}");
        assert!(error.to_string().contains(endpoint), "{error}");
    }
}

#[tokio::test]
async fn a_server_that_accepts_connections_but_hangs_is_named() {
    // The kernel accepts the connections.
    let hanging = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = hanging.local_addr().unwrap().to_string();
    let options = ClientOptions {
        timeout: Duration::from_secs(1),
        connect_timeout: Duration::from_millis(300),
        ..options()
    };
    let client = Client::connect([&endpoint], options).unwrap();
    let error = client.log_level(&endpoint, "").await.unwrap_err().to_string();
    assert!(
        error.contains(&format!("{endpoint}: the server does not respond")),
        "{error}"
    );
}

#[tokio::test]
async fn values_above_the_default_grpc_limit() {
    let big = Bytes::from(vec![7; 20 << 20]);
    let stored = big.clone();
    let script = Script {
        put: respond(|_, request: nezha_api::v1::PutRequest| {
            assert_eq!(request.value.len(), 20 << 20);
            Ok(written(""))
        }),
        get: respond(move |_, _| {
            Ok(GetResponse {
                value: stored.clone(),
                ..value("")
            })
        }),
        ..Script::default()
    };
    let server = Server::start(script).await;
    let client = client(&[&server.endpoint]);
    client.put("k", big.clone()).await.unwrap();
    let get = client
        .get_versioned("k", Consistency::Linearizable)
        .await
        .unwrap();
    assert!(get.found.unwrap().value == big);
}

#[tokio::test]
async fn invalid_endpoints_are_rejected() {
    for wrong in ["", "host", "host:", "host:0", "host:99999", ":7379", "a/b:1"] {
        let error = Client::connect([wrong], options()).err().expect(wrong);
        assert!(
            matches!(error, ClientError::InvalidEndpoint { .. }),
            "{wrong}: {error:?}"
        );
    }
    let none: [&str; 0] = [];
    assert!(Client::connect(none, options()).is_err());
    assert!(Client::connect(["http://127.0.0.1:1/", "[::1]:2", "localhost:3"], options()).is_ok());
}
