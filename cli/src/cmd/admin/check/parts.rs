//! Splits a replica comparison into parts, because a single hash of a large store would take a long time and
//! keep obsolete files from being deleted meanwhile. Each part is compared at its own log index.

use std::time::Duration;

use nezha_api::v1::{HashRequest, HashResponse};
use nezha_status::replicas::{Replicas, hash_at_common_index};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};

/// Size of the first part and of the largest, counted in keys, history changes and system table rows.
const FIRST_KEYS: u64 = 100_000;
const KEYS_MAX: u64 = 1_000_000;
/// If a part finishes faster than this, the next one is twice as large.
const QUICK_TIME: Duration = Duration::from_secs(10);
/// A part that takes longer than this is cancelled, and its size is divided by [`SHRINK_FACTOR`].
const TIME_MAX: Duration = Duration::from_secs(60);
const SHRINK_FACTOR: u64 = 100;

/// A position in the keys, the history and the system table.
pub struct Parts {
    /// The request for the current part.
    pub request: HashRequest,
    /// The revision of the first part. The history may grow faster than it is compared.
    history_end: Option<u64>,
    was_quick: bool,
}

impl Parts {
    /// Starts at the first part of `range`.
    pub fn new(range: &HashRequest) -> Self {
        Self {
            request: HashRequest {
                limit_keys: FIRST_KEYS,
                ..range.clone()
            },
            history_end: None,
            was_quick: false,
        }
    }

    /// Returns the hash of the current part for each replica. Shrinks the part while it takes too long.
    pub async fn hash<R: Replicas>(&mut self, replicas: &R) -> Vec<Result<HashResponse, R::Error>> {
        loop {
            let started = Instant::now();
            let keys = self.request.limit_keys;
            let time_max = if keys > 1 { TIME_MAX } else { Duration::MAX };
            let hashed = timeout(time_max, hash_at_common_index(replicas, &self.request)).await;
            if let Ok(results) = hashed {
                self.was_quick = started.elapsed() < QUICK_TIME;
                return results;
            }
            self.request.limit_keys = keys.div_ceil(SHRINK_FACTOR);
        }
    }

    /// Moves to the part after the one with `hashes`; returns false if there is none. Replicas that differ
    /// may end a part at different positions. The earliest one counts, so that nothing is skipped.
    pub fn advance(&mut self, hashes: &[HashResponse]) -> bool {
        let request = &mut self.request;
        let full = hashes.iter().filter(|hash| hash.keys == request.limit_keys);
        let first_end = full.map(|hash| &hash.last_key).min();
        let last_key = first_end.or_else(|| hashes.iter().map(|hash| &hash.last_key).max());
        if let Some(key) = last_key.filter(|key| !key.is_empty()) {
            request.start = [&key[..], &[0]].concat().into();
        }

        let headers = hashes.iter().filter_map(|hash| hash.header.as_ref());
        let revision = headers.map(|header| header.revision).max().unwrap_or(0);
        let history = 1..=*self.history_end.get_or_insert(revision);
        let revisions = hashes.iter().map(|hash| hash.history_next);
        request.history_start = revisions.filter(|next| history.contains(next)).min().unwrap_or(0);

        let rows = hashes.iter().map(|hash| &hash.system_next);
        request.system_start = rows.filter(|next| !next.is_empty()).min().cloned();

        if self.was_quick {
            request.limit_keys = (2 * request.limit_keys).min(KEYS_MAX);
        }
        first_end.is_some() || request.history_start != 0 || request.system_start.is_some()
    }
}

/// Adds a `part` of a replica to the `total` of its earlier parts. A single part keeps its hash.
pub fn add_part(total: &mut HashResponse, part: &HashResponse) {
    total.hash = if total.hash.is_empty() {
        // The earlier parts say nothing about a mark that was set after them.
        total.agreement = part.agreement;
        part.hash.clone()
    } else {
        let chain = Sha256::new().chain_update(&total.hash).chain_update(&part.hash);
        chain.finalize().to_vec().into()
    };
    total.applied_index = part.applied_index;
    total.keys += part.keys;
    total.bytes += part.bytes;
}

#[cfg(test)]
mod tests {
    use nezha_api::v1::ResponseHeader;

    use super::*;

    /// A replica whose keys are the numbers from 1 to `keys`.
    struct Numbers {
        keys: u64,
        micros_per_key: u64,
    }

    impl Replicas for Numbers {
        type Error = ();

        const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

        async fn applied_index(&self) -> u64 {
            1
        }

        async fn hash_each(&self, request: HashRequest) -> Vec<Result<HashResponse, ()>> {
            let start = String::from_utf8_lossy(&request.start);
            let done: u64 = start.trim_end_matches('\0').parse().unwrap_or(0);
            let keys = request.limit_keys.min(self.keys - done);
            tokio::time::sleep(Duration::from_micros(keys * self.micros_per_key)).await;
            vec![Ok(HashResponse {
                keys,
                last_key: format!("{:010}", done + keys).into(),
                ..HashResponse::default()
            })]
        }

        fn is_final(&self, _: &[Result<HashResponse, ()>]) -> bool {
            true
        }
    }

    /// Regression: a comparison failed after an hour.
    #[tokio::test(start_paused = true)]
    async fn many_keys_and_slow_keys_are_hashed_with_steady_progress() {
        for (keys, micros_per_key) in [(1_000_000_000, 30), (100, 100_000_000)] {
            let replica = Numbers { keys, micros_per_key };
            let mut parts = Parts::new(&HashRequest::default());
            let mut total = HashResponse::default();
            loop {
                let started = Instant::now();
                let hash = parts.hash(&replica).await.remove(0).unwrap();
                assert!(started.elapsed() < 5 * TIME_MAX);
                add_part(&mut total, &hash);
                if !parts.advance(&[hash]) {
                    break;
                }
            }
            assert_eq!(total.keys, keys);
        }
    }

    /// A replica that lacks many keys returns the same hash for several parts.
    #[test]
    fn a_repeated_difference_stays_in_the_total() {
        let twice = |byte: u8| {
            let mut total = HashResponse::default();
            let hash = vec![byte; 32].into();
            let part = HashResponse {
                hash,
                ..HashResponse::default()
            };
            add_part(&mut total, &part);
            add_part(&mut total, &part);
            total.hash
        };
        assert_ne!(twice(1), twice(2));
    }

    #[test]
    fn parts_cover_the_system_table_and_the_history_up_to_the_first_revision() {
        let hash = |revision, history_next, system_next: &'static str| HashResponse {
            header: Some(ResponseHeader {
                revision,
                ..ResponseHeader::default()
            }),
            history_next,
            system_next: system_next.into(),
            ..HashResponse::default()
        };
        let mut parts = Parts::new(&HashRequest::default());
        assert!(parts.advance(&[hash(100, 0, ""), hash(100, 60, ""), hash(100, 50, "")]));
        assert_eq!(parts.request.history_start, 50);
        assert!(parts.advance(&[hash(200, 101, ""), hash(200, 101, "row")]));
        assert_eq!(parts.request.history_start, 0);
        assert_eq!(parts.request.system_start.as_deref(), Some(&b"row"[..]));
        assert!(!parts.advance(&[hash(300, 0, "")]));
    }
}
