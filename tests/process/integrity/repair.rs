//! Goal: members find flipped bits in any of their files, return no wrong byte, and become intact without an
//! operator. A value without any intact copy affects only its key.
//! Method: the tests flip bits that a seed chooses, run `kvctl scrub`, read all keys, and run `kvd check`.

use std::path::PathBuf;
use std::time::Instant;

use nezha_api::v1::StatusResponse;
use nezha_jepsen::cluster::{Cluster, Node, SERVING_PATIENCE, assert_refused, block_on, eventually, retry};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rustix::process::Signal;
use tonic::Code;

use super::corrupt_replica::value_files;
use super::corruption::{Spot, VALUES, filled, find, key, log_files, value};
use super::marks::wait_status;
use crate::api::compression::text;
use crate::failover::write_ids::wait_for_ids;
use crate::harness::collection;
use crate::harness::membership::{automate, describe, has_logged, members, wait_logged};
use crate::harness::random::{rng, seed};
use crate::operations::monitoring::http;

/// Parts of the paths of each kind of file with checksums.
const KINDS: [&str; 9] = [
    ".sst",
    "/MANIFEST-",
    "index/CURRENT",
    "/log/",
    ".val",
    "/MARKS",
    "./CURRENT",
    "./PEERS",
    "./IDENTITY",
];

/// Starts members whose first values are only on disk, and whose files move only on request.
pub fn start(seed: u64, prepare: impl Fn(&mut Cluster)) -> Cluster {
    filled(seed, |cluster| {
        for node in &mut cluster.nodes {
            let options = ["--log-cache-bytes=1MiB", "--gc=manual", "--election-timeout=5s"];
            node.extra.extend(options.map(String::from));
            node.extra
                .push(format!("--listen-metrics-urls=http://{}", metrics_addr(node)));
        }
        prepare(cluster);
    })
}

fn metrics_addr(node: &Node) -> String {
    node.client.replace(":7379", ":7381")
}

/// Runs kvctl until it ends with `code`, because it may not connect in time. Returns its errors.
async fn run_until(node: &Node, args: &[&str], code: i32) -> String {
    eventually("an exit code of kvctl", SERVING_PATIENCE, || async {
        let (found, out, err) = node.kvctl(args);
        if found == code { Ok(err) } else { Err(out + &err) }
    })
    .await
}

async fn run_on_all(cluster: &Cluster, args: &[&str]) {
    for node in &cluster.nodes {
        run_until(node, args, 0).await;
    }
}

/// Flips a bit in the header, the key or the value of the record of key `n`.
pub fn flip_record(node: &Node, seed: u64, n: usize, rng: &mut StdRng) {
    let files = [value_files(&node.dir), log_files(&node.dir)].concat();
    let value = value(seed, &key(n));
    let mut spot = find(&files, &value).unwrap();
    if rng.random() {
        spot.offset += rng.random_range(0..value.len() as u64);
    } else {
        spot.offset -= rng.random_range(1..=24 + key(n).len() as u64);
    }
    spot.flip();
}

/// Flips a bit in a file of one of the [`KINDS`].
fn flip_file(node: &Node, kind: &str, rng: &mut StdRng) {
    let mut dirs = vec![node.dir.join(".")];
    let mut files = Vec::<PathBuf>::new();
    while let Some(dir) = dirs.pop() {
        for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
            if path.to_str().unwrap().contains("/removed-") {
                continue;
            }
            if path.is_dir() {
                dirs.push(path);
            } else if path.to_str().unwrap().contains(kind) && path.metadata().unwrap().len() > 0 {
                files.push(path);
            }
        }
    }
    files.sort();
    let file = files.choose(rng).expect(kind).clone();
    let offset = rng.random_range(0..file.metadata().unwrap().len());
    println!("flipping a bit of {} at {offset}", file.display());
    Spot { file, offset }.flip();
}

pub async fn assert_serves(node: &Node, seed: u64, keys: impl Iterator<Item = usize>) {
    let conn = node.conn();
    for key in keys.map(key) {
        let got = retry("a read", || conn.get(&key)).await;
        assert!(
            got.value == value(seed, &key),
            "wrong bytes of {key} on {}",
            node.name
        );
    }
}

/// Waits until a scrub of member `at` finds nothing, and the cluster has three voters.
pub async fn wait_intact(cluster: &Cluster, at: usize) {
    eventually("an intact member", SERVING_PATIENCE * 3, || async {
        // kvctl may wait for repairs longer than the harness waits for kvctl.
        let (_, out, err) = cluster.nodes[at].kvctl(&["scrub", "--timeout=45s"]);
        let output = out + &err;
        let members = members(cluster).await;
        let has_voters = members.split(' ').count() == 3 && !members.contains('?');
        (has_voters && output.contains("no corruption"))
            .then_some(())
            .ok_or(output + &members)
    })
    .await;
}

#[test]
#[ignore = "slow"]
fn all_members_repair_their_records_from_each_other() {
    let seed = seed("all_members_repair_their_records_from_each_other", 1);
    let mut cluster = start(seed, |_| {});
    let mut rng = rng(seed, 0);
    block_on(async {
        // The first round has records in the log, the second also in value segments.
        for _ in 0..2 {
            let mut keys = Vec::from_iter(0..VALUES);
            keys.shuffle(&mut rng);
            run_on_all(&cluster, &["gc", "pause"]).await;
            for (i, node) in cluster.nodes.iter().enumerate() {
                // Some records have only one intact copy.
                for n in &keys[i * 3..i * 3 + 5] {
                    flip_record(node, seed, *n, &mut rng);
                }
            }
            let flipped = Instant::now();
            run_on_all(&cluster, &["gc", "resume"]).await;
            for node in &cluster.nodes {
                run_until(node, &["scrub", "--no-wait"], 0).await;
                assert_serves(node, seed, keys[..11].iter().copied()).await;
            }
            for at in 0..3 {
                wait_intact(&cluster, at).await;
                assert_serves(&cluster.nodes[at], seed, 0..VALUES).await;
            }
            println!("all members were intact after {:?}", flipped.elapsed());
        }
        run_until(&cluster.nodes[0], &["check", "replicas"], 0).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_compressed_record_is_repaired_from_another_member() {
    const KEY: &str = "a compressed key";
    let seed = seed("a_compressed_record_is_repaired_from_another_member", 1);
    let mut cluster = Cluster::new(3)
        .steady()
        .with_options(&["--log-cache-bytes=1MiB", "--gc=manual"])
        .start_and_serve();
    let original = text("value", 100_000);
    block_on(async {
        wait_for_ids(&cluster).await;
        let conn = cluster.nodes[0].conn();
        conn.put_surely(KEY, original.clone()).await;
        cluster.wait_caught_up().await;
        let stored_bytes = conn.status().await.unwrap().live_bytes;
        assert!(stored_bytes < 10_000, "{stored_bytes} bytes");
        // Displaces the record from the entry cache, so that only other members can supply it.
        for key in (0..VALUES / 2).map(key) {
            conn.put_surely(&key, value(seed, &key)).await;
        }
        cluster.wait_caught_up().await;
        let node = &cluster.nodes[1];
        let mut spot = find(&log_files(&node.dir), KEY.as_bytes()).unwrap();
        spot.offset += KEY.len() as u64 + rng(seed, 0).random_range(0..100);
        spot.flip();

        let conn = node.conn();
        assert!(retry("a read", || conn.get_stale(KEY)).await.value == original);
        wait_logged(node, &format!("corrupt file found file={}", spot.file.display())).await;
        wait_intact(&cluster, 1).await;
        assert!(
            find(&value_files(&node.dir), KEY.as_bytes()).is_some(),
            "the repair has copied the record"
        );
        run_until(node, &["check", "replicas"], 0).await;
    });
    cluster.kill_and_check();
}

/// Regression: a new leader ended at a corrupt entry that all members already had.
#[test]
#[ignore = "slow"]
fn a_new_leader_repairs_its_log() {
    let seed = seed("a_new_leader_repairs_its_log", 1);
    let mut cluster = start(seed, |_| {});
    let mut rng = rng(seed, 0);
    block_on(async {
        let at = (cluster.leader().await + 1) % 3;
        let node = &cluster.nodes[at];
        (70..110)
            .step_by(5)
            .for_each(|n| flip_record(node, seed, n, &mut rng));
        // The call may fail if the new leader gives up leadership at once.
        let _ = cluster.nodes[cluster.leader().await]
            .conn()
            .transfer_leader(&node.name)
            .await;
        node.conn().put_surely("after", "served").await;
        println!(
            "Raft has found the corruption: {}",
            has_logged(node, "corrupt file found")
        );
        wait_intact(&cluster, at).await;
    });
    cluster.kill_and_check();
}

/// Regression: the stream to the lagging member blocked the purge, and the leader ended after 30 s.
#[test]
#[ignore = "slow"]
fn a_leader_repairs_an_entry_that_a_lagging_member_needs() {
    let seed = seed("a_leader_repairs_an_entry_that_a_lagging_member_needs", 1);
    let mut cluster = start(seed, |_| {});
    let mut rng = rng(seed, 0);
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        cluster.wait_caught_up().await;
        let stopped_at = cluster.status(2).await.last_log_index;
        cluster.nodes[2].kill();
        let conn = cluster.nodes[0].conn();
        for key in (VALUES..2 * VALUES).map(key) {
            conn.put_surely(&key, value(seed, &key)).await;
        }
        // The leader keeps leadership, because the other follower is marked too.
        run_until(&cluster.nodes[1], &["gc", "pause"], 0).await;
        flip_record(&cluster.nodes[1], seed, 0, &mut rng);
        assert_serves(&cluster.nodes[1], seed, 0..1).await;
        // The repair must start after the stream has reached the entry.
        run_until(&cluster.nodes[0], &["gc", "pause"], 0).await;
        flip_record(&cluster.nodes[0], seed, VALUES + 70, &mut rng);
        cluster.nodes[2].start();
        run_until(&cluster.nodes[0], &["scrub", "--no-wait"], 0).await;
        wait_status(&cluster, 2, |status| status.last_log_index > stopped_at + 10).await;
        wait_status(&cluster, 0, |status| !status.corrupt_files.is_empty()).await;
        eventually("a refused transfer", SERVING_PATIENCE, || async {
            let (_, _, error) = cluster.nodes[0].kvctl(&["leader", "transfer", "n3"]);
            error.contains("n3 lags").then_some(()).ok_or(error)
        })
        .await;
        run_until(&cluster.nodes[0], &["gc", "resume"], 0).await;
        wait_intact(&cluster, 0).await;
        cluster.wait_caught_up().await;
        assert_serves(&cluster.nodes[2], seed, VALUES..2 * VALUES).await;
        assert!(!has_logged(&cluster.nodes[0], "leadership transfer failed"));
    });
}

/// The repair needs a commit, the commit needs the lagging member, and this member needs the purge.
#[test]
#[ignore = "slow"]
fn corrupt_garbage_in_the_active_segment_does_not_block_the_last_follower() {
    let options = ["--log-cache-bytes=1MiB", "--history=off"];
    let mut cluster = Cluster::new(3).steady().with_options(&options).start_and_serve();
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        cluster.nodes[2].kill();
        let conn = cluster.nodes[0].conn();
        for key in (0..VALUES).map(key) {
            conn.put_surely(&key, value(1, &key)).await;
        }
        conn.put_surely(key(0), "new").await;
        flip_record(&cluster.nodes[0], 1, 0, &mut rng(1, 0));
        cluster.nodes[1].kill();
        cluster.nodes[2].start();
        conn.put_surely("pending", "").await;
        assert_serves(&cluster.nodes[2], 1, 1..VALUES).await;
    });
}

#[test]
#[ignore = "slow"]
fn a_member_with_a_corrupt_identity_replaces_only_data_of_its_cluster() {
    let mut cluster = describe(3, 3).start_and_serve();
    let mut rng = rng(1, 0);
    let mut foreign = describe(2, 2).start_and_serve();
    foreign.kill_all();
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        let node = &mut cluster.nodes[2];
        node.kill();
        let own = std::mem::replace(&mut node.dir, foreign.nodes[1].dir.clone());
        flip_file(node, "./IDENTITY", &mut rng);
        node.start();
        wait_logged(node, "its data may not belong to cluster").await;
        node.kill();
        assert!(!has_logged(node, "the data of the removed member"));
        node.dir = own;
        flip_file(node, "./IDENTITY", &mut rng);
        node.start();
        wait_intact(&cluster, 2).await;
    });
}

/// Regression test: the member discarded a signal between its failure and its `exec`.
#[test]
#[ignore = "slow"]
fn a_member_stops_on_a_signal_during_its_automatic_restart() {
    let mut cluster = describe(3, 3).start_and_serve();
    cluster.kill_all();
    let node = &mut cluster.nodes[0];
    flip_file(node, "./IDENTITY", &mut rng(1, 0));
    node.start();
    block_on(wait_logged(node, "restarting automatically"));
    node.stop();
}

#[test]
#[ignore = "slow"]
fn a_lost_value_is_named_and_a_write_ends_the_problem() {
    let seed = seed("a_lost_value_is_named_and_a_write_ends_the_problem", 1);
    let mut cluster = start(seed, |_| {});
    let mut rng = rng(seed, 0);
    block_on(async {
        run_on_all(&cluster, &["gc", "pause"]).await;
        for node in &cluster.nodes {
            (0..2).for_each(|n| flip_record(node, seed, n, &mut rng));
        }
        run_on_all(&cluster, &["gc", "resume"]).await;
        let output = run_until(&cluster.nodes[0], &["scrub"], 8).await;
        assert!(output.contains(&key(0)) && output.contains(&key(1)), "{output}");
        for node in &cluster.nodes {
            let error = assert_refused(
                node.conn().get_stale(key(0)).await,
                Code::DataLoss,
                "DATA_CORRUPT",
            );
            assert!(error.message.contains(&key(0)), "{}", error.message);
            assert_serves(node, seed, 2..VALUES).await;
            assert_eq!(http(&metrics_addr(node), "/readyz/data_corruption").await.0, 200);
        }
        let conn = cluster.nodes[0].conn();
        conn.put_surely(key(1), value(seed, &key(1))).await;
        retry("a delete", || conn.delete(key(0))).await;
        for at in 0..3 {
            wait_intact(&cluster, at).await;
        }
        assert_serves(&cluster.nodes[0], seed, 1..VALUES).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_member_survives_a_flipped_bit_in_any_file() {
    let seed = seed("a_member_survives_a_flipped_bit_in_any_file", 1);
    let mut cluster = start(seed, |cluster| automate(cluster, 3));
    let mut rng = rng(seed, 0);
    let mut cases = Vec::from_iter(KINDS.iter().flat_map(|kind| [(kind, false), (kind, true)]));
    cases.shuffle(&mut rng);
    if !nezha_seeds::is_complete() {
        cases.truncate(3);
    }
    block_on(async {
        // From now on, each member has value segments and table files, also after a snapshot.
        for at in 0..3 {
            collection::run_job(&cluster, at).await;
        }
        for (kind, is_stopped) in cases {
            // A member that was just replaced must know its promotion before another one stops.
            cluster.wait_caught_up().await;
            let at = rng.random_range(0..3);
            let node = &mut cluster.nodes[at];
            if is_stopped {
                node.stop();
                flip_file(node, kind, &mut rng);
                node.start();
            } else {
                // The member must not delete the file in the meantime.
                node.process().signal(Signal::STOP);
                flip_file(node, kind, &mut rng);
                node.process().signal(Signal::CONT);
            }
            let flipped = Instant::now();
            wait_intact(&cluster, at).await;
            println!("stopped: {is_stopped}; intact after {:?}", flipped.elapsed());
            assert_serves(&cluster.nodes[at], seed, 0..VALUES).await;
        }
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_member_replaces_itself_only_while_the_others_are_intact() {
    let seed = seed("a_member_replaces_itself_only_while_the_others_are_intact", 1);
    let mut cluster = start(seed, |cluster| automate(cluster, 3));
    let mut rng = rng(seed, 0);
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        let other = cluster.nodes[1].conn();
        other.gc_pause().await.unwrap();
        flip_record(&cluster.nodes[1], seed, 0, &mut rng);
        // No read finds this record: only the scrub that the leader requests.
        flip_file(&cluster.nodes[2], "index/CURRENT", &mut rng);
        let output = run_until(&cluster.nodes[2], &["scrub"], 8).await;
        assert!(output.contains("cannot be repaired. Next:"), "{output}");
        wait_logged(&cluster.nodes[0], "while m-1 is corrupt").await;
        assert_eq!(members(&cluster).await, "m-0=1 m-1=2 m-2=3");
        other.gc_resume().await.unwrap();
        wait_intact(&cluster, 2).await;

        // The same for a member that cannot start.
        other.gc_pause().await.unwrap();
        flip_record(&cluster.nodes[1], seed, 0, &mut rng);
        cluster.nodes[2].stop();
        flip_file(&cluster.nodes[2], "./PEERS", &mut rng);
        cluster.nodes[2].start();
        wait_logged(&cluster.nodes[2], "while m-1 is corrupt").await;
        assert!(!log_files(&cluster.nodes[2].dir).is_empty());
        other.gc_resume().await.unwrap();
        wait_intact(&cluster, 2).await;
        assert_serves(&cluster.nodes[2], seed, 0..VALUES).await;
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn the_schedule_of_scrubs_survives_restarts() {
    let mut cluster = Cluster::new(1).with_options(&["--scrub-interval=2s"]);
    let finished_ms = |status: &StatusResponse| status.scrub.as_ref().unwrap().last_finished_ms;
    block_on(async {
        // On an idle machine, no process lives for a whole interval.
        let started = Instant::now();
        loop {
            cluster.nodes[0].start();
            wait_status(&cluster, 0, |status| {
                status.ready && !status.scrub.as_ref().unwrap().running
            })
            .await;
            let finished = finished_ms(&cluster.status(0).await);
            cluster.nodes[0].stop();
            if finished > 0 {
                break;
            }
            assert!(started.elapsed() < SERVING_PATIENCE, "no scrub has run");
        }
        cluster.nodes[0].extra.clear();
        cluster.nodes[0].start();
        let status = cluster.status(0).await;
        assert!(finished_ms(&status) > 0 && status.scrub.unwrap().ended == 0);
    });
}
