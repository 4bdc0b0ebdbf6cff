//! Writes one value segment.

use std::io::IoSlice;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::fs::{File, Fs};
use nezha_vlog::{DecodeError, SegmentId, ValueRef, decode_record};

use super::error::Error;
use super::format::{self, Block, BlockIndex, Header, Trailer};

/// Records are buffered up to this many bytes, then written together.
const BUFFER_BYTES: usize = 1 << 20;
/// Sync after this many bytes. Syncing a whole segment at once would hold up the log's syncs until the disk
/// had written all of it.
const SYNC_BYTES: u64 = 2 << 20;

/// Writes a value segment, which gets its final name when it is complete and durable.
///
/// Dropping an unfinished writer deletes its temporary file. If the process crashes instead,
/// [`crate::ValueSegments::open`] deletes the file at the next start.
#[derive(Debug)]
pub struct SegmentWriter {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    header: Header,
    file: Arc<dyn File>,
    /// Bytes written to the file.
    written: u64,
    /// Bytes synced to the file.
    synced: u64,
    /// Bytes that are not written yet. The records share the memory of the caller.
    buffer: Vec<Bytes>,
    buffer_bytes: usize,
    records: u64,
    records_crc: crc32fast::Hasher,
    block_index: BlockIndex,
    has_final_name: bool,
}

impl SegmentWriter {
    /// Creates value segment `id` of `level` in `dir`, which must exist. The id must never have been used in
    /// this directory.
    ///
    /// Panics if `id` is the id of a log segment.
    pub fn create(fs: Arc<dyn Fs>, dir: &Path, level: u8, id: SegmentId) -> Result<SegmentWriter, Error> {
        assert!(!id.is_log(), "{id} is not a value segment");
        let header = Header { level, id };
        let path = temporary_path(dir, header);
        let file = fs.create(&path).map_err(Error::io("create", &path))?;
        let head = Bytes::copy_from_slice(&format::encode_header(header));
        Ok(SegmentWriter {
            fs,
            dir: dir.to_path_buf(),
            header,
            file,
            written: 0,
            synced: 0,
            buffer_bytes: head.len(),
            buffer: vec![head],
            records: 0,
            records_crc: crc32fast::Hasher::new(),
            block_index: BlockIndex::default(),
            has_final_name: false,
        })
    }

    /// Appends a value record unchanged, and returns the pointer to it.
    ///
    /// Errors: `Malformed` if the record is corrupt or a delete; `OutOfOrder` if its key is not greater than
    /// the previous one, except in the level of the history; `Io`.
    pub fn append(&mut self, bytes: &Bytes) -> Result<ValueRef, Error> {
        let record = decode_record(bytes.clone()).map_err(malformed)?;
        if record.is_delete {
            return Err(Error::Malformed(DecodeError::InvalidField {
                field: "record kind",
                value: 1,
            }));
        }
        if self.header.is_sorted() && self.records > 0 && record.key <= self.block_index.last_key {
            return Err(Error::OutOfOrder {
                segment: self.header.id,
                records: self.records,
            });
        }
        let offset = self.len();
        // A copy: the key must not keep the whole record in memory.
        let key = Bytes::copy_from_slice(&record.key);
        if self.records == 0 {
            self.block_index.first_key = key.clone();
        }
        if self
            .block_index
            .blocks
            .last()
            .is_none_or(|block| offset - block.offset >= format::BLOCK_BYTES)
        {
            self.block_index.blocks.push(Block {
                offset,
                first_key: key.clone(),
            });
        }
        self.block_index.last_key = key;
        self.records_crc.update(bytes.get(..4).unwrap_or_default());
        self.records += 1;
        self.buffer.push(bytes.clone());
        self.buffer_bytes += bytes.len();
        if self.buffer_bytes >= BUFFER_BYTES {
            self.write_buffer()?;
            if self.written - self.synced >= SYNC_BYTES {
                self.sync()?;
            }
        }
        Ok(record.value_ref(self.header.id, offset))
    }

    /// Returns the size so far in bytes, not counting the block index and trailer.
    pub fn len(&self) -> u64 {
        self.written + self.buffer_bytes as u64
    }

    /// Whether the segment has no record yet.
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Completes the segment, makes it durable under its final name, and returns its length in bytes.
    ///
    /// Blocking: a sync of at most 2 MiB or one record, and a directory sync.
    /// Panics if the segment has no record, because it needs a key range.
    pub fn finish(mut self) -> Result<u64, Error> {
        assert!(self.records > 0, "{} has no records", self.header.id);
        let block_index = format::encode_block_index(&self.block_index);
        let trailer = Trailer {
            header: self.header,
            records: self.records,
            block_index_offset: self.len(),
            block_index_bytes: block_index.len() as u64,
            blocks: u32::try_from(self.block_index.blocks.len())
                .expect("a segment has fewer than 2^32 blocks"),
            records_crc: self.records_crc.clone().finalize(),
            block_index_crc: crc32fast::hash(&block_index),
        };
        for bytes in [
            Bytes::from(block_index),
            Bytes::copy_from_slice(&format::encode_trailer(&trailer)),
        ] {
            self.buffer_bytes += bytes.len();
            self.buffer.push(bytes);
        }
        self.write_buffer()?;
        let temporary = temporary_path(&self.dir, self.header);
        self.sync()?;
        // Crash before the rename: the next `open` removes the temporary file. Crash before the directory
        // sync: the segment may be missing, but nothing refers to it yet. (I6)
        let path = self
            .dir
            .join(format::file_name(self.header.level, self.header.id));
        self.fs
            .rename(&temporary, &path)
            .map_err(Error::io("rename", &temporary))?;
        self.has_final_name = true;
        self.fs
            .sync_dir(&self.dir)
            .map_err(Error::io("sync", &self.dir))?;
        Ok(self.written)
    }

    fn sync(&mut self) -> Result<(), Error> {
        let synced = self.file.sync_data();
        synced.map_err(Error::io("sync", &temporary_path(&self.dir, self.header)))?;
        self.synced = self.written;
        Ok(())
    }

    fn write_buffer(&mut self) -> Result<(), Error> {
        let slices: Vec<IoSlice<'_>> = self.buffer.iter().map(|bytes| IoSlice::new(bytes)).collect();
        let written = self.file.write_all_vectored_at(&slices, self.written);
        written.map_err(Error::io("write", &temporary_path(&self.dir, self.header)))?;
        self.written += self.buffer_bytes as u64;
        self.buffer.clear();
        self.buffer_bytes = 0;
        Ok(())
    }
}

impl Drop for SegmentWriter {
    fn drop(&mut self) {
        if !self.has_final_name {
            // After an error, the next start deletes the file.
            let _ = self.fs.remove(&temporary_path(&self.dir, self.header));
        }
    }
}

fn temporary_path(dir: &Path, header: Header) -> PathBuf {
    let mut name = format::file_name(header.level, header.id).into_os_string();
    name.push(format::TEMPORARY_SUFFIX);
    dir.join(name)
}

fn malformed(error: nezha_vlog::Error) -> Error {
    match error {
        nezha_vlog::Error::Malformed(reason) => Error::Malformed(reason),
        other => panic!("decode_record returned another error than Malformed: {other}"),
    }
}
