//! Verifies the chunks of a received snapshot and writes them into a staged store.

use std::sync::Arc;

use nezha_api::peer;

use super::{chunk_checksum, stage_item};
use crate::raft::drop_on_blocking::DropOnBlocking;
use crate::raft::snapshot::stream::{Snapshot, SnapshotData, snapshot_meta};
use nezha_store::Executor;
use nezha_store::index::AppliedState;
use nezha_store::{SnapshotStager, Store, StoreError};

/// Why a chunk was not staged.
#[derive(Debug, thiserror::Error)]
pub(super) enum StageError {
    /// Corrupted in transit. Nothing of it was staged, and the sender may send it again.
    #[error("chunk {number} is corrupt: {reason}")]
    CorruptChunk { number: u64, reason: String },
    /// Not the next chunk. Nothing of it was staged.
    #[error("unexpected chunk {number}, expected chunk {expected}")]
    UnexpectedChunk { number: u64, expected: u64 },
    /// The staged store is unusable.
    #[error("staging the snapshot failed: {0}")]
    Failed(String),
}

fn failed(error: impl std::fmt::Display) -> StageError {
    StageError::Failed(error.to_string())
}

/// A staged store and the checksum of its chunks. Blocking: each call that writes, and the drop.
pub(super) struct ChunkStager {
    stager: SnapshotStager,
    header: peer::SnapshotHeader,
    chunks: u64,
    items: u64,
    bytes: u64,
    checksum: crc32fast::Hasher,
    executor: Executor,
}

impl ChunkStager {
    /// Creates a staged store. Errors: `Failed`.
    pub(super) fn open(store: &Arc<Store>, header: peer::SnapshotHeader) -> Result<ChunkStager, StageError> {
        Ok(ChunkStager {
            stager: store.stage().map_err(failed)?,
            header,
            chunks: 0,
            items: 0,
            bytes: 0,
            checksum: crc32fast::Hasher::new(),
            executor: store.executor().clone(),
        })
    }

    /// Number of staged chunks.
    pub(super) fn chunks(&self) -> u64 {
        self.chunks
    }

    /// Number and bytes of staged records.
    pub(super) fn records(&self) -> (u64, u64) {
        (self.items, self.bytes)
    }

    /// Verifies the next chunk completely, then stages it. After any error except `Failed`, the chunk may be sent again.
    pub(super) fn stage(&mut self, chunk: peer::SnapshotChunk) -> Result<(), StageError> {
        self.verify(&chunk)?;
        for item in chunk.items {
            self.items += 1;
            self.bytes += item.record.len() as u64;
            stage_item(&mut self.stager, item).map_err(failed)?;
        }
        self.checksum.update(&chunk.checksum.to_le_bytes());
        self.chunks += 1;
        Ok(())
    }

    fn verify(&self, chunk: &peer::SnapshotChunk) -> Result<(), StageError> {
        let number = chunk.number;
        if number != self.chunks {
            return Err(StageError::UnexpectedChunk {
                number,
                expected: self.chunks,
            });
        }
        let corrupt = |reason: String| StageError::CorruptChunk { number, reason };
        let computed = chunk_checksum(number, &chunk.items);
        if computed != Some(chunk.checksum) {
            return Err(corrupt(format!(
                "checksum mismatch: computed {computed:08x?}, received {:08x}",
                chunk.checksum
            )));
        }
        // SnapshotStager checks each record again, but could not remove the records before a corrupt one.
        for item in chunk.items.iter().filter(|item| item.row.is_none()) {
            nezha_vlog::decode_record(item.record.clone()).map_err(|e| corrupt(e.to_string()))?;
        }
        Ok(())
    }

    /// Completes the staged store and makes it durable.
    ///
    /// Errors: `Failed` if a write fails, or if `end` does not match the staged chunks. Blocking: syncs all files.
    pub(super) fn finish(self, end: &peer::SnapshotEnd) -> Result<Snapshot, StageError> {
        let received = peer::SnapshotEnd {
            chunks: self.chunks,
            items: self.items,
            checksum: self.checksum.finalize(),
        };
        if received != *end {
            return Err(failed(format!(
                "incomplete snapshot: received {received:?}, but the sender sent {end:?}"
            )));
        }
        let from_peer = |id: peer::LogId| nezha_vlog::LogId {
            term: id.term,
            node: id.node,
            index: id.index,
        };
        let state = AppliedState {
            applied: self.header.last_log_id.map(from_peer),
            membership_log_id: self.header.membership_log_id.map(from_peer),
            membership: self.header.membership.clone(),
            max_node_id: self.header.max_node_id,
            revision: self.header.revision,
            feature_level: self.header.feature_level,
            history: prost::Message::decode(self.header.history.clone()).map_err(failed)?,
            ..AppliedState::default()
        };
        let meta = snapshot_meta(&state).map_err(failed)?;
        let staged = self.stager.finish(state).map_err(|e: StoreError| failed(e))?;
        Ok(Snapshot {
            meta,
            snapshot: SnapshotData::StagedSnapshot(DropOnBlocking::new(&self.executor, staged)),
        })
    }
}
