//! R23: a client renews many leases on one keep-alive stream, as etcd's Go client does, and must not lose any
//! of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_api::etcd::{LeaseGrantRequest, LeaseKeepAliveRequest};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::transport::Channel;

use crate::env::net::channel_to_machine;
use crate::signals::Signals;

/// With one round trip between the members for each renewal, a round would take twice the TTL.
const LEASES: i64 = 2_000;
/// Time after its last renewal at which each of these leases may expire.
pub const TTL: Duration = Duration::from_secs(10);
/// Interval between the starts of two rounds, each of which renews all leases.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time without a response after which the client continues at the next member.
const TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CONCURRENT_GRANTS: usize = 200;

/// Grants the leases, and renews them until a complete round has followed the stop of the clients.
///
/// Errors: a grant failed, or a lease has expired.
pub async fn hold(members: Vec<String>, signals: Arc<Signals>) -> Result<(), String> {
    let connect = |name: &String| LeaseClient::new(channel_to_machine(name));
    let clients: Vec<LeaseClient<Channel>> = members.iter().map(connect).collect();
    let grants = stream::iter(1..=LEASES).map(|id| {
        let mut client = clients[0].clone();
        let ttl = TTL.as_secs().cast_signed();
        async move { client.lease_grant(LeaseGrantRequest { ttl, id }).await.map(drop) }
    });
    let granted = grants
        .buffer_unordered(CONCURRENT_GRANTS)
        .try_collect::<()>()
        .await;
    granted.map_err(|status| format!("R23: a grant failed: {status}"))?;
    let mut member = 0;
    loop {
        let began = Instant::now();
        let is_last = signals.stop.load(Ordering::Relaxed);
        match renew_all(clients[member].clone(), &signals).await {
            Round::Renewed if is_last => return Ok(()),
            Round::Renewed => sleep_until(began + INTERVAL).await,
            Round::Expired(id) => {
                let name = &members[member];
                let time = turmoil::sim_elapsed().unwrap_or_default();
                return Err(format!(
                    "R23: lease {id} of {LEASES} has expired although its client renews it, on {name} at \
                     {time:.3?}"
                ));
            }
            Round::Interrupted => {
                member = (member + 1) % members.len();
                sleep(RETRY_PAUSE).await;
            }
        }
    }
}

/// Result of renewing all leases once.
enum Round {
    Renewed,
    Expired(i64),
    /// The stream failed, or the member did not respond in time.
    Interrupted,
}

async fn renew_all(mut client: LeaseClient<Channel>, signals: &Signals) -> Round {
    let requests = stream::iter(1..=LEASES).map(|id| LeaseKeepAliveRequest { id });
    let opened = timeout(
        TIMEOUT,
        client.lease_keep_alive(requests.chain(stream::pending())),
    )
    .await;
    let Ok(Ok(mut responses)) = opened else {
        return Round::Interrupted;
    };
    for _ in 0..LEASES {
        let Ok(Ok(Some(response))) = timeout(TIMEOUT, responses.get_mut().message()).await else {
            return Round::Interrupted;
        };
        if response.ttl <= 0 {
            return Round::Expired(response.id);
        }
        signals.renewals.fetch_add(1, Ordering::Relaxed);
    }
    Round::Renewed
}
