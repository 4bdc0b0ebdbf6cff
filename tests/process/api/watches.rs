//! Goal: a member serves watches and locks within its limits, also to clients that are slow, disconnect, or
//! are cut off with it.
//! Method: gRPC calls without a client library. `watch_clients.rs` tests the libraries, and `tests/e2e/etcd/`
//! compares with a real etcd.

use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_api::etcd::lock_client::LockClient;
use nezha_api::etcd::watch_client::WatchClient;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, LockRequest, LockResponse, UnlockRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use nezha_jepsen::cluster::{Cluster, Conn, Network, SERVING_PATIENCE, block_on, eventually};
use tokio::task::JoinHandle;
use tonic::{Code, Request, Status, Streaming};

use crate::harness::collection::collect;
use crate::harness::random::value_of;
use crate::operations::monitoring::metric;

/// A stream with one watch, whose client has closed its side.
pub struct WatchStream(Streaming<WatchResponse>);

impl WatchStream {
    /// Watches all keys that start with `k`, and waits for `created`.
    pub async fn open(
        conn: &Conn,
        create: WatchCreateRequest,
        requires_leader: bool,
    ) -> Result<Self, Status> {
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            ..create
        };
        let request_union = Some(RequestUnion::CreateRequest(create));
        let mut request = Request::new(tokio_stream::once(WatchRequest { request_union }));
        if requires_leader {
            request
                .metadata_mut()
                .insert("hasleader", "true".parse().unwrap());
        }
        let mut client = WatchClient::new(conn.channel()).max_decoding_message_size(usize::MAX);
        let mut stream = Self(client.watch(request).await?.into_inner());
        assert!(stream.next().await?.created);
        Ok(stream)
    }

    pub async fn plain(conn: &Conn) -> Self {
        Self::open(conn, WatchCreateRequest::default(), false)
            .await
            .unwrap()
    }

    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        let message = tokio::time::timeout(SERVING_PATIENCE, self.0.message());
        Ok(message
            .await
            .expect("no response")?
            .expect("the stream has ended"))
    }

    pub async fn next_value(&mut self) -> Bytes {
        self.next().await.unwrap().events.remove(0).kv.unwrap().value
    }
}

#[test]
#[ignore = "needs root"]
fn only_a_watch_that_requires_a_leader_ends_on_a_member_that_is_cut_off() {
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network);
        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            for offset in [1, 0] {
                let member = (cluster.leader().await + offset) % 3;
                let conn = cluster.nodes[member].conn();
                let open = || WatchStream::open(&conn, WatchCreateRequest::default(), true);
                let reopen = || async { open().await.map_err(|status| status.to_string()) };
                let mut with_leader = eventually("a watch", SERVING_PATIENCE, reopen).await;
                let mut patient = WatchStream::plain(&conn).await;
                let others = [1, 2].map(|offset| (member + offset) % 3);
                let links =
                    others.map(|other| [(member.into(), other.into()), (other.into(), member.into())]);
                network.cut_all(links.as_flattened()).unwrap();
                for status in [with_leader.next().await.err(), open().await.err()] {
                    assert_eq!(status.unwrap().message(), "etcdserver: no leader");
                }
                cluster.nodes[others[0]].conn().put_surely("k", "missed").await;
                network.heal_all().unwrap();
                assert_eq!(patient.next_value().await, "missed");
                eventually("a watch after the partition", SERVING_PATIENCE, reopen).await;
                cluster.wait_caught_up().await;
            }
        });
    });
    tested.unwrap();
}

/// A follower acknowledges a forwarded write before it has applied it. In etcd, it applies it first.
#[test]
#[ignore = "slow"]
fn a_watch_on_a_follower_starts_after_the_writes_that_it_has_forwarded() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let follower = cluster.nodes[(cluster.leader().await + 1) % 3].conn();
        for _ in 0..100 {
            follower.put("k", value_of(1, b"k", 100_000)).await.unwrap();
            let mut watch = WatchStream::plain(&follower).await;
            follower.put("k", "after").await.unwrap();
            assert!(watch.next_value().await == "after");
        }
    });
}

#[test]
#[ignore = "slow"]
fn watches_that_are_not_read_need_little_memory_and_lose_no_event() {
    const VALUE_BYTES: usize = 256 << 10;
    const PUTS: u8 = 120;
    const BEYOND_BUFFERS_BYTES: usize = 8 << 20;
    let mut cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--watch-cache-bytes=1MiB"])
        .start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let mut watches = Vec::new();
        for _ in 0..2 {
            watches.push(WatchStream::plain(&cluster.nodes[0].conn()).await);
        }
        // These two watches are read later. They stall in this value, which the member has read in full.
        // Otherwise they might stall with the locations of further values, which GC would make outdated.
        let first = value_of(1, b"first", BEYOND_BUFFERS_BYTES);
        conn.put("k", first.clone()).await.unwrap();
        eventually("both watches to send the value", SERVING_PATIENCE, || async {
            let sent = metric(&cluster.nodes[0], "etcd_debugging_mvcc_events_total").await;
            (sent == Some(2)).then_some(()).ok_or(format!("{sent:?} events"))
        })
        .await;
        for _ in 2..30 {
            watches.push(WatchStream::plain(&cluster.nodes[0].conn()).await);
        }
        let before = cluster.nodes[0].process().resident_bytes().unwrap();
        for number in 0..PUTS {
            conn.put("k", value_of(1, &[number], VALUE_BYTES)).await.unwrap();
        }
        // Queues of events would need 900 MiB.
        let grown = cluster.nodes[0]
            .process()
            .resident_bytes()
            .unwrap()
            .saturating_sub(before);
        assert!(grown < 200 << 20, "{grown} bytes");
        let collected = collect(&cluster, 0).await;
        assert!(collected.bytes_copied > 0, "GC has moved no value: {collected:?}");
        for watch in &mut watches[..2] {
            assert!(watch.next_value().await == first);
            for number in 0..PUTS {
                assert!(watch.next_value().await == value_of(1, &[number], VALUE_BYTES));
            }
        }
        cluster.stop_all();
    });
}

#[test]
#[ignore = "slow"]
fn a_large_revision_is_one_response_unless_the_watch_allows_fragments() {
    let cluster = Cluster::serving(1);
    block_on(async {
        let conn = cluster.nodes[0].conn();
        for number in 0..40 {
            conn.put(format!("k{number}"), vec![7; 1 << 20]).await.unwrap();
        }
        let open = |fragment| {
            let create = WatchCreateRequest {
                fragment,
                prev_kv: true,
                ..WatchCreateRequest::default()
            };
            WatchStream::open(&conn, create, false)
        };
        let (mut whole, mut fragmented) = (open(false).await.unwrap(), open(true).await.unwrap());
        let delete = DeleteRangeRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: false,
        };
        KvClient::new(conn.channel()).delete_range(delete).await.unwrap();
        let (whole, parts) = tokio::join!(whole.next(), async {
            let mut parts = vec![fragmented.next().await.unwrap()];
            while parts.last().unwrap().fragment {
                parts.push(fragmented.next().await.unwrap());
            }
            parts
        });
        let whole = whole.unwrap();
        assert_eq!((whole.events.len(), whole.fragment, parts.len()), (40, false, 40));
        assert!(parts.into_iter().flat_map(|part| part.events).eq(whole.events));
    });
}

/// Some clients open a stream for each watch.
#[test]
#[ignore = "slow"]
fn a_connection_with_many_watch_streams_still_serves_calls() {
    let cluster = Cluster::serving(1);
    block_on(async {
        let conn = cluster.nodes[0].conn();
        let mut watches = Vec::new();
        for _ in 0..1000 {
            watches.push(WatchStream::plain(&conn).await);
        }
        conn.put("k", "1").await.unwrap();
        let values = join_all(watches.iter_mut().map(WatchStream::next_value)).await;
        assert!(values.iter().all(|value| value == "1"));
    });
}

/// Starts to lock `name` with `lease`.
fn lock(conn: &Conn, lease: i64) -> JoinHandle<Result<LockResponse, Status>> {
    let mut client = LockClient::new(conn.channel());
    let name = Bytes::from("name");
    tokio::spawn(async move { Ok(client.lock(LockRequest { name, lease }).await?.into_inner()) })
}

/// Waits until the key of `lease` has this version; 0: until it is deleted.
async fn wait_version(conn: &Conn, lease: i64, version: u64) {
    eventually("the key of a lock", SERVING_PATIENCE, || async {
        let read = conn
            .get(format!("name/{lease:x}"))
            .await
            .map_err(|e| e.to_string())?;
        let found = read.metadata.map_or(0, |metadata| metadata.version);
        (found == version).then_some(()).ok_or(format!("version {found}"))
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn a_caller_leaves_the_queue_of_a_lock_when_it_disconnects_or_its_lease_ends() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let conns = cluster.conns();
        let mut leases = LeaseClient::new(conns[0].channel());
        for id in 1..=4 {
            leases
                .lease_grant(LeaseGrantRequest { id, ttl: 600 })
                .await
                .unwrap();
        }
        let key = lock(&conns[0], 1).await.unwrap().unwrap().key;
        let mut waiting = Vec::new();
        for (conn, lease) in conns.iter().zip(2..) {
            waiting.push(lock(conn, lease));
            wait_version(conn, lease, 1).await;
        }
        let [disconnects, expires, moves] = waiting.try_into().unwrap();
        // The member that the caller has left must not delete the key that it now uses at another member.
        let moved = lock(&conns[0], 4);
        wait_version(&conns[0], 4, 2).await;
        moves.abort();
        disconnects.abort();
        wait_version(&conns[0], 2, 0).await;
        leases.lease_revoke(LeaseRevokeRequest { id: 3 }).await.unwrap();
        assert_eq!(expires.await.unwrap().unwrap_err().code(), Code::NotFound);
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!moved.is_finished());
        LockClient::new(conns[1].channel())
            .unlock(UnlockRequest { key })
            .await
            .unwrap();
        assert_eq!(moved.await.unwrap().unwrap().key, "name/4");
        wait_version(&conns[0], 4, 2).await;
        // The owner repeats its call and gives up at different times. It must keep the lock.
        for micros in (0..3000).step_by(100) {
            let repeated = lock(&conns[1], 4);
            std::thread::sleep(Duration::from_micros(micros));
            repeated.abort();
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
        let created = conns[0]
            .get("name/4")
            .await
            .unwrap()
            .metadata
            .unwrap()
            .create_revision;
        assert_eq!(created, 5);
    });
}
