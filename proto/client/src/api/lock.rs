//! Distributed locks, compatible with those of etcd's clients. Each session writes the key `NAME/<lease id>`,
//! and the oldest such key owns the lock.

use bytes::Bytes;
use nezha_api::errors::Reason;
use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::watch_create_request::FilterType;
use nezha_api::etcd::{Compare, KeyValue, RangeRequest, RangeResponse, WatchCreateRequest};
use nezha_api::prefix_range;

use super::session::Session;
use crate::{ClientError, Condition};

/// A distributed lock, held by a [`Session`] until it calls [`Session::unlock`] or its lease is gone.
/// Dropping this value does not release the lock.
///
/// A paused process can lose the lock at any moment and notice only afterwards, so holding it is not enough
/// to make a write safe. Guard writes to the store with [`Lock::fence`], and writes to other systems with
/// [`Lock::fencing_token`].
///
/// # Examples
///
/// ```no_run
/// use nezha_client::etcd::{RequestOp, TxnRequest};
///
/// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
/// # async fn build_report() -> String { String::new() }
/// let session = client.session(10).await?;
/// let lock = session.lock("locks/report").await?;
/// let report = tokio::select! {
///     report = build_report() => report,
///     cause = lock.lost() => return Err(cause),
/// };
/// // The put takes effect only if the session still owns the lock.
/// let publish = TxnRequest::when([lock.fence()], [RequestOp::put("report", report)]);
/// if !client.txn(publish).await?.succeeded {
///     eprintln!("lock lost: the report was not published");
/// }
/// session.close().await?;
/// # Ok(())
/// # }
/// ```
#[must_use = "the owner must stop its work when `Lock::lost` returns"]
pub struct Lock<'a> {
    session: &'a Session,
    key: Bytes,
    create_revision: i64,
}

impl Lock<'_> {
    /// Returns the key that exists while the session owns the lock.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns a number that increases with each new owner, so that another system can reject a previous
    /// owner's writes. It is the revision at which the lock's key was created.
    pub fn fencing_token(&self) -> u64 {
        self.create_revision.cast_unsigned()
    }

    /// Returns a comparison for transactions that is true only while the session owns the lock.
    pub fn fence(&self) -> Compare {
        Compare::create_revision_is(self.key.clone(), self.fencing_token())
    }

    /// Waits until the lock is lost, or until the lease could expire within [`Session::grace_period`], and
    /// returns the cause. The caller must then stop its work, and close or drop the session. Cancel-safe.
    pub async fn lost(&self) -> ClientError {
        tokio::select! {
            error = self.session.lost() => error,
            deleted = self.session.wait_for_delete(&self.key, self.create_revision) => {
                deleted.err().unwrap_or(ClientError::LockLost)
            }
        }
    }
}

impl Session {
    /// Waits until this session owns the lock `name`.
    ///
    /// Sessions acquire a lock in the order in which they asked for it, and share locks with `kvctl lock` and
    /// etcd's clients. Do not store other keys under the prefix `NAME/`. The owner is the session, so two
    /// calls on the same session do not exclude each other.
    ///
    /// If the call fails or is canceled, the session may remain in the lock's queue, so call
    /// [`Session::unlock`] or close the session. After [`ClientError::OutcomeUnknown`], it may even join the
    /// queue later, and only closing it is safe.
    ///
    /// # Errors
    ///
    /// - [`ClientError::LockLost`]: the key of this session was deleted while it waited.
    /// - [`ClientError::SessionEnded`]: the lease has expired or was revoked.
    /// - [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`]: the
    ///   session may still be in the queue. [`ClientError::Unavailable`] occurs only at
    ///   [`ClientOptions::deadline`](crate::ClientOptions::deadline).
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock<'_>, ClientError> {
        let prefix = [name.as_ref(), b"/"].concat();
        let key = self.lock_key(name.as_ref());
        let create_revision = tokio::select! {
            revision = self.wait_for_older_keys(&prefix, &key) => revision?,
            error = self.ended() => return Err(error),
        };
        // After an outage, the lease may be about to expire.
        self.wait_renewed().await?;
        Ok(Lock {
            session: self,
            key,
            create_revision,
        })
    }

    /// Releases the lock `name`, or stops waiting for it. The session keeps its other keys and locks.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`]. In each
    /// case, the lock may or may not have been released. During an outage, the session keeps retrying until
    /// [`ClientOptions::deadline`](crate::ClientOptions::deadline).
    pub async fn unlock(&self, name: impl AsRef<[u8]>) -> Result<(), ClientError> {
        let key = self.lock_key(name.as_ref());
        while let Some(kv) = self.read(&key).await?.kvs.pop() {
            // A delayed attempt must not release a later lock of this session.
            let unchanged = Condition::ModRevision(kv.mod_revision.cast_unsigned());
            let delete = self
                .retrier
                .run(|client| client.delete_if(key.clone(), unchanged));
            if delete.await?.succeeded {
                break;
            }
        }
        Ok(())
    }

    fn lock_key(&self, name: &[u8]) -> Bytes {
        [name, format!("/{:x}", self.lease()).as_bytes()].concat().into()
    }

    /// Creates `key` unless it exists, and returns its `create_revision`. Sends at most one copy that can
    /// commit: a second one could arrive after the release, and take the lock again.
    async fn enqueue(&self, key: &Bytes) -> Result<i64, ClientError> {
        if let Some(own) = self.read(key).await?.kvs.pop() {
            return Ok(own.create_revision);
        }
        let if_missing = match self.put(key.clone(), "").await {
            Ok(()) => ClientError::LockLost,
            Err(unknown @ ClientError::OutcomeUnknown { .. }) => unknown,
            Err(error) => return Err(error),
        };
        Ok(self.read(key).await?.kvs.pop().ok_or(if_missing)?.create_revision)
    }

    /// Writes `key`, and waits until it is the oldest one with `prefix`. Returns its `create_revision`.
    async fn wait_for_older_keys(&self, prefix: &[u8], key: &Bytes) -> Result<i64, ClientError> {
        let revision = self.enqueue(key).await?;
        let (key, range_end) = prefix_range(prefix);
        let own_and_previous = RangeRequest {
            key,
            range_end,
            max_create_revision: revision,
            sort_target: SortTarget::Create.into(),
            sort_order: SortOrder::Descend.into(),
            limit: 2,
            keys_only: true,
            ..RangeRequest::default()
        };
        let is_own = |kv: &KeyValue| kv.create_revision == revision;
        loop {
            let found = self.retrier.run(|client| client.range(own_and_previous.clone()));
            match &found.await?.kvs[..] {
                [own] if is_own(own) => return Ok(revision),
                [own, previous] if is_own(own) => {
                    self.wait_for_delete(&previous.key, previous.create_revision)
                        .await?;
                }
                _ => return Err(ClientError::LockLost),
            }
        }
    }

    /// Waits until the key that was created at `create_revision` no longer exists.
    async fn wait_for_delete(&self, key: &[u8], create_revision: i64) -> Result<(), ClientError> {
        loop {
            let found = self.read(key).await?;
            if !found.kvs.iter().any(|kv| kv.create_revision == create_revision) {
                return Ok(());
            }
            let mut watch = self.retrier.client.watch(WatchCreateRequest {
                key: key.to_vec().into(),
                start_revision: found.header.unwrap_or_default().revision + 1,
                filters: vec![FilterType::Noput.into()],
                ..WatchCreateRequest::default()
            });
            match watch.next_events().await {
                // The next read reports an outage, and finds a delete that was compacted.
                Err(ClientError::Unavailable { .. }) => {}
                Err(error) if error.reason() == Some(Reason::RevisionCompacted) => {}
                result => return result.map(drop),
            }
        }
    }

    async fn read(&self, key: &[u8]) -> Result<RangeResponse, ClientError> {
        let request = RangeRequest {
            key: key.to_vec().into(),
            keys_only: true,
            ..RangeRequest::default()
        };
        self.retrier.run(|client| client.range(request.clone())).await
    }
}
