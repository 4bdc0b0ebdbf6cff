//! Point reads, on this node or forwarded to the leader.

use std::sync::Arc;

use bytes::Bytes;
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::errors::{self, LeaderHint};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::{GetRequest, GetResponse, KeyMetadata};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::transport::Channel;
use tonic::{Request, Status};
use tower::util::MapResponse;

use super::KvStore;
use crate::server::admission::{AdmittedBody, MessageLimit, Messages, Permit, PermitSlot};
use crate::server::call_context::CallContext;
use crate::server::forward::CallKind;
use crate::storage::SuperVersion;
use crate::storage::index::IndexEntry;

/// Values up to this size are not counted, because the limit of streams per connection is sufficient; larger ones are
/// counted.
pub const UNCOUNTED_BYTES_MAX: u64 = 16 << 10;

/// Returns the metadata of a key.
pub fn metadata(entry: &IndexEntry) -> KeyMetadata {
    KeyMetadata {
        create_revision: entry.create_revision,
        mod_revision: entry.mod_revision,
        version: entry.version,
        lease: entry.lease,
    }
}

/// Never happens with a correct leader, because no value is that large.
fn response_too_large(actual: u64, limit: u64) -> Status {
    Status::out_of_range(format!("response too large: {actual} bytes, limit {limit}"))
}

/// Result of [`KvStore::try_read`].
pub enum TryRead {
    /// The read is complete.
    Done(AdmittedResponse),
    /// The read must wait for the disk or for the budget of responses. Contains the index entry, if it was in memory.
    Blocked(Option<IndexEntry>),
}

/// Response to a Get, with the permit for the bytes of its value.
#[derive(Debug)]
pub struct AdmittedResponse {
    /// The response contains all writes up to this revision, or newer ones.
    pub revision: u64,
    /// The response. It has a header only if it comes from another member.
    pub response: GetResponse,
    /// Held until the response was sent.
    pub permit: Option<Permit>,
}

impl AdmittedResponse {
    fn absent(revision: u64) -> AdmittedResponse {
        AdmittedResponse {
            revision,
            response: GetResponse::default(),
            permit: None,
        }
    }

    fn found(revision: u64, about: KeyMetadata, value: Bytes, permit: Option<Permit>) -> AdmittedResponse {
        AdmittedResponse {
            // The key may have been written since.
            revision: revision.max(about.mod_revision),
            response: GetResponse {
                header: None,
                found: true,
                value,
                metadata: Some(about),
            },
            permit,
        }
    }
}

impl KvStore {
    /// Reads a key from the store of this node. Values up to `uncounted_bytes_max` are not counted.
    ///
    /// Errors: DATA_CORRUPT with file and offset if the value is corrupt; OVERLOADED if too many bytes of responses are
    /// in flight.
    pub async fn read(
        &self,
        request: GetRequest,
        revision: u64,
        uncounted_bytes_max: u64,
        call: &CallContext,
    ) -> Result<AdmittedResponse, Status> {
        let super_version = self.node.store.super_version();
        match self.try_read(&super_version, &request, revision, uncounted_bytes_max)? {
            TryRead::Done(response) => Ok(response),
            TryRead::Blocked(entry) => {
                let found = entry.map(|entry| (super_version, entry));
                self.read_blocked(found, request, revision, uncounted_bytes_max, call)
                    .await
            }
        }
    }

    /// Like [`KvStore::read`], but never waits.
    pub fn try_read(
        &self,
        super_version: &SuperVersion,
        request: &GetRequest,
        revision: u64,
        uncounted_bytes_max: u64,
    ) -> Result<TryRead, Status> {
        let in_memory = super_version.index().try_get(&request.key);
        let Some(found) = in_memory.map_err(|e| self.node.store_error(&e.into()))? else {
            return Ok(TryRead::Blocked(None));
        };
        let Some(entry) = found else {
            return Ok(TryRead::Done(AdmittedResponse::absent(revision)));
        };
        let about = metadata(&entry);
        if request.keys_only {
            return Ok(TryRead::Done(AdmittedResponse::found(
                revision,
                about,
                Bytes::new(),
                None,
            )));
        }
        let bytes = entry.value_len() as u64;
        let mut permit = None;
        if bytes > uncounted_bytes_max {
            permit = self.responses.try_acquire(bytes);
            if permit.is_none() {
                return Ok(TryRead::Blocked(Some(entry)));
            }
        }
        let value = super_version.try_read(&entry, &request.key);
        Ok(match value.map_err(|error| self.node.store_error(&error))? {
            Some(value) => TryRead::Done(AdmittedResponse::found(revision, about, value, permit)),
            None => TryRead::Blocked(Some(entry)),
        })
    }

    /// Completes a read for which [`KvStore::try_read`] returned [`TryRead::Blocked`]. `found` is the index entry, if it was in
    /// memory, and the SuperVersion from which it comes.
    pub async fn read_blocked(
        &self,
        found: Option<(Arc<SuperVersion>, IndexEntry)>,
        request: GetRequest,
        revision: u64,
        uncounted_bytes_max: u64,
        call: &CallContext,
    ) -> Result<AdmittedResponse, Status> {
        let found = match found {
            Some(found) => Some(found),
            None => self.look_up(request.key.clone(), call).await?,
        };
        let Some((super_version, entry)) = found else {
            return Ok(AdmittedResponse::absent(revision));
        };
        let about = metadata(&entry);
        if request.keys_only {
            return Ok(AdmittedResponse::found(revision, about, Bytes::new(), None));
        }
        let bytes = entry.value_len() as u64;
        let mut permit = None;
        if bytes > uncounted_bytes_max {
            permit = Some(self.responses.acquire(bytes, call.deadline).await?);
        }
        let in_memory = super_version.try_read(&entry, &request.key);
        let value = match in_memory.map_err(|error| self.node.store_error(&error))? {
            Some(value) => value,
            None => {
                let read = self.on_reader(call, move || super_version.read(&entry, &request.key));
                read.await?.map_err(|error| self.node.store_error(&error))?
            }
        };
        Ok(AdmittedResponse::found(revision, about, value, permit))
    }

    /// Counts the response to a forwarded call before it is read, because a slow client keeps it in the memory of this node. `slot`
    /// receives the permit.
    pub fn count_response(
        &self,
        channel: Channel,
        kind: CallKind,
        slot: PermitSlot,
        until: Instant,
    ) -> MapResponse<Channel, impl FnOnce(http::Response<Body>) -> http::Response<Body> + Clone + Send + use<>>
    {
        let limit = MessageLimit {
            messages: match kind {
                CallKind::Read => Messages::One,
                CallKind::Write => Messages::WriteResponse,
            },
            message_bytes_max: u64::from(u32::MAX),
            too_large: response_too_large,
            is_upload: false,
            uncounted_bytes_max: UNCOUNTED_BYTES_MAX,
            // Only a list of many keys can exceed the budget of responses.
            budget: self
                .responses
                .clone()
                .with_overflow(self.range_budget.large.clone()),
        };
        MapResponse::new(channel, move |response: http::Response<Body>| {
            response.map(|body| Body::new(AdmittedBody::new(body, limit, slot, until)))
        })
    }

    /// Forwards a Get to the leader.
    pub async fn forward_get(
        &self,
        leader: LeaderHint,
        call: &CallContext,
        message: GetRequest,
    ) -> Result<AdmittedResponse, Status> {
        let slot = PermitSlot::default();
        let send = async |channel: Channel, request: Request<GetRequest>| {
            let counted = self.count_response(channel, CallKind::Read, slot.clone(), call.deadline);
            let mut client = KvServiceClient::new(counted).max_decoding_message_size(MESSAGE_BYTES_MAX);
            client.get(request).await
        };
        let (sent, endpoint) = (Instant::now(), leader.endpoint.clone());
        let forwarding = self.node.forward(leader, call, CallKind::Read, message, send);
        let response = forwarding.await.map_err(|error| {
            // The deadline expired while the value was arriving from the leader. The client may have a faster connection to the leader.
            if Instant::now() >= call.deadline && slot.take().is_some() {
                return self.node.not_leader();
            }
            error
        })?;
        self.node.log_slow_forward(call.arrived, sent, &endpoint);
        let response = response.into_inner();
        Ok(AdmittedResponse {
            revision: response.header.as_ref().map_or(0, |header| header.revision),
            response,
            permit: slot.take(),
        })
    }

    /// Looks up a key whose part of the index is not in memory.
    async fn look_up(
        &self,
        key: Bytes,
        call: &CallContext,
    ) -> Result<Option<(Arc<SuperVersion>, IndexEntry)>, Status> {
        let found = tokio::time::timeout_at(call.deadline, self.index_lookups.get(key)).await;
        match found {
            Ok(Ok(found)) => found.map_err(|error| self.node.store_error(&error)),
            Ok(Err(_)) => Err(errors::stopping(&self.node.name)),
            Err(_) => Err(errors::timed_out(&self.node.name, "a lookup in the index")),
        }
    }

    /// Like [`KvStore::on_reader`], but ends at the deadline. `read` receives a function that returns true when the caller no longer
    /// waits.
    pub async fn on_cancelable_reader<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, Status> {
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let read = self.on_reader(call, move || read(&|| waiting.strong_count() == 0));
        let read = tokio::time::timeout_at(call.deadline, read).await;
        read.map_err(|_| errors::timed_out(&self.node.name, "the keys to be read"))?
    }

    /// Runs `read` on a blocking thread, when a reader slot is free.
    pub async fn on_reader<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let slot = tokio::time::timeout_at(call.deadline, self.readers.clone().acquire_owned());
        let Ok(Ok(slot)) = slot.await else {
            return Err(errors::timed_out(&self.node.name, "a free reader thread"));
        };
        let read = self.node.store.executor().spawn_blocking(move || {
            let _slot = slot;
            read()
        });
        read.await
            .map_err(|e| errors::internal(&self.node.name, &format!("the reader thread failed: {e}"), false))
    }
}
