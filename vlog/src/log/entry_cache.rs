//! Keeps the most recent entries in memory, so that replication and apply rarely read the disk.

use std::collections::VecDeque;

use crate::entry::Entry;
use crate::ids::{SegmentId, Seq};

/// Memory overhead of a cached entry on top of its frame, in bytes.
const ENTRY_OVERHEAD: u64 = 96;
/// Beyond this many bytes, the cache keeps only entries that are still needed.
const RECENT_BYTES: u64 = 32 << 20;
/// Most entries that the cache keeps beyond [`RECENT_BYTES`]. They may all be freed at once, while writes
/// wait for the log's mutex.
const NEEDED_ENTRIES_MAX: usize = 16_384;

/// Pointer to the frame of a durable entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameRef {
    pub(crate) segment: SegmentId,
    /// Bytes from the segment start.
    pub(crate) offset: u64,
}

#[derive(Debug)]
pub(crate) struct CachedEntry {
    pub(crate) entry: Entry,
    /// The submission that appended it.
    pub(crate) seq: Seq,
    /// `None` until the entry is durable.
    pub(crate) frame: Option<FrameRef>,
}

/// The most recent log entries, consecutive up to the last one submitted.
///
/// Invariant: it holds every entry that is not durable yet. Durable entries are evicted, oldest first.
#[derive(Debug, Default)]
pub(crate) struct EntryCache {
    entries: VecDeque<CachedEntry>,
    bytes: u64,
    /// Index of the oldest entry that replication or apply still needs.
    needed_from: u64,
}

impl EntryCache {
    fn memory(cached: &CachedEntry) -> u64 {
        cached.entry.encoded_len() + ENTRY_OVERHEAD
    }

    /// Memory of the cached entries, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    pub(crate) fn push(&mut self, entry: Entry, seq: Seq) {
        let cached = CachedEntry {
            entry,
            seq,
            frame: None,
        };
        self.bytes += EntryCache::memory(&cached);
        self.entries.push_back(cached);
    }

    pub(crate) fn get(&self, index: u64) -> Option<&CachedEntry> {
        let at = index.checked_sub(self.first_index()?)?;
        self.entries.get(at as usize)
    }

    /// Marks the entry at `index` as durable. Returns false if submission `seq` did not append it: then it
    /// was truncated while it was written, and perhaps replaced.
    pub(crate) fn set_durable(&mut self, index: u64, seq: Seq, frame: FrameRef) -> bool {
        let Some(at) = self.first_index().and_then(|first| index.checked_sub(first)) else {
            return false;
        };
        match self
            .entries
            .get_mut(at as usize)
            .filter(|cached| cached.seq == seq)
        {
            Some(cached) => {
                cached.frame = Some(frame);
                true
            }
            None => false,
        }
    }

    /// Removes the entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        while self
            .entries
            .back()
            .is_some_and(|cached| cached.entry.log_id.index >= from)
        {
            self.bytes -= self.entries.pop_back().as_ref().map_or(0, EntryCache::memory);
        }
    }

    /// Removes the entries below `first`.
    pub(crate) fn purge(&mut self, first: u64) {
        while self
            .entries
            .front()
            .is_some_and(|cached| cached.entry.log_id.index < first)
        {
            self.pop_front();
        }
    }

    /// Records the next index of each reader. A reader whose next entry is already evicted does not count: it
    /// reads from disk anyway, and would keep the cache full until it has caught up.
    pub(crate) fn set_needed(&mut self, next_indexes: &[u64]) {
        let first = self.first_index().unwrap_or(0);
        let cached = next_indexes.iter().copied().filter(|next| *next >= first);
        self.needed_from = cached.min().unwrap_or(u64::MAX);
    }

    /// Evicts durable entries, oldest first, until the cache takes at most `bytes_max`, and at most
    /// [`RECENT_BYTES`] unless its oldest entry is still needed.
    pub(crate) fn evict(&mut self, bytes_max: u64) {
        while let Some(oldest) = self.entries.front() {
            let is_needed =
                oldest.entry.log_id.index >= self.needed_from && self.entries.len() <= NEEDED_ENTRIES_MAX;
            let fits = self.bytes <= bytes_max && (is_needed || self.bytes <= RECENT_BYTES);
            if fits || oldest.frame.is_none() {
                break;
            }
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        self.bytes -= self.entries.pop_front().as_ref().map_or(0, EntryCache::memory);
    }

    /// The cached entries from `index` on.
    pub(crate) fn iter_from(&self, index: u64) -> impl Iterator<Item = &CachedEntry> {
        let skip = self.first_index().map_or(0, |first| index.saturating_sub(first));
        self.entries.iter().skip(skip as usize)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::entry::Payload;
    use crate::ids::LogId;

    const LIMIT: u64 = 128 << 20;

    /// Returns a cache that was given durable entries 1 to `count`, which share one buffer.
    fn filled(count: u64, entry_bytes: usize) -> EntryCache {
        let payload = Payload::Membership(Bytes::from(vec![0; entry_bytes]));
        let frame = FrameRef {
            segment: SegmentId::new(1),
            offset: 0,
        };
        let mut cache = EntryCache::default();
        for index in 1..=count {
            let entry = Entry {
                log_id: LogId::new(1, 1, index),
                payload: payload.clone(),
            };
            cache.push(entry, index);
            assert!(cache.set_durable(index, index, frame));
            cache.evict(LIMIT);
        }
        cache
    }

    #[test]
    fn large_entries_stay_while_they_are_needed_and_fit() {
        // Seven entries fit into the limit, and one into the recent bytes.
        for (next_indexes, first) in [
            ([4, 11], 4),
            ([11, 6], 6),
            ([11, 11], 10),
            ([3, 8], 8),
            ([1, 3], 10),
        ] {
            let mut cache = filled(10, 16 << 20);
            assert_eq!(cache.first_index(), Some(4));
            cache.set_needed(&next_indexes);
            cache.evict(LIMIT);
            assert_eq!(cache.first_index(), Some(first), "{next_indexes:?}");
        }
    }

    #[test]
    fn small_entries_do_not_grow_the_cache() {
        let bytes = filled(40_000, 1 << 10).bytes();
        assert!((RECENT_BYTES - 2048..=RECENT_BYTES).contains(&bytes), "{bytes}");
    }
}
