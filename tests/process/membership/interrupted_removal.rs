//! Goal: a removal whose leader fails before the commit still removes the member.
//! Method: a slow disk delays the commit, and the test kills the leader in this time.

use std::time::Duration;

use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};

use crate::harness::membership::{describe, wait_members};

/// Leaves an uncommitted entry that removes the last of three members.
async fn interrupt_removal(cluster: &mut Cluster) {
    cluster.transfer_leader(1, 0).await;
    cluster.wait_caught_up().await;
    let before = cluster.status(1).await.last_log_index;
    // The removal cannot be committed without the second member.
    let pid = cluster.nodes[1].process().pid();
    let trace = cluster.root().join("trace");
    let slow_disk = Tracer::attach(pid, trace, &["fdatasync:delay_enter=60000000"]).unwrap();
    let leader = cluster.nodes[0].conn().patience(Duration::from_secs(3));
    // Retry, because the leader refuses the removal if a member responds too slowly.
    eventually("an uncommitted removal", SERVING_PATIENCE / 2, || async {
        let status = leader.remove_member(&cluster.nodes[2].name).await.unwrap_err();
        let is_appended = cluster.status(1).await.last_log_index > before;
        is_appended.then_some(()).ok_or(status.to_string())
    })
    .await;
    cluster.nodes[0].kill();
    slow_disk.abandon();
    cluster.nodes[0].start();
}

#[test]
#[ignore = "needs root"]
fn the_next_leader_completes_it_with_auto_membership() {
    let mut cluster = describe(3, 3).start_and_serve();
    block_on(async {
        interrupt_removal(&mut cluster).await;
        wait_members(&cluster, "m-0=1 m-1=2").await;
    });
}

#[test]
#[ignore = "needs root"]
fn the_next_leader_completes_it_without_auto_membership() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        interrupt_removal(&mut cluster).await;
        wait_members(&cluster, "n1=1 n2=2").await;
    });
}

/// Regression: openraft kept the removed voter as a learner.
#[test]
#[ignore = "needs root"]
fn the_next_change_completes_it() {
    let mut cluster = Cluster::serving_steadily(3);
    let added = cluster.describe_joiner();
    block_on(async {
        interrupt_removal(&mut cluster).await;
        let conn = cluster.nodes[0].conn();
        let new = &cluster.nodes[added];
        eventually("a new learner", SERVING_PATIENCE, || async {
            match conn.add_member(&new.name, &new.peer, &new.client).await {
                Err(status) if status.code() != tonic::Code::AlreadyExists => Err(status.to_string()),
                _ => Ok(()),
            }
        })
        .await;
        wait_members(&cluster, "n1=1 n2=2 n4=4?").await;
    });
}
