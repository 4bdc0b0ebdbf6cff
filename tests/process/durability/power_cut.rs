//! Goal: no acknowledged write is lost if all three nodes lose power at once.
//! Method: the data directories are on loop-mounted ext4 images. Under load the test pauses all processes and
//! copies the images, which contain the synced data but nothing from the page cache. It then kills the
//! processes, mounts the copies in place of the originals, and starts the cluster from them. This happens
//! three times in a row. Before the second time the values are so long that the log writes them with direct
//! I/O.
//!
//! Copying images needs no virtual machine and covers RocksDB, but it cannot tear a write within a page.
//! The tests of vlog do that with `CrashFs`.

use std::time::Duration;

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::harness::load::Ledger;
use crate::harness::random;

const CUTS: u64 = 3;

#[test]
#[ignore = "needs root"]
fn power_cuts_lose_nothing_acknowledged() {
    let seed = random::seed("power_cuts_lose_nothing_acknowledged", 7);
    let mut rng = random::rng(seed, 0);
    let mut cluster = Cluster::new(3);
    let mut disks: Vec<LoopDisk> = (0..3)
        .map(|i| LoopDisk::new(cluster.root(), &format!("disk{i}"), 512).unwrap())
        .collect();
    for (node, disk) in cluster.nodes.iter_mut().zip(&disks) {
        node.dir = disk.data();
        node.extra = vec!["--log-segment-bytes".into(), "4MiB".into()];
    }
    cluster.start_all();
    let ledger = Ledger::new(seed);
    for cut in 0..CUTS {
        block_on(async {
            cluster.wait_serving().await;
            let (size_of, count): (fn(&mut StdRng) -> usize, usize) = match cut {
                1 => (random::large_size, rng.random_range(200..500)),
                _ => (random::mixed_size, rng.random_range(1_000..2_500)),
            };
            let load = ledger.start(&cluster.nodes, 16, size_of);
            load.wait_acknowledged(count, SERVING_PATIENCE).await;
            if cut > 0 {
                // Some power cuts must happen during index flushes and snapshots.
                let _ = cluster.nodes[rng.random_range(0..3)].conn().purge(0).await;
            }
            tokio::time::sleep(Duration::from_millis(rng.random_range(0..200))).await;
            for node in &mut cluster.nodes {
                node.process().signal(Signal::STOP);
            }
            let copies: Vec<_> = disks.iter().map(|disk| disk.copy_image().unwrap()).collect();
            cluster.kill_all();
            let acknowledged = load.stop().await;
            for (disk, copy) in disks.iter_mut().zip(&copies) {
                disk.replace_by(copy).unwrap();
            }
            println!("cut {cut}: {acknowledged} acknowledged in this round");
            cluster.start_all();
            cluster.wait_serving().await;
            ledger.assert_holds(&cluster).await;
        });
    }
    cluster.kill_and_check();
    drop(cluster);
}
