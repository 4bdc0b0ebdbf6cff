//! Scans, also for etcd's `RangeStream`. Each has a blocking thread that reads one SuperVersion, with flow
//! control by the client.
//!
//! A [`ValueReader`] reads values ahead, but none beyond the limits of the request. Scans of keys read no
//! values.
//!
//! Memory of one scan: the reader (index entries of about 4 MiB of rows, and records of 256 KiB), the current
//! chunk, [`QUEUE_CHUNKS`] queued chunks, and one that is being sent. A chunk has about the size in
//! [`super::KvLimits`], and up to half as much again that was read with it. A larger value has its own chunk
//! and its own permit.

use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt, stream};
use nezha_api::chunks::{COPIED_BYTES_MAX, ChunkEncoder};
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::RangeRequest;
use nezha_api::v1::{ResponseHeader, Row, ScanRequest, ScanResponse};
use nezha_store::history::HistoryReader;
use nezha_store::index::{IndexEntry, IndexError, IndexView, ScanRange};
use nezha_store::txn::{CountCache, RangeError, check_revision, key_range};
use nezha_store::{StoreError, SuperVersion, ValueReader};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;

use super::range_stream::RangeStream;
use super::read::metadata;
use super::{KvHandler, validate};
use crate::gate::call_context::CallContext;
use crate::gate::key_ranges::scan_range;
use crate::gate::refusal::refusal_error;
use crate::memory::response_writer::grpc_body;
use crate::memory::{Account, Permit, Purpose};

#[cfg(feature = "testing")]
mod planted_bugs;

/// Added to the size of each row.
const ROW_OVERHEAD_BYTES: u64 = 64;
/// Capacity of the queue of chunks.
const QUEUE_CHUNKS: usize = 1;
/// A long value shares a buffer of up to this size with values of other messages, in bytes.
const READ_BYTES_MAX: u64 = 384 << 10;
/// Number of the field `rows` of `ScanResponse`.
const ROWS_FIELD: u32 = 2;

/// A part of an encoded message. The permit counts the whole message until its last part is sent, also after
/// the thread has ended.
struct Part {
    bytes: Bytes,
    _permit: Permit,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Reason for the end of a scan before the end of its range.
enum Stop {
    /// The client has disconnected.
    Disconnected,
    /// The client receives this error.
    Failed(CallError),
    /// A limit of the request is reached, and more rows exist.
    More,
}

impl KvHandler {
    /// Starts a scan, and returns the body of its response.
    ///
    /// Errors: OVERLOADED if there is no memory for it.
    pub async fn scan(self: &Arc<Self>, request: ScanRequest, call: CallContext) -> Result<Body, CallError> {
        let range = scan_range(&request)?;
        let is_stale = validate::is_stale(request.consistency)?;
        self.node.read_point(is_stale, &call).await?;
        self.node.check_applied(request.revision)?;
        let slot = call.account.acquire_thread(call.deadline).await?;
        Ok(self.spawn_scan(range, &request, None, slot, call))
    }

    /// Starts a scan with the messages of etcd's `RangeStream`, in key order and without filters. The caller
    /// has waited for the read point, and converts the status at the end of the body.
    pub async fn range_stream(
        self: &Arc<Self>,
        request: RangeRequest,
        counts: Arc<CountCache>,
        call: CallContext,
    ) -> Result<Body, CallError> {
        let range = key_range(&request.key, &request.range_end);
        let options = ScanRequest {
            revision: request.revision.cast_unsigned(),
            limit_rows: request.limit.max(0).cast_unsigned(),
            keys_only: request.keys_only,
            ..ScanRequest::default()
        };
        self.node.check_applied(options.revision)?;
        // Kubernetes starts hundreds of calls at once, and its client does not repeat them after OVERLOADED.
        let (bytes, until) = (call.account.thread_bytes(), Some(call.deadline));
        let slot = call.account.acquire_until(Purpose::Keys, bytes, until).await?;
        let range_stream = Some(RangeStream::new(request, counts));
        Ok(self.spawn_scan(range, &options, range_stream, slot, call))
    }

    /// Reads `range` with the options of `request`, on the thread that `slot` has reserved.
    fn spawn_scan(
        self: &Arc<Self>,
        range: ScanRange,
        request: &ScanRequest,
        range_stream: Option<RangeStream>,
        slot: Permit,
        call: CallContext,
    ) -> Body {
        let expiry = Instant::now() + self.limits.scan_lifetime;
        let deadline = if call.deadline_stated {
            expiry.min(call.deadline)
        } else {
            expiry
        };
        let (queue, chunks) = mpsc::channel(QUEUE_CHUNKS);
        let (ended, end) = oneshot::channel();
        let super_version = self.store.super_version();
        let scan = RunningScan {
            kv: self.clone(),
            account: call.account,
            range_stream,
            reader: (!request.keys_only).then(|| ValueReader::new(super_version.clone())),
            queue,
            deadline,
            revision: request.revision,
            rows_left: limit(request.limit_rows),
            bytes_left: limit(request.limit_bytes),
            header: ResponseHeader::default(),
            last_key: request.resume_key.clone(),
            sent_key: request.resume_key.clone(),
            rows: row_encoder(),
            shared_bytes: 0,
            row_bytes: 0,
            permits: Vec::new(),
        };
        self.store.executor().spawn_detached(move || {
            let error = scan.run(&super_version, &range);
            drop((super_version, slot));
            let _ = ended.send(error);
        });
        response_body(chunks, end)
    }
}

fn row_encoder() -> ChunkEncoder {
    ChunkEncoder::new(usize::MAX, COPIED_BYTES_MAX)
}

/// Zero means no limit.
fn limit(stated: u64) -> u64 {
    if stated == 0 { u64::MAX } else { stated }
}

/// Returns a body with the chunks, followed by the status.
fn response_body(chunks: mpsc::Receiver<Vec<Part>>, end: oneshot::Receiver<Status>) -> Body {
    let parts = ReceiverStream::new(chunks).flat_map(stream::iter);
    let error = stream::once(end)
        .map(|end| Err(end.unwrap_or_else(|_| Status::internal("the thread of the scan failed"))));
    grpc_body(parts.map(|part| Ok(Bytes::from_owner(part))).chain(error))
}

/// State of a scan on its thread.
struct RunningScan {
    kv: Arc<KvHandler>,
    account: Account,
    /// `None` for a scan of `nezha.v1`.
    range_stream: Option<RangeStream>,
    /// Reads the values; `None` for a scan of keys.
    reader: Option<ValueReader>,
    queue: mpsc::Sender<Vec<Part>>,
    deadline: Instant,
    /// As in the request.
    revision: u64,
    rows_left: u64,
    bytes_left: u64,
    header: ResponseHeader,
    /// Last collected key and last sent key; initially the resume key of the request.
    last_key: Bytes,
    sent_key: Bytes,
    /// Copies a short value while it is still in the processor cache.
    rows: ChunkEncoder,
    /// Memory that `rows` may keep besides their own bytes.
    shared_bytes: u64,
    row_bytes: u64,
    permits: Vec<Permit>,
}

impl RunningScan {
    /// Reads the range and sends it. Blocks while the client reads.
    fn run(mut self, super_version: &SuperVersion, range: &ScanRange) -> Status {
        let end = match self.visit_all(super_version, range) {
            (Err(IndexError::Canceled), _) => Err(self.expired()),
            (Err(error), _) => Err(self.failed(&error.into())),
            (Ok(()), Some(Stop::More)) => self.send_rest(true),
            (Ok(()), None) => self.send_rest(false),
            (Ok(()), Some(why)) => Err(why),
        };
        match end {
            Err(Stop::Failed(error)) => error.into(),
            _ => Status::ok(""),
        }
    }

    /// Reads the range from one SuperVersion, until its end or a reason to stop.
    fn visit_all(
        &mut self,
        super_version: &SuperVersion,
        range: &ScanRange,
    ) -> (Result<(), IndexError>, Option<Stop>) {
        planted!("scan-two-revisions" => return self.visit_by_chunks(range));
        let mut stop = None;
        let visited = super_version.index().with_view(|view| {
            let revision = match check_revision(self.revision, view.state()) {
                Ok(revision) => revision,
                Err(refusal) => {
                    stop = Some(Stop::Failed(refusal_error(refusal)));
                    return Ok(());
                }
            };
            self.header = self.kv.node.header(revision);
            let (queue, deadline) = (self.queue.clone(), self.deadline);
            let is_canceled = || queue.is_closed() || Instant::now() >= deadline;
            HistoryReader::new(view)
                .cancelable(&is_canceled)
                .scan(range, revision, &mut |key, entry| {
                    stop = self.visit(key, entry).err();
                    if stop.is_some() {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                })?;
            let more = matches!(stop, Some(Stop::More));
            if let Err(why) = self.summarize(view, revision, more, &is_canceled) {
                stop = Some(why);
            }
            Ok(())
        });
        (visited.flatten(), stop)
    }

    /// Prepares the last message of a `RangeStream`, from the view that the scan has read at `revision`.
    fn summarize(
        &mut self,
        view: &dyn IndexView,
        revision: u64,
        more: bool,
        is_canceled: &dyn Fn() -> bool,
    ) -> Result<(), Stop> {
        let Some(stream) = &mut self.range_stream else {
            return Ok(());
        };
        // Unlike in `nezha.v1`, a read of the past also reports the current revision.
        stream.set_header(self.kv.node.etcd_header(view.state().revision));
        if !more {
            return Ok(());
        }
        let counted = stream.count_all(view, revision, is_canceled);
        counted.map_err(|error| match error {
            RangeError::Store(error) if !is_canceled() => self.failed(&error),
            _ => self.expired(),
        })
    }

    fn visit(&mut self, key: Bytes, entry: IndexEntry) -> Result<(), Stop> {
        if self.rows_left == 0 || self.bytes_left == 0 {
            return Err(Stop::More);
        }
        self.check_expired()?;
        let value_bytes = match self.reader {
            Some(_) => entry.value_len() as u64,
            None => 0,
        };
        self.rows_left -= 1;
        self.bytes_left = self.bytes_left.saturating_sub(key.len() as u64 + value_bytes);
        match &mut self.reader {
            Some(reader) => reader.push(key, entry),
            None => return self.row(key, &entry, Bytes::new()),
        }
        self.add_read_rows()
    }

    /// Adds the rows whose values have been read.
    fn add_read_rows(&mut self) -> Result<(), Stop> {
        while let Some(next) = self.reader.as_mut().and_then(ValueReader::peek) {
            let value_bytes = next.value_len() as u64;
            if value_bytes > self.kv.limits.scan_chunk_bytes {
                // Send the previous rows first, because the permit belongs to the chunk of this value.
                self.send_if_full(value_bytes)?;
                let permit = self.acquire(value_bytes)?;
                self.permits.push(permit);
            }
            let popped = self.reader.as_mut().map_or(Ok(None), ValueReader::pop);
            if let Some(row) = popped.map_err(|error| self.failed(&error))? {
                let value = row.value();
                self.row(row.key, &row.entry, value)?;
            }
        }
        Ok(())
    }

    /// Adds all remaining rows.
    fn add_remaining_rows(&mut self) -> Result<(), Stop> {
        if let Some(reader) = &mut self.reader {
            reader.submit();
        }
        self.add_read_rows()
    }

    fn row(&mut self, key: Bytes, entry: &IndexEntry, value: Bytes) -> Result<(), Stop> {
        let bytes = (key.len() + value.len()) as u64;
        self.send_if_full(bytes)?;
        self.row_bytes += bytes + ROW_OVERHEAD_BYTES;
        self.last_key = key.clone();
        if value.len() > COPIED_BYTES_MAX {
            self.shared_bytes = READ_BYTES_MAX;
        }
        if let Some(stream) = &mut self.range_stream {
            stream.add(&mut self.rows, entry.key_value(key, value));
        } else {
            let metadata = Some(metadata(entry));
            self.rows.field(ROWS_FIELD, Row { key, value, metadata });
        }
        Ok(())
    }

    /// Sends the current chunk if a row of `bytes` does not fit.
    fn send_if_full(&mut self, bytes: u64) -> Result<(), Stop> {
        let grown = self.row_bytes + bytes + ROW_OVERHEAD_BYTES;
        if self.row_bytes > 0 && grown > self.kv.limits.scan_chunk_bytes {
            self.send(false, false)
        } else {
            Ok(())
        }
    }

    /// Sends the last chunk. `more`: rows exist beyond a limit.
    fn send_rest(&mut self, more: bool) -> Result<(), Stop> {
        self.add_remaining_rows()?;
        self.send(true, more)
    }

    fn failed(&self, error: &StoreError) -> Stop {
        Stop::Failed(self.kv.node.store_error(error))
    }

    /// Waits for memory, until the scan expires. A scan that has sent rows cannot be rejected as overloaded.
    fn acquire(&self, bytes: u64) -> Result<Permit, Stop> {
        let (account, queue, until) = (self.account.clone(), self.queue.clone(), Some(self.deadline));
        let permit = self.wait(async move {
            tokio::select! {
                biased;
                permit = account.acquire_until(Purpose::Response, bytes, until) => permit.ok(),
                () = queue.closed() => None,
            }
        });
        permit.ok_or_else(|| self.expired())
    }

    /// Sends the current chunk. Waits for the client until the scan expires.
    fn send(&mut self, done: bool, more: bool) -> Result<(), Stop> {
        let rows = std::mem::replace(&mut self.rows, row_encoder());
        let parts = match &self.range_stream {
            Some(stream) => stream.message(rows, done),
            None => rows.finish_message(&ScanResponse {
                header: Some(self.header.clone()),
                rows: Vec::new(),
                done,
                more,
                resume_key: self.last_key.clone(),
            }),
        };
        let shared_bytes = std::mem::take(&mut self.shared_bytes);
        let bytes: u64 = parts.iter().map(|part| part.len() as u64).sum();
        let permit = self.account.charge(Purpose::Response, bytes + shared_bytes);
        let chunk = Vec::from_iter(parts.into_iter().map(move |bytes| Part {
            bytes,
            _permit: permit.clone(),
        }));
        self.permits.clear();
        self.row_bytes = 0;
        let (queue, deadline) = (self.queue.clone(), self.deadline);
        let sent = self.wait(async move { tokio::time::timeout_at(deadline, queue.send(chunk)).await });
        match sent {
            Ok(Ok(())) => {
                self.sent_key = self.last_key.clone();
                Ok(())
            }
            Ok(Err(_)) => Err(Stop::Disconnected),
            Err(_) => Err(self.expired()),
        }
    }

    fn wait<T: Send + 'static>(&self, until: impl Future<Output = T> + Send + 'static) -> T {
        self.kv.store.executor().block_on(until)
    }

    fn check_expired(&self) -> Result<(), Stop> {
        if self.queue.is_closed() {
            return Err(Stop::Disconnected);
        }
        if Instant::now() >= self.deadline {
            Err(self.expired())
        } else {
            Ok(())
        }
    }

    /// Returns the error for an expired scan. A new scan can resume after the last sent key.
    fn expired(&self) -> Stop {
        Stop::Failed(errors::scan_expired(&self.kv.node.name, &self.sent_key))
    }
}
