//! Single-key gets: one index lookup, followed by one read of the value it points to.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::v1::{GetRequest, GetResponse, KeyMetadata};
use nezha_connection::memory::{Account, Admitted, Permit, Purpose, Reply, UNCOUNTED_BYTES_MAX};
use nezha_store::SuperVersion;
use nezha_store::index::IndexEntry;
use tokio::time::Instant;

use super::{KvHandler, validate};
use crate::gate::call_context::CallContext;

/// Returns the metadata of a key.
pub fn metadata(entry: &IndexEntry) -> KeyMetadata {
    KeyMetadata {
        create_revision: entry.create_revision,
        mod_revision: entry.mod_revision,
        version: entry.version,
        lease: entry.lease,
        value_bytes: Some(entry.original_len() as u64),
    }
}

/// Result of [`KvHandler::try_read`].
pub enum TryRead {
    /// The read is complete.
    Done(KeyRead),
    /// The read must wait for the disk or for memory. Contains the index entry, if it was in
    /// memory.
    Blocked(Option<IndexEntry>),
}

/// Response to a Get, with the permit for the bytes of its value.
#[derive(Debug)]
pub struct KeyRead {
    /// The response contains all writes up to this revision, or newer ones.
    pub revision: u64,
    /// The response, without a header.
    pub response: GetResponse,
    /// Held until the response was sent.
    pub permit: Option<Permit>,
}

impl KeyRead {
    pub(super) fn absent(revision: u64) -> KeyRead {
        KeyRead {
            revision,
            response: GetResponse::default(),
            permit: None,
        }
    }

    fn found(revision: u64, metadata: KeyMetadata, value: Bytes, permit: Option<Permit>) -> KeyRead {
        KeyRead {
            // The key may have been written since.
            revision: revision.max(metadata.mod_revision),
            response: GetResponse {
                header: None,
                found: true,
                value,
                metadata: Some(metadata),
            },
            permit,
        }
    }
}

impl KvHandler {
    /// Reads one key.
    ///
    /// Errors: DATA_CORRUPT with file and offset if the value is corrupt; OVERLOADED if there is no
    /// memory for it.
    pub async fn get(&self, request: GetRequest, call: CallContext) -> Reply<GetResponse> {
        let is_stale = validate::get(&request)?;
        let revision = self.readiness.read_point(is_stale, &call).await?;
        let confirmed = Instant::now();
        let super_version = self.store.super_version();
        let mut read = if request.revision != 0 {
            Box::pin(self.get_past(request, &call)).await?
        } else {
            match self.try_read(
                &super_version,
                &request,
                revision,
                UNCOUNTED_BYTES_MAX,
                &call.account,
            )? {
                TryRead::Done(read) => read,
                TryRead::Blocked(entry) => {
                    let found = entry.map(|entry| (super_version, entry));
                    self.read_blocked(found, request, revision, UNCOUNTED_BYTES_MAX, &call)
                        .await?
                }
            }
        };
        self.responder.log_slow_read(call.arrived, confirmed);
        read.response.header = Some(self.responder.header(read.revision));
        Ok(Admitted(read.response, read.permit))
    }

    /// Reads a key without waiting. Values up to `uncounted_bytes_max` are not counted.
    pub fn try_read(
        &self,
        super_version: &SuperVersion,
        request: &GetRequest,
        revision: u64,
        uncounted_bytes_max: u64,
        account: &Account,
    ) -> Result<TryRead, CallError> {
        let in_memory = super_version.index().try_get(&request.key);
        let Some(found) = in_memory.map_err(|e| self.responder.store_error(&e.into()))? else {
            return Ok(TryRead::Blocked(None));
        };
        let Some(entry) = found else {
            return Ok(TryRead::Done(KeyRead::absent(revision)));
        };
        let metadata = metadata(&entry);
        if request.keys_only {
            return Ok(TryRead::Done(KeyRead::found(
                revision,
                metadata,
                Bytes::new(),
                None,
            )));
        }
        let bytes = entry.original_len() as u64;
        let mut permit = None;
        if bytes > uncounted_bytes_max {
            permit = account.try_acquire(Purpose::Response, bytes);
            if permit.is_none() {
                return Ok(TryRead::Blocked(Some(entry)));
            }
        }
        let value = super_version.try_read(&entry, &request.key);
        Ok(match value.map_err(|error| self.responder.store_error(&error))? {
            Some(value) => TryRead::Done(KeyRead::found(revision, metadata, value, permit)),
            None => TryRead::Blocked(Some(entry)),
        })
    }

    /// Completes a read for which [`KvHandler::try_read`] returned [`TryRead::Blocked`]. `found` is the index
    /// entry, if it was in memory, and the SuperVersion from which it comes.
    pub async fn read_blocked(
        &self,
        found: Option<(Arc<SuperVersion>, IndexEntry)>,
        request: GetRequest,
        revision: u64,
        uncounted_bytes_max: u64,
        call: &CallContext,
    ) -> Result<KeyRead, CallError> {
        let found = match found {
            Some(found) => Some(found),
            None => self.look_up(request.key.clone(), call).await?,
        };
        let Some((super_version, entry)) = found else {
            return Ok(KeyRead::absent(revision));
        };
        let metadata = metadata(&entry);
        if request.keys_only {
            return Ok(KeyRead::found(revision, metadata, Bytes::new(), None));
        }
        let bytes = entry.original_len() as u64;
        let mut permit = None;
        if bytes > uncounted_bytes_max {
            permit = Some(call.reserve(bytes).await?);
        }
        let in_memory = super_version.try_read(&entry, &request.key);
        let value = match in_memory.map_err(|error| self.responder.store_error(&error))? {
            Some(value) => value,
            None => {
                let read = self
                    .readers
                    .run(call, move || super_version.read(&entry, &request.key));
                read.await?.map_err(|error| self.responder.store_error(&error))?
            }
        };
        Ok(KeyRead::found(revision, metadata, value, permit))
    }

    /// Looks up a key whose part of the index is not in memory.
    async fn look_up(
        &self,
        key: Bytes,
        call: &CallContext,
    ) -> Result<Option<(Arc<SuperVersion>, IndexEntry)>, CallError> {
        let found = call
            .wait_for("a lookup in the index", self.index_lookups.get(key))
            .await?;
        let found = found.map_err(|_| errors::stopping(&self.responder.name))?;
        found.map_err(|error| self.responder.store_error(&error))
    }
}
