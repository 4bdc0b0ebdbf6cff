//! Reads one key, for both APIs: one index lookup, followed by one read of the value it points to.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::v1::{GetRequest, GetResponse};
use nezha_connection::memory::{Admitted, Permit, Purpose, Reply, UNCOUNTED_BYTES_MAX};
use nezha_store::SuperVersion;
use nezha_store::history::HistoryReader;
use nezha_store::index::IndexEntry;
use tokio::time::Instant;

use super::index_lookups::Lookup;
use super::{KvHandler, validate};
use crate::api::readers::revoked_error;
use crate::gate::call_context::CallContext;

/// The result of [`KvHandler::read_key`].
#[derive(Debug)]
pub struct KeyRead {
    /// The revision of the store, even for a read of the past.
    pub revision: u64,
    /// `None` if the key does not exist.
    pub entry: Option<IndexEntry>,
    /// Empty with `keys_only`.
    pub value: Bytes,
    /// Counts the value until the response was sent.
    pub permit: Option<Permit>,
}

impl KeyRead {
    /// Returns the response of `nezha.v1`, without a header.
    pub fn into_response(self) -> Admitted<GetResponse> {
        let response = GetResponse {
            header: None,
            found: self.entry.is_some(),
            value: self.value,
            metadata: self.entry.as_ref().map(IndexEntry::key_metadata),
        };
        Admitted(response, self.permit)
    }
}

impl KvHandler {
    /// Serves a Get. Errors: as [`KvHandler::read_key`].
    pub async fn get(&self, request: GetRequest, call: CallContext) -> Reply<GetResponse> {
        let is_stale = validate::get(&request)?;
        self.readiness.read_point(is_stale, &call).await?;
        let confirmed = Instant::now();
        let read = self.read_key(&request, UNCOUNTED_BYTES_MAX, &call).await?;
        self.responder.log_slow_read(call.arrived, confirmed);
        let revision = if request.revision == 0 {
            read.revision
        } else {
            request.revision
        };
        let mut response = read.into_response();
        response.0.header = Some(self.responder.header(revision));
        Ok(response)
    }

    /// Reads one key, after the read point. Values up to `uncounted_bytes_max` get no permit.
    ///
    /// A current key that is in memory usually needs no wait. All waits are boxed, so that the future stays
    /// small.
    ///
    /// Errors: DATA_CORRUPT with file and offset if the value is corrupt; OVERLOADED if there is no memory
    /// for it.
    pub async fn read_key(
        &self,
        request: &GetRequest,
        uncounted_bytes_max: u64,
        call: &CallContext,
    ) -> Result<KeyRead, CallError> {
        let Lookup {
            super_version,
            revision,
            entry,
        } = self.look_up(request, call).await?;
        let mut value = Bytes::new();
        let mut permit = None;
        if let Some(entry) = entry.as_ref().filter(|_| !request.keys_only) {
            let bytes = entry.original_len() as u64;
            if bytes > uncounted_bytes_max {
                permit = Some(match call.account.try_acquire(Purpose::Response, bytes) {
                    Some(permit) => permit,
                    None => Box::pin(self.wait_for_memory(bytes, call)).await?,
                });
            }
            let in_memory = super_version.try_read(entry, &request.key);
            value = match in_memory.map_err(|error| self.responder.store_error(&error))? {
                Some(value) => value,
                None => {
                    let pair = (request.key.clone(), entry.clone());
                    Box::pin(self.read_on_thread(super_version, pair, permit.clone(), call)).await?
                }
            };
        }
        Ok(KeyRead {
            revision,
            entry,
            value,
            permit,
        })
    }

    async fn look_up(&self, request: &GetRequest, call: &CallContext) -> Result<Lookup, CallError> {
        if request.revision != 0 {
            return Box::pin(self.look_up_past(request.key.clone(), request.revision, call)).await;
        }
        let super_version = self.store.super_version();
        let lookup = match super_version.index().try_get_at_revision(&request.key) {
            Ok(Some((revision, entry))) => Ok(Lookup {
                super_version,
                revision,
                entry,
            }),
            Ok(None) => {
                drop(super_version);
                let lookup = self.index_lookups.get(request.key.clone());
                let lookup = Box::pin(call.wait_for("a lookup in the index", lookup)).await?;
                lookup.map_err(|_| errors::stopping(&self.responder.name))?
            }
            Err(error) => Err(error),
        };
        lookup.map_err(|error| self.responder.store_error(&error.into()))
    }

    async fn look_up_past(&self, key: Bytes, revision: u64, call: &CallContext) -> Result<Lookup, CallError> {
        let read = self.read_at(revision, call, move |view, past| {
            Ok((view.state().revision, HistoryReader::new(view).get(&key, past)?))
        });
        let (super_version, (revision, entry)) = read.await?;
        Ok(Lookup {
            super_version,
            revision,
            entry,
        })
    }

    /// Waits for the memory of a value. Meanwhile the read keeps GC from deleting files, like a scan.
    async fn wait_for_memory(&self, bytes: u64, call: &CallContext) -> Result<Permit, CallError> {
        let reserving = async {
            if call.dialect.retries_only_unavailable {
                call.reserve_until_deadline(Purpose::Response, bytes).await
            } else {
                call.reserve(bytes).await
            }
        };
        let pin = self.store.reader_pins().register("response");
        let reserved = pin.handle().unless_revoked(reserving).await;
        reserved.map_err(|_| revoked_error(call))?
    }

    async fn read_on_thread(
        &self,
        super_version: Arc<SuperVersion>,
        (key, entry): (Bytes, IndexEntry),
        permit: Option<Permit>,
        call: &CallContext,
    ) -> Result<Bytes, CallError> {
        let account = call.account.clone();
        // The thread holds the permits, because it continues if the client disconnects.
        let read = move || {
            let compressed_bytes = entry.read_bytes() - entry.original_len() as u64;
            let _compressed = account.charge(Purpose::Response, compressed_bytes);
            (super_version.read(&entry, &key), permit)
        };
        let (value, _permit) = self.readers.run(call, read).await?;
        value.map_err(|error| self.responder.store_error(&error))
    }
}
