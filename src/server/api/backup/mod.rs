//! `BackupService`: returns snapshots and log entries to `kvctl backup`, and records its progress.
//!
//! All calls are unary. One long stream would save a hop behind a load balancer, but it could not continue
//! after a lost connection, whereas a unary call can simply be repeated.

mod transfer;

use std::sync::Arc;

use nezha_api::errors::{self, CallError};
use nezha_api::log::BackupProgress;
use nezha_api::log::request::Request;
use nezha_api::v1::{
    GetPositionRequest, GetPositionResponse, LogPosition, ReadLogRequest, ReadLogResponse,
    ReadSnapshotRequest, ReadSnapshotResponse, RecordBackupRequest, RecordBackupResponse,
};
use nezha_connection::memory::{Admitted, Reply};
use nezha_raft::encode_entries;
use nezha_store::{StoreError, StoreReader, command, log_position};

use crate::api::proposer::Proposer;
use crate::api::readers::Readers;
use crate::gate::call_context::CallContext;
use crate::node_state::{Readiness, Responder};
use transfer::{CHUNK_BYTES, StartedTransfer};

pub use transfer::Transfers;

/// Maximum length of the name of a chain.
const CHAIN_BYTES_MAX: usize = 64;
/// Upper bound of the bytes that a snapshot adds to the record of a key.
const FRAME_OVERHEAD_BYTES: u64 = 48;

/// Implements `BackupService`.
pub struct BackupHandler {
    pub(super) responder: Arc<Responder>,
    pub(super) readiness: Arc<Readiness>,
    pub(super) store: Arc<StoreReader>,
    pub(super) proposer: Arc<Proposer>,
    pub(super) readers: Arc<Readers>,
    pub(super) transfers: Arc<Transfers>,
}

impl BackupHandler {
    /// Waits until this member has applied all acknowledged writes. Returns the time before the wait.
    async fn catch_up(&self, call: &CallContext) -> Result<u64, CallError> {
        let time_ms = self.store.executor().clock_ms();
        self.readiness.wait_readable(false, call).await.map(|_| time_ms)
    }

    /// Returns the current position, and whether the log follows an earlier one.
    pub async fn get_position(
        &self,
        request: GetPositionRequest,
        call: CallContext,
    ) -> Result<GetPositionResponse, CallError> {
        let time_ms = self.catch_up(&call).await?;
        let header = self.responder.local_header();
        let log = self.store.log();
        let position = log_position(&self.store.index().state(), header.cluster_id, time_ms);
        // The term differs if all members were started from older copies of their disks.
        let is_in_log = |after: &LogPosition| {
            after.cluster_id == position.cluster_id && after.index <= position.index && {
                let mut ids = log
                    .log_ids(after.index..after.index + 1)
                    .into_iter()
                    .chain(log.purged());
                ids.any(|id| (id.index, id.term) == (after.index, after.term))
            }
        };
        Ok(GetPositionResponse {
            header: Some(header),
            position: Some(position),
            log_bytes: request
                .after
                .filter(is_in_log)
                .map(|after| log.bytes_since(after.index)),
        })
    }

    /// Starts a snapshot, or returns a chunk of it.
    pub async fn read_snapshot(
        &self,
        request: ReadSnapshotRequest,
        call: CallContext,
    ) -> Reply<ReadSnapshotResponse> {
        let header = self.responder.local_header();
        if request.transfer_id != 0 {
            let permit = call.reserve(CHUNK_BYTES as u64).await?;
            let mut response = self.transfers.read(request).await?;
            response.header = Some(header);
            return Ok(Admitted(response, Some(permit)));
        }
        let time_ms = self.catch_up(&call).await?;
        let StartedTransfer { id, state } = self.transfers.start().await?;
        let response = ReadSnapshotResponse {
            transfer_id: id,
            position: Some(log_position(&state, header.cluster_id, time_ms)),
            estimated_bytes: state.live_bytes + state.keys * FRAME_OVERHEAD_BYTES + state.history.bytes(),
            header: Some(header),
            ..ReadSnapshotResponse::default()
        };
        Ok(Admitted(response, None))
    }

    /// Returns applied log entries of about one chunk.
    pub async fn read_log(&self, request: ReadLogRequest, call: CallContext) -> Reply<ReadLogResponse> {
        // A member that replays its log may not have applied the users yet.
        self.readiness.check_local_read()?;
        let permit = call.reserve(CHUNK_BYTES as u64).await?;
        let responder = self.responder.clone();
        let store = self.store.clone();
        let first = request.first_index;
        let read = self.readers.run(&call, move || {
            let end = request.last_index.min(last_applied_in_log(&store)) + 1;
            let read = store.log().entries(first..end, CHUNK_BYTES as u64);
            let failed =
                |error| responder.local_store_error(&StoreError::log(&store.data().log_dir(), error));
            let mut entries = read.map_err(failed)?;
            if entries.first().is_none_or(|entry| entry.log_id.index != first) {
                let reason = format!("log entry {first} is purged, or not applied yet");
                return Err(errors::invalid_state(&responder.name, &reason, None));
            }
            let redacted = entries.iter_mut().try_for_each(command::redact);
            redacted.map_err(|error| responder.local_store_error(&error.into()))?;
            let response = ReadLogResponse {
                header: Some(responder.local_header()),
                next_index: first + entries.len() as u64,
                entries: encode_entries(entries)
                    .map_err(|e| errors::internal(&responder.name, &e.to_string(), false))?,
            };
            permit.resize(response.entries.len() as u64);
            Ok(Admitted(response, Some(permit)))
        });
        read.await?
    }

    /// Writes the progress of a backup to the log.
    pub async fn record(
        &self,
        request: RecordBackupRequest,
        call: CallContext,
    ) -> Result<RecordBackupResponse, CallError> {
        if request.chain.len() > CHAIN_BYTES_MAX {
            let reason = format!("has {} bytes, limit {CHAIN_BYTES_MAX}", request.chain.len());
            return Err(errors::invalid_request("chain", &reason));
        }
        let clock_ms = self.store.executor().clock_ms();
        if !request.chain.is_empty() && !self.store.system().backups().has_chain() {
            // Without a history, the log has had no time so far.
            let clock = command::request_of(call.caller, Request::ClockMs(clock_ms));
            self.proposer.write(clock, call.clone()).await?;
        }
        let progress = BackupProgress {
            chain: request.chain,
            log_index: request.log_index,
            restorable_ms: request.restorable_ms,
            clock_ms,
            oldest_restorable_ms: request.oldest_restorable_ms,
        };
        let command = command::request_of(call.caller, Request::Backup(progress));
        let result = self.proposer.write(command, call).await?;
        let header = Some(self.responder.header(result.revision));
        Ok(RecordBackupResponse { header })
    }
}

/// Returns the applied index, or 0 if the log lacks that entry. Between the install of a snapshot and the
/// purge, the log may still have entries of a deposed leader, which must not reach a backup.
fn last_applied_in_log(store: &StoreReader) -> u64 {
    let applied = store.index().state().applied;
    let in_log = applied.filter(|id| store.log().log_ids(id.index..id.index + 1).contains(id));
    in_log.map_or(0, |id| id.index)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use nezha_store::data_dir::DataDir;
    use nezha_store::index::{MapEngine, WriteSet};
    use nezha_store::{Store, StoreOptions};
    use nezha_vlog::fs::CrashFs;
    use nezha_vlog::{Entry, LogId, Payload, Vote};

    use super::*;

    #[test]
    fn a_backup_reads_no_entry_that_a_snapshot_has_replaced() {
        let data = DataDir::unlocked(Arc::new(CrashFs::new()), Path::new("/data")).unwrap();
        let engine = Arc::new(MapEngine::default());
        let (store, mut writer, _) = Store::open(Arc::new(data), engine, StoreOptions::default()).unwrap();
        let vote = Vote {
            term: 1,
            node: 1,
            committed: true,
        };
        store.log().save_vote(vote, Box::new(|_| {})).unwrap();
        let entries = (1..=3).map(|index| Entry {
            log_id: LogId::new(1, 1, index),
            payload: Payload::Blank,
        });
        store.log().append(entries.collect(), Box::new(|_| {})).unwrap();
        while writer.step().unwrap().is_some() {}

        let last_readable = |applied| {
            let mut change = WriteSet::default();
            change.state.applied = Some(applied);
            store.reader().index().commit(change).unwrap();
            last_applied_in_log(store.reader())
        };
        assert_eq!(last_readable(LogId::new(1, 1, 2)), 2);
        // A later leader's snapshot ends at an index in this log, or beyond it.
        assert_eq!(last_readable(LogId::new(2, 2, 3)), 0);
        assert_eq!(last_readable(LogId::new(2, 2, 9)), 0);
    }
}
