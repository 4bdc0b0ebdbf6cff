//! Decodes a stream of responses straight from its HTTP/2 frames, so that a value within one frame is never
//! copied. tonic would first copy all frames into one buffer.

use std::collections::VecDeque;
use std::marker::PhantomData;
use std::mem::take;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use http_body_util::BodyExt;
use nezha_api::chunks::PREFIX_BYTES;
use nezha_transport::MemberChannel;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::http::{self, StatusCode};
use tonic::{Code, Response, Status, Streaming};
use tower::util::MapResponse;

type HttpResponse = http::Response<Body>;

/// The body of a response, in its extensions.
#[derive(Clone)]
struct HiddenBody(Arc<Mutex<Body>>);

/// Returns a channel for a generated client, which hides each body from tonic for [`Responses::of`].
pub(crate) fn hiding_bodies(
    channel: MemberChannel,
) -> MapResponse<MemberChannel, fn(HttpResponse) -> HttpResponse> {
    MapResponse::new(channel, |mut response| {
        if response.status() == StatusCode::OK {
            let body = HiddenBody(Arc::new(Mutex::new(take(response.body_mut()))));
            response.extensions_mut().insert(body);
        }
        response
    })
}

/// The messages of a streaming call.
pub(crate) struct Responses<A> {
    /// In a mutex only to be `Sync`, like tonic's stream.
    body: Mutex<Body>,
    received: Frames,
    /// Length of the next message, once its prefix was read.
    next_len: Option<usize>,
    len_max: usize,
    message: PhantomData<fn() -> A>,
}

impl<A: Message + Default> Responses<A> {
    /// Takes over a call on a channel from [`hiding_bodies`]. Messages may have up to `len_max` bytes.
    pub(crate) async fn of(
        response: Response<Streaming<A>>,
        len_max: usize,
    ) -> Result<Response<Self>, Status> {
        let (metadata, mut streaming, mut extensions) = response.into_parts();
        let Some(HiddenBody(body)) = extensions.remove() else {
            // tonic knows what each HTTP status means.
            streaming.message().await?;
            return Err(Status::unknown("the response has an unexpected HTTP status"));
        };
        let responses = Self {
            body: Mutex::new(take(&mut *body.lock())),
            received: Frames::default(),
            next_len: None,
            len_max,
            message: PhantomData,
        };
        Ok(Response::from_parts(metadata, responses, extensions))
    }

    /// Returns the next message. Don't call it again after `None` or an error. Cancel-safe.
    pub(crate) async fn message(&mut self) -> Result<Option<A>, Status> {
        loop {
            if let Some(message) = self.decode()? {
                return Ok(Some(message));
            }
            let trailers = match self.body.get_mut().frame().await.transpose()? {
                Some(frame) => match frame.into_data() {
                    Ok(data) => {
                        self.received.push(data);
                        continue;
                    }
                    Err(frame) => frame.into_trailers().unwrap_or_default(),
                },
                None => http::HeaderMap::new(),
            };
            return match Status::from_header_map(&trailers) {
                Some(status) if status.code() != Code::Ok => Err(status),
                None => Err(Status::unknown("the stream ended without a status")),
                _ if self.next_len.is_some() || self.received.has_remaining() => {
                    Err(Status::internal("the stream ended within a message"))
                }
                _ => Ok(None),
            };
        }
    }

    /// Returns the next message if all of it has arrived.
    fn decode(&mut self) -> Result<Option<A>, Status> {
        if self.next_len.is_none() && self.received.remaining() >= PREFIX_BYTES {
            if self.received.get_u8() != 0 {
                return Err(Status::internal("the response is compressed"));
            }
            let len = self.received.get_u32() as usize;
            if len > self.len_max {
                let text = format!("response too large: {len} bytes, limit {}", self.len_max);
                return Err(Status::out_of_range(text));
            }
            self.next_len = Some(len);
        }
        let Some(len) = self.next_len.take_if(|len| *len <= self.received.remaining()) else {
            return Ok(None);
        };
        let message = A::decode((&mut self.received).take(len));
        message
            .map(Some)
            .map_err(|error| Status::internal(error.to_string()))
    }
}

/// The unread data of some frames.
#[derive(Default)]
struct Frames {
    /// Empty only if there are no other frames.
    first: Bytes,
    others: VecDeque<Bytes>,
    others_len: usize,
}

impl Frames {
    fn push(&mut self, data: Bytes) {
        self.others_len += data.len();
        self.others.push_back(data);
        self.drop_read_frames();
    }

    fn drop_read_frames(&mut self) {
        while self.first.is_empty()
            && let Some(next) = self.others.pop_front()
        {
            self.others_len -= next.len();
            self.first = next;
        }
    }
}

impl Buf for Frames {
    fn remaining(&self) -> usize {
        self.first.len() + self.others_len
    }

    fn chunk(&self) -> &[u8] {
        &self.first
    }

    fn advance(&mut self, mut count: usize) {
        while count > self.first.len() && !self.first.is_empty() {
            count -= take(&mut self.first).len();
            self.drop_read_frames();
        }
        self.first.advance(count);
        self.drop_read_frames();
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        if len > self.first.len() {
            let mut copy = BytesMut::with_capacity(len);
            copy.put(self.take(len));
            return copy.freeze();
        }
        let bytes = self.first.split_to(len);
        self.drop_read_frames();
        bytes
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use http_body::Frame;
    use http_body_util::StreamBody;
    use nezha_api::chunks::start_message;
    use nezha_api::v1::Row;

    use super::*;

    fn row(value_len: usize) -> Row {
        Row {
            key: "key".into(),
            value: (0..value_len).map(|number| number as u8).collect(),
            metadata: Some(Default::default()),
        }
    }

    fn encode(rows: &[Row]) -> Bytes {
        let mut bytes = Vec::new();
        for row in rows {
            start_message(row.encoded_len(), &mut bytes);
            row.encode_raw(&mut bytes);
        }
        bytes.into()
    }

    /// Returns the responses in `bytes`, which arrive in frames of `frame_len` bytes and empty ones.
    fn responses(bytes: &Bytes, frame_len: usize) -> Responses<Row> {
        let frames = bytes
            .chunks(frame_len)
            .flat_map(|data| [bytes.slice_ref(data), Bytes::new()]);
        let mut trailers = http::HeaderMap::new();
        Status::ok("").add_header(&mut trailers).unwrap();
        let frames = frames.map(Frame::data).chain([Frame::trailers(trailers)]);
        let frames = Vec::from_iter(frames.map(Ok::<_, Status>));
        Responses {
            body: Mutex::new(Body::new(StreamBody::new(stream::iter(frames)))),
            received: Frames::default(),
            next_len: None,
            len_max: 1000,
            message: PhantomData,
        }
    }

    #[tokio::test]
    async fn messages_are_decoded_wherever_frames_end_and_values_within_a_frame_are_not_copied() {
        let rows = [row(300), Row::default(), row(0), row(1), row(200)];
        let bytes = encode(&rows);
        for frame_len in 1..=bytes.len() {
            let mut responses = responses(&bytes, frame_len);
            for row in &rows {
                let received = responses.message().await.unwrap().unwrap();
                assert_eq!(received, *row, "frames of {frame_len} bytes");
                if frame_len == bytes.len() && !row.value.is_empty() {
                    assert!(bytes.as_ptr_range().contains(&received.value.as_ptr()));
                }
            }
            assert_eq!(responses.message().await.unwrap(), None);
        }
    }

    #[tokio::test]
    async fn a_truncated_or_oversized_message_is_an_error() {
        let code = async |bytes: Bytes| responses(&bytes, 7).message().await.unwrap_err().code();
        for len in [3, 100] {
            assert_eq!(code(encode(&[row(300)]).slice(..len)).await, Code::Internal);
        }
        assert_eq!(code(encode(&[row(1000)])).await, Code::OutOfRange);
    }
}
