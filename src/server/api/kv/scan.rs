//! Scans and etcd's `RangeStream`. Each reads one consistent state through a [`Cursor`], a message at a time
//! and only as fast as the client consumes them.
//!
//! A scan holds its cursor and three messages in memory: one being built, one queued, and one being sent.
//! Messages are about `scan_chunk_bytes` each, and a larger value gets its own message and permit.
//!
//! A scan that fits into one message is read on the async worker for as long as its rows are in memory. At
//! the first miss, it continues on a blocking thread, like a longer one.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use nezha_api::chunks::{COPIED_BYTES_MAX, ChunkEncoder};
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::{KeyValue, RangeRequest, RangeResponse};
use nezha_api::v1::{KeyMetadata, Row, ScanRequest, ScanResponse};
use nezha_connection::memory::{Account, Permit, Purpose, grpc_body};
use nezha_store::index::{IndexError, ScanRange};
use nezha_store::txn::{CountCache, RangeError, check_revision, key_range};
use nezha_store::{Cursor, KeyScan, Loaded, PinRevoked, PinnedView, ReaderPin, Rest, SuperVersion};
use nezha_support::panics::spawn_isolated;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::{KvHandler, validate};
use crate::api::readers::revoked_error;
use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::scan_range;
use crate::gate::refusal::refusal_error;

#[cfg(feature = "testing")]
mod planted_bugs;

/// A large value may pin a read buffer of up to this many bytes, which it shares with other messages.
const READ_BYTES_MAX: u64 = 384 << 10;
/// Number of the fields `rows` of `ScanResponse` and `kvs` of `RangeResponse`.
const ROWS_FIELD: u32 = 2;
/// Number of the field `range_response` of `RangeStreamResponse`.
const RANGE_RESPONSE_FIELD: u32 = 1;

/// A part of an encoded message. The permit counts the whole message until its last part is sent.
struct MessagePart {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for MessagePart {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// What a call reads.
struct ScanPlan {
    range: ScanRange,
    /// The options, without the bounds.
    options: ScanRequest,
    /// The request of a `RangeStream`, and the cache of its counts; `None` for a scan of `nezha.v1`.
    range_stream: Option<(RangeRequest, Arc<CountCache>)>,
    super_version: Arc<SuperVersion>,
    pin: ReaderPin,
    _memory: Permit,
}

impl KvHandler {
    /// Starts a scan, and returns the body of its response.
    ///
    /// Errors: OVERLOADED if it receives no memory in time.
    pub async fn scan(self: &Arc<Self>, options: ScanRequest, call: CallContext) -> Result<Body, CallError> {
        let range = scan_range(&options)?;
        let is_stale = validate::is_stale(options.consistency)?;
        self.readiness.read_point(is_stale, &call).await?;
        self.readiness.check_applied(options.revision)?;
        let plan = ScanPlan {
            range,
            options,
            range_stream: None,
            _memory: self.reserve_scan(&call).await?,
            super_version: self.store.super_version(),
            pin: self.store.reader_pins().register("scan"),
        };
        Ok(self.spawn_scan(plan, call))
    }

    /// Starts a scan with the messages of etcd's `RangeStream`, in key order and without filters. The caller
    /// has waited for the read point.
    pub async fn range_stream(
        self: &Arc<Self>,
        request: RangeRequest,
        counts: Arc<CountCache>,
        call: CallContext,
    ) -> Result<Body, CallError> {
        self.readiness.check_applied(request.revision.cast_unsigned())?;
        let plan = ScanPlan {
            range: key_range(&request.key, &request.range_end),
            options: ScanRequest {
                revision: request.revision.cast_unsigned(),
                limit_rows: request.limit.max(0).cast_unsigned(),
                keys_only: request.keys_only,
                ..ScanRequest::default()
            },
            range_stream: Some((request, counts)),
            _memory: self.reserve_scan(&call).await?,
            super_version: self.store.super_version(),
            pin: self.store.reader_pins().register("scan"),
        };
        Ok(self.spawn_scan(plan, call))
    }

    /// Waits for the memory of a scan. `--admission-timeout` does not apply: Kubernetes starts hundreds of
    /// calls at once, and does not repeat them.
    ///
    /// Errors: OVERLOADED at the deadline of the caller. Without one, the wait outlasts the running scans.
    async fn reserve_scan(&self, call: &CallContext) -> Result<Permit, CallError> {
        let until = if call.deadline_stated {
            call.deadline
        } else {
            call.deadline + self.scan_lifetime
        };
        let bytes = call.account.thread_bytes();
        call.account
            .acquire_until(Purpose::Keys, bytes, Some(until))
            .await
    }

    /// Returns a body with the messages of `plan`, followed by the status.
    fn spawn_scan(self: &Arc<Self>, plan: ScanPlan, mut call: CallContext) -> Body {
        let expiry = Instant::now() + self.scan_lifetime;
        call.deadline = if call.deadline_stated {
            expiry.min(call.deadline)
        } else {
            expiry
        };
        // A graceful stop waits for the permit of the request.
        call.permit = None;
        let this = self.clone();
        let (queue, messages) = mpsc::channel(1);
        let task = spawn_isolated(async move {
            let mut sent_key = plan.options.resume_key.clone();
            let handle = plan.pin.handle();
            let sending = handle.unless_revoked(this.send_scan(plan, &call, &queue, &mut sent_key));
            let sent = tokio::select! {
                biased;
                () = queue.closed() => return Status::ok(""),
                sent = timeout_at(call.deadline, sending) => sent,
            };
            match sent {
                Ok(Ok(Ok(()))) => Status::ok(""),
                Ok(Ok(Err(error))) if Instant::now() < call.deadline => call.dialect.status(error),
                Ok(Err(PinRevoked)) => {
                    let mut error = revoked_error(&call);
                    error.resume_key = Some(sent_key);
                    call.dialect.status(error)
                }
                // A new scan can resume after the last sent key.
                _ => call
                    .dialect
                    .status(errors::scan_expired(&this.responder.name, &sent_key)),
            }
        });
        let failed = || Status::internal("the task of the scan failed");
        let status = stream::once(task).map(move |end| Err(end.ok().flatten().unwrap_or_else(failed)));
        let parts = ReceiverStream::new(messages).flat_map(stream::iter);
        grpc_body(parts.map(|part| Ok(Bytes::from_owner(part))).chain(status))
    }

    /// Reads the range, and passes its messages to `queue`. `sent_key` receives the last key of each.
    async fn send_scan(
        self: &Arc<Self>,
        plan: ScanPlan,
        call: &CallContext,
        queue: &mpsc::Sender<Vec<MessagePart>>,
        sent_key: &mut Bytes,
    ) -> Result<(), CallError> {
        let mut scan = self.read_first_message(plan, call).await?;
        loop {
            if let Some(message) = scan.message.take() {
                // The caller notices if the client has disconnected.
                let _ = queue.send(message).await;
                sent_key.clone_from(&scan.last_key);
            }
            let Rest::Rows { value_len } = scan.rest else {
                return Ok(());
            };
            let mut long_value = None;
            if value_len > self.scan_chunk_bytes {
                // A scan that has sent rows cannot be rejected as overloaded.
                let reserved = call.reserve_until_deadline(Purpose::Response, value_len).await;
                long_value =
                    Some(reserved.map_err(|_| errors::scan_expired(&self.responder.name, sent_key))?);
            }
            // The thread holds the permits, because it continues if the client disconnects.
            let next = move |is_canceled: &dyn Fn() -> bool| {
                let _long_value = long_value;
                planted!("scan-two-revisions" => scan.continue_in_newest_state());
                scan.read_message(usize::MAX, is_canceled).map(|()| scan)
            };
            scan = self.readers.run_reserved(next).await??;
        }
    }

    /// Pins the state, and reads the first message unless it needs a permit.
    async fn read_first_message(
        self: &Arc<Self>,
        plan: ScanPlan,
        call: &CallContext,
    ) -> Result<RunningScan, CallError> {
        let (kv, account) = (self.clone(), call.account.clone());
        let turn = self.readers.turn(call).await;
        let view = match turn {
            Some(_) => PinnedView::of_nonblocking(plan.super_version.clone()),
            None => Err(IndexError::WouldBlock),
        };
        if let Err(IndexError::WouldBlock) = view {
            drop(turn);
            let read = move |is_canceled: &dyn Fn() -> bool| {
                let view = PinnedView::of(plan.super_version.clone());
                RunningScan::new(kv, account, plan, view)?.read_first_message(is_canceled)
            };
            return self.readers.run_reserved(read).await?;
        }
        let mut scan = RunningScan::new(kv, account, plan, view)?;
        if scan.try_read_short()? {
            return Ok(scan);
        }
        drop(turn);
        let read = move |is_canceled: &dyn Fn() -> bool| scan.read_first_message(is_canceled);
        self.readers.run_reserved(read).await?
    }
}

/// A scan between two messages.
struct RunningScan {
    kv: Arc<KvHandler>,
    account: Account,
    plan: ScanPlan,
    view: Arc<PinnedView>,
    revision: u64,
    cursor: Cursor,
    /// The message that was read last, until it is queued, and what follows it.
    message: Option<Vec<MessagePart>>,
    rest: Rest,
    /// Number of rows so far.
    rows: u64,
    /// Key of the last row; initially the resume key of the request.
    last_key: Bytes,
}

impl ScanPlan {
    fn cursor(&self, view: Arc<PinnedView>, revision: u64) -> Cursor {
        // Zero means no limit.
        let limit = |stated| if stated == 0 { u64::MAX } else { stated };
        let scan = KeyScan {
            view,
            revision,
            range: self.range.clone(),
            rows_left: limit(self.options.limit_rows),
            bytes_left: limit(self.options.limit_bytes),
        };
        Cursor::scan(scan, self.options.keys_only)
    }
}

impl RunningScan {
    fn new(
        kv: Arc<KvHandler>,
        account: Account,
        plan: ScanPlan,
        view: Result<PinnedView, IndexError>,
    ) -> Result<Self, CallError> {
        let view = Arc::new(view.map_err(|error| kv.responder.store_error(&error.into()))?);
        let revision = check_revision(plan.options.revision, view.view().state()).map_err(refusal_error)?;
        Ok(Self {
            cursor: plan.cursor(view.clone(), revision),
            last_key: plan.options.resume_key.clone(),
            kv,
            account,
            plan,
            view,
            revision,
            message: None,
            rest: Rest::Rows { value_len: 0 },
            rows: 0,
        })
    }

    /// Reads the whole scan if it fits into one message and is in memory. Returns whether it has. Never
    /// blocks.
    fn try_read_short(&mut self) -> Result<bool, CallError> {
        let loaded = self.cursor.try_load(self.kv.scan_chunk_bytes);
        let Some(Loaded { bytes, rest }) = loaded.map_err(|error| self.kv.responder.store_error(&error))?
        else {
            return Ok(false);
        };
        // A `RangeStream` also counts the keys beyond its limit.
        if self.plan.range_stream.is_some() && rest == Rest::BeyondLimit {
            return Ok(false);
        }
        self.read_message(bytes as usize, &|| false).map(|()| true)
    }

    /// Reads the first message unless it needs a permit. Blocking.
    fn read_first_message(mut self, is_canceled: &dyn Fn() -> bool) -> Result<Self, CallError> {
        // The values may be in memory although the index was not.
        if !self.cursor.has_all_keys() {
            let keys = self.cursor.read_keys(is_canceled);
            keys.map_err(|error| self.kv.responder.store_error(&error.into()))?;
            if self.cursor.has_all_keys() && self.try_read_short()? {
                return Ok(self);
            }
        }
        let rest = self.cursor.rest(is_canceled);
        self.rest = rest.map_err(|error| self.kv.responder.store_error(&error))?;
        if !matches!(self.rest, Rest::Rows { value_len } if value_len > self.kv.scan_chunk_bytes) {
            self.read_message(usize::MAX, is_canceled)?;
        }
        Ok(self)
    }

    /// Encodes the next rows, of at most `expected_bytes`. Blocking, unless the cursor has loaded them.
    fn read_message(
        &mut self,
        expected_bytes: usize,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), CallError> {
        // Copies a small value while it is still in the processor cache.
        let mut rows = ChunkEncoder::new(expected_bytes, COPIED_BYTES_MAX);
        let mut shared_bytes = 0;
        // Cloning each key would cost an allocation.
        let mut last_key = self.last_key.to_vec();
        let rest = self
            .cursor
            .read_piece(self.kv.scan_chunk_bytes, is_canceled, |pair, value_bytes| {
                self.rows += 1;
                pair.key[..].clone_into(&mut last_key);
                if pair.value.len() > COPIED_BYTES_MAX {
                    shared_bytes = READ_BYTES_MAX;
                }
                match self.plan.range_stream {
                    Some(_) => rows.field(ROWS_FIELD, pair),
                    None => rows.field(ROWS_FIELD, to_row(pair, value_bytes)),
                }
            });
        self.last_key = last_key.into();
        self.rest = rest.map_err(|error| self.kv.responder.store_error(&error))?;
        let done = !matches!(self.rest, Rest::Rows { .. });
        let more = self.rest == Rest::BeyondLimit;
        let parts = match self.plan.range_stream {
            Some(_) if done => {
                rows.finish_nested_message(RANGE_RESPONSE_FIELD, &self.summary(more, is_canceled)?)
            }
            Some(_) => rows.finish_nested_message(RANGE_RESPONSE_FIELD, &RangeResponse::default()),
            None => rows.finish_message(&ScanResponse {
                header: Some(self.kv.responder.header(self.revision)),
                rows: Vec::new(),
                done,
                more,
                resume_key: self.last_key.clone(),
            }),
        };
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let permit = self.account.charge(Purpose::Response, bytes + shared_bytes);
        self.message = Some(Vec::from_iter(parts.into_iter().map(|bytes| MessagePart {
            bytes,
            _permit: permit.clone(),
        })));
        Ok(())
    }

    /// Returns the fields that only the last message of a `RangeStream` has.
    fn summary(&self, more: bool, is_canceled: &dyn Fn() -> bool) -> Result<RangeResponse, CallError> {
        let responder = &self.kv.responder;
        let view = self.view.view();
        let count = match &self.plan.range_stream {
            // Kubernetes makes one call for each page of a list. Without the cache, each would visit all
            // later keys.
            Some((request, counts)) if more => counts.count(request, self.revision, view, is_canceled),
            _ => Ok(self.rows),
        };
        let count = count.map_err(|error| match error {
            RangeError::Store(error) => responder.store_error(&error),
            _ => errors::timed_out(&responder.name, "the keys to be counted"),
        })?;
        Ok(RangeResponse {
            // Unlike in `nezha.v1`, a read of the past also reports the current revision.
            header: Some(responder.etcd_header(view.state().revision)),
            kvs: Vec::new(),
            more,
            count: count.cast_signed(),
        })
    }
}

/// Converts a key to its `nezha.v1` form. `value_bytes` is the size of its value, even if that was not read.
pub fn to_row(pair: KeyValue, value_bytes: u64) -> Row {
    let metadata = KeyMetadata {
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease,
        value_bytes: Some(value_bytes),
    };
    Row {
        key: pair.key,
        value: pair.value,
        metadata: Some(metadata),
    }
}
