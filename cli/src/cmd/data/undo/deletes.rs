//! Follows the deletes in a range. Only they reveal that a key was written and deleted again, because a
//! comparison in a transaction sees the same absent key as before.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use nezha_api::etcd::watch_create_request::FilterType;
use nezha_api::etcd::{DeleteRangeRequest, WatchCreateRequest};
use nezha_api::v1::ScanRequest;
use nezha_client::{Client, ClientError, Watch};
use prost::bytes::Bytes;

use crate::cmd::data::del::range::key_after;

/// A member that lags may drop a progress request, so it is repeated after this time.
const PROGRESS_WAIT: Duration = Duration::from_secs(1);

/// Reads the deletes in revision order: those to undo, and those that conflict with the undo.
pub struct Deletes {
    watch: Watch,
    /// The watch has returned all deletes up to this revision.
    revision: u64,
    /// Deletes that were received but not read, with their revisions.
    unread: VecDeque<(u64, Bytes)>,
    /// Highest key to restore so far. The deletes of higher keys cannot conflict, and take no memory.
    last_key: Bytes,
    deleted_again: HashSet<Bytes>,
}

impl Deletes {
    /// Starts with the deletes of `first_revision`.
    pub fn watch(client: &Client, range: &DeleteRangeRequest, first_revision: u64) -> Deletes {
        Deletes {
            watch: client.watch(WatchCreateRequest {
                key: range.key.clone(),
                range_end: range.range_end.clone(),
                start_revision: first_revision.cast_signed(),
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            }),
            revision: first_revision - 1,
            unread: VecDeque::new(),
            last_key: Bytes::new(),
            deleted_again: HashSet::new(),
        }
    }

    /// Returns the smallest range with all keys that `revision` has deleted, if there are any. Call it with
    /// ascending revisions.
    pub async fn range_of(&mut self, revision: u64) -> Result<Option<ScanRequest>, ClientError> {
        self.catch_up(revision - 1).await?;
        let mut keys = Vec::new();
        while let Some(key) = self.next_up_to(revision).await? {
            keys.push(key);
        }
        let bounds = keys.iter().min().zip(keys.iter().max());
        Ok(bounds.map(|(first, last)| ScanRequest {
            start: first.clone(),
            end: key_after(last),
            ..ScanRequest::default()
        }))
    }

    /// Makes further deletes count as conflicts for the keys up to `last_key`.
    pub fn track_up_to(&mut self, last_key: Bytes) {
        self.last_key = last_key;
    }

    /// Records the conflicting deletes up to `revision`.
    pub async fn catch_up(&mut self, revision: u64) -> Result<(), ClientError> {
        while let Some(key) = self.next_up_to(revision).await? {
            if key <= self.last_key {
                // A copy, so that the key does not keep the whole response in memory.
                self.deleted_again.insert(Bytes::copy_from_slice(&key));
            }
        }
        Ok(())
    }

    /// Whether a key to restore was deleted again, up to the revision of the last [`Deletes::catch_up`].
    pub fn is_deleted_again(&self, key: &[u8]) -> bool {
        self.deleted_again.contains(key)
    }

    /// Returns the next deleted key, unless its revision is above `last`.
    async fn next_up_to(&mut self, last: u64) -> Result<Option<Bytes>, ClientError> {
        while self.unread.is_empty() && self.revision < last {
            self.watch.request_progress();
            if let Ok(update) = tokio::time::timeout(PROGRESS_WAIT, self.watch.next()).await {
                let update = update?;
                self.revision = update.revision;
                let pairs = update.events.into_iter().filter_map(|event| event.kv);
                self.unread
                    .extend(pairs.map(|pair| (pair.mod_revision.cast_unsigned(), pair.key)));
            }
        }
        let next = self.unread.pop_front_if(|(revision, _)| *revision <= last);
        Ok(next.map(|(_, key)| key))
    }
}
