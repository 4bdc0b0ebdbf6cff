//! Files of the log's segments: creates them, and caches open files and the offset tables of sealed segments.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::error::{DecodeError, Error};
use crate::format::{FooterSummary, SEGMENT_HEADER_LEN, SUMMARY_LEN, SegmentHeader, segment_path};
use crate::fs::{File, Fs};
use crate::ids::SegmentId;

/// Creates a segment. The file and its directory entry are durable before the caller writes to it.
///
/// The error names the action that failed.
pub(crate) fn create_segment(
    fs: &dyn Fs,
    dir: &Path,
    header: &SegmentHeader,
) -> Result<Arc<dyn File>, (&'static str, io::Error)> {
    let path = segment_path(dir, header.segment);
    let file = fs.create(&path).map_err(|e| ("create", e))?;
    // Crash here: the file is empty or missing; recovery writes the header.
    if let Err(error) = file.write_all_at(&header.encode(), 0) {
        // The writer tries again if the disk was full. If this fails too, the next recovery rewrites the file.
        let _ = fs.remove(&path);
        return Err(("write header of", error));
    }
    file.sync_data().map_err(|e| ("sync header of", e))?;
    // Crash here: the file may be missing, but it has no group yet.
    fs.sync_dir(dir).map_err(|e| ("sync the directory of", e))?;
    Ok(file)
}

/// Offsets of the entries in a sealed segment.
#[derive(Debug)]
pub(crate) struct OffsetTable {
    /// Index of the entry that the first offset belongs to.
    pub(crate) first: u64,
    pub(crate) offsets: Vec<u32>,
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
    files: Mutex<LruCache<SegmentId, Arc<dyn File>>>,
    offset_tables: Mutex<LruCache<SegmentId, Arc<OffsetTable>>>,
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
            files: Mutex::new(LruCache::new(open_files_max)),
            offset_tables: Mutex::new(LruCache::new(table_bytes_max)),
        }
    }

    /// Returns the file of a segment, open for reading. Errors: `NoSuchSegment`; `Io`.
    pub(crate) fn file(&self, segment: SegmentId) -> Result<Arc<dyn File>, Error> {
        if let Some(file) = lock(&self.files).get(&segment) {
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
        lock(&self.files).insert(segment, file.clone(), 1);
        Ok(file)
    }

    /// Removes a segment from the caches.
    pub(crate) fn evict(&self, segment: SegmentId) {
        lock(&self.files).remove(&segment);
        lock(&self.offset_tables).remove(&segment);
    }

    /// Returns the offset table of a sealed segment.
    pub(crate) fn offset_table(&self, segment: SegmentId) -> Result<Arc<OffsetTable>, Error> {
        if let Some(table) = lock(&self.offset_tables).get(&segment) {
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
            end: summary.offset,
            salt: header.salt,
        });
        self.cache_offset_table(segment, table.clone());
        Ok(table)
    }

    pub(crate) fn cache_offset_table(&self, segment: SegmentId, table: Arc<OffsetTable>) {
        let bytes = 64 + 4 * table.offsets.len() as u64;
        lock(&self.offset_tables).insert(segment, table, bytes);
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex
        .lock()
        .expect("no thread panics while it holds a file cache")
}

/// A least-recently-used cache with a limit on the total weight of its items. It always keeps the newest item.
#[derive(Debug)]
struct LruCache<K, V> {
    items: HashMap<K, Item<V>>,
    weight: u64,
    weight_max: u64,
    clock: u64,
}

#[derive(Debug)]
struct Item<V> {
    value: V,
    weight: u64,
    last_used: u64,
}

impl<K: Hash + Eq + Copy, V: Clone> LruCache<K, V> {
    fn new(weight_max: u64) -> LruCache<K, V> {
        LruCache {
            items: HashMap::new(),
            weight: 0,
            weight_max,
            clock: 0,
        }
    }

    fn get(&mut self, key: &K) -> Option<V> {
        self.clock += 1;
        let item = self.items.get_mut(key)?;
        item.last_used = self.clock;
        Some(item.value.clone())
    }

    fn remove(&mut self, key: &K) {
        let removed = self.items.remove(key);
        self.weight -= removed.map_or(0, |item| item.weight);
    }

    fn insert(&mut self, key: K, value: V, weight: u64) {
        self.clock += 1;
        self.weight += weight;
        let item = Item {
            value,
            weight,
            last_used: self.clock,
        };
        if let Some(replaced) = self.items.insert(key, item) {
            self.weight -= replaced.weight;
        }
        while self.weight > self.weight_max && self.items.len() > 1 {
            // Linear, but only after a miss, which reads from a file anyway.
            let oldest = self
                .items
                .iter()
                .min_by_key(|(_, item)| item.last_used)
                .map(|(key, _)| *key);
            if let Some(key) = oldest {
                self.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::LruCache;

    #[test]
    fn the_least_recently_used_item_is_evicted_first() {
        let mut cache = LruCache::new(10);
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
