//! Goal: a follower with a full disk serves its corrupt records, and repairs them when it has space. While it
//! lags, a backup that knows only its address has all acknowledged writes.
//! Method: the disk has space for the copy of a segment, but not for the flush of the index after it.

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{block_on, retry};

use super::corrupt_replica::value_files;
use super::corruption::{VALUES, key, value};
use super::repair::{assert_serves, flip_record, start, wait_intact};
use crate::harness::membership::wait_logged;
use crate::harness::random::{rng, seed};

#[test]
#[ignore = "needs root"]
fn a_full_follower_delays_its_repair_but_no_backup() {
    let seed = seed("a_full_follower_delays_its_repair_but_no_backup", 1);
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = LoopDisk::new(dir.path(), "disk", 128).unwrap();
    let mut cluster = start(seed, |cluster| {
        cluster.nodes[2].dir = disk.data();
        cluster.nodes[2].extra.push("--disk-reserve-bytes=16MiB".into());
    });
    block_on(async {
        cluster.transfer_leader(0, 0).await;
        cluster.purge_all().await;
        let node = &cluster.nodes[2];
        let spare = disk.path().join("spare");
        std::fs::write(&spare, vec![1; 1600 << 10]).unwrap();
        disk.fill().unwrap();
        std::fs::write(spare, []).unwrap();
        wait_logged(node, "disk almost full").await;
        flip_record(node, seed, 0, &mut rng(seed, 0));
        let leader = cluster.nodes[0].conn();
        let follower = node.conn();
        assert!(retry("a read", || follower.get_stale(key(0))).await.value == value(seed, &key(0)));
        wait_logged(node, "repair failed").await;
        assert!(
            value_files(&node.dir).is_empty(),
            "the copy has taken the last space"
        );

        let revision = retry("a put", || leader.put("last", "value")).await.mod_revision;
        wait_logged(node, "this member will lag").await;
        let (_, out, err) = node.kvctl(&["backup", "save", dir.path().to_str().unwrap()]);
        assert!(out.contains(&format!("saved revision {revision} ")), "{out}{err}");

        disk.free().unwrap();
        wait_intact(&cluster, 2).await;
        assert_serves(node, seed, 0..VALUES).await;
    });
    cluster.kill_and_check();
}
