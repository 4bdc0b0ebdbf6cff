//! Reads and verifies one value segment, by pointer or from start to end.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::{Bytes, BytesMut};
use nezha_vlog::format::RECORD_HEADER_LEN;
use nezha_vlog::fs::{CachedFile, File, FileCache, Fs};
use nezha_vlog::{
    DecodeError, Record, SegmentBytes, SegmentId, SegmentRecord, StoredValue, ValueRef, decode_record,
    record_len, verify_record,
};

use super::error::Error;
use super::format::{self, BlockIndex, HEADER_BYTES, Header, HeaderError, TRAILER_BYTES, Trailer};

/// Read size for sequential passes. A larger record is still read in one piece.
const BUFFER_BYTES: u64 = 1 << 20;

/// Id, level and size of a value segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValueSegmentSummary {
    /// Id of the segment, from its file name.
    pub id: SegmentId,
    /// Level of the segment: 1 to 3, see [`mod@crate::plan`].
    pub level: u8,
    /// Number of value records in the file, garbage included.
    pub records: u64,
    /// Total length of the records in bytes.
    pub record_bytes: u64,
    /// Length of the file in bytes.
    pub file_bytes: u64,
}

/// A complete value segment, open for reading.
///
/// The file cache may close the file at any time, and the next read reopens it by name. The file must
/// therefore not be deleted while it has readers (I5).
#[derive(Debug)]
pub struct ValueSegment {
    path: PathBuf,
    fs: Arc<dyn Fs>,
    file: CachedFile,
    trailer: Trailer,
    /// First and last key. Read on first use.
    keys: OnceLock<(Bytes, Bytes)>,
}

impl ValueSegment {
    /// Opens the segment at `path`. `level` and `id` are from the file name. Reads header and trailer only.
    pub(crate) fn open(
        fs: &Arc<dyn Fs>,
        cache: &FileCache,
        path: PathBuf,
        level: u8,
        id: SegmentId,
    ) -> Result<ValueSegment, Error> {
        let file = fs.open(&path).map_err(Error::io("open", &path))?;
        ValueSegment::from_file(fs, cache, file, path, level, id)
    }

    /// Opens the segment again, for a [`ValueSegment::walk`] that bypasses the page cache. Verifies header
    /// and trailer.
    pub fn reopen_uncached(&self) -> Result<ValueSegment, Error> {
        let Header { id, level } = self.trailer.header;
        let file = self
            .fs
            .open_uncached(&self.path)
            .map_err(Error::io("open", &self.path))?;
        // Its own cache never closes the file.
        ValueSegment::from_file(&self.fs, &FileCache::new(1), file, self.path.clone(), level, id)
    }

    fn from_file(
        fs: &Arc<dyn Fs>,
        cache: &FileCache,
        file: Arc<dyn File>,
        path: PathBuf,
        level: u8,
        id: SegmentId,
    ) -> Result<ValueSegment, Error> {
        let len = file.len().map_err(Error::io("read", &path))?;
        let least = (HEADER_BYTES + TRAILER_BYTES) as u64;
        if len < least {
            return Err(Error::corruption(&path, len)(DecodeError::TooShort {
                needed: least,
                got: len,
            }));
        }
        let mut header = [0; HEADER_BYTES];
        file.read_exact_at(&mut header, 0)
            .map_err(Error::io("read", &path))?;
        let header = match format::decode_header(&header) {
            Ok(header) => header,
            Err(HeaderError::Corrupt(reason)) => return Err(Error::corruption(&path, 0)(reason)),
            Err(HeaderError::UnknownVersion(found)) => {
                return Err(Error::UnknownVersion {
                    path,
                    found,
                    supported: format::VERSION,
                });
            }
        };
        expect_equal(&path, 0, "segment id", id.get(), header.id.get())?;
        expect_equal(&path, 0, "level", level.into(), header.level.into())?;
        let at = len - TRAILER_BYTES as u64;
        let mut trailer = [0; TRAILER_BYTES];
        file.read_exact_at(&mut trailer, at)
            .map_err(Error::io("read", &path))?;
        let trailer = format::decode_trailer(&trailer).map_err(Error::corruption(&path, at))?;
        expect_equal(&path, at, "segment id", id.get(), trailer.header.id.get())?;
        expect_equal(&path, at, "level", level.into(), trailer.header.level.into())?;
        expect_equal(
            &path,
            at,
            "end of the block index",
            at,
            trailer
                .block_index_offset
                .saturating_add(trailer.block_index_bytes),
        )?;
        if trailer.block_index_offset < HEADER_BYTES as u64 || trailer.records == 0 {
            let reason = DecodeError::InvalidField {
                field: "offset of the block index",
                value: trailer.block_index_offset,
            };
            return Err(Error::corruption(&path, at)(reason));
        }
        let segment = ValueSegment {
            path,
            fs: fs.clone(),
            file: cache.new_file(),
            trailer,
            keys: OnceLock::new(),
        };
        segment.cache_file(file);
        Ok(segment)
    }

    /// Returns the file. Each read verifies its bytes, and so detects a replaced file. Blocking: may open it.
    fn file(&self) -> Result<Arc<dyn File>, Error> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = self.fs.open(&self.path).map_err(Error::io("open", &self.path))?;
        self.cache_file(file.clone());
        Ok(file)
    }

    fn cache_file(&self, file: Arc<dyn File>) {
        // Readahead would read megabytes more for each get and each short scan. Long scans enable it.
        file.no_readahead();
        self.file.set(file);
    }

    /// Returns id, level and size of the segment.
    pub fn summary(&self) -> ValueSegmentSummary {
        let Header { id, level } = self.trailer.header;
        ValueSegmentSummary {
            id,
            level,
            records: self.trailer.records,
            record_bytes: self.trailer.block_index_offset - HEADER_BYTES as u64,
            file_bytes: self.trailer.block_index_offset
                + self.trailer.block_index_bytes
                + TRAILER_BYTES as u64,
        }
    }

    /// Returns the path of the file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the first and the last key.
    ///
    /// Errors: as [`ValueSegment::block_index`]. Blocking: the first call reads the block index.
    pub fn key_range(&self) -> Result<(Bytes, Bytes), Error> {
        if let Some(keys) = self.keys.get() {
            return Ok(keys.clone());
        }
        let BlockIndex {
            first_key, last_key, ..
        } = self.block_index()?;
        // Copies: the keys must not keep the whole block index in memory.
        let copy = |key: Bytes| Bytes::copy_from_slice(&key);
        Ok(self
            .keys
            .get_or_init(|| (copy(first_key), copy(last_key)))
            .clone())
    }

    /// Reads the block index.
    ///
    /// Errors: `Corruption` if its checksum is wrong; `Io`. Blocking: one read of a few hundred bytes per MiB
    /// of records.
    pub fn block_index(&self) -> Result<BlockIndex, Error> {
        let offset = self.trailer.block_index_offset;
        let bytes = self.read(offset, self.trailer.block_index_bytes)?;
        let (stored, computed) = (self.trailer.block_index_crc, crc32fast::hash(&bytes));
        if stored != computed {
            return Err(self.corruption(
                offset,
                DecodeError::ChecksumMismatch {
                    what: "block index",
                    stored,
                    computed,
                },
            ));
        }
        format::decode_block_index(bytes, self.trailer.blocks).map_err(Error::corruption(&self.path, offset))
    }

    /// Reads the value at `at`; see [`crate::ValueSegments::read_value`].
    pub(crate) fn read_value(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<StoredValue, Error> {
        let len = self.record_len(at, key)?;
        self.verified_value(&self.read(at.offset, len)?, at, key, log_index)
    }

    /// Reads a value from memory; see [`crate::ValueSegments::try_read_value`].
    pub(crate) fn try_read_value(
        &self,
        at: ValueRef,
        key: &[u8],
        log_index: u64,
    ) -> Result<Option<StoredValue>, Error> {
        let Some(file) = self.file.get() else {
            return Ok(None);
        };
        let mut bytes = self.zeroed(at.offset, self.record_len(at, key)?)?;
        let read = file
            .try_read_at(&mut bytes, at.offset)
            .map_err(Error::io("read", &self.path))?;
        // After a short read, the rest is not in memory.
        if read != Some(bytes.len()) {
            return Ok(None);
        }
        self.verified_value(&bytes.freeze(), at, key, log_index).map(Some)
    }

    /// Length of the record at `at`. Errors: `Corruption` if it does not lie within the records.
    fn record_len(&self, at: ValueRef, key: &[u8]) -> Result<u64, Error> {
        let len = record_len(key.len(), at.stored_len as usize);
        let end = at.offset.saturating_add(len);
        if at.offset < HEADER_BYTES as u64 || end > self.trailer.block_index_offset {
            return Err(self.corruption(
                at.offset,
                DecodeError::TooShort {
                    needed: end,
                    got: self.trailer.block_index_offset,
                },
            ));
        }
        Ok(len)
    }

    /// Reads the whole record at `at`; see [`crate::ValueSegments::read_record`].
    pub(crate) fn read_record(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<Bytes, Error> {
        let bytes = self.read(at.offset, self.record_len(at, key)?)?;
        self.verified_value(&bytes, at, key, log_index)?;
        Ok(bytes)
    }

    fn verified_value(
        &self,
        bytes: &Bytes,
        at: ValueRef,
        key: &[u8],
        log_index: u64,
    ) -> Result<StoredValue, Error> {
        verify_record(bytes, at, key, log_index).map_err(Error::corruption(&self.path, at.offset))
    }

    /// Returns the open file for reading many records.
    pub(crate) fn bytes(&self) -> Result<SegmentBytes, Error> {
        self.file().map(SegmentBytes::new)
    }

    /// Like `bytes`, but never blocks: `None` if the file is not open.
    pub fn try_bytes(&self) -> Option<SegmentBytes> {
        self.file.get().map(SegmentBytes::new)
    }

    /// Iterates over the records in file order.
    ///
    /// Errors: `Corruption`; `Io`. The caller must stop at the first error. Blocks and uses memory like
    /// [`ValueSegment::walk`].
    pub fn records(&self) -> impl Iterator<Item = Result<SegmentRecord, Error>> {
        self.read_in_order().map(|read| {
            let (at, record, bytes) = read?;
            Ok(SegmentRecord {
                key: Bytes::copy_from_slice(&record.key),
                at,
                bytes: (at.stored_len <= SegmentRecord::VALUE_BYTES_MAX)
                    .then(|| Bytes::copy_from_slice(&bytes)),
            })
        })
    }

    /// Returns the pointer, the verified content and the bytes of each record.
    fn read_in_order(&self) -> impl Iterator<Item = Result<(ValueRef, Record, Bytes), Error>> {
        let mut reader = RecordReader {
            segment: self,
            offset: HEADER_BYTES as u64,
            buffer: Bytes::new(),
        };
        std::iter::from_fn(move || {
            (reader.offset < self.trailer.block_index_offset).then(|| reader.next_record())
        })
    }

    /// Reads and verifies the whole segment, and calls `visit` with each record, in order.
    ///
    /// Errors: `Corruption` at the first corrupt record or block index entry; `Io`.
    /// Blocking: reads the whole file. Memory: 1 MiB or one record.
    pub fn walk(&self, visit: &mut dyn FnMut(ValueRef, Record)) -> Result<(), Error> {
        let block_index = self.block_index()?;
        let mut blocks = block_index.blocks.iter().peekable();
        let mut crc = crc32fast::Hasher::new();
        let mut last_key: Option<Bytes> = None;
        let mut records = 0;
        for read in self.read_in_order() {
            let (at, record, bytes) = read?;
            let offset = at.offset;
            crc.update(bytes.get(..4).unwrap_or_default());
            if self.trailer.header.is_sorted() && last_key.as_ref().is_some_and(|last| *last >= record.key) {
                return Err(self.corruption(offset, DecodeError::KeyMismatch));
            }
            if let Some(block) = blocks.next_if(|block| block.offset <= offset)
                && (block.offset != offset || block.first_key != record.key)
            {
                let reason = DecodeError::Mismatch {
                    field: "block offset",
                    expected: block.offset,
                    got: offset,
                };
                return Err(self.corruption(offset, reason));
            }
            if records == 0 && block_index.first_key != record.key {
                return Err(self.corruption(offset, DecodeError::KeyMismatch));
            }
            last_key = Some(Bytes::copy_from_slice(&record.key));
            records += 1;
            visit(at, record);
        }
        let end = self.trailer.block_index_offset;
        expect_equal(
            &self.path,
            end,
            "number of records",
            self.trailer.records,
            records,
        )?;
        expect_equal(
            &self.path,
            end,
            "checksum of the records",
            self.trailer.records_crc.into(),
            crc.finalize().into(),
        )?;
        expect_equal(
            &self.path,
            end,
            "number of remaining blocks",
            0,
            blocks.count() as u64,
        )?;
        match last_key {
            Some(key) if key == block_index.last_key => Ok(()),
            _ => Err(self.corruption(end, DecodeError::KeyMismatch)),
        }
    }

    pub(super) fn read(&self, offset: u64, len: u64) -> Result<Bytes, Error> {
        let mut bytes = self.zeroed(offset, len)?;
        self.file()?
            .read_exact_at(&mut bytes, offset)
            .map_err(Error::io("read", &self.path))?;
        Ok(bytes.freeze())
    }

    /// Allocates a buffer for `len` bytes of the file. A corrupt length is limited by the length of the file
    /// for a block index, and to 4 GiB and 8 KiB for a record.
    fn zeroed(&self, offset: u64, len: u64) -> Result<BytesMut, Error> {
        let len = usize::try_from(len).map_err(|_| {
            self.corruption(
                offset,
                DecodeError::InvalidField {
                    field: "length",
                    value: len,
                },
            )
        })?;
        Ok(BytesMut::zeroed(len))
    }

    fn decode(&self, bytes: Bytes, offset: u64) -> Result<Record, Error> {
        let record = decode_record(bytes).map_err(|error| match error {
            nezha_vlog::Error::Malformed(reason) => self.corruption(offset, reason),
            other => panic!("decode_record returned another error than Malformed: {other}"),
        })?;
        if record.is_delete {
            return Err(self.corruption(
                offset,
                DecodeError::InvalidField {
                    field: "record kind",
                    value: 1,
                },
            ));
        }
        Ok(record)
    }

    fn corruption(&self, offset: u64, reason: DecodeError) -> Error {
        Error::corruption(&self.path, offset)(reason)
    }
}

/// Reads the records of a segment in order, with readahead.
struct RecordReader<'a> {
    segment: &'a ValueSegment,
    /// Offset of the next record.
    offset: u64,
    /// Bytes from `offset` on that are already read.
    buffer: Bytes,
}

impl RecordReader<'_> {
    fn next_record(&mut self) -> Result<(ValueRef, Record, Bytes), Error> {
        self.fill(RECORD_HEADER_LEN)?;
        let len = format::record_len_at(&self.buffer).expect("the buffer has a record header");
        self.fill(len)?;
        let bytes = self
            .buffer
            .split_to(usize::try_from(len).expect("the buffer has the record"));
        let record = self.segment.decode(bytes.clone(), self.offset)?;
        let at = record.value_ref(self.segment.trailer.header.id, self.offset);
        self.offset += len;
        Ok((at, record, bytes))
    }

    /// Fills the buffer with at least `len` bytes.
    fn fill(&mut self, len: u64) -> Result<(), Error> {
        if self.buffer.len() as u64 >= len {
            return Ok(());
        }
        let left = self.segment.trailer.block_index_offset - self.offset;
        if left < len {
            return Err(self.segment.corruption(
                self.offset,
                DecodeError::TooShort {
                    needed: len,
                    got: left,
                },
            ));
        }
        self.buffer = self.segment.read(self.offset, left.min(BUFFER_BYTES.max(len)))?;
        let rest = left - self.buffer.len() as u64;
        let next = self.offset + self.buffer.len() as u64;
        self.segment.file()?.prefetch(next, rest.min(BUFFER_BYTES));
        Ok(())
    }
}

fn expect_equal(path: &Path, offset: u64, field: &'static str, expected: u64, got: u64) -> Result<(), Error> {
    if expected == got {
        return Ok(());
    }
    Err(Error::corruption(path, offset)(DecodeError::Mismatch {
        field,
        expected,
        got,
    }))
}
