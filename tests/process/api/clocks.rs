//! Goal: a wrong wall clock does no lasting harm to the history, and `kvctl status` names its member.
//! Method: a preloaded library adds an offset to the wall clock of a member.

use std::time::{Duration, SystemTime};

use nezha_jepsen::cluster::wall_clock::WallClock;
use nezha_jepsen::cluster::{Cluster, block_on};
use serde_json::Value;

use crate::api::history::{history, kvctl, wait_history};

/// Error of a wrong clock in seconds. The certificates of the tests are valid for longer.
const ERROR: i64 = 100 * 24 * 3600;

/// Gives the first member a clock that the test can set.
pub fn attach_clock(cluster: &mut Cluster) -> WallClock {
    let clock = WallClock::new(cluster.root(), 0);
    cluster.nodes[0].env = vec![WallClock::library(cluster.root()).unwrap(), clock.variable()];
    clock
}

#[test]
#[ignore = "slow"]
fn reads_at_a_time_are_right_before_and_after_a_wrong_clock() {
    let mut cluster = Cluster::new(3).steady();
    let clock = attach_clock(&mut cluster);
    let cluster = cluster.start_and_serve();
    block_on(cluster.transfer_leader(0, 0));
    let ok = |args: &[&str]| kvctl(&cluster.nodes[1], args, 0);
    let mut written = Vec::new();
    let mut write = |value: String| {
        ok(&["put", "k", &value]);
        written.push((format_now(), value));
        std::thread::sleep(Duration::from_millis(1));
    };
    write("first".into());
    for (offset, words) in [(ERROR, "ahead of the others"), (-ERROR, "behind the others")] {
        clock.set_offset(offset).unwrap();
        ok(&["put", "other", "wrong time"]);
        assert!(
            ok(&["status"])
                .lines()
                .any(|line| line.starts_with("n1") && line.contains(words))
        );
        let status: Value = serde_json::from_str(&ok(&["status", "-w", "json"])).unwrap();
        let differences = [0, 1, 2].map(|at| {
            status["members"][at]["clock_difference_ms"]
                .as_i64()
                .map(i64::signum)
        });
        assert_eq!(differences, [Some(offset.signum()), None, None], "{status}");
        // The compactor sees the wrong clock.
        std::thread::sleep(Duration::from_millis(1100));
        clock.set_offset(0).unwrap();
        write(format!("after {offset}"));
    }
    for (time, value) in written {
        assert_eq!(ok(&["get", "k", "--at", &time]), value);
    }
    assert_eq!(block_on(history(&cluster.nodes[0])).oldest_revision, 1);
}

#[test]
#[ignore = "slow"]
fn reads_at_a_time_are_exact_across_leader_changes() {
    let cluster = Cluster::new(3).steady().start_and_serve();
    let mut written = Vec::new();
    block_on(async {
        for leader in 0..3 {
            cluster.transfer_leader(leader, leader).await;
            let conn = cluster.nodes[leader].conn();
            for number in 0..3 {
                let value = format!("{leader}.{number}");
                conn.put("k", value.clone()).await.unwrap();
                written.push((format_now(), value));
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    });
    for (time, value) in written {
        assert_eq!(kvctl(&cluster.nodes[0], &["get", "k", "--at", &time], 0), value);
    }
}

fn format_now() -> String {
    humantime::format_rfc3339_millis(SystemTime::now()).to_string()
}

#[test]
fn compaction_by_age_continues_after_a_wrong_clock() {
    let mut cluster = Cluster::new(1).plaintext();
    let clock = attach_clock(&mut cluster);
    cluster.nodes[0]
        .extra
        .push("--auto-compaction-retention=1s".into());
    clock.set_offset(ERROR).unwrap();
    let cluster = cluster.start_and_serve();
    block_on(async {
        let conn = cluster.nodes[0].conn();
        conn.put("k", "wrong time").await.unwrap();
        clock.set_offset(0).unwrap();
        let revision = conn.put("k", "right time").await.unwrap().mod_revision;
        wait_history(&cluster.nodes[0], |found| {
            found.bytes_max > 0 && found.oldest_revision == revision
        })
        .await;
    });
}
