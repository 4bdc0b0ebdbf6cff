//! The buffer of a command that is not sealed yet.

use std::ops::Deref;

use bytes::{Buf, BufMut, Bytes};

use crate::format::COMMAND_HEADER_LEN;

/// Unused bytes before a new command, so that its request can grow without moving the values.
const HEADROOM_BYTES: usize = 16;

/// An encoded command that can still change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Body {
    /// The records are appended here.
    pub(super) buffer: Vec<u8>,
    /// Offset of the command in the buffer.
    start: usize,
}

impl Body {
    /// Starts a command, with space for `count` records that take `records_len` bytes together.
    pub(super) fn new(request: &[u8], count: usize, records_len: usize) -> Body {
        let records_start = HEADROOM_BYTES + COMMAND_HEADER_LEN as usize + request.len();
        let mut buffer = Vec::with_capacity(records_start + records_len);
        buffer.put_bytes(0, HEADROOM_BYTES);
        let count = u16::try_from(count).expect("a command has at most 65,535 records");
        put_request(&mut buffer, count, request);
        let start = HEADROOM_BYTES;
        Body { buffer, start }
    }

    /// Panics if the request outgrows the headroom.
    pub(super) fn replace_request(&mut self, request: &[u8]) {
        let count = self.as_ref().get_u16_le();
        let start = (self.start + super::split(self).0.len()).checked_sub(request.len());
        self.start = start.expect("a request grows by at most the headroom");
        put_request(self.buffer.split_at_mut(self.start).1, count, request);
    }

    pub(super) fn records_mut(&mut self) -> &mut [u8] {
        let records_start = self.buffer.len() - super::split(self).1.len();
        self.buffer.split_at_mut(records_start).1
    }

    pub(super) fn freeze(self) -> Bytes {
        let mut bytes = Bytes::from(self.buffer);
        bytes.advance(self.start);
        bytes
    }
}

impl Deref for Body {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.buffer.split_at(self.start).1
    }
}

/// Writes the part of a command that precedes its records.
fn put_request(mut out: impl BufMut, count: u16, request: &[u8]) {
    out.put_u16_le(count);
    out.put_u32_le(u32::try_from(request.len()).expect("a request is below 4 GiB"));
    out.put_slice(request);
}
