//! Replica comparison: all members must have the same hash of all data at the same applied index.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use nezha_api::v1::HashRequest;
use nezha_client::{Client, ClientOptions};
use nezha_status::replicas::{
    Addressee, Comparer, HashComparison, HashResult, compare_hashes, hash_at_common_index,
};

use crate::cluster::tls;

/// How long the comparison is repeated while a member returns no hash.
const RETRY_PERIOD: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(500);
const PATIENCE: Duration = Duration::from_secs(30);

/// Result of a comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaVerdict {
    /// All members have the same data.
    Equal {
        /// Number of keys.
        keys: u64,
    },
    /// Two members have different data at the same index.
    Different(String),
    /// Not all members returned a hash at the same index.
    Undecided(String),
}

/// Compares `members`, given as names and endpoints.
pub async fn compare(members: &[(String, String)]) -> Result<ReplicaVerdict> {
    let options = ClientOptions {
        timeout: PATIENCE,
        sync_interval: None,
        dialer: tls::dialer(),
        ..ClientOptions::default()
    };
    let endpoints: Vec<String> = members.iter().map(|(_, endpoint)| endpoint.clone()).collect();
    let client = Client::connect(&endpoints, options).context("cannot create the client for hashes")?;
    let comparer = Comparer {
        hash_client: client.clone(),
        client,
        members: Vec::from_iter(members.iter().cloned().map(|(name, endpoint)| Addressee {
            ids: None,
            via: None,
            name,
            endpoint,
        })),
    };
    let request = HashRequest {
        system_start: Some(Default::default()),
        ..HashRequest::default()
    };
    let started = Instant::now();
    loop {
        let results = hash_at_common_index(&comparer, &request).await;
        let texts: Vec<String> = members.iter().zip(&results).map(describe).collect();
        return Ok(match compare_hashes(&results) {
            HashComparison::Equal => ReplicaVerdict::Equal {
                keys: results.iter().flatten().next().map_or(0, |hash| hash.keys),
            },
            HashComparison::Inconsistent => ReplicaVerdict::Different(texts.join("; ")),
            HashComparison::Inconclusive if started.elapsed() < RETRY_PERIOD => {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            HashComparison::Inconclusive => ReplicaVerdict::Undecided(texts.join("; ")),
        });
    }
}

fn describe(((name, _), result): (&(String, String), &HashResult)) -> String {
    match result {
        Ok(response) => {
            let hash = response.hash.slice(..response.hash.len().min(8));
            let (index, keys, bytes) = (response.applied_index, response.keys, response.bytes);
            format!("{name}: {hash:x} of {keys} keys, {bytes} bytes at index {index}")
        }
        Err(error) => format!("{name}: {error}"),
    }
}
