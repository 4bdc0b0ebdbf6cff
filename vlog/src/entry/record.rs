//! Value records, the checksummed encoding of one key and its value.
//!
//! A record has the same bytes in the log, on the wire, in value segments and in snapshots, so it is copied
//! without re-encoding and can be verified wherever it arrives. The `format` module describes the layout.

use bytes::{BufMut, Bytes};
use crc32fast::Hasher;

use crate::copy::append;
use crate::entry::compression::{Compression, StoredValue};
use crate::error::{DecodeError, Error};
use crate::format::{RECORD_HEADER_LEN, expect_equal};
use crate::ids::{SegmentId, ValueRef};

// The bit fields in the second word of the header.
const FLAG_DELETE: u32 = 1;
const CODEC_SHIFT: u32 = 1;
const CODEC_MASK: u32 = 0xf;
const ORIGINAL_LEN_SHIFT: u32 = 5;

/// A decoded value record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Raft log index of its entry.
    pub log_index: u64,
    /// The key that the record puts or deletes; shorter than 4 GiB.
    pub key: Bytes,
    /// The value; empty for a delete.
    pub value: StoredValue,
    /// Whether the write deletes the key.
    pub is_delete: bool,
}

impl Record {
    /// Returns the pointer to this record, if it is at `offset` in `segment`.
    pub fn value_ref(&self, segment: SegmentId, offset: u64) -> ValueRef {
        // The header of a record states both lengths in 32 bits.
        ValueRef {
            segment,
            offset,
            stored_len: self.value.bytes.len() as u32,
            original_len: self.value.original_len() as u32,
        }
    }
}

/// Returns the encoded size of a record whose key and stored value have these lengths, in bytes.
pub fn record_len(key_len: usize, stored_len: usize) -> u64 {
    RECORD_HEADER_LEN + key_len as u64 + stored_len as u64
}

/// Decodes `bytes`, which must be exactly one record, without decompressing its value. The key and value
/// share the memory of `bytes`.
///
/// Errors: `Malformed` if a field or the checksum is wrong.
pub fn decode_record(bytes: Bytes) -> Result<Record, Error> {
    let header = RecordHeader::decode(&bytes)?;
    if header.record_len() != bytes.len() as u64 {
        return Err(DecodeError::TooShort {
            needed: header.record_len(),
            got: bytes.len() as u64,
        }
        .into());
    }
    header.verify(&bytes)?;
    let key_end = RECORD_HEADER_LEN as usize + header.key_len as usize;
    Ok(Record {
        log_index: header.log_index,
        key: bytes.slice(RECORD_HEADER_LEN as usize..key_end),
        value: header.value(bytes.slice(key_end..)),
        is_delete: header.is_delete,
    })
}

/// Verifies that `bytes` is the complete, intact record that entry `log_index` wrote for `key`. The record
/// may be a put or a delete, and may come from another member, so only the lengths in `at` matter.
///
/// Returns the value, which shares the memory of `bytes`. It is not decompressed.
pub fn verify_record(
    bytes: &Bytes,
    at: ValueRef,
    key: &[u8],
    log_index: u64,
) -> Result<StoredValue, DecodeError> {
    let header = RecordHeader::decode(bytes)?;
    if header.record_len() != bytes.len() as u64 {
        return Err(DecodeError::Mismatch {
            field: "record length",
            expected: bytes.len() as u64,
            got: header.record_len(),
        });
    }
    header.verify(bytes)?;
    if header.log_index != log_index {
        return Err(DecodeError::Mismatch {
            field: "log index",
            expected: log_index,
            got: header.log_index,
        });
    }
    let key_end = RECORD_HEADER_LEN as usize + header.key_len as usize;
    if bytes.get(RECORD_HEADER_LEN as usize..key_end) != Some(key) {
        return Err(DecodeError::KeyMismatch);
    }
    expect_equal("stored length", at.stored_len.into(), header.stored_len.into())?;
    expect_equal(
        "original length",
        at.original_len.into(),
        header.original_len().into(),
    )?;
    Ok(header.value(bytes.slice(key_end..)))
}

/// Encodes the record of a put that stores `value` as it is. Panics if the key or the value is 4 GiB or
/// longer.
pub fn encode_record(log_index: u64, key: &[u8], value: &[u8]) -> Bytes {
    encode(log_index, key, value, None)
}

impl StoredValue {
    /// Returns the value of a record that [`verify_record`] has accepted, and panics for others. It shares
    /// the memory of the record.
    pub fn of_verified(record: &Bytes) -> StoredValue {
        let header = RecordHeader::decode(record).expect("the record is verified");
        header.value(record.slice(record.len() - header.stored_len as usize..))
    }

    /// Restores the exact bytes of the record that this value came from.
    pub fn to_record(&self, log_index: u64, key: &[u8]) -> Bytes {
        encode(log_index, key, &self.bytes, self.compression)
    }
}

fn encode(log_index: u64, key: &[u8], stored: &[u8], compression: Option<Compression>) -> Bytes {
    let mut out = Vec::with_capacity(record_len(key.len(), stored.len()) as usize);
    put_unsealed(&mut out, key, Some(stored), compression);
    seal(&mut out, log_index);
    out.into()
}

/// Appends a record without log index, whose checksum covers only key and value until `seal` completes it. A
/// `value` of `None` makes a delete. With `compression`, the value is already compressed.
pub(crate) fn put_unsealed(
    out: &mut Vec<u8>,
    key: &[u8],
    value: Option<&[u8]>,
    compression: Option<Compression>,
) {
    let len = |bytes: &[u8]| u32::try_from(bytes.len()).expect("keys and values are below 4 GiB");
    let mut hasher = Hasher::new();
    hasher.update(key);
    hasher.update(value.unwrap_or_default());
    out.put_u32_le(hasher.finalize());
    out.put_u32_le(match compression {
        Some(Compression { codec, original_len }) => {
            (codec as u32) << CODEC_SHIFT | original_len << ORIGINAL_LEN_SHIFT
        }
        None if value.is_none() => FLAG_DELETE,
        None => 0,
    });
    out.put_u64_le(0);
    out.put_u32_le(len(key));
    out.put_u32_le(len(value.unwrap_or_default()));
    out.put_slice(key);
    append(out, value.unwrap_or_default());
}

/// Sets log index and checksum of the first of `records` without reading key and value again. Returns the
/// other records.
pub(crate) fn seal(records: &mut [u8], log_index: u64) -> &mut [u8] {
    let header = RecordHeader::decode(records).expect("`put_unsealed` has written the record");
    let key_value_len = header.record_len() - RECORD_HEADER_LEN;
    let (mut crc, rest) = records.split_at_mut(4);
    let (fields, rest) = rest.split_at_mut(RECORD_HEADER_LEN as usize - 4);
    let (_flags, mut index) = fields.split_at_mut(4);
    index.put_u64_le(log_index);
    let mut hasher = Hasher::new();
    hasher.update(fields);
    hasher.combine(&Hasher::new_with_initial_len(header.crc, key_value_len));
    crc.put_u32_le(hasher.finalize());
    rest.split_at_mut(key_value_len as usize).1
}

/// A record within a valid command, sealed or not.
#[derive(Clone, Copy)]
pub(crate) struct RawRecord<'a> {
    pub(crate) header: RecordHeader,
    /// The whole record.
    pub(crate) bytes: &'a [u8],
}

impl<'a> RawRecord<'a> {
    /// Splits the records of a command. Allocates nothing.
    pub(crate) fn all(mut records: &'a [u8]) -> impl Iterator<Item = RawRecord<'a>> {
        std::iter::from_fn(move || {
            let header = RecordHeader::decode(records).ok()?;
            let bytes = records.split_off(..header.record_len() as usize)?;
            Some(RawRecord { header, bytes })
        })
    }

    pub(crate) fn header_and_key(self) -> &'a [u8] {
        self.split_at_value().0
    }

    pub(crate) fn key(self) -> &'a [u8] {
        self.header_and_key().split_at(RECORD_HEADER_LEN as usize).1
    }

    /// Returns the stored bytes of the value.
    pub(crate) fn value(self) -> &'a [u8] {
        self.split_at_value().1
    }

    fn split_at_value(self) -> (&'a [u8], &'a [u8]) {
        self.bytes
            .split_at(self.bytes.len() - self.header.stored_len as usize)
    }
}

/// Header of a value record: the fields before the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) crc: u32,
    pub(crate) is_delete: bool,
    pub(crate) log_index: u64,
    pub(crate) key_len: u32,
    pub(crate) stored_len: u32,
    pub(crate) compression: Option<Compression>,
}

impl RecordHeader {
    /// Decodes the header. The checksum also covers key and value: see `verify`.
    pub(crate) fn decode(bytes: &[u8]) -> Result<RecordHeader, DecodeError> {
        let short = DecodeError::TooShort {
            needed: RECORD_HEADER_LEN,
            got: bytes.len() as u64,
        };
        let ([c0, c1, c2, c3], rest) = bytes.split_first_chunk::<4>().ok_or(short)?;
        let (flags, rest) = rest.split_first_chunk::<4>().ok_or(short)?;
        let (log_index, rest) = rest.split_first_chunk::<8>().ok_or(short)?;
        let (key_len, rest) = rest.split_first_chunk::<4>().ok_or(short)?;
        let (stored_len, _) = rest.split_first_chunk::<4>().ok_or(short)?;
        let (flags, stored_len) = (u32::from_le_bytes(*flags), u32::from_le_bytes(*stored_len));
        let codec = (flags >> CODEC_SHIFT) & CODEC_MASK;
        let header = RecordHeader {
            crc: u32::from_le_bytes([*c0, *c1, *c2, *c3]),
            is_delete: flags & FLAG_DELETE != 0,
            log_index: u64::from_le_bytes(*log_index),
            key_len: u32::from_le_bytes(*key_len),
            stored_len,
            compression: Compression::decode(codec, flags >> ORIGINAL_LEN_SHIFT, stored_len)?,
        };
        if header.is_delete && header.original_len() != 0 {
            return Err(DecodeError::InvalidField {
                field: "value length of a delete",
                value: header.original_len().into(),
            });
        }
        Ok(header)
    }

    /// Length of the whole record in bytes.
    pub(crate) fn record_len(&self) -> u64 {
        record_len(self.key_len as usize, self.stored_len as usize)
    }

    /// Length of the value that the client wrote, in bytes.
    pub(crate) fn original_len(&self) -> u32 {
        self.compression
            .map_or(self.stored_len, |compression| compression.original_len)
    }

    /// Returns the value of this record, given the bytes after its key.
    pub(crate) fn value(&self, bytes: Bytes) -> StoredValue {
        StoredValue {
            bytes,
            compression: self.compression,
        }
    }

    /// Returns the pointer to this record, if it is at `offset` in `segment`.
    pub(crate) fn value_ref(&self, segment: SegmentId, offset: u64) -> ValueRef {
        ValueRef {
            segment,
            offset,
            stored_len: self.stored_len,
            original_len: self.original_len(),
        }
    }

    /// Verifies the checksum of the whole record.
    pub(crate) fn verify(&self, record: &[u8]) -> Result<(), DecodeError> {
        let computed = crc32fast::hash(record.get(4..).unwrap_or_default());
        if computed != self.crc && !planted!("skip-crc") {
            return Err(DecodeError::ChecksumMismatch {
                what: "value record",
                stored: self.crc,
                computed,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Codec, Command};

    fn compressed(codec: Codec) -> StoredValue {
        let command = Command::put(b"key", &[7; 3000]).compress(codec).seal(42);
        command.records().next().unwrap().value
    }

    #[test]
    fn a_record_must_have_both_lengths_of_its_pointer() {
        let bytes = compressed(Codec::Lz4).to_record(42, b"key");
        let at = decode_record(bytes.clone())
            .unwrap()
            .value_ref(SegmentId::new(1), 0);
        assert_eq!(verify_record(&bytes, at, b"key", 42), Ok(compressed(Codec::Lz4)));
        for (stored_len, original_len) in [(at.stored_len, 2999), (at.stored_len + 1, 3000)] {
            let wrong = ValueRef {
                stored_len,
                original_len,
                ..at
            };
            assert!(verify_record(&bytes, wrong, b"key", 42).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn records_round_trip_and_every_truncation_and_flipped_bit_is_rejected() {
        let plain = [&b""[..], b"v", &[7; 300]].map(|value| StoredValue::uncompressed(value.into()));
        for value in plain.into_iter().chain([Codec::Lz4, Codec::Zstd].map(compressed)) {
            let bytes = value.to_record(42, b"key");
            assert_eq!(bytes.len() as u64, record_len(3, value.bytes.len()));
            let record = decode_record(bytes.clone()).unwrap();
            assert_eq!(
                record,
                Record {
                    log_index: 42,
                    key: Bytes::from_static(b"key"),
                    value,
                    is_delete: false
                }
            );
            for len in 0..bytes.len() {
                assert!(decode_record(bytes.slice(..len)).is_err(), "truncated to {len}");
            }
            for bit in 0..bytes.len() * 8 {
                let mut bad = bytes.to_vec();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(decode_record(bad.into()).is_err(), "bit {bit}");
            }
        }
    }
}
