//! Goal: a session repeats its requests during an outage, but neither after the deadline nor after its end.
//! It does not repeat a put whose outcome is unknown.
//! Method: a closed port and a paused clock; a fake server.

use std::time::Duration;

use nezha_api::errors;
use nezha_api::etcd::LeaseGrantResponse;
use nezha_client::{Client, ClientError, ClientOptions, Session};
use tokio::time::{Instant, timeout};

use crate::support::{Server, closed_endpoint, respond};

const OUTAGE: Duration = Duration::from_secs(60);

async fn session(endpoint: String, deadline: Option<Instant>) -> Session {
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = Client::connect([endpoint], options).unwrap();
    let lease = LeaseGrantResponse {
        id: 1,
        ttl: 10,
        ..LeaseGrantResponse::default()
    };
    Session::new(client, async { Ok(lease) }, |_| {}).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_end_a_session_and_does_not_block_its_close() {
    let session = session(closed_endpoint().await, None).await;
    assert!(timeout(OUTAGE, session.ended()).await.is_err());
    let closed = timeout(OUTAGE, session.close()).await.unwrap();
    assert!(matches!(closed, Err(ClientError::LeaseNotRevoked)), "{closed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_waits_until_the_deadline_of_the_client() {
    let start = Instant::now();
    let session = session(closed_endpoint().await, Some(start + OUTAGE)).await;
    // An application must be able to wait in another task.
    let waiting = tokio::spawn(async move { Ok(session.lock("job").await?.lost().await) });
    let result = timeout(OUTAGE * 2, waiting).await.unwrap().unwrap();
    assert!(
        matches!(result, Err(ClientError::Unavailable { .. })),
        "{result:?}"
    );
    assert!(start.elapsed() > OUTAGE - Duration::from_secs(1));
}

#[tokio::test]
async fn a_put_with_an_unknown_outcome_is_reported_and_not_repeated() {
    let unknown = |_, _| Err(errors::outcome_unknown("n1", "the leader has changed").into());
    let server = Server::with_put(respond(unknown)).await;
    let session = session(server.endpoint.clone(), Some(Instant::now() + OUTAGE)).await;
    let result = session.put("key", "value").await;
    assert!(
        matches!(result, Err(ClientError::OutcomeUnknown { .. })),
        "{result:?}"
    );
    assert_eq!(server.puts(), 1);
}
