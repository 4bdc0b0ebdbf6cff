//! Passes large responses to the connection in chunks, and releases their memory after the last chunk. (I12)

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;
use tonic::{Code, Status};

use super::admission::Permit;
use crate::metrics::calls::CallMetrics;

/// Size of the chunks of a large response.
pub const CHUNK_BYTES: usize = 128 << 10;

/// Number of chunks of a response that the connection has taken, in the extensions of the response: a client
/// that reads slowly makes progress.
#[derive(Debug, Clone, Default)]
pub struct SentChunks(Arc<AtomicU64>);

impl SentChunks {
    /// Returns the number.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts one chunk.
    pub fn add(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Body of a large response, split into chunks. Releases its permit after the last chunk.
///
/// The connection buffers a complete frame as soon as its window has one free byte. Small chunks limit these
/// buffers to about the size of the window.
pub struct ChunkedBody {
    inner: Body,
    rest: Bytes,
    _permit: Option<Permit>,
    sent: SentChunks,
    /// The call that ends with the response.
    call: Option<CallMetrics>,
}

impl ChunkedBody {
    /// Wraps `inner`. `call` ends with the trailers.
    pub fn new(inner: Body, permit: Option<Permit>, call: Option<CallMetrics>) -> Self {
        Self {
            inner,
            rest: Bytes::new(),
            _permit: permit,
            sent: SentChunks::default(),
            call,
        }
    }

    /// Counts the chunks in `sent`.
    pub fn counted(self, sent: Option<SentChunks>) -> Self {
        Self {
            sent: sent.unwrap_or_default(),
            ..self
        }
    }
}

impl HttpBody for ChunkedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if this.rest.is_empty() {
            match ready!(Pin::new(&mut this.inner).poll_frame(cx)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => this.rest = data,
                    Err(other) => {
                        if let (Some(trailers), Some(call)) = (other.trailers_ref(), this.call.take()) {
                            call.finish(
                                Status::from_header_map(trailers).map_or(Code::Ok, |status| status.code()),
                            );
                        }
                        return Poll::Ready(Some(Ok(other)));
                    }
                },
                other => return Poll::Ready(other),
            }
        }
        this.sent.add();
        let chunk = this.rest.split_to(this.rest.len().min(CHUNK_BYTES));
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.rest.is_empty() && self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::default()
    }
}
