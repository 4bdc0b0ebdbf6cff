//! Sends one snapshot to one member, over one or more connections.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use nezha_api::peer;
use nezha_api::peer::snapshot_part::Part;
use nezha_api::peer::snapshot_response::Progress;
use openraft::errors::{NetworkError, StreamingError, Unreachable};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status, Streaming};

use super::send_window::SendWindow;
use super::{TransferLimits, chunk_checksum, part};
use crate::snapshot::chunker::SnapshotStream;
use crate::types::codec::{invalid_data, vote_from_peer, vote_to_peer};
use crate::types::{NodeId, TypeConfig, Vote};

/// Pause after a transfer to a member that is down or refuses it, which can go on for hours. Each attempt
/// delays apply and reads the first chunks, and openraft itself pauses for one heartbeat at most.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Connects to the receiver of a snapshot.
#[tonic::async_trait]
pub(crate) trait SnapshotTransport: Sync {
    /// Returns the id of the receiver.
    fn target(&self) -> NodeId;

    /// Returns the current value of [`peer::SnapshotHeader::discard_before`] for the receiver.
    fn discard_before(&self) -> u64 {
        0
    }

    /// Opens a stream that sends `parts`, and verifies the identity of the receiver.
    async fn open_snapshot_stream(
        &self,
        parts: mpsc::Receiver<peer::SnapshotPart>,
    ) -> Result<Streaming<peer::SnapshotResponse>, Status>;

    /// Converts the error that has ended a transfer.
    fn to_streaming_error(&self, status: Status) -> StreamingError<TypeConfig>;
}

/// Sends one snapshot. Memory: the window, and the chunks that the stream reads ahead.
pub(crate) struct SnapshotSender<'a> {
    client: &'a dyn SnapshotTransport,
    limits: TransferLimits,
    header: peer::SnapshotHeader,
    stream: SnapshotStream,
    window: SendWindow,
    /// The stream has no more chunks.
    is_read: bool,
    bytes: u64,
    /// The receiver has responded at least once. Only then are failed connections replaced.
    has_responded: bool,
    /// When the first connection failed after the last progress. A chunk that was read, staged or installed
    /// is progress.
    failing_since: Option<Instant>,
    /// When the rate limit allows the next chunk.
    next_read_at: Instant,
    started: Instant,
    reconnects: u64,
}

/// Why a connection closed before the snapshot was installed.
enum ConnectionError {
    /// Another connection may succeed.
    Retry(Status),
    /// The transfer has failed.
    Abort(StreamingError<TypeConfig>),
}

struct OutgoingStream {
    parts: mpsc::Sender<peer::SnapshotPart>,
    /// Nothing more can be sent, but the last response has not arrived yet.
    is_send_closed: bool,
    responses: Streaming<peer::SnapshotResponse>,
    /// Number of the next chunk to send; None before the first response.
    next_chunk: Option<u64>,
    end_sent: bool,
    last_sent: Instant,
}

impl<'a> SnapshotSender<'a> {
    pub(crate) fn new(
        client: &'a dyn SnapshotTransport,
        limits: TransferLimits,
        vote: &Vote,
        stream: SnapshotStream,
    ) -> Self {
        let header = peer::SnapshotHeader {
            vote: Some(vote_to_peer(vote)),
            transfer_id: rand::random(),
            acknowledged: 0,
            feature_level: stream.feature_level,
            total_bytes: stream.total_bytes,
            disk_bytes: stream.disk_bytes,
            discard_before: 0,
        };
        let now = Instant::now();
        Self {
            client,
            limits,
            header,
            stream,
            window: SendWindow::default(),
            is_read: false,
            bytes: 0,
            has_responded: false,
            failing_since: None,
            next_read_at: now,
            started: now,
            reconnects: 0,
        }
    }

    /// Sends the snapshot and returns the receiver's vote. A vote higher than ours means that the receiver
    /// rejected it.
    ///
    /// If the receiver never responds, this fails after the first connection: openraft pauses between calls,
    /// and a snapshot that waits for a stopped member would keep obsolete files. It also fails as soon as
    /// the snapshot loses its pin.
    pub(crate) async fn run(self) -> Result<Vote, StreamingError<TypeConfig>> {
        let reader = self.stream.reader.clone();
        let sent = reader.unless_revoked(self.run_connections()).await;
        // The stream is already dropped, so the pause pins no files.
        if matches!(sent, Ok(Err(StreamingError::Unreachable(_)))) {
            sleep(RETRY_PAUSE).await;
        }
        sent.map_err(|revoked| StreamingError::Unreachable(Unreachable::new(&revoked)))?
    }

    async fn run_connections(mut self) -> Result<Vote, StreamingError<TypeConfig>> {
        let longest_pause = self.limits.timeouts.keep_alive;
        let first_pause = longest_pause / 8;
        let mut pause = first_pause;
        loop {
            let status = match self.run_connection().await {
                Ok(vote) => {
                    self.log_finished(&vote);
                    return Ok(vote);
                }
                Err(ConnectionError::Abort(error)) => return Err(error),
                Err(ConnectionError::Retry(status)) if self.has_responded => status,
                Err(ConnectionError::Retry(status)) => {
                    return Err(self.client.to_streaming_error(status));
                }
            };
            // Logged once until there is progress again, so that an outage does not flood the log.
            if self.failing_since.is_none() {
                pause = first_pause;
                tracing::warn!(
                    peer = self.client.target(),
                    transfer_id = self.header.transfer_id,
                    staged_chunks = self.window.acknowledged(),
                    %status,
                    "snapshot transfer interrupted, reconnecting"
                );
            }
            let now = Instant::now();
            let failing_since = *self.failing_since.get_or_insert(now);
            if now + pause >= failing_since + self.limits.timeouts.progress {
                return Err(self.no_progress());
            }
            sleep(pause).await;
            pause = (pause * 2).min(longest_pause);
        }
    }

    async fn run_connection(&mut self) -> Result<Vote, ConnectionError> {
        let timeouts = self.limits.timeouts;
        let (parts, outbound) = mpsc::channel(1);
        let header = peer::SnapshotHeader {
            acknowledged: self.window.acknowledged(),
            discard_before: self.client.discard_before(),
            ..self.header
        };
        parts
            .try_send(part(Part::Header(header)))
            .expect("the channel is new and has a capacity of one");
        let responses = self
            .client
            .open_snapshot_stream(outbound)
            .await
            .map_err(|status| self.classify(status))?;
        let mut connection = OutgoingStream {
            parts,
            is_send_closed: false,
            responses,
            next_chunk: None,
            end_sent: false,
            last_sent: Instant::now(),
        };
        loop {
            let now = Instant::now();
            let keep_alive_at = connection.last_sent + timeouts.keep_alive;
            let can_send = !connection.is_send_closed && (self.has_part(&connection) || now >= keep_alive_at);
            let can_read = connection.next_chunk.is_some()
                && !self.is_read
                && !self.window.is_full()
                && now >= self.next_read_at;
            let timers = [keep_alive_at, self.next_read_at];
            let next_timer = timers.into_iter().filter(|at| *at > now).min();
            tokio::select! {
                biased;
                response = connection.responses.message() => {
                    let response = response.map_err(|status| self.classify(status))?;
                    let Some(progress) = response.and_then(|response| response.progress) else {
                        return Err(ConnectionError::Retry(Status::unavailable("the receiver closed \
                            the stream")));
                    };
                    if let Some(vote) = self.on_progress(progress, &mut connection)? {
                        return Ok(vote);
                    }
                }
                permit = connection.parts.clone().reserve_owned(), if can_send => match permit {
                    Ok(permit) => {
                        let next = self.next_part(&connection);
                        match &next {
                            Some(Part::Chunk(chunk)) => connection.next_chunk = Some(chunk.number + 1),
                            Some(Part::End(_)) => connection.end_sent = true,
                            _ => {}
                        }
                        let next = next.unwrap_or(Part::KeepAlive(peer::SnapshotKeepAlive {}));
                        let _ = permit.send(part(next));
                        connection.last_sent = Instant::now();
                    }
                    Err(_) => connection.is_send_closed = true,
                },
                read = self.stream.next_chunk(), if can_read => self.on_read(read)?,
                () = sleep_until(next_timer.unwrap_or(now)), if next_timer.is_some() => {}
            }
        }
    }

    fn record_progress(&mut self) {
        self.failing_since = None;
    }

    fn has_part(&self, connection: &OutgoingStream) -> bool {
        let has_end = self.is_read && !connection.end_sent;
        connection
            .next_chunk
            .is_some_and(|next| has_end || next < self.window.next_number())
    }

    /// Returns the next message for this connection: a chunk that the receiver does not have, or the end.
    fn next_part(&self, connection: &OutgoingStream) -> Option<Part> {
        let next = connection.next_chunk?;
        if let Some(chunk) = self.window.chunk(next) {
            return Some(Part::Chunk(chunk.clone()));
        }
        (self.is_read && !connection.end_sent).then_some(Part::End(peer::SnapshotEnd {}))
    }

    /// Adds a chunk to the window, or sets `is_read`.
    fn on_read(&mut self, read: io::Result<Option<Bytes>>) -> Result<(), ConnectionError> {
        let read_failed = |error: io::Error| {
            // A replica with corrupt files cannot send snapshots, but must not stop because of it.
            tracing::error!(%error, "reading the snapshot failed, aborting the transfer");
            ConnectionError::Abort(StreamingError::Unreachable(Unreachable::new(&error)))
        };
        self.record_progress();
        let Some(data) = read.map_err(read_failed)? else {
            self.is_read = true;
            return Ok(());
        };
        let number = self.window.next_number();
        let bytes = data.len() as u64;
        self.bytes += bytes;
        let checksum = chunk_checksum(number, &data);
        self.window.push(peer::SnapshotChunk {
            number,
            data,
            checksum,
        });
        self.next_read_at = Instant::from_std(self.limits.request(bytes));
        Ok(())
    }

    /// Processes a response. Returns the receiver's vote if the transfer is done.
    fn on_progress(
        &mut self,
        progress: Progress,
        connection: &mut OutgoingStream,
    ) -> Result<Option<Vote>, ConnectionError> {
        let malformed = |reason: String| {
            ConnectionError::Abort(StreamingError::Network(NetworkError::new(&invalid_data(reason))))
        };
        let is_first = connection.next_chunk.is_none();
        let is_reconnect = std::mem::replace(&mut self.has_responded, true);
        match progress {
            Progress::Done(vote) => {
                return vote_from_peer(Some(vote))
                    .map(Some)
                    .map_err(|e| malformed(e.to_string()));
            }
            Progress::Staged(staged) => {
                let sent = connection.next_chunk.unwrap_or(self.window.next_number());
                if staged > sent {
                    return Err(malformed(format!(
                        "the receiver acknowledged {staged} chunks, but only {sent} were sent"
                    )));
                }
                if self.window.acknowledge(staged).map_err(malformed)? {
                    self.record_progress();
                }
                connection.next_chunk.get_or_insert(staged);
            }
            Progress::Installing(_) => {
                self.stream.log_pin.record_install();
                let chunks = self.window.next_number();
                self.window.acknowledge(chunks).map_err(malformed)?;
                self.record_progress();
                connection.next_chunk = Some(chunks);
                connection.end_sent = true;
            }
        }
        if is_first {
            self.stream.log_pin.record_response();
            self.reconnects += u64::from(is_reconnect);
            tracing::info!(
                peer = self.client.target(),
                transfer_id = self.header.transfer_id,
                staged_chunks = self.window.acknowledged(),
                reconnects = self.reconnects,
                "{}",
                if is_reconnect {
                    "resumed snapshot transfer"
                } else {
                    "sending a snapshot"
                }
            );
        }
        Ok(None)
    }

    /// Decides by the status whether another connection may succeed.
    fn classify(&self, status: Status) -> ConnectionError {
        match status.code() {
            // The receiver lost chunks that the window no longer has. openraft retries immediately with a new
            // snapshot.
            Code::Aborted => {
                tracing::warn!(
                    peer = self.client.target(),
                    %status,
                    "receiver lost the staged snapshot, starting a new transfer"
                );
                let error = io::Error::other(status.to_string());
                ConnectionError::Abort(StreamingError::Network(NetworkError::new(&error)))
            }
            // The receiver rejects this member or its data, or cannot store the snapshot.
            Code::FailedPrecondition
            | Code::InvalidArgument
            | Code::OutOfRange
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented => {
                tracing::warn!(peer = self.client.target(), %status, "snapshot rejected by the receiver");
                ConnectionError::Abort(self.client.to_streaming_error(status))
            }
            _ => ConnectionError::Retry(status),
        }
    }

    fn no_progress(&self) -> StreamingError<TypeConfig> {
        let error = io::Error::other(format!(
            "snapshot transfer {:016x} to member {} made no progress for {:?}: {} of {} chunks acknowledged",
            self.header.transfer_id,
            self.client.target(),
            self.limits.timeouts.progress,
            self.window.acknowledged(),
            self.window.next_number()
        ));
        tracing::warn!(%error, "snapshot transfer failed");
        StreamingError::Unreachable(Unreachable::new(&error))
    }

    fn log_finished(&self, vote: &Vote) {
        let event = if self.is_read {
            "sent a snapshot"
        } else {
            "snapshot no longer needed by the receiver"
        };
        tracing::info!(
            peer = self.client.target(),
            transfer_id = self.header.transfer_id,
            bytes = self.bytes,
            seconds = self.started.elapsed().as_secs_f64(),
            reconnects = self.reconnects,
            %vote,
            "{event}"
        );
    }
}
