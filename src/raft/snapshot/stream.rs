//! Reads the state of a member with its history, to send it as a snapshot.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::peer;
use nezha_vlog::encode_record;
use tokio::sync::{mpsc, oneshot};

use crate::raft::codec::{log_id_from_vlog, stored_membership};
use crate::raft::drop_on_blocking::DropOnBlocking;
use crate::raft::snapshot::stage_item;
use crate::raft::types::{NodeId, SnapshotMeta, TypeConfig};
use nezha_store::Executor;
use nezha_store::history::HistoryReader;
use nezha_store::index::{AppliedState, IndexEntry, IndexView, SYSTEM_END, ScanRange, ValueLocation};
use nezha_store::{SnapshotPin, StagedSnapshot, Store, StoreError, SuperVersion, ValueReader};

/// Maximum size of a chunk in bytes, as [`item_bytes`] counts them. A larger record gets its own chunk.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// Complete chunks that are read before they are requested.
const CHUNKS_AHEAD: usize = 1;

type Chunk = io::Result<Vec<peer::SnapshotItem>>;

/// Memory that a record takes in a chunk besides its bytes.
const ITEM_BYTES: u64 = 64;

/// Stands for the old index entry of a key that a change has created.
const ABSENT: IndexEntry = IndexEntry {
    location: ValueLocation::Inline(Bytes::new()),
    create_revision: 0,
    mod_revision: 0,
    version: 0,
    lease: 0,
    log_index: 0,
};

/// Memory that a record takes in a chunk.
pub(crate) fn item_bytes(record: &Bytes) -> u64 {
    ITEM_BYTES + record.len() as u64
}

/// openraft's snapshot with our data.
pub type Snapshot = openraft::type_config::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// Data of a snapshot that is passed through openraft.
pub enum SnapshotData {
    /// No data: result of [`super::SnapshotBuilder`]. To send a snapshot, openraft requests the current one.
    Metadata,
    /// On the sender.
    SnapshotStream(SnapshotStream),
    /// On the receiver: verified and durable, not installed yet. Raft may drop it without installing it.
    StagedSnapshot(DropOnBlocking<StagedSnapshot>),
}

/// Outgoing snapshot: a consistent state of all keys and values, read by its own thread while it is sent.
///
/// Memory: [`CHUNKS_AHEAD`] chunks, an incomplete one, and a [`ValueReader`]. Dropping it ends the thread and unpins the
/// files and log entries.
pub struct SnapshotStream {
    state: Box<AppliedState>,
    chunks: mpsc::Receiver<Chunk>,
    /// Keeps the log entries after the snapshot, which the receiver needs next.
    pin: SnapshotPin,
    receiver: Option<NodeId>,
}

impl SnapshotStream {
    /// Opens a snapshot of the applied state; None if no entry has been applied. Writes nothing.
    ///
    /// Must not run concurrently with apply. Errors: of the index.
    pub(crate) async fn open(store: &Arc<Store>) -> io::Result<Option<Snapshot>> {
        if store.index().state().applied.is_none() {
            return Ok(None);
        }
        let super_version = store.super_version();
        // Read before the scan starts, so that the pinned log index is not above the snapshot's.
        let applied = super_version.index().state().applied.map_or(0, |id| id.index);
        let pin = store.snapshot_pins().pin(applied, &super_version);
        let (state_tx, state_rx) = oneshot::channel();
        let (chunk_tx, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let executor = store.executor().clone();
        store
            .executor()
            .spawn_detached(move || read_chunks(&executor, &super_version, state_tx, &chunk_tx));
        let state = state_rx.await.map_err(|_| {
            io::Error::other("the snapshot reader stopped before it returned the applied state")
        })?;
        Ok(Some(Snapshot {
            meta: snapshot_meta(&state)?,
            snapshot: SnapshotData::SnapshotStream(Self {
                state: Box::new(state),
                chunks,
                pin,
                receiver: None,
            }),
        }))
    }

    /// Applied state of the snapshot.
    pub fn state(&self) -> &AppliedState {
        &self.state
    }

    /// Sets the member that receives the snapshot.
    pub(crate) fn for_member(mut self, receiver: NodeId) -> Self {
        self.receiver = Some(receiver);
        self
    }

    /// Returns the next items; None at the end.
    ///
    /// Errors: corruption, with file and offset. Corrupt records are never returned.
    pub async fn next_chunk(&mut self) -> io::Result<Option<Vec<peer::SnapshotItem>>> {
        if let Some(receiver) = self.receiver {
            self.pin.set_receiver(receiver);
        }
        self.chunks.recv().await.transpose()
    }

    /// Copies the snapshot into a staged store of `store`.
    pub(crate) async fn stage(mut self, store: &Arc<Store>) -> io::Result<StagedSnapshot> {
        let owner = store.clone();
        let executor = store.executor();
        let open = move || Ok(DropOnBlocking::new(owner.executor(), owner.stage()?));
        let mut stager = blocking(executor, open).await?;
        while let Some(items) = self.next_chunk().await? {
            let drop_executor = executor.clone();
            stager = blocking(executor, move || {
                let mut open = stager.into_inner();
                for item in items {
                    stage_item(&mut open, item)?;
                }
                Ok(DropOnBlocking::new(&drop_executor, open))
            })
            .await?;
        }
        let state = *self.state;
        blocking(executor, move || stager.into_inner().finish(state)).await
    }
}

async fn blocking<T: Send + 'static>(
    executor: &Executor,
    work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> io::Result<T> {
    executor
        .spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
        .map_err(io::Error::other)
}

/// Metadata of a snapshot, for openraft.
pub(super) fn snapshot_meta(state: &AppliedState) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: state.applied.map(log_id_from_vlog),
        last_membership: stored_membership(state.membership_log_id, &state.membership)?,
    })
}

/// Reads all records into chunks. Blocking: it owns the RocksDB snapshot until the last chunk is read.
fn read_chunks(
    executor: &Executor,
    super_version: &Arc<SuperVersion>,
    state_tx: oneshot::Sender<AppliedState>,
    chunks: &mpsc::Sender<Chunk>,
) {
    let mut reader = ChunkReader {
        executor,
        chunks,
        values: ValueReader::local(Arc::clone(super_version)),
        changes: VecDeque::new(),
        items: Vec::new(),
        bytes: 0,
    };
    let read = super_version
        .index()
        .with_view(|view| match state_tx.send(view.state().clone()) {
            Ok(()) => check_no_difference(super_version).and_then(|()| reader.read_all(view)),
            Err(_) => Ok(ControlFlow::Break(())),
        });
    let last = match read.map_err(StoreError::from).flatten() {
        Err(error) => Err(io::Error::other(error)),
        Ok(ControlFlow::Break(())) => return,
        Ok(_) if planted!("snapshot-misses-last") => return,
        Ok(_) if reader.items.is_empty() => return,
        Ok(_) => Ok(std::mem::take(&mut reader.items)),
    };
    let _ = reader.send(last);
}

/// Fails if the keys may be wrong. Their copy could replace correct keys, and then outvote the last correct member.
fn check_no_difference(super_version: &SuperVersion) -> Result<(), StoreError> {
    let difference = super_version.marks().difference();
    difference.map_or(Ok(()), |found| {
        Err(StoreError::InvalidSnapshot {
            reason: found.description,
        })
    })
}

fn row_item(key: &[u8], value: &[u8]) -> peer::SnapshotItem {
    peer::SnapshotItem {
        row: Some(peer::SnapshotRow {
            key: Bytes::copy_from_slice(key),
            value: Bytes::copy_from_slice(value),
        }),
        ..peer::SnapshotItem::default()
    }
}

/// Collects the records of a snapshot into chunks, and sends them.
struct ChunkReader<'a> {
    executor: &'a Executor,
    chunks: &'a mpsc::Sender<Chunk>,
    values: ValueReader,
    /// For each row in `values`, the change that has replaced it, if any.
    changes: VecDeque<Option<peer::SnapshotChange>>,
    /// The incomplete chunk.
    items: Vec<peer::SnapshotItem>,
    bytes: u64,
}

impl ChunkReader<'_> {
    /// Reads system table, keys and history, and sends all chunks except the last one. Breaks if the transfer was aborted.
    fn read_all(&mut self, view: &dyn IndexView) -> Result<ControlFlow<()>, StoreError> {
        let mut added = ControlFlow::Continue(());
        view.scan_system(b"", SYSTEM_END, &mut |key, value| {
            added = self.add(row_item(key, value));
            added
        })?;
        if added.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        let mut sent = Ok(ControlFlow::Continue(()));
        view.scan(&ScanRange::all(), &mut |key, entry| {
            sent = self.push(key, entry, None);
            *sent.as_ref().unwrap_or(&ControlFlow::Break(()))
        })?;
        if sent?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        for past in HistoryReader::new(view).changes(0..u64::MAX) {
            let past = past?;
            let change = peer::SnapshotChange {
                bucket: view.state().history.bucket_of(past.revision).unwrap_or_default(),
                revision: past.revision,
                position: past.position,
                time_ms: past.time_ms,
                is_delete: past.is_delete,
            };
            if self
                .push(past.key, past.old.unwrap_or(ABSENT), Some(change))?
                .is_break()
            {
                return Ok(ControlFlow::Break(()));
            }
        }
        self.values.submit();
        self.send_complete()
    }

    fn push(
        &mut self,
        key: Bytes,
        entry: IndexEntry,
        change: Option<peer::SnapshotChange>,
    ) -> Result<ControlFlow<()>, StoreError> {
        self.values.push(key, entry);
        self.changes.push_back(change);
        self.send_complete()
    }

    /// Takes the records that were read, and sends complete chunks. Breaks if the transfer was aborted.
    fn send_complete(&mut self) -> Result<ControlFlow<()>, StoreError> {
        while let Some(row) = self.values.pop()? {
            let record = match &row.record {
                Some(record) => record.clone(),
                None => encode_record(row.entry.log_index, &row.key, &row.value()),
            };
            let item = peer::SnapshotItem {
                create_revision: row.entry.create_revision,
                mod_revision: row.entry.mod_revision,
                version: row.entry.version,
                lease: row.entry.lease,
                record,
                row: None,
                change: self.changes.pop_front().flatten(),
            };
            if self.add(item).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Adds an item, and sends the chunk before if the item does not fit. Breaks if the transfer was aborted.
    fn add(&mut self, item: peer::SnapshotItem) -> ControlFlow<()> {
        let bytes =
            item_bytes(&item.record) + item.row.as_ref().map_or(0, prost::Message::encoded_len) as u64;
        if self.bytes + bytes > CHUNK_BYTES && !self.items.is_empty() {
            let items = std::mem::take(&mut self.items);
            self.bytes = 0;
            self.send(Ok(items))?;
        }
        self.bytes += bytes;
        self.items.push(item);
        ControlFlow::Continue(())
    }

    /// Blocks until the channel accepts the chunk. Breaks if the transfer was aborted.
    fn send(&self, chunk: Chunk) -> ControlFlow<()> {
        let chunks = self.chunks.clone();
        match self.executor.block_on(async move { chunks.send(chunk).await }) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    }
}
