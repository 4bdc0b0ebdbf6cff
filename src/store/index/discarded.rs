//! The index of a discarded store, which refuses every read of a key and every commit (I19).
//!
//! The index underneath is empty, and would report each key as absent. The refusal is at this lowest layer,
//! so that it also stops a read that was admitted just before the discard.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::{LogId, SegmentId};

use super::IndexError::Discarded;
use super::{
    AppliedState, BucketSegment, Index, IndexEntry, IndexError, IndexSpace, IndexView, RowVisitor, ScanRange,
    WriteSet,
};

/// Exposes only the applied state and the system table of an index.
pub(crate) struct DiscardedIndex(pub(crate) Arc<dyn Index>);

impl Index for DiscardedIndex {
    fn get(&self, _: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        Err(Discarded)
    }

    fn try_get(&self, _: &[u8]) -> Result<Option<Option<IndexEntry>>, IndexError> {
        Err(Discarded)
    }

    fn try_get_at_revision(&self, _: &[u8]) -> Result<Option<(u64, Option<IndexEntry>)>, IndexError> {
        Err(Discarded)
    }

    fn multi_get(&self, _: &[Bytes]) -> Result<Vec<Option<IndexEntry>>, IndexError> {
        Err(Discarded)
    }

    fn commit(&self, _: WriteSet) -> Result<(), IndexError> {
        Err(Discarded)
    }

    fn is_discarded(&self) -> bool {
        true
    }

    fn view(&self) -> Result<Box<dyn IndexView + '_>, IndexError> {
        Ok(Box::new(DiscardedView(self.0.view()?)))
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        self.0.system_row(key)
    }

    fn state(&self) -> AppliedState {
        self.0.state()
    }

    fn live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.0.live_bytes()
    }

    fn history_value_bytes(&self) -> BTreeMap<BucketSegment, u64> {
        self.0.history_value_bytes()
    }

    fn space(&self) -> IndexSpace {
        self.0.space()
    }

    fn flush(&self) -> Result<Option<LogId>, IndexError> {
        self.0.flush()
    }

    fn flushed(&self) -> Option<LogId> {
        self.0.flushed()
    }

    fn flushed_live_bytes(&self) -> BTreeMap<SegmentId, u64> {
        self.0.flushed_live_bytes()
    }
}

struct DiscardedView<'a>(Box<dyn IndexView + 'a>);

impl IndexView for DiscardedView<'_> {
    fn get(&self, _: &[u8]) -> Result<Option<IndexEntry>, IndexError> {
        Err(Discarded)
    }

    fn scan(
        &self,
        _: &ScanRange,
        _: &mut dyn FnMut(Bytes, IndexEntry) -> ControlFlow<()>,
    ) -> Result<(), IndexError> {
        Err(Discarded)
    }

    fn seek_history(&self, _: u64, _: &[u8], _: bool) -> Result<Option<(Bytes, Bytes)>, IndexError> {
        Err(Discarded)
    }

    fn state(&self) -> &AppliedState {
        self.0.state()
    }

    fn system_row(&self, key: &[u8]) -> Result<Option<Bytes>, IndexError> {
        self.0.system_row(key)
    }

    fn scan_system(&self, start: &[u8], end: &[u8], visit: &mut RowVisitor<'_>) -> Result<(), IndexError> {
        self.0.scan_system(start, end, visit)
    }

    fn dir(&self) -> &Path {
        self.0.dir()
    }
}
