//! `RaftSnapshotBuilder`: flushes the index and returns metadata; it copies no values.

use std::io;
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;

use super::chunker::{Snapshot, SnapshotData, snapshot_meta};
use crate::log::wait_for_space::retry_until_space;
use crate::types::TypeConfig;
use nezha_store::Store;

/// Builds snapshots that contain only metadata.
pub struct SnapshotBuilder {
    store: Arc<Store>,
}

impl SnapshotBuilder {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self { store }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let index = self.store.reader().index();
        // Read before the flush: entries are applied during it, and a snapshot must not be ahead of the
        // flushed index (I4, I8).
        let state = index.state();
        let meta = snapshot_meta(&state)?;
        let snapshot = SnapshotData::Metadata;
        planted!("purge-past-flushed" => return Ok(Snapshot { meta, snapshot }));
        let store = self.store.clone();
        let flushing = index.clone();
        let flush = move || store.flush_index(flushing.as_ref());
        retry_until_space(&self.store, "flush index", flush).await?;
        let applied = state.applied;
        let flushed = index.flushed();
        assert!(
            applied.map(|id| id.index) <= flushed.map(|id| id.index),
            "I8: the snapshot at {applied:?} is ahead of the flushed index {flushed:?}"
        );
        planted!("apply-before-commit" =>
            let meta = crate::planted_bugs::committed_only(self.store.log(), meta);
            return Ok(Snapshot { meta, snapshot }));
        Ok(Snapshot { meta, snapshot })
    }
}
