//! Goal: `kvctl check replicas` reports equal replicas as equal, also during writes and gc, even if they
//! reached their state in different ways. It never reports success for a member that it could not check.
//! Method: the command runs during a load, while one member runs gc, after another one was restarted, and
//! while one is down.

use std::time::Duration;

use nezha_jepsen::cluster::programs::{program, run};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, retry};

use crate::harness::load::Ledger;
use crate::harness::random;

/// Timeout of the check. It only matters for a failing test.
const CHECK_PATIENCE: Duration = Duration::from_secs(120);

/// Runs `kvctl check replicas` with all members as endpoints. Returns exit code and output.
pub fn check_replicas(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let endpoints: Vec<&str> = cluster.nodes.iter().map(|n| n.client.as_str()).collect();
    let endpoints = endpoints.join(",");
    let args = [&["--endpoints", &endpoints, "check", "replicas"], args].concat();
    let (code, out, err) = run(&program("kvctl"), &args, CHECK_PATIENCE);
    (code, format!("{out}{err}"))
}

#[test]
#[ignore = "slow"]
fn replicas_are_equal_while_they_are_written_to() {
    let seed = random::seed("replicas_are_equal_while_they_are_written_to", 31);
    let mut cluster = Cluster::new(3)
        .steady()
        .with_options(&["--log-segment-bytes", "1MiB"]);
    cluster.start_all();
    let ledger = Ledger::new(seed);
    block_on(async {
        cluster.wait_serving().await;
        let load = ledger.start(&cluster.nodes, 8, random::mixed_size);
        load.wait_acknowledged(1_000, SERVING_PATIENCE).await;
        // Gc moves values of this node to sorted segments in the background.
        let collecting = cluster.nodes[0].conn();
        retry("a requested gc run", || collecting.gc_run()).await;
        for args in [&[][..], &["--keys-only"], &["--prefix", "load/000/00"]] {
            let before = load.acknowledged();
            // A slow disk may make one round of attempts fail, but not all of them.
            eventually("equal replicas", CHECK_PATIENCE, || async {
                match check_replicas(&cluster, args) {
                    (0, _) => Ok(()),
                    (10, output) => Err(output),
                    (code, output) => panic!("{args:?}: code {code}\n{output}"),
                }
            })
            .await;
            load.wait_acknowledged(1, SERVING_PATIENCE).await;
            println!("{args:?}: equal during {} writes", load.acknowledged() - before);
        }
        load.stop().await;
        let victim = (cluster.leader().await + 1) % 3;
        cluster.nodes[victim].kill();
        let (code, output) = check_replicas(&cluster, &[]);
        assert_eq!(code, 10, "one member is down:\n{output}");
        cluster.start_all();
        cluster.wait_serving().await;
        cluster.wait_caught_up().await;
        let (code, output) = check_replicas(&cluster, &[]);
        assert_eq!(code, 0, "{output}");
    });
    cluster.kill_and_check();
}
