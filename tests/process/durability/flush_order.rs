//! Goal: the index never becomes durable before the log (I3), even if a client requests a flush.
//! Method: strace delays each sync of the log on one follower, while the other two nodes commit at full
//! speed. A purge request makes that follower flush its index. Then the test cuts its power: its disk is a
//! loop-mounted image. The node must start again, catch up and have all data.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::programs::kvd;
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on};
use rustix::process::Signal;

use crate::harness::load::Ledger;
use crate::harness::random;
use crate::integrity::corruption::active_log;

/// Timeout of the flush.
const FLUSH_PATIENCE: Duration = Duration::from_secs(6);

/// Runs the test with the given binary. Returns the fault of the node, if there is one.
pub fn fault_after_cut(program: PathBuf, env: &[(String, String)], seed: u64) -> Option<String> {
    let mut cluster = Cluster::new(3);
    let mut disk = LoopDisk::new(cluster.root(), "disk", 256).unwrap();
    let at = 2;
    cluster.nodes[at].dir = disk.data();
    for node in &mut cluster.nodes {
        node.program = program.clone();
        node.env = env.to_vec();
    }
    cluster.start_all();
    let ledger = Ledger::new(seed);
    let fault = block_on(async {
        cluster.wait_serving().await;
        if cluster.leader().await == at {
            cluster.transfer_leader(at, 0).await;
        }
        cluster.wait_caught_up().await;
        let before = cluster.status(at).await;
        let log = active_log(&cluster.nodes[at].dir);
        let pid = cluster.nodes[at].process().pid();
        let path = log.to_str().expect("UTF-8").to_string();
        // From now on each sync of the log takes eight seconds. Other syncs are not delayed.
        let tracer = Tracer::attach_to(
            pid,
            cluster.root().join("trace"),
            &["fdatasync:delay_enter=8000000"],
            &path,
        )
        .unwrap();
        let load = ledger.start(cluster.others(at), 8, |_| 500);
        load.wait_acknowledged(500, SERVING_PATIENCE).await;
        // The purge flushes the index up to the last applied entry. Its own record waits for the slow log, so
        // the call times out.
        let applied = cluster.status(at).await.applied_index;
        let conn = cluster.nodes[at].conn().patience(Duration::from_millis(800));
        let _ = conn.purge(0).await;
        // On a busy disk the flush takes some time. The timeout is shorter than one sync of the log.
        let asked = Instant::now();
        let mut after = cluster.status(at).await;
        while after.flushed_index < applied && asked.elapsed() < FLUSH_PATIENCE {
            tokio::time::sleep(Duration::from_millis(50)).await;
            after = cluster.status(at).await;
        }
        println!(
            "flushed {} -> {}, applied {}",
            before.flushed_index, after.flushed_index, after.applied_index
        );
        cluster.nodes[at].process().signal(Signal::STOP);
        let copy = disk.copy_image().unwrap();
        cluster.nodes[at].kill();
        drop(tracer);
        load.stop().await;
        disk.replace_by(&copy).unwrap();
        cluster.nodes[at].start();
        let conn = cluster.nodes[at].conn().patience(Duration::from_secs(2));
        let started = Instant::now();
        while conn.get("harness/serving").await.is_err() {
            if cluster.nodes[at].process().exited().unwrap().is_some() {
                let (code, log) = cluster.nodes[at].ends();
                let last: Vec<&str> = log.lines().rev().take(3).collect();
                return Some(format!("the node exited with code {code}: {}", last.join(" / ")));
            }
            if started.elapsed() > SERVING_PATIENCE {
                return Some("the node does not serve after its restart".into());
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        ledger.violations(&cluster).await.into_iter().next()
    });
    drop(cluster);
    fault
}

#[test]
#[ignore = "needs root"]
fn a_flush_never_passes_the_log() {
    let seed = random::seed("a_flush_never_passes_the_log", 15);
    assert_eq!(fault_after_cut(kvd(), &[], seed), None);
}
