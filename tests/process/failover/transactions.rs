//! Goal: transactions of the Rust client are serializable and commit once, also when the leader is killed.
//! Method: clients move money between accounts and count their transfers, and another one checks the total.
//! Scripted writes of a second client show when a transaction is repeated. Both run with and without history.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use nezha_client::{Client, ClientError, ClientOptions, Transaction};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, block_on, eventually, tls};
use rustix::process::Signal;

use super::write_ids::wait_for_ids;

const HISTORY: [&[&str]; 2] = [&[], &["--history=off"]];
const ACCOUNTS: u64 = 5;

fn connect(cluster: &Cluster, timeout: Duration) -> Client {
    let options = ClientOptions {
        timeout,
        dialer: tls::dialer(),
        ..ClientOptions::default()
    };
    Client::connect(cluster.nodes.iter().map(|node| &node.client), options).unwrap()
}

/// Reads a number; 0 if the key does not exist.
async fn read(txn: &mut Transaction, key: String) -> Result<i64, ClientError> {
    let value = txn.get(key).await?;
    Ok(value.map_or(0, |value| str::from_utf8(&value).unwrap().parse().unwrap()))
}

async fn add(txn: &mut Transaction, key: String, amount: i64) -> Result<i64, ClientError> {
    let sum = read(txn, key.clone()).await? + amount;
    txn.put(key, sum.to_string());
    Ok(sum)
}

/// Runs a transfer that also renames a key, or the audit if `worker` is 0.
async fn work(txn: &mut Transaction, worker: u64, round: u64) -> Result<(), ClientError> {
    let account = |n| format!("account/{}", n % ACCOUNTS);
    if worker == 0 {
        // Regression: the first get could miss a key that was deleted after the revision of its response.
        let (left, right) = (txn.get("left").await?, txn.get("right").await?);
        assert_ne!(left, right, "the gets have seen different revisions");
        let mut total = 0;
        for n in 0..ACCOUNTS {
            total += read(txn, account(n)).await?;
        }
        assert_eq!(
            total, 0,
            "the gets have seen different revisions, or money was lost"
        );
    } else {
        let count = add(txn, format!("transfers/{worker}"), 1).await?;
        assert_eq!(count, round.cast_signed(), "a transfer was lost or repeated");
        add(txn, account(round), -count).await?;
        add(txn, account(round + worker), count).await?;
        let has_left = txn.get("left").await?.is_some();
        txn.delete(if has_left { "left" } else { "right" });
        txn.put(if has_left { "right" } else { "left" }, "");
    }
    Ok(())
}

async fn move_money(cluster: &mut Cluster, has_history: bool) {
    wait_for_ids(cluster).await;
    connect(cluster, SERVING_PATIENCE).put("left", "").await.unwrap();
    let is_stopped = Arc::new(AtomicBool::new(false));
    let commits = Arc::new(AtomicU64::new(0));
    let workers = Vec::from_iter((0..4).map(|worker| {
        let client = connect(cluster, SERVING_PATIENCE);
        let is_stopped = is_stopped.clone();
        let commits = commits.clone();
        // Also checks that the future of a transaction is `Send` if its closure borrows.
        tokio::spawn(async move {
            for round in 1.. {
                let is_last = is_stopped.load(Ordering::Relaxed);
                match client
                    .transaction(async |txn| work(txn, worker, round).await)
                    .await
                {
                    // Without the history, an audit needs a pause of all transfers.
                    Err(ClientError::Conflict) if worker == 0 && !has_history => {}
                    result => result.unwrap(),
                }
                commits.fetch_add(worker.min(1), Ordering::Relaxed);
                if is_last {
                    break;
                }
            }
        })
    }));
    let wait_commits = async || {
        let wanted = commits.load(Ordering::Relaxed) + 20;
        eventually("20 more transfers", SERVING_PATIENCE, || async {
            assert!(
                !workers.iter().any(|worker| worker.is_finished()),
                "a worker has failed"
            );
            let count = commits.load(Ordering::Relaxed);
            (count >= wanted)
                .then_some(())
                .ok_or(format!("{count} of {wanted}"))
        })
        .await;
    };
    for _ in 0..2 {
        let leader = cluster.leader().await;
        wait_commits().await;
        cluster.nodes[leader].kill();
        wait_commits().await;
        cluster.start_all();
        cluster.wait_serving().await;
    }
    is_stopped.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.await.unwrap();
    }
    let client = connect(cluster, SERVING_PATIENCE);
    client
        .transaction(async |txn| work(txn, 0, 0).await)
        .await
        .unwrap();
}

#[test]
#[ignore = "slow"]
fn transfers_keep_the_total_when_the_leader_is_killed() {
    for options in HISTORY {
        let mut cluster = Cluster::new(3).with_options(options).start_and_serve();
        block_on(move_money(&mut cluster, options.is_empty()));
    }
}

/// Reads `a`, `absent` and `b`. In the first attempt, another client writes `changed` before the last read.
/// Returns the number of attempts.
async fn attempts(client: &Client, changed: &'static str, writes: bool) -> u32 {
    client.delete("absent").await.unwrap();
    client.put_many([("a", "1"), ("b", "1")]).await.unwrap();
    let attempts = Cell::new(0);
    let body = async |txn: &mut Transaction| {
        attempts.update(|count| count + 1);
        let a = txn.get("a").await?;
        txn.get("absent").await?;
        if attempts.get() == 1 {
            client.put(changed, "2").await?;
            if changed == "a" {
                client.put("b", "2").await?;
            }
        }
        assert_eq!(txn.get("b").await?, a);
        if writes {
            txn.put("written", "3");
            txn.delete("b");
            assert_eq!(
                [txn.get("written").await?, txn.get("b").await?],
                [Some("3".into()), None]
            );
        }
        Ok::<_, ClientError>(())
    };
    client.transaction(body).await.unwrap();
    assert_eq!(client.get("b").await.unwrap().is_none(), writes);
    attempts.get()
}

#[test]
#[ignore = "slow"]
fn only_a_change_of_a_read_key_repeats_a_transaction() {
    for options in HISTORY {
        let cluster = Cluster::new(1).steady().with_options(options).start_and_serve();
        block_on(async {
            let client = connect(&cluster, SERVING_PATIENCE);
            for (changed, expected) in [("a", 2), ("absent", 2), ("other", 1), ("written", 1)] {
                assert_eq!(
                    attempts(&client, changed, true).await,
                    expected,
                    "{changed} {options:?}"
                );
            }
            // With the history, a transaction that only reads has no conflicts.
            assert_eq!(attempts(&client, "a", false).await, 1 + options.len() as u32);
        });
    }
}

#[test]
#[ignore = "slow"]
fn the_caller_receives_its_own_error_endless_conflicts_and_an_unknown_outcome() {
    let mut cluster = Cluster::serving_steadily(1);
    block_on(async {
        let patient = connect(&cluster, SERVING_PATIENCE);
        let canceled = patient.transaction(async |txn| -> anyhow::Result<()> {
            txn.put("written", "1");
            anyhow::bail!("canceled")
        });
        assert_eq!(canceled.await.unwrap_err().to_string(), "canceled");
        let client = connect(&cluster, Duration::from_secs(3));
        let starved = client.transaction(async |txn| {
            txn.get("busy").await?;
            txn.put("written", "1");
            patient.put("busy", "1").await
        });
        let error = starved.await.unwrap_err();
        assert!(matches!(error, ClientError::Conflict), "{error}");
        assert_eq!(patient.get("written").await.unwrap(), None);

        let process = &*cluster.nodes[0].process();
        for _ in 0..20 {
            let commits = Cell::new(0);
            let hanging = client.transaction(async |txn| {
                txn.put("written", "1");
                // Without a recent write, the client would first wait for the member, and send nothing.
                client.put("busy", "1").await?;
                process.signal(Signal::STOP);
                commits.update(|count| count + 1);
                Ok::<_, ClientError>(())
            });
            let result = hanging.await;
            process.signal(Signal::CONT);
            assert!(commits.get() <= 1);
            if commits.get() == 1 && matches!(result, Err(ClientError::OutcomeUnknown { .. })) {
                return;
            }
        }
        panic!("no commit was sent");
    });
}

#[test]
fn many_puts_and_gets_keep_their_order() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster, SERVING_PATIENCE);
        let key = |n: usize| format!("key/{n:03}");
        // Each key is written three times in a row.
        let pairs = (0..1800).map(|n| (key(n / 3), n.to_string()));
        client.put_many(pairs).await.unwrap();
        let expected = Vec::from_iter((0..600).map(|n| Some((3 * n + 2).to_string().into())));
        let values = client.get_many((0..601).map(key)).await.unwrap();
        assert_eq!(values, [expected.clone(), vec![None]].concat());
        let rows = client.scan_prefix("key/").await.unwrap();
        assert!(rows.into_iter().map(|row| Some(row.value)).eq(expected));

        // The server rejects an empty key.
        let keys = (0..1000).map(|n| if n == 300 { String::new() } else { key(n) });
        let error = client.put_many(keys.map(|key| (key, "new"))).await.unwrap_err();
        let ClientError::Incomplete { written: 256, cause } = error else {
            panic!("{error}")
        };
        assert!(matches!(*cause, ClientError::Refused { .. }), "{cause}");
        let values = client.get_many([key(255), key(999)]).await.unwrap();
        assert_eq!(values, [Some("new".into()), None]);
    });
}
