//! Goal: a dead leader, and one with a bad disk, is replaced without an election timeout. Others stay.
//! Method: the tests kill the leader, delay syncs with strace, or reject connections with a firewall.

use std::time::{Duration, Instant};

use nezha_jepsen::cluster::command::run_with_input;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, Network, SERVING_PATIENCE, block_on, eventually};

use super::write_ids::wait_for_ids;
use crate::operations::monitoring::http;

pub async fn term(cluster: &Cluster, i: usize) -> u64 {
    cluster.status(i).await.header.unwrap().term
}

#[test]
#[ignore = "slow"]
fn a_dead_leader_is_replaced_before_the_election_timeout() {
    // The timeout exceeds that of the put.
    let mut cluster = Cluster::new(5)
        .with_options(&["--election-timeout=30s"])
        .start_and_serve();
    block_on(async {
        wait_for_ids(&cluster).await;
        for _ in 0..2 {
            let leader = cluster.leader().await;
            cluster.nodes[leader].kill();
            cluster.nodes[cluster.started()[0]]
                .conn()
                .put("key", "value")
                .await
                .unwrap();
        }
    });
}

/// Returns whether the term changes after the firewall of a follower has rejected all packets to the leader.
pub fn is_deposed_by_firewall(prepare: impl FnOnce(Cluster) -> Cluster + Send) -> bool {
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let cluster = prepare(Cluster::on_network(&network).steady()).start_and_serve();
        block_on(async {
            wait_for_ids(&cluster).await;
            cluster.wait_caught_up().await;
            let leader = cluster.leader().await;
            let before = term(&cluster, leader).await;
            let host = network.host(leader);
            let rules = format!(
                "add table ip firewall\n\
                 add chain ip firewall out {{ type filter hook output priority 0; }}\n\
                 add rule ip firewall out ip daddr {host} meta l4proto tcp reject with tcp reset\n"
            );
            let install = || run_with_input("nft", &["-f", "-"], &rules).unwrap();
            network.inside_member((leader + 1) % 3, install).unwrap();
            tokio::time::sleep(Duration::from_secs(4)).await;
            term(&cluster, (leader + 2) % 3).await != before
        })
    });
    tested.unwrap()
}

#[test]
#[ignore = "needs root"]
fn a_minority_behind_a_firewall_does_not_depose_the_leader() {
    assert!(!is_deposed_by_firewall(|cluster| cluster));
}

pub fn delay_syncs(cluster: &mut Cluster, i: usize, delay: &str) -> Tracer {
    let output = cluster.root().join(format!("{i}-{delay}.trace"));
    let injection = format!("fdatasync,fsync:delay_enter={delay}");
    Tracer::inject(cluster.nodes[i].process().pid(), output, &injection).unwrap()
}

#[test]
#[ignore = "needs root"]
fn a_leader_whose_disk_hangs_transfers_leadership_and_is_not_ready() {
    let mut cluster = Cluster::new(3);
    let metrics = Vec::from_iter(
        cluster
            .nodes
            .iter()
            .map(|node| node.client.replace(":7379", ":2381")),
    );
    for (node, addr) in cluster.nodes.iter_mut().zip(&metrics) {
        node.extra.push(format!("--listen-metrics-urls=http://{addr}"));
    }
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let tracer = delay_syncs(&mut cluster, leader, "600s");
        let conn = cluster.nodes[(leader + 1) % 3].conn();
        conn.put("key", "value").await.unwrap();
        assert_ne!(cluster.leader().await, leader);
        assert_eq!(conn.get("key").await.unwrap().metadata.unwrap().version, 1);
        assert!(cluster.status(leader).await.disk_hang.contains("the disk hangs"));
        let (code, body) = http(&metrics[leader], "/readyz").await;
        assert!(code == 503 && body.contains("the disk hangs"), "{code}: {body}");
        assert_eq!(http(&metrics[leader], "/livez").await.0, 200);
        drop(tracer);
        eventually("readiness", SERVING_PATIENCE, || async {
            let (code, body) = http(&metrics[leader], "/readyz").await;
            (code == 200).then_some(()).ok_or(body)
        })
        .await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_slow_leader_transfers_leadership_only_to_a_faster_disk() {
    // A disk counts as slow after two election timeouts.
    let mut cluster = Cluster::new(3)
        .with_options(&["--election-timeout=2s"])
        .start_and_serve();
    block_on(async {
        wait_for_ids(&cluster).await;
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        let before = term(&cluster, leader).await;
        let stall = delay_syncs(&mut cluster, leader, "700ms");
        conn.put("key", "value").await.unwrap();
        drop(stall);
        conn.put("key", "value").await.unwrap();
        assert_eq!(term(&cluster, leader).await, before, "a short stall");
        let mut tracers =
            Vec::from_iter((0..3).map(|i| delay_syncs(&mut cluster, (leader + i) % 3, "400ms")));
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(6) {
            conn.put("key", "value").await.unwrap();
        }
        assert_eq!(term(&cluster, leader).await, before, "all disks are slow");
        tracers.truncate(1);
        eventually("another leader", SERVING_PATIENCE, || async {
            conn.put("key", "value").await.unwrap();
            (cluster.leader().await != leader)
                .then_some(())
                .ok_or("the slow member leads".to_owned())
        })
        .await;
    });
}

/// Regression: openraft postponed the purge, so that gc freed no space and writes stalled.
#[test]
#[ignore = "needs root"]
fn a_follower_whose_disk_hangs_does_not_block_a_purge() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let _tracer = delay_syncs(&mut cluster, (leader + 1) % 3, "600s");
        let conn = cluster.nodes[leader].conn();
        for _ in 0..20 {
            conn.put("key", "value").await.unwrap();
        }
        conn.purge(0).await.unwrap();
    });
}
