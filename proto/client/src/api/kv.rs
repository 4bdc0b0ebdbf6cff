use bytes::Bytes;
use nezha_api::v1::{self, Consistency, KeyMetadata, KvServiceMethods, ResponseHeader, precondition};

use crate::call::{CallKind, HasHeader};
use crate::{Client, ClientError};

/// A precondition that turns a put or delete into a compare-and-swap.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// The write takes effect unconditionally.
    #[default]
    None,
    /// The key must not exist.
    Absent,
    /// The key must have this `mod_revision` (above 0).
    ModRevision(u64),
}

impl Condition {
    /// Converts the condition to a request's `precondition` field, which is `None` for [`Condition::None`].
    pub fn to_proto(self) -> Option<v1::Precondition> {
        let condition = match self {
            Condition::None => return None,
            Condition::Absent => precondition::Condition::Absent(true),
            Condition::ModRevision(revision) => precondition::Condition::ModRevision(revision),
        };
        Some(v1::Precondition {
            condition: Some(condition),
        })
    }
}

/// Result of [`Client::put`] and its variants. A failed condition is reported here, not as an error.
#[derive(Clone, Debug)]
pub struct PutResult {
    /// The member that responded, its leader, and the store's revision after the write.
    pub header: ResponseHeader,
    /// Whether the condition held. If not, nothing was written.
    pub succeeded: bool,
    /// The key's `mod_revision` after the call, or 0 if it does not exist.
    pub mod_revision: u64,
}

/// Result of [`Client::delete`] and [`Client::delete_if`]. An absent key is not an error.
#[derive(Clone, Debug)]
pub struct DeleteResult {
    /// The member that responded, its leader, and the store's revision after the delete.
    pub header: ResponseHeader,
    /// Whether the condition held. If not, nothing was deleted.
    pub succeeded: bool,
    /// Whether the key existed and was deleted.
    pub deleted: bool,
    /// The key's `mod_revision` after the call, or 0 if it does not exist.
    pub mod_revision: u64,
}

/// Result of [`Client::get_versioned`], [`Client::get_at`] and [`Client::get_metadata`].
#[derive(Clone, Debug)]
pub struct GetResult {
    /// The member that responded, its leader, and the revision up to which the read reflects all writes.
    pub header: ResponseHeader,
    /// The key's value and metadata; `None` if it does not exist.
    pub found: Option<VersionedValue>,
}

/// A value with its metadata.
#[derive(Clone, Debug)]
pub struct VersionedValue {
    /// The value; empty if only metadata was requested.
    pub value: Bytes,
    /// The revisions at which the key was created and last written, its write count, and its lease or
    /// deadline.
    pub metadata: KeyMetadata,
}

impl Client {
    /// Writes one key, and returns once the write is durable on a majority of members.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// client.put("user/1/name", "Ada").await?;
    /// if let Some(name) = client.get("user/1/name").await? {
    ///     println!("{}", String::from_utf8_lossy(&name));
    /// }
    /// client.delete("user/1/name").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResult, ClientError> {
        self.put_with_lease(key, value, Condition::None, 0).await
    }

    /// Writes one key if `condition` holds; see [`PutResult::succeeded`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use nezha_client::Condition;
    ///
    /// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
    /// let created = client.put_if("job/7/owner", "worker-1", Condition::Absent).await?;
    /// if created.succeeded {
    ///     // The delete has no effect if another client has changed the key since.
    ///     let unchanged = Condition::ModRevision(created.mod_revision);
    ///     client.delete_if("job/7/owner", unchanged).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_if(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<PutResult, ClientError> {
        self.put_with_lease(key, value, condition, 0).await
    }

    /// Writes a key that is deleted when `lease` expires or is revoked; see [`Client::lease_grant`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes). The call is refused with `LEASE_NOT_FOUND` if the lease has expired or
    /// was revoked.
    pub async fn put_with_lease(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        condition: Condition,
        lease: i64,
    ) -> Result<PutResult, ClientError> {
        let request = v1::PutRequest {
            key: key.into(),
            value: value.into(),
            precondition: condition.to_proto(),
            lease,
            expiry: None,
        };
        self.send_put(request).await
    }

    pub(crate) async fn send_put(&self, request: v1::PutRequest) -> Result<PutResult, ClientError> {
        let (header, response) = self.call(CallKind::Write, request.value.len(), request).await?;
        Ok(PutResult {
            header,
            succeeded: response.succeeded,
            mod_revision: response.mod_revision,
        })
    }

    /// Deletes one key, and returns once the delete is durable on a majority of members. Deleting a key that
    /// does not exist is not an error.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<DeleteResult, ClientError> {
        self.delete_if(key, Condition::None).await
    }

    /// Deletes one key if `condition` holds; see [`DeleteResult::succeeded`].
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::OutcomeUnknown`], as for all
    /// [writes](ClientError#writes).
    pub async fn delete_if(
        &self,
        key: impl Into<Bytes>,
        condition: Condition,
    ) -> Result<DeleteResult, ClientError> {
        let request = v1::DeleteRequest {
            key: key.into(),
            precondition: condition.to_proto(),
        };
        let (header, response) = self.call(CallKind::Write, 0, request).await?;
        Ok(DeleteResult {
            header,
            succeeded: response.succeeded,
            deleted: response.deleted,
            mod_revision: response.mod_revision,
        })
    }

    /// Returns a key's value, or `None` if the key does not exist. The read is linearizable: it sees every
    /// write that was acknowledged before it started.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let read = self.get_versioned(key, Consistency::Linearizable).await?;
        Ok(read.found.map(|found| found.value))
    }

    /// Reads a key together with its revisions, at the given consistency. Linearizable reads go to the
    /// leader, while stale reads are spread round-robin over the configured endpoints.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn get_versioned(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<GetResult, ClientError> {
        self.get_at(key, 0, consistency).await
    }

    /// Reads a key as it was at `revision`, where 0 means the current one.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads). The
    /// call is refused with `REVISION_COMPACTED` if the revision is no longer in the history, and
    /// `REVISION_IN_FUTURE` if it does not exist yet.
    pub async fn get_at(
        &self,
        key: impl Into<Bytes>,
        revision: u64,
        consistency: Consistency,
    ) -> Result<GetResult, ClientError> {
        let request = v1::GetRequest {
            key: key.into(),
            consistency: consistency.into(),
            keys_only: false,
            revision,
        };
        self.get_with(request).await
    }

    /// Reads a key's revisions, version and value size without transferring the value.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn get_metadata(
        &self,
        key: impl Into<Bytes>,
        consistency: Consistency,
    ) -> Result<GetResult, ClientError> {
        let request = v1::GetRequest {
            key: key.into(),
            consistency: consistency.into(),
            keys_only: true,
            revision: 0,
        };
        self.get_with(request).await
    }

    /// Lists one page of a prefix's direct children, as if the keys were paths in a directory tree.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads).
    pub async fn list_children(
        &self,
        request: v1::ListChildrenRequest,
    ) -> Result<v1::ListChildrenResponse, ClientError> {
        let kind = read_kind(request.consistency());
        self.call_unary(kind, KvServiceMethods::LIST_CHILDREN, request)
            .await
    }

    /// Checks whether the member at `endpoint` serves linearizable reads, by reading `key`. Not retried.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`], [`ClientError::Refused`] or [`ClientError::InvalidEndpoint`], as for all
    /// [calls to one member](ClientError#calls-to-one-member). The check fails if the member is unreachable,
    /// is still catching up, or knows no leader with a majority.
    pub async fn check_linearizable_read(
        &self,
        endpoint: &str,
        key: impl Into<Bytes>,
    ) -> Result<ResponseHeader, ClientError> {
        let request = v1::GetRequest {
            key: key.into(),
            consistency: Consistency::Linearizable.into(),
            keys_only: true,
            revision: 0,
        };
        let response = self.call_endpoint(endpoint, CallKind::Read, KvServiceMethods::GET, request);
        Ok(response.await?.0)
    }

    /// Like [`Client::get`], with all options of the call.
    ///
    /// # Errors
    ///
    /// As for [`Client::get_at`].
    pub async fn get_with(&self, request: v1::GetRequest) -> Result<GetResult, ClientError> {
        let (header, response) = self.call(read_kind(request.consistency()), 0, request).await?;
        let found = response.found.then(|| VersionedValue {
            value: response.value,
            metadata: response.metadata.unwrap_or_default(),
        });
        Ok(GetResult { header, found })
    }
}

/// Returns how calls of this consistency are retried.
pub(crate) fn read_kind(consistency: Consistency) -> CallKind {
    match consistency {
        Consistency::Stale => CallKind::StaleRead,
        Consistency::Unspecified | Consistency::Linearizable => CallKind::Read,
    }
}

macro_rules! has_header {
    ($($response:ident),*) => {
        $(impl HasHeader for v1::$response {
            fn take_header(&mut self) -> Option<ResponseHeader> {
                self.header.take()
            }
        })*
    };
}

has_header!(
    PutResponse,
    DeleteResponse,
    GetResponse,
    BatchGetResponse,
    BatchWriteResponse,
    DeleteRangeResponse,
    SetDeadlineResponse,
    GetTimeResponse,
    ScanResponse,
    GetPositionResponse,
    ReadSnapshotResponse,
    ReadLogResponse,
    RecordBackupResponse,
    ImportResponse,
    StatusResponse,
    PurgeResponse,
    LogLevelResponse,
    ClientsResponse,
    MemberListResponse,
    MemberAddResponse,
    MemberPromoteResponse,
    MemberRemoveResponse,
    MemberUpdateResponse,
    LeaderTransferResponse,
    GcStatusResponse,
    GcRunResponse,
    GcPauseResponse,
    GcResumeResponse,
    ScrubResponse,
    MarkResponse,
    HashResponse
);
