//! Creates segment files, and caches open files and the offset tables of sealed segments.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::error::{DecodeError, Error};
use crate::format::{
    FooterSummary, SEGMENT_HEADER_LEN, SUMMARY_LEN, SegmentHeader, first_group_offset, segment_path,
};
use crate::fs::{CachedFile, File, FileCache, Fs};
use crate::ids::SegmentId;

/// A file operation of the writer, with its verb for messages.
#[derive(Clone, Copy)]
pub(crate) enum Action {
    /// It may be repeated if the disk was full.
    Write(&'static str),
    /// Its failure is always fatal: the page cache may have dropped the unwritten pages.
    Sync(&'static str),
}

impl Action {
    pub(crate) fn verb(self) -> &'static str {
        let (Action::Write(verb) | Action::Sync(verb)) = self;
        verb
    }
}

/// Creates a segment. The file and its directory entry are durable before the caller writes to it.
///
/// Calls `on_sync` after each sync. The error names the action that failed.
pub(crate) fn create_segment(
    fs: &dyn Fs,
    dir: &Path,
    header: &SegmentHeader,
    on_sync: impl Fn(),
) -> Result<Arc<dyn File>, (Action, io::Error)> {
    let path = segment_path(dir, header.segment);
    let file = fs.create(&path).map_err(|e| (Action::Write("create"), e))?;
    // Crash here: the file is empty or missing; recovery writes the header.
    if let Err(error) = file.write_all_at(&header.encode(), 0) {
        // The writer tries again if the disk was full. If this fails too, the next recovery rewrites the
        // file.
        let _ = fs.remove(&path);
        return Err((Action::Write("write header of"), error));
    }
    file.sync_data()
        .map_err(|e| (Action::Sync("sync header of"), e))?;
    on_sync();
    // Crash here: the file may be missing, but it has no group yet.
    fs.sync_dir(dir)
        .map_err(|e| (Action::Sync("sync the directory of"), e))?;
    on_sync();
    Ok(file)
}

/// Offsets of the entries in a sealed segment.
#[derive(Debug)]
pub(crate) struct OffsetTable {
    /// Index of the entry that the first offset belongs to.
    pub(crate) first: u64,
    pub(crate) offsets: Vec<u32>,
    /// Offset of the first group.
    pub(crate) start: u64,
    /// End of the last group, in bytes from the segment start.
    pub(crate) end: u64,
    /// From the header of the segment.
    pub(crate) salt: u32,
}

impl OffsetTable {
    pub(crate) fn offset(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.offsets.get(at).map(|&offset| offset.into())
    }
}

/// Cache of open segment files and of offset tables. Both have a limit.
#[derive(Debug)]
pub(crate) struct SegmentFiles {
    pub(crate) fs: Arc<dyn Fs>,
    pub(crate) dir: PathBuf,
    pub(crate) file_cache: FileCache,
    files: Mutex<HashMap<SegmentId, CachedFile>>,
    offset_tables: Mutex<WeightedCache<SegmentId, Arc<OffsetTable>>>,
}

impl SegmentFiles {
    pub(crate) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        open_files_max: u64,
        table_bytes_max: u64,
    ) -> SegmentFiles {
        SegmentFiles {
            fs,
            dir,
            file_cache: FileCache::new(open_files_max as usize),
            files: Mutex::default(),
            offset_tables: Mutex::new(WeightedCache::new(table_bytes_max)),
        }
    }

    /// Returns the file of a segment if it is open. Never blocks.
    pub(crate) fn file_if_open(&self, segment: SegmentId) -> Option<Arc<dyn File>> {
        self.files.lock().get(&segment)?.get()
    }

    /// Returns the file of a segment, open for reading. Errors: `NoSuchSegment`; `Io`.
    pub(crate) fn file(&self, segment: SegmentId) -> Result<Arc<dyn File>, Error> {
        if let Some(file) = self.file_if_open(segment) {
            return Ok(file);
        }
        let path = segment_path(&self.dir, segment);
        let file = self.fs.open(&path).map_err(|source| match source.kind() {
            io::ErrorKind::NotFound => Error::NoSuchSegment(segment),
            _ => Error::Io {
                action: "open",
                path,
                source,
            },
        })?;
        let new_file = || self.file_cache.new_file();
        let cached = self.files.lock().entry(segment).or_insert_with(new_file).clone();
        cached.set(file.clone());
        Ok(file)
    }

    /// Removes a segment from the caches.
    pub(crate) fn evict(&self, segment: SegmentId) {
        self.files.lock().remove(&segment);
        self.offset_tables.lock().remove(&segment);
    }

    /// Returns the offset table of a sealed segment.
    pub(crate) fn offset_table(&self, segment: SegmentId) -> Result<Arc<OffsetTable>, Error> {
        if let Some(table) = self.offset_tables.lock().get(&segment) {
            return Ok(table);
        }
        let file = self.file(segment)?;
        let io = || Error::io("read", &segment_path(&self.dir, segment));
        let len = file.len().map_err(io())?;
        let read = |at: u64, bytes: u64| file.read_vec_at(bytes as usize, at).map_err(io());
        let header = read(0, SEGMENT_HEADER_LEN.min(len))?;
        let header = SegmentHeader::decode(&header, segment).map_err(Error::corruption(segment, 0))?;
        let at = len.saturating_sub(SUMMARY_LEN);
        let summary = FooterSummary::decode(&read(at, len - at)?, segment, header.salt, len)
            .map_err(Error::corruption(segment, at))?;
        let bytes = read(summary.offset, summary.table_len())?;
        let offsets = summary
            .decode_table(&bytes)
            .map_err(Error::corruption(segment, summary.offset))?;
        let table = Arc::new(OffsetTable {
            first: summary.first,
            offsets,
            start: first_group_offset(header.has_mark),
            end: summary.offset,
            salt: header.salt,
        });
        self.cache_offset_table(segment, table.clone());
        Ok(table)
    }

    pub(crate) fn cache_offset_table(&self, segment: SegmentId, table: Arc<OffsetTable>) {
        let bytes = 64 + 4 * table.offsets.len() as u64;
        self.offset_tables.lock().insert(segment, table, bytes);
    }

    /// Offset of the frame of the entry at `index` in a sealed segment.
    pub(crate) fn frame_offset(
        &self,
        table: &OffsetTable,
        segment: SegmentId,
        index: u64,
    ) -> Result<u64, Error> {
        let reason = DecodeError::Mismatch {
            field: "index in the offset table",
            expected: index,
            got: table.first + table.offsets.len() as u64,
        };
        table
            .offset(index)
            .ok_or_else(|| Error::corruption(segment, table.end)(reason))
    }
}

/// A least-recently-used cache with a limit on the total weight of its items. It always keeps the newest
/// item.
#[derive(Debug)]
struct WeightedCache<K: Hash + Eq, V> {
    items: lru::LruCache<K, (V, u64)>,
    weight: u64,
    weight_max: u64,
}

impl<K: Hash + Eq, V: Clone> WeightedCache<K, V> {
    fn new(weight_max: u64) -> Self {
        Self {
            items: lru::LruCache::unbounded(),
            weight: 0,
            weight_max,
        }
    }

    fn get(&mut self, key: &K) -> Option<V> {
        self.items.get(key).map(|(value, _)| value.clone())
    }

    fn remove(&mut self, key: &K) {
        self.weight -= self.items.pop(key).map_or(0, |(_, weight)| weight);
    }

    fn insert(&mut self, key: K, value: V, weight: u64) {
        self.remove(&key);
        self.weight += weight;
        while self.weight > self.weight_max
            && let Some((_, (_, evicted))) = self.items.pop_lru()
        {
            self.weight -= evicted;
        }
        self.items.put(key, (value, weight));
    }
}

#[cfg(test)]
mod tests {
    use super::WeightedCache;

    #[test]
    fn the_least_recently_used_item_is_evicted_first() {
        let mut cache = WeightedCache::new(10);
        cache.insert(1, "a", 4);
        cache.insert(2, "b", 4);
        assert_eq!(cache.get(&1), Some("a"));
        cache.insert(3, "c", 4);
        assert_eq!(
            (cache.get(&1), cache.get(&2), cache.get(&3)),
            (Some("a"), None, Some("c"))
        );
        cache.insert(4, "d", 40);
        assert_eq!(
            (cache.get(&3), cache.get(&4), cache.weight),
            (None, Some("d"), 40)
        );
    }
}
