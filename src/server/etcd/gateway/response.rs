//! Sends the messages of a gRPC response as JSON, while the service produces them.

use bytes::{Buf, Bytes, BytesMut};
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost_reflect::MethodDescriptor;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Response};
use tonic::{Code, Status};

use super::errors::stream_error_body;
use super::json::JsonEncoder;
use crate::server::admission::{PREFIX_BYTES, Permit};
use crate::server::chunked_body::ChunkedBody;

/// Returns the body with the messages of `response`. Each message of a stream is a line with a field `result`.
///
/// Waits for the first message. Errors: the call has failed before it. A later error is the last line of the body.
pub async fn json_body(method: &MethodDescriptor, response: Response<Body>) -> Result<Body, Status> {
    check_status(response.headers())?;
    let permit = response.extensions().get::<Permit>().cloned();
    let mut body = JsonBody {
        method: method.clone(),
        messages: MessageReader {
            body: Some(response.into_body()),
            received: Bytes::new(),
        },
        current: None,
    };
    let first = body.next_chunk().await?.unwrap_or_default();
    if !method.is_server_streaming() && body.current.is_none() {
        // As in etcd, a small response has a `Content-Length`.
        return Ok(Body::new(Full::from(first)));
    }
    let rest = stream::unfold(Some(body), |body| async {
        let mut body = body?;
        match body.next_chunk().await {
            Ok(chunk) => Some((chunk?, Some(body))),
            Err(status) => Some((stream_error_body(&status), None)),
        }
    });
    let chunks = stream::iter([first]).chain(rest);
    let frames = chunks.map(|chunk| Ok::<_, Status>(Frame::data(Bytes::from(chunk))));
    Ok(Body::new(ChunkedBody::new(
        Body::new(StreamBody::new(frames)),
        permit,
        None,
    )))
}

struct JsonBody {
    method: MethodDescriptor,
    messages: MessageReader,
    /// The message that is being sent.
    current: Option<JsonEncoder>,
}

impl JsonBody {
    /// Returns the next chunk of the JSON; `None` after the last one.
    async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, Status> {
        let is_stream = self.method.is_server_streaming();
        let mut json = Vec::new();
        let mut current = if let Some(current) = self.current.take() {
            // Otherwise a client that reads fast would block a thread that Raft also needs.
            tokio::task::yield_now().await;
            current
        } else {
            let Some(message) = self.messages.next().await? else {
                return Ok(None);
            };
            if is_stream {
                json.extend_from_slice(b"{\"result\":");
            }
            JsonEncoder::new(self.method.output(), message)
        };
        if !current.write(&mut json)? {
            self.current = Some(current);
        } else if is_stream {
            json.extend_from_slice(b"}\n");
        }
        Ok(Some(json))
    }
}

/// The messages in the body of a gRPC response.
struct MessageReader {
    /// `None` after its end.
    body: Option<Body>,
    /// Received bytes of the next messages.
    received: Bytes,
}

impl MessageReader {
    /// Waits for the next message. Returns `None` after the last one. Errors: the status of the call, once.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some((prefix, rest)) = self.received.split_first_chunk::<PREFIX_BYTES>() {
                let len = (&prefix[1..]).get_u32() as usize;
                if rest.len() >= len {
                    self.received.advance(PREFIX_BYTES);
                    return Ok(Some(self.received.split_to(len)));
                }
            }
            let Some(body) = &mut self.body else {
                return Ok(None);
            };
            let result = match body.frame().await {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if self.received.is_empty() => {
                        self.received = data;
                        continue;
                    }
                    Ok(data) => {
                        // Copies the received bytes only once: the buffer grows in place.
                        let mut received = BytesMut::from(std::mem::take(&mut self.received));
                        received.extend_from_slice(&data);
                        self.received = received.freeze();
                        continue;
                    }
                    Err(trailers) => trailers.trailers_ref().map_or(Ok(()), check_status),
                },
                Some(Err(status)) => Err(status),
                None => Ok(()),
            };
            self.body = None;
            result?;
        }
    }
}

/// Returns the status in the headers or trailers of a gRPC response as an error, unless it is OK.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}
