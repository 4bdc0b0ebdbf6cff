//! The keys and values of a file, which `docs/using/files.md` documents. Stored files must stay readable, so
//! any change needs a new version.

use bytes::Bytes;
use nezha_api::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX};

use super::FileError;
use crate::KeyRange;

/// Bytes of content in each piece but the last. With its checksum, a piece fills a pipeline's largest value.
pub(super) const PIECE_BYTES: u64 = (1 << 20) - CHECKSUM_BYTES as u64;
const CHECKSUM_BYTES: usize = 4;

const VERSION: &str = "nezha-file/1";
const HEADER_SUFFIX: &[u8] = b"\0file";
/// The key of the last piece ends with this word, which sorts after the numbers of the others.
const LAST: &str = "last";
/// This leaves room for the longest suffix in a key of 8 KiB.
const NAME_BYTES_MAX: usize = 8000;

/// Returns `name` if it is valid.
pub(super) fn checked(name: &[u8]) -> Result<&[u8], FileError> {
    let reason = match name.len() {
        0 => "it is empty",
        1..=NAME_BYTES_MAX if name.contains(&0) => "it contains a zero byte",
        1..=NAME_BYTES_MAX => return Ok(name),
        _ => "it has more than 8,000 bytes",
    };
    let name = Bytes::copy_from_slice(name);
    Err(FileError::InvalidName { name, reason })
}

/// Returns the prefix that all keys of a file have, and no others.
pub fn key_prefix(name: &[u8]) -> Bytes {
    [name, b"\0"].concat().into()
}

/// Returns the size limit of a file: 488 GiB if its name has up to 80 bytes, and less with a longer one.
pub fn file_bytes_max(name: &[u8]) -> u64 {
    // One batch changes the keys of both the old and the new version.
    let key_bytes = Pieces::new(name, 0).key(0).len() as u64;
    let keys = DELETED_KEYS_MAX.min(DELETED_KEY_BYTES_MAX / key_bytes);
    (keys / 2 - 1) * PIECE_BYTES
}

pub(super) fn header_key(name: &[u8]) -> Bytes {
    [name, HEADER_SUFFIX].concat().into()
}

/// Returns the range that has only the header.
pub(super) fn header_range(name: &[u8]) -> KeyRange {
    KeyRange {
        start: header_key(name),
        end: key_prefix(&header_key(name)),
        ..KeyRange::default()
    }
}

/// Returns the name of a file if `key` is its header, which says which pieces form the file.
pub fn name_of_header(key: &[u8]) -> Option<&[u8]> {
    checked(key.strip_suffix(HEADER_SUFFIX)?).ok()
}

/// The value that says which pieces form a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// The random id of the upload that wrote the pieces.
    pub(super) upload: u128,
    pub(super) size: u64,
    pub(super) written_ms: u64,
}

impl Header {
    pub(super) fn encode(self) -> Bytes {
        format!("{VERSION} {:032x} {} {}", self.upload, self.size, self.written_ms).into()
    }

    pub(super) fn decode(name: &[u8], value: &[u8]) -> Result<Header, FileError> {
        let parse = || match Vec::from_iter(str::from_utf8(value).ok()?.split(' '))[..] {
            [VERSION, upload, size, written_ms] => Some(Header {
                upload: u128::from_str_radix(upload, 16).ok()?,
                size: size.parse().ok()?,
                written_ms: written_ms.parse().ok()?,
            }),
            _ => None,
        };
        parse().ok_or_else(|| FileError::UnknownLayout {
            name: Bytes::copy_from_slice(name),
        })
    }
}

/// The pieces of one upload: any number of full ones, and a shorter last one, which may be empty.
#[derive(Clone)]
pub(super) struct Pieces {
    prefix: Bytes,
    upload: u128,
}

impl Pieces {
    pub(super) fn new(name: &[u8], upload: u128) -> Pieces {
        let prefix = [name, format!("\0pieces/{upload:032x}/").as_bytes()]
            .concat()
            .into();
        Pieces { prefix, upload }
    }

    /// Returns the key of a full piece.
    pub(super) fn key(&self, number: u64) -> Bytes {
        self.with_suffix(&format!("{number:010}"))
    }

    pub(super) fn last_key(&self) -> Bytes {
        self.with_suffix(LAST)
    }

    pub(super) fn all(&self) -> KeyRange {
        KeyRange {
            prefix: self.prefix.clone(),
            ..KeyRange::default()
        }
    }

    pub(super) fn all_but_last(&self) -> KeyRange {
        KeyRange {
            end: self.last_key(),
            ..self.all()
        }
    }

    /// Returns the value of a piece.
    pub(super) fn encode(&self, number: u64, mut content: Vec<u8>) -> Bytes {
        content.extend(self.checksum(number, &content));
        content.into()
    }

    /// Returns the content of a piece; `None` if it was altered, or belongs elsewhere.
    pub(super) fn decode(&self, number: u64, value: &Bytes) -> Option<Bytes> {
        let (content, checksum) = value.split_last_chunk()?;
        (*checksum == self.checksum(number, content)).then(|| value.slice_ref(content))
    }

    fn checksum(&self, number: u64, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.upload.to_le_bytes());
        hasher.update(&number.to_le_bytes());
        hasher.update(content);
        hasher.finalize().to_le_bytes()
    }

    fn with_suffix(&self, suffix: &str) -> Bytes {
        [&self.prefix, suffix.as_bytes()].concat().into()
    }
}

/// Returns an empty buffer that a full piece and its checksum fit into.
pub(super) fn piece_buffer() -> Vec<u8> {
    Vec::with_capacity(PIECE_BYTES as usize + CHECKSUM_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_is_stable() {
        let header = Header {
            upload: 0xab,
            size: 3,
            written_ms: 7,
        };
        let text = "nezha-file/1 000000000000000000000000000000ab 3 7";
        assert_eq!(
            (header_key(b"a"), header.encode()),
            ("a\0file".into(), text.into())
        );
        assert_eq!(Header::decode(b"a", text.as_bytes()).unwrap(), header);
        assert!(Header::decode(b"a", text.replace("/1", "/2").as_bytes()).is_err());
        let pieces = Pieces::new(b"a", 0xab);
        assert_eq!(
            pieces.key(12),
            "a\0pieces/000000000000000000000000000000ab/0000000012"
        );
        assert_eq!(
            pieces.last_key(),
            "a\0pieces/000000000000000000000000000000ab/last"
        );
        assert_eq!(pieces.encode(12, b"abc".into()), b"abc\x2c\xa5\xcc\x89"[..]);
    }

    #[test]
    fn a_piece_is_valid_only_unchanged_and_in_its_place() {
        let pieces = Pieces::new(b"a", 1);
        let value = pieces.encode(5, b"content".into());
        assert_eq!(pieces.decode(5, &value).unwrap(), "content");
        assert_eq!(pieces.decode(6, &value), None);
        assert_eq!(Pieces::new(b"a", 2).decode(5, &value), None);
        for length in 0..value.len() {
            assert_eq!(pieces.decode(5, &value.slice(..length)), None);
            let mut flipped = value.to_vec();
            flipped[length] ^= 1;
            assert_eq!(pieces.decode(5, &flipped.into()), None);
        }
    }

    #[test]
    fn a_long_name_lowers_the_size_limit() {
        assert_eq!(file_bytes_max(&[b'a'; 80]) >> 30, 488);
        assert_eq!(file_bytes_max(&[b'a'; NAME_BYTES_MAX]) >> 30, 8);
    }
}
