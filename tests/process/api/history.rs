//! Goal: users can read the past with kvctl and both APIs, on every member, also after gc, snapshots,
//! restarts and a recovery.
//! Method: real clusters with small segments. `tests/e2e/etcd/` compares the etcd API with etcd.

use std::time::Duration;

use etcd_client::{Client, GetOptions};
use nezha_api::v1::{Consistency, HistoryStatus, ScanRequest};
use nezha_jepsen::cluster::programs::{kvd, program, run};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually};
use serde_json::Value;

use crate::harness::collection::{collect, fill, fill_value, with_small_segments};
use crate::harness::membership::wait_logged;
use crate::harness::random;
use crate::integrity::replicas::check_replicas;

/// Returns stdout if kvctl exits with 0, and otherwise stderr.
pub fn kvctl(node: &Node, args: &[&str], expected: i32) -> String {
    let args = [&["--endpoints", &node.client], args].concat();
    let (code, out, err) = run(&program("kvctl"), &args, SERVING_PATIENCE);
    assert_eq!(code, expected, "{args:?}: {out}{err}");
    if code == 0 { out } else { err }
}

pub async fn history(node: &Node) -> HistoryStatus {
    node.conn().gc_status().await.unwrap().history.unwrap()
}

pub async fn wait_history(node: &Node, is_expected: impl Fn(&HistoryStatus) -> bool) {
    eventually("the state of the history", SERVING_PATIENCE, || async {
        let found = history(node).await;
        is_expected(&found).then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn kvctl_finds_a_value_after_a_mistake() {
    let cluster = Cluster::serving(1);
    let node = &cluster.nodes[0];
    let ok = |args: &[&str]| kvctl(node, args, 0);
    ok(&["put", "k", "initial"]);
    ok(&["put", "k", "first"]);
    assert_eq!(ok(&["get", "k", "--revision=2"]), "initial");
    ok(&["put", "k", "good"]);
    ok(&["put", "k", "mistake"]);
    ok(&["del", "k"]);

    let versions: Vec<Value> = serde_json::from_str(&ok(&["history", "k", "-w", "json"])).unwrap();
    let column =
        |name: &str| Value::from_iter(versions.iter().map(|version| version[name].clone())).to_string();
    assert_eq!(
        [column("revision"), column("value_bytes")],
        ["[6,5,4,3,2]", "[null,7,4,5,7]"]
    );
    assert_eq!(
        ok(&["get", "k", "--at", versions[2]["time"].as_str().unwrap()]),
        "good"
    );
    assert_eq!(ok(&["scan", "--revision=5"]), "k\tmistake\n");
    kvctl(node, &["get", "k", "--at=0s ago"], 1);
    assert!(kvctl(node, &["get", "k", "--at=10 minutes ago"], 4).contains("the history starts at 20"));
    assert!(kvctl(node, &["scan", "--revision=7"], 4).contains("the current one is 6"));

    ok(&["compact", "5"]);
    kvctl(node, &["scan", "--revision=4"], 4);
    assert!(ok(&["gc", "status"]).contains("history: revisions 5 to 6"));
    block_on(async {
        let conn = node.conn();
        futures::future::try_join_all((0..300).map(|_| conn.put("k", "hot")))
            .await
            .unwrap();
    });
    assert_eq!(
        ok(&["history", "k", "--limit=0", "-w", "jsonl"]).lines().count(),
        302
    );
}

#[test]
fn the_defaults_keep_the_first_writes_for_reads_and_watches() {
    let cluster = Cluster::serving(1);
    let ok = |args: &[&str]| kvctl(&cluster.nodes[0], args, 0);
    ok(&["put", "user/1", "Ada"]);
    ok(&["put", "user/2", "Grace"]);
    ok(&["del", "--prefix", "user/"]);
    assert_eq!(ok(&["scan", "--revision=3"]), "user/1\tAda\nuser/2\tGrace\n");
    kvctl(
        &cluster.nodes[0],
        &["watch", "user/", "--from-revision=2", "--exec=exit 42"],
        42,
    );
}

#[test]
#[ignore = "slow"]
fn every_member_has_the_past_after_gc_a_snapshot_a_restart_and_a_recovery() {
    const KEYS: usize = 200;
    let seed = random::seed("every_member_has_the_past", 35);
    let mut cluster = with_small_segments(Cluster::new(3).steady(), &[]).start_and_serve();
    let assert_round = async |node: &Node, round, revision| {
        let request = ScanRequest {
            revision,
            consistency: Consistency::Stale.into(),
            ..ScanRequest::default()
        };
        let scan = || async {
            node.conn()
                .scan(request.clone())
                .await
                .map_err(|status| status.to_string())
        };
        let (rows, _) = eventually("a scan of the past", SERVING_PATIENCE, scan).await;
        assert_eq!(rows.len(), KEYS);
        assert!(
            rows.iter()
                .all(|row| row.value == fill_value(seed, str::from_utf8(&row.key).unwrap(), round))
        );
    };
    block_on(async {
        let mut rounds = Vec::new();
        for round in 1..=4 {
            fill(&cluster, seed, KEYS as u64, round..=round).await;
            // A lagging follower would write all rounds in one group, and so have no sealed segment for gc.
            cluster.wait_caught_up().await;
            rounds.push((
                round,
                history(&cluster.nodes[cluster.leader().await]).await.revision,
            ));
        }
        let oldest = rounds[0].1;
        kvctl(&cluster.nodes[0], &["del", "--prefix", "fill/"], 0);
        kvctl(&cluster.nodes[0], &["compact", &oldest.to_string()], 0);
        for i in 0..3 {
            eventually("copied history", SERVING_PATIENCE, || async {
                let status = collect(&cluster, i).await;
                (status.levels[3].files > 0)
                    .then_some(())
                    .ok_or(format!("{status:?}"))
            })
            .await;
        }
        let joiner = cluster.describe_joiner();
        let node = &cluster.nodes[joiner];
        cluster.nodes[0]
            .conn()
            .add_member(&node.name, &node.peer, &node.client)
            .await
            .unwrap();
        cluster.nodes[joiner].start();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        wait_logged(&cluster.nodes[joiner], "installed a snapshot").await;
        cluster.kill_and_check();
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        for node in &cluster.nodes {
            for (round, revision) in &rounds {
                assert_round(node, *round, *revision).await;
            }
            assert_eq!(history(node).await.oldest_revision, oldest);
        }
        let (code, output) = check_replicas(&cluster, &[]);
        assert_eq!(code, 0, "{output}");

        cluster.stop_all();
        let dir = cluster.nodes[0].dir.to_str().unwrap();
        let (_, dump, _) = run(&kvd(), &["dump", dir], SERVING_PATIENCE);
        assert_eq!(
            dump.lines()
                .filter(|line| line.contains(" delete ") && line.contains("before: "))
                .count(),
            KEYS
        );
        assert_eq!(
            run(&kvd(), &["recover", dir, "--keep-revision"], SERVING_PATIENCE).0,
            0
        );
        cluster.nodes[0].start();
        assert_round(&cluster.nodes[0], 1, oldest).await;
    });
}

#[test]
#[ignore = "slow"]
fn options_shorten_and_end_the_history() {
    let mut cluster = Cluster::new(1).plaintext().start_and_serve();
    block_on(async {
        cluster.nodes[0].conn().put("k", "2").await.unwrap();
        let mut etcd = Client::connect([&cluster.nodes[0].client], None).await.unwrap();
        let listed = etcd.get("k", None).await.unwrap().header().unwrap().revision();
        for _ in 3..=20 {
            cluster.nodes[0].conn().put("k", "later").await.unwrap();
        }
        let past = etcd
            .get("k", Some(GetOptions::new().with_revision(listed)))
            .await
            .unwrap();
        assert_eq!(past.kvs()[0].value(), b"2");

        let usual = cluster.nodes[0].extra.clone();
        for (options, oldest, is_on) in [
            // As in etcd, the first compaction is due after five minutes.
            (
                "--auto-compaction-mode=revision --auto-compaction-retention=5",
                1,
                true,
            ),
            ("--auto-compaction-retention=1s", 20, true),
            ("--history=off", 20, false),
        ] {
            cluster.nodes[0].stop();
            cluster.nodes[0].extra = usual
                .iter()
                .cloned()
                .chain(options.split(' ').map(String::from))
                .collect();
            cluster.nodes[0].start();
            cluster.wait_serving().await;
            // The compactor runs once a second.
            tokio::time::sleep(Duration::from_millis(1500)).await;
            wait_history(&cluster.nodes[0], |found| {
                (found.oldest_revision, found.bytes > 0) == (oldest, is_on)
            })
            .await;
        }
    });
}

#[test]
fn the_default_limit_grows_by_what_a_delete_removes() {
    let cluster = Cluster::serving(1);
    let node = &cluster.nodes[0];
    block_on(async {
        node.conn()
            .put("k", random::value_of(1, b"k", 100_000))
            .await
            .unwrap();
        let before = history(node).await.bytes_max;
        node.conn().delete("k").await.unwrap();
        let growth = history(node).await.bytes_max - before;
        assert!((100_000..101_000).contains(&growth), "{growth}");
    });
}
