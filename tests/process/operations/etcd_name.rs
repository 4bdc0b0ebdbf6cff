//! Goal: under the name `etcd`, the habits of etcd's operators do no harm.
//! Method: a link with this name starts kvd with the flags of etcd.

use std::path::Path;

use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::programs::kvd;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use tokio::io::AsyncWriteExt;

const WRONG_DIRECTORY: i32 = 13;

/// Starts the first member of `cluster` alone. Each start has its own log.
fn start(cluster: &Cluster, log: &str) -> Process {
    let node = &cluster.nodes[0];
    let program = cluster.root().join("etcd");
    let _ = std::os::unix::fs::symlink(kvd(), &program);
    let flags = [
        format!("--data-dir={}", node.dir.display()),
        format!("--listen-client-urls=http://{}", node.client),
        format!("--advertise-client-urls=http://{}", node.client),
        format!("--listen-peer-urls=http://{}", node.peer),
        format!("--initial-advertise-peer-urls=http://{}", node.peer),
    ];
    Process::start(Path::new(&program), &flags, &[], &cluster.root().join(log)).unwrap()
}

async fn wait_ready(process: &Process) {
    eventually("the log line of etcd", SERVING_PATIENCE, || async {
        let log = process.log();
        log.contains("ready to serve client requests")
            .then_some(())
            .ok_or(log)
    })
    .await;
}

fn assert_refuses(mut process: Process, text: &str) {
    assert_eq!(process.exit_code(SERVING_PATIENCE).unwrap(), WRONG_DIRECTORY);
    assert!(process.log().contains(text), "{}", process.log());
}

#[test]
fn a_member_that_was_erased_as_in_etcd_does_not_start() {
    let cluster = Cluster::new(1).plaintext();
    let mut first = start(&cluster, "first.log");
    let dir = &cluster.nodes[0].dir;
    block_on(wait_ready(&first));
    first.kill().unwrap();
    std::fs::remove_file(dir.join("member")).unwrap();
    assert_refuses(start(&cluster, "second.log"), "rm -rf");
    assert!(dir.join("CURRENT").exists());
}

/// Regression: the error asked for `--join`, which this program refuses.
#[test]
fn the_advice_for_lost_data_names_the_flags_of_etcd() {
    let cluster = Cluster::new(1).plaintext();
    let mut first = start(&cluster, "first.log");
    block_on(wait_ready(&first));
    first.kill().unwrap();
    std::fs::remove_file(cluster.nodes[0].dir.join("IDENTITY")).unwrap();
    assert_refuses(
        start(&cluster, "second.log"),
        "and --initial-cluster-state existing",
    );
}

#[test]
fn a_new_cluster_stops_if_a_member_of_etcd_calls() {
    let cluster = Cluster::new(1).plaintext();
    let first = start(&cluster, "first.log");
    let url = "http://192.0.2.1:2380";
    let _connection = block_on(async {
        wait_ready(&first).await;
        let mut peer = tokio::net::TcpStream::connect(&cluster.nodes[0].peer)
            .await
            .unwrap();
        let request = format!("GET /raft/stream/message/1 HTTP/1.1\r\nHost: n1\r\nX-PeerURLs: {url}\r\n\r\n");
        peer.write_all(request.as_bytes()).await.unwrap();
        peer.into_std().unwrap()
    });
    assert_refuses(first, url);
    assert_refuses(start(&cluster, "second.log"), url);
}
