//! Spills a sorted run to temporary files.
//!
//! A run is split into small files, each deleted as soon as it has been read, so the job's outputs can reuse
//! the space and no file has to stay open. The files are never synced, because [`crate::ValueSegments::open`]
//! deletes them after a crash.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use nezha_vlog::fs::Fs;
use nezha_vlog::{SegmentId, SegmentRecord, ValueRef};

use super::Run;
use crate::Error;
use crate::format::TEMPORARY_SUFFIX;

/// Target size of a spill file in bytes. A file ends with the first record that reaches it.
pub(super) const FILE_BYTES: usize = 1 << 20;

/// Writes a run to temporary files. Dropping the writer or its run deletes the files.
pub struct SpillWriter {
    run: SpilledRun,
    /// Content of the next file.
    content: Vec<u8>,
}

impl SpillWriter {
    /// Starts a run in `dir`, the directory of the value segments.
    pub fn new(fs: Arc<dyn Fs>, dir: &Path) -> SpillWriter {
        let run = SpilledRun {
            // Not a counter: an earlier job may have failed to delete its files.
            name: format!("spill-{:08x}{:08x}", fs.random(), fs.random()),
            fs,
            dir: dir.to_path_buf(),
            files: VecDeque::new(),
            unread: Bytes::new(),
        };
        let content = Vec::new();
        SpillWriter { run, content }
    }

    /// Appends the next record in key order. Errors: `Io`. Blocking.
    pub fn append(&mut self, record: &SegmentRecord) -> Result<(), Error> {
        encode(record, &mut self.content);
        if self.content.len() >= FILE_BYTES {
            self.run.write_file(&self.content)?;
            self.content.clear();
        }
        Ok(())
    }

    /// Writes the last file, and returns the run for reading. Errors: `Io`. Blocking.
    pub fn finish(mut self) -> Result<Run<'static>, Error> {
        if !self.content.is_empty() {
            self.run.write_file(&self.content)?;
        }
        Ok(Box::new(self.run))
    }
}

struct SpilledRun {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    name: String,
    /// The files that are not read yet.
    files: VecDeque<SpillFile>,
    /// The rest of the file that was read last.
    unread: Bytes,
}

#[derive(Clone, Copy)]
struct SpillFile {
    number: usize,
    len: usize,
    crc: u32,
}

impl SpilledRun {
    fn write_file(&mut self, content: &[u8]) -> Result<(), Error> {
        let file = SpillFile {
            number: self.files.len(),
            len: content.len(),
            crc: crc32fast::hash(content),
        };
        let path = self.path(file);
        let created = self.fs.create(&path).map_err(Error::io("create", &path))?;
        self.files.push_back(file);
        // Dirty pages would evict the values that clients read, and delay the syncs of the log.
        let written = created.write_all_uncached_at(&[IoSlice::new(content)], 0);
        written.map_err(Error::io("write", &path))
    }

    fn read_and_delete(&self, file: SpillFile) -> Result<Bytes, Error> {
        let path = self.path(file);
        let read = self.fs.open(&path).and_then(|opened| {
            let content = opened.read_vec_at(file.len, 0)?;
            // Not a `Corruption`: the store is intact, and a repair could not replace this file.
            if crc32fast::hash(&content) != file.crc {
                return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
            }
            Ok(content)
        });
        let content = read.map_err(Error::io("read", &path))?;
        self.fs.remove(&path).map_err(Error::io("remove", &path))?;
        Ok(content.into())
    }

    fn path(&self, file: SpillFile) -> PathBuf {
        self.dir
            .join(format!("{}-{}{TEMPORARY_SUFFIX}", self.name, file.number))
    }
}

impl Iterator for SpilledRun {
    type Item = Result<SegmentRecord, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.unread.is_empty() {
            match self.read_and_delete(*self.files.front()?) {
                Ok(content) => self.unread = content,
                Err(error) => return Some(Err(error)),
            }
            self.files.pop_front();
        }
        Some(Ok(decode(&mut self.unread)))
    }
}

impl Drop for SpilledRun {
    fn drop(&mut self) {
        for file in &self.files {
            // After an error, the next start deletes the file.
            let _ = self.fs.remove(&self.path(*file));
        }
    }
}

fn encode(record: &SegmentRecord, out: &mut Vec<u8>) {
    out.put_u64_le(record.at.segment.get());
    out.put_u64_le(record.at.offset);
    out.put_u32_le(record.at.stored_len);
    out.put_u32_le(record.at.original_len);
    for field in [&*record.key, record.bytes.as_deref().unwrap_or_default()] {
        out.put_u32_le(field.len() as u32);
        out.put_slice(field);
    }
}

/// Removes the first record from `content`, whose checksum is verified.
fn decode(content: &mut Bytes) -> SegmentRecord {
    let at = ValueRef {
        segment: SegmentId::new(content.get_u64_le()),
        offset: content.get_u64_le(),
        stored_len: content.get_u32_le(),
        original_len: content.get_u32_le(),
    };
    let mut field = || {
        let len = content.get_u32_le() as usize;
        Bytes::copy_from_slice(&content.split_to(len))
    };
    let key = field();
    let bytes = Some(field()).filter(|bytes| !bytes.is_empty());
    SegmentRecord { key, at, bytes }
}
