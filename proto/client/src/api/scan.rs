use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use nezha_api::MESSAGE_BYTES_MAX;
use nezha_api::errors::{ApiError, Reason, describe_status, is_transport_error};
use nezha_api::v1::kv_service_client::KvServiceClient;
use nezha_api::v1::{Consistency, ResponseHeader, Row, ScanRequest, ScanResponse};
use tokio::time::Instant;
use tonic::Status;

use super::kv::read_kind;
use crate::call::{full_jitter, is_redirected_read};
use crate::connection::Connection;
use crate::endpoint::Endpoint;
use crate::responses::{Responses, hiding_bodies};
use crate::{Client, ClientError, EndpointFailure, FailureKind, ScanPosition};

/// A streaming scan, which returns rows in key order, all from the same revision.
///
/// The server sends rows only as fast as the caller reads them, so a scan can be larger than memory.
///
/// If the member fails, or the stream reaches kvd's `--scan-lifetime`, the scan resumes after the last row,
/// at the same revision. This works as long as that revision is in the history, which by default covers one
/// hour. Each new stream gets the usual timeout, and needs permission to read the remaining range.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
/// let mut scan = client.scan(nezha_client::v1::ScanRequest {
///     prefix: "user/".into(),
///     ..Default::default()
/// });
/// while let Some(row) = scan.next().await? {
///     println!("{:?} has {} bytes", row.key, row.value.len());
/// }
/// # Ok(())
/// # }
/// ```
pub struct Scan {
    client: Client,
    request: ScanRequest,
    stream: Option<ScanStream>,
    /// Received rows that were not returned yet.
    buffer: VecDeque<Row>,
    position: ScanPosition,
    header: Option<ResponseHeader>,
    /// Whether more rows exist beyond the limit; set by the last chunk.
    more: Option<bool>,
    failed: bool,
    /// Consecutive failures without a new chunk.
    failures: u32,
    /// When a member first lacked the revision of the scan since the last chunk.
    lagging_since: Option<Instant>,
    /// Why the previous stream has ended.
    last_cause: String,
}

struct ScanStream {
    endpoint: Arc<Endpoint>,
    connection: Arc<Connection>,
    responses: Responses<ScanResponse>,
}

/// A scan gives up after this many consecutive failures, except that a lagging member gets the full timeout
/// to catch up.
const FAILURES_MAX: u32 = 5;

impl Client {
    /// Returns all keys with this prefix and their values, in key order and from one revision. Use
    /// [`Client::scan`] if they may not fit into memory.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for all [reads](ClientError#reads). A
    /// [`Scan`] that cannot continue starts again. After five attempts, the call fails with
    /// [`ClientError::Unavailable`].
    pub async fn scan_prefix(&self, prefix: impl Into<Bytes>) -> Result<Vec<Row>, ClientError> {
        let request = ScanRequest {
            prefix: prefix.into(),
            ..ScanRequest::default()
        };
        let mut retries = 1..FAILURES_MAX;
        let (endpoint, cause) = loop {
            match self.scan(request.clone()).into_stream().try_collect().await {
                Err(ClientError::ScanInterrupted { .. }) if retries.next().is_some() => {}
                Err(ClientError::ScanInterrupted { endpoint, cause, .. }) => break (endpoint, cause),
                result => return result,
            }
        };
        // The caller has received no row, and would miss rows if it continued from the resume key.
        let failures = vec![EndpointFailure {
            endpoint,
            kind: FailureKind::Broken,
            reason: None,
            cause: format!("{cause}; {FAILURES_MAX} attempts were interrupted, use `Client::scan` to resume"),
        }];
        Err(ClientError::Unavailable { failures })
    }

    /// Creates a scan. Nothing is sent until the first call of [`Scan::next`].
    pub fn scan(&self, request: ScanRequest) -> Scan {
        Scan {
            client: self.clone(),
            request,
            stream: None,
            buffer: VecDeque::new(),
            position: ScanPosition::default(),
            header: None,
            more: None,
            failed: false,
            failures: 0,
            lagging_since: None,
            last_cause: String::new(),
        }
    }
}

impl Scan {
    /// Returns the next row, or `None` after the last one. Cancel-safe.
    ///
    /// # Errors
    ///
    /// An error stops the scan, and later calls return `None`, unless you call [`Scan::resume`].
    /// [`Scan::position`] shows how far it got.
    ///
    /// - [`ClientError::ScanInterrupted`]: its revision was compacted, or its streams keep failing.
    /// - [`ClientError::Unavailable`]: no member served it within the timeout.
    /// - [`ClientError::Refused`]: for example, the user lacks permission, or the requested revision is no
    ///   longer in the history.
    pub async fn next(&mut self) -> Result<Option<Row>, ClientError> {
        if self.failed {
            return Ok(None);
        }
        loop {
            if let Some(row) = self.buffer.pop_front() {
                self.position.rows += 1;
                self.position.bytes += (row.key.len() + row.value.len()) as u64;
                self.position.resume_key = row.key.clone();
                return Ok(Some(row));
            }
            if self.more.is_some() {
                return Ok(None);
            }
            if let Err(error) = self.receive().await {
                self.failed = true;
                self.stream = None;
                return Err(error);
            }
        }
    }

    /// Makes a scan that has failed try again, after its last row and at the same revision.
    pub fn resume(&mut self) {
        if std::mem::take(&mut self.failed) {
            self.failures = 0;
        }
    }

    /// Returns the number of rows that [`Scan::next`] can return without waiting.
    pub fn buffered(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the progress of the scan.
    pub fn position(&self) -> &ScanPosition {
        &self.position
    }

    /// Returns whether more rows exist beyond the request's limit, or `None` until the last chunk has
    /// arrived.
    pub fn more(&self) -> Option<bool> {
        self.more
    }

    /// Returns the header of the first chunk, once it has arrived.
    pub fn header(&self) -> Option<&ResponseHeader> {
        self.header.as_ref()
    }

    /// Turns the scan into a [`Stream`] of rows that ends after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Row, ClientError>> {
        futures::stream::unfold(self, |mut scan| async move {
            let item = scan.next().await.transpose()?;
            Some((item, scan))
        })
    }

    /// Receives one chunk, and opens the stream if necessary.
    async fn receive(&mut self) -> Result<(), ClientError> {
        if self.stream.is_none() {
            if self.limit_reached() {
                // All requested rows have arrived, but not whether more rows exist.
                self.more = Some(true);
                return Ok(());
            }
            self.stream = Some(self.open().await?);
        }
        let Some(stream) = &mut self.stream else {
            return Ok(());
        };
        let timeout = self.client.options.timeout;
        let deadline = self.client.options.deadline;
        let endpoint = stream.endpoint.clone();
        let next = stream.responses.message();
        let cause = match stream.connection.wait(timeout, deadline, next).await {
            Some(Ok(Some(chunk))) => return self.accept(&endpoint, chunk),
            Some(Ok(None)) => "the stream ended before the last chunk".to_owned(),
            Some(Err(status)) if stream.connection.expire_login(&status, Instant::now()) => {
                describe_status(&status)
            }
            Some(Err(status)) => self.stream_error(&endpoint, &status)?,
            None if deadline.is_some_and(|deadline| deadline <= Instant::now()) => {
                let cause = "the timeout has expired".to_owned();
                return Err(self.interrupted(&endpoint, FailureKind::TimedOut, cause));
            }
            None => {
                self.client.inner.pool.failed(&endpoint);
                format!("no rows within {} ms", timeout.as_millis())
            }
        };
        self.stream = None;
        self.failures += 1;
        let may_catch_up = self.lagging_since.is_some_and(|since| since.elapsed() < timeout);
        if self.failures >= FAILURES_MAX && !may_catch_up {
            return Err(self.interrupted(&endpoint, FailureKind::Broken, cause));
        }
        self.last_cause = cause;
        let options = &self.client.options;
        tokio::time::sleep(full_jitter(
            options.backoff_base,
            options.backoff_max,
            self.failures,
        ))
        .await;
        Ok(())
    }

    fn limit_reached(&self) -> bool {
        let reached = |limit: u64, done: u64| limit > 0 && done >= limit;
        reached(self.request.limit_rows, self.position.rows)
            || reached(self.request.limit_bytes, self.position.bytes)
    }

    /// Sends the request, to continue after the last returned key and at its revision.
    async fn open(&self) -> Result<ScanStream, ClientError> {
        let mut request = self.request.clone();
        if self.position.rows > 0 {
            request.revision = self.position.revision;
            request.resume_key = self.position.resume_key.clone();
            if request.limit_rows > 0 {
                request.limit_rows -= self.position.rows;
            }
            if request.limit_bytes > 0 {
                request.limit_bytes -= self.position.bytes;
            }
        }
        let consistency = Consistency::try_from(request.consistency).unwrap_or_default();
        // No grpc-timeout: the timeout is for each chunk.
        let (endpoint, (connection, responses)) = self
            .client
            .open_stream(read_kind(consistency), |connection| {
                let request = request.clone();
                async move {
                    let mut service = KvServiceClient::new(hiding_bodies(connection.channel.clone()));
                    let response = Responses::of(service.scan(request).await?, MESSAGE_BYTES_MAX).await?;
                    Ok(response.map(|responses| (connection, responses)))
                }
            })
            .await?;
        Ok(ScanStream {
            endpoint,
            connection,
            responses,
        })
    }

    fn accept(&mut self, endpoint: &Endpoint, mut chunk: ScanResponse) -> Result<(), ClientError> {
        let header = self.client.take_header(endpoint, &mut chunk)?;
        if let Some(first) = &self.header
            && (first.revision, first.cluster_id) != (header.revision, header.cluster_id)
        {
            if self.position.rows > 0 {
                let cause = format!(
                    "connection lost, and the data has changed since (revision {}, now {})",
                    first.revision, header.revision
                );
                return Err(self.interrupted(endpoint, FailureKind::Broken, cause));
            }
            self.header = None;
        }
        self.position.revision = header.revision;
        self.header.get_or_insert(header);
        self.failures = 0;
        self.lagging_since = None;
        if chunk.done {
            self.more = Some(chunk.more);
            self.stream = None;
        }
        self.buffer.extend(chunk.rows);
        Ok(())
    }

    /// Returns the cause if the scan may continue on another stream.
    fn stream_error(&mut self, endpoint: &Endpoint, status: &Status) -> Result<String, ClientError> {
        let error = ApiError::from_status(status);
        if is_transport_error(status) {
            self.client.inner.pool.failed(endpoint);
            return Ok(describe_status(status));
        }
        let kind = read_kind(self.request.consistency());
        let is_resumed = self.position.rows > 0;
        match error.reason {
            Some(Reason::ScanExpired) => Ok(error.message),
            // A stale read has reached a member that lags behind the previous one.
            Some(Reason::RevisionInFuture) if is_resumed => {
                self.lagging_since.get_or_insert_with(Instant::now);
                Ok(error.message)
            }
            Some(Reason::RevisionCompacted) if is_resumed && self.request.revision == 0 => {
                Err(ClientError::ScanInterrupted {
                    endpoint: endpoint.address().to_owned(),
                    cause: format!(
                        "its stream has ended ({}), and the history no longer has its revision (see kvd's \
                         --scan-lifetime, --auto-compaction-retention and --history-bytes-max)",
                        self.last_cause
                    ),
                    is_compacted: true,
                    at: Box::new(self.position.clone()),
                })
            }
            Some(reason) if reason.is_transient() || is_redirected_read(kind, &error) => {
                if let Some(leader) = &error.leader {
                    self.client.inner.pool.set_leader(leader.id, &leader.endpoint);
                }
                Ok(error.message)
            }
            _ => {
                let endpoint = endpoint.address().to_owned();
                Err(ClientError::Refused {
                    endpoint,
                    error: Box::new(error),
                })
            }
        }
    }

    fn interrupted(&self, endpoint: &Endpoint, kind: FailureKind, cause: String) -> ClientError {
        if self.position.rows == 0 {
            let endpoint = endpoint.address().to_owned();
            let failure = EndpointFailure {
                endpoint,
                kind,
                reason: None,
                cause,
            };
            return ClientError::Unavailable {
                failures: vec![failure],
            };
        }
        ClientError::ScanInterrupted {
            endpoint: endpoint.address().to_owned(),
            cause,
            is_compacted: false,
            at: Box::new(self.position.clone()),
        }
    }
}
