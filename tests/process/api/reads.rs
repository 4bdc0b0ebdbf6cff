//! Goal: each member serves linearizable reads from its own files. A read waits neither for the writes of
//! other clients nor for a heartbeat, and a follower that lags sends the client to the leader.
//! Method: strace delays the syncs of followers, and the tests read from single members without retries.

use std::time::{Duration, Instant};

use etcd_client::Client;
use futures::future::join_all;
use nezha_api::v1::{Consistency, ScanRequest};
use nezha_client::ClientOptions;
use nezha_jepsen::cluster::programs::planted_kvd;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{CALL_PATIENCE, Cluster, assert_refused, block_on};
use rustix::process::Signal;
use tonic::Code;

use crate::api::followers::slow_down;
use crate::operations::monitoring::http;

/// Time without progress after which a follower refuses reads.
const APPLY_WAIT: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root"]
fn a_get_does_not_wait_for_the_disks_of_the_followers() {
    let mut cluster = Cluster::new(3).steady().plaintext();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        conn.put("reads/a", "1").await.unwrap();
        let attach = |i: usize| {
            let output = cluster.root().join(format!("n{}.trace", i + 1));
            let delayed = ["fdatasync,fsync:delay_enter=3000000"];
            Tracer::attach(cluster.nodes[i].process().pid(), output, &delayed).unwrap()
        };
        let tracers = (0..3).filter(|i| *i != leader).map(attach);
        let _tracers: Vec<Tracer> = tracers.collect();
        let writer = conn.clone();
        let put = tokio::spawn(async move { writer.put("reads/b", "2").await });
        // The followers have received the entry and sync it.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let got = conn.get("reads/a").await.unwrap();
        assert_eq!(got.value, "1");
        // Regression: the first read through the etcd API wrote to the log.
        let mut etcd = Client::connect([&cluster.nodes[leader].client], None)
            .await
            .unwrap();
        assert_eq!(etcd.get("reads/a", None).await.unwrap().kvs()[0].value(), b"1");
        assert!(!put.is_finished(), "a get waited for the put");
        put.await.unwrap().unwrap();
    });
}

#[test]
#[ignore = "slow"]
fn a_follower_reads_each_acknowledged_write_without_waiting_for_a_heartbeat() {
    const WRITES: u32 = 40;
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        // A read that waited for this member's next heartbeat would miss its deadline. The interval is set
        // only now, because it would also delay the retries of a starting cluster.
        let leader = (cluster.leader().await + 1) % 3;
        let node = &mut cluster.nodes[leader];
        node.stop();
        node.extra = vec![format!("--heartbeat-interval={:?}", 2 * CALL_PATIENCE)];
        node.start();
        cluster.wait_caught_up().await;
        cluster.transfer_leader(leader, leader).await;
        let (writer, reader) = (
            cluster.nodes[leader].conn(),
            cluster.nodes[(leader + 1) % 3].conn(),
        );
        let reader_id = reader.status().await.unwrap().header.unwrap().node_id;
        for number in 0..WRITES {
            writer.put("key", number.to_string()).await.unwrap();
            let got = reader.get("key").await.unwrap();
            assert_eq!(got.value, number.to_string());
            assert_eq!(got.header.unwrap().node_id, reader_id);
        }
        assert_eq!(cluster.leader().await, leader);
    });
}

/// The leader asks only its nearest follower, which may be the one that hangs.
#[test]
#[ignore = "slow"]
fn reads_need_a_majority_but_no_particular_follower() {
    let mut cluster = Cluster::serving_steadily(3);
    block_on(async {
        let leader = cluster.leader().await;
        let conns = cluster.conns();
        let [first, second] = [1, 2].map(|offset| (leader + offset) % 3);
        let mut signal = |member: usize, signal| cluster.nodes[member].process().signal(signal);
        for (hanging, running) in [(first, second), (second, first)] {
            signal(running, Signal::CONT);
            signal(hanging, Signal::STOP);
            conns[leader].get("key").await.unwrap();
            conns[running].get("key").await.unwrap();
        }
        signal(first, Signal::STOP);
        // The threads of a process do not stop at once.
        tokio::time::sleep(APPLY_WAIT / 6).await;
        let alone = tokio::time::timeout(APPLY_WAIT / 6, conns[leader].get("key")).await;
        assert!(!matches!(alone, Ok(Ok(_))));
    });
}

#[test]
#[ignore = "needs root"]
fn a_follower_that_lags_sends_the_client_to_the_leader() {
    let mut cluster = Cluster::new(3).steady().plaintext().start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let at = (leader + 1) % 3;
        let (writer, follower) = (cluster.nodes[leader].conn(), cluster.nodes[at].conn());
        let endpoint = cluster.nodes[at].client.clone();
        cluster.wait_caught_up().await;

        let tracer = slow_down(&mut cluster, at, 20 * APPLY_WAIT);
        writer.put("key", "new").await.unwrap();
        let refused = assert_refused(follower.get("key").await, Code::Unavailable, "TIMED_OUT");
        assert!(
            refused.message.contains("to apply the leader's log"),
            "{refused:?}"
        );
        assert_eq!(refused.leader.unwrap().endpoint, cluster.nodes[leader].client);

        // Further reads do not wait.
        let began = Instant::now();
        let scanned = follower.scan(ScanRequest::default()).await;
        assert_refused(scanned, Code::Unavailable, "TIMED_OUT");
        assert!(began.elapsed() < APPLY_WAIT);
        let mut etcd = Client::connect([&endpoint], None).await.unwrap();
        let error = etcd.get("key", None).await.unwrap_err().to_string();
        assert!(error.contains("etcdserver: request timed out"), "{error}");
        assert_eq!(http(&endpoint, "/readyz").await.0, 503);
        let client = nezha_client::Client::connect([&endpoint], ClientOptions::default()).unwrap();
        let got = client
            .get_versioned("key", Consistency::Linearizable)
            .await
            .unwrap();
        assert_eq!(got.found.unwrap().value, "new");

        drop(tracer);
        cluster.wait_caught_up().await;
        assert_eq!(follower.get("key").await.unwrap().value, "new");
    });
}

/// Sends overlapping gets to a follower that has not applied the last write yet. Returns how many of them
/// miss this write. `env` enables a planted bug.
pub fn stale_gets_at_a_slow_follower(env: &[(String, String)]) -> usize {
    let mut cluster = Cluster::new(3).steady();
    for node in &mut cluster.nodes {
        node.program = planted_kvd();
        node.env = env.to_vec();
    }
    let mut cluster = cluster.start_and_serve();
    block_on(async {
        let leader = cluster.leader().await;
        let at = (leader + 1) % 3;
        let (writer, follower) = (cluster.nodes[leader].conn(), cluster.nodes[at].conn());
        cluster.wait_caught_up().await;
        assert!(!follower.get("key").await.unwrap().found);
        let _tracer = slow_down(&mut cluster, at, APPLY_WAIT / 4);
        writer.put("key", "value").await.unwrap();
        let get = async |number: u32| {
            tokio::time::sleep(number * APPLY_WAIT / 60).await;
            follower.get("key").await.unwrap().found
        };
        let found = join_all((0..10).map(get)).await;
        found.into_iter().filter(|found| !found).count()
    })
}
