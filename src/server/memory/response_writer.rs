//! Writes the messages of a gRPC response in small chunks, so that a large message is never held in memory as
//! a whole.
//!
//! tonic's encoder would copy each complete message into a buffer of the stream, and keep this buffer.

use bytes::{BufMut, Bytes};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use super::admission::PREFIX_BYTES;

/// Maximum size of a message in bytes. etcd's Go client accepts no larger one.
pub const RESPONSE_BYTES_MAX: usize = (2 << 30) - 1;
/// Size at which a chunk is passed to the connection.
const CHUNK_BYTES: usize = 32 << 10;

/// The body of a gRPC response, while it is written. Writes wait for the client, and fail if it has
/// disconnected.
pub struct ResponseWriter {
    chunks: mpsc::Sender<Result<Frame<Bytes>, Status>>,
    chunk: Vec<u8>,
    /// Bytes of the current message that were not written yet.
    unwritten_bytes: usize,
}

impl ResponseWriter {
    /// Also returns the body that the connection reads.
    pub fn new() -> (Self, Body) {
        let (chunks, receiver) = mpsc::channel(1);
        let writer = Self {
            chunks,
            chunk: Vec::new(),
            unwritten_bytes: 0,
        };
        (writer, Body::new(StreamBody::new(ReceiverStream::new(receiver))))
    }

    /// Starts a message of `len` bytes, at most [`RESPONSE_BYTES_MAX`].
    pub async fn start(&mut self, len: usize) -> Result<(), Status> {
        self.flush_if_full().await?;
        self.chunk.reserve(CHUNK_BYTES.min(PREFIX_BYTES + len));
        self.chunk.put_u8(0);
        self.chunk.put_u32(len as u32);
        self.unwritten_bytes = len;
        Ok(())
    }

    /// Continues the current message with a few bytes, which `encode` appends.
    pub fn write_with(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let before = self.chunk.len();
        encode(&mut self.chunk);
        self.unwritten_bytes = (self.unwritten_bytes + before)
            .checked_sub(self.chunk.len())
            .expect("the message length must equal its prefix");
    }

    /// Continues the current message. Copies `bytes`, so that the buffers of the connection do not keep them
    /// in memory.
    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), Status> {
        for bytes in bytes.chunks(CHUNK_BYTES) {
            self.flush_if_full().await?;
            self.write_with(|chunk| chunk.extend_from_slice(bytes));
        }
        Ok(())
    }

    async fn flush_if_full(&mut self) -> Result<(), Status> {
        if self.chunk.len() >= CHUNK_BYTES {
            self.flush().await?;
        }
        Ok(())
    }

    /// Passes all written bytes to the connection. Cancel-safe.
    pub async fn flush(&mut self) -> Result<(), Status> {
        if !self.chunk.is_empty() {
            let slot = self.chunks.reserve().await.map_err(|_| disconnected())?;
            slot.send(Ok(Frame::data(std::mem::take(&mut self.chunk).into())));
        }
        Ok(())
    }

    /// Waits until the client has disconnected.
    pub async fn closed(&self) -> Status {
        self.chunks.closed().await;
        disconnected()
    }

    /// Whether the current message is incomplete.
    pub fn has_partial_message(&self) -> bool {
        self.unwritten_bytes > 0
    }

    /// Ends the call with `status`. Within a message, resets the stream instead: the client would report only
    /// a truncated message, but it repeats the call after the reset. So the call must only read.
    pub async fn finish(mut self, status: Status) {
        let mut trailers = HeaderMap::new();
        let is_complete = !self.has_partial_message() && self.flush().await.is_ok();
        let end = if is_complete && status.add_header(&mut trailers).is_ok() {
            Ok(Frame::trailers(trailers))
        } else {
            Err(Status::unavailable(status.message()))
        };
        let _ = self.chunks.send(end).await;
    }
}

fn disconnected() -> Status {
    Status::cancelled("the client has disconnected")
}
