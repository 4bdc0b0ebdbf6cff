//! Sends the response to a range, a batch get or a read-only transaction. A large one is streamed while its
//! values are still being read.
//!
//! If a response cannot be finished once it has started, its stream is reset and the client retries the read.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::chunks::CHUNK_BYTES;
use nezha_api::errors::{self, CallError, Reason};
use nezha_api::etcd::TxnRequest;
use nezha_connection::memory::{
    Admitted, ExpiredRead, PREFIX_BYTES, Permit, Purpose, RESPONSE_BYTES_MAX, ResponseWriter,
};
use nezha_store::{PinHandle, PinRevoked};
use nezha_support::panics::spawn_isolated;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::body::Body;
use tonic::{Code, Status};

use super::TxnHandler;
use super::layout::{ResponseLayout, ResponseType};
use super::read::hash_reads;
use crate::api::readers::{Steps, revoked_error};
use crate::gate::call_context::CallContext;

/// Memory of a response besides its keys and its largest value: a piece, and the batches of the cursors of
/// one range and of the gets.
const RESPONSE_OVERHEAD_BYTES: u64 = 1 << 20;
/// A read counts as the retry of an expired one if it arrives within this time after the reset.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The response to a range or a transaction.
pub enum TxnReply<A> {
    /// A message in memory.
    Whole(Admitted<A>),
    /// The chunks of a gRPC message in memory, and their permit.
    Encoded(Vec<Bytes>, Permit),
    /// The body of a large message, which is encoded while it is sent.
    Streamed(Body),
}

impl<A: Message + Default> TxnReply<A> {
    /// Decodes an encoded message if it `is_converted`, that is compressed or sent as JSON.
    pub fn decoded_if(self, is_converted: bool) -> Self {
        match self {
            TxnReply::Encoded(chunks, permit) if is_converted => {
                let message = A::decode(Bytes::from(chunks.concat()).slice(PREFIX_BYTES..));
                TxnReply::Whole(Admitted(
                    message.expect("this member has encoded it"),
                    Some(permit),
                ))
            }
            reply => reply,
        }
    }
}

/// A response whose values are being read, with the permits for its keys and its values.
struct PendingResponse {
    layout: ResponseLayout,
    _permits: [Permit; 2],
}

impl PendingResponse {
    async fn next_piece(
        self,
        steps: &mut Steps,
        call: &CallContext,
    ) -> Result<(Self, Vec<Bytes>), CallError> {
        steps
            .run(call, self, |response, tier| response.layout.read_piece(tier))
            .await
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
    /// Runs a read-only transaction without nested ones, after its read point.
    ///
    /// Errors: OVERLOADED; LIMIT_EXCEEDED above 2 GiB. A streamed response is reset if a value is corrupt,
    /// the client is too slow, or the response loses its pin.
    pub(super) async fn respond<A>(
        self: &Arc<Self>,
        request: TxnRequest,
        response_type: ResponseType,
        mut call: CallContext,
    ) -> Result<TxnReply<A>, CallError> {
        let read_hash = hash_reads(&request);
        reject_first_retry(&call, read_hash)?;
        let this = self.clone();
        // Part of the step that reads the keys, because a million of them would delay Raft.
        let lay_out = move |result| {
            // The response keeps GC from deleting files, like a scan.
            let pin = this.store.reader_pins().register("response");
            (
                pin.handle(),
                ResponseLayout::new(result, response_type, &this.responder, pin),
            )
        };
        let mut steps = Steps::pooled(&self.readers);
        let ((handle, layout), keys) = self.read_keys(request, &mut steps, &call, lay_out).await?;
        let expiry = Instant::now() + self.scan_lifetime;
        call.deadline = call.deadline.min(expiry);
        // The request is no longer in memory. Writes and a graceful stop wait for its permit.
        call.permit = None;
        if layout.len > RESPONSE_BYTES_MAX {
            let text = format!(
                "response too large: {} bytes, limit {RESPONSE_BYTES_MAX}; read fewer keys, or use \
                 `keys_only`",
                layout.len
            );
            return Err(errors::refused(Reason::LimitExceeded, &text));
        }
        keys.resize(layout.pair_bytes);
        let len = layout.len as u64;
        let held_bytes = if layout.is_whole() {
            len
        } else {
            layout.value_bytes_max
        };
        let bytes = held_bytes + len.min(RESPONSE_OVERHEAD_BYTES);
        let reserving = call.reserve_until_deadline(Purpose::Response, bytes);
        let reserved = handle.unless_revoked(reserving).await;
        let values = reserved.map_err(|_| revoked_error(&call))??;
        let response = PendingResponse {
            layout,
            _permits: [keys, values.clone()],
        };
        if response.layout.is_whole() {
            let (_, chunks) = response.next_piece(&mut steps, &call).await?;
            values.resize(len);
            return Ok(TxnReply::Encoded(chunks, values));
        }
        // The Rust client waits beyond its stated deadline while bytes arrive. Other clients cancel the call
        // at their deadline.
        call.deadline = expiry;
        let (writer, body) = ResponseWriter::new(call.account.clone());
        spawn_isolated(
            self.clone()
                .send(response, steps, handle, writer, read_hash, call),
        );
        Ok(TxnReply::Streamed(body))
    }

    /// Sends a response. Releases its memory and its files when it was sent, times out, or loses its pin.
    async fn send(
        self: Arc<Self>,
        response: PendingResponse,
        steps: Steps,
        handle: PinHandle,
        mut writer: ResponseWriter,
        read_hash: u64,
        call: CallContext,
    ) {
        let bytes = response.layout.len;
        let writing = handle.unless_revoked(write_pieces(response, steps, &mut writer, &call));
        let error = match timeout_at(call.deadline, writing).await {
            Ok(Ok(Ok(()))) => None,
            Ok(Ok(Err(error))) if Instant::now() < call.deadline => Some(error),
            Ok(Err(PinRevoked)) => {
                record_expired(&call, read_hash, revoked_error(&call));
                Some(revoked_error(&call))
            }
            _ => {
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
}

async fn write_pieces(
    mut response: PendingResponse,
    mut steps: Steps,
    writer: &mut ResponseWriter,
    call: &CallContext,
) -> Result<(), CallError> {
    writer.start(response.layout.len).await?;
    while !response.layout.is_done() {
        let chunks;
        (response, chunks) = response.next_piece(&mut steps, call).await?;
        for chunk in chunks {
            // The writer copies a large value in parts, so that the timeout can free it.
            if chunk.len() > CHUNK_BYTES {
                writer.write(&chunk).await?;
            } else {
                writer.write_chunk(chunk).await?;
            }
        }
    }
    assert!(
        !writer.has_partial_message(),
        "the message length must equal its prefix"
    );
    Ok(())
}
