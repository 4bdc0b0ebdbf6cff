//! Goal: each acknowledgement follows a successful fdatasync of the write on two nodes.
//! Method: strace records all three nodes. For each acknowledged key the trace must show, on at least two
//! nodes and before the client received the response, a completed write of the record, followed by a
//! completed fdatasync of that file. The tracer delays fdatasync on the followers but not on the leader. Each
//! member waits for its own sync before it applies an entry, so an acknowledgement that does not wait for a
//! follower arrives long before the syncs of the followers.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::trace::{Syscall, SyscallKind, Tracer, durable_by, now};
use nezha_jepsen::cluster::{Cluster, block_on};

use crate::harness::random;

const CLIENTS: usize = 15;
const PUTS_PER_CLIENT: usize = 4;
/// Delays each sync by a second. The trace shows an early acknowledgement only if it reaches the client
/// within this time, also on a busy machine.
const DELAY: &str = "fdatasync,fsync:delay_enter=1000000";
/// Timeout of all puts, including elections. It only matters for a failing test.
const PUTS_PATIENCE: Duration = Duration::from_secs(60);

/// Runs traced puts with the given binary and lists the acknowledgements that came too early. Each seed has
/// its own keys.
pub fn early_acknowledgements(program: PathBuf, env: &[(String, String)], seed: u64) -> Vec<String> {
    let mut cluster = Cluster::new(3).steady();
    for node in &mut cluster.nodes {
        node.program = program.clone();
        node.env = env.to_vec();
    }
    cluster.start_all();
    block_on(cluster.wait_serving());
    let leader = block_on(cluster.leader());
    let tracers: Vec<Tracer> = (0..3)
        .map(|i| {
            let injections: &[&str] = if i == leader { &[] } else { &[DELAY] };
            let output = cluster.root().join(format!("n{}.trace", i + 1));
            Tracer::attach(cluster.nodes[i].process().pid(), output, injections).unwrap()
        })
        .collect();
    let acknowledged: Vec<(String, f64)> = block_on(async {
        // Attaching the tracer may have caused an election. Start the puts when all nodes serve again.
        cluster.wait_serving().await;
        let started = Instant::now();
        let mut clients = tokio::task::JoinSet::new();
        for client in 0..CLIENTS {
            let conn = cluster.nodes[client % 3].conn();
            clients.spawn(async move {
                let mut acknowledged = Vec::new();
                for n in 0.. {
                    if acknowledged.len() == PUTS_PER_CLIENT || started.elapsed() > PUTS_PATIENCE {
                        break;
                    }
                    let key = format!("trace/{seed}/{client}/{n:04}");
                    let value = random::value_of(seed, key.as_bytes(), 700);
                    match conn.put(&key, value).await {
                        Ok(_) => acknowledged.push((key, now())),
                        // A slow disk may have caused an election. Continue with another key, because this
                        // write may still take effect.
                        Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
                    }
                }
                acknowledged
            });
        }
        clients.join_all().await.concat()
    });
    let traces: Vec<Vec<Syscall>> = tracers.into_iter().map(Tracer::finish).collect();
    for (i, trace) in traces.iter().enumerate() {
        let syncs = trace
            .iter()
            .filter(|c| c.kind == SyscallKind::Sync && c.succeeded)
            .count();
        assert!(syncs > 0, "the trace of n{} contains no sync of its log", i + 1);
    }
    assert_eq!(
        acknowledged.len(),
        CLIENTS * PUTS_PER_CLIENT,
        "puts acknowledged within {PUTS_PATIENCE:?}"
    );
    let early = acknowledged.iter().filter_map(|(key, at)| {
        let on = traces.iter().filter(|trace| durable_by(trace, key, *at)).count();
        (on < 2).then(|| format!("{key} was acknowledged when {on} nodes had synced it"))
    });
    early.collect()
}

#[test]
#[ignore = "needs root"]
fn acknowledgements_follow_the_fdatasync_of_two_nodes() {
    let early = early_acknowledgements(nezha_jepsen::cluster::programs::kvd(), &[], 8);
    assert!(early.is_empty(), "{early:#?}");
}
