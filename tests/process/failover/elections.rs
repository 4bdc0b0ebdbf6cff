//! Goal: slow disks and distant members keep or elect a leader, and calls wait for an election.
//! Method: the tests delay syncs with strace and messages with a proxy, or reject packets with a firewall.

use std::time::Duration;

use nezha_jepsen::cluster::command::run_with_input;
use nezha_jepsen::cluster::{Cluster, Network, PEER_PORT, block_on};

use super::leaders::{delay_syncs, term};
use super::write_ids::wait_for_ids;
use crate::harness::random::value_of;

/// Regression: a candidate discarded each vote that took longer than 250 ms.
#[test]
#[ignore = "needs root"]
fn members_with_slow_disks_elect_a_leader() {
    let mut cluster = Cluster::new(3).start_and_serve();
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let _tracers = followers.map(|follower| delay_syncs(&mut cluster, follower, "500ms"));
        cluster.nodes[leader].kill();
        let conn = cluster.nodes[followers[0]].conn();
        conn.put("key", "value").await.unwrap();
    });
}

/// Regression: a leader discarded each response that took longer than 3/4 of the heartbeat interval.
#[test]
#[ignore = "needs root"]
fn an_idle_leader_stays_if_round_trips_exceed_the_heartbeat_interval() {
    let network = Network::new(3, &[PEER_PORT]).unwrap();
    let tested = network.inside(|| {
        let cluster = Cluster::on_network(&network).steady().start_and_serve();
        block_on(async {
            wait_for_ids(&cluster).await;
            let leader = cluster.leader().await;
            let before = term(&cluster, leader).await;
            for follower in [(leader + 1) % 3, (leader + 2) % 3] {
                let delay = Duration::from_millis(300);
                network.delay(leader, follower, delay, Duration::ZERO).unwrap();
            }
            // Only the responses to heartbeats can confirm the leader for these reads.
            for _ in 0..3 {
                cluster.nodes[leader].conn().get("key").await.unwrap();
            }
            assert_eq!(term(&cluster, leader).await, before);
        });
    });
    tested.unwrap();
}

/// Regression: calls failed after 200 ms, long before the election.
#[test]
#[ignore = "needs root"]
fn calls_wait_for_the_election_if_the_address_of_the_dead_leader_is_unreachable() {
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network)
            .with_options(&["--election-timeout=3s"])
            .start_and_serve();
        block_on(async {
            wait_for_ids(&cluster).await;
            let leader = cluster.leader().await;
            let rules = "add table ip firewall\n\
                 add chain ip firewall in { type filter hook input priority 0; }\n\
                 add rule ip firewall in tcp flags == syn reject with icmp type host-unreachable\n";
            let install = || run_with_input("nft", &["-f", "-"], rules).unwrap();
            network.inside_member(leader, install).unwrap();
            cluster.nodes[leader].kill();
            let conn = cluster.nodes[(leader + 1) % 3].conn();
            let (put, get) = tokio::join!(conn.put("key", "value"), conn.get("key"));
            put.unwrap();
            get.unwrap();
        });
    });
    tested.unwrap();
}

/// The responses of a successor that catches up confirm the old leader, which refuses writes meanwhile.
#[test]
#[ignore = "needs root"]
fn a_transfer_to_a_lagging_voter_does_not_stop_writes_until_it_has_caught_up() {
    let network = Network::new(3, &[PEER_PORT]).unwrap();
    let tested = network.inside(|| {
        let cluster = Cluster::on_network(&network).start_and_serve();
        block_on(async {
            wait_for_ids(&cluster).await;
            let leader = cluster.leader().await;
            let lagging = (leader + 1) % 3;
            let conn = cluster.nodes[leader].conn();
            network.limit_bandwidth(leader, lagging, Some(20_000)).unwrap();
            for _ in 0..80 {
                conn.put("key", value_of(1, b"key", 10_000)).await.unwrap();
            }
            conn.transfer_leader(&cluster.nodes[lagging].name)
                .await
                .unwrap_err();
            conn.put("key", "value").await.unwrap();
        });
    });
    tested.unwrap();
}
