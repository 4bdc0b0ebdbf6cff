//! Receives snapshots from other members: one transfer at a time, over one or more connections.
//!
//! Each transfer runs in its own task, which owns the staged chunks and outlives any one connection.
//! [`SnapshotReceiver`] hands new connections to that task, and the newest replaces the earlier ones. The
//! task exits when the snapshot is installed, when another transfer replaces it, when this member has seen a
//! later term, or after an idle timeout.

use std::io::Write;
use std::pin::{Pin, pin};
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt};
use nezha_api::peer;
use nezha_api::peer::snapshot_part::Part;
use nezha_api::peer::snapshot_response::Progress;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use super::discard::reserve_in_place;
use super::incoming::{IncomingSnapshot, SnapshotRefusal, SnapshotStep};
use super::parts::{SnapshotParts, receive_ahead};
use super::{TransferTimeouts, chunk_checksum, response};
use crate::drop_on_blocking::DropOnBlocking;
use crate::snapshot::chunker::{Snapshot, SnapshotData, snapshot_meta};
use crate::types::codec::{check_sequence, vote_from_peer, vote_to_peer};
use crate::types::errors::stop_unsupported;
use crate::types::{NodeId, SnapshotMeta, Vote};
use nezha_store::index::AppliedState;
use nezha_store::index::feature_level;
use nezha_store::{JoinError, Reservation, SnapshotInstall, Store};

/// Responses on one connection.
pub(crate) type SnapshotResponses =
    Pin<Box<dyn Stream<Item = Result<peer::SnapshotResponse, Status>> + Send>>;

type Incoming = DropOnBlocking<SnapshotInstall>;

/// Installs received snapshots: Raft, or a state machine in tests.
pub(crate) trait SnapshotInstaller: Send + Sync + 'static {
    /// Highest vote that this member has seen.
    fn vote(&self) -> Vote;
    /// Installs a staged snapshot from the leader with this vote, and returns the vote of this member
    /// afterwards.
    fn install(&self, vote: Vote, snapshot: Snapshot) -> BoxFuture<'static, Result<Vote, Status>>;
}

/// Receives snapshots from other members. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SnapshotReceiver {
    shared: Arc<Shared>,
}

struct Shared {
    store: Arc<Store>,
    installer: Arc<dyn SnapshotInstaller>,
    timeouts: TransferTimeouts,
    active: Mutex<Option<ActiveTransfer>>,
    incoming: IncomingSnapshot,
}

/// Handle of a transfer task, which ends when this is dropped.
struct ActiveTransfer {
    from: NodeId,
    transfer_id: u64,
    vote: Vote,
    connections: mpsc::Sender<IncomingStream>,
}

struct IncomingStream {
    parts: SnapshotParts,
    /// Only the last response: responses are cumulative, so a sender that does not read them costs no memory.
    responses: watch::Sender<Result<peer::SnapshotResponse, Status>>,
}

impl IncomingStream {
    fn respond(&self, progress: Progress) {
        let _ = self.responses.send_replace(Ok(response(progress)));
    }
}

impl SnapshotReceiver {
    pub(crate) fn new(
        store: Arc<Store>,
        installer: Arc<dyn SnapshotInstaller>,
        timeouts: TransferTimeouts,
    ) -> SnapshotReceiver {
        let shared = Shared {
            store,
            installer,
            timeouts,
            active: Mutex::default(),
            incoming: IncomingSnapshot::default(),
        };
        SnapshotReceiver {
            shared: Arc::new(shared),
        }
    }

    pub(crate) fn incoming(&self) -> IncomingSnapshot {
        self.shared.incoming.clone()
    }

    /// Accepts a connection from member `from`. Starts a transfer, or continues the one that the header
    /// names.
    ///
    /// Errors: `InvalidArgument` if the header is malformed; `Aborted` if the sender has dropped chunks that
    /// are not staged here; `Unavailable` if several connections arrive at the same time.
    pub(crate) async fn accept(
        &self,
        from: NodeId,
        mut parts: SnapshotParts,
    ) -> Result<SnapshotResponses, Status> {
        let first = parts.next().await.transpose()?;
        let Some(Some(Part::Header(header))) = first.map(|part| part.part) else {
            return Err(Status::invalid_argument(
                "the first message of a snapshot must be its header",
            ));
        };
        let malformed = |error: std::io::Error| Status::invalid_argument(error.to_string());
        let vote = vote_from_peer(header.vote).map_err(malformed)?;
        if let Err(error) = feature_level::check("the snapshot of the leader", header.feature_level) {
            stop_unsupported(self.shared.store.executor(), &error);
            return Err(Status::failed_precondition(error.to_string()));
        }
        let (responses, stream) = watch::channel(Ok(peer::SnapshotResponse::default()));
        let stream = WatchStream::from_changes(stream);
        let connection = IncomingStream {
            parts: receive_ahead(parts),
            responses,
        };
        let own_vote = self.shared.installer.vote();
        if own_vote > vote {
            connection.respond(Progress::Done(vote_to_peer(&own_vote)));
        } else {
            self.attach(from, vote, header, connection)?;
        }
        Ok(Box::pin(stream))
    }

    fn attach(
        &self,
        from: NodeId,
        vote: Vote,
        header: peer::SnapshotHeader,
        mut connection: IncomingStream,
    ) -> Result<(), Status> {
        let mut active = self.shared.active.lock();
        if let Some(active) = active.as_ref().filter(|active| !active.connections.is_closed()) {
            if (active.from, active.transfer_id) == (from, header.transfer_id) {
                connection = match active.connections.try_send(connection) {
                    Ok(()) => return Ok(()),
                    Err(mpsc::error::TrySendError::Full(_)) => {
                        return Err(Status::unavailable(
                            "another new connection of this transfer is pending",
                        ));
                    }
                    Err(mpsc::error::TrySendError::Closed(connection)) => connection,
                };
            } else if active.vote > vote {
                // Raft may not have seen this vote yet, because it gets the vote together with the snapshot.
                connection.respond(Progress::Done(vote_to_peer(&active.vote)));
                return Ok(());
            }
        }
        if header.acknowledged > 0 {
            return Err(Status::aborted(format!(
                "unknown snapshot transfer {:016x}: this member has restarted or dropped it; start a new \
                 transfer",
                header.transfer_id
            )));
        }
        let (connections, new_connections) = mpsc::channel(1);
        let transfer_id = header.transfer_id;
        let transfer = Transfer {
            from,
            transfer_id,
            vote,
            shared: self.shared.clone(),
            new_connections,
            connection: Some(connection),
            progress: Progress::Staged(0),
            disconnected_at: Instant::now(),
            reconnects: 0,
        };
        *active = Some(ActiveTransfer {
            from,
            transfer_id,
            vote,
            connections,
        });
        drop(active);
        tokio::spawn(transfer.run(header));
        Ok(())
    }
}

/// The sender pauses after this status, because an immediate retry would find the same disk.
fn failed(error: impl std::fmt::Display) -> Status {
    Status::failed_precondition(error.to_string())
}

fn to_status<T>(result: Result<Result<T, impl std::fmt::Display>, JoinError>) -> Result<T, Status> {
    result.map_err(failed)?.map_err(failed)
}

async fn next_part(connection: &mut Option<IncomingStream>) -> Option<Result<peer::SnapshotPart, Status>> {
    match connection {
        Some(connection) => connection.parts.next().await,
        None => std::future::pending().await,
    }
}

async fn remove_staged(store: Arc<Store>) {
    let executor = store.executor().clone();
    let removed = executor
        .spawn_blocking(move || store.delete_obsolete_files())
        .await;
    if !matches!(removed, Ok(Ok(_))) {
        tracing::warn!(result = ?removed, "removing the staged snapshot failed, retrying later");
    }
}

/// Task of one transfer.
struct Transfer {
    from: NodeId,
    transfer_id: u64,
    vote: Vote,
    shared: Arc<Shared>,
    new_connections: mpsc::Receiver<IncomingStream>,
    connection: Option<IncomingStream>,
    /// Last response; the first one on a new connection.
    progress: Progress,
    /// When the last connection was lost.
    disconnected_at: Instant,
    reconnects: u64,
}

impl Transfer {
    async fn run(mut self, header: peer::SnapshotHeader) {
        let reservation = match self.reserve_space(header).await {
            Ok(reservation) => reservation,
            Err(status) => return self.disconnect(status),
        };
        tracing::info!(
            from = self.from,
            transfer_id = self.transfer_id,
            "receiving a snapshot"
        );
        let received = self.receive(header.total_bytes, reservation).await;
        self.shared.incoming.end(self.transfer_id);
        match received {
            Ok(vote) => self.report_done(vote).await,
            Err(status) => {
                tracing::warn!(
                    from = self.from,
                    transfer_id = self.transfer_id,
                    reason = status.message(),
                    "snapshot transfer failed, removing the staged snapshot"
                );
                self.disconnect(status);
                remove_staged(self.shared.store.clone()).await;
            }
        }
    }

    /// Reserves disk space for the staged store, if necessary in place of the live one.
    async fn reserve_space(&mut self, header: peer::SnapshotHeader) -> Result<Reservation, Status> {
        let Shared { store, incoming, .. } = &*self.shared;
        let reserving = reserve_in_place(store, incoming, header);
        // No keep-alive may be sent yet: the sender starts to send chunks after the first response.
        let reserved = timeout(self.shared.timeouts.progress, reserving).await;
        let reserved = reserved.map_err(failed)?.map_err(failed)?;
        incoming.set_refusal(reserved.as_ref().err().copied(), header.disk_bytes);
        reserved.map_err(SnapshotRefusal::report)
    }

    fn set_step(&self, step: SnapshotStep) {
        self.shared.incoming.set_step(self.transfer_id, step);
    }

    /// Receives, stages and installs the snapshot. Errors: why the transfer failed; the staged store is
    /// closed.
    async fn receive(&mut self, total_bytes: u64, mut reservation: Reservation) -> Result<Vote, Status> {
        let started = Instant::now();
        let store = self.shared.store.clone();
        let executor = store.executor().clone();
        let opening = executor.spawn_blocking(move || store.begin_install());
        let mut incoming = DropOnBlocking::new(&executor, to_status(self.wait_for_disk(opening).await?)?);
        let mut chunks = 0;
        let mut bytes = 0;
        loop {
            self.respond(Progress::Staged(chunks));
            self.set_step(SnapshotStep::Receiving {
                bytes,
                total_bytes,
                started,
            });
            match self.next_chunk(chunks).await {
                Ok(Some(data)) => {
                    chunks += 1;
                    bytes += data.len() as u64;
                    reservation.consume(data.len() as u64);
                    // A sender that reconnects during the write must continue after this chunk.
                    self.progress = Progress::Staged(chunks);
                    incoming = self.stage(incoming, data).await?;
                }
                Ok(None) => break,
                Err(status) => {
                    incoming.close().await;
                    return Err(status);
                }
            }
        }
        drop(reservation);
        self.respond(Progress::Installing(peer::SnapshotKeepAlive {}));
        self.set_step(SnapshotStep::Installing);
        let staged_seconds = started.elapsed().as_secs_f64();
        let drop_executor = executor.clone();
        let finishing = executor.spawn_blocking(move || {
            incoming
                .into_inner()
                .finish()
                .map(|staged| DropOnBlocking::new(&drop_executor, staged))
        });
        let staged = to_status(self.with_keep_alive(finishing).await)?;
        let meta = match self.check_installable(&staged.state()) {
            Ok(meta) => meta,
            Err(status) => {
                staged.close().await;
                return Err(status);
            }
        };
        tracing::info!(
            from = self.from,
            transfer_id = self.transfer_id,
            bytes,
            staged_seconds,
            seconds = started.elapsed().as_secs_f64(),
            reconnects = self.reconnects,
            "received a snapshot, installing it"
        );
        let snapshot = SnapshotData::StagedSnapshot(staged);
        let installing = self
            .shared
            .installer
            .install(self.vote, Snapshot { meta, snapshot });
        self.with_keep_alive(installing).await
    }

    /// Returns the verified bytes of chunk `expected`; None at the end. Errors: the transfer has failed.
    async fn next_chunk(&mut self, expected: u64) -> Result<Option<Bytes>, Status> {
        loop {
            match self.next_part().await? {
                Some(Part::Chunk(chunk)) if chunk.number == expected => {
                    if chunk.checksum == chunk_checksum(expected, &chunk.data) {
                        return Ok(Some(chunk.data));
                    }
                    tracing::warn!(
                        from = self.from,
                        expected,
                        "corrupt snapshot chunk, requesting it again"
                    );
                    self.disconnect(Status::data_loss(format!(
                        "checksum mismatch in chunk {expected}"
                    )));
                }
                Some(Part::KeepAlive(_)) => self.respond(self.progress),
                Some(Part::End(_)) => return Ok(None),
                Some(Part::Chunk(_) | Part::Header(_)) | None => {
                    let text = format!("expected chunk {expected} or the end of the snapshot");
                    self.disconnect(Status::invalid_argument(text));
                }
            }
        }
    }

    /// Writes a chunk to the staged store. Errors: the transfer has failed.
    async fn stage(&mut self, incoming: Incoming, data: Bytes) -> Result<Incoming, Status> {
        let executor = self.shared.store.executor().clone();
        let staging = self.shared.store.executor().spawn_blocking(move || {
            let mut incoming = incoming.into_inner();
            incoming
                .write_all(&data)
                .map(|()| DropOnBlocking::new(&executor, incoming))
        });
        to_status(self.wait_for_disk(staging).await?)
    }

    /// Like [`Self::with_keep_alive`], with a timeout. The sender keeps obsolete files until it has read the
    /// last chunk, so it must not wait for a disk that hangs.
    async fn wait_for_disk<T>(&mut self, write: impl Future<Output = T>) -> Result<T, Status> {
        let progress = self.shared.timeouts.progress;
        let written = timeout(progress, self.with_keep_alive(write)).await;
        written.map_err(|_| failed(format!("the disk has not written a chunk for {progress:?}")))
    }

    /// Returns the metadata of the staged snapshot. Errors: it must not be passed to Raft.
    fn check_installable(&self, state: &AppliedState) -> Result<SnapshotMeta, Status> {
        if self.new_connections.is_closed() {
            return Err(Status::cancelled("replaced by another snapshot transfer"));
        }
        let meta = snapshot_meta(state).map_err(failed)?;
        check_sequence(&self.vote, meta.last_log_id.as_ref(), &[]).map_err(failed)?;
        Ok(meta)
    }

    /// Repeats the last response on new connections, because the sender may not have received it.
    async fn report_done(mut self, vote: Vote) {
        let done = Progress::Done(vote_to_peer(&vote));
        self.respond(done);
        self.connection = None;
        while let Ok(Some(connection)) = timeout(self.shared.timeouts.idle, self.new_connections.recv()).await
        {
            connection.respond(done);
        }
    }

    /// Returns the next message of the newest connection. Errors: the transfer has failed.
    async fn next_part(&mut self) -> Result<Option<Part>, Status> {
        loop {
            // Raft would reject the snapshot, and the new leader may need none.
            if self.shared.installer.vote() > self.vote {
                return Err(Status::aborted("the sender is no longer the leader"));
            }
            let TransferTimeouts { idle, keep_alive, .. } = self.shared.timeouts;
            if self.connection.is_none() && self.disconnected_at.elapsed() >= idle {
                return Err(Status::deadline_exceeded(format!(
                    "no connection from the sender for {idle:?}"
                )));
            }
            tokio::select! {
                biased;
                connection = self.new_connections.recv() => match connection {
                    Some(connection) => self.reconnect(connection),
                    None => return Err(Status::cancelled("replaced by another snapshot transfer")),
                },
                part = next_part(&mut self.connection) => match part {
                    Some(Ok(part)) => return Ok(part.part),
                    Some(Err(status)) => {
                        tracing::info!(from = self.from, %status, "snapshot connection lost, waiting for \
                            the sender");
                        self.connection_lost();
                    }
                    None => self.connection_lost(),
                },
                () = sleep(keep_alive) => {}
            }
        }
    }

    /// Waits for `work`. In the meantime it sends keep-alives and accepts new connections.
    async fn with_keep_alive<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        let mut keep_alive = interval(self.shared.timeouts.keep_alive);
        keep_alive.reset();
        loop {
            tokio::select! {
                biased;
                result = &mut work => return result,
                Some(connection) = self.new_connections.recv() => self.reconnect(connection),
                _ = keep_alive.tick() => self.respond(self.progress),
            }
        }
    }

    fn reconnect(&mut self, connection: IncomingStream) {
        self.connection = Some(connection);
        self.reconnects += 1;
        tracing::info!(
            from = self.from,
            transfer_id = self.transfer_id,
            progress = ?self.progress,
            "sender reconnected, continuing the snapshot transfer"
        );
        self.respond(self.progress);
    }

    fn respond(&mut self, progress: Progress) {
        if let Some(connection) = &self.connection {
            connection.respond(progress);
        }
        self.progress = progress;
    }

    /// Closes the connection. The transfer continues on the next one.
    fn disconnect(&mut self, status: Status) {
        if let Some(connection) = self.connection.take() {
            let _ = connection.responses.send_replace(Err(status));
        }
        self.connection_lost();
    }

    fn connection_lost(&mut self) {
        self.connection = None;
        self.disconnected_at = Instant::now();
    }
}
