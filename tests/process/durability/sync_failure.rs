//! Goal: a failed fdatasync ends the process with a specific exit code. The node acknowledges no write that
//! the sync covered, and the other nodes continue to serve. After a restart the node has all data.
//! Method: strace makes the call fail with EIO under load, first in a follower, then in the leader. (I7)

use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};

use crate::harness::load::Ledger;
use crate::harness::random;

const SYNC_FAILED: i32 = 11;

#[test]
#[ignore = "needs root"]
fn a_failed_fdatasync_stops_the_node_and_no_other() {
    let seed = random::seed("a_failed_fdatasync_stops_the_node_and_no_other", 9);
    let mut cluster = Cluster::serving(3);
    let ledger = Ledger::new(seed);
    block_on(async {
        for (round, distance) in [(0, 1), (1, 0)] {
            let load = ledger.start(&cluster.nodes, 8, random::mixed_size);
            load.wait_acknowledged(200, SERVING_PATIENCE).await;
            let victim = (cluster.leader().await + distance) % 3;
            let output = cluster.root().join(format!("{round}.trace"));
            let pid = cluster.nodes[victim].process().pid();
            let tracer = Tracer::attach(pid, output, &["fdatasync:error=EIO:when=3+"]).unwrap();
            let (code, log) = cluster.nodes[victim].ends();
            drop(tracer);
            assert_eq!(code, SYNC_FAILED, "{log}");
            assert!(
                log.contains("Input/output error") || log.contains("os error 5"),
                "the log does not contain the cause:\n{log}"
            );
            load.wait_acknowledged(300, SERVING_PATIENCE).await;
            cluster.start_all();
            cluster.wait_serving().await;
            load.stop().await;
            ledger.assert_holds(&cluster).await;
        }
    });
    cluster.kill_and_check();
}
