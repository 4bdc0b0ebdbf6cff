//! Goal: a follower has each revision that it has returned, knows whether it has a leader, and renews leases
//! without one round trip for each.
//! Method: calls of the etcd API to a follower with a slow disk, to a minority, and to members that are far
//! apart.

use std::time::{Duration, Instant};

use futures::{StreamExt, TryStreamExt, stream};
use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::watch_client::WatchClient;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{
    LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchProgressRequest, WatchRequest,
};
use nezha_api::v1::Role;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, Network, Node, PEER_PORT, block_on, eventually};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Request;

use crate::integrity::corruption::active_log;

const PATIENCE: Duration = Duration::from_secs(30);
/// Time after which a stale read returns what its member has.
const REVISION_WAIT: Duration = Duration::from_secs(1);

/// Delays each sync of the log of a member, and so its apply.
pub fn slow_down(cluster: &mut Cluster, member: usize, delay: Duration) -> Tracer {
    let log = active_log(&cluster.nodes[member].dir);
    let injection = format!("fdatasync:delay_enter={}", delay.as_micros());
    let pid = cluster.nodes[member].process().pid();
    Tracer::inject_into(pid, cluster.root().join("trace"), &injection, &log).unwrap()
}

fn stale_range(revision: u64) -> RangeRequest {
    RangeRequest {
        key: "key".into(),
        serializable: true,
        revision: revision.cast_signed(),
        ..RangeRequest::default()
    }
}

/// Regression: after a put through a follower, its stale reads, its status and its progress notifications had
/// an older revision.
#[test]
#[ignore = "needs root"]
fn a_follower_has_each_revision_that_it_has_returned() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let follower = (cluster.leader().await + 1) % 3;
        cluster.wait_caught_up().await;
        let conn = cluster.nodes[follower].conn();
        let put = async || conn.put("key", "value").await.unwrap().header.unwrap().revision;
        let mut kv = KvClient::new(conn.channel());
        let tracer = slow_down(&mut cluster, follower, Duration::from_millis(200));
        for call in ["get", "range", "range at the revision", "status"] {
            let written = put().await;
            let began = Instant::now();
            let seen = match call {
                "get" => conn.get_stale("key").await.unwrap().header.unwrap().revision,
                "status" => conn.status().await.unwrap().header.unwrap().revision,
                _ => {
                    let read = kv
                        .range(stale_range(if call == "range" { 0 } else { written }))
                        .await;
                    read.map_or(0, |read| {
                        read.into_inner().header.unwrap().revision.cast_unsigned()
                    })
                }
            };
            assert!(
                seen >= written || began.elapsed() >= REVISION_WAIT,
                "{call}: {seen} after {written}"
            );
        }

        let (requests, queue) = mpsc::unbounded_channel();
        let send = |request| {
            requests
                .send(WatchRequest {
                    request_union: Some(request),
                })
                .unwrap()
        };
        send(RequestUnion::CreateRequest(WatchCreateRequest::default()));
        let mut watch = WatchClient::new(conn.channel());
        let mut responses = watch
            .watch(UnboundedReceiverStream::new(queue))
            .await
            .unwrap()
            .into_inner();
        assert!(responses.message().await.unwrap().unwrap().created);
        let written = put().await;
        let began = Instant::now();
        let progress = loop {
            assert!(began.elapsed() < PATIENCE, "no progress notification");
            send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            if let Ok(response) = timeout(REVISION_WAIT, responses.message()).await {
                break response
                    .unwrap()
                    .unwrap()
                    .header
                    .unwrap()
                    .revision
                    .cast_unsigned();
            }
        };
        assert!(progress >= written, "progress {progress} after {written}");

        drop(tracer);
        cluster.wait_caught_up().await;
        let tracer = slow_down(&mut cluster, follower, 2 * PATIENCE);
        let written = put().await;
        let read = conn
            .get_stale("key")
            .await
            .expect("a stale read does not wait for the disk");
        assert!(read.header.unwrap().revision < written);
        // etcd's clients repeat a read after this error, but not after `future revision`.
        let refused = kv.range(stale_range(written)).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: request timed out");
        drop(tracer);
    });
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    request
}

/// Kills `victims`. Both APIs of the other members must then report that there is no leader.
async fn lose_majority(cluster: &mut Cluster, victims: &[usize]) {
    let others: Vec<&Node> = (0..5)
        .filter(|i| !victims.contains(i))
        .map(|i| &cluster.nodes[i])
        .collect();
    let mut members = Vec::new();
    for conn in others.into_iter().map(Node::conn) {
        let renewals = eventually("a keep-alive stream", PATIENCE, || async {
            let mut leases = LeaseClient::new(conn.channel());
            let opened = leases.lease_keep_alive(requiring_leader(stream::pending())).await;
            opened.map_err(|status| status.to_string())
        });
        members.push((renewals.await.into_inner(), conn));
    }
    victims.iter().for_each(|victim| cluster.nodes[*victim].kill());
    for (mut renewals, conn) in members {
        let ended = timeout(PATIENCE, renewals.message())
            .await
            .expect("the stream ends");
        assert_eq!(ended.unwrap_err().message(), "etcdserver: no leader");
        let status = conn.status().await.unwrap();
        assert_ne!(status.role(), Role::Leader);
        assert_eq!(status.header.unwrap().leader_id, 0);
        let status = MaintenanceClient::new(conn.channel())
            .status(StatusRequest {})
            .await;
        assert_eq!(status.unwrap().into_inner().leader, 0);
        let mut kv = KvClient::new(conn.channel());
        let refused = kv.range(requiring_leader(stale_range(0))).await.unwrap_err();
        assert_eq!(refused.message(), "etcdserver: no leader");
        kv.range(stale_range(0))
            .await
            .expect("a stale read needs no leader");
    }
}

/// Regression: members without a majority named their last leader for ever.
#[test]
#[ignore = "slow"]
fn a_minority_has_no_leader() {
    let mut cluster = Cluster::serving(5);
    block_on(async {
        // The first minority includes the leader, whose heartbeats continue. The second may have started to
        // replace it.
        for offsets in [[1, 2, 3], [0, 1, 2]] {
            cluster.start_all();
            cluster.wait_serving().await;
            let leader = cluster.leader().await;
            lose_majority(&mut cluster, &offsets.map(|offset| (leader + offset) % 5)).await;
        }
    });
}

/// Regression: each keep-alive of a stream waited for the previous one. These would need ten times the
/// timeout.
#[test]
#[ignore = "needs root"]
fn the_keep_alives_of_a_stream_share_their_round_trips() {
    const KEEP_ALIVES: i64 = 3000;
    const DELAY: Duration = Duration::from_millis(50);
    let network = Network::new(3, &[PEER_PORT]).unwrap();
    let tested = network.inside(|| {
        let cluster = Cluster::on_network(&network).steady().start_and_serve();
        for (from, to) in [(0, 1), (0, 2), (1, 2)] {
            network.delay(from, to, DELAY, Duration::ZERO).unwrap();
            network.delay(to, from, DELAY, Duration::ZERO).unwrap();
        }
        block_on(async {
            let mut leases = LeaseClient::new(cluster.nodes[0].conn().channel());
            leases
                .lease_grant(LeaseGrantRequest { ttl: 600, id: 7 })
                .await
                .unwrap();
            for conn in cluster.conns() {
                let requests = stream::iter(1..=KEEP_ALIVES).map(|id| LeaseKeepAliveRequest { id });
                let responses = LeaseClient::new(conn.channel()).lease_keep_alive(requests).await;
                let ttls = responses
                    .unwrap()
                    .into_inner()
                    .map_ok(|response| (response.id, response.ttl));
                let ttls: Vec<_> = timeout(PATIENCE, ttls.try_collect())
                    .await
                    .expect("all responses")
                    .unwrap();
                let expected = (1..=KEEP_ALIVES).map(|id| (id, if id == 7 { 600 } else { 0 }));
                assert!(ttls.into_iter().eq(expected));
            }
        });
    });
    tested.unwrap();
}
