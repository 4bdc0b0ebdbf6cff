//! Goal: a slow connection delays a transfer, but never ends it, and does not stop other requests.
//! Method: proxies limit the bandwidth between the members. A large value is forwarded, replicated, read by a
//! client and sent in a snapshot. Replication, read and snapshot take longer than any timeout of a request or
//! a ping.

use std::time::{Duration, Instant};

use nezha_api::v1::Consistency;
use nezha_client::{Client, ClientOptions};
use nezha_jepsen::cluster::{
    CLIENT_PORT, Cluster, Conn, Network, PEER_PORT, SERVING_PATIENCE, block_on, eventually, tls,
};

use crate::harness::membership::wait_logged;
use crate::harness::random;

/// Bandwidth of the leader to each follower, in bytes per second.
const BANDWIDTH: u64 = 200_000;
/// A value that needs fifteen seconds.
const VALUE_BYTES: usize = 3_000_000;
/// Minimum duration of a transfer: the proxies buffer a part of the value.
const TRANSFER_MIN: Duration = Duration::from_secs(12);
/// Timeout of a transfer. Too short to repeat it.
const TRANSFER_PATIENCE: Duration = Duration::from_secs(29);
/// A value that a follower forwards in four seconds.
const FORWARDED_BYTES: usize = 800_000;
/// Timeout of a read during a transfer.
const READ_PATIENCE: Duration = Duration::from_secs(2);

#[test]
#[ignore = "needs root"]
fn a_large_value_arrives_over_slow_connections() {
    let seed = random::seed("a_large_value_arrives_over_slow_connections", 41);
    let value = random::value_of(seed, b"large", VALUE_BYTES);
    let network = Network::new(3, &[PEER_PORT, CLIENT_PORT]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).steady();
        cluster.start_all();
        let (leader, away, near) = block_on(async {
            cluster.wait_serving().await;
            let leader = cluster.leader().await;
            let (away, near) = ((leader + 1) % 3, (leader + 2) % 3);
            let limit = |from, to| network.limit_bandwidth(from, to, Some(BANDWIDTH)).unwrap();
            let short = random::value_of(seed, b"forwarded", FORWARDED_BYTES);
            limit(near, leader);
            assert!(put(&cluster.nodes[near].conn(), short).await > Duration::from_secs(3));
            limit(leader, away);
            limit(leader, near);
            assert!(put(&cluster.nodes[leader].conn(), value.clone()).await > TRANSFER_MIN);
            cluster.nodes[away].kill();
            let conn = cluster.nodes[leader].conn();
            conn.put("small", "2").await.unwrap();
            conn.purge(0).await.unwrap();
            (leader, away, near)
        });
        cluster.start_all();
        // The client uses the link to the other follower.
        let endpoint = cluster.nodes[leader].client.clone();
        let received = network.inside_member(near, || block_on(read(endpoint))).unwrap();
        assert!(received == value, "the client received another value");
        block_on(async {
            cluster.wait_caught_up().await;
            assert_eq!(cluster.leader().await, leader, "no election");
            let copy = cluster.nodes[away].conn().get_stale("large").await.unwrap();
            assert!(copy.value == value, "the snapshot contains another value");
        });
        block_on(wait_logged(&cluster.nodes[away], "installed a snapshot"));
        let log = cluster.nodes[leader].process().log();
        assert!(!log.contains("snapshot transfer interrupted"), "{log}");
        cluster.kill_and_check();
    });
    tested.unwrap();
}

/// Regression: a purge waited as long as a lagging follower responded, so gc freed no space on a short disk.
#[test]
#[ignore = "needs root"]
fn a_slow_follower_does_not_block_a_purge() {
    let network = Network::new(3, &[PEER_PORT]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).steady();
        cluster.start_all();
        let (leader, slow) = block_on(async {
            cluster.wait_serving().await;
            let leader = cluster.leader().await;
            let slow = (leader + 1) % 3;
            cluster.nodes[slow].kill();
            // The follower needs 50 s for this log.
            network.limit_bandwidth(leader, slow, Some(1_000_000)).unwrap();
            let conn = cluster.nodes[leader].conn();
            for _ in 0..200 {
                conn.put_surely("key", random::value_of(1, b"key", 250_000)).await;
            }
            (leader, slow)
        });
        cluster.start_all();
        block_on(async {
            eventually("the start of the catch-up", SERVING_PATIENCE, || async {
                let applied = cluster.status(slow).await.applied_index;
                (applied > 20).then_some(()).ok_or(format!("applied {applied}"))
            })
            .await;
            let conn = cluster.nodes[leader].conn().patience(TRANSFER_PATIENCE);
            conn.purge(0).await.unwrap();
            cluster.wait_caught_up().await;
        });
        block_on(wait_logged(&cluster.nodes[slow], "installed a snapshot"));
    });
    tested.unwrap();
}

/// Writes a large value, and returns the duration. In the meantime, reads must succeed, and a later write may
/// wait.
async fn put(conn: &Conn, value: Vec<u8>) -> Duration {
    let (slow, quick) = (conn.patience(TRANSFER_PATIENCE), conn.patience(READ_PATIENCE));
    let started = Instant::now();
    let writes = async {
        let small = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            slow.put("small", "1").await
        };
        tokio::join!(slow.put("large", value), small)
    };
    let reads = async {
        loop {
            quick.get("small").await.expect("a read during the transfer");
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        (large, small) = writes => {
            large.unwrap();
            small.unwrap();
        }
        () = reads => {}
    }
    started.elapsed()
}

/// Reads the value with the Rust client.
async fn read(endpoint: String) -> Vec<u8> {
    let options = ClientOptions {
        timeout: TRANSFER_PATIENCE,
        dialer: tls::dialer(),
        ..ClientOptions::default()
    };
    let client = Client::connect([endpoint], options).unwrap();
    let started = Instant::now();
    let response = client
        .get_versioned("large", Consistency::Linearizable)
        .await
        .unwrap();
    assert!(started.elapsed() > TRANSFER_MIN);
    response.found.unwrap().value.to_vec()
}
