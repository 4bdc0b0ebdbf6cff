//! Goal: a deadline belongs to its key, whatever happens to leaders, clocks and members.
//! Method: the Rust client and raw calls against real members. `store/apply/tests/` covers the queue.

use std::time::{Duration, Instant};

use futures::future::try_join_all;
use nezha_api::errors::Reason;
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{self, WatchCreateRequest};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::{Consistency, KeyMetadata, PutRequest, put_request};
use nezha_client::{Client, Condition, Expiry, KeyRange, WriteBatch};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use tonic::Code;

use super::batches::{connect, keys};
use super::clocks::attach_clock;
use super::history::kvctl;
use crate::harness::load::assert_same_on_every_node;
use crate::limits::large_ranges::txn_of;

const HOUR: Duration = Duration::from_hours(1);
const SHORT: Duration = Duration::from_secs(2);
/// Error of a wrong clock, in seconds.
const ERROR: i64 = 100 * 24 * 3600;

async fn metadata(client: &Client, key: &'static str) -> KeyMetadata {
    let read = client.get_metadata(key, Consistency::Linearizable).await;
    read.unwrap().found.unwrap().metadata
}

async fn wait_keys(client: &Client, expected: &[&str]) {
    eventually("the expiry", SERVING_PATIENCE, || async {
        let keys = keys(client).await;
        (keys == expected).then_some(()).ok_or(format!("{keys:?}"))
    })
    .await;
}

#[test]
fn a_put_sets_keeps_or_removes_the_deadline() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        let before_ms = client.cluster_time_ms().await.unwrap().unwrap();
        client.put_with_ttl("k", "1", HOUR).await.unwrap();
        let first = metadata(&client, "k").await;
        assert!(
            (3_600_000..3_660_000).contains(&(first.deadline_ms - before_ms)),
            "{first:?}"
        );
        assert_eq!((first.lease, client.leases().await.unwrap().len()), (0, 0));

        let unchanged = Condition::ModRevision(first.mod_revision);
        assert!(
            client
                .put_keeping_expiry("k", "2", unchanged)
                .await
                .unwrap()
                .succeeded
        );
        let etcd_put = |ignore_lease| {
            txn_of([Request::RequestPut(etcd::PutRequest {
                key: "k".into(),
                ignore_lease,
                ..etcd::PutRequest::default()
            })])
        };
        client.txn(etcd_put(true)).await.unwrap();
        let kept = client.scan_prefix("k").await.unwrap()[0].metadata.unwrap();
        assert_eq!((kept.version, kept.deadline_ms), (3, first.deadline_ms));

        let deadline_ms = first.deadline_ms + 1;
        assert!(client.set_expiry("k", Expiry::AtMs(deadline_ms)).await.unwrap());
        assert!(!client.set_expiry("absent", Expiry::Never).await.unwrap());
        assert_eq!(metadata(&client, "k").await, KeyMetadata { deadline_ms, ..kept });
        client.txn(etcd_put(false)).await.unwrap();
        assert_eq!(metadata(&client, "k").await.deadline_ms, 0);
    });
}

#[test]
fn an_invalid_expiry_is_refused() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let mut raw = KvServiceClient::new(cluster.nodes[0].conn().channel());
        for (lease, expiry, cause) in [
            (0, put_request::Expiry::TtlMs(0), "omit it"),
            (0, put_request::Expiry::TtlMs(u64::MAX), "must be 1 to"),
            (
                0,
                put_request::Expiry::DeadlineMs(1_800_000_000),
                "in milliseconds",
            ),
            (0, put_request::Expiry::KeepDeadline(false), "must be true"),
            (7, put_request::Expiry::TtlMs(1), "cannot be combined"),
        ] {
            let put = PutRequest {
                key: "k".into(),
                lease,
                expiry: Some(expiry),
                ..PutRequest::default()
            };
            let status = raw.put(put).await.unwrap_err();
            assert!(
                status.code() == Code::InvalidArgument && status.message().contains(cause),
                "{status:?}"
            );
        }
        assert!(keys(&connect(&cluster)).await.is_empty());
    });
}

#[test]
fn one_batch_counts_a_range_keeps_it_and_deletes_another() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        let pieces = WriteBatch::new()
            .put("new/1", "")
            .put("new/2", "")
            .put("old/1", "");
        client.batch_write(pieces.ttl(HOUR)).await.unwrap();
        assert_eq!(
            metadata(&client, "new/1").await.deadline_ms,
            metadata(&client, "old/1").await.deadline_ms
        );
        let count = |keys| WriteBatch::new().check_count(KeyRange::prefix("new/"), keys);
        let switch = |keys| {
            count(keys)
                .set_range_expiry(KeyRange::prefix("new/"), Expiry::Never)
                .put("name", "new")
                .delete_range(KeyRange::prefix("old/"))
        };
        for keys in 0..4 {
            assert_eq!(
                client.batch_write(count(keys)).await.unwrap().succeeded,
                keys == 2
            );
        }
        assert!(!client.batch_write(switch(3)).await.unwrap().succeeded);
        for overlapping in [
            switch(2).put("new/3", ""),
            switch(2).set_expiry("new/1", Expiry::Never),
            switch(2).delete_range(KeyRange::between("new/2".."")),
            switch(2).set_range_expiry(KeyRange::between("o".."p"), Expiry::Never),
        ] {
            let error = client.batch_write(overlapping).await.unwrap_err();
            assert_eq!(error.reason(), Some(Reason::InvalidRequest), "{error}");
        }
        assert_ne!(metadata(&client, "new/2").await.deadline_ms, 0);

        let result = client.batch_write(switch(2)).await.unwrap();
        assert_eq!(
            (result.succeeded, result.deadlines_set, result.deleted),
            (true, 2, 1)
        );
        assert_eq!(keys(&client).await, ["name", "new/1", "new/2"]);
        assert_eq!(metadata(&client, "new/2").await.deadline_ms, 0);
    });
}

#[test]
#[ignore = "slow"]
fn expiry_is_a_delete_in_small_steps_even_behind_the_leader() {
    const KEYS: usize = 2500;
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        client
            .put_many((0..KEYS).map(|n| (format!("k/{n}"), "")))
            .await
            .unwrap();
        let revision = client.put("stays", "").await.unwrap().header.revision;
        let mut watch = client.watch(WatchCreateRequest::prefix("", revision + 1));
        // The leader has already passed this time in its queue.
        let passed = Expiry::AtMs(client.cluster_time_ms().await.unwrap().unwrap() - 60_000);
        assert_eq!(
            client
                .set_range_expiry(KeyRange::prefix("k/"), passed)
                .await
                .unwrap(),
            KEYS as u64
        );
        let mut revisions = Vec::new();
        while revisions.len() < KEYS {
            let events = watch.next_events().await.unwrap();
            assert!(
                events
                    .iter()
                    .all(|event| event.r#type() == etcd::event::EventType::Delete)
            );
            revisions.extend(events.into_iter().map(|event| event.kv.unwrap().mod_revision));
        }
        let steps = Vec::from_iter(revisions.chunk_by(i64::eq).map(<[i64]>::len));
        assert_eq!(steps, [1000, 1000, 500]);
        assert_eq!(keys(&client).await, ["stays"]);
    });
}

#[test]
#[ignore = "slow"]
fn deadlines_survive_a_snapshot_a_restart_and_a_new_leader() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let client = connect(&cluster);
        let lagging = (cluster.leader().await + 1) % 3;
        cluster.nodes[lagging].kill();
        let puts = ["long", "short"].map(|key| client.put_with_ttl(key, "", HOUR));
        try_join_all(puts).await.unwrap();
        let long = metadata(&client, "long").await;
        cluster.purge_all().await;
        cluster.nodes[lagging].start();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_eq!(assert_same_on_every_node(&cluster).await[0].metadata, Some(long));
        kvctl(&cluster.nodes[lagging], &["check", "replicas"], 0);

        let extended = Instant::now();
        client.set_expiry("short", Expiry::After(SHORT)).await.unwrap();
        cluster.kill_and_check();
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.transfer_leader(lagging, lagging).await;
        wait_keys(&client, &["long"]).await;
        assert!(extended.elapsed() >= SHORT);
        assert_eq!(metadata(&client, "long").await, long);
    });
}

#[test]
#[ignore = "slow"]
fn a_wrong_clock_of_the_leader_or_of_a_lone_voter_moves_no_deadline() {
    for members in [1, 3] {
        let mut cluster = Cluster::new(members).steady();
        let clock = attach_clock(&mut cluster);
        let cluster = cluster.start_and_serve();
        block_on(async {
            cluster.transfer_leader(0, 0).await;
            let client = connect(&cluster);
            client.put_with_ttl("before", "", HOUR).await.unwrap();
            for error in [ERROR, -ERROR] {
                clock.set_offset(error).unwrap();
                // The second key is written after the members have read the wrong clock.
                for _ in 0..2 {
                    let written = Instant::now();
                    client.put_with_ttl("short", "", SHORT).await.unwrap();
                    wait_keys(&client, &["before"]).await;
                    assert!(written.elapsed() >= SHORT);
                }
            }
        });
    }
}
