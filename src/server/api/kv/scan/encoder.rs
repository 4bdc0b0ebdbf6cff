//! Encodes a `ScanResponse` row by row, on the thread of the scan. A short value is copied while it is still
//! in the processor cache. A long one goes from the buffer of its read to the socket without a copy.

use bytes::{BufMut, Bytes};
use nezha_api::codec::field_len;
use nezha_api::v1::{Row, ScanResponse};
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};

/// A longer value becomes an HTTP/2 frame of its own, which costs less than a copy. In bytes.
const COPIED_BYTES_MAX: usize = 32 << 10;
/// Size of a part with copied rows, in bytes: the largest frame that the Rust client accepts.
const PART_BYTES: usize = 256 << 10;
/// A long value shares a buffer of up to this size with values of other messages, in bytes.
const READ_BYTES_MAX: u64 = 384 << 10;
// Numbers of fields: `rows` of `ScanResponse`, and `value` of `Row`.
const ROWS_FIELD: u32 = 2;
const VALUE_FIELD: u32 = 2;

/// The rows of one message.
#[derive(Default)]
pub(super) struct RowEncoder {
    parts: Vec<Bytes>,
    current: Vec<u8>,
    /// Memory that the parts may keep besides their own bytes.
    pub(super) shared_bytes: u64,
}

impl RowEncoder {
    /// Appends a row.
    pub(super) fn push(&mut self, mut row: Row) {
        let (len, value) = (row.encoded_len(), std::mem::take(&mut row.value));
        let is_copied = value.len() <= COPIED_BYTES_MAX;
        if is_copied && self.current.len() + field_len(len) > PART_BYTES {
            self.end_part();
            self.current.reserve(PART_BYTES);
        }
        self.start_field(ROWS_FIELD, len);
        row.encode_raw(&mut self.current);
        if !value.is_empty() {
            self.start_field(VALUE_FIELD, value.len());
        }
        if is_copied {
            self.current.extend_from_slice(&value);
        } else {
            self.end_part();
            self.parts.push(value);
            self.shared_bytes = READ_BYTES_MAX;
        }
    }

    /// Returns the parts of a gRPC message with these rows and the other fields of `response`.
    pub(super) fn finish(mut self, response: &ScanResponse) -> Vec<Bytes> {
        self.end_part();
        let len = response.encoded_len() + self.parts.iter().map(Bytes::len).sum::<usize>();
        let mut head = vec![0];
        head.put_u32(len as u32);
        response.encode_raw(&mut head);
        self.parts.insert(0, head.into());
        self.parts
    }

    fn start_field(&mut self, field: u32, len: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.current);
        encode_varint(len as u64, &mut self.current);
    }

    fn end_part(&mut self) {
        if !self.current.is_empty() {
            // The accountant counts the length of a part, and not its capacity.
            self.current.shrink_to_fit();
            self.parts.push(std::mem::take(&mut self.current).into());
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Buf;

    use super::*;

    #[test]
    fn the_parts_are_one_message_and_share_the_memory_of_long_values() {
        let sizes = [COPIED_BYTES_MAX + 1, 0, 1, 2 * PART_BYTES]
            .into_iter()
            .chain([COPIED_BYTES_MAX; 20]);
        let rows = Vec::from_iter(sizes.enumerate().map(|(n, size)| Row {
            key: n.to_string().into(),
            value: vec![n as u8; size].into(),
            metadata: Some(Default::default()),
        }));
        let (mut encoder, rest) = (
            RowEncoder::default(),
            ScanResponse {
                done: true,
                ..Default::default()
            },
        );
        rows.iter().for_each(|row| encoder.push(row.clone()));
        let parts = encoder.finish(&rest);
        assert!(parts.iter().any(|part| part.as_ptr() == rows[0].value.as_ptr()));
        let mut message = Bytes::from(parts.concat());
        assert_eq!((message.get_u8(), message.get_u32() as usize), (0, message.len()));
        assert!(ScanResponse::decode(message).unwrap() == ScanResponse { rows, ..rest });
    }
}
