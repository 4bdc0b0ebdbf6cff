//! Goal: a client on a slow connection can write and read large values, but cannot keep the memory of a
//! member from others.
//! Method: kvctl connects through a relay with a limited rate, and HTTP requests are sent in parts. Their
//! bodies take longer than the former timeout of a message.

use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_jepsen::cluster::programs::program;
use nezha_jepsen::cluster::{Cluster, block_on};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::harness::random::{seed, value_of};

const VALUE_BYTES: usize = 600_000;
const BYTES_PER_SECOND: usize = 80_000;
/// Time between two parts of a slow transfer.
const PART_INTERVAL: Duration = Duration::from_millis(50);
const PATIENCE: Duration = Duration::from_secs(60);

/// Copies data from one connection to the other at the limited rate.
async fn copy_slowly(mut from: impl AsyncReadExt + Unpin, mut to: impl AsyncWriteExt + Unpin) {
    let mut part = vec![0; BYTES_PER_SECOND / 20];
    while let Ok(bytes @ 1..) = from.read(&mut part).await {
        tokio::time::sleep(PART_INTERVAL).await;
        if to.write_all(&part[..bytes]).await.is_err() {
            return;
        }
    }
}

/// Starts a relay to `target`, and returns its address.
async fn slow_relay(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let server = TcpStream::connect(&target).await.unwrap();
            let ((client_read, client_write), (server_read, server_write)) =
                (client.into_split(), server.into_split());
            tokio::spawn(copy_slowly(client_read, server_write));
            tokio::spawn(copy_slowly(server_read, client_write));
        }
    });
    address
}

/// Returns the head of a put over HTTP whose body has `length` bytes.
fn head(length: usize) -> String {
    format!("POST /v3/kv/put HTTP/1.1\r\nHost: kvd\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n")
}

/// Sends a put over HTTP at the limited rate, and returns the response.
async fn put_slowly(address: &str, body: &[u8]) -> String {
    let socket = TcpSocket::new_v4().unwrap();
    let mut stream = socket.connect(address.parse().unwrap()).await.unwrap();
    stream.write_all(head(body.len()).as_bytes()).await.unwrap();
    for part in body.chunks(BYTES_PER_SECOND / 20) {
        tokio::time::sleep(PART_INTERVAL).await;
        stream.write_all(part).await.unwrap();
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[test]
#[ignore = "slow"]
fn a_slow_connection_carries_large_values() {
    let seed = seed("a_slow_connection_carries_large_values", 1);
    let cluster = Cluster::new(1).plaintext().start_and_serve();
    let value = value_of(seed, b"value", VALUE_BYTES);
    let file = cluster.root().join("value");
    std::fs::write(&file, &value).unwrap();
    block_on(async {
        let address = cluster.nodes[0].client.clone();
        let relay = slow_relay(address.clone()).await;
        let kvctl = async |args: &[&str]| {
            let start = Instant::now();
            // The helpers of the harness use TLS.
            let mut command = tokio::process::Command::new(program("kvctl"));
            let output = command.args(["--endpoints", &relay]).args(args).output();
            let output = tokio::time::timeout(PATIENCE, output).await.unwrap().unwrap();
            assert!(output.status.success(), "{output:?}");
            start.elapsed()
        };
        // Without --timeout.
        let took = kvctl(&["put", "slow", "--file", file.to_str().unwrap()]).await;
        assert!(took > Duration::from_secs(6), "{took:?}");
        let copy = format!("{}", file.with_extension("copy").display());
        kvctl(&["get", "slow", "-o", &copy]).await;
        assert!(std::fs::read(copy).unwrap() == value);
        let body = format!(
            r#"{{"key":"anNvbg==","value":"{}"}}"#,
            "QUJD".repeat(VALUE_BYTES / 4)
        );
        let response = put_slowly(&address, body.as_bytes()).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        let stored = cluster.nodes[0].conn().get("json").await.unwrap().value;
        assert_eq!(stored.len(), VALUE_BYTES / 4 * 3);
    });
}

#[test]
#[ignore = "slow"]
fn stalled_requests_do_not_keep_the_memory_from_others() {
    const LENGTH: usize = 1_300_000;
    let cluster = Cluster::new(1)
        .plaintext()
        .with_options(&["--value-bytes-max=1MiB", "--client-memory-bytes=16MiB"])
        .start_and_serve();
    block_on(async {
        let address = &cluster.nodes[0].client;
        let mut stalled = Vec::new();
        for _ in 0..12 {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(head(LENGTH).as_bytes()).await.unwrap();
            stream.write_all(b"{").await.unwrap();
            stalled.push(stream);
        }
        let start = Instant::now();
        cluster.nodes[0]
            .conn()
            .put_surely("large", vec![7; 1 << 20])
            .await;
        assert!(start.elapsed() < Duration::from_secs(20), "{:?}", start.elapsed());
        // The member cuts off only as many of them as others need.
        let responses = join_all(stalled.iter_mut().map(async |stream| {
            let mut response = String::new();
            let reading = stream.read_to_string(&mut response);
            let _ = tokio::time::timeout(Duration::from_secs(10), reading).await;
            response
        }));
        let responses = responses.await;
        let text = "while other clients wait, and its share is";
        let is_cut_off = |response: &String| response.starts_with("HTTP/1.1 429") && response.contains(text);
        assert!(responses.iter().any(is_cut_off), "{responses:?}");
    });
}
