//! Goal: a long reader makes no put fail. It keeps its pin while the disk has room, and loses it with a clear
//! error when the disk becomes short.
//! Method: the client of a scan stops reading while all keys are overwritten. The history is on.

use std::time::Duration;

use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::{Row, ScanRequest};
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Conn, Node, block_on};
use tonic::Status;

use crate::harness::collection::{logged, with_small_segments};
use crate::harness::random::value_of;

/// The data has 24 MiB, and so exceeds the buffers of a scan.
const KEYS: usize = 192;
const VALUE_BYTES: usize = 128 << 10;
/// The overwrites exceed the small disk.
const ROUNDS: u8 = 8;
const SMALL_DISK_MIB: u64 = 192;
/// Limits the overwrites to 12 MiB/s, so that the scan is a long reader before the disk is full.
const PUT_PAUSE: Duration = Duration::from_millis(10);
const REVOKED: &str = "ending a reader that pins obsolete files";

fn cluster() -> Cluster {
    let options = ["--space-floor-bytes=8MiB", "--history-bytes-max=8MiB"];
    with_small_segments(Cluster::new(1), &options)
}

/// Writes all keys. Each put must succeed.
async fn write_round(conn: &Conn, round: u8) {
    for key in 0..KEYS {
        let put = conn.put(format!("{key:03}"), value_of(1, &[round], VALUE_BYTES));
        let (put, ()) = tokio::join!(put, tokio::time::sleep(PUT_PAUSE));
        put.unwrap();
    }
}

/// Pauses a scan during all overwrites. Returns its verified rows, and its error.
async fn scan_during_overwrites(node: &Node) -> (Vec<Row>, Option<Status>) {
    let (writer, reader) = (node.conn(), node.conn());
    write_round(&writer, 0).await;
    let mut stream = reader
        .kv()
        .scan(ScanRequest::default())
        .await
        .unwrap()
        .into_inner();
    let mut rows = stream.message().await.unwrap().unwrap().rows;
    for round in 1..=ROUNDS {
        write_round(&writer, round).await;
    }
    let error = loop {
        match stream.message().await {
            Ok(Some(chunk)) => rows.extend(chunk.rows),
            end => break end.err(),
        }
    };
    let first_value = value_of(1, &[0], VALUE_BYTES);
    assert!(rows.iter().all(|row| row.value == first_value));
    (rows, error)
}

#[test]
#[ignore = "needs root"]
fn a_stalled_scan_loses_its_pin_on_a_short_disk() {
    let mut cluster = cluster();
    let disk = LoopDisk::new(cluster.root(), "disk", SMALL_DISK_MIB).unwrap();
    cluster.nodes[0].dir = disk.data();
    cluster = cluster.start_and_serve();
    let (rows, status) = block_on(scan_during_overwrites(&cluster.nodes[0]));
    let error = ApiError::from_status(&status.expect("the scan must fail"));
    assert_eq!(error.reason, Some(Reason::ScanExpired), "{error:?}");
    assert!(error.message.contains("disk almost full"), "{error:?}");
    assert_eq!(error.resume_key.as_ref(), rows.last().map(|row| &row.key));
    assert_eq!(logged(&cluster, 0, REVOKED), 1);
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_stalled_scan_keeps_its_pin_on_a_disk_with_room() {
    let mut cluster = cluster().start_and_serve();
    let (rows, status) = block_on(scan_during_overwrites(&cluster.nodes[0]));
    assert!(status.is_none(), "{status:?}");
    assert_eq!(rows.len(), KEYS);
    cluster.kill_and_check();
}
