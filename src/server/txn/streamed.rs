//! Sends the response to a large read while it reads the values. The length of the message follows from the index entries. (I12)
//!
//! The member that the client has called reads the values, also if it is a follower. A response that has started can then only fail
//! with this member, and clients repeat a read after a broken connection.
//!
//! 1. The read is routed like all others. The leader confirms its leadership, and reads the keys. If keys and values exceed the smallest
//!    reservation, it stops, and returns [`stream_instead`] with its applied log index.
//! 2. [`TxnHandler::stream`] waits until this member has applied this index, and reads again.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::codec::field_len;
use nezha_api::errors::{self, Reason};
use nezha_api::etcd::{RangeResponse, ResponseHeader, TxnRequest, TxnResponse};
use nezha_tls::PROGRESS_TIMEOUT;
use prost::Message;
use prost::encoding::{self, WireType};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::Status;
use tonic::body::Body;

use super::TxnHandler;
use super::response::inner_header;
use crate::server::admission::Permit;
use crate::server::call_context::CallContext;
use crate::server::chunked_body::SentChunks;
use crate::server::etcd;
use crate::server::response_writer::{ResponseWriter, WRITTEN_BYTES_MAX};
use crate::storage::txn::{CommandResult, OperationResult, Pair, RangeRead, RangeResult, pair_bytes};
use crate::storage::{StoreError, SuperVersion, ValueReader, ValueRow};

/// Maximum memory for the values of all streamed responses, in bytes.
pub(super) const STREAMED_BYTES_MAX: u64 = 256 << 20;
/// Size of the encoded keys and values that a thread reads at a time, in bytes. The last value may exceed it.
const PIECE_BYTES: usize = 256 << 10;
/// Memory of a response besides its keys and two copies of its largest value: a piece, and the batches of its [`ValueReader`].
const RESPONSE_BYTES: u64 = 1 << 20;
/// Metadata of the error [`stream_instead`].
const LOG_INDEX: &str = "nezha-log-index";

// Numbers of fields: `kvs` of `RangeResponse`, `responses` of `TxnResponse`, and `response_range` of `ResponseOp`.
const KVS_FIELD: u32 = 2;
const RESPONSES_FIELD: u32 = 3;
const RESPONSE_RANGE_FIELD: u32 = 1;

/// The type of a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseType {
    /// `RangeResponse`; the transaction has exactly one range.
    Range,
    /// `TxnResponse`.
    Txn,
}

/// Returns the result of a read that must be streamed from a state that includes `log_index`. Clients do not receive it.
pub(super) fn stream_instead(log_index: u64) -> Status {
    let mut status = errors::refused(Reason::LimitExceeded, "response too large to forward");
    status.metadata_mut().insert(LOG_INDEX, log_index.into());
    status
}

/// Returns the log index of a [`stream_instead`]; `None` for other errors.
pub fn streamed_log_index(status: &Status) -> Option<u64> {
    status.metadata().get(LOG_INDEX)?.to_str().ok()?.parse().ok()
}

impl TxnHandler {
    /// Runs a valid read-only transaction on this member, when it has applied `log_index`. Returns the body of the response.
    ///
    /// Errors: TIMED_OUT if this member lags; OVERLOADED; LIMIT_EXCEEDED above 2 GiB; those of the transaction. If a value is corrupt or
    /// the client is too slow, the body ends with an error.
    pub async fn stream(
        self: Arc<Self>,
        request: TxnRequest,
        response_type: ResponseType,
        log_index: u64,
        call: CallContext,
    ) -> Result<Body, Status> {
        let (node, limits) = (&self.node, &self.kv.limits);
        let until = call.deadline.min(Instant::now() + limits.admission_timeout);
        match timeout_at(until, node.raft.wait_applied(log_index)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(errors::stopping(&node.name)),
            Err(_) => {
                return Err(errors::timed_out(
                    &node.name,
                    "its log to catch up with the leader's",
                ));
            }
        }
        let (result, key_permit) = self.read_txn(request, &call).await?;
        let header = node.etcd_header(result.revision);
        // A million keys would block a thread that Raft also needs.
        let layout = move || (Layout::new(result, header, response_type), key_permit);
        let (layout, mut key_permit) = self.kv.on_reader(&call, layout).await?;
        if layout.len > WRITTEN_BYTES_MAX {
            let text = format!(
                "response too large: {} bytes, limit {WRITTEN_BYTES_MAX}; use `limit` or `keys_only`",
                layout.len
            );
            return Err(errors::refused(Reason::LimitExceeded, &text));
        }
        if let Some(key_permit) = &mut key_permit {
            key_permit.shrink_to(layout.pair_bytes);
        }
        let bytes = RESPONSE_BYTES + 2 * layout.largest_value_bytes as u64;
        let permit = self.streamed.acquire(bytes, call.deadline).await?;
        let (writer, body) = ResponseWriter::new();
        tokio::spawn(self.send(layout, writer, permit.with(key_permit), call));
        Ok(body)
    }

    /// Sends a response. Releases its memory and its files when it was sent, or when the client is too slow.
    async fn send(
        self: Arc<Self>,
        layout: Layout,
        mut writer: ResponseWriter,
        permit: Permit,
        mut call: CallContext,
    ) {
        call.deadline = self.kv.scan_deadline(&call);
        let sent = writer.sent.clone();
        let too_slow = || {
            tracing::warn!("aborted a large response: its client reads too slowly");
            errors::timed_out(&self.node.name, "the client to read a large response")
        };
        let status = tokio::select! {
            biased;
            result = self.write(layout, &mut writer, permit, &call) => result.err().unwrap_or_else(|| Status::ok("")),
            () = sleep_until(call.deadline) => too_slow(),
            () = wait_stalled(&sent, PROGRESS_TIMEOUT) => too_slow(),
        };
        let status = if call.is_etcd {
            etcd::convert(status)
        } else {
            status
        };
        writer.finish(status).await;
    }

    async fn write(
        &self,
        layout: Layout,
        writer: &mut ResponseWriter,
        permit: Permit,
        call: &CallContext,
    ) -> Result<(), Status> {
        writer.start(layout.len).await?;
        writer.write(&layout.head).await?;
        for range in layout.ranges {
            writer.write(&range.before).await?;
            let mut pairs = range.pairs;
            while !pairs.is_done {
                // The thread holds the permit, because it continues if the client disconnects.
                let permit = permit.clone();
                let read = move || (pairs.next_piece(), pairs, permit);
                let piece;
                (piece, pairs, _) = self.kv.on_reader(call, read).await?;
                writer
                    .write(&piece.map_err(|error| self.node.store_error(&error))?)
                    .await?;
            }
            writer.write(&range.after).await?;
        }
        assert!(
            !writer.is_within_message(),
            "a message has the length in its prefix"
        );
        Ok(())
    }
}

/// Waits until the connection has taken no chunk for `timeout`, or up to twice as long.
async fn wait_stalled(sent: &SentChunks, timeout: Duration) {
    loop {
        let before = sent.get();
        sleep(timeout).await;
        if sent.get() == before {
            return;
        }
    }
}

/// The parts of a response, without its values.
struct Layout {
    /// The encoded fields before the first range.
    head: Vec<u8>,
    ranges: Vec<RangeLayout>,
    /// Size of the encoded message, in bytes.
    len: usize,
    /// Memory of the keys, in bytes.
    pair_bytes: u64,
    largest_value_bytes: usize,
}

/// The field `kvs` of a range, and the encoded fields around it.
struct RangeLayout {
    before: Vec<u8>,
    pairs: PairEncoder,
    after: Vec<u8>,
}

impl Layout {
    fn new(result: CommandResult, header: ResponseHeader, response_type: ResponseType) -> Self {
        let head = match response_type {
            ResponseType::Range => TxnResponse::default(),
            ResponseType::Txn => TxnResponse {
                header: Some(header),
                succeeded: result.txn.succeeded,
                responses: Vec::new(),
            },
        };
        let mut layout = Self {
            head: head.encode_to_vec(),
            ranges: Vec::new(),
            len: head.encoded_len(),
            pair_bytes: 0,
            largest_value_bytes: 0,
        };
        for operation in result.txn.operations {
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
                ResponseType::Txn => inner_header(revision),
            };
            let values = result.super_version.clone().filter(|_| !keys_only);
            layout.add(selected, header, values, response_type);
        }
        layout
    }

    /// Adds a range. `values`: the files of its values; `None` if the response has only its keys.
    fn add(
        &mut self,
        selected: RangeResult,
        header: ResponseHeader,
        values: Option<Arc<SuperVersion>>,
        response_type: ResponseType,
    ) {
        let mut kvs_len = 0;
        for pair @ (key, entry) in &selected.pairs {
            let value_len = values.as_ref().map_or(0, |_| entry.value_len());
            kvs_len += field_len(entry.key_value_len(key, value_len));
            self.pair_bytes += pair_bytes(pair);
            self.largest_value_bytes = self.largest_value_bytes.max(value_len);
        }
        let first_fields = RangeResponse {
            header: Some(header),
            ..RangeResponse::default()
        };
        let last_fields = RangeResponse {
            more: selected.more,
            count: selected.count.cast_signed(),
            ..RangeResponse::default()
        };
        let (mut before, after) = (Vec::new(), last_fields.encode_to_vec());
        if response_type == ResponseType::Txn {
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
        self.len += before.len() + kvs_len + after.len();
        let pairs = PairEncoder {
            is_done: selected.pairs.is_empty(),
            unread: selected.pairs.into_iter(),
            reader: values.map(ValueReader::new),
        };
        self.ranges.push(RangeLayout { before, pairs, after });
    }
}

/// Reads the values of a range, and encodes the items of its field `kvs`.
struct PairEncoder {
    unread: std::vec::IntoIter<Pair>,
    /// `None` if the response has only keys.
    reader: Option<ValueReader>,
    is_done: bool,
}

impl PairEncoder {
    /// Encodes about [`PIECE_BYTES`]. Blocking.
    fn next_piece(&mut self) -> Result<Vec<u8>, StoreError> {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        while piece.len() < PIECE_BYTES {
            let item = match &mut self.reader {
                Some(reader) => reader.next_of(&mut self.unread)?.map(ValueRow::into_key_value),
                None => self
                    .unread
                    .next()
                    .map(|(key, entry)| entry.key_value(key, Bytes::new())),
            };
            let Some(item) = item else {
                self.is_done = true;
                break;
            };
            piece.reserve_exact(field_len(item.encoded_len()));
            encoding::message::encode(KVS_FIELD, &item, &mut piece);
        }
        Ok(piece)
    }
}
