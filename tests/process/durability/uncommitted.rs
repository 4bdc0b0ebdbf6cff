//! Goal: uncommitted writes are never visible, and all nodes agree after a new leader has overwritten them.
//! Method: the test kills both followers under load. The leader cannot commit the writes that it receives
//! afterwards, and its applied state must not contain them. Then the other nodes elect a leader without the
//! old one, which returns as a follower. The test compares every key on every node.

use std::path::PathBuf;
use std::time::Duration;

use nezha_checker::history::Outcome;
use nezha_jepsen::cluster::programs::kvd;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};

use crate::harness::load::Ledger;
use crate::harness::random;

/// Runs the test with the given binary. Lists uncommitted writes that were visible, and wrong keys.
pub fn visible_uncommitted(program: PathBuf, env: &[(String, String)], seed: u64) -> Vec<String> {
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        node.program = program.clone();
        node.env = env.to_vec();
    }
    cluster.start_all();
    let ledger = Ledger::new(seed);
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let load = ledger.start([&cluster.nodes[leader]], 8, |_| 200);
        load.wait_acknowledged(50, SERVING_PATIENCE).await;
        for other in (0..3).filter(|i| *i != leader) {
            cluster.nodes[other].kill();
        }
        // Responses that are already on their way arrive. Afterwards the leader cannot commit anything.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let stranded = keys(&ledger, |outcome| matches!(outcome, Outcome::Unknown { .. }));
        println!("seed {seed}: {} uncommitted writes on the leader", stranded.len());
        assert!(
            !stranded.is_empty(),
            "no write was in progress when the followers died"
        );
        let mut seen = visible(&cluster, leader, &stranded).await;
        cluster.nodes[leader].kill();
        load.stop().await;
        // Writes with late acknowledgements were committed before the followers died.
        let acknowledged = keys(&ledger, |outcome| matches!(outcome, Outcome::Ok { .. }));
        seen.retain(|key| !acknowledged.contains(key));
        if !seen.is_empty() {
            let name = &cluster.nodes[leader].name;
            let fault = |key| format!("{name} returned {key}, which is not committed");
            return seen.iter().map(fault).collect::<Vec<String>>();
        }
        for other in (0..3).filter(|i| *i != leader) {
            cluster.nodes[other].start();
        }
        cluster.wait_serving().await;
        let load = ledger.start(cluster.started_nodes(), 8, |_| 200);
        load.wait_acknowledged(200, SERVING_PATIENCE).await;
        load.stop().await;
        cluster.start_all();
        cluster.wait_serving().await;
        ledger.violations(&cluster).await
    })
}

/// Returns the keys of the writes with such an outcome.
fn keys(ledger: &Ledger, matches: fn(&Outcome) -> bool) -> Vec<String> {
    let writes = ledger.recorder.history().operations.into_iter();
    let writes = writes.filter(|write| matches(&write.outcome));
    writes.map(|write| write.call.key().unwrap().to_owned()).collect()
}

/// Returns those of the keys that the applied state of a node contains.
async fn visible(cluster: &Cluster, at: usize, keys: &[String]) -> Vec<String> {
    let conn = cluster.nodes[at].conn();
    let mut seen = Vec::new();
    for key in keys {
        if conn.get_stale(key).await.is_ok_and(|got| got.found) {
            seen.push(key.clone());
        }
    }
    seen
}

#[test]
#[ignore = "slow"]
fn uncommitted_writes_are_never_visible() {
    let seed = random::seed("uncommitted_writes_are_never_visible", 14);
    let faults = visible_uncommitted(kvd(), &[], seed);
    assert!(faults.is_empty(), "{faults:#?}");
}
