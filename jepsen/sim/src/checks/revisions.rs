//! R22: a client checks that the revisions of one member do not go back.
//!
//! A follower learns a revision from a forwarded write before it has applied that revision. Its next stale
//! get or progress notification must still have it, unless the member has waited for it in vain, or was
//! restarted.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::watch_service_client::WatchServiceClient;
use nezha_api::v1::{Consistency, DeleteRequest, GetRequest};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use crate::env::host::Host;
use crate::env::net::channel_to_machine;
use crate::signals::Signals;

/// No workload writes this key, so its deletes change nothing that the checkers would have to know.
pub(super) const ABSENT_KEY: &str = "absent";
/// A member waits for a revision for 1 s on its own clock, which the client reads with a small delay.
const WAIT_MIN: Duration = Duration::from_millis(900);
const TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two pairs of calls, in milliseconds.
const PAUSE_MS: Range<u64> = 50..350;

/// A call whose response has a revision.
#[derive(Clone, Copy, Debug)]
enum Call {
    Delete,
    LinearizableGet,
    StaleGet,
    Progress,
}

const CALLS: [Call; 4] = [
    Call::Delete,
    Call::LinearizableGet,
    Call::StaleGet,
    Call::Progress,
];

/// Client of one member, without retries.
struct MemberClient {
    channel: Channel,
    /// A stream with one watch, and without an unanswered request.
    watch: Option<(UnboundedSender<WatchRequest>, Streaming<WatchResponse>)>,
}

impl MemberClient {
    /// Returns the revision of the response; `None` if the call fails.
    async fn revision(&mut self, call: Call) -> Option<u64> {
        let mut kv = KvServiceClient::new(self.channel.clone());
        let get = |consistency: Consistency| GetRequest {
            key: ABSENT_KEY.into(),
            consistency: consistency.into(),
            ..GetRequest::default()
        };
        let header = match call {
            Call::Delete => {
                let delete = DeleteRequest {
                    key: ABSENT_KEY.into(),
                    precondition: None,
                };
                kv.delete(delete).await.ok()?.into_inner().header
            }
            Call::LinearizableGet => {
                kv.get(get(Consistency::Linearizable))
                    .await
                    .ok()?
                    .into_inner()
                    .header
            }
            Call::StaleGet => kv.get(get(Consistency::Stale)).await.ok()?.into_inner().header,
            Call::Progress => return self.progress().await,
        };
        Some(header?.revision)
    }

    /// Requests a progress notification. Creates the watch instead if there is none: that response has a
    /// revision too.
    async fn progress(&mut self) -> Option<u64> {
        let (request, (requests, mut responses)) = match self.watch.take() {
            Some(watch) => (RequestUnion::ProgressRequest(WatchProgressRequest {}), watch),
            None => {
                let (requests, stream) = unbounded();
                let responses = WatchServiceClient::new(self.channel.clone()).watch(stream).await;
                let create = WatchCreateRequest {
                    key: ABSENT_KEY.into(),
                    ..WatchCreateRequest::default()
                };
                (
                    RequestUnion::CreateRequest(create),
                    (requests, responses.ok()?.into_inner()),
                )
            }
        };
        let request_union = Some(request);
        requests.unbounded_send(WatchRequest { request_union }).ok()?;
        let response = responses
            .message()
            .await
            .ok()?
            .filter(|response| !response.canceled)?;
        self.watch = Some((requests, responses));
        Some(response.header?.revision.cast_unsigned())
    }
}

/// Sends random pairs of calls to the member on `host` until the clients stop.
///
/// Errors: the second call of a pair returned a lower revision than the first.
pub async fn check(host: Arc<Host>, seed: u64, signals: Arc<Signals>) -> Result<(), String> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut client = MemberClient {
        channel: channel_to_machine(&host.name),
        watch: None,
    };
    while !signals.stop.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(rng.random_range(PAUSE_MS))).await;
        let [first, second] = [(); 2].map(|()| *CALLS.choose(&mut rng).expect("the list is not empty"));
        let began = host.uptime();
        let interruptions = host.interruptions();
        let pair = async { Some((client.revision(first).await?, client.revision(second).await?)) };
        let Ok(Some((before, after))) = timeout(TIMEOUT, pair).await else {
            continue;
        };
        if host.uptime().saturating_sub(began) >= WAIT_MIN || host.interruptions() != interruptions {
            continue;
        }
        signals.compared_revisions.fetch_add(1, Ordering::Relaxed);
        if after < before {
            return Err(format!(
                "R22: {} returned revision {before} ({first:?}), and then {after} ({second:?}), at {:.3?}",
                host.name,
                turmoil::sim_elapsed().unwrap_or_default()
            ));
        }
    }
    Ok(())
}
