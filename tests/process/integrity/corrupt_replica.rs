//! Goal: a replica with corrupt files serves all data, and reports the corrupt files until it has repaired
//! them. It copies no corrupt data, neither to its own new files nor to another member. A new member can
//! replace it without data loss.
//! Method: the tests flip bits in a sealed log segment and in a sorted segment of one running node. In one
//! test, the node runs gc. In the other, gc is paused, and the node becomes the leader. A new member requests
//! a snapshot from it, which fails. Another member becomes the leader, and the new member replaces the
//! corrupt one.

use std::path::{Path, PathBuf};

use nezha_api::v1::StatusResponse;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, retry};

use crate::harness::collection;
use crate::harness::random::{seed, value_of};
use crate::integrity::corruption::{Spot, find, log_files};
use crate::integrity::marks::wait_status;
use crate::integrity::replicas::check_replicas;

const KEYS: usize = 200;
const VALUE_BYTES: usize = 20_000;

fn key(n: usize) -> String {
    format!("replica/{n:04}")
}

fn value(seed: u64, n: usize) -> Vec<u8> {
    value_of(seed, key(n).as_bytes(), VALUE_BYTES)
}

/// Writes `keys`, and waits until every node has sealed each full log segment.
async fn put(cluster: &Cluster, seed: u64, keys: impl Iterator<Item = usize>) {
    let conn = cluster.nodes[cluster.leader().await].conn();
    for n in keys {
        conn.put_surely(key(n), value(seed, n)).await;
    }
    cluster.wait_caught_up().await;
    // A lagging follower can write all entries in one group. Only the next append seals the segment.
    conn.put_surely("replica/last", "").await;
    cluster.wait_caught_up().await;
}

/// Sorted value segments of a node.
pub fn value_files(dir: &Path) -> Vec<PathBuf> {
    let stores = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let values = stores
        .map(|store| store.join("values"))
        .filter(|values| values.is_dir());
    let files = values.flat_map(|values| std::fs::read_dir(values).unwrap());
    files.map(|entry| entry.unwrap().path()).collect()
}

fn name_of(file: &Path) -> String {
    file.file_name().unwrap().to_string_lossy().into_owned()
}

/// Returns the names of the corrupt files that a node reports, without their directories, sorted.
fn named(status: &StatusResponse) -> Vec<String> {
    let mut named: Vec<String> = status
        .corrupt_files
        .iter()
        .map(|corrupt| name_of(Path::new(&corrupt.file)))
        .collect();
    named.sort();
    named
}

/// Asserts that `node` serves every key. It reads corrupt records from other members.
async fn assert_serves_all(cluster: &Cluster, node: usize, seed: u64) {
    let conn = cluster.nodes[node].conn();
    for n in 0..KEYS {
        let got = conn.get_stale(key(n)).await;
        assert!(got.unwrap().value == value(seed, n), "{} differs", key(n));
    }
}

/// Starts a cluster. Node `at` has one flipped bit in a sorted segment, under key 3, and one in a sealed log
/// segment, under key 120.
async fn corrupt(cluster: &mut Cluster, seed: u64) -> (usize, [Spot; 2]) {
    cluster.wait_serving().await;
    put(cluster, seed, 0..100).await;
    let at = (cluster.leader().await + 1) % 3;
    collection::run_job(cluster, at).await;
    put(cluster, seed, 100..KEYS).await;
    let dir = cluster.nodes[at].dir.clone();
    let sorted = find(&value_files(&dir), &value(seed, 3)).expect("the value must be in a sorted segment");
    let logs = log_files(&dir);
    let (_, sealed) = logs.split_last().unwrap();
    let logged = find(sealed, &value(seed, 120)).expect("the value must be in the log");
    let mut spots = [sorted, logged];
    for spot in &mut spots {
        spot.offset += VALUE_BYTES as u64 / 2;
        spot.flip();
    }
    (at, spots)
}

fn start() -> Cluster {
    let mut cluster = Cluster::new(3).steady().with_options(&[
        "--log-segment-bytes",
        "1MiB",
        "--log-cache-bytes",
        "1MiB",
        "--gc",
        "manual",
    ]);
    cluster.start_all();
    cluster
}

#[test]
#[ignore = "slow"]
fn gc_and_reads_start_repairs() {
    let seed = seed("gc_and_reads_start_repairs", 32);
    let mut cluster = start();
    block_on(async {
        let (at, [sorted, logged]) = corrupt(&mut cluster, seed).await;
        eventually("gc to find the corruption", SERVING_PATIENCE, || async {
            let status = collection::run(&cluster, at).await;
            (!logged.file.exists()).then_some(()).ok_or(format!("{status:?}"))
        })
        .await;
        assert_serves_all(&cluster, at, seed).await;
        wait_status(&cluster, at, |status| {
            status.corrupt_files.is_empty() && !sorted.file.exists()
        })
        .await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_corrupt_replica_copies_no_corruption_and_can_be_replaced() {
    let seed = seed("a_corrupt_replica_copies_no_corruption_and_can_be_replaced", 32);
    let mut cluster = start();
    block_on(async {
        let (at, [sorted, logged]) = corrupt(&mut cluster, seed).await;
        let files = {
            let mut files = [name_of(&sorted.file), name_of(&logged.file)];
            files.sort();
            files
        };
        cluster.nodes[at].conn().gc_pause().await.unwrap();

        // The node detects new corruption at the latest when a snapshot is requested from it as the leader.
        // It must then transfer leadership to a member that can send the snapshot, instead of retrying until
        // its term ends.
        let healthy = cluster.leader().await;
        let asked = cluster.nodes[healthy].conn();
        for i in 0..3 {
            assert!(cluster.nodes[i].conn().purge(0).await.unwrap().purged_index > 0);
        }
        let new = cluster.describe_joiner();
        let (name, peer, client) = {
            let node = &cluster.nodes[new];
            (node.name.clone(), node.peer.clone(), node.client.clone())
        };
        // The current leader adds the member. Just after a transfer, a member may not know the new leader yet
        // and would reject the call.
        asked.add_member(&name, &peer, &client).await.unwrap();
        cluster.transfer_leader(healthy, at).await;
        cluster.nodes[new].start();
        let log = cluster.nodes[at].log.clone();
        eventually("leadership to be transferred", SERVING_PATIENCE, || async {
            let log = std::fs::read_to_string(&log).unwrap();
            let handed_on =
                |line: &str| line.contains("transferred leadership") && line.contains("corrupt files");
            if log.lines().any(handed_on) {
                Ok(())
            } else {
                Err("no transfer in the log".to_owned())
            }
        })
        .await;
        assert_ne!(cluster.leader().await, at);
        asked.put_surely("replica/after", "served").await;

        // The new member receives its snapshot from another member and replaces the corrupt one.
        cluster.wait_node_serving(new).await;
        cluster.wait_caught_up().await;
        let received = std::fs::read_to_string(&cluster.nodes[new].log).unwrap();
        assert!(received.contains("installed a snapshot"), "{received}");
        retry("a promotion", || asked.promote(&name)).await;

        assert_serves_all(&cluster, at, seed).await;
        let status = cluster.status(at).await;
        assert_eq!(named(&status), files);
        for corrupt in &status.corrupt_files {
            assert!(corrupt.count > 0 && corrupt.first_seen_ms > 0, "{corrupt:?}");
        }
        let (code, output) = check_replicas(&cluster, &[]);
        assert_eq!(code, 8, "{output}");
        assert!(output.contains("corrupt at offset"), "{output}");

        let pins = cluster.nodes[at].conn().gc_status().await.unwrap().pins;
        assert_eq!(
            pins.iter().filter(|pin| pin.reason == "corruption").count(),
            2,
            "{pins:?}"
        );
        asked
            .remove_member(&cluster.nodes[at].name.clone())
            .await
            .unwrap();
        cluster.nodes[at].kill();
        // kvctl may take the member list from a follower.
        cluster.wait_caught_up().await;
        let (code, output) = check_replicas(&cluster, &[]);
        assert_eq!(code, 0, "{output}");
        for i in cluster.started() {
            assert_serves_all(&cluster, i, seed).await;
        }

        // `kvd check` must report these two files of the corrupt member as corrupt, and no other file.
        cluster.kill_all();
        let (code, output) = cluster.nodes[at].check();
        assert_eq!(code, 12, "{output}");
        for line in output.lines().filter(|line| line.starts_with("PROBLEM")) {
            let known = files.iter().any(|file| line.contains(file));
            assert!(known, "another file is corrupt: {line}\n{output}");
        }
        for i in (0..cluster.nodes.len()).filter(|i| *i != at) {
            let (code, output) = cluster.nodes[i].check();
            assert_eq!(code, 0, "{output}");
        }
    });
}
