//! Goal: the long reads of one user block neither keep-alives nor the reads of other users.
//! Method: more connections than the member has reader threads send reads that take far longer than the test.

use std::time::Duration;

use futures::future::select_all;
use nezha_jepsen::cluster::Cluster;
use serde_json::json;

use super::scenario;
use super::session::{OK, encode};

/// Regression: keep-alives waited for a reader thread, and their leases expired.
#[test]
#[ignore = "slow"]
fn keep_alives_and_other_users_overtake_the_reads_of_many_connections() {
    scenario(
        Cluster::new(1).with_options(&["--max-txn-ops=10000"]),
        async |cluster, root, alice| {
            for batch in 0..4 {
                let put = |n| json!({"request_put": {"key": encode(&format!("a/{batch}/{n}"))}});
                alice
                    .ok("KV/Txn", json!({"success": Vec::from_iter((0..10_000).map(put))}))
                    .await;
            }
            alice.grant_lease(1).await;
            // The filter makes each range visit all keys.
            let range = json!({"key": encode("a/"), "range_end": encode("a0"), "max_mod_revision": 1});
            let request = json!({"success": vec![json!({"request_range": range}); 128]}).to_string();
            let sessions = Vec::from_iter(
                (0..70).map(|_| alice.at(&cluster.nodes[0]).with_header("grpc-timeout", "60S")),
            );
            for session in &sessions {
                session.check_get("a/", OK).await;
            }
            let tasks = format!("/proc/{}/task", cluster.nodes[0].process().pid());
            let threads = || std::fs::read_dir(&tasks).unwrap().count();
            let busy_threads = threads() + 32;
            let reads = select_all(
                sessions
                    .iter()
                    .map(|session| Box::pin(session.call("KV/Txn", &request))),
            );
            let others = async {
                // Waits until the reads run, and then until the member starts no further thread.
                let mut before = 0;
                while before < busy_threads || threads() > before {
                    before = threads();
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                alice.ok("Lease/LeaseKeepAlive", json!({"ID": 1})).await;
                root.ok("KV/Range", json!({"key": "<b/>", "range_end": "<b0>"}))
                    .await;
            };
            tokio::select! {
                (reply, ..) = reads => panic!("a long read has ended first: {:?}", reply.map(drop)),
                () = others => {}
            }
        },
    );
}
