//! etcd's `Maintenance.Snapshot` call. A thread writes the file while a task sends its chunks.
//!
//! A member sorts keys for only one call at a time. After sorting, a call gives up that shared slot, so a
//! slow client does not hold up the others.

mod deadlines;
mod file;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use nezha_api::chunks::ChunkEncoder;
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::SnapshotResponse;
use nezha_config::Config;
use nezha_connection::memory::{Account, Limit, Permit, Purpose, grpc_body};
use nezha_etcd_snapshot::{SCHEMA_VERSION, Sorter};
use nezha_raft::{ChunkWriter, MajorityClock, Timing, TransferLimits};
use nezha_server::gate::{CallContext, refusal_error};
use nezha_server::{Handler, Handlers, Readiness, Responder, Services, WriteController};
use nezha_store::txn::Refusal;
use nezha_store::{ReaderPin, StoreReader};
use nezha_support::panics::spawn_isolated;
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::errors::convert;
use crate::methods::SNAPSHOT;
use file::{EtcdFile, to_io_error};

/// Length of the blob of a response.
const BLOB_BYTES: usize = 256 << 10;
/// Bytes of index entries to sort in memory at a time.
const RUN_BYTES: usize = 4 << 20;
/// The largest database that etcd recommends.
const ETCD_BYTES_MAX: u64 = 8 << 30;
/// Pause between two attempts to reach a leader.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the temporary file is compared with the free space.
const SPACE_INTERVAL: Duration = Duration::from_millis(100);
/// A snapshot is aborted after waiting this long for memory, or for its client to read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that all snapshots of a member share.
struct SnapshotService {
    responder: Arc<Responder>,
    readiness: Arc<Readiness>,
    store: Arc<StoreReader>,
    timing: Timing,
    clock: Arc<MajorityClock>,
    limits: TransferLimits,
    write_controller: Arc<WriteController>,
    /// Held while a snapshot sorts its keys.
    sorting: Arc<tokio::sync::Mutex<()>>,
}

/// Returns the handler of `Maintenance.Snapshot`.
pub fn handlers(services: &Services, config: &Config) -> Vec<Handler> {
    let node = &services.node;
    let service = SnapshotService {
        responder: node.responder.clone(),
        readiness: node.readiness.clone(),
        store: node.store.reader().clone(),
        timing: config.timing(),
        clock: node.raft.majority_clock().clone(),
        limits: node.raft.transfer_limits(),
        write_controller: services.write_controller.clone(),
        sorting: Arc::default(),
    };
    let mut all = Handlers::new(services, Arc::new(service));
    all.streamed(&SNAPSHOT, |service, _, call| start(service, call));
    all.finish()
}

impl SnapshotService {
    /// Checks that a temporary file of `bytes` bytes is not larger than the space that remains for writes.
    fn check_sort_space(&self, bytes: u64) -> Result<(), CallError> {
        let available = self.write_controller.disk().available_bytes();
        if bytes <= available {
            return Ok(());
        }
        Err(self.responder.snapshot_aborted(&format!(
            "sorting the keys needs at least {bytes} bytes on disk, and {available} are available; free \
             space, or use `kvctl backup`"
        )))
    }
}

/// Revision and size of a snapshot, computed before it is sent.
#[derive(Default)]
struct Measurement {
    revision: u64,
    file_bytes: u64,
}

/// Starts a snapshot, and returns the body of its response.
async fn start(service: Arc<SnapshotService>, call: CallContext) -> Result<Body, CallError> {
    let slot = call.account.limits.acquire(Limit::Hashes, 1);
    let slot = call
        .wait_for("other snapshots and hashes of this connection", slot)
        .await?;
    catch_up(&service, &call).await?;
    let account = call.account;
    let sorted_bytes = AtomicU64::new(0);
    let export = Arc::new(Export {
        service,
        account,
        sorted_bytes,
    });
    let (queue, messages) = mpsc::channel(1);
    let task = spawn_isolated(async move {
        let end = tokio::select! {
            end = export.run(&queue) => end,
            error = export.wait_space_short() => Err(error),
            () = queue.closed() => {
                Err(export.service.responder.snapshot_aborted("its client has disconnected"))
            }
        };
        drop(slot);
        end.inspect_err(|error| tracing::warn!(reason = error.message, "aborted a snapshot for etcd"))
    });
    let status = stream::once(task).map(|end| match end {
        Ok(Some(end)) => end.map_or_else(convert, |()| Status::ok("")),
        _ => Status::internal("the task of the snapshot has failed"),
    });
    let messages = ReceiverStream::new(messages).map(|(message, _permit)| Ok(message));
    Ok(grpc_body(messages.chain(status.map(Err))))
}

/// Waits until a leader confirms that this member has all acknowledged writes.
/// Unlike etcd, fails without a leader.
async fn catch_up(service: &SnapshotService, call: &CallContext) -> Result<(), CallError> {
    let SnapshotService {
        responder,
        readiness,
        timing,
        ..
    } = service;
    let now = Instant::now();
    let mut attempt = call.clone();
    attempt.deadline = now + call.deadline.saturating_duration_since(now) / 2;
    while let Err(error) = readiness.wait_readable(false, &attempt).await {
        if readiness.is_ready() {
            // Fails immediately if this member may serve no read at all.
            readiness.wait_readable(true, call).await?;
        }
        if Instant::now() >= attempt.deadline.min(now + timing.outage()) {
            if responder.leader_info().leader.is_some() {
                return Err(error);
            }
            // After UNAVAILABLE, etcdctl would retry for many minutes.
            let reason = "no leader, so a snapshot could lack acknowledged writes; start a majority of the \
                          members, or see `kvd recover --help`";
            return Err(errors::invalid_state(&responder.name, reason, None));
        }
        sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}

/// The state that the thread and the task of one call share.
struct Export {
    service: Arc<SnapshotService>,
    account: Account,
    /// Upper bound on the temporary file's size.
    sorted_bytes: AtomicU64,
}

impl Export {
    /// Waits until writes need the space of the temporary file. Returns the error for the client.
    async fn wait_space_short(&self) -> CallError {
        loop {
            sleep(SPACE_INTERVAL).await;
            let bytes = self.sorted_bytes.load(Ordering::Relaxed);
            if let Err(error) = self.service.check_sort_space(bytes) {
                return error;
            }
        }
    }

    /// Waits for memory and for other sorts, and then sends all messages unless it loses its pin.
    async fn run(self: &Arc<Self>, queue: &mpsc::Sender<(Bytes, Permit)>) -> Result<(), CallError> {
        let bytes = self.account.thread_bytes() + 2 * RUN_BYTES as u64;
        let until = Instant::now() + IDLE_TIMEOUT;
        let memory = self.account.acquire(Purpose::Keys, bytes, until).await?;
        let sorting = self.service.sorting.clone().lock_owned().await;
        let pin = self.service.store.reader_pins().register("etcd snapshot");
        let handle = pin.handle();
        let sent = handle
            .unless_revoked(self.send(memory, sorting, pin, queue))
            .await;
        sent.map_err(|revoked| self.service.responder.snapshot_aborted(&revoked.to_string()))?
    }

    /// Starts the thread, and sends all messages. The thread ends if this future is dropped.
    async fn send(
        self: &Arc<Self>,
        memory: Permit,
        sorting: OwnedMutexGuard<()>,
        pin: ReaderPin,
        queue: &mpsc::Sender<(Bytes, Permit)>,
    ) -> Result<(), CallError> {
        let Self { service, account, .. } = &**self;
        let executor = service.store.executor();
        let this = self.clone();
        let (mut out, mut chunks) = ChunkWriter::new(executor.clone(), BLOB_BYTES);
        let (measured_tx, measured) = oneshot::channel();
        let (end_tx, end) = oneshot::channel();
        executor.spawn_detached(move || {
            let _ = end_tx.send(this.write(sorting, pin, measured_tx, &mut out));
            drop(memory);
        });
        // A thread that fails before its measurement sends no chunks.
        let Measurement {
            revision,
            file_bytes: bytes,
        } = measured.await.unwrap_or_default();
        if bytes > ETCD_BYTES_MAX {
            tracing::warn!(
                bytes,
                "snapshot exceeds etcd's recommended 8 GiB; prefer `kvctl backup` for backups"
            );
        }
        let mut remaining_bytes = bytes;
        let mut limits = service.limits.clone();
        while let Some(blob) = chunks.recv().await {
            let blob = blob.map_err(|error| service.responder.export_error(error))?;
            let len = blob.len() as u64;
            remaining_bytes = remaining_bytes.saturating_sub(len);
            let response = SnapshotResponse {
                header: Some(service.responder.etcd_header(revision)),
                remaining_bytes,
                blob,
                version: SCHEMA_VERSION.to_owned(),
            };
            let message = ChunkEncoder::new(0, 0).finish_message(&response).concat();
            let permit = account.charge(Purpose::Response, message.len() as u64);
            let Ok(Ok(())) = timeout(IDLE_TIMEOUT, queue.send((message.into(), permit))).await else {
                return Err(service
                    .responder
                    .snapshot_aborted("its client has stopped reading"));
            };
            let available_at = limits.request_for_backup(len).into();
            if available_at > Instant::now() {
                sleep_until(available_at).await;
            }
        }
        let end = end.await.map_err(io::Error::other).flatten();
        end.map_err(|error| service.responder.export_error(error))?;
        tracing::info!(revision, bytes, "sent a snapshot for etcd");
        Ok(())
    }

    /// Pins the current state, sends its revision and the length of its file to `measured`, and writes the
    /// file. Blocking.
    fn write(
        &self,
        sorting: OwnedMutexGuard<()>,
        pin: ReaderPin,
        measured: oneshot::Sender<Measurement>,
        out: &mut ChunkWriter,
    ) -> io::Result<()> {
        let store = &self.service.store;
        let super_version = store.super_version();
        let view = super_version.index().view().map_err(to_io_error)?;
        if view.is_importing().map_err(to_io_error)? {
            // After UNAVAILABLE, etcdctl would retry for many minutes.
            let refusal = refusal_error(Refusal::Importing);
            return Err(io::Error::other(errors::plain(
                Code::FailedPrecondition,
                refusal.message,
            )));
        }
        let before_run = |sorter: &Sorter| {
            if measured.is_closed() {
                return Err(io::ErrorKind::BrokenPipe.into());
            }
            // This run, and the last one.
            let bytes = sorter.file_bytes() + 2 * RUN_BYTES as u64;
            self.sorted_bytes.store(bytes, Ordering::Relaxed);
            self.service.check_sort_space(bytes).map_err(io::Error::other)
        };
        let sorter = Sorter::new(store.data().path().into(), RUN_BYTES);
        let now_ms = self.service.clock.now().map(|now| now.earliest_ms);
        let mut file = EtcdFile::sort(&*view, sorter, now_ms, before_run)?;
        let layout = file.measure(|| measured.is_closed())?;
        drop(sorting);
        let account = self.account.clone();
        let bytes = file.value_bytes_max as u64;
        let until = Instant::now() + IDLE_TIMEOUT;
        let handle = pin.handle();
        let acquired = store.executor().block_on(async move {
            let acquire = account.acquire(Purpose::Response, bytes, until);
            handle.unless_revoked(acquire).await.map_err(io::Error::other)
        });
        let _longest_value = acquired?.map_err(io::Error::other)?;
        let _ = measured.send(Measurement {
            revision: view.state().revision,
            file_bytes: layout.bytes(),
        });
        file.write(super_version.clone(), layout, out)
    }
}
