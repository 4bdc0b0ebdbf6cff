//! Goal: a member whose last write is corrupt does not start, because the write may be acknowledged. If the
//! member truncated the write, it could elect a leader together with a member that never had it.
//! Method: one follower is down while the others acknowledge a write. All are killed, and one bit of this
//! write flips in the log of the other follower. After a longer pause before the kill, another group in the
//! log shows that the write was durable.

use std::time::Duration;

use nezha_jepsen::cluster::programs::{kvd, run};
use nezha_jepsen::cluster::{Cluster, block_on};
use nezha_vlog::SegmentId;
use nezha_vlog::format::{DurableMark, MARK_OFFSET, SegmentHeader, first_group_offset};

use crate::harness::random::value_of;
use crate::integrity::corruption::{active_log, find, log_files, wait_for_log};

const DATA_CORRUPT: i32 = 12;

#[test]
#[ignore = "slow"]
fn a_member_with_a_corrupt_last_write_does_not_start() {
    let mut cluster = Cluster::serving(3);
    let leader = block_on(cluster.leader());
    let (corrupt, away) = ((leader + 1) % 3, (leader + 2) % 3);
    for pause in [0, 1000] {
        let key = format!("last/{pause}");
        let value = value_of(1, key.as_bytes(), 300);
        cluster.nodes[away].kill();
        block_on(async {
            cluster.nodes[leader].conn().put_surely(&key, value.clone()).await;
            tokio::time::sleep(Duration::from_millis(pause)).await;
        });
        cluster.kill_all();
        let files = log_files(&cluster.nodes[corrupt].dir);
        let spot = find(&files, &value).expect("the write must be in the log");
        spot.flip();

        cluster.nodes[corrupt].start();
        cluster.nodes[away].start();
        let (code, log) = cluster.nodes[corrupt].ends();
        assert_eq!(code, DATA_CORRUPT, "{log}");
        for part in [spot.file.to_str().unwrap(), "offset", "Next: "] {
            assert!(log.contains(part), "{part} is missing:\n{log}");
        }

        // The write is still there.
        cluster.nodes[leader].start();
        block_on(async {
            cluster.wait_node_serving(leader).await;
            assert!(cluster.nodes[leader].conn().get(&key).await.unwrap().value == value);
        });
        spot.flip();
        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            cluster.wait_caught_up().await;
        });
    }
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_member_whose_disk_has_lost_the_end_of_its_log_does_not_start() {
    let mut cluster = Cluster::serving(1);
    let node = &mut cluster.nodes[0];
    // The first segment is from before the cluster had its feature level.
    active_log(&node.dir);
    block_on(async { node.conn().put_surely("earlier", "kept").await });
    let (path, older) = wait_for_log(&node.dir, |id, bytes| is_marked(id, bytes, b"kept"));
    block_on(async { node.conn().put_surely("last", "lost").await });
    let (_, mut bytes) = wait_for_log(&node.dir, |id, bytes| is_marked(id, bytes, b"lost"));
    node.kill();
    // Without the mark, this is the log of a member that has never received the last put.
    let groups = first_group_offset(true) as usize;
    bytes.splice(groups.., older[groups..].iter().copied());
    std::fs::write(&path, bytes).unwrap();

    node.start();
    let (code, log) = node.ends();
    assert_eq!(code, DATA_CORRUPT, "{log}");
    for part in [path.to_str().unwrap(), "the disk has lost writes", "Next: "] {
        assert!(log.contains(part), "{part} is missing:\n{log}");
    }
    let args = ["recover", node.dir.to_str().unwrap(), "--accept-loss"];
    assert_eq!(run(&kvd(), &args[..2], Duration::from_secs(60)).0, DATA_CORRUPT);
    let (code, _, error) = run(&kvd(), &args, Duration::from_secs(60));
    assert_eq!(code, 0, "{error}");
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        assert_eq!(
            cluster.nodes[0].conn().get("earlier").await.unwrap().value,
            "kept"
        );
    });
    cluster.kill_and_check();
}

/// Whether the durable mark of a segment covers `value`.
fn is_marked(segment: SegmentId, bytes: &[u8], value: &[u8]) -> bool {
    let salt = SegmentHeader::decode(bytes, segment).unwrap().salt;
    let mark = DurableMark::decode(&bytes[MARK_OFFSET as usize..], segment, salt);
    let marked = mark.ok().and_then(|mark| bytes.get(..mark.durable_len as usize));
    marked.is_some_and(|marked| marked.windows(value.len()).any(|window| window == value))
}

#[test]
#[ignore = "slow"]
fn the_only_member_opens_the_rest_if_the_operator_accepts_the_loss() {
    // After a stop, the index has the write, and after a kill it has not. A disk can also lose the end.
    for (is_stopped, is_cut) in [(false, false), (true, false), (true, true)] {
        let mut cluster = Cluster::serving(1);
        let value = value_of(1, b"last", 15_000);
        let node = &mut cluster.nodes[0];
        block_on(async {
            node.conn().put_surely("earlier", "x".repeat(1000)).await;
            node.conn().put_surely("last", value.clone()).await;
        });
        if is_stopped {
            node.stop()
        } else {
            node.kill()
        }
        let spot = find(&log_files(&node.dir), &value).unwrap();
        if is_cut {
            let file = std::fs::File::options().write(true).open(&spot.file).unwrap();
            file.set_len(spot.offset).unwrap();
        } else {
            spot.flip();
        }

        let log = std::fs::read(&spot.file).unwrap();
        let args = ["recover", node.dir.to_str().unwrap(), "--accept-loss"];
        let (code, _, error) = run(&kvd(), &args[..2], Duration::from_secs(60));
        assert_eq!(code, DATA_CORRUPT, "{error}");
        assert!(
            error.contains("\"last\"") && error.contains(args[2]) && !error.contains("\"earlier"),
            "{error}"
        );
        assert!(std::fs::read(&spot.file).unwrap() == log);
        let (code, output, error) = run(&kvd(), &args, Duration::from_secs(60));
        assert!(code == 0 && output.contains("\"last\""), "{output}{error}");

        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            let conn = cluster.nodes[0].conn();
            assert_eq!(conn.get("earlier").await.unwrap().value.len(), 1000);
            assert!(conn.get("last").await.unwrap().metadata.is_none());
        });
        cluster.kill_and_check();
    }
}
