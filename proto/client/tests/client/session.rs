//! Goal: a session repeats its requests during an outage, but neither after the deadline nor after its end.
//! Method: a closed port and a paused clock.

use std::time::Duration;

use nezha_api::etcd::LeaseGrantResponse;
use nezha_client::{Client, ClientError, ClientOptions, Session};
use tokio::time::{Instant, timeout};

use crate::support::closed_endpoint;

const OUTAGE: Duration = Duration::from_secs(60);

async fn session(deadline: Option<Instant>) -> Session {
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = Client::connect([closed_endpoint().await], options).unwrap();
    let lease = LeaseGrantResponse {
        id: 1,
        ttl: 10,
        ..LeaseGrantResponse::default()
    };
    Session::new(client, async { Ok(lease) }, |_| {}).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_end_a_session_and_does_not_block_its_close() {
    let session = session(None).await;
    assert!(timeout(OUTAGE, session.ended()).await.is_err());
    let closed = timeout(OUTAGE, session.close()).await.unwrap();
    assert!(matches!(closed, Err(ClientError::LeaseNotRevoked)), "{closed:?}");
}

#[tokio::test(start_paused = true)]
async fn a_lock_waits_until_the_deadline_of_the_client() {
    let start = Instant::now();
    let session = session(Some(start + OUTAGE)).await;
    // An application must be able to wait in another task.
    let waiting = tokio::spawn(async move { Ok(session.lock("job").await?.lost().await) });
    let result = timeout(OUTAGE * 2, waiting).await.unwrap().unwrap();
    assert!(
        matches!(result, Err(ClientError::Unavailable { .. })),
        "{result:?}"
    );
    assert!(start.elapsed() > OUTAGE - Duration::from_secs(1));
}
