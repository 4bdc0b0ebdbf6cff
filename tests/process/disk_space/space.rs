//! Goal: log and values stay below the limit on space amplification under any overwrites, and nodes reject
//! writes only on an almost full disk. Such a disk loses no data, and gc frees space automatically.
//! Method: small segments and a small minimum limit. The test overwrites keys while it monitors the space of
//! every node, pauses gc, and uses real file systems of 160 MiB.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::GcStatusResponse;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, block_on, eventually, retry};
use tonic::Status;

use crate::harness::collection::{SHORT_HISTORY, with_small_segments};
use crate::harness::random;

const VALUE_BYTES: usize = 9_000;
const KEYS: u64 = 2_000;
const MIB: u64 = 1 << 20;

fn cluster(extra: &[&str]) -> Cluster {
    let options = [&["--admission-timeout", "300ms"], extra].concat();
    with_small_segments(Cluster::new(3).steady(), &options)
}

/// Gives each node its own file system of `mib` MiB.
fn on_disks(cluster: &mut Cluster, mib: u64) -> Vec<LoopDisk> {
    let disks: Vec<LoopDisk> = (0..3)
        .map(|i| LoopDisk::new(cluster.root(), &format!("disk{i}"), mib).unwrap())
        .collect();
    for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
        node.dir = disk.data();
    }
    disks
}

fn key(n: u64) -> String {
    format!("space/{n:05}")
}

fn value(seed: u64, n: u64, round: u64) -> Vec<u8> {
    random::value_of(seed, format!("{n}/{round}").as_bytes(), VALUE_BYTES)
}

fn reason(status: &Status) -> Option<Reason> {
    ApiError::from_status(status).reason
}

/// Writes all keys once, sixteen at a time, and retries rejected writes.
async fn write_round(conn: &Conn, seed: u64, round: u64) {
    let writers = (0..16).map(|writer| async move {
        for n in (writer..KEYS).step_by(16) {
            retry("a write to be admitted", || {
                conn.put(key(n), value(seed, n, round))
            })
            .await;
        }
    });
    futures::future::join_all(writers).await;
}

async fn assert_round(cluster: &Cluster, seed: u64, round: u64) {
    let conns = cluster.conns();
    for n in 0..KEYS {
        let expected = value(seed, n, round);
        for i in cluster.started() {
            let got = conns[i].get_stale(&key(n)).await.unwrap();
            assert!(got.value == expected, "{} differs on n{}", key(n), i + 1);
        }
    }
}

#[test]
#[ignore = "slow"]
fn overwrites_stay_below_the_bound() {
    let seed = random::seed("overwrites_stay_below_the_bound", 31);
    let mut cluster = cluster(&[
        SHORT_HISTORY,
        "--space-floor-bytes",
        "8MiB",
        "--space-amplification-max",
        "2.0",
    ]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let stop = Arc::new(AtomicBool::new(false));
        let watches: Vec<_> = cluster
            .conns()
            .into_iter()
            .map(|conn| {
                let stop = stop.clone();
                tokio::spawn(async move {
                    let (mut worst, mut looks) = (0, 0);
                    while !stop.load(Ordering::Relaxed) {
                        let status = conn.gc_status().await.unwrap();
                        let space = status.space.unwrap();
                        let bytes = status.file_bytes.saturating_sub(space.pinned_garbage_bytes);
                        // The limit is 0 until the node has measured its space for the first time.
                        if let Some(share) = (bytes * 1000).checked_div(space.limit_bytes) {
                            looks += 1;
                            worst = worst.max(share);
                        }
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                    (worst, looks)
                })
            })
            .collect();
        let conn = cluster.nodes[leader].conn();
        for round in 1..=6 {
            write_round(&conn, seed, round).await;
            // Gc then also sorts, which needs space.
            conn.scan(Default::default()).await.unwrap();
        }
        stop.store(true, Ordering::Relaxed);
        for (i, watch) in watches.into_iter().enumerate() {
            let (worst, looks) = watch.await.unwrap();
            let status = cluster.nodes[i].conn().gc_status().await.unwrap();
            println!(
                "n{}: at most {worst} of 1000 of the limit in {looks} measurements; {} jobs; {:?}",
                i + 1,
                status.jobs_finished,
                status.space
            );
            assert!(looks > 10 && status.jobs_finished > 3, "{status:?}");
            // The status combines statistics of two moments, so it may exceed the limit slightly.
            if i == leader {
                assert!(worst <= 1020, "the limit was exceeded: {worst} of 1000");
            }
        }
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 6).await;
    });
    cluster.kill_and_check();
}

/// Writes until one write is rejected. Returns the error.
async fn write_until_refused(conn: &Conn, seed: u64, round: u64) -> Status {
    for n in (0..KEYS).cycle().take(50 * KEYS as usize) {
        if let Err(status) = conn.put(key(n), value(seed, n, round)).await {
            return status;
        }
    }
    panic!("no write was rejected");
}

async fn gc_status(cluster: &Cluster, i: usize) -> GcStatusResponse {
    cluster.nodes[i].conn().gc_status().await.unwrap()
}

#[test]
#[ignore = "slow"]
fn writes_continue_with_a_warning_while_gc_is_paused() {
    let seed = random::seed("writes_continue_with_a_warning_while_gc_is_paused", 32);
    let mut cluster = cluster(&[SHORT_HISTORY, "--space-floor-bytes", "8MiB"]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        write_round(&conn, seed, 1).await;
        conn.gc_pause().await.unwrap();
        write_round(&conn, seed, 2).await;
        write_round(&conn, seed, 2).await;
        let status = gc_status(&cluster, leader).await;
        let space = status.space.unwrap();
        assert!(status.file_bytes > space.limit_bytes, "{space:?}");
        assert_eq!((space.writes_delayed, space.writes_rejected), (0, 0));
        let warnings = cluster.status(leader).await.warnings.concat();
        assert!(warnings.contains("kvctl gc resume"), "{warnings}");
        conn.gc_resume().await.unwrap();
        eventually("files within their limit", SERVING_PATIENCE, || async {
            let bytes = gc_status(&cluster, leader).await.file_bytes;
            (bytes < space.limit_bytes).then_some(()).ok_or(bytes.to_string())
        })
        .await;
        write_round(&conn, seed, 3).await;
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 3).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "needs root"]
fn gc_frees_space_on_an_almost_full_disk() {
    const RESERVE: &str = "48MiB";
    let seed = random::seed("gc_frees_space_on_an_almost_full_disk", 33);
    // A high space limit, so that only the disk starts gc.
    let mut cluster = cluster(&["--space-floor-bytes", "1GiB", "--disk-reserve-bytes", RESERVE]);
    let disks = on_disks(&mut cluster, 160);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        for conn in cluster.conns() {
            conn.gc_pause().await.unwrap();
        }
        let conn = cluster.nodes[leader].conn();
        write_round(&conn, seed, 1).await;
        let refused = write_until_refused(&conn, seed, 2).await;
        assert_eq!(reason(&refused), Some(Reason::NoSpace), "{refused}");
        wait_low(&cluster, leader).await;
        assert!(
            conn.get_stale(&key(1)).await.unwrap().found,
            "reads must still succeed"
        );
        // A node restarts on its almost full disk.
        let follower = (leader + 1) % 3;
        cluster.nodes[follower].kill();
        cluster.nodes[follower].start();
        cluster.wait_serving().await;
        for conn in cluster.conns() {
            conn.gc_resume().await.unwrap();
        }
        eventually("free space on every disk", SERVING_PATIENCE, || async {
            for i in 0..3 {
                let status = gc_status(&cluster, i).await;
                if status.space.as_ref().unwrap().disk_low {
                    return Err(format!("n{}: {status:?}", i + 1));
                }
            }
            Ok(())
        })
        .await;
        // While gc runs, the space suffices for any number of overwrites.
        for round in 3..=9 {
            write_round(&conn, seed, round).await;
        }
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 9).await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// Fills a file system except for `left` bytes. Returns the path of the file that takes the space.
pub fn fill(disk: &Path, left: u64) -> PathBuf {
    let stat = rustix::fs::statvfs(disk).unwrap();
    let free = stat.f_bavail * stat.f_frsize;
    let path = disk.join("ballast");
    let ballast = std::fs::File::create(&path).unwrap();
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, free - left).unwrap();
    path
}

/// Fills a file system completely. Returns the path of the file that takes the space.
fn fill_up(disk: &Path) -> PathBuf {
    let path = fill(disk, 1 << 20);
    let mut ballast = std::fs::File::options().append(true).open(&path).unwrap();
    let block = [0; 4096];
    while std::io::Write::write_all(&mut ballast, &block).is_ok() {}
    path
}

pub async fn wait_low(cluster: &Cluster, i: usize) {
    eventually(
        "the member to detect that its disk is full",
        SERVING_PATIENCE,
        || async {
            if gc_status(cluster, i).await.space.unwrap().disk_low {
                Ok(())
            } else {
                Err("disk_low is not set".to_string())
            }
        },
    )
    .await;
}

/// Writes one round and waits until every node has applied it. Returns a follower.
async fn follower_after_a_round(cluster: &mut Cluster, seed: u64) -> usize {
    cluster.wait_serving().await;
    write_round(&cluster.nodes[cluster.leader().await].conn(), seed, 1).await;
    cluster.wait_caught_up().await;
    (cluster.leader().await + 1) % 3
}

/// A purge flushes the index. Without space it must wait. Regression test: it ended the process.
#[test]
#[ignore = "needs root"]
fn a_purge_waits_for_space() {
    let seed = random::seed("a_purge_waits_for_space", 35);
    let mut cluster = cluster(&["--disk-reserve-bytes", "48MiB"]);
    let disks = on_disks(&mut cluster, 256);
    cluster.start_all();
    block_on(async {
        let follower = follower_after_a_round(&mut cluster, seed).await;
        let conn = cluster.nodes[follower].conn().patience(Duration::from_secs(1));
        let before = conn.status().await.unwrap();
        assert!(
            before.flushed_index < before.applied_index,
            "the index must have unflushed entries"
        );
        let ballast = fill(disks[follower].path(), 16 << 10);
        wait_low(&cluster, follower).await;
        let purged = conn.purge(0).await;
        println!("on a full disk: {purged:?}");
        tokio::time::sleep(Duration::from_secs(2)).await;
        let full = conn.status().await.unwrap();
        assert!(
            full.flushed_index < before.applied_index,
            "the disk was not full: {full:?}"
        );
        std::fs::remove_file(ballast).unwrap();
        eventually("the flush of the index", SERVING_PATIENCE, || async {
            let now = conn.status().await.map_err(|s| s.to_string())?;
            if now.flushed_index >= before.applied_index {
                Ok(())
            } else {
                Err(format!("flushed {}", now.flushed_index))
            }
        })
        .await;
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 1).await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// Regression test: the cluster rejected all writes while the leader's disk was full, although other members
/// had free space.
#[test]
#[ignore = "needs root"]
fn a_leader_with_a_full_disk_transfers_leadership() {
    let seed = random::seed("a_leader_with_a_full_disk_transfers_leadership", 36);
    let mut cluster = cluster(&["--disk-reserve-bytes", "48MiB"]);
    let disks = on_disks(&mut cluster, 256);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let first = cluster.leader().await;
        write_round(&cluster.nodes[first].conn(), seed, 1).await;
        cluster.wait_caught_up().await;
        // The disk of the next follower is full too, so it must not become the leader. Both members still
        // store puts in a quarter of their reserves, and gc frees what these overwrite.
        let others = [(first + 1) % 3, (first + 2) % 3];
        let full = fill(disks[others[0]].path(), 46 << 20);
        let ballast = fill(disks[first].path(), 46 << 20);
        eventually(
            "leadership of the member with free space",
            SERVING_PATIENCE,
            || async {
                match cluster.leader().await {
                    leader if leader == others[1] => Ok(()),
                    leader => Err(format!("n{} leads", leader + 1)),
                }
            },
        )
        .await;
        write_round(&cluster.nodes[others[1]].conn(), seed, 2).await;
        // No member has space: the leader stays the same, and still rejects writes.
        let last = fill(disks[others[1]].path(), 40 << 20);
        let refused = write_until_refused(&cluster.nodes[others[1]].conn(), seed, 3).await;
        assert_eq!(reason(&refused), Some(Reason::NoSpace), "{refused}");
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(cluster.leader().await, others[1]);
        for file in [full, ballast, last] {
            std::fs::remove_file(file).unwrap();
        }
        write_round(&cluster.nodes[others[1]].conn(), seed, 4).await;
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 4).await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// A member whose disk is full for another reason lags behind but keeps running. The others continue without
/// it.
#[test]
#[ignore = "needs root"]
fn a_follower_with_a_full_disk_lags_and_catches_up() {
    let seed = random::seed("a_follower_with_a_full_disk_lags_and_catches_up", 34);
    let mut cluster = cluster(&["--disk-reserve-bytes", "48MiB"]);
    let disks = on_disks(&mut cluster, 256);
    cluster.start_all();
    block_on(async {
        let follower = follower_after_a_round(&mut cluster, seed).await;
        let ballast = fill(disks[follower].path(), 16 << 20);
        wait_low(&cluster, follower).await;
        // Write more than the free space of the follower.
        let leader = cluster.nodes[cluster.leader().await].conn();
        for round in 2..=3 {
            write_round(&leader, seed, round).await;
        }
        let behind = cluster.nodes[follower].conn().status().await.unwrap();
        assert!(behind.applied_index < leader.status().await.unwrap().applied_index - KEYS);
        std::fs::remove_file(ballast).unwrap();
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 3).await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// Regression test: followers kept the whole log for a dead member until their disks were full of garbage,
/// and the cluster lost its majority.
#[test]
#[ignore = "needs root"]
fn log_for_a_dead_member_does_not_fill_the_disks_of_the_others() {
    let seed = random::seed("log_for_a_dead_member_does_not_fill_the_disks_of_the_others", 38);
    let mut cluster = cluster(&[]);
    let disks = on_disks(&mut cluster, 160);
    cluster.start_all();
    block_on(async {
        let follower = follower_after_a_round(&mut cluster, seed).await;
        cluster.nodes[follower].kill();
        let conn = cluster.nodes[cluster.leader().await].conn();
        // Write more than twice the size of a disk.
        for round in 2..=20 {
            write_round(&conn, seed, round).await;
        }
        cluster.nodes[follower].start();
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 20).await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// Regression test: the node rejected deletes as well, and only a restart with a smaller reserve helped.
#[test]
#[ignore = "needs root"]
fn a_disk_full_of_live_data_is_freed_by_deletes() {
    let seed = random::seed("a_disk_full_of_live_data_is_freed_by_deletes", 37);
    let mut cluster = Cluster::new(1);
    let disk = LoopDisk::new(cluster.root(), "disk", 250).unwrap();
    cluster.nodes[0].dir = disk.data();
    let options = ["--log-segment-bytes", "8MiB", "--admission-timeout", "300ms"];
    cluster.nodes[0].extra = options.map(String::from).into();
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        let large = |n: u64| random::value_of(seed, &n.to_le_bytes(), 1 << 20);
        let mut keys = 0;
        let refused = loop {
            match conn.put(&key(keys), large(keys)).await {
                Ok(_) => keys += 1,
                Err(status) => break status,
            }
        };
        assert_eq!(reason(&refused), Some(Reason::NoSpace), "{refused}");
        wait_low(&cluster, 0).await;
        let endpoint = cluster.nodes[0].client.clone();
        for (command, words) in [("status", "rejects writes"), ("health", "is unhealthy")] {
            let args = ["--endpoints", &endpoint, command];
            let (code, out, _) = run(&program("kvctl"), &args, SERVING_PATIENCE);
            assert_eq!(code, 6, "{out}");
            assert!(out.contains(words), "{out}");
        }
        for n in 0..keys / 2 {
            assert!(conn.delete(&key(n)).await.unwrap().deleted);
        }
        conn.put_surely(&key(0), large(0)).await;
        for n in (keys / 2..keys).chain([0]) {
            assert!(conn.get(&key(n)).await.unwrap().value == large(n), "{}", key(n));
        }
    });
    cluster.kill_and_check();
    drop(disk);
}

/// Leaves `left` bytes on the disk of member `i`, and waits until the member has measured that. Returns the
/// path of the ballast.
async fn leave(cluster: &Cluster, disks: &[LoopDisk], i: usize, left: u64) -> PathBuf {
    let ballast = fill(disks[i].path(), left);
    eventually("a measurement of the disk", SERVING_PATIENCE, || async {
        let free = gc_status(cluster, i).await.space.unwrap().disk_free_bytes;
        (free <= left + MIB)
            .then_some(())
            .ok_or(format!("{free} bytes free"))
    })
    .await;
    ballast
}

/// Regression test: only the free space before a put was checked, and only on the leader. A large put filled
/// the disk, and blocked the log and all deletes.
#[test]
#[ignore = "needs root"]
fn large_puts_leave_the_space_for_gc_and_deletes_on_every_member() {
    let mut cluster = cluster(&["--disk-reserve-bytes", "8MiB"]);
    let disks = on_disks(&mut cluster, 128);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let leader = cluster.leader().await;
        let conn = cluster.nodes[leader].conn();
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let large = || random::value_of(1, b"large", 12 << 20);
        let ballast = leave(&cluster, &disks, leader, 12 * MIB).await;
        let refused = conn.put("refused", large()).await.unwrap_err();
        assert_eq!(reason(&refused), Some(Reason::NoSpace), "{refused}");
        conn.put_surely("small", "value").await;
        assert!(conn.delete("small").await.unwrap().deleted);
        std::fs::remove_file(ballast).unwrap();

        // One follower lags instead of filling its disk.
        let first = leave(&cluster, &disks, followers[0], 12 * MIB).await;
        conn.put_surely("large", large()).await;
        eventually("the follower to wait for space", SERVING_PATIENCE, || async {
            let log = std::fs::read_to_string(&cluster.nodes[followers[0]].log).unwrap();
            log.contains("appends from the leader wait")
                .then_some(())
                .ok_or(log)
        })
        .await;
        let space = gc_status(&cluster, followers[0]).await.space.unwrap();
        assert!(space.disk_free_bytes > 8 * MIB, "{space:?}");

        std::fs::remove_file(first).unwrap();
        cluster.wait_caught_up().await;

        // No majority has space. The status of the leader shows when it has learned this.
        for follower in followers {
            leave(&cluster, &disks, follower, 5 * MIB + MIB / 2).await;
        }
        eventually("the leader to reject puts", SERVING_PATIENCE, || async {
            let (_, out, _) = cluster.nodes[leader].kvctl(&["status"]);
            out.contains("no majority has space").then_some(()).ok_or(out)
        })
        .await;
        let refused = conn.put("refused", large()).await.unwrap_err();
        assert_eq!(reason(&refused), Some(Reason::NoSpace), "{refused}");
        assert!(conn.delete("large").await.unwrap().deleted);
        cluster.wait_caught_up().await;
    });
    cluster.kill_and_check();
    drop(disks);
}

/// openraft stops permanently at the first storage error. A member on a completely full disk must therefore
/// keep running: it votes and follows, and it purges and receives entries as soon as there is space.
/// `src/raft/log/wait_for_space/tests.rs` tests the part of RocksDB.
#[test]
#[ignore = "needs root"]
fn a_disk_without_a_byte_left_stops_no_member() {
    let seed = random::seed("a_disk_without_a_byte_left_stops_no_member", 38);
    let mut cluster = cluster(&["--disk-reserve-bytes", "48MiB"]);
    let disks = on_disks(&mut cluster, 256);
    cluster.start_all();
    block_on(async {
        let follower = follower_after_a_round(&mut cluster, seed).await;
        let pid = cluster.nodes[follower].process().pid();
        let ballast = fill_up(disks[follower].path());
        wait_low(&cluster, follower).await;
        let full = cluster.nodes[follower].conn().patience(Duration::from_secs(1));
        let _ = full.purge(0).await;
        // Cause an election: the member on the full disk must vote and follow the new leader.
        let leader = cluster.leader().await;
        let other = 3 - leader - follower;
        cluster.nodes[leader].kill();
        tokio::time::sleep(Duration::from_secs(8)).await;
        std::fs::remove_file(ballast).unwrap();
        write_round(&cluster.nodes[other].conn(), seed, 2).await;
        assert_eq!(cluster.nodes[follower].process().pid(), pid);
        assert_eq!(cluster.nodes[follower].process().exited().unwrap(), None);
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        assert_round(&cluster, seed, 2).await;
    });
    cluster.kill_and_check();
    drop(disks);
}
