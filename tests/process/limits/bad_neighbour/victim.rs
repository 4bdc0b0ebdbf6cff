//! A client that behaves well, and repeats no call.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::stream;
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_api::etcd::watch_client::WatchClient;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use nezha_api::prefix_range;
use nezha_jepsen::cluster::{Conn, Node};
use tonic::Streaming;

/// Time limit of each call.
const PATIENCE: Duration = Duration::from_secs(10);
const LARGE_VALUE_BYTES: usize = 100 << 10;
const LEASE_TTL: i64 = 3600;

/// A client with one connection. Its two streams end if the member closes this connection.
pub struct Victim {
    conn: Conn,
    /// Prefix of its two keys.
    prefix: String,
    events: Streaming<WatchResponse>,
    lease: i64,
    renewals: UnboundedSender<LeaseKeepAliveRequest>,
    renewed: Streaming<LeaseKeepAliveResponse>,
}

/// Opens a watch stream with one watch.
async fn watch(conn: &Conn, key: String, start_revision: i64) -> Result<Streaming<WatchResponse>> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: key.into(),
            start_revision,
            ..WatchCreateRequest::default()
        })),
    };
    // The requests end, so that dropping the responses resets the stream.
    let requests = stream::iter([create]);
    let mut responses = WatchClient::new(conn.channel())
        .watch(requests)
        .await?
        .into_inner();
    let created = responses.message().await?.context("the stream has ended")?;
    ensure!(created.created && !created.canceled, "{created:?}");
    Ok(responses)
}

/// Checks that the next response has the event of `revision`.
async fn expect_event(responses: &mut Streaming<WatchResponse>, revision: i64) -> Result<()> {
    let response = responses.message().await?.context("the stream has ended")?;
    let kv = response.events.first().and_then(|event| event.kv.as_ref());
    ensure!(kv.is_some_and(|kv| kv.mod_revision == revision), "{response:?}");
    Ok(())
}

impl Victim {
    /// Connects to `node`, writes its keys, and opens its streams.
    pub async fn connect(node: &Node) -> Result<Victim> {
        let conn = node.conn();
        let prefix = format!("victim/{}/", node.name);
        conn.put(format!("{prefix}large"), vec![7; LARGE_VALUE_BYTES])
            .await?;
        let events = watch(&conn, format!("{prefix}small"), 0).await?;
        let mut leases = LeaseClient::new(conn.channel());
        let grant = LeaseGrantRequest {
            ttl: LEASE_TTL,
            id: 0,
        };
        let lease = leases.lease_grant(grant).await?.into_inner().id;
        let (renewals, requests) = unbounded();
        let renewed = leases.lease_keep_alive(requests).await?.into_inner();
        Ok(Victim {
            conn,
            prefix,
            events,
            lease,
            renewals,
            renewed,
        })
    }

    /// Lists three values of 1 MiB, so that the response is streamed.
    pub async fn large_list(&self) -> Result<()> {
        let list = RangeRequest {
            key: "large/0".into(),
            range_end: "large/3".into(),
            ..RangeRequest::default()
        };
        let mut timer = Timer {
            prefix: &self.prefix,
            durations: Vec::new(),
        };
        let listed = timer
            .call("large list", KvClient::new(self.conn.channel()).range(list))
            .await?;
        ensure!(listed.get_ref().kvs.len() == 3);
        Ok(())
    }

    /// Makes each kind of call once. Returns their durations.
    pub async fn round(&mut self) -> Result<Vec<Duration>> {
        let conn = &self.conn;
        let prefix = &self.prefix;
        let (small, large) = (format!("{prefix}small"), format!("{prefix}large"));
        let mut timer = Timer {
            prefix,
            durations: Vec::new(),
        };
        let put = timer.call("put", conn.put(&small, "value")).await?;
        let revision = put.mod_revision.cast_signed();
        let event = expect_event(&mut self.events, revision);
        timer.call("event of the open watch", event).await?;
        let new_watch =
            async { expect_event(&mut watch(conn, small.clone(), revision).await?, revision).await };
        timer.call("new watch", new_watch).await?;
        ensure!(timer.call("get", conn.get(&small)).await?.value == "value");
        ensure!(timer.call("large get", conn.get(&large)).await?.value.len() == LARGE_VALUE_BYTES);
        let (key, range_end) = prefix_range(prefix.as_bytes());
        let list = RangeRequest {
            key,
            range_end,
            ..RangeRequest::default()
        };
        let listed = timer
            .call("list", KvClient::new(conn.channel()).range(list))
            .await?;
        ensure!(listed.get_ref().kvs.len() == 2);
        // If the stream has ended, the next call returns the reason.
        let _ = self
            .renewals
            .unbounded_send(LeaseKeepAliveRequest { id: self.lease });
        let renewed = timer.call("renewal", self.renewed.message()).await?;
        ensure!(renewed.is_some_and(|renewed| renewed.ttl == LEASE_TTL));
        Ok(timer.durations)
    }
}

/// Limits and records the durations of calls.
struct Timer<'a> {
    prefix: &'a str,
    durations: Vec<Duration>,
}

impl Timer<'_> {
    async fn call<T, E>(&mut self, name: &str, call: impl Future<Output = Result<T, E>>) -> Result<T>
    where
        anyhow::Error: From<E>,
    {
        let started = Instant::now();
        let limited = async {
            anyhow::Ok(
                tokio::time::timeout(PATIENCE, call)
                    .await
                    .context("no response")??,
            )
        };
        let response = limited
            .await
            .with_context(|| format!("{name} of {}", self.prefix))?;
        self.durations.push(started.elapsed());
        Ok(response)
    }
}
