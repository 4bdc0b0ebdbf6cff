//! Commands, the log entries that change the state machine. The `format` module describes their layout.

mod body;

use std::fmt;
use std::ops::Range;

use bytes::{Buf, Bytes};
use crc32fast::Hasher;

use crate::copy::append;
use crate::entry::compression::{self, Codec, NONBLOCKING_BYTES_MAX};
use crate::entry::record::{self, RawRecord, Record, RecordHeader};
use crate::error::{DecodeError, Error};
use crate::format::{BODY_LEN_MAX, COMMAND_HEADER_LEN, FRAME_HEADER_LEN, RECORD_HEADER_LEN};
use crate::ids::{SegmentId, ValueRef};
use body::Body;

/// A state machine change: a put or delete of one key, or a request together with the values that it may
/// write. The request is opaque to the log.
///
/// A command goes through the three forms below, in order. A method that needs a particular form panics on
/// the others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Proposed, but not yet assigned a log index. The values have already been copied and checksummed, so
    /// that [`Command::seal`] is cheap on Raft's thread.
    #[non_exhaustive]
    Unsealed(Body),
    /// The final encoding, as stored in the log and sent to other members. Clones share the bytes.
    #[non_exhaustive]
    Sealed(Bytes),
    /// Read back from the log for apply, which needs pointers to the values rather than the values.
    WithoutValues {
        /// See [`Command::request`].
        request: Bytes,
        /// The key of a put or a delete, or the keys that the request may write.
        records: Vec<RecordRef>,
    },
}

impl Command {
    /// Creates a put of one key. Panics if the key or the value is 4 GiB or longer.
    pub fn put(key: &[u8], value: &[u8]) -> Command {
        Command::encode(b"", &[(key, Some(value))])
    }

    /// Creates a delete of one key. Panics if the key is 4 GiB or longer.
    pub fn delete(key: &[u8]) -> Command {
        Command::encode(b"", &[(key, None)])
    }

    /// Creates a command from an encoded `request` and the keys and values that it may write.
    ///
    /// Panics if `request` is empty, if there are more than 65,535 values, or if a key or value is 4 GiB or
    /// larger.
    pub fn with_request(request: &[u8], values: &[(Bytes, Bytes)]) -> Command {
        assert!(!request.is_empty(), "the request of a command is empty");
        let records = values.iter().map(|(key, value)| (&key[..], Some(&value[..])));
        Command::encode(request, &records.collect::<Vec<_>>())
    }

    fn encode(request: &[u8], records: &[(&[u8], Option<&[u8]>)]) -> Command {
        let records_len: u64 = records
            .iter()
            .map(|(key, value)| record::record_len(key.len(), value.map_or(0, <[u8]>::len)))
            .sum();
        let mut body = Body::new(request, records.len(), records_len as usize);
        for (key, value) in records {
            record::put_unsealed(&mut body.buffer, key, *value, None);
        }
        Command::Unsealed(body)
    }

    /// Compresses those values of an unsealed command that shrink enough. Call it at most once.
    ///
    /// Takes CPU time, see [`Command::is_slow_to_compress`], and briefly up to twice its size in further
    /// memory.
    pub fn compress(self, codec: Codec) -> Command {
        let Command::Unsealed(body) = &self else {
            panic!("expected an unsealed command, got {self}")
        };
        let (request, records) = split(body);
        let values = RawRecord::all(records).map(|record| compression::compress(codec, record.value()));
        let compressed = Vec::from_iter(values);
        if compressed.iter().all(Option::is_none) {
            return self;
        }
        let saved = compressed.iter().flatten();
        let saved = saved.map(|(stored, compression)| compression.original_len as usize - stored.len());
        let mut body = Body::new(request, compressed.len(), records.len() - saved.sum::<usize>());
        for (record, compressed) in RawRecord::all(records).zip(compressed) {
            match compressed {
                Some((stored, compression)) => {
                    record::put_unsealed(&mut body.buffer, record.key(), Some(&stored), Some(compression));
                }
                None => append(&mut body.buffer, record.bytes),
            }
        }
        Command::Unsealed(body)
    }

    /// Whether [`Command::compress`] takes too long for a thread that must not block.
    pub fn is_slow_to_compress(&self) -> bool {
        let mut cost = 0;
        let is_over_limit = |record: RawRecord<'_>| {
            cost += compression::cost(record.value());
            cost > NONBLOCKING_BYTES_MAX
        };
        self.size() > NONBLOCKING_BYTES_MAX as u64 && self.raw_records().any(is_over_limit)
    }

    /// Whether any value is compressed.
    pub fn has_compressed_values(&self) -> bool {
        match self {
            Command::WithoutValues { records, .. } => {
                records.iter().any(|record| record.value_ref.is_compressed())
            }
            _ => self
                .raw_records()
                .any(|record| record.header.compression.is_some()),
        }
    }

    /// Returns a sealed command with the records of this one, byte for byte, but with another `request`.
    /// Neither request may be empty.
    pub fn with_other_request(&self, request: &[u8]) -> Command {
        let records = split(self.as_bytes()).1;
        let mut body = Body::new(request, self.record_count().into(), records.len());
        append(&mut body.buffer, records);
        Command::Sealed(body.freeze())
    }

    /// Replaces the request of an unsealed command that is not a plain delete, without copying its values.
    ///
    /// Panics if `request` is empty, or more than 16 bytes longer than the original one.
    pub fn replace_request(&mut self, request: &[u8]) {
        assert!(!request.is_empty(), "the request of a command is empty");
        let Command::Unsealed(body) = self else {
            panic!("expected an unsealed command, got {self}")
        };
        body.replace_request(request);
    }

    /// Stamps each value record with `log_index` and completes its checksum, without copying. A command that
    /// is already sealed, or has no values, is returned unchanged.
    pub fn seal(self, log_index: u64) -> Command {
        let Command::Unsealed(mut body) = self else {
            return self;
        };
        let mut records = body.records_mut();
        while !records.is_empty() {
            records = record::seal(records, log_index);
        }
        Command::Sealed(body.freeze())
    }

    /// Decodes a sealed command received from another node.
    ///
    /// Errors: `Malformed` if the layout or the checksum of a record is wrong, or if the log indexes of the
    /// records differ.
    pub fn from_bytes(body: Bytes) -> Result<Command, Error> {
        for record in &decode_in_memory(&body)?.records {
            record.verify(&body)?;
        }
        Ok(Command::Sealed(body))
    }

    /// Returns the encoded request for the state machine, which is empty for a plain put or delete.
    pub fn request(&self) -> &[u8] {
        match self {
            Command::Unsealed(body) => split(body).0,
            Command::Sealed(body) => split(body).0,
            Command::WithoutValues { request, .. } => request,
        }
    }

    /// Whether the command may write a value. One that does not needs almost no disk space.
    pub fn has_puts(&self) -> bool {
        let records = match self {
            Command::Unsealed(body) => split(body).1,
            Command::Sealed(body) => split(body).1,
            Command::WithoutValues { records, .. } => return records.iter().any(|record| !record.is_delete),
        };
        RecordHeader::decode(records).is_ok_and(|first| !first.is_delete)
    }

    /// Returns the keys of an unsealed command's value records. For the other forms, the iterator is empty.
    pub fn unsealed_keys(&self) -> impl Iterator<Item = &[u8]> {
        let records = match self {
            Command::Unsealed(body) => split(body).1,
            _ => &[],
        };
        RawRecord::all(records).map(RawRecord::key)
    }

    /// Returns the size in memory, in bytes. For the forms with values, this is also the size in the log.
    pub fn size(&self) -> u64 {
        let size = match self {
            Command::Unsealed(body) => body.len(),
            Command::Sealed(body) => body.len(),
            Command::WithoutValues { request, records } => {
                request.len() + records.iter().map(RecordRef::size).sum::<usize>()
            }
        };
        size as u64
    }

    /// Returns the total size of the keys and values in a sealed command's records, before compression.
    pub fn key_value_bytes(&self) -> u64 {
        let headers = self.raw_records().map(|record| record.header);
        headers
            .map(|header| u64::from(header.key_len) + u64::from(header.original_len()))
            .sum()
    }

    /// Returns the bytes of a sealed command.
    pub fn as_bytes(&self) -> &Bytes {
        match self {
            Command::Sealed(body) => body,
            _ => panic!("expected a sealed command, got {self}"),
        }
    }

    /// Returns the log index in the records of a sealed command; `None` if there is no record.
    pub fn log_index(&self) -> Option<u64> {
        Some(RecordHeader::decode(split(self.as_bytes()).1).ok()?.log_index)
    }

    /// Returns the records of a sealed command, in order. They share its memory.
    pub fn records(&self) -> impl Iterator<Item = Record> {
        self.layout().records.into_iter().map(|record| Record {
            log_index: record.header.log_index,
            value: record.header.value(self.as_bytes().slice(record.value_range())),
            key: record.key,
            is_delete: record.header.is_delete,
        })
    }

    /// Returns the records of an unsealed or a sealed command.
    fn raw_records(&self) -> impl Iterator<Item = RawRecord<'_>> {
        RawRecord::all(match self {
            Command::Unsealed(body) => split(body).1,
            _ => split(self.as_bytes()).1,
        })
    }

    pub(crate) fn record_count(&self) -> u16 {
        self.as_bytes().as_ref().get_u16_le()
    }

    pub(crate) fn layout(&self) -> CommandLayout {
        decode_in_memory(self.as_bytes()).expect("a command is verified when it is created")
    }

    /// Adds the command without its values to a frame's checksum.
    pub(crate) fn hash_without_values(&self, hasher: &mut Hasher) {
        let body = self.as_bytes();
        let records = split(self.as_bytes()).1;
        hasher.update(body.split_at(body.len() - records.len()).0);
        RawRecord::all(records).for_each(|record| hasher.update(record.header_and_key()));
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let form = match self {
            Command::Unsealed(_) => "unsealed",
            Command::Sealed(_) => "sealed",
            Command::WithoutValues { .. } => "without values",
        };
        write!(f, "command ({form}, {} bytes)", self.size())
    }
}

/// Splits a valid command into its request and its records.
fn split(mut body: &[u8]) -> (&[u8], &[u8]) {
    let _count = body.get_u16_le();
    let request_len = body.get_u32_le();
    body.split_at(request_len as usize)
}

/// A value record as apply sees it: the key, and a pointer to the value in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordRef {
    /// The key that the record puts or deletes.
    pub key: Bytes,
    /// Whether the record deletes the key.
    pub is_delete: bool,
    /// Pointer to the record.
    pub value_ref: ValueRef,
    /// A copy of the value, if it is small and not compressed: see [`crate::Log::entries_without_values`].
    pub inline: Option<Bytes>,
}

impl RecordRef {
    fn size(&self) -> usize {
        size_of::<RecordRef>() + self.key.len() + self.inline.as_ref().map_or(0, Bytes::len)
    }
}

/// Layout of a command, without the values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandLayout {
    pub(crate) request: Bytes,
    pub(crate) records: Vec<RecordLayout>,
}

impl CommandLayout {
    /// Returns the command for apply. Its frame is at `offset` in `segment`. `read_value` reads the values of
    /// up to `inline_max` bytes.
    pub(crate) fn without_values<E>(
        &self,
        (segment, offset): (SegmentId, u64),
        inline_max: u32,
        mut read_value: impl FnMut(&RecordLayout) -> Result<Bytes, E>,
    ) -> Result<Command, E> {
        let mut records = Vec::with_capacity(self.records.len());
        for record in &self.records {
            let is_delete = record.header.is_delete;
            let value_ref = record
                .header
                .value_ref(segment, offset + FRAME_HEADER_LEN + record.offset);
            // Apply never decompresses.
            let is_inline = value_ref.stored_len <= inline_max && !value_ref.is_compressed() && !is_delete;
            records.push(RecordRef {
                // A copy: the key must not keep the whole command or read buffer in memory.
                key: Bytes::copy_from_slice(&record.key),
                is_delete,
                value_ref,
                inline: is_inline.then(|| read_value(record)).transpose()?.map(detach),
            });
        }
        let request = Bytes::copy_from_slice(&self.request);
        Ok(Command::WithoutValues { request, records })
    }
}

/// Values of at least this size are shared rather than copied, because the copy would cost more than briefly
/// keeping their buffer alive.
const SHARED_SLICE_MIN: usize = 4 << 10;

/// Copies a small value, so that it does not keep a whole batch in memory.
fn detach(value: Bytes) -> Bytes {
    if value.len() >= SHARED_SLICE_MIN {
        return value;
    }
    Bytes::copy_from_slice(&value)
}

/// Layout of one record in a command, without the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordLayout {
    pub(crate) key: Bytes,
    /// Offset in the command.
    pub(crate) offset: u64,
    pub(crate) header: RecordHeader,
}

impl RecordLayout {
    /// Returns the position of the value in the command.
    pub(crate) fn value_range(&self) -> Range<usize> {
        let end = (self.offset + self.header.record_len()) as usize;
        end - self.header.stored_len as usize..end
    }

    /// Verifies the checksum of this record in `command`.
    pub(crate) fn verify(&self, command: &[u8]) -> Result<(), DecodeError> {
        let record = command.get(self.offset as usize..self.value_range().end);
        self.header
            .verify(record.expect("the layout belongs to the command"))
    }
}

/// Source of a command's bytes: memory, or a file from which the values are not read.
pub(crate) trait CommandSource {
    type Error: From<DecodeError>;

    /// Returns `len` bytes from `offset` on. The caller checks that they lie within the command.
    fn bytes(&mut self, offset: u64, len: u64) -> Result<Bytes, Self::Error>;
}

struct InMemory<'a>(&'a Bytes);

impl CommandSource for InMemory<'_> {
    type Error = DecodeError;

    fn bytes(&mut self, offset: u64, len: u64) -> Result<Bytes, DecodeError> {
        let (start, end) = (offset as usize, (offset + len) as usize);
        if end > self.0.len() {
            return Err(DecodeError::TooShort {
                needed: offset + len,
                got: self.0.len() as u64,
            });
        }
        Ok(self.0.slice(start..end))
    }
}

/// Decodes a command in memory; see `decode_command`.
fn decode_in_memory(body: &Bytes) -> Result<CommandLayout, DecodeError> {
    decode_command(&mut InMemory(body), body.len() as u64, &mut |_| ())
}

/// Decodes a command of `len` bytes without reading the values. Calls `visit` with all bytes that it read, in
/// order: a frame's checksum covers them.
pub(crate) fn decode_command<S: CommandSource>(
    source: &mut S,
    len: u64,
    visit: &mut dyn FnMut(&[u8]),
) -> Result<CommandLayout, S::Error> {
    let within = |end: u64| {
        if end <= len {
            Ok(())
        } else {
            Err(DecodeError::TooShort {
                needed: end,
                got: len,
            })
        }
    };
    let invalid = |field, value| DecodeError::InvalidField { field, value };
    if len > BODY_LEN_MAX {
        return Err(invalid("command length", len).into());
    }
    within(COMMAND_HEADER_LEN)?;
    let mut header = source.bytes(0, COMMAND_HEADER_LEN)?;
    visit(&header);
    let count = header.get_u16_le();
    let request_len = header.get_u32_le();
    if request_len == 0 && count != 1 {
        return Err(invalid("number of records without a request", count.into()).into());
    }
    let mut at = COMMAND_HEADER_LEN + u64::from(request_len);
    within(at)?;
    let request = source.bytes(COMMAND_HEADER_LEN, request_len.into())?;
    visit(&request);
    let mut records: Vec<RecordLayout> = Vec::new();
    for _ in 0..count {
        let offset = at;
        within(offset + RECORD_HEADER_LEN)?;
        let header_bytes = source.bytes(offset, RECORD_HEADER_LEN)?;
        let header = RecordHeader::decode(&header_bytes)?;
        at += header.record_len();
        within(at)?;
        let key = source.bytes(offset + RECORD_HEADER_LEN, header.key_len.into())?;
        visit(&header_bytes);
        visit(&key);
        if request_len > 0 && header.is_delete {
            return Err(invalid("delete flag of a request's record", 1).into());
        }
        if let Some(first) = records.first()
            && first.header.log_index != header.log_index
        {
            return Err(DecodeError::Mismatch {
                field: "log index",
                expected: first.header.log_index,
                got: header.log_index,
            }
            .into());
        }
        records.push(RecordLayout { key, offset, header });
    }
    if at != len {
        return Err(DecodeError::TrailingBytes(len - at).into());
    }
    Ok(CommandLayout { request, records })
}

#[cfg(test)]
mod tests;
