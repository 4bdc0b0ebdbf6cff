//! Goal: all members decide by the same users and permissions.
//! Method: permissions change while members are down, paused or under load. The test then calls each member
//! and compares the replicas.

use std::time::Duration;

use futures::future::join_all;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, retry};
use rustix::process::Signal;
use serde_json::json;
use tonic::Code;
use tonic::body::Body;

use super::scenario;
use super::session::{DENIED, NO_USER, OK, Session, encode, number, verdict};
use crate::harness::membership::wait_logged;
use crate::integrity::replicas::check_replicas;

async fn assert_equal_replicas(cluster: &Cluster) {
    cluster.wait_caught_up().await;
    let check = || async {
        match check_replicas(cluster, &[]) {
            (0, _) => Ok(()),
            (_, output) => Err(output),
        }
    };
    eventually("equal replicas", SERVING_PATIENCE, check).await;
}

/// Mistake 9: permissions were not loaded after a start (etcd issue 14571), and leases leaked (13205).
#[test]
#[ignore = "slow"]
fn mistake_09_a_restart_keeps_users_and_permissions() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        let hash = async || {
            root.ok("MaintenanceService/Hash", json!({"system_start": ""}))
                .await
        };
        let before = hash().await;
        root.grant("alice", "READ", "flushed", "").await;
        assert_ne!(
            hash().await["hash"],
            before["hash"],
            "the state hash must cover roles"
        );
        cluster.purge_all().await;
        root.grant("alice", "READ", "replayed", "").await;
        let attach = || async {
            let lease = alice.call("Lease/LeaseGrant", json!({"TTL": 2})).await?;
            alice
                .call("KV/Put", json!({"key": "<a/leased>", "lease": lease["ID"]}))
                .await
        };
        retry("a key with a lease", attach).await;
        root.revoke("alice", "a/", "a0").await;
        cluster.kill_all();
        cluster.start_all();
        cluster.wait_serving().await;
        let node = &cluster.nodes[0];
        Session::anonymous(node).check_get("flushed", NO_USER).await;
        for (key, expected) in [("flushed", OK), ("replayed", OK), ("a/leased", DENIED)] {
            alice.at(node).check_get(key, expected).await;
        }
        root.at(node).wait_exists("a/leased", false).await;
    });
}

/// Returns whether a follower accepts a user that it has received in a snapshot. Needs three members.
pub fn snapshot_has_users(cluster: Cluster) -> bool {
    scenario(cluster.steady(), async |cluster, root, alice| {
        cluster.wait_caught_up().await;
        let away = (cluster.leader().await + 1) % 3;
        cluster.nodes[away].kill();
        root.revoke("alice", "a/", "a0").await;
        root.add_user("bob").await;
        root.grant("bob", "READWRITE", "b/", "b0").await;
        let bob = alice.login("bob").await;
        cluster.purge_all().await;
        cluster.start_all();
        let node = &cluster.nodes[away];
        wait_logged(node, "installed a snapshot").await;
        if bob
            .at(node)
            .decide("KV/Put", json!({"key": "<b/key>"}))
            .await
            .is_err()
        {
            return false;
        }
        alice.at(node).check_get("a/key", DENIED).await;
        Session::anonymous(node).check_get("b/key", NO_USER).await;
        assert_equal_replicas(cluster).await;
        true
    })
}

/// Mistake 9: permissions were not loaded after a snapshot, so replicas diverged (etcd issue 14409).
#[test]
#[ignore = "slow"]
fn mistake_09_a_snapshot_replaces_users_and_permissions() {
    assert!(snapshot_has_users(Cluster::new(3)));
}

/// Mistake 18: a promotion through a follower failed (etcd issue 20874), and `Bearer ` was refused (21929).
#[test]
#[ignore = "slow"]
fn mistake_18_a_follower_accepts_each_form_of_a_token_and_forwards_a_promotion() {
    scenario(Cluster::new(2).steady(), async |cluster, root, _| {
        cluster.wait_caught_up().await;
        let follower = Session::anonymous(&cluster.nodes[1 - cluster.leader().await]);
        let token = root.token_of("root").await;
        for (method, header) in [
            ("KV/Put", "token"),
            ("KV/Put", "authorization"),
            ("kv/put", "authorization"),
        ] {
            for value in [token.clone(), format!("Bearer {token}")] {
                follower
                    .with_header(header, &value)
                    .ok(method, json!({"key": "<key>"}))
                    .await;
            }
        }
        let root = follower.with_token(&token);
        let new = cluster.describe_joiner();
        let node = &cluster.nodes[new];
        let member = json!({"name": node.name, "peer_endpoint": node.peer, "client_endpoint": node.client});
        root.ok("ClusterService/MemberAdd", member).await;
        cluster.start_all();
        cluster.wait_serving().await;
        let name = json!({"name": cluster.nodes[new].name});
        retry("a promotion", || root.call("ClusterService/MemberPromote", &name)).await;
        root.at(&cluster.nodes[new]).check_get("key", OK).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_lagging_follower_decides_by_the_current_permissions() {
    scenario(Cluster::new(3).steady(), async |cluster, root, alice| {
        cluster.wait_caught_up().await;
        let lagging = (cluster.leader().await + 1) % 3;
        let node = &mut cluster.nodes[lagging];
        let alice = alice.at(node);
        alice.check_get("a/key", OK).await;
        for (access, expected) in [("READ", OK), ("WRITE", DENIED)].repeat(5) {
            node.process().signal(Signal::STOP);
            root.grant("alice", access, "b/key", "").await;
            root.put("b/key", 0).await;
            // The reads wait in a socket, and so reach the follower before it has applied the change.
            let reads = [
                ("KV/Range", json!({"key": "<b/key>"})),
                (
                    "KV/Txn",
                    json!({"success": [{"request_range": {"key": "<b/key>"}}]}),
                ),
                ("KvService/Get", json!({"key": "<b/key>"})),
                (
                    "KvService/Scan",
                    json!({"start": "<b/key>", "end": encode("b/key\0")}),
                ),
                ("HistoryService/Versions", json!({"key": "<b/key>"})),
                ("PipelineService/Pipeline", json!({"get": {"key": "<b/key>"}})),
            ];
            let reads = join_all(reads.map(|(method, request)| alice.check(method, request, expected)));
            tokio::join!(reads, async {
                tokio::time::sleep(Duration::from_millis(20)).await;
                node.process().signal(Signal::CONT);
            });
        }
    });
}

/// Writes until a put is denied.
async fn write_until_denied(session: &Session, key: &str) {
    loop {
        let reply = session.decide("KV/Put", json!({"key": encode(key)})).await;
        if reply.is_err() {
            return assert_eq!(verdict(&reply), DENIED);
        }
    }
}

#[test]
#[ignore = "slow"]
fn no_write_takes_effect_after_a_revocation() {
    scenario(Cluster::new(3).steady(), async |cluster, root, alice| {
        cluster.wait_caught_up().await;
        let sessions = Vec::from_iter(cluster.nodes.iter().map(|node| alice.at(node)));
        for round in 0..10 {
            let key = format!("race/{round}");
            root.grant("alice", "WRITE", &key, "").await;
            let writers = join_all(
                sessions
                    .iter()
                    .cycle()
                    .take(12)
                    .map(|own| write_until_denied(own, &key)),
            );
            let (written, revoked) = tokio::join!(tokio::time::timeout(SERVING_PATIENCE, writers), async {
                root.wait_exists(&key, true).await;
                root.revoke("alice", &key, "").await
            });
            written.expect("each writer must be denied");
            let last_write = number(&root.check_get(&key, OK).await["kvs"][0]["mod_revision"]);
            assert_eq!(last_write, number(&revoked["header"]["revision"]));
        }
        assert_equal_replicas(cluster).await;
    });
}

/// Regression test: a new member accepted the calls of root from each client until it knew its leader.
#[test]
#[ignore = "slow"]
fn a_new_member_refuses_the_calls_of_root_until_it_has_the_users() {
    let mut cluster = Cluster::serving(1);
    let at = cluster.describe_joiner();
    block_on(async {
        let leader = cluster.nodes[0].conn();
        // The leader cannot reach the new member at this address.
        let node = &mut cluster.nodes[at];
        let peer = "127.0.0.1:1";
        leader.add_member(&node.name, peer, &node.client).await.unwrap();
        node.extra.push(format!("--advertise-peer={peer}"));
        node.start();
        let conn = node.conn();
        retry("the status", || conn.status()).await;
        assert_eq!(conn.gc_pause().await.unwrap_err().code(), Code::Unavailable);
        assert_eq!(conn.gc_status().await.unwrap_err().code(), Code::Unavailable);
        let request = tonic::codegen::http::Request::get("/ui");
        let page = Session::anonymous(node).send(request, Body::empty()).await;
        assert_eq!(page.status(), 503);
    });
}

/// Regression test: a user who may only read could write 30 MiB to the log with each nested transaction.
#[test]
fn nested_reads_do_not_reach_the_log() {
    scenario(Cluster::new(1), async |cluster, root, alice| {
        root.put("a/key", 0).await;
        let before = cluster.status(0).await.last_log_index;
        let nested = json!({"success": [{"request_range": {"key": "<a/key>"}}]});
        let response = alice
            .ok("KV/Txn", json!({"success": [{"request_txn": nested}]}))
            .await;
        assert!(response["responses"][0].to_string().contains("kvs"), "{response}");
        assert_eq!(cluster.status(0).await.last_log_index, before);
    });
}
