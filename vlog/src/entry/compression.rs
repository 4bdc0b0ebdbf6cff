//! Compresses values. The leader does this once, and since a record never changes its bytes, the log, the
//! followers, GC, snapshots and backups all carry the small form. Only a reader of the value decompresses it.
//!
//! Every value therefore has two lengths. The **stored length** counts on disk and between members, and the
//! **original length** counts for clients and their memory. They are equal unless the value is compressed.

use std::cell::RefCell;

use bytes::Bytes;
use zstd::bulk::{Compressor, Decompressor};

use crate::error::DecodeError;
use crate::format::ORIGINAL_LEN_MAX;

/// Most original bytes to compress or decompress on a thread that must not block. A larger value would delay
/// other requests for longer than it takes to switch threads.
pub const NONBLOCKING_BYTES_MAX: usize = 64 << 10;
/// Smaller values rarely repeat enough of themselves to shrink.
const VALUE_BYTES_MIN: usize = 512;
/// The fastest of zstd's regular levels.
const ZSTD_LEVEL: i32 = 1;

/// The sample of a value consists of this many scattered runs of this many bytes.
const SAMPLE_RUNS: usize = 8;
const SAMPLE_RUN_BYTES: usize = 32;
/// A sample with more distinct bytes than this is taken for random. Random bytes give 162 on average, with a
/// standard deviation of 5, whereas text has fewer than 100.
const DISTINCT_BYTES_MAX: usize = 144;

thread_local! {
    // Creating a context takes about as long as using it for a few KiB.
    static ZSTD_COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid"));
    static ZSTD_DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// A compression algorithm. The numbers are part of the record format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    /// One LZ4 block.
    Lz4 = 1,
    /// One Zstandard frame.
    Zstd = 2,
}

/// How a value was compressed, as stated in the header of its record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Compression {
    pub(crate) codec: Codec,
    pub(crate) original_len: u32,
}

impl Compression {
    /// Checks the fields of a record header; `None` if the value is not compressed. The original length
    /// decides how much memory a read allocates, so no record that exceeds the limit gets past this point.
    pub(crate) fn decode(
        codec: u32,
        original_len: u32,
        stored_len: u32,
    ) -> Result<Option<Compression>, DecodeError> {
        let invalid = |field, value: u32| DecodeError::InvalidField {
            field,
            value: value.into(),
        };
        let codec = match codec {
            0 if original_len == 0 => return Ok(None),
            1 => Codec::Lz4,
            2 => Codec::Zstd,
            _ => return Err(invalid("codec of a compressed value", codec)),
        };
        if original_len <= stored_len || original_len > ORIGINAL_LEN_MAX {
            return Err(invalid("original length of a compressed value", original_len));
        }
        Ok(Some(Compression { codec, original_len }))
    }
}

/// A value in the form in which its record stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredValue {
    pub(crate) bytes: Bytes,
    pub(crate) compression: Option<Compression>,
}

impl StoredValue {
    /// Wraps a value that is stored as it is.
    pub fn uncompressed(value: Bytes) -> StoredValue {
        StoredValue {
            bytes: value,
            compression: None,
        }
    }

    /// Returns the bytes in the record.
    pub fn stored_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the length of the value that the client wrote, in bytes.
    pub fn original_len(&self) -> usize {
        self.compression
            .map_or(self.bytes.len(), |compression| compression.original_len as usize)
    }

    /// Returns the codec; `None` if the value is stored as it is.
    pub fn codec(&self) -> Option<Codec> {
        self.compression.map(|compression| compression.codec)
    }

    /// Returns the value that the client wrote. If it is compressed, this allocates its original length and
    /// no more, whatever the stored bytes claim.
    ///
    /// Errors: `Decompression` if the stored bytes do not yield exactly that length.
    pub fn into_original(self) -> Result<Bytes, DecodeError> {
        let Some(Compression { codec, original_len }) = self.compression else {
            return Ok(self.bytes);
        };
        let len = original_len as usize;
        let original = match codec {
            Codec::Lz4 => lz4_flex::block::decompress(&self.bytes, len).ok(),
            Codec::Zstd => ZSTD_DECOMPRESSOR.with_borrow_mut(|zstd| {
                let mut original = Vec::with_capacity(len);
                let written = zstd.decompress_to_buffer(&self.bytes, &mut original);
                written.ok().map(|_| original)
            }),
        };
        let original = original.filter(|original| original.len() == len);
        original
            .map(Bytes::from)
            .ok_or(DecodeError::Decompression { original_len })
    }
}

/// Compresses `value`. Returns `None` if it is small, looks random, or shrinks by less than an eighth.
pub(crate) fn compress(codec: Codec, value: &[u8]) -> Option<(Vec<u8>, Compression)> {
    if !is_worth_trying(value) {
        return None;
    }
    let stored = match codec {
        Codec::Lz4 => lz4_flex::block::compress(value),
        Codec::Zstd => ZSTD_COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(value).ok())?,
    };
    let original_len = value.len() as u32;
    let has_shrunk = stored.len() * 8 <= value.len() * 7;
    has_shrunk.then_some((stored, Compression { codec, original_len }))
}

/// Returns how many bytes of `value` [`compress`] would read, as a measure of its CPU time.
pub(crate) fn cost(value: &[u8]) -> usize {
    if is_worth_trying(value) {
        value.len()
    } else {
        value.len().min(SAMPLE_RUNS * SAMPLE_RUN_BYTES)
    }
}

/// Rules out encrypted and already compressed values from a small sample, so that they cost almost nothing.
/// The price is that a value which repeats long random strings is not compressed either.
fn is_worth_trying(value: &[u8]) -> bool {
    if !(VALUE_BYTES_MIN..=ORIGINAL_LEN_MAX as usize).contains(&value.len()) {
        return false;
    }
    let mut is_seen = [false; 256];
    let part_len = value.len() / SAMPLE_RUNS;
    for (run, part) in value.chunks_exact(part_len).enumerate() {
        // Each run has another offset, in case the value consists of pages that start with a hash.
        let offset = run * (part_len - SAMPLE_RUN_BYTES) / SAMPLE_RUNS;
        for byte in part.iter().skip(offset).take(SAMPLE_RUN_BYTES) {
            if let Some(is_seen) = is_seen.get_mut(usize::from(*byte)) {
                *is_seen = true;
            }
        }
    }
    is_seen.iter().filter(|is_seen| **is_seen).count() <= DISTINCT_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    const CODECS: [Codec; 2] = [Codec::Lz4, Codec::Zstd];

    fn random(seed: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
        bytes
    }

    fn stored(codec: Codec, value: &[u8]) -> StoredValue {
        let (bytes, compression) = compress(codec, value).unwrap();
        StoredValue {
            bytes: bytes.into(),
            compression: Some(compression),
        }
    }

    #[test]
    fn values_from_the_smallest_to_the_largest_round_trip() {
        for codec in CODECS {
            for len in [VALUE_BYTES_MIN, 16 << 10, ORIGINAL_LEN_MAX as usize] {
                let value = b"text".repeat(len / 4);
                let stored = stored(codec, &value);
                assert_eq!((stored.original_len(), stored.codec()), (len, Some(codec)));
                assert!(stored.into_original().unwrap() == value, "{codec:?}, {len} bytes");
            }
        }
    }

    #[test]
    fn a_value_is_stored_as_it_is_unless_it_shrinks_by_an_eighth() {
        // The zeros are where the sample looks, so that the codec decides.
        let with_zeros = |zeros_per_kib: usize| {
            let mut value = random(1, 8 << 10);
            for (run, part) in value.chunks_mut(1024).enumerate() {
                part[(124 * run).min(1024 - zeros_per_kib)..][..zeros_per_kib].fill(0);
            }
            value
        };
        for codec in CODECS {
            assert!(is_worth_trying(&with_zeros(100)) && compress(codec, &with_zeros(100)).is_none());
            assert!(compress(codec, &with_zeros(160)).is_some());
            for len in [0, VALUE_BYTES_MIN - 1, ORIGINAL_LEN_MAX as usize + 1] {
                assert!(compress(codec, &vec![0; len]).is_none(), "{len} bytes");
            }
        }
    }

    #[test]
    fn the_sample_rules_out_random_values_but_not_partly_random_ones() {
        let tried = |random_len| {
            let values =
                (0..1000).map(|seed| [random(seed, random_len), vec![0; 4096 - random_len]].concat());
            values.filter(|value| is_worth_trying(value)).count()
        };
        assert!(tried(4096) < 5, "{}", tried(4096));
        assert!(tried(3072) > 950, "{}", tried(3072));
        assert_eq!(tried(2048), 1000);
        let pages = (0..8).map(|seed| [random(seed, 32), vec![0; 4064]].concat());
        assert!(is_worth_trying(&Vec::from_iter(pages).concat()));
    }

    #[test]
    fn stored_bytes_that_yield_another_length_or_nothing_are_rejected() {
        for codec in CODECS {
            let intact = stored(codec, &vec![7; 1 << 20]);
            // The first one is a decompression bomb.
            for original_len in [8 << 10, (1 << 20) - 1, (1 << 20) + 1] {
                let wrong = StoredValue {
                    compression: Some(Compression { codec, original_len }),
                    ..intact.clone()
                };
                assert_eq!(
                    wrong.into_original(),
                    Err(DecodeError::Decompression { original_len })
                );
            }
            for len in [0, 1, intact.bytes.len() - 1] {
                let truncated = StoredValue {
                    bytes: intact.bytes.slice(..len),
                    ..intact.clone()
                };
                assert!(truncated.into_original().is_err(), "{codec:?}, {len} bytes");
            }
        }
    }

    #[test]
    fn a_header_with_an_unknown_codec_or_an_impossible_length_is_rejected() {
        assert_eq!(Compression::decode(0, 0, 100), Ok(None));
        assert!(Compression::decode(1, ORIGINAL_LEN_MAX, 100).is_ok());
        for (codec, original_len) in [(0, 200), (3, 200), (1, 0), (1, 100), (2, ORIGINAL_LEN_MAX + 1)] {
            assert!(
                Compression::decode(codec, original_len, 100).is_err(),
                "{codec}, {original_len}"
            );
        }
    }
}
