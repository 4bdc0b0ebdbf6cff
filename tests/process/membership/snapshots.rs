//! Goal: a member that lacks log entries receives a snapshot in spite of interruptions. The transfer resumes
//! after a broken connection, starts again only after a restart of the receiver, and uses little memory on
//! both sides.
//! Method: a follower is down while the leader writes and purges its log. A rate limit prolongs the transfer.
//! In the meantime the kernel interrupts the network or kills the receiver. Afterwards the test compares
//! every value on every node.

use std::time::Duration;

use futures::StreamExt;
use nezha_jepsen::cluster::{Cluster, Network, SERVING_PATIENCE, block_on, eventually};

use crate::harness::random;

const VALUE_BYTES: usize = 100_000;
/// About 80 MB, which take five seconds with the rate limit.
const VALUES: usize = 800;
const THROTTLE: &str = "16MiB";

/// Limit on the memory that a transfer uses.
const TRANSFER_BYTES_MAX: u64 = 256 << 20;

fn options(cluster: &mut Cluster, more: &[&str]) {
    for node in &mut cluster.nodes {
        // The leader keeps little log for a lagging member, so that only the transfer pins log segments.
        let own = ["--log-segment-bytes", "4MiB", "--lagging-log-bytes-max", "2MiB"];
        node.extra.extend(own.iter().chain(more).map(ToString::to_string));
    }
}

fn key(n: usize) -> String {
    format!("snapshot/{n:05}")
}

async fn fill(cluster: &Cluster, leader: usize, seed: u64, numbers: std::ops::Range<usize>) {
    let conn = cluster.nodes[leader].conn();
    let puts = numbers.map(|n| {
        let conn = &conn;
        async move {
            let value = random::value_of(seed, key(n).as_bytes(), VALUE_BYTES);
            conn.put_surely(key(n), value).await;
        }
    });
    futures::stream::iter(puts)
        .buffer_unordered(32)
        .collect::<Vec<()>>()
        .await;
}

async fn assert_equal_everywhere(cluster: &Cluster, seed: u64, values: usize) {
    cluster.wait_caught_up().await;
    let conns = cluster.conns();
    for n in 0..values {
        let value = random::value_of(seed, key(n).as_bytes(), VALUE_BYTES);
        for (i, conn) in conns.iter().enumerate() {
            let got = conn.get_stale(key(n)).await.unwrap();
            assert!(got.value == value, "{} differs on n{}", key(n), i + 1);
        }
    }
}

fn log(cluster: &Cluster, i: usize) -> String {
    std::fs::read_to_string(&cluster.nodes[i].log).unwrap()
}

fn count(cluster: &Cluster, i: usize, words: &str) -> usize {
    log(cluster, i).matches(words).count()
}

async fn logged(cluster: &Cluster, i: usize, words: &str, times: usize) {
    eventually(words, SERVING_PATIENCE * 2, || async {
        match count(cluster, i, words) {
            n if n >= times => Ok(()),
            n => Err(format!("n{} has logged {words:?} {n} of {times} times", i + 1)),
        }
    })
    .await;
}

/// Prints the log messages about snapshot transfers.
fn show(cluster: &Cluster, leader: usize, away: usize) {
    for (i, words) in [
        (leader, "sent a snapshot"),
        (leader, "resumed snapshot transfer"),
        (away, "received a snapshot"),
        (away, "installed a snapshot"),
    ] {
        for line in log(cluster, i).lines().filter(|line| line.contains(words)) {
            println!("n{}: {line}", i + 1);
        }
    }
}

/// Kills a follower, writes, and purges the leader's log, so that the follower needs a snapshot. Returns
/// leader and follower.
async fn one_needs_a_snapshot(cluster: &mut Cluster, seed: u64, values: usize) -> (usize, usize) {
    let leader = cluster.leader().await;
    let away = (leader + 1) % 3;
    // The follower has the first entries. All later ones are purged before it returns.
    fill(cluster, leader, seed, 0..10).await;
    cluster.wait_caught_up().await;
    cluster.nodes[away].kill();
    fill(cluster, leader, seed, 10..values).await;
    cluster.purge_all().await;
    (cluster.leader().await, away)
}

#[test]
#[ignore = "needs root"]
fn a_transfer_resumes_after_a_network_partition() {
    let seed = random::seed("a_transfer_resumes_after_a_network_partition", 31);
    let network = Network::new(3, &[]).unwrap();
    let tested = network.inside(|| {
        let mut cluster = Cluster::on_network(&network).steady();
        options(&mut cluster, &["--snapshot-bytes-per-second", THROTTLE]);
        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            let (leader, away) = one_needs_a_snapshot(&mut cluster, seed, VALUES).await;
            cluster.start_all();
            some_is_staged(&cluster, away).await;
            network.cut_all(&network.links_of(away)).unwrap();
            // The snapshot does not contain these writes. The leader must keep their log entries, because the
            // receiver needs them next.
            fill(&cluster, leader, seed, VALUES..VALUES + 100).await;
            let conn = cluster.nodes[leader].conn();
            eventually("log pinned by the transfer", SERVING_PATIENCE, || async {
                let status = conn.gc_status().await.map_err(|s| s.to_string())?;
                if status.pins.iter().any(|pin| pin.reason == "snapshot") {
                    Ok(())
                } else {
                    Err(format!("{:?}", status.pins))
                }
            })
            .await;
            logged(&cluster, leader, "snapshot transfer interrupted", 1).await;
            network.heal_all().unwrap();
            assert_equal_everywhere(&cluster, seed, VALUES + 100).await;
            show(&cluster, leader, away);
            assert!(count(&cluster, leader, "resumed snapshot transfer") >= 1);
            assert_eq!(
                count(&cluster, away, "receiving a snapshot"),
                1,
                "the transfer must not start again"
            );
            logged(&cluster, away, "installed a snapshot", 1).await;
            assert_eq!(count(&cluster, away, "installed a snapshot"), 1);
            // The transfer must resume with chunks that the receiver has already staged.
            let resumed = log(&cluster, leader);
            let line = resumed
                .lines()
                .find(|line| line.contains("resumed snapshot transfer"))
                .unwrap();
            assert!(!line.contains("staged_chunks=0"), "{line}");
        });
        cluster.kill_and_check();
    });
    tested.unwrap();
}

#[test]
#[ignore = "slow"]
fn a_receiver_that_was_killed_gets_another_snapshot() {
    let seed = random::seed("a_receiver_that_was_killed_gets_another_snapshot", 32);
    let mut cluster = Cluster::new(3).steady();
    options(&mut cluster, &["--snapshot-bytes-per-second", THROTTLE]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let (leader, away) = one_needs_a_snapshot(&mut cluster, seed, VALUES).await;
        for round in 1..=2 {
            cluster.start_all();
            logged(&cluster, away, "receiving a snapshot", round).await;
            some_is_staged(&cluster, away).await;
            cluster.nodes[away].kill();
        }
        assert_eq!(count(&cluster, away, "installed a snapshot"), 0);
        cluster.start_all();
        assert_equal_everywhere(&cluster, seed, VALUES).await;
        show(&cluster, leader, away);
        assert!(
            count(&cluster, leader, "unknown snapshot transfer") >= 1,
            "the receiver must reject the lost transfer as unknown"
        );
        logged(&cluster, away, "installed a snapshot", 1).await;
        assert_eq!(count(&cluster, away, "installed a snapshot"), 1);
        let dir = cluster.nodes[away].dir.clone();
        eventually("deletion of the old store", SERVING_PATIENCE, || async {
            match stores(&dir) {
                (1, _) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    });
    cluster.kill_and_check();
}

/// Regression: the interrupted transfer pinned its files for two minutes, and the leader rejected all writes.
#[test]
#[ignore = "slow"]
fn a_receiver_that_stays_down_does_not_stop_writes() {
    let seed = random::seed("a_receiver_that_stays_down_does_not_stop_writes", 34);
    let mut cluster = Cluster::new(3).steady();
    let space = ["--history-bytes-max=8MiB", "--space-floor-bytes=32MiB"];
    options(
        &mut cluster,
        &[space, ["--snapshot-bytes-per-second", THROTTLE]].concat(),
    );
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let (leader, away) = one_needs_a_snapshot(&mut cluster, seed, VALUES).await;
        cluster.start_all();
        some_is_staged(&cluster, away).await;
        cluster.nodes[away].kill();
        // Twice the garbage that the limit allows.
        for _ in 0..2 {
            fill(&cluster, leader, seed, 0..VALUES).await;
        }
        assert_eq!(
            count(&cluster, leader, "made no progress for"),
            0,
            "writes have waited for the timeout"
        );
        cluster.start_all();
        assert_equal_everywhere(&cluster, seed, VALUES).await;
    });
    cluster.kill_and_check();
}

/// Returns the number of stores in a data directory, and the size of their value segments in bytes.
fn stores(dir: &std::path::Path) -> (usize, u64) {
    let (mut count, mut bytes) = (0, 0);
    for entry in std::fs::read_dir(dir).unwrap().flatten() {
        if !entry.file_name().to_string_lossy().starts_with("store-") {
            continue;
        }
        count += 1;
        let Ok(values) = std::fs::read_dir(entry.path().join("values")) else {
            continue;
        };
        for value in values.flatten() {
            bytes += value.metadata().map_or(0, |metadata| metadata.len());
        }
    }
    (count, bytes)
}

/// Waits until a node has staged more than one window of chunks, so that the leader has received an
/// acknowledgement for some.
async fn some_is_staged(cluster: &Cluster, i: usize) {
    let dir = cluster.nodes[i].dir.clone();
    eventually("staged values", SERVING_PATIENCE, || async {
        match stores(&dir) {
            (2, bytes) if bytes > 12 << 20 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn a_transfer_takes_little_memory() {
    const VALUES: usize = 4_000;
    let seed = random::seed("a_transfer_takes_little_memory", 33);
    let mut cluster = Cluster::new(3).steady();
    options(&mut cluster, &[]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let idle_away = cluster.nodes[(leader + 1) % 3]
            .process()
            .resident_bytes()
            .unwrap();
        let (leader, away) = one_needs_a_snapshot(&mut cluster, seed, VALUES).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
        let idle_leader = cluster.nodes[leader].process().resident_bytes().unwrap();
        cluster.nodes[leader].process().reset_peak().unwrap();
        cluster.start_all();
        logged(&cluster, away, "installed a snapshot", 1).await;
        let peaks = [leader, away].map(|i| cluster.nodes[i].process().peak_resident_bytes().unwrap());
        show(&cluster, leader, away);
        for (name, idle, peak) in [
            ("leader", idle_leader, peaks[0]),
            ("receiver", idle_away, peaks[1]),
        ] {
            println!("{name}: {} MiB idle, {} MiB at most", idle >> 20, peak >> 20);
            assert!(
                peak <= idle + TRANSFER_BYTES_MAX,
                "{name}: {idle} bytes idle, {peak} at most"
            );
        }
        assert_equal_everywhere(&cluster, seed, VALUES).await;
    });
    cluster.kill_and_check();
}
