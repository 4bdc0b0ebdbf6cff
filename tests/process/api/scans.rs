//! Goal: a keys-only scan reads no values. A scan whose client stops reading expires and can be resumed.
//! Method: strace records every call that opens or reads a file during a keys-only scan. The same trace of a
//! scan with values proves that it would show such reads. Another client reads one chunk and then waits for
//! longer than the lifetime of a scan.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::ApiError;
use nezha_api::v1::{Row, ScanRequest};
use nezha_client::{Client, ClientOptions};
use nezha_jepsen::cluster::trace::Tracer;
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, block_on};
use tonic::Code;

use crate::harness::collection::collect;
use crate::harness::random;

fn request(keys_only: bool) -> ScanRequest {
    ScanRequest {
        prefix: "rows/".into(),
        keys_only,
        ..ScanRequest::default()
    }
}

async fn fill(conn: &Conn, seed: u64, rows: usize, value_bytes: usize) {
    for n in 0..rows {
        let key = format!("rows/{n:05}");
        conn.put_surely(&key, random::value_of(seed, key.as_bytes(), value_bytes))
            .await;
    }
}

fn assert_rows(rows: &[Row], seed: u64, count: usize, value_bytes: usize) {
    assert_eq!(rows.len(), count);
    for (n, row) in rows.iter().enumerate() {
        assert_eq!(row.key, format!("rows/{n:05}"));
        assert!(
            row.value == random::value_of(seed, &row.key, value_bytes),
            "{:?} has another value",
            row.key
        );
    }
}

/// Scans with a trace of `pid`, and returns the rows and the calls that opened or read files of log and
/// values.
async fn traced(conn: &Conn, pid: u32, trace: &Path, request: ScanRequest) -> (Vec<Row>, Vec<String>) {
    let tracer = Tracer::attach_to_reads(pid, trace.to_path_buf()).unwrap();
    let (rows, _) = conn.scan(request).await.unwrap();
    (rows, tracer.finish_reads())
}

#[test]
#[ignore = "needs root"]
fn a_scan_of_keys_reads_no_value() {
    let seed = random::seed("a_scan_of_keys_reads_no_value", 41);
    let mut cluster = Cluster::new(1).with_options(&["--log-segment-bytes", "1MiB"]);
    cluster.start_all();
    block_on(cluster.wait_serving());
    let trace = cluster.root().join("reads.trace");
    block_on(async {
        let conn = cluster.nodes[0].conn();
        fill(&conn, seed, 400, 9_000).await;
        // First with values in the log, then with values in sorted segments.
        for collected in [false, true] {
            if collected {
                collect(&cluster, 0).await;
            }
            let pid = cluster.nodes[0].process().pid();
            let (rows, calls) = traced(&conn, pid, &trace, request(true)).await;
            assert_eq!(rows.len(), 400);
            assert!(rows.iter().all(|row| row.value.is_empty()));
            assert_eq!(calls, Vec::<String>::new(), "collected: {collected}");
            let (rows, calls) = traced(&conn, pid, &trace, request(false)).await;
            assert_rows(&rows, seed, 400, 9_000);
            let read = if collected { "/values/" } else { "/log/" };
            assert!(
                calls.iter().any(|call| call.contains(read)),
                "the trace shows reads of {read}: {calls:?}"
            );
        }
    });
    cluster.kill_and_check();
}

#[test]
#[ignore = "slow"]
fn a_scan_without_a_reader_expires_and_is_resumed() {
    const ROWS: usize = 64;
    const VALUE_BYTES: usize = 512 << 10;
    let seed = random::seed("a_scan_without_a_reader_expires_and_is_resumed", 42);
    let mut cluster = Cluster::new(1).with_options(&["--scan-lifetime", "2s"]);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        // More data than the connection buffers while the client does not read.
        fill(&conn, seed, ROWS, VALUE_BYTES).await;
        let mut stream = conn.kv().scan(request(false)).await.unwrap().into_inner();
        let mut rows = stream.message().await.unwrap().unwrap().rows;
        tokio::time::sleep(Duration::from_secs(4)).await;
        let expired = loop {
            match stream.message().await {
                Ok(Some(mut chunk)) => {
                    assert!(!chunk.done, "the scan was not ended after its lifetime");
                    rows.append(&mut chunk.rows);
                }
                Ok(None) => panic!("the scan ended without an error"),
                Err(status) => break status,
            }
        };
        assert_eq!(expired.code(), Code::Aborted, "{expired:?}");
        let error = ApiError::from_status(&expired);
        assert_eq!(
            error.reason.map(|reason| reason.to_string()).as_deref(),
            Some("SCAN_EXPIRED")
        );
        let resume_key: Bytes = error
            .resume_key
            .expect("the error of an expired scan has a resume key");
        assert_eq!(Some(&resume_key), rows.last().map(|row| &row.key));
        drop(stream);
        // With the default lifetime, a scan continues from the resume key to the end, however slow it is.
        cluster.nodes[0].stop();
        cluster.nodes[0].extra.clear();
        cluster.nodes[0].start();
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        let mut resumed = request(false);
        resumed.resume_key = resume_key;
        let (mut rest, _) = conn.scan(resumed).await.unwrap();
        rows.append(&mut rest);
        assert_rows(&rows, seed, ROWS, VALUE_BYTES);
    });
    cluster.kill_and_check();
}

/// Regression: the client continued at the newest revision, and so failed after any write.
#[test]
#[ignore = "slow"]
fn the_client_continues_a_scan_at_its_revision_after_the_loss_of_its_member() {
    const ROWS: usize = 24;
    const VALUE_BYTES: usize = 512 << 10;
    const SEED: u64 = 43;
    let mut cluster = Cluster::new(3).plaintext().start_and_serve();
    block_on(async {
        fill(&cluster.nodes[0].conn(), SEED, ROWS, VALUE_BYTES).await;
        let endpoints = cluster.nodes.iter().map(|node| &node.client);
        let options = ClientOptions {
            timeout: SERVING_PATIENCE,
            ..ClientOptions::default()
        };
        let mut scan = Client::connect(endpoints, options).unwrap().scan(request(false));
        let mut rows = Vec::from_iter(scan.next().await.unwrap());
        fill(&cluster.nodes[0].conn(), SEED, ROWS + 1, 100).await;
        for node in &mut cluster.nodes {
            let header = node.conn().get("absent").await.unwrap().header.unwrap();
            if header.node_id == scan.header().unwrap().node_id {
                node.kill();
                break;
            }
        }
        while let Some(row) = scan.next().await.unwrap() {
            rows.push(row);
        }
        assert_rows(&rows, SEED, ROWS, VALUE_BYTES);
    });
}
