//! Goal: a restore gives all members the requested state, cancels old watches, and never overwrites data.
//! Method: compares restored clusters with their source, or with the known content of the golden files.

use std::time::{Duration, SystemTime};

use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, Node, block_on, retry};
use serde_json::json;

use super::golden::{ROUNDS, assert_round, copy_golden, revision_after};
use super::{TIMEOUT, Target, USAGE, put, serve, terminate};
use crate::api::batches::connect;
use crate::auth::session::{Session, number};
use crate::harness::load::assert_same_on_every_node;
use crate::harness::membership::{wait_logged, wipe};

#[test]
#[ignore = "slow"]
fn three_members_restore_to_the_end_to_a_revision_and_to_a_time() {
    let mut source = Cluster::serving(1);
    let target = Target::new(&source, "backup");
    block_on(async {
        let node = &source.nodes[0];
        let first = put(node, "overwritten").await;
        let backup = target.start("run");
        target.wait_revision(&backup, first);
        let revision = put(node, "deleted").await;
        let at_revision = assert_same_on_every_node(&source).await;
        put(node, "overwritten").await;
        let at_time = assert_same_on_every_node(&source).await;
        let time = SystemTime::now();
        tokio::time::sleep(Duration::from_millis(1)).await;
        node.conn().delete("deleted").await.unwrap();
        let last = put(node, "overwritten").await;
        let at_end = assert_same_on_every_node(&source).await;
        target.wait_revision(&backup, last);
        terminate(backup);
        let old_id = source.status(0).await.header.unwrap().cluster_id;
        source.kill_all();

        let time = humantime::format_rfc3339_millis(time).to_string();
        for (options, expected) in [
            (&[][..], at_end),
            (&["--restore-revision", &revision.to_string()], at_revision),
            (&["--restore-at", &time], at_time),
        ] {
            let mut restored = target.restore(3, options).await;
            let rows = assert_same_on_every_node(&restored).await;
            assert_eq!(rows, expected, "{options:?}");
            assert_ne!(restored.status(2).await.header.unwrap().cluster_id, old_id);
            if options.is_empty() {
                // The other two are voters.
                restored.nodes[0].kill();
            }
            assert!(put(&restored.nodes[1], "new").await > last + 1);
            restored.kill_and_check();
        }
        for option in [
            "revision=1",
            "revision=1000000",
            "at=2020-01-01T00:00:00Z",
            "at=2200-01-01T00:00:00Z",
        ] {
            let log = target.refused_restore(&[&format!("--restore-{option}")], USAGE);
            assert!(log.contains("lacks the requested state"), "{log}");
        }
    });
}

/// Returns whether a watch that resumes after the revision `seen` is canceled as compacted.
async fn is_canceled(node: &Node, seen: u64) -> bool {
    // Otherwise, a watch that is not canceled would have no response.
    while put(node, "watched").await <= seen {}
    let session = Session::anonymous(node);
    let request = json!({"create_request": {"key": "<watched>", "start_revision": seen + 1}});
    let response = retry("a watch", || async {
        session.start("Watch/Watch", &request).await?.receive().await
    })
    .await;
    response["canceled"] == true && number(&response["compact_revision"]) > seen
}

/// Restores `cluster`, and returns whether it cancels a watch that has seen writes after the backup.
pub fn cancels_old_watch(cluster: Cluster) -> bool {
    let option = copy_golden(&cluster).restore_option();
    let cluster = cluster.with_options(&[&option]).start_and_serve();
    block_on(is_canceled(
        cluster.nodes.last().unwrap(),
        revision_after(ROUNDS) + 5,
    ))
}

#[test]
#[ignore = "slow"]
fn a_restore_cancels_old_watches() {
    assert!(cancels_old_watch(Cluster::new(3)));
}

#[test]
#[ignore = "slow"]
fn a_second_restore_and_a_recovery_cancel_old_watches() {
    let scratch = Cluster::new(1);
    let target = copy_golden(&scratch);
    block_on(async {
        let seen = put(&target.restore(1, &[]).await.nodes[0], "watched").await;
        let mut cluster = target.restore(1, &[]).await;
        assert!(is_canceled(&cluster.nodes[0], seen).await);
        for (options, cancels) in [(&["--keep-revision"][..], false), (&[], true)] {
            let seen = put(&cluster.nodes[0], "watched").await + 5;
            cluster.kill_all();
            let args = [&["recover", cluster.nodes[0].dir.to_str().unwrap()], options].concat();
            assert_eq!(run(&kvd(), &args, TIMEOUT).0, 0);
            serve(&mut cluster).await;
            assert_eq!(is_canceled(&cluster.nodes[0], seen).await, cancels);
        }
    });
}

#[test]
#[ignore = "slow"]
fn a_member_with_data_keeps_it_and_refuses_other_restore_options() {
    let mut unrestored = Cluster::serving(1);
    let target = copy_golden(&unrestored);
    let from = target.restore_option();
    let assert_refuses = |node: &mut Node, options: &[&str], recorded: &str| {
        let before = node.extra.clone();
        node.extra.extend(options.iter().map(ToString::to_string));
        node.start();
        let (code, log) = node.ends();
        let text = format!("created with {recorded};");
        assert!(code == USAGE && log.contains(&text), "{code}: {log}");
        node.extra = before;
    };
    block_on(async {
        unrestored.kill_all();
        assert_refuses(&mut unrestored.nodes[0], &[&from], "no restore options");

        let mut cluster = target.restore(2, &[]).await;
        let revision = put(&cluster.nodes[0], "counter").await;
        let rows = assert_same_on_every_node(&cluster).await;
        cluster.kill_all();
        for node in &mut cluster.nodes {
            for option in [
                "--restore-revision=5",
                "--restore-at=2026-12-24T18:30:00Z",
                "--restore-keep-revision",
                "--restore-from=other",
            ] {
                assert_refuses(node, &[option], &from);
            }
        }
        cluster.nodes[1].extra.retain(|option| *option != from);
        serve(&mut cluster).await;
        wait_logged(&cluster.nodes[0], "ignoring --restore-from").await;
        assert_eq!(assert_same_on_every_node(&cluster).await, rows);
        assert_eq!(put(&cluster.nodes[0], "next").await, revision + 1);
    });
}

#[test]
#[ignore = "slow"]
fn the_option_on_another_member_than_the_first_creates_no_empty_cluster() {
    let mut cluster = Cluster::new(3);
    let option = copy_golden(&cluster).restore_option();
    cluster.nodes[2].extra.push(option.clone());
    cluster.start_all();
    block_on(async {
        wait_logged(&cluster.nodes[0], "n3 has --restore-from").await;
        cluster.nodes[0].kill();
        cluster.nodes[0].extra.push(option);
        serve(&mut cluster).await;
        for node in &cluster.nodes {
            assert_round(node, 0, ROUNDS).await;
        }

        // The first member loses its disk, and still has the option.
        put(&cluster.nodes[1], "new").await;
        let rows = assert_same_on_every_node(&cluster).await;
        wipe(&mut cluster.nodes[0]);
        cluster.nodes[0].start();
        let (code, log) = cluster.nodes[0].ends();
        assert!(code == 13 && !log.contains("restoring a backup"), "{code}: {log}");
        put(&cluster.nodes[1], "z").await;
        assert!(assert_same_on_every_node(&cluster).await.starts_with(&rows));
    });
}

#[test]
#[ignore = "slow"]
fn a_restore_counts_the_keys_that_expire_at_once_or_postpones_all_deadlines() {
    const TTL: Duration = Duration::from_secs(8);
    let source = Cluster::serving(1);
    let target = Target::new(&source, "backup");
    block_on(async {
        let client = connect(&source);
        client
            .put_with_ttl("long", "", Duration::from_hours(1))
            .await
            .unwrap();
        client.put_with_ttl("short", "", TTL).await.unwrap();
        let deadline_ms = async |cluster| {
            let rows = connect(cluster).scan_prefix("long").await.unwrap();
            rows[0].metadata.unwrap().deadline_ms
        };
        let original_ms = deadline_ms(&source).await;
        target.run("save", 0);
        tokio::time::sleep(TTL).await;
        target.check(0);

        let plain = target.restore(1, &[]).await;
        wait_logged(&plain.nodes[0], "--restore-postpone-deadlines keys=1").await;
        assert_eq!(deadline_ms(&plain).await, original_ms);

        let mut postponed = target.restore(3, &["--restore-postpone-deadlines"]).await;
        assert!(deadline_ms(&postponed).await >= original_ms + TTL.as_millis() as u64);
        postponed.kill_and_check();
    });
}
