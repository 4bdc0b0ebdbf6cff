//! Calls for many keys: atomic batches and range deletes, and concurrent puts and gets of any number of keys.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::set_deadline_request::Keys;
use nezha_api::v1::{self, KeyRange, KvServiceMethods, put_request};

use super::kv::read_kind;
use crate::call::CallKind;
use crate::{Client, ClientError, Condition, Expiry};

/// Most requests that [`Client::put_many`] or [`Client::get_many`] has in flight at a time.
const ROUND_KEYS_MAX: usize = 256;
/// A round of concurrent puts is sent once its values reach this size, in bytes.
const ROUND_BYTES_MAX: usize = 4 << 20;

/// Puts and deletes for [`Client::batch_write`], which take effect together or not at all.
///
/// A batch holds up to 128 operations (kvd's `--max-txn-ops`) and 64 MiB. A key that it puts, or whose expiry
/// it sets, must not be changed by another of its operations.
#[derive(Clone, Debug, Default)]
#[must_use]
pub struct WriteBatch {
    operations: Vec<Operation>,
    /// Applies to all puts.
    expiry: Option<put_request::Expiry>,
    /// Applies to all puts; 0: none.
    lease: i64,
}

impl WriteBatch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a put.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.put_if(key, value, Condition::None)
    }

    /// Adds a put. The whole batch has no effect unless `condition` holds.
    pub fn put_if(self, key: impl Into<Bytes>, value: impl Into<Bytes>, condition: Condition) -> Self {
        self.put_with(v1::PutRequest {
            key: key.into(),
            value: value.into(),
            precondition: condition.to_proto(),
            ..v1::PutRequest::default()
        })
    }

    /// Adds a put, which may have an expiry of its own.
    pub(crate) fn put_with(mut self, put: v1::PutRequest) -> Self {
        self.operations.push(Operation::Put(put));
        self
    }

    /// Adds a delete.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.delete_if(key, Condition::None)
    }

    /// Adds a delete. The whole batch has no effect unless `condition` holds.
    pub fn delete_if(mut self, key: impl Into<Bytes>, condition: Condition) -> Self {
        self.operations.push(Operation::Delete(v1::DeleteRequest {
            key: key.into(),
            precondition: condition.to_proto(),
        }));
        self
    }

    /// Adds a condition on a key that the batch does not write.
    pub fn check(mut self, key: impl Into<Bytes>, condition: Condition) -> Self {
        if condition != Condition::None {
            self.operations.push(Operation::Check(v1::KeyCheck {
                key: key.into(),
                precondition: condition.to_proto(),
            }));
        }
        self
    }

    /// Adds the condition that `range` has exactly this number of keys.
    pub fn check_count(mut self, range: KeyRange, keys: u64) -> Self {
        let range = Some(range);
        self.operations
            .push(Operation::Count(v1::CountCheck { range, keys }));
        self
    }

    /// Adds a delete of all keys in `range`.
    pub fn delete_range(mut self, range: KeyRange) -> Self {
        self.operations.push(Operation::DeleteRange(range));
        self
    }

    /// Adds a [`Client::set_expiry`].
    pub fn set_expiry(mut self, key: impl Into<Bytes>, expiry: Expiry) -> Self {
        let request = expiry.to_request(Keys::Key(key.into()));
        self.operations.push(Operation::SetDeadline(request));
        self
    }

    /// Adds a [`Client::set_range_expiry`].
    pub fn set_range_expiry(mut self, range: KeyRange, expiry: Expiry) -> Self {
        let request = expiry.to_request(Keys::Range(range));
        self.operations.push(Operation::SetDeadline(request));
        self
    }

    /// Makes all keys that the batch puts expire after `ttl`; see [`Client::put_with_ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        self.expiry(Expiry::After(ttl))
    }

    /// Attaches the keys that the batch puts to a lease.
    pub fn lease(mut self, lease: i64) -> Self {
        self.lease = lease;
        self
    }

    /// Sets when the keys that the batch puts expire.
    pub fn expiry(mut self, expiry: Expiry) -> Self {
        self.expiry = expiry.to_proto();
        self
    }

    /// Lets the keys that the batch puts keep their deadlines or leases.
    pub fn keep_expiry(mut self) -> Self {
        self.expiry = Some(put_request::Expiry::KeepDeadline(true));
        self
    }

    fn to_request(&self, lease: i64, expiry: Option<put_request::Expiry>) -> v1::BatchWriteRequest {
        let operations = self.operations.iter().cloned().map(|operation| {
            let operation = Some(match operation {
                Operation::Put(put) => Operation::Put(v1::PutRequest {
                    lease,
                    expiry: put.expiry.or(expiry),
                    ..put
                }),
                other => other,
            });
            v1::BatchOperation { operation }
        });
        v1::BatchWriteRequest {
            operations: operations.collect(),
        }
    }
}

/// Result of [`Client::batch_write`]. A failed condition is reported here, not as an error.
#[derive(Clone, Debug)]
pub struct BatchResult {
    /// The member that responded, its leader, and the store's revision after the batch, which is the
    /// `mod_revision` of each key that it put.
    pub header: v1::ResponseHeader,
    /// Whether all conditions held. If not, nothing was changed.
    pub succeeded: bool,
    /// Number of keys that existed and were deleted.
    pub deleted: u64,
    /// Number of existing keys whose expiry was set.
    pub deadlines_set: u64,
}

impl Client {
    /// Returns the values of up to 128 keys (kvd's `--max-txn-ops`) at one revision, in the order of `keys`.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn batch_get(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Bytes>>, ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let request = v1::BatchGetRequest {
            keys: keys.clone(),
            ..v1::BatchGetRequest::default()
        };
        let (_, rows) = self.batch_get_with(request).await?;
        let mut rows = rows.into_iter().peekable();
        let value_of = |key| rows.next_if(|row| row.key == key).map(|row| row.value);
        Ok(keys.into_iter().map(value_of).collect())
    }

    /// Like [`Client::batch_get`], with all options of the call. Returns the keys that exist, with their
    /// metadata.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn batch_get_with(
        &self,
        request: v1::BatchGetRequest,
    ) -> Result<(v1::ResponseHeader, Vec<v1::Row>), ClientError> {
        let kind = read_kind(request.consistency());
        let (header, response) = self.call_kv(kind, KvServiceMethods::BATCH_GET, request).await?;
        Ok((header, response.rows))
    }

    /// Applies a batch atomically if all of its conditions hold; see [`BatchResult::succeeded`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use nezha_client::{Condition, WriteBatch};
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// let batch = WriteBatch::new()
    ///     .put_if("models/8", "weights", Condition::Absent)
    ///     .put("latest", "8")
    ///     .delete("models/7");
    /// let published = client.batch_write(batch).await?.succeeded;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn batch_write(&self, batch: WriteBatch) -> Result<BatchResult, ClientError> {
        let request = batch.to_request(batch.lease, batch.expiry);
        match batch.expiry {
            Some(put_request::Expiry::TtlMs(ttl_ms))
                if request.needs_deadlines() && !self.has_deadlines().await? =>
            {
                let write = |lease| self.batch_write_with(batch.to_request(lease, None));
                let ttl = Duration::from_millis(ttl_ms);
                self.write_with_own_lease(ttl, write, |result| result.succeeded)
                    .await
            }
            _ => self.batch_write_with(request).await,
        }
    }

    /// Like [`Client::batch_write`], with all options of the call, such as a lease or a deadline for each
    /// put.
    ///
    /// # Errors
    ///
    /// As for [`Client::batch_write`]. A batch with deadlines, counts or ranges is refused with
    /// `INVALID_STATE` below feature level 8.
    pub async fn batch_write_with(&self, request: v1::BatchWriteRequest) -> Result<BatchResult, ClientError> {
        if request.needs_deadlines() {
            self.require_deadlines().await?;
        }
        let (header, response) = self
            .call_kv(CallKind::Write, KvServiceMethods::BATCH_WRITE, request)
            .await?;
        Ok(BatchResult {
            header,
            succeeded: response.succeeded,
            deleted: response.deleted,
            deadlines_set: response.deadlines_set,
        })
    }

    /// Deletes all keys that start with `prefix` atomically, and returns their number.
    ///
    /// If kvd has `--history-bytes-max` or is low on disk space, a delete that exceeds the history's size
    /// limit is final, and drops the history of all other keys too.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `INVALID_RANGE` if the prefix is empty, and
    /// with `LIMIT_EXCEEDED` beyond a million keys.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.delete_selected(KeyRange {
            prefix: prefix.into(),
            ..KeyRange::default()
        })
        .await
    }

    /// Like [`Client::delete_prefix`], for a range such as `"a".."c"`. An empty bound is open.
    ///
    /// # Errors
    ///
    /// As for [`Client::delete_prefix`]. Both bounds must not be empty at once: `"\0"..""` selects all keys.
    pub async fn delete_between(&self, keys: Range<impl Into<Bytes>>) -> Result<u64, ClientError> {
        self.delete_selected(KeyRange {
            start: keys.start.into(),
            end: keys.end.into(),
            ..KeyRange::default()
        })
        .await
    }

    /// Like [`Client::delete_prefix`], for the keys that have a prefix and lie between two bounds.
    ///
    /// # Errors
    ///
    /// As for [`Client::delete_between`].
    pub async fn delete_selected(&self, range: KeyRange) -> Result<u64, ClientError> {
        let KeyRange { prefix, start, end } = range;
        let request = v1::DeleteRangeRequest { prefix, start, end };
        let deleting = self.call_kv(CallKind::Write, KvServiceMethods::DELETE_RANGE, request);
        Ok(deleting.await?.1.deleted)
    }

    /// Writes many keys, in rounds of concurrent puts. If a key occurs more than once, its last value wins.
    /// Unlike [`Client::batch_write`], this is not atomic.
    ///
    /// # Errors
    ///
    /// [`ClientError::Incomplete`] after the first round in which a put fails. Its cause is the error of that
    /// [write](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// let accounts = (0..1000).map(|number| (format!("account/{number}"), "100"));
    /// client.put_many(accounts).await?;
    /// let balances = client.get_many(["account/1", "account/2"]).await?;
    /// assert_eq!(balances.len(), 2);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_many(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> Result<(), ClientError> {
        self.put_many_with_expiry(pairs, Expiry::Never).await
    }

    /// Like [`Client::put_many`], for keys that expire.
    ///
    /// # Errors
    ///
    /// As for [`Client::put_many`].
    pub async fn put_many_with_expiry(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
        expiry: Expiry,
    ) -> Result<(), ClientError> {
        let mut pairs = pairs.into_iter().fuse();
        let mut written = 0;
        loop {
            // Concurrent puts of one key could take effect in any order.
            let mut round = HashMap::<Bytes, Bytes>::new();
            let mut count = 0;
            let mut bytes = 0;
            while round.len() < ROUND_KEYS_MAX
                && bytes < ROUND_BYTES_MAX
                && let Some((key, value)) = pairs.next()
            {
                let value = value.into();
                count += 1;
                bytes += value.len();
                round.insert(key.into(), value);
            }
            if round.is_empty() {
                return Ok(());
            }
            let put = |(key, value)| self.put_with_expiry(key, value, Condition::None, expiry);
            let puts = join_all(round.into_iter().map(put));
            let errors = puts.await.into_iter().filter_map(Result::err);
            // A rejection must not hide an unknown outcome.
            if let Some(cause) =
                errors.max_by_key(|error| matches!(error, ClientError::OutcomeUnknown { .. }))
            {
                let cause = Box::new(cause);
                return Err(ClientError::Incomplete { written, cause });
            }
            written += count;
        }
    }

    /// Returns the values of many keys, in the order of `keys`. Each read is linearizable, but they may see
    /// different revisions. Use [`Client::batch_get`] to read them all at one revision.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> Result<Vec<Option<Bytes>>, ClientError> {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let mut values = Vec::with_capacity(keys.len());
        for round in keys.chunks(ROUND_KEYS_MAX) {
            let gets = try_join_all(round.iter().map(|key| self.get(key.clone())));
            values.extend(gets.await?);
        }
        Ok(values)
    }
}
