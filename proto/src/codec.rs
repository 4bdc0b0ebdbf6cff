//! The gRPC codecs. They work like prost's, but allocate a message's encoded length up front, and limit how
//! much memory a decoded transaction may take.
//!
//! Unary calls use [`AnyCodec`], so that the code between the network and a handler is compiled once rather
//! than for each of about 80 methods.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use std::any::{Any, TypeId};
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use prost::encoding::encoded_len_varint;
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::field_count::{Lists, Nesting};
use crate::{SUBMESSAGES_MAX, errors};

/// Maximum number of fields in a request with one value. Clients send fewer than 20.
const VALUE_REQUEST_FIELDS_MAX: usize = 1024;

/// The path of a method with requests `Q` and responses `A`. `build.rs` defines one for each method.
pub struct Method<Q, A>(pub &'static str, PhantomData<fn(Q) -> A>);

impl<Q, A> Method<Q, A> {
    pub(crate) const fn new(path: &'static str) -> Self {
        Self(path, PhantomData)
    }
}

/// A message of any type. Cheap to clone.
#[derive(Clone)]
pub struct AnyMessage(Arc<dyn Encode>);

/// The part of [`Message`] that a trait object can have.
trait Encode: Any + Send + Sync {
    fn encoded_len(&self) -> usize;
    fn encode(&self, buffer: &mut dyn BufMut);
}

impl<M: Message + 'static> Encode for M {
    fn encoded_len(&self) -> usize {
        Message::encoded_len(self)
    }

    fn encode(&self, mut buffer: &mut dyn BufMut) {
        self.encode_raw(&mut buffer);
    }
}

impl AnyMessage {
    /// Erases the type of `message`.
    pub fn new(message: impl Message + 'static) -> Self {
        Self(Arc::new(message))
    }

    /// Decodes a message of the type `M`. Errors: as [`decode`].
    pub fn decode<M: Message + Default + 'static>(buffer: &mut dyn Buf) -> Result<Self, Status> {
        decode::<M>(buffer).map(Self::new)
    }

    /// Returns the length of the encoded message, in bytes.
    pub fn encoded_len(&self) -> usize {
        Encode::encoded_len(&*self.0)
    }

    /// Appends the encoded message to `buffer`.
    pub fn encode(&self, buffer: &mut dyn BufMut) {
        Encode::encode(&*self.0, buffer);
    }

    /// Returns the message, for a downcast.
    pub fn as_any(&self) -> &(dyn Any + Send + Sync) {
        &*self.0
    }

    /// Returns the message, or a copy if it is shared. Panics if its type is not `M`.
    pub fn downcast<M: Clone + Send + Sync + 'static>(self) -> M {
        let message: Arc<dyn Any + Send + Sync> = self.0;
        Arc::unwrap_or_clone(
            message
                .downcast()
                .expect("a method determines the types of its messages"),
        )
    }
}

/// A function that decodes one message.
pub type Decode<T = AnyMessage> = fn(&mut dyn Buf) -> Result<T, Status>;

/// Decodes all of `buffer`, which must be contiguous for a request.
///
/// Errors: INTERNAL without details for a malformed message, as in tonic. INVALID_REQUEST for a request
/// with lists and more than [`SUBMESSAGES_MAX`] submessages, and for a request with one value and more
/// than 1,024 fields. Other requests of clients have a low limit on their size.
pub fn decode<M: Message + Default + 'static>(buffer: &mut dyn Buf) -> Result<M, Status> {
    if buffer.remaining() > SUBMESSAGES_MAX
        && let Some(lists) = Lists::of(TypeId::of::<M>())
    {
        let count = lists.items.count(buffer.chunk(), SUBMESSAGES_MAX);
        check_submessages(count.map_err(|error| errors::invalid_request("message", &error.to_string()))?)?;
    }
    let malformed = |error: DecodeError| Status::internal(error.to_string());
    if buffer.remaining() > VALUE_REQUEST_FIELDS_MAX
        && let Some(nesting) = Nesting::of_value_request(TypeId::of::<M>())
    {
        let count = nesting
            .count(buffer.chunk(), VALUE_REQUEST_FIELDS_MAX)
            .map_err(malformed)?;
        if count > VALUE_REQUEST_FIELDS_MAX {
            let text = format!("has more than {VALUE_REQUEST_FIELDS_MAX} fields; send each field once");
            return Err(errors::invalid_request("message", &text).into());
        }
    }
    M::decode(buffer).map_err(malformed)
}

/// Codec that encodes an [`AnyMessage`], and decodes with a function.
pub struct AnyCodec<T = AnyMessage>(pub Decode<T>);

impl<T: Send + 'static> Codec for AnyCodec<T> {
    type Encode = AnyMessage;
    type Decode = T;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self(self.0)
    }

    fn decoder(&mut self) -> Self {
        Self(self.0)
    }
}

impl<T> Encoder for AnyCodec<T> {
    type Item = AnyMessage;
    type Error = Status;

    fn encode(&mut self, message: AnyMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Without this, the buffer grows several times while a large message is encoded, and each time copies
        // its content.
        buffer.reserve(message.encoded_len());
        message.encode(buffer);
        Ok(())
    }
}

impl<T> Decoder for AnyCodec<T> {
    type Item = T;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<T>, Status> {
        self.0(buffer).map(Some)
    }
}

/// Codec of streams, and of the generated clients and servers. Encodes messages `T` and decodes messages `U`.
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Message + Default + 'static> Codec for SizedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = AnyCodec<U>;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> AnyCodec<U> {
        AnyCodec(decode)
    }
}

impl<T: Message, U> Encoder for SizedCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.reserve(message.encoded_len());
        message.encode_raw(buffer);
        Ok(())
    }
}

/// Returns the size of a protobuf field with `len` bytes of content and a number below 16.
pub fn field_len(len: usize) -> usize {
    len.saturating_add(encoded_len_varint(len as u64))
        .saturating_add(1)
}

/// Checks the number of submessages in a request. Errors: INVALID_REQUEST above [`SUBMESSAGES_MAX`].
pub fn check_submessages(count: usize) -> Result<(), errors::CallError> {
    if count > SUBMESSAGES_MAX {
        let text = format!("has more than {SUBMESSAGES_MAX} submessages; split the transaction");
        return Err(errors::invalid_request("message", &text));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use prost::encoding::bytes::encode;
    use tonic::Code;

    use super::*;
    use crate::v1::PipelineRequest;

    #[test]
    fn a_batch_with_too_many_items_is_refused_before_it_is_decoded() {
        let empty_items = [0x0a, 0].repeat(SUBMESSAGES_MAX + 1);
        decode::<crate::v1::BatchGetRequest>(&mut &empty_items[..]).unwrap_err();
        decode::<crate::v1::BatchWriteRequest>(&mut &empty_items[..]).unwrap_err();
    }

    /// Regression: puts with a million unknown fields each caused an election.
    #[test]
    fn a_request_with_one_value_cannot_have_many_fields() {
        // Returns the error for a pipelined request with `content` in this path of field numbers.
        let error_of = |path: &[u32], content: &Vec<u8>| {
            let message = path.iter().rev().fold(content.clone(), |inner, number| {
                let mut outer = Vec::new();
                encode(*number, &inner, &mut outer);
                outer
            });
            decode::<PipelineRequest>(&mut &message[..])
                .err()
                .map(|status| status.code())
        };
        let unknown_fields = [0x78, 0].repeat(2000);
        let group = [&[0x7b][..], &unknown_fields, &[0x7c]].concat();
        for content in [&unknown_fields, &group] {
            for path in [&[][..], &[3], &[3, 3], &[4, 2], &[5], &[6]] {
                assert_eq!(error_of(path, content), Some(Code::InvalidArgument), "{path:?}");
            }
            assert_eq!(error_of(&[3, 2], content), None, "the value of a put");
        }
    }
}
