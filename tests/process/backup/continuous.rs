//! Goal: `kvctl backup run` continues its chain after each failure, reports a gap, and keeps its retention.
//! Method: kills members and the backup, and compares a restore with the cluster.

use std::time::{Duration, SystemTime};

use nezha_backup::Item;
use nezha_jepsen::cluster::{Cluster, block_on};
use rustix::process::Signal;

use super::golden::copy_golden;
use super::{DATA_REFUSED, Target, USAGE, put, serve, terminate, wait_output, wait_until};
use crate::api::clocks::attach_clock;
use crate::harness::load::Ledger;
use crate::operations::monitoring::metric;

#[test]
#[ignore = "slow"]
fn the_chain_survives_the_loss_of_each_member_and_of_the_backup() {
    let mut cluster = Cluster::serving(3);
    let target = Target::new(&cluster, "backup");
    let ledger = Ledger::new(1);
    block_on(async {
        let mut first = target.start("run");
        target.wait_revision(&first, 1);
        let load = ledger.start(&cluster.nodes, 1, |_| 600);
        for lost in 0..3 {
            cluster.nodes[lost].kill();
            target.wait_revision(&first, put(&cluster.nodes[(lost + 1) % 3], "key").await);
            serve(&mut cluster).await;
        }
        let second = target.start("run");
        wait_output(&second, "another backup is running, waiting");
        assert!(!second.log().contains("chain"), "{}", second.log());
        first.kill().unwrap();
        load.stop().await;
        target.wait_revision(&second, put(&cluster.nodes[0], "key").await);
        assert!(terminate(second).contains("continuing the chain"));
        assert_eq!(target.states(), ["restorable"]);
        assert_eq!(target.files("snapshot").len(), 1);
        target.run("verify", 0);
        ledger.assert_holds(&target.restore(1, &[]).await).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_purged_log_is_reported_as_a_gap() {
    let cluster = Cluster::serving(1);
    let target = Target::new(&cluster, "backup");
    let node = &cluster.nodes[0];
    block_on(async {
        let before = put(node, "before").await;
        let backup = target.start("run");
        wait_until(&backup, || target.has(before) && !target.files("log").is_empty());
        terminate(backup);
        let (lost, after) = (put(node, "lost").await, put(node, "after").await);
        cluster.purge_all().await;
        let backup = target.start("run");
        target.wait_revision(&backup, after);
        assert!(terminate(backup).contains("the backup has a gap"));
        assert_eq!(target.states(), ["restorable", "gap", "restorable"]);
        let gap = &target.list()[1];
        assert!(
            gap["from_revision"] == before && gap["to_revision"] == after,
            "{gap}"
        );
        target.refused_restore(&[&format!("--restore-revision={lost}")], USAGE);
        target
            .restore(1, &[&format!("--restore-revision={before}")])
            .await;
        target.assert_restores(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn only_files_that_the_retention_does_not_need_are_deleted() {
    let cluster = Cluster::serving(1);
    let target = Target::new(&cluster, "backup/");
    block_on(async {
        target.run("save", 0);
        let single = target.files("").remove(0);
        let backup = target.start("run --retention=2s --snapshot-interval=1s");
        wait_output(&backup, "saved a snapshot");
        let oldest = target.files("snapshot").remove(0);
        let revision = put(&cluster.nodes[0], "key").await;
        wait_until(&backup, || !oldest.exists() && target.has(revision));
        wait_output(&backup, "deleted old files");
        terminate(backup);
        let retained = SystemTime::now() - Duration::from_secs(2);
        // The first two rows are the single backup and the gap after it.
        assert_eq!(target.states(), ["restorable", "gap", "restorable"]);
        let chain = &target.list()[2];
        assert!(
            humantime::parse_rfc3339(chain["from_time"].as_str().unwrap()).unwrap() <= retained,
            "{chain}"
        );
        assert!(single.exists());
        target.assert_restores(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn another_cluster_writes_to_a_target_only_after_it_has_adopted_it() {
    let empty = Cluster::serving(1);
    let target = copy_golden(&empty);
    let files = target.files("");
    assert!(target.run("save", USAGE).contains("kvctl backup adopt"));
    block_on(async {
        let restored = target.restore(1, &[]).await;
        let target = Target::new(&restored, &target.location);
        let revision = put(&restored.nodes[0], "key").await;
        let backup = target.start("run");
        wait_until(&backup, || {
            backup.log().contains("adopt") || target.files("") != files
        });
        assert_eq!(target.files(""), files);
        target.run("adopt", 0);
        wait_output(&backup, "saved a snapshot");
        terminate(backup);
        assert!(target.list().iter().any(|row| row["to_revision"] == revision));
        target.check(0);
    });
}

#[test]
#[ignore = "slow"]
fn the_deep_check_compares_a_state_hash_after_the_last_snapshot() {
    let cluster = Cluster::serving(1);
    let target = Target::new(&cluster, "backup");
    block_on(async {
        let backup = target.start("run");
        wait_until(&backup, || target.has(1) && !target.files("log").is_empty());
        terminate(backup);
        let revision = put(&cluster.nodes[0], "key").await;
        // Each start requests a hash immediately.
        let backup = target.start("run");
        let hashed = format!("at revision {revision}: the state hash, but values");
        wait_until(&backup, || target.check(0).contains(&hashed));
        terminate(backup);

        // The same file with another hash, and with valid checksums.
        let folder = nezha_backup::Target::new(&target.location).unwrap();
        let catalog = nezha_backup::Catalog::read(&folder).await.unwrap();
        let last = catalog.spans().last().unwrap().last().clone();
        let mut header = catalog.last_log_header().unwrap().clone();
        header.last_hash.as_mut().unwrap().hash = vec![0; 32].into();
        let mut file = folder
            .create(
                &header.path_in_chain(),
                &header,
                0,
                nezha_backup::IfExists::Replace,
            )
            .await
            .unwrap();
        let mut items = folder.read(vec![last]);
        while let Item::Data { data, .. } = items.recv().await.unwrap().unwrap() {
            file.write(data).await.unwrap();
        }
        file.finish(Default::default()).await.unwrap();
        assert!(target.check(DATA_REFUSED).contains("but the cluster had 0000"));
    });
}

#[test]
#[ignore = "slow"]
fn a_jump_of_all_clocks_deletes_no_file_and_hides_no_state() {
    let mut cluster = Cluster::new(1);
    let clock = attach_clock(&mut cluster);
    let cluster = cluster.start_and_serve();
    let mut target = Target::new(&cluster, "backup");
    target.env.extend(cluster.nodes[0].env.clone());
    block_on(async {
        let backup = target.start("run --retention=1h --snapshot-interval=1s");
        let mut files = Vec::new();
        for days in [0, 30, -30, 0] {
            clock.set_offset(days * 86_400).unwrap();
            let revision = put(&cluster.nodes[0], &format!("key{days}")).await;
            target.wait_revision(&backup, revision);
            assert!(
                files.iter().all(|file: &std::path::PathBuf| file.exists()),
                "{}",
                backup.log()
            );
            files = target.files("");
        }
        terminate(backup);
        assert!(target.states().contains(&"clock jump".into()));
        assert!(target.run("verify", 0).contains("clock jump"));
        target.assert_restores(&cluster).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_backup_whose_snapshot_vanishes_or_is_truncated_writes_another_one() {
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    let mut target = Target::new(&cluster, "backup");
    target.env.clear();
    let backup = target.start("run");
    target.wait_revision(&backup, 1);
    std::fs::remove_file(&target.files("snapshot")[0]).unwrap();
    target.wait_revision(&backup, block_on(put(&cluster.nodes[0], "key")));
    std::fs::write(&target.files("snapshot")[0], "").unwrap();
    wait_until(&backup, || target.files("snapshot").len() == 2);

    // The reach of a restore excludes the truncated snapshot, also after a restart.
    let reach = |backup| {
        let logs = target.files("log").len();
        wait_until(backup, || target.files("log").len() > logs + 3);
        let name = "nezha_backup_oldest_timestamp_seconds";
        block_on(metric(&cluster.nodes[0], name)).unwrap()
    };
    let before = reach(&backup);
    backup.signal(Signal::TERM);
    let restarted = target.start("run");
    wait_output(&restarted, "continuing the chain");
    assert!(before > 0);
    assert_eq!(reach(&restarted), before);
    terminate(restarted);
}
