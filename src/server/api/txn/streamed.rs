//! Streams the response to a large read while its values are still being read. This is possible because the
//! message length can be computed from the index entries alone. (I12)
//!
//! If a response cannot be finished once it has started, its stream is reset and the client retries the read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::chunks::{CHUNK_BYTES, ChunkEncoder};
use nezha_api::codec::field_len;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::{RangeResponse, ResponseHeader, TxnResponse};
use nezha_api::v1::BatchGetResponse;
use nezha_connection::memory::{ExpiredRead, Permit, Purpose, RESPONSE_BYTES_MAX, ResponseWriter};
use nezha_store::txn::{CommandResult, OperationResult, RangeRead, RangeResult, pair_bytes};
use nezha_store::{Cursor, PinHandle, PinRevoked, ReaderPin, Rest, StoreError, SuperVersion};
use nezha_support::panics::spawn_isolated;
use prost::Message;
use prost::encoding::{self, WireType};
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};

use super::TxnHandler;
use super::response::{ONE_ROW, inner_header};
use crate::api::kv::to_row;
use crate::api::readers::revoked_error;
use crate::gate::call_context::CallContext;

/// Memory of a response besides its keys and its largest value: a piece, and the batches of the
/// [`Cursor`]s of one range and of the gets.
const RESPONSE_OVERHEAD_BYTES: u64 = 1 << 20;
/// A read counts as the retry of an expired one if it arrives within this time after the reset.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

// Numbers of fields: `kvs` of `RangeResponse`, `rows` of `BatchGetResponse`, `responses` of `TxnResponse`,
// and `response_range` of `ResponseOp`.
const KVS_FIELD: u32 = 2;
const ROWS_FIELD: u32 = 2;
const RESPONSES_FIELD: u32 = 3;
const RESPONSE_RANGE_FIELD: u32 = 1;

/// The protobuf message as which a streamed response is encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ResponseType {
    /// `RangeResponse`; the transaction has exactly one range.
    Range,
    /// `TxnResponse`.
    Txn,
    /// `BatchGetResponse`, which has the keys of all ranges in one list.
    BatchGet,
}

impl ResponseType {
    /// Returns the encoded fields before and after the keys of a range, which take `kvs_len` bytes.
    fn fields_around(
        self,
        range: &RangeResult,
        header: ResponseHeader,
        kvs_len: usize,
    ) -> (Vec<u8>, Vec<u8>) {
        if self == ResponseType::BatchGet {
            return Default::default();
        }
        let first_fields = RangeResponse {
            header: Some(header),
            ..RangeResponse::default()
        };
        let last_fields = RangeResponse {
            more: range.more,
            count: range.count.cast_signed(),
            ..RangeResponse::default()
        };
        let mut before = Vec::new();
        let after = last_fields.encode_to_vec();
        if self == ResponseType::Txn {
            let range_len = first_fields.encoded_len() + kvs_len + after.len();
            for (field, len) in [
                (RESPONSES_FIELD, field_len(range_len)),
                (RESPONSE_RANGE_FIELD, range_len),
            ] {
                encoding::encode_key(field, WireType::LengthDelimited, &mut before);
                encoding::encode_varint(len as u64, &mut before);
            }
        }
        first_fields.encode_raw(&mut before);
        (before, after)
    }

    /// Encodes the next keys of `pairs` with their values. Blocking.
    fn encode_piece(self, pairs: &mut Cursor, bytes_max: u64) -> Result<(Vec<Bytes>, Rest), StoreError> {
        let mut piece = ChunkEncoder::new(CHUNK_BYTES, CHUNK_BYTES);
        let rest = pairs.read_piece(bytes_max, &|| false, |pair, value_len| match self {
            ResponseType::Range | ResponseType::Txn => piece.field(KVS_FIELD, pair),
            ResponseType::BatchGet => piece.field(ROWS_FIELD, to_row(pair, value_len)),
        })?;
        Ok((piece.finish(), rest))
    }
}

/// Rejects the first retry of an expired read. Go's gRPC library repeats a call after a reset only once, and
/// reports a second reset as a truncated message. After this error, etcd's client logs the cause and starts a
/// new call.
pub(super) fn reject_first_retry(call: &CallContext, read_hash: u64) -> Result<(), CallError> {
    let mut expired = call.account.expired_reads.lock();
    expired.retain(|read| read.expired_at.elapsed() < RETRY_DELAY_MAX);
    let Some(position) = expired.iter().position(|read| read.hash == read_hash) else {
        return Ok(());
    };
    Err(expired.swap_remove(position).error)
}

/// Records the error that [`reject_first_retry`] returns. The reset of a stream cannot state a cause.
fn record_expired(call: &CallContext, read_hash: u64, error: CallError) {
    let expired = ExpiredRead {
        hash: read_hash,
        expired_at: Instant::now(),
        error,
    };
    call.account.expired_reads.lock().push(expired);
}

impl TxnHandler {
    /// Starts to send the values of `result`, and returns the body of the response. `keys` counts its keys.
    /// `read_hash` identifies a retry of the request.
    ///
    /// Errors: OVERLOADED; LIMIT_EXCEEDED above 2 GiB. If a value is corrupt, the client is too slow, or
    /// the response loses its pin, the stream is reset.
    pub(super) async fn stream(
        self: &Arc<Self>,
        result: CommandResult,
        keys: Permit,
        response_type: ResponseType,
        read_hash: u64,
        mut call: CallContext,
    ) -> Result<Body, CallError> {
        // The response keeps GC from deleting files, like a scan.
        let pin = self.store.reader_pins().register("response");
        let handle = pin.handle();
        let expiry = Instant::now() + self.scan_lifetime;
        call.deadline = call.deadline.min(expiry);
        // The request is no longer in memory. Writes and a graceful stop wait for its permit.
        call.permit = None;
        let header = self.responder.etcd_header(result.revision);
        let head = match response_type {
            ResponseType::Range => Vec::new(),
            ResponseType::Txn => TxnResponse {
                header: Some(header),
                succeeded: result.txn.succeeded,
                responses: Vec::new(),
            }
            .encode_to_vec(),
            ResponseType::BatchGet => BatchGetResponse {
                header: Some(self.responder.header(result.revision)),
                rows: Vec::new(),
            }
            .encode_to_vec(),
        };
        // Runs on a blocking thread, because a million keys would delay Raft.
        let layout = move || {
            (
                ResponseLayout::new(result, pin, head, header, response_type),
                keys,
            )
        };
        let (layout, keys) = self.readers.run(&call, layout).await?;
        if layout.len > RESPONSE_BYTES_MAX {
            let text = format!(
                "response too large: {} bytes, limit {RESPONSE_BYTES_MAX}; read fewer keys, or use \
                 `keys_only`",
                layout.len
            );
            return Err(errors::refused(Reason::LimitExceeded, &text));
        }
        keys.resize(layout.pair_bytes);
        let bytes = RESPONSE_OVERHEAD_BYTES + layout.largest_value_bytes as u64;
        let reserving = call.reserve_until_deadline(Purpose::Response, bytes);
        let reserved = handle.unless_revoked(reserving).await;
        let values = reserved.map_err(|_| revoked_error(&call))??;
        // The Rust client waits beyond its stated deadline while bytes arrive. Other clients cancel the call
        // at their deadline.
        call.deadline = expiry;
        let (writer, body) = ResponseWriter::new(call.account.clone());
        spawn_isolated(
            self.clone()
                .send(layout, handle, writer, [keys, values], read_hash, call),
        );
        Ok(body)
    }

    /// Sends a response. Releases its memory and its files when it was sent, times out, or loses its pin.
    async fn send(
        self: Arc<Self>,
        layout: ResponseLayout,
        handle: PinHandle,
        mut writer: ResponseWriter,
        permits: [Permit; 2],
        read_hash: u64,
        call: CallContext,
    ) {
        let bytes = layout.len;
        let writing = handle.unless_revoked(self.write_layout(layout, &mut writer, permits, &call));
        let error = match timeout_at(call.deadline, writing).await {
            Ok(Ok(result)) => result.err(),
            Ok(Err(PinRevoked)) => {
                record_expired(&call, read_hash, revoked_error(&call));
                Some(revoked_error(&call))
            }
            Err(_) => {
                let address = &call.account.address;
                tracing::warn!(address, bytes, "streamed response timed out (--scan-lifetime)");
                if call.dialect.retries_only_unavailable {
                    let text = "the previous response to this read was not received within --scan-lifetime; \
                                retry, or use `limit`";
                    record_expired(&call, read_hash, errors::plain(Code::Unavailable, text));
                }
                Some(errors::timed_out(
                    &self.responder.name,
                    "a large response to be sent",
                ))
            }
        };
        writer
            .finish(error.map_or(Status::ok(""), |error| call.dialect.status(error)))
            .await;
    }

    async fn write_layout(
        &self,
        layout: ResponseLayout,
        writer: &mut ResponseWriter,
        permits: [Permit; 2],
        call: &CallContext,
    ) -> Result<(), CallError> {
        writer.start(layout.len).await?;
        writer.write(&layout.head).await?;
        let mut gets = layout.gets;
        let format = layout.response_type;
        for range in layout.ranges {
            writer.write(&range.before).await?;
            if let Some(mut pairs) = range.pairs {
                let mut rest = Rest::Rows { value_len: 0 };
                while rest != Rest::Nothing {
                    let writing =
                        self.write_piece(format, pairs, CHUNK_BYTES as u64, writer, permits.clone(), call);
                    (pairs, rest) = writing.await?;
                }
            } else {
                let writing = self.write_piece(format, gets, ONE_ROW, writer, permits.clone(), call);
                (gets, _) = writing.await?;
            }
            writer.write(&range.after).await?;
        }
        assert!(
            !writer.has_partial_message(),
            "the message length must equal its prefix"
        );
        Ok(())
    }

    /// Reads and sends the next rows of `pairs`, and returns the cursor.
    async fn write_piece(
        &self,
        format: ResponseType,
        mut pairs: Cursor,
        bytes_max: u64,
        writer: &mut ResponseWriter,
        permits: [Permit; 2],
        call: &CallContext,
    ) -> Result<(Cursor, Rest), CallError> {
        // The thread holds the permits, because it continues if the client disconnects.
        let read = move || (format.encode_piece(&mut pairs, bytes_max), pairs, permits);
        let (piece, pairs, _) = self.readers.run(call, read).await?;
        let (chunks, rest) = piece.map_err(|error| self.responder.store_error(&error))?;
        for chunk in chunks {
            // The writer copies a large value in parts, so that the timeout can free it.
            if chunk.len() > CHUNK_BYTES {
                writer.write(&chunk).await?;
            } else {
                writer.write_chunk(chunk).await?;
            }
        }
        Ok((pairs, rest))
    }
}

/// The parts of a response, without its values.
struct ResponseLayout {
    response_type: ResponseType,
    /// The encoded fields before the first range.
    head: Vec<u8>,
    ranges: Vec<RangeLayout>,
    /// One row for each range that is a get.
    gets: Cursor,
    /// `None` if there are no gets.
    _gets_pin: Option<Arc<ReaderPin>>,
    /// Size of the encoded message, in bytes.
    len: usize,
    /// Memory of the keys, in bytes.
    pair_bytes: u64,
    largest_value_bytes: usize,
}

/// The field `kvs` of a range, and the encoded fields around it.
struct RangeLayout {
    before: Vec<u8>,
    /// `None` for a get.
    pairs: Option<Cursor>,
    /// `None` if `pairs` reads no values, and so holds no SuperVersion.
    _pin: Option<Arc<ReaderPin>>,
    after: Vec<u8>,
}

impl ResponseLayout {
    fn new(
        result: CommandResult,
        pin: ReaderPin,
        head: Vec<u8>,
        header: ResponseHeader,
        response_type: ResponseType,
    ) -> Self {
        let files = result.super_version.zip(Some(Arc::new(pin)));
        let gets = result.txn.gets();
        let (super_version, gets_pin) = files.clone().filter(|_| !gets.is_empty()).unzip();
        let mut layout = Self {
            response_type,
            len: head.len(),
            head,
            ranges: Vec::new(),
            gets: Cursor::over_gets(gets, super_version),
            _gets_pin: gets_pin,
            pair_bytes: 0,
            largest_value_bytes: 0,
        };
        for operation in result.txn.operations {
            let is_get = operation.as_get().is_some();
            let OperationResult::Range {
                revision,
                keys_only,
                read: RangeRead::Done(selected),
            } = operation
            else {
                unreachable!("a read-only transaction has only ranges, and has read them")
            };
            let header = match response_type {
                ResponseType::Range => header,
                ResponseType::Txn | ResponseType::BatchGet => inner_header(revision),
            };
            layout.add(selected, is_get, header, files.clone().filter(|_| !keys_only));
        }
        layout
    }

    /// Adds a range. `files` is `None` if the response has only its keys.
    fn add(
        &mut self,
        selected: RangeResult,
        is_get: bool,
        header: ResponseHeader,
        files: Option<(Arc<SuperVersion>, Arc<ReaderPin>)>,
    ) {
        let (super_version, pin) = files.unzip();
        let mut kvs_len = 0;
        for pair @ (key, entry) in &selected.pairs {
            let value_len = super_version.as_ref().map_or(0, |_| entry.original_len());
            kvs_len += field_len(if self.response_type == ResponseType::BatchGet {
                let row = to_row(
                    entry.key_value(key.clone(), Bytes::new()),
                    entry.original_len() as u64,
                );
                // Protobuf omits an empty value.
                row.encoded_len() + if value_len > 0 { field_len(value_len) } else { 0 }
            } else {
                entry.key_value_len(key, value_len)
            });
            self.pair_bytes += pair_bytes(pair);
            self.largest_value_bytes = self.largest_value_bytes.max(value_len);
        }
        let (before, after) = self.response_type.fields_around(&selected, header, kvs_len);
        self.len += before.len() + kvs_len + after.len();
        let pairs = (!is_get).then(|| Cursor::over(selected.pairs, super_version));
        self.ranges.push(RangeLayout {
            before,
            pairs,
            _pin: pin,
            after,
        });
    }
}
