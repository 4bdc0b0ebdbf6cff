//! Goal: a backup continues after a lost connection, and a stalled backup makes no write fail.
//! Method: a relay interrupts each connection of the backup after a number of bytes. The disk is so small
//! that the member must reject writes if it keeps the log or the snapshot of a paused backup.

use std::time::{Duration, Instant};

use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Node, block_on, retry};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::{TIMEOUT, Target, USAGE, finish, put, put_blocks, serve, terminate, wait_until};
use crate::harness::collection::with_small_segments;
use crate::harness::membership::wait_logged;

/// Size of the data, in MiB. It exceeds the buffers of a snapshot transfer.
const BLOCKS: u64 = 24;
/// Size of a small disk, in MiB.
const DISK_MIB: u64 = 160;
/// Length of the responses that the relay passes on one connection.
const RELAYED_BYTES: u64 = 7 << 20;

/// Starts the only member behind a relay. The relay sends each connection to the returned channel after
/// [`RELAYED_BYTES`], and closes it if the channel is closed.
async fn serve_behind_relay(cluster: &mut Cluster) -> (Target, mpsc::UnboundedReceiver<[TcpStream; 2]>) {
    let mut target = Target::new(cluster, "backup");
    let node = &mut cluster.nodes[0];
    let member = node.client.clone();
    let relay = node.client.replace(":7379", ":7381");
    node.origin[1] = node.origin[1].replace(&member, &relay);
    node.extra.push(format!("--advertise-client={relay}"));
    target.kvctl[1] = format!("--endpoints={relay}");
    let listener = TcpListener::bind(relay).await.unwrap();
    let (sender, interrupted) = mpsc::unbounded_channel();
    serve(cluster).await;
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await
            && let Ok(mut server) = TcpStream::connect(&member).await
        {
            let sender = sender.clone();
            tokio::spawn(async move {
                let _ = client.set_nodelay(true).and(server.set_nodelay(true));
                let ((mut requests, mut to_client), (responses, mut to_server)) =
                    (client.split(), server.split());
                let mut responses = responses.take(RELAYED_BYTES);
                tokio::select! {
                    _ = copy(&mut requests, &mut to_server) => {}
                    _ = copy(&mut responses, &mut to_client) => {}
                }
                if responses.limit() == 0 {
                    let _ = sender.send([client, server]);
                }
            });
        }
    });
    (target, interrupted)
}

/// Regression: the limit applied only to the snapshots of Raft.
#[test]
#[ignore = "slow"]
fn a_backup_obeys_the_configured_rate() {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0]
        .extra
        .push("--snapshot-bytes-per-second=512KiB".to_owned());
    block_on(async {
        serve(&mut cluster).await;
        put_blocks(&cluster.nodes[0], 0..3).await;
        let target = Target::new(&cluster, "backup.nzb");
        let started = Instant::now();
        target.run("save", 0);
        // The pause after the first chunk of 2 MiB takes 4 s. A slow machine only adds time.
        assert!(started.elapsed() > Duration::from_secs(3));
        target.run("verify", 0);
    });
}

#[test]
#[ignore = "slow"]
fn a_snapshot_and_the_log_continue_after_lost_connections() {
    let mut cluster = Cluster::new(1);
    block_on(async {
        let (target, _) = serve_behind_relay(&mut cluster).await;
        let node = &cluster.nodes[0];
        // No connection lasts for the whole snapshot, or for the whole log file.
        put_blocks(node, 0..9).await;
        let backup = target.start("run");
        wait_until(&backup, || target.has(1) && !target.files("log").is_empty());
        backup.signal(Signal::STOP);
        put_blocks(node, 0..9).await;
        let revision = put(node, "last").await;
        backup.signal(Signal::CONT);
        target.wait_revision(&backup, revision);
        terminate(backup);
        assert_eq!(target.states(), ["restorable"]);
        target.assert_restores(&cluster).await;
    });
}

fn on_small_disk() -> (Cluster, LoopDisk) {
    let options = ["--history-bytes-max=8MiB", "--space-floor-bytes=8MiB"];
    let mut cluster = with_small_segments(Cluster::new(1), &options);
    let disk = LoopDisk::new(cluster.root(), "disk", DISK_MIB).unwrap();
    cluster.nodes[0].dir = disk.data();
    (cluster, disk)
}

/// Overwrites more bytes than the disk has free, and asserts that no write was rejected.
async fn overwrite_without_rejection(node: &Node) {
    for block in 0..DISK_MIB - BLOCKS {
        // At 10 MiB/s, the backup is a long reader before the disk is full.
        let pause = tokio::time::sleep(Duration::from_millis(100));
        tokio::join!(put_blocks(node, [block % BLOCKS]), pause);
    }
    let conn = node.conn();
    let status = retry("a status", || conn.gc_status()).await;
    assert_eq!(status.space.unwrap().writes_rejected, 0);
}

#[test]
#[ignore = "needs root"]
fn a_backup_that_stalls_in_the_log_fails_no_write() {
    let (mut cluster, _disk) = on_small_disk();
    cluster = cluster.start_and_serve();
    let target = Target::new(&cluster, "backup");
    let node = &cluster.nodes[0];
    block_on(async {
        put_blocks(node, 0..BLOCKS).await;
        let backup = target.start("run");
        wait_until(&backup, || target.has(1) && !target.files("log").is_empty());
        backup.signal(Signal::STOP);
        overwrite_without_rejection(node).await;
        let revision = put(node, "last").await;
        backup.signal(Signal::CONT);
        target.wait_revision(&backup, revision);
        assert_eq!(target.states(), ["restorable", "gap", "restorable"]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_backup_that_stalls_in_a_snapshot_fails_no_write() {
    let (mut cluster, _disk) = on_small_disk();
    block_on(async {
        let (target, mut interrupted) = serve_behind_relay(&mut cluster).await;
        let node = &cluster.nodes[0];
        put_blocks(node, 0..BLOCKS).await;
        let backup = target.start("save");
        let connection = tokio::time::timeout(TIMEOUT, interrupted.recv()).await.unwrap();
        backup.signal(Signal::STOP);
        overwrite_without_rejection(node).await;
        wait_logged(node, "aborted the snapshot of a backup").await;
        wait_logged(node, "kept obsolete files from being deleted").await;
        target.run("list", USAGE);
        drop((connection, interrupted));
        backup.signal(Signal::CONT);
        assert!(finish(backup, 0).contains("starting again"));
        target.assert_restores(&cluster).await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_stalled_snapshot_for_etcd_fails_no_write() {
    let (mut cluster, _disk) = on_small_disk();
    cluster = cluster.plaintext().start_and_serve();
    let node = &cluster.nodes[0];
    block_on(async {
        put_blocks(node, 0..BLOCKS).await;
        let mut client = etcd_client::Client::connect([&node.client], None).await.unwrap();
        let mut stream = client.snapshot().await.unwrap();
        stream.message().await.unwrap();
        overwrite_without_rejection(node).await;
        wait_logged(node, "aborted a snapshot for etcd").await;
        let error = loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "an incomplete file must end with an error"),
                Err(error) => break error.to_string(),
            }
        };
        assert!(error.contains("disk almost full"), "{error}");
    });
}
