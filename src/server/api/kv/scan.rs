//! Scans and etcd's `RangeStream`. Each reads one consistent state through a [`Cursor`], a message at a time
//! and only as fast as the client consumes them.
//!
//! A scan holds its cursor and three messages in memory: one being built, one queued, and one being sent.
//! Messages are about `scan_chunk_bytes` each, and a larger value gets its own message and permit.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use nezha_api::chunks::{COPIED_BYTES_MAX, ChunkEncoder};
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::{RangeRequest, RangeResponse};
use nezha_api::v1::{ScanRequest, ScanResponse};
use nezha_connection::memory::{Account, Permit, Purpose, grpc_body};
use nezha_store::index::{IndexError, ScanRange};
use nezha_store::txn::{CountCache, RangeError, check_revision, key_range};
use nezha_store::{Cursor, KeyScan, PinRevoked, PinnedView, ReadTier, ReaderPin, Rest, StoreError};
use nezha_support::panics::spawn_isolated;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::piece::{Piece, RowFormat};
use super::{KvHandler, validate};
use crate::api::readers::{Steps, revoked_error};
use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::scan_range;
use crate::gate::refusal::refusal_error;

#[cfg(feature = "testing")]
mod planted_bugs;

/// A large value may pin a read buffer of up to this many bytes, which it shares with other messages.
const READ_BYTES_MAX: u64 = 384 << 10;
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
        let mut scan = self.start_scan(plan, call).await?;
        let mut steps = Steps::reserved(&self.readers);
        loop {
            planted!("scan-two-revisions" => scan.continue_in_newest_state());
            let message;
            (scan, message) = steps.run(call, scan, RunningScan::read_message).await?;
            if let Some(message) = message {
                // The caller notices if the client has disconnected.
                let _ = queue.send(message).await;
                sent_key.clone_from(&scan.last_key);
            }
            let Rest::Rows { value_bytes } = scan.rest else {
                return Ok(());
            };
            if value_bytes > self.scan_chunk_bytes {
                // A scan that has sent rows cannot be rejected as overloaded.
                let reserved = call.reserve_until_deadline(Purpose::Response, value_bytes).await;
                let expired = |_| errors::scan_expired(&self.responder.name, sent_key);
                scan.long_value = Some(reserved.map_err(expired)?);
            }
        }
    }

    /// Pins the state that the scan reads.
    async fn start_scan(
        self: &Arc<Self>,
        plan: ScanPlan,
        call: &CallContext,
    ) -> Result<RunningScan, CallError> {
        let super_version = self.store.super_version();
        let view = match PinnedView::of(super_version.clone(), ReadTier::Memory) {
            Err(IndexError::WouldBlock) => {
                let pin = move |_: &dyn Fn() -> bool| PinnedView::of(super_version, ReadTier::DISK);
                self.readers.run_reserved(pin).await?
            }
            view => view,
        };
        let view = Arc::new(view.map_err(|error| self.responder.store_error(&error.into()))?);
        let revision = check_revision(plan.options.revision, view.view().state()).map_err(refusal_error)?;
        Ok(RunningScan {
            kv: self.clone(),
            account: call.account.clone(),
            cursor: plan.cursor(view.clone(), revision),
            last_key: plan.options.resume_key.clone(),
            plan,
            view,
            revision,
            piece: None,
            long_value: None,
            rest: Rest::Nothing,
            rows: 0,
        })
    }
}

/// A scan between two steps.
struct RunningScan {
    kv: Arc<KvHandler>,
    account: Account,
    plan: ScanPlan,
    view: Arc<PinnedView>,
    revision: u64,
    cursor: Cursor,
    /// The rows of an unfinished message.
    piece: Option<Piece>,
    /// Counts the next value, if it is larger than a message.
    long_value: Option<Permit>,
    /// What follows the last step.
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
    /// Reads the next message; `None` if its value needs a permit first.
    fn read_message(&mut self, tier: ReadTier<'_>) -> Result<Option<Vec<MessagePart>>, StoreError> {
        let bytes_max = self.kv.scan_chunk_bytes;
        self.rest = self.cursor.rest(tier)?;
        let is_long = matches!(self.rest, Rest::Rows { value_bytes } if value_bytes > bytes_max);
        if is_long && self.long_value.is_none() {
            return Ok(None);
        }
        let piece = self.piece.get_or_insert_with(|| {
            let format = match self.plan.range_stream {
                Some(_) => RowFormat::Etcd,
                None => RowFormat::Native,
            };
            let expected_bytes = self.cursor.total_bytes().unwrap_or(u64::MAX) as usize;
            // Copies a small value while it is still in the processor cache.
            Piece::new(
                ChunkEncoder::new(expected_bytes, COPIED_BYTES_MAX),
                format,
                bytes_max,
            )
        });
        while piece.add_row(&mut self.cursor, tier)? {}
        self.rest = self.cursor.rest(tier)?;
        let rows = self.rows + piece.rows;
        let count = self.count(rows, tier)?;
        self.rows = rows;
        Ok(self.piece.take().map(|piece| self.finish_message(piece, count)))
    }

    /// Returns the `count` of a `RangeStream` that has returned this many `rows`.
    fn count(&self, rows: u64, tier: ReadTier<'_>) -> Result<u64, StoreError> {
        let (Some((request, counts)), Rest::BeyondLimit) = (&self.plan.range_stream, self.rest) else {
            return Ok(rows);
        };
        tier.allow_blocking()?;
        // Kubernetes makes one call for each page of a list. Without the cache, each would visit all later
        // keys.
        let count = counts.count(request, self.revision, self.view.view(), tier.is_canceled());
        count.map_err(|error| match error {
            RangeError::Store(error) => error,
            _ => IndexError::Canceled.into(),
        })
    }

    fn finish_message(&mut self, piece: Piece, count: u64) -> Vec<MessagePart> {
        if piece.rows > 0 {
            self.last_key = piece.last_key.into();
        }
        let responder = &self.kv.responder;
        let rows = piece.encoder;
        let done = !matches!(self.rest, Rest::Rows { .. });
        let more = self.rest == Rest::BeyondLimit;
        let parts = match self.plan.range_stream {
            Some(_) if done => {
                let summary = RangeResponse {
                    // Unlike in `nezha.v1`, a read of the past also reports the current revision.
                    header: Some(responder.etcd_header(self.view.view().state().revision)),
                    kvs: Vec::new(),
                    more,
                    count: count.cast_signed(),
                };
                rows.finish_nested_message(RANGE_RESPONSE_FIELD, &summary)
            }
            Some(_) => rows.finish_nested_message(RANGE_RESPONSE_FIELD, &RangeResponse::default()),
            None => rows.finish_message(&ScanResponse {
                header: Some(responder.header(self.revision)),
                rows: Vec::new(),
                done,
                more,
                resume_key: self.last_key.clone(),
            }),
        };
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let shared_bytes = if piece.value_len_max > COPIED_BYTES_MAX {
            READ_BYTES_MAX
        } else {
            0
        };
        let permit = self.account.charge(Purpose::Response, bytes + shared_bytes);
        self.long_value = None;
        Vec::from_iter(parts.into_iter().map(|bytes| MessagePart {
            bytes,
            _permit: permit.clone(),
        }))
    }
}
