//! Goal: the layouts for two sites in docs/operating/membership.md work with round trips of 50 ms.
//! Method: n1 and n2 are the main sites, n3 is a tie-breaker, and n4 is a standby. The test loses one site,
//! and then all voters.

use std::time::Duration;

use nezha_jepsen::cluster::{
    CLIENT_PORT, Cluster, Network, PEER_PORT, SERVING_PATIENCE, block_on, eventually, retry,
};

use crate::integrity::recover::recover;

const TIE_BREAKER: usize = 2;
const STANDBY: usize = 3;

async fn wait_main_leader(cluster: &Cluster) -> usize {
    eventually("a leader at a main site", SERVING_PATIENCE, || async {
        Some(cluster.leader().await)
            .filter(|leader| *leader < TIE_BREAKER)
            .ok_or("n3 leads".to_owned())
    })
    .await
}

async fn lose_sites(cluster: &mut Cluster) {
    cluster.wait_serving().await;
    let leader = wait_main_leader(cluster).await;
    let peer = &cluster.nodes[STANDBY].peer;
    let client = &cluster.nodes[STANDBY].client;
    let (code, _, error) = cluster.nodes[0].kvctl(&[
        "member",
        "add",
        "n4",
        "--peer-addr",
        peer,
        "--client-addr",
        client,
        "--read-replica",
        "--no-wait",
    ]);
    assert_eq!(code, 0, "{error}");
    cluster.nodes[STANDBY].start();
    cluster.wait_serving().await;
    let refused = cluster.nodes[leader]
        .conn()
        .transfer_leader("n3")
        .await
        .unwrap_err();
    assert!(refused.message().contains("tie-breaker"), "{refused}");

    // Only the tie-breaker has this write, so it must lead until the other site has caught up.
    let other = 1 - leader;
    cluster.nodes[other].kill();
    cluster.nodes[leader].conn().put_surely("first", "value").await;
    cluster.nodes[leader].kill();
    cluster.nodes[other].start();
    assert_eq!(wait_main_leader(cluster).await, other);
    cluster.nodes[other].conn().put_surely("second", "value").await;

    let standby = cluster.nodes[STANDBY].conn();
    assert!(
        retry("a read at the standby", || standby.get("second"))
            .await
            .found
    );
    cluster.nodes[other].kill();
    cluster.nodes[TIE_BREAKER].kill();
    let node = &mut cluster.nodes[STANDBY];
    node.stop();
    let (code, output) = recover(&node.dir);
    assert_eq!(code, 0, "{output}");
    node.start();
    standby.put_surely("third", "value").await;
    for key in ["first", "second"] {
        assert!(standby.get(key).await.unwrap().found, "{key}");
    }
}

#[test]
#[ignore = "needs root"]
fn a_tie_breaker_leads_only_if_it_must_and_a_standby_takes_over() {
    let network = Network::new(4, &[CLIENT_PORT, PEER_PORT]).unwrap();
    for (from, to) in (0..16)
        .map(|link| (link / 4, link % 4))
        .filter(|(from, to)| from != to)
    {
        network
            .delay(from, to, Duration::from_millis(25), Duration::ZERO)
            .unwrap();
    }
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network);
        cluster.nodes[TIE_BREAKER].extra.push("--tie-breaker".into());
        let voters = cluster.nodes[0].origin[1].rsplit_once(',').unwrap().0.to_owned();
        for node in &mut cluster.nodes[..STANDBY] {
            node.origin[1].clone_from(&voters);
            node.start();
        }
        cluster.nodes[STANDBY].extra.push("--read-replica".into());
        cluster.nodes[STANDBY].origin = vec!["--join".into(), cluster.nodes[TIE_BREAKER].peer.clone()];
        block_on(lose_sites(&mut cluster));
    });
    tested.unwrap();
}
