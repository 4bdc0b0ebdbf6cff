//! Streams snapshots to backups. A transfer outlives its connection, so the client can resume it.
//!
//! A thread exports the store, and a task answers the requests for its chunks. Each transfer holds four
//! chunks in memory, on top of what the export needs.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{self, CallError};
use nezha_api::v1::{ReadSnapshotRequest, ReadSnapshotResponse};
use nezha_raft::{ChunkWriter, TransferLimits};
use nezha_store::index::AppliedState;
use nezha_store::{StoreReader, export_with_hash};
use nezha_support::panics::{Mutex, spawn_isolated};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{sleep_until, timeout};

use crate::node_state::Responder;

/// Size of one response. Each costs a round trip.
pub(super) const CHUNK_BYTES: usize = 2 << 20;
/// Maximum number of transfers of one member.
const TRANSFERS_MAX: usize = 8;
/// Time without a request after which a transfer is aborted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A request for this offset only keeps the transfer alive, while the client waits for its target.
const KEEP_ALIVE_OFFSET: u64 = u64::MAX;
/// Maximum time that a request waits for its chunk.
const CHUNK_WAIT: Duration = Duration::from_secs(2);

/// The offset of a chunk, and the channel for the response.
type ChunkRequest = (u64, oneshot::Sender<Result<ReadSnapshotResponse, CallError>>);

/// A transfer that has pinned its state, and waits for requests.
pub(super) struct StartedTransfer {
    /// The `transfer_id` with which the client requests the chunks. Random, and never 0.
    pub id: u64,
    /// The state that the snapshot contains.
    pub state: AppliedState,
}

/// The running transfers of a member.
pub struct Transfers {
    responder: Arc<Responder>,
    store: Arc<StoreReader>,
    limits: TransferLimits,
    slots: Arc<Semaphore>,
    by_id: Mutex<HashMap<u64, mpsc::Sender<ChunkRequest>>>,
}

impl Transfers {
    pub fn new(responder: Arc<Responder>, store: Arc<StoreReader>, limits: TransferLimits) -> Self {
        Self {
            responder,
            store,
            limits,
            slots: Arc::new(Semaphore::new(TRANSFERS_MAX)),
            by_id: Mutex::default(),
        }
    }

    /// Pins the current state, and starts to export it. Errors: OVERLOADED.
    pub(super) async fn start(self: &Arc<Self>) -> Result<StartedTransfer, CallError> {
        let slot = self.slots.clone().try_acquire_owned().map_err(|_| {
            let what = format!("{TRANSFERS_MAX} backups are reading snapshots");
            errors::overloaded(&self.responder.name, &what, IDLE_TIMEOUT)
        })?;
        let id = rand::random_range(1..=u64::MAX);
        let (sender, mut requests) = mpsc::channel(1);
        self.by_id.lock().insert(id, sender);
        let super_version = self.store.super_version();
        let executor = self.store.executor();
        let (out, chunks) = ChunkWriter::new(executor.clone(), CHUNK_BYTES);
        let (state_tx, state) = oneshot::channel();
        let (hash_tx, hash) = oneshot::channel();
        let pin = self.store.reader_pins().register("backup");
        let handle = pin.handle();
        executor.spawn_detached(move || {
            let _pin = pin;
            let on_state = |state: &AppliedState| _ = state_tx.send(state.clone());
            let hash = export_with_hash(&super_version, out, on_state, &|| hash_tx.is_closed());
            let _ = hash_tx.send(hash);
        });
        let this = self.clone();
        spawn_isolated(async move {
            let served = handle
                .unless_revoked(this.serve(&mut requests, chunks, hash))
                .await;
            let end =
                served.unwrap_or_else(|revoked| Err(this.responder.snapshot_aborted(&revoked.to_string())));
            drop(slot);
            if let Err(error) = &end {
                tracing::warn!(reason = error.message, "aborted the snapshot of a backup");
            }
            let repeat_end = async {
                while let Some((_, response_tx)) = requests.recv().await {
                    let _ = response_tx.send(end.clone());
                }
            };
            let _ = timeout(IDLE_TIMEOUT, repeat_end).await;
            this.by_id.lock().remove(&id);
        });
        let state = state
            .await
            .map_err(|_| self.responder.snapshot_aborted("reading the index failed"))?;
        Ok(StartedTransfer { id, state })
    }

    /// Returns a response without its header. Errors: INVALID_STATE, INVALID_REQUEST, DATA_CORRUPT.
    pub(super) async fn read(&self, request: ReadSnapshotRequest) -> Result<ReadSnapshotResponse, CallError> {
        let unknown = || {
            self.responder
                .snapshot_aborted("its client has paused for too long, or the member has restarted")
        };
        let transfer = self
            .by_id
            .lock()
            .get(&request.transfer_id)
            .cloned()
            .ok_or_else(unknown)?;
        loop {
            let (sender, response) = oneshot::channel();
            transfer
                .send((request.offset, sender))
                .await
                .map_err(|_| unknown())?;
            // A transfer drops the request during which it ends, and returns its end to later ones.
            if let Ok(response) = response.await {
                return response;
            }
        }
    }

    /// Responds to the requests for all chunks, and returns the last response.
    async fn serve(
        &self,
        requests: &mut mpsc::Receiver<ChunkRequest>,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        mut hash: oneshot::Receiver<io::Result<Bytes>>,
    ) -> Result<ReadSnapshotResponse, CallError> {
        let mut limits = self.limits.clone();
        let mut next_chunk_at = std::time::Instant::now();
        // The client requests this response again after a lost connection.
        let mut last = ReadSnapshotResponse::default();
        let mut last_offset = 0;
        while let Ok(Some((offset, response_tx))) = timeout(IDLE_TIMEOUT, requests.recv()).await {
            if offset == KEEP_ALIVE_OFFSET {
                let _ = response_tx.send(Ok(ReadSnapshotResponse::default()));
                continue;
            }
            if offset == last_offset + last.chunk.len() as u64 {
                last = ReadSnapshotResponse::default();
                last_offset = offset;
                let next = timeout(CHUNK_WAIT, async {
                    if next_chunk_at > std::time::Instant::now() {
                        sleep_until(next_chunk_at.into()).await;
                    }
                    match chunks.recv().await {
                        Some(chunk) => last.chunk = chunk?,
                        None => last.state_hash = (&mut hash).await.map_err(io::Error::other)??,
                    }
                    Ok(())
                });
                next.await
                    .unwrap_or(Ok(()))
                    .map_err(|error| self.responder.export_error(error))?;
                if !last.state_hash.is_empty() {
                    return Ok(last);
                }
                if !last.chunk.is_empty() {
                    next_chunk_at = limits.request_for_backup(last.chunk.len() as u64);
                }
            }
            let wrong_offset = || errors::invalid_request("offset", "is not that of the next chunk");
            let _ = response_tx.send(
                (offset == last_offset)
                    .then(|| last.clone())
                    .ok_or_else(wrong_offset),
            );
        }
        Err(self.responder.snapshot_aborted("its client has stopped reading"))
    }
}
