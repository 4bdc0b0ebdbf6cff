//! Goal: a follower without the current permissions neither denies a new right nor returns a later write.
//! Method: the permissions change while a network partition isolates the follower.

use nezha_jepsen::cluster::{Cluster, Network, Side};
use serde_json::json;

use super::scenario;
use super::session::{DENIED, OK, verdict};

#[test]
#[ignore = "needs root"]
fn an_isolated_follower_serves_only_stale_reads_by_its_old_permissions() {
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        scenario(
            Cluster::on_network(&network).steady(),
            async |cluster, root, alice| {
                cluster.wait_caught_up().await;
                let away = (cluster.leader().await + 1) % 3;
                let alice = alice.at(&cluster.nodes[away]);
                let mut links = network.links_of(away);
                links.retain(|link| matches!(link, (Side::Member(_), Side::Member(_))));
                network.cut_all(&links).unwrap();
                root.revoke("alice", "a/", "a0").await;
                root.grant("alice", "READ", "b/", "b0").await;
                root.put("a/key", 0).await;
                let stale = alice
                    .ok("KV/Range", json!({"key": "<a/key>", "serializable": true}))
                    .await;
                assert!(stale["kvs"].is_null());
                let heal = async {
                    let reply = alice.call("KV/Range", json!({"key": "<b/key>"})).await;
                    assert!(![OK, DENIED].contains(&verdict(&reply)), "{reply:?}");
                    network.heal_all().unwrap();
                };
                // This read passes the first check, and then waits for its read index.
                tokio::join!(alice.check_get("a/key", DENIED), heal);
                alice.check_get("b/key", OK).await;
            },
        );
    });
    tested.unwrap();
}
