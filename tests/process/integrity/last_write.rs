//! Goal: a member whose last write is corrupt does not start, because the write may be acknowledged. If the
//! member truncated the write, it could elect a leader together with a member that never had it.
//! Method: one follower is down while the others acknowledge a write. All are killed, and one bit of this
//! write flips in the log of the other follower. After a longer pause before the kill, another group in the
//! log shows that the write was durable.

use std::time::Duration;

use crate::harness::block_on;
use crate::harness::cluster::Cluster;
use crate::integrity::corruption::{find, log_files};

const DATA_CORRUPT: i32 = 12;

#[test]
fn a_member_with_a_corrupt_last_write_does_not_start() {
    let mut cluster = Cluster::serving(3);
    let leader = block_on(cluster.leader());
    let (corrupt, away) = ((leader + 1) % 3, (leader + 2) % 3);
    for pause in [0, 1000] {
        let (key, value) = (
            format!("last/{pause}"),
            format!("acknowledged {pause} ").repeat(20),
        );
        cluster.nodes[away].kill();
        block_on(async {
            cluster.nodes[leader].conn().put_surely(&key, value.clone()).await;
            tokio::time::sleep(Duration::from_millis(pause)).await;
        });
        cluster.kill_all();
        let files = log_files(&cluster.nodes[corrupt].dir);
        let spot = find(&files, value.as_bytes()).expect("the write must be in the log");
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
