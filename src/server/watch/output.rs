//! Writes the responses of a watch stream.
//!
//! tonic's encoder would copy each complete response into a buffer of the stream, and keep this buffer. This module passes the events,
//! which all watches share, to the connection in small chunks.

use bytes::{BufMut, Bytes};
use http_body::Frame;
use http_body_util::StreamBody;
use nezha_api::etcd::WatchResponse;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::HeaderMap;

use crate::server::admission::PREFIX_BYTES;
use crate::server::chunked_body::SentChunks;
use crate::watch::EncodedEvent;

/// Size at which a chunk is passed to the connection.
const CHUNK_BYTES: usize = 32 << 10;

/// The body of a gRPC response, while it is written. Writes wait for the client, and fail if it has disconnected.
pub(super) struct Output {
    chunks: mpsc::Sender<Result<Frame<Bytes>, Status>>,
    chunk: Vec<u8>,
    /// Bytes of the current message that were not written yet.
    missing: usize,
    pub(super) sent: SentChunks,
}

impl Output {
    /// Also returns the body that the connection reads.
    pub(super) fn new() -> (Self, Body) {
        let (chunks, receiver) = mpsc::channel(1);
        let output = Self {
            chunks,
            chunk: Vec::new(),
            missing: 0,
            sent: SentChunks::default(),
        };
        (output, Body::new(StreamBody::new(ReceiverStream::new(receiver))))
    }

    /// Starts a message with `response`. Events of `events_len` bytes must follow; the sum is below 4 GiB.
    pub(super) async fn start(&mut self, response: &WatchResponse, events_len: usize) -> Result<(), Status> {
        self.flush_if_full().await?;
        let len = response.encoded_len() + events_len;
        self.chunk.reserve(CHUNK_BYTES.min(PREFIX_BYTES + len));
        self.chunk.put_u8(0);
        self.chunk.put_u32(len as u32);
        response.encode_raw(&mut self.chunk);
        self.missing = events_len;
        Ok(())
    }

    /// Continues the current message.
    pub(super) async fn write(&mut self, events: &[EncodedEvent]) -> Result<(), Status> {
        for event in events {
            event.put_prefix(&mut self.chunk);
            for bytes in event.parts.iter().flat_map(|part| part.chunks(CHUNK_BYTES)) {
                self.flush_if_full().await?;
                self.chunk.extend_from_slice(bytes);
            }
            self.missing -= event.field_len();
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
    pub(super) async fn flush(&mut self) -> Result<(), Status> {
        if !self.chunk.is_empty() {
            let slot = self.chunks.reserve().await.map_err(|_| disconnected())?;
            slot.send(Ok(Frame::data(std::mem::take(&mut self.chunk).into())));
            self.sent.add();
        }
        Ok(())
    }

    /// Waits until the client has disconnected.
    pub(super) async fn closed(&self) -> Status {
        self.chunks.closed().await;
        disconnected()
    }

    /// Ends the call with `status`. Within a message, resets the stream instead: clients then watch again from their last revision.
    pub(super) async fn finish(mut self, status: Status) {
        let mut trailers = HeaderMap::new();
        let is_complete =
            self.missing == 0 && self.flush().await.is_ok() && status.add_header(&mut trailers).is_ok();
        let last = is_complete.then(|| Frame::trailers(trailers));
        let _ = self.chunks.send(last.ok_or(status)).await;
    }
}

fn disconnected() -> Status {
    Status::cancelled("the client has disconnected")
}
