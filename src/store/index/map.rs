//! The index engine for tests and simulations: an ordered map in memory, with explicit flushes.

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::{LogId, SegmentId};
use parking_lot::{Mutex, MutexGuard};

use super::live_bytes::LiveBytes;
use super::{
    AppliedState, BucketSegment, Index, IndexEntry, IndexError, IndexView, NonBlockingIndex, RowVisitor,
    ScanRange, WriteSet,
};

/// An ordered map in memory. Clones share it.
///
/// It shares no code with [`super::RocksIndex`] except `store/apply/`, so that tests can compare the two.
#[derive(Debug, Default, Clone)]
pub struct MapIndex {
    inner: Arc<Mutex<MapState>>,
}

#[derive(Debug, Default)]
struct MapState {
    current: Image,
    flushed: Image,
    /// Commits since the last flush.
    unflushed: Vec<WriteSet>,
}

#[derive(Debug, Default, Clone)]
struct Image {
    entries: BTreeMap<Bytes, IndexEntry>,
    live: LiveBytes,
    /// This and the history are shared with the views, which are copies of the image.
    system: Arc<BTreeMap<Bytes, Bytes>>,
    history: Arc<BTreeMap<(u64, Bytes), Bytes>>,
    history_value_bytes: LiveBytes<BucketSegment>,
    state: AppliedState,
}

impl Image {
    fn apply(&mut self, set: WriteSet) {
        self.live.set(self.live.after(&set.live_delta));
        for (key, entry) in set.entries.iter() {
            match entry {
                Some(entry) => self.entries.insert(key, entry),
                None => self.entries.remove(&key),
            };
        }
        for (key, value) in set.system.iter() {
            match value {
                Some(value) => Arc::make_mut(&mut self.system).insert(key, value),
                None => Arc::make_mut(&mut self.system).remove(&key),
            };
        }
        self.history_value_bytes
            .set(self.history_value_bytes.after(&set.history.value_delta));
        for (bucket, key, value) in set.history.rows.iter() {
            Arc::make_mut(&mut self.history).insert((bucket, key), value);
        }
        if !set.history.dropped.is_empty() {
            Arc::make_mut(&mut self.history).retain(|(bucket, _), _| !set.history.dropped.contains(bucket));
        }
        self.state = set.state;
    }
}

impl IndexView for Image {
    fn state(&self) -> &AppliedState {
        &self.state
    }

    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        Ok(self.entries.get(key).cloned())
    }

    fn scan(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        if range.is_empty() {
            return Ok(());
        }
        let bounds: (Bound<Bytes>, Bound<Bytes>) = (range.start.clone(), range.end.clone());
        let rows = self.entries.range(bounds);
        let mut rows: Box<dyn Iterator<Item = _>> = if range.reverse {
            Box::new(rows.rev())
        } else {
            Box::new(rows)
        };
        // The visitor may stop early.
        let _ = rows.try_for_each(|(key, entry)| visit(key.clone(), entry.clone()));
        Ok(())
    }

    fn get_nonblocking(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        if self.state.revision.is_multiple_of(3) {
            return Err(IndexError::WouldBlock);
        }
        self.get(key)
    }

    /// Fails after the first key at every third revision, so that tests also continue a scan on a thread.
    fn scan_nonblocking(
        &self,
        range: &ScanRange,
        visit: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        if !self.state.revision.is_multiple_of(3) {
            return self.scan(range, visit);
        }
        self.scan(range, &mut |key, entry| {
            let _ = visit(key, entry);
            ControlFlow::Break(())
        })?;
        Err(IndexError::WouldBlock)
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        Ok(self.system.get(key).cloned())
    }

    fn scan_system(&self, start: &[u8], end: &[u8], visit: &mut RowVisitor<'_>) -> Result<(), IndexError> {
        let bounds = (Bound::Included(start), Bound::Excluded(end));
        let mut rows = self.system.range::<[u8], _>(bounds);
        // The visitor may stop early.
        let _ = rows.try_for_each(|(key, value)| visit(key, value));
        Ok(())
    }

    fn seek_history(
        &self,
        bucket: u64,
        key: &[u8],
        reverse: bool,
    ) -> Result<Option<(Bytes, Bytes)>, IndexError> {
        let at = (bucket, Bytes::copy_from_slice(key));
        let row = if reverse {
            self.history.range(..=at).next_back()
        } else {
            self.history.range(at..).next()
        };
        let row = row.filter(|((found, _), _)| *found == bucket);
        Ok(row.map(|((_, key), value)| (key.clone(), value.clone())))
    }

    fn dir(&self) -> &Path {
        Path::new("index")
    }
}

impl MapIndex {
    /// Creates an empty index.
    #[cfg(test)]
    pub fn new() -> MapIndex {
        MapIndex::default()
    }

    /// Discards all commits since the last flush, as a crash does.
    pub fn crash(&self) {
        let mut inner = self.lock();
        inner.current = inner.flushed.clone();
        inner.unflushed.clear();
    }

    /// Returns the number of commits that a crash may lose.
    pub fn unflushed(&self) -> usize {
        self.lock().unflushed.len()
    }

    /// Returns an independent index in the state after a crash, with the first `kept` unflushed commits. A
    /// real engine may flush at any time, so a crash may leave any prefix.
    pub fn after_crash(&self, kept: usize) -> MapIndex {
        let inner = self.lock();
        let mut image = inner.flushed.clone();
        for set in inner.unflushed.iter().take(kept) {
            image.apply(set.clone());
        }
        MapIndex {
            inner: Arc::new(Mutex::new(MapState {
                current: image.clone(),
                flushed: image,
                unflushed: Vec::new(),
            })),
        }
    }

    fn lock(&self) -> MutexGuard<'_, MapState> {
        self.inner.lock()
    }
}

impl NonBlockingIndex for MapIndex {
    fn get_nonblocking(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        self.get(key)
    }

    fn system_row_nonblocking(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        self.system_row(key)
    }

    /// Fails for every third revision, so that tests also repeat an apply that has almost finished.
    fn commit_nonblocking(&self, set: WriteSet) -> Result<(), IndexError> {
        if set.state.revision.is_multiple_of(3) {
            return Err(IndexError::WouldBlock);
        }
        self.commit(set)
    }
}

impl Index for MapIndex {
    fn get(&self, key: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        Ok(self.lock().current.entries.get(key).cloned())
    }

    fn try_get(&self, key: &[u8]) -> Result<Option<Option<IndexEntry>>, IndexError> {
        self.get(key).map(Some)
    }

    fn try_get_at_revision(&self, key: &[u8]) -> Result<Option<(u64, Option<IndexEntry>)>, IndexError> {
        let inner = self.lock();
        let entry = inner.current.entries.get(key).cloned();
        Ok(Some((inner.current.state.revision, entry)))
    }

    fn nonblocking(&self) -> Option<&dyn NonBlockingIndex> {
        Some(self)
    }

    fn multi_get(&self, keys: &[Bytes]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        let inner = self.lock();
        Ok(keys
            .iter()
            .map(|key| inner.current.entries.get(key).cloned())
            .collect())
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        self.lock().current.system_row(key)
    }

    fn state(&self) -> AppliedState {
        self.lock().current.state.clone()
    }

    fn live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.lock().current.live.by_segment().clone()
    }

    fn history_value_bytes(&self) -> BTreeMap<BucketSegment, u64> {
        self.lock().current.history_value_bytes.by_segment().clone()
    }

    fn commit(&self, set: WriteSet) -> Result<(), IndexError> {
        let mut inner = self.lock();
        inner.current.apply(set.clone());
        inner.unflushed.push(set);
        Ok(())
    }

    fn view(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        Ok(Box::new(self.lock().current.clone()))
    }

    fn view_nonblocking(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        self.view()
    }

    fn flush(&self) -> Result<Option<LogId>, IndexError> {
        let mut inner = self.lock();
        inner.flushed = inner.current.clone();
        inner.unflushed.clear();
        Ok(inner.flushed.state.applied)
    }

    fn flushed(&self) -> Option<LogId> {
        self.lock().flushed.state.applied
    }

    fn flushed_live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.lock().flushed.live.by_segment().clone()
    }
}
