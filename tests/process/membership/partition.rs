//! Goal: a node behind a network partition does not disturb the cluster, and rejoins automatically when the
//! partition heals.
//! Method: each node runs in its own network namespace. The test cuts links under load and then compares all
//! keys.

use nezha_jepsen::cluster::{Cluster, Network, SERVING_PATIENCE, STEADY_CAMPAIGN, Side, block_on};

use crate::harness::load::Ledger;
use crate::harness::random;

#[test]
#[ignore = "needs root"]
fn a_node_that_was_cut_off_rejoins() {
    let seed = random::seed("a_node_that_was_cut_off_rejoins", 3);
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).steady();
        cluster.start_all();
        let ledger = Ledger::new(seed);
        block_on(async {
            cluster.wait_serving().await;
            cut_the_leader(&network, &cluster, &ledger).await;
            // Pre-votes keep a follower that returns from causing an election.
            isolate_a_follower(&network, &cluster, &ledger, 3, Network::links_of).await;
            // A node that only sends repeats its elections. Nodes that have a leader must not vote for it.
            isolate_a_follower(&network, &cluster, &ledger, 4, Network::links_to).await;
            ledger.assert_holds(&cluster).await;
        });
        cluster.kill_and_check();
    });
    tested.unwrap();
}

/// The other two nodes elect a leader and serve. After the partition the old leader follows the new one.
async fn cut_the_leader(network: &Network, cluster: &Cluster, ledger: &Ledger) {
    let load = ledger.start(&cluster.nodes, 8, random::mixed_size);
    load.wait_acknowledged(300, SERVING_PATIENCE).await;
    let old = cluster.leader().await;
    network.cut_all(&network.links_of(old)).unwrap();
    load.stop().await;
    let load = ledger.start(cluster.others(old), 8, random::mixed_size);
    load.wait_acknowledged(300, SERVING_PATIENCE).await;
    load.stop().await;
    let new = cluster.leader().await;
    assert_ne!(new, old, "the other nodes must elect another leader");
    network.heal_all().unwrap();
    cluster.wait_caught_up().await;
    assert_eq!(
        cluster.leader().await,
        new,
        "the old leader must follow the new one"
    );
}

/// Cuts the `links` of a follower, while the others serve a load. The leader must stay the same, and the
/// follower must catch up afterwards.
async fn isolate_a_follower(
    network: &Network,
    cluster: &Cluster,
    ledger: &Ledger,
    round: u64,
    links: fn(&Network, usize) -> Vec<(Side, Side)>,
) {
    let leader = cluster.leader().await;
    let term = cluster.status(leader).await.header.unwrap().term;
    let away = (leader + 1 + round as usize % 2) % 3;
    network.cut_all(&links(network, away)).unwrap();
    let load = ledger.start(cluster.others(away), 8, random::mixed_size);
    load.wait_acknowledged(1_000, SERVING_PATIENCE).await;
    load.stop().await;
    // Wait until the follower has started an election.
    tokio::time::sleep(STEADY_CAMPAIGN).await;
    network.heal_all().unwrap();
    cluster.wait_caught_up().await;
    let after = cluster.status(cluster.leader().await).await.header.unwrap();
    assert_eq!(
        after.term, term,
        "round {round}: the follower has caused an election"
    );
}
