use std::sync::Arc;
use std::time::Duration;

use futures::channel::mpsc;
use nezha_api::errors::{self, ApiError, Reason, describe_status};
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{Event, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use nezha_api::v1::watch_service_client::WatchServiceClient;
use nezha_transport::MemberChannel;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status, Streaming};

use crate::call::{CallKind, full_jitter};
use crate::endpoint::Endpoint;
use crate::{Client, ClientError, EndpointFailure, FailureKind};

/// The watch id that the server uses when it answers a progress request.
const ALL_WATCHES: i64 = -1;

/// A running watch, which delivers every change to its keys exactly once, in revision order.
///
/// If the connection fails, or the member stops, loses its leader or cannot apply entries, the watch resumes
/// at the next revision on any member. A hung member is detected by the connection's pings; see
/// [`Dialer::with_ping_interval`](crate::Dialer::with_ping_interval).
///
/// The server sends updates only as fast as the caller reads them. Dropping the watch cancels it.
///
/// # Examples
///
/// ```no_run
/// use nezha_client::etcd::WatchCreateRequest;
///
/// # async fn example(client: nezha_client::Client) -> Result<(), nezha_client::ClientError> {
/// // Revision 0 starts the watch after the current revision.
/// let mut watch = client.watch(WatchCreateRequest::prefix("service/", 0));
/// loop {
///     for event in watch.next_events().await? {
///         println!("{:?}: {:?}", event.r#type(), event.kv);
///     }
/// }
/// # }
/// ```
pub struct Watch {
    client: Client,
    /// `start_revision` is the first revision that was not returned yet.
    request: WatchCreateRequest,
    stream: Option<WatchStream>,
    /// At most one task, which opens the stream. It continues if the caller cancels [`Watch::next`].
    opening: JoinSet<Result<WatchStream, ClientError>>,
    /// Whether `opening` replaces a task that had given up while the caller was away.
    is_reopening: bool,
    /// Whether a progress request has no response yet. A new stream repeats it.
    awaits_progress: bool,
    failures: Option<StreamFailures>,
}

/// Consecutive failures of the streams of a watch.
#[derive(Clone, Copy)]
struct StreamFailures {
    first_at: Instant,
    count: u32,
}

/// All events of one or more revisions, or a progress notification without events.
#[derive(Clone, Debug, PartialEq)]
pub struct WatchUpdate {
    /// The watch has returned all events up to this revision.
    pub revision: u64,
    /// The events in revision order; empty in a progress notification.
    pub events: Vec<Event>,
}

struct WatchStream {
    endpoint: Arc<Endpoint>,
    opened_at: Instant,
    /// The first response, until it is processed.
    created: Option<WatchResponse>,
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// Events of the fragments that wait for their last part.
    events: Vec<Event>,
}

impl Client {
    /// Creates a watch; see [`WatchCreateRequest::prefix`]. Nothing is sent until the first call of
    /// [`Watch::next`]. The client always turns on `fragment` and `progress_notify`.
    pub fn watch(&self, request: WatchCreateRequest) -> Watch {
        Watch {
            client: self.clone(),
            request: WatchCreateRequest {
                fragment: true,
                progress_notify: true,
                ..request
            },
            stream: None,
            opening: JoinSet::new(),
            is_reopening: false,
            awaits_progress: false,
            failures: None,
        }
    }
}

impl Watch {
    /// Waits for the next update. Cancel-safe.
    ///
    /// If `start_revision` is 0, the first update carries no events, and reports the revision after which the
    /// watch starts.
    ///
    /// # Errors
    ///
    /// After an error, the next call tries again at the same revision.
    ///
    /// - [`ClientError::Unavailable`]: no member served the watch within
    ///   [`ClientOptions::timeout`](crate::ClientOptions::timeout).
    /// - [`ClientError::Refused`]: the reason is `REVISION_COMPACTED` if the history lacks the next revision.
    ///   Other reasons are `PERMISSION_DENIED` and `INVALID_REQUEST`.
    pub async fn next(&mut self) -> Result<WatchUpdate, ClientError> {
        loop {
            match self.receive().await {
                Ok(Some(update)) => return Ok(update),
                Ok(None) => {}
                Err(error) => {
                    self.stream = None;
                    self.failures = None;
                    return Err(error);
                }
            }
        }
    }

    /// Waits until a member has accepted the watch, so that it misses no later write. Call it before the
    /// first [`Watch::next`], whose update without events it replaces.
    ///
    /// # Errors
    ///
    /// As for [`Watch::next`].
    pub async fn start(&mut self) -> Result<(), ClientError> {
        while self.stream.as_ref().is_none_or(|stream| stream.created.is_some()) {
            self.receive().await?;
        }
        Ok(())
    }

    /// Returns the revision up to which the watch has returned all events; 0 while that is not known yet.
    pub fn revision(&self) -> u64 {
        self.request.start_revision.cast_unsigned().saturating_sub(1)
    }

    /// Like [`Watch::next`], but skips progress notifications, so it returns at least one event.
    ///
    /// # Errors
    ///
    /// [`ClientError::Unavailable`] or [`ClientError::Refused`], as for [`Watch::next`].
    pub async fn next_events(&mut self) -> Result<Vec<Event>, ClientError> {
        loop {
            let events = self.next().await?.events;
            if !events.is_empty() {
                return Ok(events);
            }
        }
    }

    /// Asks the member for an update with its current revision, without blocking. The member answers only
    /// once it has caught up with the watch's start revision.
    pub fn request_progress(&mut self) {
        self.awaits_progress = true;
        if let Some(stream) = &mut self.stream {
            let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            // A full channel already has a progress request.
            let _ = stream.requests.try_send(WatchRequest { request_union });
        }
    }

    /// Opens the stream, or receives one response.
    async fn receive(&mut self) -> Result<Option<WatchUpdate>, ClientError> {
        let Some(stream) = &mut self.stream else {
            self.stream = Some(self.open().await?);
            if self.awaits_progress {
                self.request_progress();
            }
            return Ok(None);
        };
        let response = match stream.receive(self.client.options.deadline).await? {
            Ok(response) => response,
            Err(status) => {
                let endpoint = stream.endpoint.clone();
                let opened_at = stream.opened_at;
                self.stream = None;
                return self.record_failure(&endpoint, opened_at, &status).map(|()| None);
            }
        };
        let header = response.header.unwrap_or_default();
        if response.canceled {
            return Err(canceled(&stream.endpoint, &response));
        }
        let revision = if response.created {
            if self.request.start_revision != 0 {
                return Ok(None);
            }
            header.revision
        } else {
            stream.events.extend(response.events);
            if response.fragment {
                return Ok(None);
            }
            self.failures = None;
            self.awaits_progress &= response.watch_id != ALL_WATCHES;
            // The header of a response with events may be ahead of the events that were sent.
            let last = stream.events.last().and_then(|event| event.kv.as_ref());
            last.map_or(header.revision, |kv| kv.mod_revision)
        };
        self.request.start_revision = self.request.start_revision.max(revision.saturating_add(1));
        Ok(Some(WatchUpdate {
            revision: revision.cast_unsigned(),
            events: std::mem::take(&mut stream.events),
        }))
    }

    async fn open(&mut self) -> Result<WatchStream, ClientError> {
        let mut opened = self.opening.try_join_next();
        // The outage may be long over. One more try is enough, or a caller that polls would never hear of it.
        if matches!(opened, Some(Ok(Err(ClientError::Unavailable { .. })))) && !self.is_reopening {
            self.is_reopening = true;
            opened = None;
        }
        if opened.is_none() && self.opening.is_empty() {
            let options = &self.client.options;
            let backoff = self.failures.map_or(Duration::ZERO, |failures| {
                full_jitter(options.backoff_base, options.backoff_max, failures.count - 1)
            });
            let client = self.client.clone();
            let request = self.request.clone();
            self.opening.spawn(async move {
                tokio::time::sleep(backoff).await;
                WatchStream::open(&client, &request).await
            });
        }
        if opened.is_none() {
            opened = self.opening.join_next().await;
        }
        self.is_reopening = false;
        match opened {
            Some(Ok(opened)) => opened,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime shuts down.
            _ => Err(ClientError::Unavailable { failures: Vec::new() }),
        }
    }

    /// Records the failure of a stream. Returns an error if all streams have failed for the timeout of the
    /// client. Another member may succeed after any error, even after `DATA_CORRUPT`.
    fn record_failure(
        &mut self,
        endpoint: &Endpoint,
        opened_at: Instant,
        status: &Status,
    ) -> Result<(), ClientError> {
        let timeout = self.client.options.timeout;
        self.client.inner.pool.failed(endpoint);
        // A stream that has lasted for the timeout was healthy, even without an update.
        if opened_at.elapsed() >= timeout {
            self.failures = None;
        }
        let failures = self.failures.get_or_insert(StreamFailures {
            first_at: Instant::now(),
            count: 0,
        });
        failures.count += 1;
        if failures.first_at.elapsed() < timeout {
            return Ok(());
        }
        Err(match ApiError::from_status(status).reason {
            Some(reason) if !reason.is_transient() => refused(endpoint, status),
            _ => unavailable(endpoint, FailureKind::Broken, describe_status(status)),
        })
    }
}

impl WatchStream {
    async fn open(client: &Client, request: &WatchCreateRequest) -> Result<WatchStream, ClientError> {
        let (endpoint, created) = client
            .open_stream(CallKind::Watch, |connection| {
                create(connection.channel.clone(), request.clone())
            })
            .await?;
        client.sync_if_due();
        Ok(WatchStream {
            endpoint,
            opened_at: Instant::now(),
            created: Some(created.first_response),
            requests: created.requests,
            responses: created.responses,
            events: Vec::new(),
        })
    }

    /// Returns the next response, or the error of the stream. Fails at `deadline`.
    async fn receive(
        &mut self,
        deadline: Option<Instant>,
    ) -> Result<Result<WatchResponse, Status>, ClientError> {
        if let Some(created) = self.created.take() {
            return Ok(Ok(created));
        }
        let response = next_response(&mut self.responses);
        let Some(deadline) = deadline else {
            return Ok(response.await);
        };
        tokio::time::timeout_at(deadline, response).await.map_err(|_| {
            let cause = "the timeout has expired".to_owned();
            unavailable(&self.endpoint, FailureKind::TimedOut, cause)
        })
    }
}

/// A stream on which the server has responded to the create request.
struct Created {
    requests: mpsc::Sender<WatchRequest>,
    first_response: WatchResponse,
    responses: Streaming<WatchResponse>,
}

/// Opens a stream with one watch.
async fn create(channel: MemberChannel, request: WatchCreateRequest) -> Result<Response<Created>, Status> {
    let (mut requests, receiver) = mpsc::channel(1);
    let request_union = Some(RequestUnion::CreateRequest(request));
    let _ = requests.try_send(WatchRequest { request_union });
    let mut call = Request::new(receiver);
    // Without this, a member that is cut off from the cluster would keep the watch and send no events.
    call.metadata_mut()
        .insert("hasleader", MetadataValue::from_static("true"));
    // A watch cannot skip an event, whatever its size.
    let mut service = WatchServiceClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = service.watch(call).await?.into_inner();
    let first_response = next_response(&mut responses).await?;
    Ok(Response::new(Created {
        requests,
        first_response,
        responses,
    }))
}

async fn next_response(responses: &mut Streaming<WatchResponse>) -> Result<WatchResponse, Status> {
    let response = responses.message().await?;
    response.ok_or_else(|| Status::unavailable("the server has closed the watch stream"))
}

fn canceled(endpoint: &Endpoint, response: &WatchResponse) -> ClientError {
    let status = match response.compact_revision {
        0 if response.cancel_reason.contains("permission denied") => errors::refused(
            Reason::PermissionDenied,
            "permission denied: the user may not read all keys of the watch",
        ),
        0 => errors::invalid_request("watch", &response.cancel_reason),
        oldest => errors::refused(
            Reason::RevisionCompacted,
            &format!(
                "events of the watch are compacted: the history starts at revision {oldest}; \
                 read the keys again, and watch from the revision after this read"
            ),
        ),
    };
    refused(endpoint, &status.into())
}

fn refused(endpoint: &Endpoint, status: &Status) -> ClientError {
    ClientError::Refused {
        endpoint: endpoint.address().to_owned(),
        error: Box::new(ApiError::from_status(status)),
    }
}

fn unavailable(endpoint: &Endpoint, kind: FailureKind, cause: String) -> ClientError {
    let endpoint = endpoint.address().to_owned();
    ClientError::Unavailable {
        failures: vec![EndpointFailure {
            endpoint,
            kind,
            reason: None,
            cause,
        }],
    }
}
