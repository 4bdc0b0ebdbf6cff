//! etcd's transactions and range requests, and the optimistic, closure-based transactions built on them.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::errors::Reason;
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::response_op::Response;
use nezha_api::etcd::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use nezha_api::v1::{Consistency, TxnServiceMethods};
use tokio::time::Instant;

use crate::call::{CallKind, full_jitter};
use crate::{Client, ClientError};

/// The backoff after a conflict doubles at most this many times. With longer pauses, an old transaction would
/// always lose to newer ones.
const DOUBLINGS_MAX: u32 = 4;

/// One attempt of [`Client::transaction`]. Writes are buffered in memory until the commit.
pub struct Transaction {
    client: Client,
    /// Revision of all reads; 0 before the first one.
    revision: u64,
    /// `mod_revision` of each key that was read; 0 if it did not exist.
    reads: BTreeMap<Bytes, u64>,
    /// `None` deletes the key.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    has_conflict: bool,
    /// When this attempt has started.
    started: Instant,
    /// Number of earlier attempts.
    conflicts: u32,
    /// No attempt starts after this time.
    deadline: Instant,
}

/// Result of a read in a transaction.
struct KeyRead {
    /// Revision of the state that was read.
    revision: u64,
    /// 0 if the key does not exist.
    mod_revision: u64,
    value: Option<Bytes>,
}

impl Client {
    /// Runs `body` as a serializable transaction, and commits its writes atomically if it returns `Ok`.
    ///
    /// The transaction is optimistic: if another client changes or creates a key that `body` has read, a
    /// clone of `body` runs again, so it should have no side effects. Gets run one at a time. By default, a
    /// transaction may read 128 keys and write 128 (kvd's `--max-txn-ops`).
    ///
    /// # Errors
    ///
    /// - The error that `body` returned. Nothing was written.
    /// - [`ClientError::Conflict`]: conflicts kept occurring until
    ///   [`ClientOptions::timeout`](crate::ClientOptions::timeout).
    /// - [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`]: the
    ///   commit failed, like any [write](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn rename(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// client
    ///     .transaction(async |txn| {
    ///         if let Some(value) = txn.get("old").await? {
    ///             txn.put("new", value);
    ///             txn.delete("old");
    ///         }
    ///         Ok::<_, nezha_client::ClientError>(())
    ///     })
    ///     .await
    /// # }
    /// ```
    pub async fn transaction<T, E: From<ClientError>>(
        &self,
        // With `AsyncFnMut`, the compiler cannot prove that the future is `Send` if the closure borrows.
        body: impl AsyncFnOnce(&mut Transaction) -> Result<T, E> + Clone,
    ) -> Result<T, E> {
        let mut txn = Transaction::new(self.clone());
        loop {
            let result = body.clone()(&mut txn).await;
            if !txn.has_conflict {
                let value = result?;
                if txn.commit().await? {
                    return Ok(value);
                }
            }
            txn.start_again().await?;
        }
    }

    /// Runs an etcd-style transaction atomically, and returns once its writes are durable on a majority. For
    /// read-modify-write logic, [`Client::transaction`] builds and retries these requests for you.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn txn(&self, request: TxnRequest) -> Result<TxnResponse, ClientError> {
        let mut operations = request.success.iter().chain(&request.failure);
        let only_reads =
            operations.all(|operation| matches!(operation.request, Some(Request::RequestRange(_))));
        let kind = if only_reads {
            CallKind::Read
        } else {
            CallKind::Write
        };
        self.call_unary(kind, TxnServiceMethods::TXN, request).await
    }

    /// Reads a range of keys; see [`prefix_range`](crate::prefix_range). For large ranges, use
    /// [`Client::scan`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn range(&self, request: RangeRequest) -> Result<RangeResponse, ClientError> {
        let kind = if request.serializable {
            CallKind::StaleRead
        } else {
            CallKind::Read
        };
        self.call_unary(kind, TxnServiceMethods::RANGE, request).await
    }

    /// Deletes a range of keys atomically; see [`prefix_range`](crate::prefix_range).
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, ClientError> {
        self.call_unary(CallKind::Write, TxnServiceMethods::DELETE_RANGE, request)
            .await
    }
}

impl Transaction {
    /// Starts a transaction for a caller that runs the loop of [`Client::transaction`] itself.
    #[doc(hidden)]
    pub fn new(client: Client) -> Self {
        Self {
            started: Instant::now(),
            conflicts: 0,
            deadline: client.options.end_of(client.options.timeout),
            client,
            revision: 0,
            reads: BTreeMap::new(),
            writes: BTreeMap::new(),
            has_conflict: false,
        }
    }

    /// Returns a key's value, or `None` if the key does not exist. All gets see the same revision, plus this
    /// transaction's own earlier writes.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads). After
    /// [`ClientError::Conflict`], the client repeats the transaction.
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = key.into();
        if let Some(value) = self.writes.get(&key) {
            return Ok(value.clone());
        }
        let read = loop {
            let read = self
                .client
                .get_at(key.clone(), self.revision, Consistency::Linearizable);
            match read.await {
                // The key may have been deleted after the revision in the header.
                Ok(read) if self.revision == 0 && read.found.is_none() => {
                    self.revision = read.header.revision.max(1);
                }
                Ok(read) => {
                    break KeyRead {
                        revision: read.header.revision,
                        mod_revision: read.found.as_ref().map_or(0, |found| found.metadata.mod_revision),
                        value: read.found.map(|found| found.value),
                    };
                }
                Err(error) if error.reason() == Some(Reason::RevisionCompacted) => {
                    break self.get_at_current_revision(&key).await?;
                }
                Err(error) => return Err(error),
            }
        };
        self.revision = read.revision;
        self.reads.insert(key, read.mod_revision);
        Ok(read.value)
    }

    /// Buffers a put, without a lease or a deadline, to be applied at the commit.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.writes.insert(key.into(), Some(value.into()));
    }

    /// Buffers a delete, to be applied at the commit.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.writes.insert(key.into(), None);
    }

    /// Reads `key` at the current revision, provided that all earlier reads have the same result there.
    async fn get_at_current_revision(&mut self, key: &Bytes) -> Result<KeyRead, ClientError> {
        let request = Some(Request::RequestRange(RangeRequest {
            key: key.clone(),
            ..RangeRequest::default()
        }));
        let mut response = self.run_if_reads_unchanged(vec![RequestOp { request }]).await?;
        let Some(Response::ResponseRange(mut range)) = response.responses.pop().and_then(|op| op.response)
        else {
            self.has_conflict = true;
            return Err(ClientError::Conflict);
        };
        let found = range.kvs.pop();
        Ok(KeyRead {
            revision: response.header.unwrap_or_default().revision.cast_unsigned(),
            mod_revision: found.as_ref().map_or(0, |kv| kv.mod_revision.cast_unsigned()),
            value: found.map(|kv| kv.value),
        })
    }

    /// Whether a get has failed with [`ClientError::Conflict`].
    #[doc(hidden)]
    pub fn has_conflict(&self) -> bool {
        self.has_conflict
    }

    /// Waits after a conflict, and then forgets all reads and writes.
    ///
    /// # Errors
    ///
    /// [`ClientError::Conflict`] if no time is left.
    #[doc(hidden)]
    pub async fn start_again(&mut self) -> Result<(), ClientError> {
        // The competing transactions probably take about as long as this one.
        let doublings = self.conflicts.min(DOUBLINGS_MAX);
        let pause = full_jitter(self.started.elapsed(), self.client.options.backoff_max, doublings);
        if Instant::now() + pause >= self.deadline {
            return Err(ClientError::Conflict);
        }
        tokio::time::sleep(pause).await;
        *self = Self {
            conflicts: self.conflicts + 1,
            deadline: self.deadline,
            ..Self::new(self.client.clone())
        };
        Ok(())
    }

    /// Returns false after a conflict.
    ///
    /// # Errors
    ///
    /// Those of all [writes](ClientError#writes).
    #[doc(hidden)]
    pub async fn commit(&self) -> Result<bool, ClientError> {
        if self.has_conflict || self.writes.is_empty() {
            return Ok(!self.has_conflict);
        }
        let writes = Vec::from_iter(self.writes.iter().map(|(key, value)| match value {
            Some(value) => RequestOp::put(key.clone(), value.clone()),
            None => RequestOp::delete_range(key.clone(), Bytes::new()),
        }));
        Ok(self.run_if_reads_unchanged(writes).await?.succeeded)
    }

    /// Runs `operations` if no key that was read has changed.
    async fn run_if_reads_unchanged(&self, operations: Vec<RequestOp>) -> Result<TxnResponse, ClientError> {
        let unchanged = |(key, revision): (&Bytes, &u64)| Compare::mod_revision_is(key.clone(), *revision);
        let request = TxnRequest::when(Vec::from_iter(self.reads.iter().map(unchanged)), operations);
        self.client.txn(request).await
    }
}
