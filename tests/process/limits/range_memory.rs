//! Goal: ranges and transactions cannot exhaust the memory of a member, and each of them gets its response or
//! `OVERLOADED`.
//! Method: many clients list the same keys at once, while the test measures the resident memory. It uses few
//! long keys instead of many short ones.

use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, Error, GetOptions, KvClient, Txn, TxnOp, TxnOpResponse};
use futures::future::join_all;
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Together 31 MB: more than the buffers of a connection.
const KEYS: usize = 128 * 60;
const KEY_BYTES: usize = 4000;

/// Starts a member whose memory for clients fits only a few lists of all keys.
fn member() -> Cluster {
    let mut cluster = Cluster::new(1).plaintext();
    let limits = ["--value-bytes-max=1MiB", "--client-memory-bytes=128MiB"];
    cluster.nodes[0].extra.extend(limits.map(String::from));
    cluster.start_and_serve()
}

async fn connect(cluster: &Cluster) -> KvClient {
    let client = Client::connect([&cluster.nodes[0].client], None).await.unwrap();
    client.kv_client().max_decoding_message_size(usize::MAX)
}

async fn fill(client: &mut KvClient) {
    for first in (0..KEYS).step_by(128) {
        let put = |n| TxnOp::put(format!("k{n:0KEY_BYTES$}"), "", None);
        let puts: Vec<TxnOp> = (first..first + 128).map(put).collect();
        client.txn(Txn::new().and_then(puts)).await.unwrap();
    }
}

/// Lists all keys in a transaction, and returns their number.
async fn list(mut client: KvClient, also_writes: bool) -> Result<usize, Error> {
    let mut operations = vec![TxnOp::get(
        "k",
        Some(GetOptions::new().with_prefix().with_keys_only()),
    )];
    operations.extend(also_writes.then(|| TxnOp::put("other", "", None)));
    match &client.txn(Txn::new().and_then(operations)).await?.op_responses()[0] {
        TxnOpResponse::Get(range) => Ok(range.kvs().len()),
        other => panic!("{other:?}"),
    }
}

/// Regression: each list held its keys without a limit for all of them together, and a member ran out of
/// memory.
#[test]
#[ignore = "slow"]
fn reads_and_writes_that_return_large_ranges_share_one_budget() {
    let mut cluster = member();
    block_on(async {
        let mut client = connect(&cluster).await;
        fill(&mut client).await;
        // Callers that disconnect release their reservations.
        for n in 0..10 {
            let _ =
                tokio::time::timeout(Duration::from_millis(5 * n), list(client.clone(), n % 2 == 0)).await;
        }
        let lists = join_all((0..100).map(|n| list(client.clone(), n % 2 == 0))).await;
        for listed in lists {
            match listed {
                Ok(keys) => assert_eq!(keys, KEYS),
                Err(error) => assert!(error.to_string().contains("too many requests"), "{error}"),
            }
        }
        assert_eq!(list(client, true).await.unwrap(), KEYS);
    });
    let peak = cluster.nodes[0].process().peak_resident_bytes().unwrap();
    println!("peak of the resident memory: {} MiB", peak >> 20);
    assert!(peak < 1 << 30);
}

/// Regression: a large list kept the whole budget until its client had read the response.
#[test]
#[ignore = "slow"]
fn a_client_that_does_not_read_its_list_keeps_only_the_memory_of_this_list() {
    let cluster = member();
    block_on(async {
        let mut client = connect(&cluster).await;
        fill(&mut client).await;
        let mut stalled = TcpStream::connect(&cluster.nodes[0].client).await.unwrap();
        let range = r#"{"key": "aw==", "range_end": "bA==", "keys_only": true}"#;
        let head = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: n1\r\nContent-Length: {}",
            range.len()
        );
        stalled
            .write_all(format!("{head}\r\n\r\n{range}").as_bytes())
            .await
            .unwrap();
        let mut status = [0; 12];
        stalled.read_exact(&mut status).await.unwrap();
        assert_eq!(&status, b"HTTP/1.1 200");
        assert_eq!(list(client, false).await.unwrap(), KEYS);
    });
}

/// Regression: a member decoded all comparisons before it checked their number, and needed 50 times the size
/// of the request.
#[test]
fn a_transaction_with_too_many_submessages_is_not_decoded() {
    let cluster = member();
    block_on(async {
        let nested = Txn::new().when(vec![Compare::version("a", CompareOp::Equal, 0); 60_000]);
        let operations = [TxnOp::txn(nested)];
        let txn = Txn::new().and_then(operations.clone()).or_else(operations);
        let error = connect(&cluster).await.txn(txn).await.unwrap_err().to_string();
        assert!(error.contains("more than 100000 submessages"), "{error}");
    });
}

/// Regression: a follower kept the decoded lists of all transactions that waited for the leader, and did not
/// count them.
#[test]
#[ignore = "slow"]
fn transactions_that_wait_for_a_leader_share_one_budget() {
    let mut cluster = Cluster::new(3)
        .plaintext()
        .with_options(&["--client-memory-bytes=32MiB"])
        .start_and_serve();
    cluster.nodes[1].stop();
    cluster.nodes[2].stop();
    cluster.nodes[0].stop();
    cluster.nodes[0].start();
    block_on(async {
        let txn = Txn::new().when(vec![Compare::version("", CompareOp::Equal, 0); 99_000]);
        let txn = txn.and_then([TxnOp::put("key", "", None)]);
        eventually("a refused transaction", SERVING_PATIENCE, || async {
            let send = |_| async {
                connect(&cluster)
                    .await
                    .txn(txn.clone())
                    .await
                    .unwrap_err()
                    .to_string()
            };
            let errors = join_all((0..12).map(send)).await.concat();
            errors.contains("too many requests").then_some(()).ok_or(errors)
        })
        .await;
    });
}
