//! Goal: the majority decides which replica is wrong. A member that differs or has a corrupt record stays
//! marked until the cause is gone, does not lead, and returns no wrong data. Without a majority, all members
//! are reported.
//! Method: a planted bug makes a snapshot lose its keys, and the test flips bits in values.

use nezha_api::etcd::kv_client::KvClient;
use nezha_api::etcd::{RangeRequest, WatchCreateRequest};
use nezha_api::v1::maintenance_service_client::MaintenanceServiceClient;
use nezha_api::v1::{Consistency, MarkRequest, ScanRequest, StatusResponse};
use nezha_jepsen::cluster::programs::planted_kvd;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, assert_refused, block_on, eventually, retry};
use tonic::Code;

use crate::api::watches::WatchStream;
use crate::harness::random::seed;
use crate::integrity::corruption::{self, find, log_files};
use crate::integrity::replicas::check_replicas;

/// Starts a member whose snapshots lack the keys.
async fn start_with_planted_bug() -> Cluster {
    // Only this member sends wrong snapshots, so it must stay the leader.
    let mut cluster = Cluster::new(1).steady();
    // The receiver would notice that a part of the history is missing.
    cluster.nodes[0].extra.push("--history=off".into());
    cluster.nodes[0].program = planted_kvd();
    cluster.nodes[0].env = vec![("NEZHA_PLANTED_BUG".into(), "snapshot-misses-last".into())];
    cluster.start_all();
    cluster.wait_serving().await;
    cluster
}

/// Adds a voter. It receives a snapshot if the first member has purged its log.
async fn add_voter(cluster: &mut Cluster) {
    let at = cluster.describe_joiner();
    let conn = cluster.nodes[0].conn();
    let node = &mut cluster.nodes[at];
    conn.add_member(&node.name, &node.peer, &node.client)
        .await
        .unwrap();
    node.start();
    retry("a promotion", || conn.promote(&node.name)).await;
}

pub async fn wait_status(cluster: &Cluster, at: usize, is_done: impl Fn(&StatusResponse) -> bool) {
    eventually("the marks to change", SERVING_PATIENCE, || async {
        let status = cluster.status(at).await;
        is_done(&status).then_some(()).ok_or(format!("{status:?}"))
    })
    .await;
}

async fn assert_no_transfer(cluster: &Cluster, to: usize, why: &str) {
    let leader = cluster.nodes[cluster.leader().await].conn();
    let transferred = leader.transfer_leader(&cluster.nodes[to].name).await;
    let error = assert_refused(transferred, Code::FailedPrecondition, "INVALID_STATE");
    assert!(error.message.contains(why), "{}", error.message);
}

/// Regression: the wrong member cleared its mark as the leader, and the correct members were reported.
#[test]
#[ignore = "slow"]
fn a_member_in_the_minority_neither_leads_nor_serves_reads() {
    block_on(async {
        let mut cluster = start_with_planted_bug().await;
        // GC purges the first log segment of a new member, so even this voter may receive a snapshot. It is
        // correct only because it joins before the key exists.
        add_voter(&mut cluster).await;
        cluster.nodes[0].conn().put_surely("k", "value").await;
        cluster.wait_caught_up().await;
        assert!(cluster.nodes[1].conn().get_stale("k").await.unwrap().found);
        cluster.nodes[0].conn().purge(0).await.unwrap();
        add_voter(&mut cluster).await;
        let wrong = cluster.nodes[2].conn();
        let watch = async || WatchStream::open(&wrong, WatchCreateRequest::default(), false).await;
        // The member refuses the watch if it is marked already, and cancels it otherwise.
        let ended = async { watch().await?.next().await }.await.unwrap_err();
        assert!(
            ended.message().contains("differ from those of the majority"),
            "{ended}"
        );
        assert_no_transfer(&cluster, 2, "other keys than the majority").await;
        let refused = assert_refused(wrong.get("k").await, Code::Unavailable, "NOT_READY");
        let leader = cluster.leader().await;
        assert_eq!(refused.leader.unwrap().endpoint, cluster.nodes[leader].client);

        // The mark does not depend on the majority that has set it.
        cluster.nodes[1].kill();
        cluster.nodes[2].kill();
        cluster.nodes[2].start();
        let marked = cluster.status(2).await.inconsistency;
        assert!(
            marked.contains("n1, n2") && marked.contains("replace this member"),
            "{marked}"
        );
        wait_status(&cluster, 2, |status| status.ready).await;
        let scan = ScanRequest {
            consistency: Consistency::Stale.into(),
            ..ScanRequest::default()
        };
        let range = RangeRequest {
            key: "k".into(),
            serializable: true,
            ..RangeRequest::default()
        };
        for read in [
            wrong.get("k").await.map(drop),
            wrong.get_stale("k").await.map(drop),
            wrong.scan(scan).await.map(drop),
            KvClient::new(wrong.channel()).range(range).await.map(drop),
            watch().await.map(drop),
        ] {
            assert_eq!(read.unwrap_err().code(), Code::Unavailable);
        }

        // Only the wrong member has the last write, so only it can be elected. It serves no read, and hands
        // over.
        cluster.nodes[0].conn().put_surely("last", "write").await;
        assert_eq!(cluster.status(0).await.inconsistency, "");
        cluster.nodes[0].kill();
        cluster.nodes[1].start();
        let correct = cluster.nodes[1].conn();
        let got = eventually("a linearizable read", SERVING_PATIENCE, || async {
            assert!(wrong.get("k").await.is_err());
            correct.get("k").await.map_err(|s| s.to_string())
        });
        assert_eq!(got.await.value, "value");
        correct.put_surely("next", "write").await;
        assert_eq!(cluster.leader().await, 1);
        assert_eq!(cluster.status(1).await.inconsistency, "");
        assert_eq!(cluster.status(2).await.inconsistency, marked);

        // A correct snapshot removes the cause.
        cluster.nodes[0].env.clear();
        cluster.nodes[0].start();
        cluster.nodes[2].kill();
        cluster.nodes[1].conn().put_surely("after", "write").await;
        cluster.wait_caught_up().await;
        for correct in &cluster.nodes[..2] {
            correct.conn().purge(0).await.unwrap();
        }
        cluster.nodes[2].start();
        wait_status(&cluster, 2, |status| {
            status.ready && status.inconsistency.is_empty()
        })
        .await;
        assert_eq!(wrong.get_stale("k").await.unwrap().value, "value");
    });
}

#[test]
#[ignore = "slow"]
fn a_marked_leader_hands_over_and_only_a_comparison_of_values_clears_its_mark() {
    let mut cluster = Cluster::new(3).steady().start_and_serve();
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        let marked = cluster.nodes[0].conn();
        marked.put_surely("k", "value").await;
        // With users, the member confirms each change of its mark with the leader.
        let (code, _, error) = cluster.nodes[0].kvctl(&["user", "add", "alice", "--no-password"]);
        assert_eq!(code, 0, "{error}");
        let mark = MarkRequest {
            differs: true,
            majority_ids: vec![2, 3],
            applied_index: 7,
        };
        MaintenanceServiceClient::new(marked.channel())
            .mark(mark)
            .await
            .unwrap();
        assert_refused(marked.get_stale("k").await, Code::Unavailable, "NOT_READY");
        eventually("another leader", SERVING_PATIENCE, || async {
            (cluster.leader().await != 0)
                .then_some(())
                .ok_or("the same".to_owned())
        })
        .await;

        cluster.nodes[0].kill();
        cluster.nodes[0].start();
        wait_status(&cluster, 0, |status| status.ready).await;
        let check = async |options: &[&str]| {
            eventually("equal replicas", SERVING_PATIENCE, || async {
                let (code, output) = check_replicas(&cluster, options);
                (code == 0).then_some(()).ok_or(output)
            })
            .await;
            cluster.status(0).await.inconsistency
        };
        assert!(check(&["--keys-only"]).await.contains("n2, n3 at log index 7"));
        assert_eq!(check(&[]).await, "");
        assert_eq!(marked.get_stale("k").await.unwrap().value, "value");
    });
}

/// Regression: only the follower was reported, although the leader may be wrong.
#[test]
#[ignore = "slow"]
fn without_a_majority_all_members_are_reported() {
    block_on(async {
        let mut cluster = start_with_planted_bug().await;
        cluster.nodes[0].conn().put_surely("k", "value").await;
        cluster.nodes[0].conn().purge(0).await.unwrap();
        add_voter(&mut cluster).await;
        for at in 0..2 {
            wait_status(&cluster, at, |status| {
                status.inconsistency.contains("no majority")
            })
            .await;
        }
        let (code, out, _) = cluster.nodes[0].kvctl(&["status"]);
        assert_eq!((code, out.matches("keep all data").count()), (9, 2), "{out}");
        assert!(!out.contains("replace"), "{out}");
        // An operator can read both copies, and choose one.
        assert!(cluster.nodes[0].conn().get_stale("k").await.unwrap().found);
        assert!(!cluster.nodes[1].conn().get_stale("k").await.unwrap().found);
        cluster.nodes[0].conn().remove_member("n2").await.unwrap();
        wait_status(&cluster, 0, |status| status.inconsistency.is_empty()).await;
    });
}

/// Regression: reads of the record failed although other members had it.
#[test]
#[ignore = "slow"]
fn a_corrupt_record_is_read_from_others_and_marked_until_it_is_repaired() {
    let seed = seed(
        "a_corrupt_record_is_read_from_others_and_marked_until_it_is_repaired",
        1,
    );
    let mut cluster = corruption::filled(seed, |cluster| {
        for node in &mut cluster.nodes {
            node.extra.push("--log-cache-bytes=1MiB".into());
        }
    });
    let key = corruption::key(0);
    let value = corruption::value(seed, &key);
    block_on(async {
        let at = cluster.leader().await;
        let conn = cluster.nodes[at].conn();
        conn.gc_pause().await.unwrap();
        find(&log_files(&cluster.nodes[at].dir), &value).unwrap().flip();
        assert!(conn.get(&key).await.unwrap().value == value);
        eventually("another leader", SERVING_PATIENCE, || async {
            (cluster.leader().await != at)
                .then_some(())
                .ok_or("the same".to_owned())
        })
        .await;

        assert_eq!(cluster.status(at).await.corrupt_files.len(), 1);
        cluster.wait_serving().await;
        assert_no_transfer(&cluster, at, "corrupt files").await;

        // The history still has the record.
        conn.put_surely(&key, "new").await;
        cluster.wait_caught_up().await;
        let stale = |revision| RangeRequest {
            key: key.clone().into(),
            serializable: true,
            revision,
            ..RangeRequest::default()
        };
        let mut etcd = KvClient::new(conn.channel());
        let revision = etcd.range(stale(0)).await.unwrap().into_inner().kvs[0].mod_revision;
        let past = etcd.range(stale(revision - 1)).await.unwrap().into_inner();
        assert!(past.kvs[0].value == value);
        assert_eq!(cluster.status(at).await.corrupt_files.len(), 1);

        // The restart ends the pause. No read follows, so only the durable mark can start the repair.
        let file = cluster.status(at).await.corrupt_files.remove(0).file;
        cluster.nodes[at].stop();
        cluster.nodes[at].start();
        let is_deleted = || !std::fs::exists(&file).unwrap();
        wait_status(&cluster, at, |status| {
            status.corrupt_files.is_empty() && is_deleted()
        })
        .await;
    });
    cluster.kill_and_check();
}
