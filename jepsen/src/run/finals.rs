//! Final reads: reads the keys of each workload on every member, and then every key on its own.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::StreamExt;
use nezha_checker::history::{History, Outcome};
use nezha_client::Dialer;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::load::collector;
use crate::workload::client::connection::Connection;
use crate::workload::{Client, FinalRead, Parts, Recorder, Workload, key_range, txn};

/// Timeout of a read.
const PATIENCE: Duration = Duration::from_secs(10);
/// Time from the start of the final reads in which failures do not count. A connection that lost packets in a
/// partition may stay silent until a ping times out, and its follower has no leader until then.
const RECOVERY: Duration = Duration::from_secs(10);
/// Attempts of each read after [`RECOVERY`].
const ATTEMPTS: u32 = 5;
/// Pause between two attempts: an election may be running.
const PAUSE: Duration = Duration::from_millis(500);
/// Number of parallel reads.
const PARALLEL: usize = 16;

/// Extent of the final reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// The keys of each workload on every member.
    Scans,
    /// These, and a read of every key.
    Everything,
}

/// Runs the final reads. Returns a description of each failed one.
pub async fn read(
    recorder: &Arc<Recorder>,
    workloads: &[Arc<dyn Workload>],
    members: &[(String, String)],
    extent: Extent,
    dialer: &Dialer,
) -> Result<Vec<String>> {
    let keys = match extent {
        Extent::Scans => Vec::new(),
        Extent::Everything => keys(&recorder.history()),
    };
    let endpoints: Vec<String> = members.iter().map(|(_, endpoint)| endpoint.clone()).collect();
    let client = |connection, endpoint: &str| -> Result<Client> {
        Ok(Client::new(Parts {
            recorder: recorder.clone(),
            connection,
            endpoint: endpoint.to_owned(),
            rng: StdRng::seed_from_u64(0),
            label: "final".to_owned(),
            interval: Duration::ZERO,
            stop: Arc::new(AtomicBool::new(false)),
            collect: collector(&endpoints, dialer)?,
        }))
    };
    let mut scanners = Vec::new();
    for (name, endpoint) in members {
        let connection = Connection::pinned(endpoint, PATIENCE, dialer).context("invalid endpoint")?;
        scanners.push((name.clone(), client(connection, name)?));
    }
    let shared = Connection::client(&endpoints, true, PATIENCE, dialer)?;
    let mut readers = Vec::new();
    for part in split(keys, PARALLEL) {
        readers.push((part, client(shared.clone(), "")?));
    }
    let recovered = Instant::now() + RECOVERY;
    let mut findings = Vec::new();
    for (name, scanner) in &mut scanners {
        for workload in workloads {
            let failed = read_all(scanner, workload.as_ref(), recovered).await.err();
            findings.extend(failed.map(|what| format!("{name}: {what}")));
        }
    }
    let unread = futures::stream::iter(readers)
        .map(|(keys, mut client)| async move {
            let mut unread = Vec::new();
            for key in keys {
                if !succeeds(recovered, async || client.read(&key).await).await {
                    unread.push(key);
                }
            }
            unread
        })
        .buffer_unordered(PARALLEL)
        .concat()
        .await;
    if let Some(first) = unread.first() {
        let count = unread.len();
        findings.push(format!("final reads of {count} keys failed, such as {first:?}"));
    }
    Ok(findings)
}

/// Reads all keys of a workload.
///
/// Errors: a description of what has failed.
async fn read_all(client: &mut Client, workload: &dyn Workload, recovered: Instant) -> Result<(), String> {
    let (start, end) = key_range(workload.name());
    let (is_read, what) = match workload.final_read() {
        FinalRead::Scan => (
            succeeds(recovered, async || client.scan(&start, &end, false, 0).await).await,
            "scan",
        ),
        FinalRead::Txn(keys) => (
            succeeds(recovered, async || txn::run(client, keys.clone(), &[]).await).await,
            "transaction",
        ),
        FinalRead::Expired(limit) => {
            let until = Instant::now() + limit;
            while !client.is_empty(&start, &end).await {
                if Instant::now() > until {
                    return Err(format!(
                        "keys below {start:?} still exist {limit:?} after the clients have stopped"
                    ));
                }
                tokio::time::sleep(PAUSE).await;
            }
            return Ok(());
        }
    };
    if is_read {
        Ok(())
    } else {
        Err(format!(
            "{what} of {start:?} failed after all faults were repaired"
        ))
    }
}

/// Repeats a read until it succeeds, or until it has failed [`ATTEMPTS`] times after `recovered`.
async fn succeeds(recovered: Instant, mut read: impl AsyncFnMut() -> Outcome) -> bool {
    let mut failures = 0;
    while failures < ATTEMPTS {
        if matches!(read().await, Outcome::Ok { .. }) {
            return true;
        }
        failures += u32::from(Instant::now() >= recovered);
        tokio::time::sleep(PAUSE).await;
    }
    false
}

fn keys(history: &History) -> Vec<String> {
    let keys: BTreeSet<&str> = history
        .operations
        .iter()
        .filter_map(|operation| operation.call.key())
        .collect();
    keys.into_iter().map(str::to_owned).collect()
}

fn split(keys: Vec<String>, parts: usize) -> Vec<Vec<String>> {
    let mut split = vec![Vec::new(); parts];
    for (number, key) in keys.into_iter().enumerate() {
        split[number % parts].push(key);
    }
    split
}

/// Regression test: the simulation reported a follower whose connection needed five seconds to recover.
#[cfg(test)]
#[tokio::test(start_paused = true)]
async fn a_member_has_a_limited_time_to_recover() {
    for (outage, expected) in [(5, true), (15, false)] {
        let start = Instant::now();
        let read = async || {
            if start.elapsed().as_secs() < outage {
                return Outcome::Fail {
                    why: "no leader".into(),
                };
            }
            let response = nezha_checker::history::Response::Read {
                found: None,
                at: None,
            };
            Outcome::Ok { response }
        };
        assert_eq!(succeeds(start + RECOVERY, read).await, expected, "{outage} s");
    }
}
