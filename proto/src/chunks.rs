//! Encodes a gRPC message as a list of chunks, so that large values reach the socket without being copied.
//! tonic's own encoder would copy each message into a single buffer.

use std::mem::take;
use std::task::Poll;

use bytes::{BufMut, Bytes};
use futures::{Stream, StreamExt, stream};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::codec::field_len;
use crate::etcd::{KeyValue, RangeResponse};
use crate::peer::{AppendRequest, Entry, SnapshotChunk, SnapshotPart, entry, snapshot_part};
use crate::v1::{GetResponse, PipelineResponse, Row, pipeline_response};

/// Size of the longest value that is copied, in bytes. For a longer one, a separate frame costs less.
pub const COPIED_BYTES_MAX: usize = 32 << 10;
/// Size of a chunk with copied values, in bytes: the largest frame that the Rust client accepts.
pub const CHUNK_BYTES: usize = 256 << 10;
/// A stream encodes its ready messages together until they have this size, in bytes.
const BATCH_BYTES: usize = 32 << 10;
/// Size of the prefix of a gRPC message, in bytes.
pub const PREFIX_BYTES: usize = 5;

/// A message whose long values can become chunks.
pub trait EncodeChunks: Message {
    /// Appends the fields of the message to `encoder`.
    fn encode_fields(self, encoder: &mut ChunkEncoder);
}

/// Collects the chunks of messages or fields. The chunk of a long value keeps the whole buffer of this value
/// in memory. All other chunks fill at least three quarters of their buffers.
pub struct ChunkEncoder {
    chunks: Vec<Bytes>,
    current: Vec<u8>,
    /// Expected size of `current` and of all later chunks.
    expected_bytes: usize,
    copied_bytes_max: usize,
}

impl ChunkEncoder {
    /// Creates an encoder for about `expected_bytes`, which copies values of up to `copied_bytes_max`.
    pub fn new(expected_bytes: usize, copied_bytes_max: usize) -> Self {
        Self {
            chunks: Vec::new(),
            current: Vec::new(),
            expected_bytes,
            copied_bytes_max,
        }
    }

    /// Appends `message` as the field with this number, which must be below 16.
    pub fn field(&mut self, number: u32, message: impl EncodeChunks) {
        let len = message.encoded_len();
        self.append(message, field_len(len), |chunk| start_field(number, len, chunk));
    }

    /// Appends bytes that are already encoded.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.reserve(bytes.len());
        self.current.extend_from_slice(bytes);
    }

    /// Returns the chunks of all that was appended, in order, and adds no gRPC prefix.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.end_chunk();
        self.chunks
    }

    /// Returns the chunks of one gRPC message with the fields of `message` and the appended ones.
    pub fn finish_message(self, message: &impl Message) -> Vec<Bytes> {
        let mut head = Vec::new();
        let mut chunks = self.finish();
        start_message(
            message.encoded_len() + chunks.iter().map(Bytes::len).sum::<usize>(),
            &mut head,
        );
        message.encode_raw(&mut head);
        chunks.insert(0, head.into());
        chunks
    }

    /// Like [`Self::finish_message`], but the gRPC message has all this in its only field, with this number.
    pub fn finish_nested_message(self, number: u32, message: &impl Message) -> Vec<Bytes> {
        let mut head = Vec::new();
        let mut chunks = self.finish();
        let len = message.encoded_len() + chunks.iter().map(Bytes::len).sum::<usize>();
        start_message(field_len(len), &mut head);
        start_field(number, len, &mut head);
        message.encode_raw(&mut head);
        chunks.insert(0, head.into());
        chunks
    }

    /// Appends the bytes of `start` and `message`, which have `len` bytes together.
    fn append(&mut self, message: impl EncodeChunks, len: usize, start: impl FnOnce(&mut Vec<u8>)) {
        if len <= self.copied_bytes_max {
            self.reserve(len);
            start(&mut self.current);
            message.encode_raw(&mut self.current);
        } else {
            start(&mut self.current);
            message.encode_fields(self);
        }
    }

    /// Copies the fields of `message`.
    fn copy(&mut self, message: &impl Message) -> &mut Self {
        message.encode_raw(&mut self.current);
        self
    }

    /// Appends a value as the field with this number. Protobuf omits an empty one.
    fn value(&mut self, number: u32, value: Bytes) {
        if value.len() > self.copied_bytes_max {
            start_field(number, value.len(), &mut self.current);
            self.end_chunk();
            self.push(value);
        } else if !value.is_empty() {
            self.reserve(field_len(value.len()));
            start_field(number, value.len(), &mut self.current);
            self.current.extend_from_slice(&value);
        }
    }

    fn reserve(&mut self, len: usize) {
        if self.current.len() + len > CHUNK_BYTES {
            self.end_chunk();
        }
        let expected = self
            .expected_bytes
            .min(CHUNK_BYTES)
            .saturating_sub(self.current.len());
        self.current.reserve(len.max(expected));
    }

    fn end_chunk(&mut self) {
        let chunk = take(&mut self.current);
        // The allocator would not shrink the buffer by less than half.
        if 4 * chunk.len() < 3 * chunk.capacity() {
            self.push(Bytes::copy_from_slice(&chunk));
        } else if !chunk.is_empty() {
            self.push(chunk.into());
        }
    }

    fn push(&mut self, chunk: Bytes) {
        self.expected_bytes = self.expected_bytes.saturating_sub(chunk.len());
        self.chunks.push(chunk);
    }
}

/// Appends the start of a field with `len` bytes of content.
pub fn start_field(number: u32, len: usize, chunk: &mut Vec<u8>) {
    encode_key(number, WireType::LengthDelimited, chunk);
    encode_varint(len as u64, chunk);
}

/// Appends the prefix of a gRPC message with `len` bytes.
pub fn start_message(len: usize, chunk: &mut Vec<u8>) {
    chunk.put_u8(0);
    chunk.put_u32(len as u32);
}

/// Returns the chunks of a gRPC body with `messages`. An error follows the chunks of all earlier messages.
/// Memory: 32 KiB and one message.
pub fn encode_stream<M: EncodeChunks, E>(
    messages: impl Stream<Item = Result<M, E>>,
) -> impl Stream<Item = Result<Bytes, E>> {
    let mut messages = Box::pin(messages.fuse());
    let batches = stream::poll_fn(move |cx| {
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut error = None;
        while bytes < BATCH_BYTES && error.is_none() {
            match messages.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(message))) => {
                    let len = message.encoded_len();
                    bytes += PREFIX_BYTES + len;
                    batch.push((message, len));
                }
                Poll::Ready(Some(Err(failed))) => error = Some(Err(failed)),
                pending_or_end if batch.is_empty() => return pending_or_end.map(|_| None),
                _ => break,
            }
        }
        let mut encoder = ChunkEncoder::new(bytes, COPIED_BYTES_MAX);
        for (message, len) in batch {
            encoder.append(message, PREFIX_BYTES + len, |chunk| start_message(len, chunk));
        }
        Poll::Ready(Some(encoder.finish().into_iter().map(Ok).chain(error)))
    });
    batches.flat_map(stream::iter)
}

// The numbers below are those of the fields in the .proto files.

impl EncodeChunks for Row {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        let value = take(&mut self.value);
        encoder.copy(&self).value(2, value);
    }
}

impl EncodeChunks for KeyValue {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        // The JSON gateway keeps the order of the fields.
        let value = take(&mut self.value);
        let lease = take(&mut self.lease);
        encoder.copy(&self).value(5, value);
        encoder.copy(&Self {
            lease,
            ..Self::default()
        });
    }
}

impl EncodeChunks for RangeResponse {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        let pairs = take(&mut self.kvs);
        encoder.copy(&self);
        pairs.into_iter().for_each(|pair| encoder.field(2, pair));
    }
}

impl EncodeChunks for GetResponse {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        let value = take(&mut self.value);
        encoder.copy(&self).value(3, value);
    }
}

impl EncodeChunks for PipelineResponse {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        match self.result.take() {
            Some(pipeline_response::Result::Get(get)) => encoder.copy(&self).field(6, get),
            result => _ = encoder.copy(&Self { result, ..self }),
        }
    }
}

impl EncodeChunks for AppendRequest {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        let entries = take(&mut self.entries);
        encoder.copy(&self);
        entries.into_iter().for_each(|entry| encoder.field(4, entry));
    }
}

impl EncodeChunks for Entry {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        match self.payload.take() {
            Some(entry::Payload::Command(command)) => encoder.copy(&self).value(3, command),
            payload => _ = encoder.copy(&Self { payload, ..self }),
        }
    }
}

impl EncodeChunks for SnapshotPart {
    fn encode_fields(self, encoder: &mut ChunkEncoder) {
        match self.part {
            Some(snapshot_part::Part::Chunk(chunk)) => encoder.field(2, chunk),
            part => _ = encoder.copy(&Self { part }),
        }
    }
}

impl EncodeChunks for SnapshotChunk {
    fn encode_fields(mut self, encoder: &mut ChunkEncoder) {
        let data = take(&mut self.data);
        encoder.copy(&self).value(2, data);
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use bytes::Buf;
    use futures::FutureExt;

    use super::*;

    fn encode<M: EncodeChunks>(messages: Vec<Result<M, ()>>) -> Vec<Result<Bytes, ()>> {
        encode_stream(stream::iter(messages))
            .collect()
            .now_or_never()
            .unwrap()
    }

    /// Checks messages with values of many sizes. Returns the number of values that were not copied.
    fn round_trip<M: EncodeChunks + Default + PartialEq + Debug>(message: impl Fn(Bytes) -> M) -> usize {
        let sizes = [
            0,
            1,
            COPIED_BYTES_MAX + 1,
            9,
            COPIED_BYTES_MAX,
            2 * CHUNK_BYTES,
            5,
        ];
        let values = || sizes.map(|size| Bytes::from(vec![size as u8; size]));
        let sent = values();
        let addresses = sent.each_ref().map(|value| value.as_ptr_range());
        let chunks = Vec::from_iter(encode(sent.map(&message).map(Ok).into()).into_iter().flatten());
        let mut body = Bytes::from(chunks.concat());
        for value in values() {
            assert_eq!(body.get_u8(), 0);
            let len = body.get_u32() as usize;
            assert!(M::decode(body.split_to(len)).unwrap() == message(value));
        }
        assert!(body.is_empty());
        chunks
            .iter()
            .filter(|chunk| addresses.contains(&chunk.as_ptr_range()))
            .count()
    }

    fn get(value: Bytes) -> PipelineResponse {
        let get = GetResponse {
            value,
            metadata: Some(Default::default()),
            ..Default::default()
        };
        PipelineResponse {
            id: 7,
            result: Some(pipeline_response::Result::Get(get)),
            ..Default::default()
        }
    }

    fn append(payload: entry::Payload) -> AppendRequest {
        let entry = Entry {
            log_id: Some(Default::default()),
            payload: Some(payload),
        };
        AppendRequest {
            entries: vec![entry; 10],
            purge_limit: 3,
            ..Default::default()
        }
    }

    #[test]
    fn long_values_are_not_copied() {
        let row = |value| Row {
            key: "k".into(),
            value,
            metadata: None,
        };
        let pair = |value| KeyValue {
            value,
            lease: 4,
            ..Default::default()
        };
        let range = |value| RangeResponse {
            kvs: vec![pair(value)],
            count: 1,
            ..Default::default()
        };
        let chunk = |data| {
            snapshot_part::Part::Chunk(SnapshotChunk {
                number: 1,
                data,
                checksum: 2,
            })
        };
        assert_eq!([round_trip(row), round_trip(range), round_trip(get)], [2; 3]);
        assert_eq!(
            round_trip(|data| SnapshotPart {
                part: Some(chunk(data))
            }),
            2
        );
        assert_eq!(round_trip(|value| append(entry::Payload::Command(value))), 20);
        assert_eq!(round_trip(|value| append(entry::Payload::Membership(value))), 0);
    }

    #[test]
    fn short_messages_share_a_chunk_before_an_error() {
        let chunks = encode(vec![Ok(get("a".into())), Ok(get("b".into())), Err(())]);
        assert!(matches!(chunks[..], [Ok(_), Err(())]));
    }
}
