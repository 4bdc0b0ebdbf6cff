//! Snapshots for backups. A transfer outlives its connection, so that the client can continue it.
//!
//! A thread exports the store, and a task responds to the requests for its chunks. Memory of one transfer:
//! four chunks, and that of the export.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors;
use nezha_api::v1::{ReadSnapshotRequest, ReadSnapshotResponse};
use nezha_store::index::AppliedState;
use nezha_store::{StoreError, export_with_hash};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, sleep_until, timeout};
use tonic::Status;

use crate::node_state::NodeState;
use crate::raft::ChunkWriter;
use crate::space::WriteController;

/// Length of a response. Each one costs a round trip.
pub(super) const CHUNK_BYTES: usize = 2 << 20;
/// Maximum number of transfers of one member.
const TRANSFERS_MAX: usize = 8;
/// Time without a request after which a transfer is aborted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time that a request waits for its chunk.
const CHUNK_WAIT: Duration = Duration::from_secs(2);
/// Interval at which a transfer compares its pinned files with the free space.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);

/// The offset of a chunk, and the receiver of the response.
type ChunkRequest = (u64, oneshot::Sender<Result<ReadSnapshotResponse, Status>>);

/// The running transfers of a member.
pub(super) struct Transfers {
    node: Arc<NodeState>,
    write_controller: Arc<WriteController>,
    by_id: Mutex<HashMap<u64, mpsc::Sender<ChunkRequest>>>,
}

impl Transfers {
    pub(super) fn new(node: Arc<NodeState>, write_controller: Arc<WriteController>) -> Self {
        let by_id = Mutex::default();
        Self {
            node,
            write_controller,
            by_id,
        }
    }

    /// Pins the current state, and returns it with the id of its transfer. Errors: OVERLOADED.
    pub(super) async fn start(self: &Arc<Self>) -> Result<(u64, AppliedState), Status> {
        let (id, requests) = self.register()?;
        let (super_version, executor) = (self.node.store.super_version(), self.node.store.executor());
        let (out, chunks) = ChunkWriter::new(executor.clone(), CHUNK_BYTES);
        let ((state_tx, state), (hash_tx, hash)) = (oneshot::channel(), oneshot::channel());
        executor.spawn_detached(move || {
            let on_state = |state: &AppliedState| _ = state_tx.send(state.clone());
            let hash = export_with_hash(&super_version, out, on_state, &|| hash_tx.is_closed());
            let _ = hash_tx.send(hash);
        });
        let this = self.clone();
        tokio::spawn(async move {
            let served = tokio::select! {
                served = this.serve(requests, chunks, hash) => served,
                () = this.wait_space_short() => Err("writes will soon need the space of its pinned files"),
            };
            this.by_id.lock().remove(&id);
            if let Err(reason) = served {
                tracing::warn!(reason, "aborted the snapshot of a backup");
            }
        });
        Ok((id, state.await.map_err(|_| self.aborted())?))
    }

    fn register(&self) -> Result<(u64, mpsc::Receiver<ChunkRequest>), Status> {
        let mut by_id = self.by_id.lock();
        if by_id.len() >= TRANSFERS_MAX {
            let what = format!("{TRANSFERS_MAX} backups are reading snapshots");
            return Err(errors::overloaded(&self.node.name, &what, IDLE_TIMEOUT));
        }
        let (id, (sender, requests)) = (rand::random_range(1..=u64::MAX), mpsc::channel(1));
        by_id.insert(id, sender);
        Ok((id, requests))
    }

    /// Returns a response without its header. Errors: INVALID_STATE, INVALID_REQUEST, DATA_CORRUPT.
    pub(super) async fn read(&self, request: ReadSnapshotRequest) -> Result<ReadSnapshotResponse, Status> {
        let (sender, response) = oneshot::channel();
        let transfer = self.by_id.lock().get(&request.transfer_id).cloned();
        let _ = transfer
            .ok_or_else(|| self.aborted())?
            .send((request.offset, sender))
            .await;
        response.await.map_err(|_| self.aborted())?
    }

    fn aborted(&self) -> Status {
        let reason = "the snapshot was aborted: the backup was too slow, or the member has restarted";
        errors::invalid_state(&self.node.name, reason, None)
    }

    /// Responds to requests until the end of the snapshot. Errors: why the transfer was aborted.
    async fn serve(
        &self,
        mut requests: mpsc::Receiver<ChunkRequest>,
        mut chunks: mpsc::Receiver<io::Result<Bytes>>,
        mut hash: oneshot::Receiver<io::Result<Bytes>>,
    ) -> Result<(), &'static str> {
        let mut limiter = self.node.raft.catch_up_limiter().clone();
        // The last response, which the client requests again after a lost connection.
        let (mut last, mut last_offset) = (ReadSnapshotResponse::default(), 0);
        while let Ok(Some((offset, responder))) = timeout(IDLE_TIMEOUT, requests.recv()).await {
            if offset == last_offset + last.chunk.len() as u64 && last.state_hash.is_empty() {
                sleep_until(limiter.consume(last.chunk.len() as u64).into()).await;
                (last, last_offset) = (ReadSnapshotResponse::default(), offset);
                let next = timeout(CHUNK_WAIT, async {
                    match chunks.recv().await {
                        Some(chunk) => last.chunk = chunk?,
                        None => last.state_hash = (&mut hash).await.map_err(io::Error::other)??,
                    }
                    io::Result::Ok(())
                });
                if let Ok(Err(error)) = next.await {
                    let _ = responder.send(Err(match error.downcast::<StoreError>() {
                        Ok(error) => self.node.local_store_error(&error),
                        Err(error) => errors::internal(&self.node.name, &error.to_string(), false),
                    }));
                    return Err("reading the store failed");
                }
            }
            if offset != last_offset {
                let _ = responder.send(Err(errors::invalid_request(
                    "offset",
                    "is not that of the next chunk",
                )));
            } else if responder.send(Ok(last.clone())).is_ok() && !last.state_hash.is_empty() {
                return Ok(());
            }
        }
        Err("its client has stopped reading")
    }

    /// Waits until the obsolete files that readers pin could soon delay writes.
    async fn wait_space_short(&self) {
        loop {
            sleep(SPACE_INTERVAL).await;
            let store = self.node.store.clone();
            let pinned = self
                .node
                .store
                .executor()
                .spawn_blocking(move || store.pinned_bytes());
            let is_leader = self.node.raft.metrics().role.is_leader();
            if pinned.await.unwrap_or(0) > self.write_controller.current_space().spare_bytes(is_leader) {
                return;
            }
        }
    }
}
