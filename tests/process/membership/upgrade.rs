//! Goal: a rolling upgrade loses nothing. The cluster uses a new kind of log entry only when all members
//! support it, and an older build refuses newer data by name.
//! Method: under load, the test replaces the release build by a build of the next feature level, in which
//! alarms are new.

use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::{AlarmRequest, AlarmType};
use nezha_jepsen::cluster::programs::{kvd, planted_kvd};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, block_on, eventually};
use tonic::Status;

use crate::harness::collection::logged;
use crate::harness::load::Ledger;
use crate::harness::random;

async fn start_next_build(cluster: &mut Cluster, i: usize) {
    let node = &mut cluster.nodes[i];
    node.program = planted_kvd();
    node.env = vec![("NEZHA_NEXT_FEATURE_LEVEL".into(), "1".into())];
    node.start();
    cluster.wait_node_serving(i).await;
}

fn assert_old_build_refuses(node: &mut Node, what: &str, level: u32) {
    node.program = kvd();
    node.env = Vec::new();
    node.start();
    let (code, log) = node.ends();
    assert!(
        log.contains(&format!("{what} needs feature level {level}")),
        "{log}"
    );
    assert_eq!(code, 12, "{log}");
}

async fn add_learner(cluster: &mut Cluster) -> usize {
    let at = cluster.describe_joiner();
    let conn = cluster.nodes[0].conn();
    let node = &cluster.nodes[at];
    conn.add_member(&node.name, &node.peer, &node.client)
        .await
        .unwrap();
    at
}

async fn write_new_entries(node: &Node) -> Result<(), Status> {
    for action in [AlarmAction::Activate, AlarmAction::Deactivate] {
        let request = AlarmRequest {
            action: action.into(),
            member_id: 1,
            alarm: AlarmType::Nospace.into(),
        };
        MaintenanceClient::new(node.conn().channel())
            .alarm(request)
            .await?;
    }
    Ok(())
}

async fn wait_level(cluster: &Cluster, level: u32) {
    for i in cluster.started() {
        eventually("the feature level", SERVING_PATIENCE, || async {
            let found = cluster.status(i).await.feature_level;
            (found == level)
                .then_some(())
                .ok_or(format!("node {i} has {found}"))
        })
        .await;
    }
}

#[test]
#[ignore = "slow"]
fn the_feature_level_rises_when_the_last_member_is_upgraded() {
    let ledger = Ledger::new(random::seed(
        "the_feature_level_rises_when_the_last_member_is_upgraded",
        1,
    ));
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let old = cluster.status(0).await.feature_level_max;
        wait_level(&cluster, old).await;
        let learner = add_learner(&mut cluster).await;
        cluster.nodes[learner].start();
        cluster.wait_serving().await;
        let load = ledger.start(&cluster.nodes, 2, |_| 300);
        for voter in 0..3 {
            cluster.nodes[voter].stop();
            start_next_build(&mut cluster, voter).await;
            load.wait_acknowledged(50, SERVING_PATIENCE).await;
        }
        eventually(
            "a leader that waits for the learner",
            SERVING_PATIENCE,
            || async {
                let lines = logged(&cluster, cluster.leader().await, r#"["n4"]"#);
                (lines > 0).then_some(()).ok_or("no log line".to_owned())
            },
        )
        .await;
        let refused = write_new_entries(&cluster.nodes[0]).await.unwrap_err();
        assert!(refused.message().contains("needs feature level"), "{refused}");
        wait_level(&cluster, old).await;

        cluster.nodes[learner].stop();
        start_next_build(&mut cluster, learner).await;
        wait_level(&cluster, old + 1).await;
        load.stop().await;
        write_new_entries(&cluster.nodes[0]).await.unwrap();

        cluster.nodes[learner].stop();
        assert_old_build_refuses(&mut cluster.nodes[learner], "the data directory", old + 1);
        start_next_build(&mut cluster, learner).await;
        // The first new member receives the log, and the second one a snapshot.
        for what in ["", "the snapshot of the leader"] {
            let joiner = add_learner(&mut cluster).await;
            assert_old_build_refuses(&mut cluster.nodes[joiner], what, old + 1);
            start_next_build(&mut cluster, joiner).await;
            wait_level(&cluster, old + 1).await;
            cluster.purge_all().await;
        }
        ledger.assert_holds(&cluster).await;
    });
}
