//! Goal: an alarm of the etcd API applies to all members and to both APIs, until a client deactivates it.
//! Method: calls to followers, a member that learns the alarm from a snapshot, and a restart of all members.
//! `tests/e2e/etcd/` compares the responses of one member with those of etcd.

use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::maintenance_client::MaintenanceClient;
use nezha_api::etcd::{AlarmRequest, AlarmType};
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, assert_refused, block_on, eventually};
use tonic::Code;

use crate::operations::monitoring::http;

/// Returns the types of the alarms in the response.
async fn alarm(node: &Node, action: AlarmAction, alarm: AlarmType) -> Vec<AlarmType> {
    let request = AlarmRequest {
        action: action.into(),
        member_id: 1,
        alarm: alarm.into(),
    };
    let response = eventually("a response to Alarm", SERVING_PATIENCE, || async {
        let response = MaintenanceClient::new(node.conn().channel()).alarm(request).await;
        response.map_err(|status| status.to_string())
    });
    response
        .await
        .get_ref()
        .alarms
        .iter()
        .map(|active| active.alarm())
        .collect()
}

/// Waits until `/health?QUERY` has this status and contains `text`.
async fn wait_health(node: &Node, query: &str, status: u16, text: &str) {
    eventually(query, SERVING_PATIENCE, || async {
        let found = http(&node.client, &format!("/health?{query}")).await;
        let is_wanted = found.0 == status && found.1.contains(text);
        is_wanted.then_some(()).ok_or(format!("{found:?}"))
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn alarms_reach_all_members_and_survive_snapshots_and_restarts() {
    let mut cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        for (kind, code, reason) in [
            (AlarmType::Nospace, Code::ResourceExhausted, "NO_SPACE"),
            (AlarmType::Corrupt, Code::DataLoss, "CORRUPT_CLUSTER"),
        ] {
            let leader = cluster.leader().await;
            let name = kind.as_str_name();
            let (follower, absent) = ((leader + 1) % 3, (leader + 2) % 3);
            cluster.nodes[absent].kill();
            assert_eq!(
                alarm(&cluster.nodes[follower], AlarmAction::Activate, kind).await,
                [kind]
            );
            let last = cluster.status(leader).await.last_log_index;
            assert_refused(cluster.nodes[follower].conn().put(name, "1").await, code, reason);
            assert_eq!(
                cluster.status(leader).await.last_log_index,
                last,
                "the put was proposed"
            );
            cluster.nodes[leader].conn().purge(0).await.unwrap();
            cluster.nodes[absent].start();
            cluster.wait_serving().await;
            cluster.wait_caught_up().await;
            let log = std::fs::read_to_string(&cluster.nodes[absent].log).unwrap();
            assert!(log.contains("receiving a snapshot"), "{log}");
            cluster.kill_all();
            cluster.start_all();
            cluster.wait_serving().await;
            for node in &cluster.nodes {
                assert_eq!(alarm(node, AlarmAction::Get, AlarmType::None).await, [kind]);
                wait_health(node, "serializable=true", 503, name).await;
                wait_health(node, &format!("exclude={name}"), 200, "true").await;
                assert!(!node.conn().get_stale(name).await.unwrap().found);
            }
            alarm(&cluster.nodes[follower], AlarmAction::Deactivate, kind).await;
            cluster.nodes[absent].conn().put_surely(name, "1").await;
        }
        // One alarm does not hide the other.
        for kind in [AlarmType::Nospace, AlarmType::Corrupt] {
            alarm(&cluster.nodes[0], AlarmAction::Activate, kind).await;
        }
        wait_health(&cluster.nodes[0], "exclude=CORRUPT", 503, "NOSPACE").await;
        wait_health(&cluster.nodes[0], "exclude=NOSPACE", 503, "CORRUPT").await;
    });
    cluster.kill_and_check();
}
