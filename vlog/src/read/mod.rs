//! The log's read path: entries by index for Raft and apply, and values by pointer for clients and GC.

pub(crate) mod frame_reader;
pub(crate) mod record_sample;
pub(crate) mod segment_bytes;
pub(crate) mod segment_records;

use std::ops::Range;

use bytes::Bytes;

use crate::entry::compression::StoredValue;
use crate::entry::record::{RawRecord, record_len, verify_record};
use crate::entry::{Entry, Payload};
use crate::error::{DecodeError, Error};
use crate::format::{FRAME_HEADER_LEN, segment_path};
use crate::ids::{LogId, SegmentId, ValueRef};
use crate::log::Log;
use crate::log::entry_cache::FrameRef;
use crate::log::segment_ranges::SegmentRange;
use crate::read::frame_reader::{FrameError, FrameReader};
use crate::read::segment_bytes::SegmentBytes;

/// Most entries that are located at a time, which bounds how long the log's state stays locked.
const CHUNK_ENTRIES: u64 = 2048;
/// One [`Log::entries_without_values`] call stops once its result takes this much memory, in bytes.
const METADATA_BYTES: u64 = 4 << 20;

/// The slowest storage that a read may use.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReadTier {
    EntryCache,
    Disk,
}

/// Locations of consecutive entries: first those that must be read from disk, then those in the entry cache.
struct LocatedEntries {
    on_disk: Vec<OnDisk>,
    cached: Vec<(Entry, Option<FrameRef>)>,
    /// Index after the last entry of the chunk.
    end: u64,
    /// Id of the last entry of the chunk. The next chunk must continue the same log.
    last: Option<LogId>,
}

/// Entries to read from one segment.
struct OnDisk {
    entries: SegmentRange,
    /// `None` for a sealed segment, which has its own offset table.
    active: Option<ActiveFrames>,
}

/// Where entries are in the active segment.
struct ActiveFrames {
    /// The offset of the frame of each entry.
    offsets: Vec<u64>,
    /// The end of the last durable group.
    durable_end: u64,
}

impl Log {
    /// Reads consecutive entries from `range`, about as many as fit into `max_bytes`, but at least one if any
    /// exists.
    ///
    /// Entries that are purged, truncated or not yet appended are left out at the start or the end, which is
    /// not an error.
    ///
    /// Errors: `Corruption`, `Io`. Blocking: positioned reads, unless the entries are cached.
    pub fn entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, Error> {
        self.read_entries(range, max_bytes, ReadTier::Disk)
    }

    /// Like [`Log::entries`], but never blocks: the result ends before the first entry that is not cached.
    pub fn cached_entries(&self, range: Range<u64>, max_bytes: u64) -> Result<Vec<Entry>, Error> {
        self.read_entries(range, max_bytes, ReadTier::EntryCache)
    }

    fn read_entries(&self, range: Range<u64>, max_bytes: u64, tier: ReadTier) -> Result<Vec<Entry>, Error> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut left = max_bytes;
        let mut next = range.start;
        let mut previous = None;
        while next < range.end {
            let Some(chunk) = self.locate(next..range.end, previous, max_bytes, tier) else {
                break;
            };
            for part in &chunk.on_disk {
                let located =
                    |(at, e): (u64, FrameError)| e.at(&self.shared.files.dir, part.entries.segment, at);
                let mut reader = self.frame_reader(part)?;
                let offsets = self.frame_offsets(part)?;
                if let [first, second, ..] = offsets[..]
                    && second - first <= left
                {
                    let len = offsets.last().map_or(0, |last| last - first);
                    let read = reader.read_ahead(first, len.min(left));
                    read.map_err(|e| located((first, e)))?;
                }
                for (i, &offset) in offsets.iter().enumerate() {
                    // Skip an entry that does not fit into the limit, without reading it.
                    let is_too_long = offsets.get(i + 1).is_some_and(|next| next - offset > left);
                    if is_too_long && !entries.is_empty() {
                        return Ok(entries);
                    }
                    let index = part.entries.first + i as u64;
                    let entry = reader.entry(index, offset).map_err(located)?;
                    if entry.encoded_len() > left && !entries.is_empty() {
                        return Ok(entries);
                    }
                    left = left.saturating_sub(entry.encoded_len());
                    entries.push(entry);
                }
            }
            for (entry, _) in chunk.cached {
                if entry.encoded_len() > left && !entries.is_empty() {
                    return Ok(entries);
                }
                left = left.saturating_sub(entry.encoded_len());
                entries.push(entry);
            }
            next = chunk.end;
            previous = chunk.last;
        }
        check_consecutive(entries.iter().map(|entry| entry.log_id), range.start);
        Ok(entries)
    }

    /// Reads entries for apply: log ids, keys, value pointers, and the uncompressed values of up to
    /// `inline_max` bytes.
    ///
    /// Returns consecutive entries from `range`, like [`Log::entries`]. The result ends early once it takes
    /// 4 MiB of memory, so call again for the rest.
    ///
    /// Errors: `NotDurable` if an entry is not durable yet; `Corruption`, `Io`. Blocking: positioned reads
    /// that skip larger values, unless the entries are cached.
    pub fn entries_without_values(&self, range: Range<u64>, inline_max: u32) -> Result<Vec<Entry>, Error> {
        let entries = self.read_without_values(range.clone(), inline_max, ReadTier::Disk)?;
        check_consecutive(entries.iter().map(|entry| entry.log_id), range.start);
        Ok(entries)
    }

    /// Like [`Log::entries_without_values`], but never blocks: see [`Log::cached_entries`].
    pub fn cached_entries_without_values(
        &self,
        range: Range<u64>,
        inline_max: u32,
    ) -> Result<Vec<Entry>, Error> {
        let entries = self.read_without_values(range.clone(), inline_max, ReadTier::EntryCache)?;
        check_consecutive(entries.iter().map(|entry| entry.log_id), range.start);
        Ok(entries)
    }

    fn read_without_values(
        &self,
        range: Range<u64>,
        inline_max: u32,
        tier: ReadTier,
    ) -> Result<Vec<Entry>, Error> {
        let mut entries: Vec<Entry> = Vec::new();
        let mut bytes = 0;
        let mut is_full = |entry: &Entry| {
            bytes += entry.encoded_len();
            bytes >= METADATA_BYTES
        };
        let mut next = range.start;
        let mut previous = None;
        while next < range.end {
            let Some(chunk) = self.locate(next..range.end, previous, u64::MAX, tier) else {
                break;
            };
            for part in &chunk.on_disk {
                let mut reader = self.frame_reader(part)?;
                for (index, offset) in (part.entries.first..=part.entries.last).zip(self.frame_offsets(part)?)
                {
                    let read = reader.entry_without_values(index, offset, inline_max);
                    let entry =
                        read.map_err(|(at, e)| e.at(&self.shared.files.dir, part.entries.segment, at))?;
                    let full = is_full(&entry);
                    entries.push(entry);
                    if full {
                        return Ok(entries);
                    }
                }
            }
            for (entry, frame) in chunk.cached {
                let frame = frame.ok_or(Error::NotDurable {
                    index: entry.log_id.index,
                })?;
                let entry = entry.without_values(frame.segment, frame.offset, inline_max);
                let full = is_full(&entry);
                entries.push(entry);
                if full {
                    return Ok(entries);
                }
            }
            next = chunk.end;
            previous = chunk.last;
        }
        Ok(entries)
    }

    /// Locates the first entries of `range`. Returns `None` if there are none, if the first one is beyond
    /// `tier`, or if entry `previous` is no longer in the log.
    fn locate(
        &self,
        range: Range<u64>,
        previous: Option<LogId>,
        max_bytes: u64,
        tier: ReadTier,
    ) -> Option<LocatedEntries> {
        let state = self.shared.state();
        // Two logs that share an entry share all entries before it. So the result never mixes entries from
        // before and after a truncation.
        if previous.is_some_and(|previous| state.log_id(previous.index) != Some(previous)) {
            return None;
        }
        let start = range.start.max(state.first_index());
        if previous.is_some() && start != range.start {
            return None;
        }
        let end = range
            .end
            .min(state.end_index())
            .min(start.saturating_add(CHUNK_ENTRIES));
        if start >= end {
            return None;
        }
        let first_cached = state.cache.first_index().unwrap_or(end).clamp(start, end);
        if tier == ReadTier::EntryCache && first_cached > start {
            return None;
        }
        let on_disk = state.durable.split(start..first_cached).map(|entries| OnDisk {
            entries,
            active: (entries.segment == state.active.segment).then(|| {
                let offsets = (entries.first..=entries.last).filter_map(|index| state.active.offset(index));
                ActiveFrames {
                    offsets: offsets.map(u64::from).collect(),
                    durable_end: state.active_bytes,
                }
            }),
        });
        let mut chunk = LocatedEntries {
            on_disk: on_disk.collect(),
            cached: Vec::new(),
            end: first_cached,
            last: None,
        };
        let mut bytes = 0;
        let cached = state.cache.iter_from(first_cached);
        for cached in cached.take((end - first_cached) as usize) {
            chunk.cached.push((cached.entry.clone(), cached.frame));
            chunk.end += 1;
            bytes += cached.entry.encoded_len();
            if bytes > max_bytes {
                break;
            }
        }
        chunk.last = state.log_id(chunk.end - 1);
        Some(chunk)
    }

    fn frame_reader(&self, part: &OnDisk) -> Result<FrameReader, Error> {
        let segment = part.entries.segment;
        let end = match &part.active {
            Some(active) => active.durable_end,
            None => self.shared.files.offset_table(segment)?.end,
        };
        Ok(FrameReader::new(self.shared.files.file(segment)?, segment, end))
    }

    fn frame_offsets(&self, part: &OnDisk) -> Result<Vec<u64>, Error> {
        let SegmentRange { segment, first, last } = part.entries;
        if let Some(ActiveFrames { offsets, .. }) = &part.active {
            assert_eq!(
                offsets.len() as u64,
                last - first + 1,
                "offsets of {first}..={last} in {segment}"
            );
            return Ok(offsets.clone());
        }
        let table = self.shared.files.offset_table(segment)?;
        (first..=last)
            .map(|index| self.shared.files.frame_offset(&table, segment, index))
            .collect()
    }

    /// Reads the value at `at`, and verifies that it is the value of `key` with `log_index`.
    ///
    /// Errors: `Corruption` if the checksum, a length, the key or the log index differs; `NoSuchSegment`;
    /// `Io`.
    /// Blocking: not if the entry is cached; otherwise one positioned read.
    pub fn read_value(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<StoredValue, Error> {
        if let Some(value) = self.cached_value(at, key, log_index) {
            return Ok(value);
        }
        verified_value(&self.record_bytes(at, key)?, at, key, log_index)
    }

    /// Reads the whole value record at `at`, to copy it unchanged.
    ///
    /// Errors: as `read_value`. Blocking: one positioned read.
    pub fn read_record(&self, at: ValueRef, key: &[u8], log_index: u64) -> Result<Bytes, Error> {
        let bytes = self.record_bytes(at, key)?;
        verified_value(&bytes, at, key, log_index)?;
        Ok(bytes)
    }

    fn record_bytes(&self, at: ValueRef, key: &[u8]) -> Result<Bytes, Error> {
        let file = self.shared.files.file(at.segment)?;
        let len = record_len(key.len(), at.stored_len as usize) as usize;
        let bytes = file.read_vec_at(len, at.offset);
        Ok(bytes.map_err(|e| self.read_error(at, len, e))?.into())
    }

    /// Like `read_value`, but only from the entry cache or the page cache. Returns `None` if it would have to
    /// open the file or wait for the disk.
    pub fn try_read_value(
        &self,
        at: ValueRef,
        key: &[u8],
        log_index: u64,
    ) -> Result<Option<StoredValue>, Error> {
        if let Some(value) = self.cached_value(at, key, log_index) {
            return Ok(Some(value));
        }
        let Some(file) = self.shared.files.file_if_open(at.segment) else {
            return Ok(None);
        };
        let mut bytes = vec![0; record_len(key.len(), at.stored_len as usize) as usize];
        match file.try_read_at(&mut bytes, at.offset) {
            Ok(Some(n)) if n == bytes.len() => verified_value(&bytes.into(), at, key, log_index).map(Some),
            // After a short read, only a blocking read can tell whether the rest is missing or just not in
            // memory.
            Ok(_) => Ok(None),
            Err(e) => Err(self.read_error(at, bytes.len(), e)),
        }
    }

    /// Opens a segment for reading many of its records.
    ///
    /// Errors: `NoSuchSegment`; `Io`. Blocking: may open the file.
    pub fn segment_bytes(&self, segment: SegmentId) -> Result<SegmentBytes, Error> {
        self.shared.files.file(segment).map(SegmentBytes::new)
    }

    /// Like `segment_bytes`, but never blocks: `None` if the file is not open.
    pub fn try_segment_bytes(&self, segment: SegmentId) -> Option<SegmentBytes> {
        self.shared.files.file_if_open(segment).map(SegmentBytes::new)
    }

    fn read_error(&self, at: ValueRef, len: usize, e: std::io::Error) -> Error {
        match e.kind() {
            std::io::ErrorKind::UnexpectedEof => {
                Error::corruption(at.segment, at.offset)(DecodeError::TooShort {
                    needed: len as u64,
                    got: 0,
                })
            }
            _ => Error::io("read", &segment_path(&self.shared.files.dir, at.segment))(e),
        }
    }

    /// Returns a copy of the value from the entry cache. With a slice, a client that does not read its
    /// response would keep the whole entry in memory. A record contains the log index of its entry.
    fn cached_value(&self, at: ValueRef, key: &[u8], log_index: u64) -> Option<StoredValue> {
        let (entry, frame) = {
            let state = self.shared.state();
            let cached = state.cache.get(log_index)?;
            let frame = cached.frame.filter(|frame| frame.segment == at.segment)?;
            (cached.entry.clone(), frame)
        };
        let Payload::Command(command) = &entry.payload else {
            return None;
        };
        let in_body = at.offset.checked_sub(frame.offset + FRAME_HEADER_LEN)?;
        let bytes = command.as_bytes().get(usize::try_from(in_body).ok()?..)?;
        let record = RawRecord::all(bytes).next()?;
        let header = record.header;
        let is_wanted = header.log_index == log_index && header.value_ref(at.segment, at.offset) == at;
        (is_wanted && record.key() == key).then(|| {
            let mut value = Vec::new();
            crate::copy::append(&mut value, record.value());
            header.value(value.into())
        })
    }
}

/// Verifies the record read at `at`, and returns its value.
fn verified_value(record: &Bytes, at: ValueRef, key: &[u8], log_index: u64) -> Result<StoredValue, Error> {
    verify_record(record, at, key, log_index).map_err(Error::corruption(at.segment, at.offset))
}

fn check_consecutive(ids: impl Iterator<Item = LogId>, start: u64) {
    let mut expected = None;
    for id in ids {
        assert!(
            expected.is_none_or(|expected| expected == id.index),
            "read of {start}.. has a gap before {id}"
        );
        expected = Some(id.index + 1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::Options;
    use crate::fs::CrashFs;

    /// Another thread may truncate or purge the log between two chunks of a read.
    #[test]
    fn a_read_does_not_continue_in_a_changed_log() {
        let (log, _writer, _) =
            Log::open(Arc::new(CrashFs::new()), "/log".as_ref(), Options::default()).unwrap();
        let id = |term, index| LogId::new(term, 1, index);
        let append = |term, indexes: Range<u64>| {
            let entries = indexes.map(|index| Entry {
                log_id: id(term, index),
                payload: Payload::Blank,
            });
            log.append(entries.collect(), Box::new(drop)).unwrap();
        };
        let continues_after = |last: LogId| {
            log.locate(last.index + 1..9, Some(last), u64::MAX, ReadTier::Disk)
                .is_some()
        };
        append(1, 1..9);
        assert!(continues_after(id(1, 4)));
        log.truncate_after(Some(2), Box::new(drop)).unwrap();
        append(2, 3..9);
        assert!(!continues_after(id(1, 4)) && continues_after(id(2, 4)));
        log.purge(id(2, 6), Box::new(drop)).unwrap();
        assert!(!continues_after(id(2, 4)) && continues_after(id(2, 7)));
    }
}
