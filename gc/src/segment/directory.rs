//! The set of value segments in a directory, and reads from them by pointer.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::fs::{FileCache, Fs, create_dir_durable};
use nezha_vlog::{SegmentBytes, SegmentId, StoredValue, ValueRef};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::error::Error;
use super::format;
use super::reader::ValueSegment;

/// The value segments of a directory, open for reading. Segments can be added and removed while other threads
/// read.
#[derive(Debug)]
pub struct ValueSegments {
    fs: Arc<dyn Fs>,
    cache: FileCache,
    dir: PathBuf,
    by_id: RwLock<BTreeMap<SegmentId, Arc<ValueSegment>>>,
}

impl ValueSegments {
    /// Opens all segments in `dir` and removes incomplete ones. Creates the directory if it does not exist.
    ///
    /// Errors: `Corruption`, `UnknownVersion` or `UnexpectedFile` for the first file that is not a valid
    /// segment; `Io`. Blocking: reads header and trailer of each segment.
    pub fn open(fs: &Arc<dyn Fs>, dir: &Path, cache: &FileCache) -> Result<ValueSegments, Error> {
        create_dir_durable(fs.as_ref(), dir).map_err(Error::io("create", dir))?;
        ValueSegments::remove_temporary_files(fs.as_ref(), dir)?;
        ValueSegments::open_read_only(fs, dir, cache)
    }

    /// Removes the temporary files in `dir`, such as incomplete segments. No job may be running.
    pub fn remove_temporary_files(fs: &dyn Fs, dir: &Path) -> Result<(), Error> {
        for name in fs.list(dir).map_err(Error::io("list", dir))? {
            if is_temporary(&name) {
                let path = dir.join(name);
                fs.remove(&path).map_err(Error::io("remove", &path))?;
            }
        }
        Ok(())
    }

    /// Opens all segments in `dir` without changing anything. Ignores incomplete ones.
    pub fn open_read_only(fs: &Arc<dyn Fs>, dir: &Path, cache: &FileCache) -> Result<ValueSegments, Error> {
        let (segments, unreadable) = ValueSegments::open_each(fs, dir, cache)?;
        match unreadable.into_iter().next() {
            Some(error) => Err(error),
            None => Ok(segments),
        }
    }

    /// Opens all valid segments in `dir` without changing anything, and returns an error for each invalid
    /// file.
    pub fn open_each(
        fs: &Arc<dyn Fs>,
        dir: &Path,
        cache: &FileCache,
    ) -> Result<(ValueSegments, Vec<Error>), Error> {
        let mut by_id = BTreeMap::new();
        let mut unreadable = Vec::new();
        for name in fs.list(dir).map_err(Error::io("list", dir))? {
            if is_temporary(&name) {
                continue;
            }
            let path = dir.join(&name);
            let opened = match format::parse_file_name(&name) {
                Some(format::Header { level, id }) => {
                    ValueSegment::open(fs, cache, path, level, id).map(|segment| (id, segment))
                }
                None => Err(Error::UnexpectedFile { path }),
            };
            match opened {
                Ok((id, segment)) => drop(by_id.insert(id, Arc::new(segment))),
                Err(error) => unreadable.push(error),
            }
        }
        Ok((
            ValueSegments {
                fs: fs.clone(),
                cache: cache.clone(),
                dir: dir.to_path_buf(),
                by_id: RwLock::new(by_id),
            },
            unreadable,
        ))
    }

    /// Returns the path of the directory that contains the segment files.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns all segments, ordered by id.
    pub fn segments(&self) -> Vec<Arc<ValueSegment>> {
        self.read().values().cloned().collect()
    }

    /// Returns one segment.
    pub fn get(&self, id: SegmentId) -> Option<Arc<ValueSegment>> {
        self.read().get(&id).cloned()
    }

    /// Adds a segment that was written to this directory after `open`.
    ///
    /// Errors: as [`ValueSegments::open`]. Blocking: reads header and trailer of the segment.
    pub fn add(&self, level: u8, id: SegmentId) -> Result<(), Error> {
        let path = self.dir.join(format::file_name(level, id));
        let segment = ValueSegment::open(&self.fs, &self.cache, path, level, id)?;
        self.write().insert(id, Arc::new(segment));
        Ok(())
    }

    /// Deletes segments. Skips those that do not exist.
    ///
    /// The caller guarantees that no durable index refers to the segments, and that no reader still holds a
    /// [`ValueRef`] into them (I5). Blocking: one unlink per segment and one directory sync.
    pub fn remove(&self, ids: &[SegmentId]) -> Result<(), Error> {
        if ids.is_empty() {
            return Ok(());
        }
        for id in ids {
            let Some(segment) = self.write().remove(id) else {
                continue;
            };
            let path = segment.path();
            self.fs.remove(path).map_err(Error::io("remove", path))?;
        }
        self.fs.sync_dir(&self.dir).map_err(Error::io("sync", &self.dir))
    }

    /// Returns the total length of the files in bytes.
    pub fn bytes(&self) -> u64 {
        self.read()
            .values()
            .map(|segment| segment.summary().file_bytes)
            .sum()
    }

    /// Reads the value at `at`, and verifies that it is the value of `key` with `log_index`.
    ///
    /// Errors: `Corruption` if the checksum, a length, the key or the log index differs; `NoSuchSegment`;
    /// `Io`.
    /// Blocking: one positioned read.
    pub fn read_value(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<StoredValue, Error> {
        self.segment_of(at)?.read_value(at, key, log_index)
    }

    /// Like `read_value`, but never blocks: returns `None` if it would have to open the file or wait for the
    /// disk.
    pub fn try_read_value(
        &self,
        at: ValueRef,
        key: &[u8],
        log_index: u64,
    ) -> Result<Option<StoredValue>, Error> {
        self.segment_of(at)?.try_read_value(at, key, log_index)
    }

    /// Reads and verifies all segments.
    ///
    /// Errors: `Corruption` for the first corrupt segment; `Io`. Blocking: reads every file completely.
    pub fn verify(&self) -> Result<(), Error> {
        self.segments()
            .iter()
            .try_for_each(|segment| segment.walk(&mut |_, _| {}))
    }

    /// Reads the whole value record at `at`, to copy it unchanged.
    ///
    /// Errors: as [`ValueSegments::read_value`]. Blocking: one positioned read.
    pub fn read_record(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<Bytes, Error> {
        self.segment_of(at)?.read_record(at, key, log_index)
    }

    /// Opens a segment for reading many of its records. Errors: `NoSuchSegment`; `Io`. Blocking.
    pub fn segment_bytes(&self, id: SegmentId) -> Result<SegmentBytes, Error> {
        let segment = self.get(id).ok_or(Error::NoSuchSegment(id))?;
        segment.bytes()
    }

    fn segment_of(&self, at: ValueRef) -> Result<Arc<ValueSegment>, Error> {
        self.get(at.segment).ok_or(Error::NoSuchSegment(at.segment))
    }

    fn read(&self) -> RwLockReadGuard<'_, BTreeMap<SegmentId, Arc<ValueSegment>>> {
        self.by_id.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, BTreeMap<SegmentId, Arc<ValueSegment>>> {
        self.by_id.write()
    }
}

fn is_temporary(name: &Path) -> bool {
    name.as_os_str()
        .as_encoded_bytes()
        .ends_with(format::TEMPORARY_SUFFIX.as_bytes())
}
