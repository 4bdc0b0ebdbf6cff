//! Goal: kill -9 of any node neither loses nor changes an acknowledged write, and all nodes stay equal.
//! Method: 24 clients write unique keys of mixed sizes. The seed determines when the leader, a follower or
//! all three nodes are killed. Afterwards the test compares every key on every node with the response to its
//! client, and runs `kvd check` on all directories.

use std::time::Duration;

use nezha_jepsen::cluster::{Cluster, block_on};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::harness::load::Ledger;
use crate::harness::random;

const CLIENTS: usize = 24;
/// Timeout of the writes between two kills. It allows for other load on the machine.
const LOAD_PATIENCE: Duration = Duration::from_secs(300);
const ACKNOWLEDGED_AT_LEAST: usize = 50_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Leader,
    Follower,
    All,
}

/// Returns 8 kills of the leader, 8 of a follower and 5 of all nodes, in an order that depends on the seed.
fn plan(rng: &mut StdRng) -> Vec<Target> {
    let mut plan = [
        [Target::Leader; 8].as_slice(),
        &[Target::Follower; 8],
        &[Target::All; 5],
    ]
    .concat();
    plan.shuffle(rng);
    plan
}

#[test]
#[ignore = "slow"]
fn kills_lose_nothing_acknowledged() {
    let seed = random::seed("kills_lose_nothing_acknowledged", 1);
    let mut rng = random::rng(seed, 0);
    let plan = plan(&mut rng);
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        // Small segments, so that some kills happen during a rotation of the log.
        node.extra = vec!["--log-segment-bytes".into(), "8MiB".into()];
    }
    cluster.start_all();
    let ledger = Ledger::new(seed);
    block_on(async {
        cluster.wait_serving().await;
        let load = ledger.start(&cluster.nodes, CLIENTS, random::mixed_size);
        let between = ACKNOWLEDGED_AT_LEAST / plan.len();
        for target in &plan {
            load.wait_acknowledged(
                rng.random_range(between / 2..between + between / 2),
                LOAD_PATIENCE,
            )
            .await;
            let leader = cluster.leader().await;
            match target {
                Target::Leader => cluster.nodes[leader].kill(),
                Target::Follower => cluster.nodes[(leader + rng.random_range(1..3)) % 3].kill(),
                Target::All => cluster.kill_all(),
            }
            if *target != Target::All && rng.random_bool(0.5) {
                // The other two nodes continue without it.
                load.wait_acknowledged(200, LOAD_PATIENCE).await;
            } else {
                tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
            }
            cluster.start_all();
            cluster.wait_serving().await;
        }
        let missing = ACKNOWLEDGED_AT_LEAST.saturating_sub(load.acknowledged());
        load.wait_acknowledged(missing, 4 * LOAD_PATIENCE).await;
        let acknowledged = load.stop().await;
        println!("{} kills; {:?}", plan.len(), ledger.recorder.counts());
        assert!(plan.len() >= 20 && acknowledged >= ACKNOWLEDGED_AT_LEAST);
        ledger.assert_holds(&cluster).await;
    });
    cluster.kill_and_check();
}
