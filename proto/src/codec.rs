//! gRPC codec of all services: prost's codec, but it reserves the encoded length of a message first, and
//! limits the memory of a decoded transaction.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::Buf;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, encoded_len_varint, skip_field};
use prost::{DecodeError, Message};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstCodec, ProstDecoder, ProstEncoder};

use crate::etcd::TxnRequest;
use crate::v1::ImportRequest;
use crate::{SUBMESSAGES_MAX, errors};

// Numbers of the fields that lead to lists: `success` and `failure` of a transaction, and `request_txn` of
// their operations. The users and roles of an import have the numbers of `success` and `failure`.
const OF_TXN: &[u32] = &[2, 3];
const OF_OPERATION: &[u32] = &[4];

/// Codec that the generated clients and servers use. Encodes messages `T` and decodes messages `U`.
pub struct SizedCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for SizedCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for SizedCodec<T, U>
where
    T: Message + 'static,
    U: Message + Default + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = SizedEncoder<T>;
    type Decoder = LimitedDecoder<U>;

    fn encoder(&mut self) -> SizedEncoder<T> {
        SizedEncoder(ProstEncoder::default())
    }

    fn decoder(&mut self) -> LimitedDecoder<U> {
        LimitedDecoder(ProstCodec::<T, U>::default().decoder())
    }
}

/// Encoder of [`SizedCodec`].
pub struct SizedEncoder<T>(ProstEncoder<T>);

impl<T: Message> Encoder for SizedEncoder<T> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Without this, the buffer grows several times while a large message is encoded, and each time copies
        // its content.
        buffer.reserve(message.encoded_len());
        self.0.encode(message, buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

/// Decoder of [`SizedCodec`]. Refuses a transaction or an import with more than [`SUBMESSAGES_MAX`]
/// submessages. Other requests of clients have no lists, or a low limit on their size.
pub struct LimitedDecoder<U>(ProstDecoder<U>);

impl<U: Message + Default + 'static> Decoder for LimitedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        let with_lists = [TypeId::of::<TxnRequest>(), TypeId::of::<ImportRequest>()];
        if buffer.remaining() > SUBMESSAGES_MAX && with_lists.contains(&TypeId::of::<U>()) {
            // The buffer of tonic is contiguous.
            let count = count_txn_submessages(buffer.chunk());
            check_submessages(
                count.map_err(|error| errors::invalid_request("message", &error.to_string()))?,
            )?;
        }
        self.0.decode(buffer)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

/// Returns the size of a protobuf field with `len` bytes of content and a number below 16.
pub fn field_len(len: usize) -> usize {
    1 + encoded_len_varint(len as u64) + len
}

/// Checks the number of submessages in a request. Errors: INVALID_REQUEST above [`SUBMESSAGES_MAX`].
pub fn check_submessages(count: usize) -> Result<(), Status> {
    if count > SUBMESSAGES_MAX {
        let text = format!("has more than {SUBMESSAGES_MAX} submessages; split the transaction");
        return Err(errors::invalid_request("message", &text));
    }
    Ok(())
}

/// Counts the submessages in an encoded transaction, up to about [`SUBMESSAGES_MAX`].
pub fn count_txn_submessages(txn: &[u8]) -> Result<usize, DecodeError> {
    let (mut count, mut messages) = (0, vec![(txn, OF_TXN)]);
    while let Some((mut rest, nested)) = messages.pop() {
        while !rest.is_empty() && count <= SUBMESSAGES_MAX {
            let (number, wire_type) = decode_key(&mut rest)?;
            let start = rest;
            skip_field(wire_type, number, &mut rest, DecodeContext::default())?;
            count += 1;
            if wire_type == WireType::LengthDelimited && nested.contains(&number) {
                let mut content = &start[..start.len() - rest.len()];
                decode_varint(&mut content)?;
                messages.push((content, if nested == OF_TXN { OF_OPERATION } else { OF_TXN }));
            }
        }
    }
    Ok(count)
}
