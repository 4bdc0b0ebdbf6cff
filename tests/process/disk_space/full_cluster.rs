//! Goal: the promise of `full_disk.rs` also holds for three members, each of which returns by itself.
//! Method: **default options** on real file systems. The seed draws three disk sizes, the value size, the
//! member that is down for a while, what the clients do meanwhile, and a kill during its return.

use std::time::{Duration, Instant};

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Conn, block_on, eventually};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::sleep;

use crate::harness::collection::logged;
use crate::harness::random;

const RECOVERY_TIME: Duration = Duration::from_secs(120);
/// A put waits 5 s for space. If it still fails after this time, the majority is full.
const FULL_AFTER: Duration = Duration::from_secs(12);
/// The log is kept for a member that lags by less than 5 s.
const OUTAGE_MIN: Duration = Duration::from_secs(8);

#[derive(Debug)]
struct Draw {
    seed: u64,
    disk_mib: [u64; 3],
    value_bytes: u64,
    /// The part of the smallest disk that the data takes before the outage.
    share: f64,
    absent: usize,
    /// During the outage, clients fill the disks with new keys. Otherwise they overwrite a few keys.
    overflows: bool,
    /// The member that is killed during the return, and the time of the kill.
    kill: (usize, Duration),
}

impl Draw {
    fn new(seed: u64) -> Draw {
        let mut rng = random::rng(seed, 0);
        let disk_mib = [(); 3].map(|()| rng.random_range(1024..=1536));
        let smallest = (0..3).min_by_key(|member| disk_mib[*member]).unwrap();
        Draw {
            seed,
            disk_mib,
            value_bytes: *[256 << 10, 1 << 20, 4 << 20].choose(&mut rng).unwrap(),
            share: rng.random_range(0.5..0.65),
            absent: *[smallest, rng.random_range(0..3)].choose(&mut rng).unwrap(),
            overflows: rng.random(),
            kill: (
                rng.random_range(0..3),
                Duration::from_millis(rng.random_range(0..8000)),
            ),
        }
    }

    /// An overwrite keeps the value, so that an unknown outcome does not matter.
    fn value(&self, key: u64) -> Vec<u8> {
        random::value_of(self.seed, &key.to_le_bytes(), self.value_bytes as usize)
    }

    /// Returns whether the put has succeeded within `patience`.
    async fn put(&self, conn: &Conn, key: u64, patience: Duration) -> bool {
        let started = Instant::now();
        while conn.put(key.to_string(), self.value(key)).await.is_err() {
            if started.elapsed() > patience {
                return false;
            }
            sleep(Duration::from_millis(100)).await;
        }
        true
    }

    /// Writes until the log has outgrown the largest disk, or until the majority is full. Returns the end of
    /// the keys that may exist.
    async fn write_during_outage(&self, conn: &Conn, keys: u64) -> u64 {
        let keys_max = (self.disk_mib.iter().max().unwrap() << 20) / self.value_bytes;
        for key in keys..keys_max {
            if !self.overflows {
                assert!(self.put(conn, key % 20, RECOVERY_TIME).await, "overwrites fail");
            } else if !self.put(conn, key, FULL_AFTER).await {
                return key + 1;
            }
        }
        keys
    }
}

async fn leader_conn(cluster: &Cluster) -> Conn {
    cluster.nodes[cluster.leader().await].conn()
}

async fn assert_serves(draw: &Draw, conn: &Conn, keys: u64) {
    for key in (0..keys).step_by(keys.div_ceil(20) as usize) {
        let read = || async {
            conn.get(key.to_string())
                .await
                .map_err(|status| status.to_string())
        };
        let got = eventually("a read from each member", RECOVERY_TIME, read).await;
        assert!(got.value == draw.value(key), "key {key} differs");
    }
}

#[test]
#[ignore = "needs root"]
fn members_with_unequal_disks_return_after_an_outage() {
    let draw = Draw::new(random::seed(
        "members_with_unequal_disks_return_after_an_outage",
        1,
    ));
    println!("{draw:?}");
    let mut cluster = Cluster::new(3);
    let _disks = [0, 1, 2].map(|member| {
        let name = format!("disk{member}");
        let disk = LoopDisk::new(cluster.root(), &name, draw.disk_mib[member]).unwrap();
        cluster.nodes[member].dir = disk.data();
        disk
    });
    cluster = cluster.start_and_serve();
    block_on(async {
        let smallest_bytes = draw.disk_mib.iter().min().unwrap() << 20;
        let keys = (smallest_bytes as f64 * draw.share) as u64 / draw.value_bytes;
        let conn = leader_conn(&cluster).await;
        for key in 0..keys {
            assert!(draw.put(&conn, key, RECOVERY_TIME).await, "the load fails");
        }
        cluster.wait_caught_up().await;

        cluster.nodes[draw.absent].kill();
        let conn = leader_conn(&cluster).await;
        let (end, ()) = tokio::join!(draw.write_during_outage(&conn, keys), sleep(OUTAGE_MIN));
        cluster.nodes[draw.absent].start();
        let started = Instant::now();
        sleep(draw.kill.1).await;
        cluster.nodes[draw.kill.0].kill();
        cluster.nodes[draw.kill.0].start();

        for key in keys..end {
            let delete = || async {
                let deleted = leader_conn(&cluster).await.delete(key.to_string()).await;
                deleted.map_err(|status| status.to_string())
            };
            eventually("a delete", RECOVERY_TIME, delete).await;
        }
        for node in &cluster.nodes {
            assert_serves(&draw, &node.conn(), keys).await;
        }
        let conn = leader_conn(&cluster).await;
        assert!(draw.put(&conn, 0, RECOVERY_TIME).await, "puts have not come back");
        let discards = [0, 1, 2].map(|member| logged(&cluster, member, "discarded the store"));
        println!(
            "all serve after {:.1?}; discards: {discards:?}",
            started.elapsed()
        );
    });
    cluster.kill_and_check();
}
