//! One watch stream: handles its requests, and sends events and progress notifications.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{FuturesUnordered, Peekable, select_all};
use nezha_api::errors::{self, CallError};
use nezha_api::etcd::watch_create_request::FilterType;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use nezha_connection::memory::{
    Account, Count, Counted, Permit, Purpose, RESPONSE_BYTES_MAX, ResponseWriter, UNCOUNTED_BYTES_MAX,
};
use nezha_support::panics::isolate;
use nezha_watch::{EncodedEvent, EventReader, KeyRange, ReadError, Update, Watch, WatchId, Watcher};
use prost::Message;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep};
use tonic::body::Body;
use tonic::{Code, Status, Streaming};

use super::context::{EventMemory, WatchHandler};
use crate::gate::auth::Authorization;
use crate::gate::call_context::CallContext;
use crate::gate::dialect::Dialect;
use crate::gate::key_ranges::watch_range;
use crate::gate::methods::WATCH;
use crate::gate::refusal::auth_summary;
use crate::node_state::{REVISION_WAIT, Responder};

/// Id in responses that belong to no single watch.
const NO_WATCH: WatchId = -1;
/// Maximum size of the events in one response, in bytes.
const EVENTS_BYTES_MAX: usize = RESPONSE_BYTES_MAX + 1 - (1 << 10);
/// Size from which the events of a revision are sent in fragments, if the watch allows that.
const FRAGMENTED_BYTES_MIN: usize = 1 << 20;
/// A stream that sends cached events quickly is charged at most this many bytes for them.
const SHARED_BYTES: u64 = 96 << 10;
/// How long a new watch waits for memory. That is long enough for other connections to be cut off.
const MEMORY_WAIT: Duration = Duration::from_secs(3);
/// Memory of a watch without its keys, in bytes.
const WATCH_BYTES: usize = 1 << 10;
/// Interval at which a due progress notification checks whether this member has reached its revision.
const PROGRESS_RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Converts an error of a watcher to the error for the client.
pub fn read_error(responder: &Responder, error: ReadError) -> CallError {
    match error {
        ReadError::Store(error) => responder.store_error(&error),
        // Clients watch again after this error.
        ReadError::Moved => errors::timed_out(&responder.name, "the client to read a large response"),
        ReadError::Thread(_) => errors::stopping(&responder.name),
    }
}

/// Formats a missing login or permission for `cancel_reason`. Both APIs use etcd's text, because they share
/// the message, and their clients compare this text.
fn refusal_text(dialect: &Dialect, error: CallError) -> String {
    let text = auth_summary(&error).to_owned();
    let code = dialect.status(error).code();
    format!("rpc error: code = {code:?} desc = etcdserver: {text}")
}

/// The requests of a watch stream.
pub(super) trait WatchRequests: futures::Stream<Item = Result<WatchRequest, Status>> + Unpin {}

impl<S: futures::Stream<Item = Result<WatchRequest, Status>> + Unpin> WatchRequests for S {}

/// Completes if the next request creates a watch, and leaves it in `requests`.
async fn wait_for_create(requests: &mut Peekable<impl WatchRequests>) {
    let next = Pin::new(requests).peek().await;
    let request = next.and_then(|request| request.as_ref().ok()?.request_union.as_ref());
    if !matches!(request, Some(RequestUnion::CreateRequest(_))) {
        std::future::pending().await
    }
}

/// Options of a watch that concern only its responses.
struct WatchOptions {
    fragment: bool,
    authorization: Authorization,
    _counted: (Permit, Counted),
}

/// A progress notification that is due.
#[derive(Clone, Copy)]
struct DueProgress {
    /// It must not be below this revision, which this member may have returned to the same client.
    revision_min: u64,
    /// It is dropped at this time if this member has not reached this revision, or the start of each watch.
    /// etcd drops it at once.
    until: Instant,
}

impl WatchHandler {
    /// Starts a watch stream, and returns the body of its response.
    ///
    /// Errors: those of the gate, and OVERLOADED.
    pub(crate) async fn watch(
        self: Arc<Self>,
        requests: Streaming<WatchRequest>,
        mut call: CallContext,
    ) -> Result<Body, CallError> {
        self.gate
            .admit(WATCH.with(&WatchRequest::default()), &mut call)
            .await?;
        let (watcher, permit) = self.open(&call, 0).await?;
        let (mut writer, body) = ResponseWriter::new(call.account.clone());
        tokio::spawn(isolate(async move {
            let closed = writer.closed();
            let stream = WatchStream::new(&self, &call, watcher, &mut writer);
            // Polled only after it has woken this task, and not for each event.
            let mut interrupted = FuturesUnordered::from_iter([self.interrupted(&call)]);
            let error = tokio::select! {
                biased;
                Some(error) = interrupted.next() => error,
                error = closed => error,
                Err(error) = stream.run(requests) => error,
            };
            // After a reset, clients watch again from their last revision.
            writer.finish(call.dialect.status(error)).await;
            drop(permit);
        }));
        Ok(body)
    }
}

struct WatchStream<'a> {
    handler: &'a WatchHandler,
    call: &'a CallContext,
    account: &'a Account,
    /// The number of revocations for which all watches were checked.
    revocations: u64,
    /// Whether the last new watch found no memory, in which case the next ones do not wait for it.
    lacks_memory: bool,
    watcher: Watcher,
    writer: &'a mut ResponseWriter,
    watches: BTreeMap<WatchId, WatchOptions>,
    /// The watches with `progress_notify`, and whether each has had events since the last notification was
    /// due.
    has_events: BTreeMap<WatchId, bool>,
    next_id: WatchId,
    /// The responses to the oldest and to the newest progress request that wait. One response may serve both.
    requested: Vec<DueProgress>,
    /// The notifications of the watches with `progress_notify`.
    periodic: Option<DueProgress>,
    /// Highest revision in the responses to requests that create or cancel a watch.
    announced_revision: u64,
}

impl<'a> WatchStream<'a> {
    pub(super) fn new(
        handler: &'a WatchHandler,
        call: &'a CallContext,
        watcher: Watcher,
        writer: &'a mut ResponseWriter,
    ) -> Self {
        Self {
            handler,
            call,
            account: &call.account,
            revocations: handler.system.auth().revocations(),
            lacks_memory: false,
            watcher,
            writer,
            watches: BTreeMap::new(),
            has_events: BTreeMap::new(),
            next_id: 0,
            requested: Vec::new(),
            periodic: None,
            announced_revision: 0,
        }
    }

    /// Runs until an error. As in etcd, the watches continue after the end of `requests`.
    pub(super) async fn run(mut self, requests: impl WatchRequests) -> Result<Infallible, CallError> {
        // Polls the requests only after they have woken this task, and not for each event.
        let mut requests = select_all([requests]).peekable();
        let period = self.handler.progress_interval;
        let mut notifications = interval_at(Instant::now() + period, period);
        notifications.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let auth = self.handler.system.auth();
        let mut wants_notifications = false;
        loop {
            let is_progress_due = !self.requested.is_empty() || self.periodic.is_some();
            tokio::select! {
                Some(request) = requests.next() => {
                    wants_notifications |= self.handle(request?).await?;
                    // etcd's Go client resumes its next watch only after this response.
                    self.writer.flush().await?;
                }
                () = self.watcher.changed() => {}
                () = auth.wait_revocation(self.revocations) => self.cancel_revoked().await?,
                _ = notifications.tick(), if wants_notifications => {
                    self.periodic = self.periodic.or(Some(self.due_progress()));
                }
                () = async { sleep(PROGRESS_RETRY_INTERVAL).await }, if is_progress_due => {}
            }
            self.send_events(&mut requests).await?;
            self.notify_progress().await?;
            self.respond_progress().await?;
            self.writer.flush().await?;
        }
    }

    /// Returns whether the request asks for progress notifications.
    async fn handle(&mut self, request: WatchRequest) -> Result<bool, CallError> {
        let admit = async {
            let mut call = self.call.operation(Duration::ZERO, None);
            self.handler.gate.admit(WATCH.with(&request), &mut call).await
        };
        let dialect = self.call.dialect;
        // Boxed, so that an idle stream stays small.
        let authorization = match Box::pin(admit).await {
            Ok(authorization) => Ok(authorization),
            Err(error) if error.code == Code::PermissionDenied => Err(refusal_text(dialect, error)),
            Err(error) if error.code == Code::Unauthenticated && dialect.cancels_unauthenticated_watch => {
                Err(refusal_text(dialect, error))
            }
            Err(error) => return Err(error),
        };
        match request.request_union {
            Some(RequestUnion::CreateRequest(create)) => {
                let memory = self.reserve(&create).await;
                let revision = self.announce_revision();
                let added =
                    authorization.and_then(|allowed| Ok(self.add(&create, revision, allowed, memory)?));
                let response = WatchResponse {
                    created: true,
                    canceled: added.is_err(),
                    cancel_reason: errors::translate(added.clone().err().unwrap_or_default()),
                    ..self.response(added.unwrap_or(NO_WATCH), revision)
                };
                self.start(&response, 0).await?;
                return Ok(create.progress_notify);
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                self.cancel(cancel.watch_id, 0, String::new()).await?
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                self.requested.truncate(1);
                self.requested.push(self.due_progress());
            }
            None => {}
        }
        Ok(false)
    }

    /// Reserves the memory of a new watch.
    async fn reserve(&mut self, request: &WatchCreateRequest) -> Option<Permit> {
        let bytes = (WATCH_BYTES + 3 * request.key.len() + 2 * request.range_end.len()) as u64;
        let until = Instant::now()
            + if self.lacks_memory {
                Duration::ZERO
            } else {
                MEMORY_WAIT
            };
        let memory = self
            .account
            .acquire_until(Purpose::LongLived, bytes, Some(until))
            .await;
        self.lacks_memory = memory.is_err();
        memory.ok()
    }

    /// Adds a watch, which by default starts after `revision`. Errors: the reason for the client, with etcd's
    /// text if it has one.
    fn add(
        &mut self,
        request: &WatchCreateRequest,
        revision: u64,
        authorization: Authorization,
        memory: Option<Permit>,
    ) -> Result<WatchId, &'static str> {
        let start_revision = match u64::try_from(request.start_revision) {
            Ok(0) => revision + 1,
            Ok(start) => start,
            Err(_) => return Err("etcdserver: mvcc: required revision has been compacted"),
        };
        let (key, range_end) = watch_range(request);
        let range = KeyRange::new(&key, &range_end);
        if range.is_empty() {
            return Err("mvcc: watcher range is empty");
        }
        if request.watch_id == NO_WATCH {
            return Err("watch ID -1 is reserved; choose another one");
        }
        if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream");
        }
        let memory = memory
            .ok_or("no memory for another watch (--client-memory-bytes); watch prefixes instead of keys")?;
        let mut id = request.watch_id;
        if id == 0 {
            while self.watches.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            id = self.next_id;
            self.next_id += 1;
        }
        let has_filter = |filter: FilterType| request.filters.contains(&filter.into());
        let watch = Watch {
            range,
            start_revision,
            no_puts: has_filter(FilterType::Noput),
            no_deletes: has_filter(FilterType::Nodelete),
            prev_kv: request.prev_kv,
        };
        self.watcher.add(id, watch);
        self.has_events
            .extend(request.progress_notify.then_some((id, false)));
        let options = WatchOptions {
            fragment: request.fragment,
            authorization,
            _counted: (memory, self.account.count(Count::Watches, 1)),
        };
        self.watches.insert(id, options);
        Ok(id)
    }

    /// Ends a watch. As in etcd, an unknown id gets no response.
    async fn cancel(
        &mut self,
        id: WatchId,
        compact_revision: u64,
        cancel_reason: String,
    ) -> Result<(), CallError> {
        if self.watches.remove(&id).is_none() {
            return Ok(());
        }
        self.watcher.remove(id);
        self.has_events.remove(&id);
        let revision = self.announce_revision();
        let response = WatchResponse {
            canceled: true,
            compact_revision: compact_revision.cast_signed(),
            cancel_reason,
            ..self.response(id, revision)
        };
        self.start(&response, 0).await
    }

    /// Cancels the watches that have lost their permission. Errors: the stream has no valid user.
    async fn cancel_revoked(&mut self) -> Result<(), CallError> {
        self.revocations = self.handler.system.auth().revocations();
        planted!("watch-outlives-permission" => return Ok(()));
        for id in Vec::from_iter(self.watches.keys().copied()) {
            let watch = self.watches.get_mut(&id).expect("each id occurs once");
            match watch.authorization.recheck() {
                Ok(()) => tokio::task::consume_budget().await,
                Err(error) if error.code == Code::PermissionDenied => {
                    self.cancel(id, 0, refusal_text(self.call.dialect, error)).await?;
                }
                Err(error) if self.call.dialect.retries_only_unavailable => {
                    return Err(errors::plain(Code::Unavailable, error.message));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Runs one round of the watcher.
    async fn send_events(&mut self, requests: &mut Peekable<impl WatchRequests>) -> Result<(), CallError> {
        let handler = self.handler;
        let mut memory = EventMemory::default();
        self.watcher.start_round();
        while let Some((id, update)) = self
            .watcher
            .next_unless(wait_for_create(requests))
            .await
            .map_err(|e| read_error(&handler.responder, e))?
        {
            // After the events were selected, so that none of them follows a revocation.
            if self.revocations != handler.system.auth().revocations() {
                self.cancel_revoked().await?;
                if !self.watches.contains_key(&id) {
                    continue;
                }
            }
            match update {
                Update::Compacted(oldest) => self.cancel(id, oldest, String::new()).await?,
                Update::Events(events) if events.memory_bytes as u64 <= UNCOUNTED_BYTES_MAX => {
                    self.send(id, events).await?
                }
                // Boxed, so that an idle stream stays small.
                Update::Events(events) => Box::pin(self.send_large(id, events, &mut memory)).await?,
            }
        }
        Ok(())
    }

    /// Sends `events` if there is memory for them, or else waits for it.
    async fn send_large(
        &mut self,
        id: WatchId,
        events: EventReader,
        memory: &mut EventMemory,
    ) -> Result<(), CallError> {
        let handler = self.handler;
        let bytes = events.memory_bytes as u64;
        let revision = events.revision;
        let is_shared = events.is_cached && bytes > SHARED_BYTES;
        let own_bytes = events.list_bytes() as u64 + if is_shared { SHARED_BYTES } else { bytes };
        let Some(permit) = memory.try_admit(self.account, own_bytes) else {
            self.watcher.rewind(id, events);
            // Otherwise the stream could wait for the memory of its own chunk.
            self.writer.flush().await?;
            return memory.wait(self.account, own_bytes).await;
        };
        tokio::select! {
            biased;
            result = self.send(id, events) => result,
            never = handler.count_if_slow(revision, bytes, &permit), if is_shared => match never {},
        }
    }

    /// Sends `events` in one response, or in consecutive fragments.
    async fn send(&mut self, id: WatchId, mut events: EventReader) -> Result<(), CallError> {
        let options = self.watches.get(&id).expect("the watcher has the same watches");
        self.has_events
            .entry(id)
            .and_modify(|has_events| *has_events = true);
        let is_fragmented = options.fragment && events.encoded_len >= FRAGMENTED_BYTES_MIN;
        let mut response = self.response(id, events.revision);
        if !is_fragmented {
            if events.encoded_len > EVENTS_BYTES_MAX {
                let reason = format!(
                    "the events of revision {} have {} bytes, limit {}; watch with `fragment`",
                    events.revision, events.encoded_len, EVENTS_BYTES_MAX
                );
                return self.cancel(id, 0, reason).await;
            }
            self.start(&response, events.encoded_len).await?;
        }
        while !events.is_done() {
            let piece = events
                .next_piece()
                .await
                .map_err(|e| read_error(&self.handler.responder, e))?;
            if is_fragmented {
                response.fragment = !events.is_done();
                let len = piece.iter().map(EncodedEvent::field_len).sum();
                self.start(&response, len).await?;
            }
            for event in &piece {
                self.writer.write_with(|chunk| event.put_prefix(chunk));
                for part in &event.parts {
                    self.writer.write(part).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the revision for a response that creates or cancels a watch.
    fn announce_revision(&mut self) -> u64 {
        self.announced_revision = self.handler.readiness.known_revision();
        self.announced_revision
    }

    fn due_progress(&self) -> DueProgress {
        DueProgress {
            revision_min: self.handler.readiness.known_revision(),
            until: Instant::now() + REVISION_WAIT,
        }
    }

    /// Whether a progress notification would not be below a revision that the client has seen.
    fn has_reached(&self, due: DueProgress) -> bool {
        self.watcher.published() >= due.revision_min.max(self.announced_revision)
    }

    /// Sends a due progress notification to each watch that has requested them, unless it has had events.
    async fn notify_progress(&mut self) -> Result<(), CallError> {
        let Some(due) = self.periodic.take() else {
            return Ok(());
        };
        if !self.has_reached(due) {
            self.periodic = (Instant::now() < due.until).then_some(due);
            return Ok(());
        }
        for (id, has_events) in std::mem::take(&mut self.has_events) {
            self.has_events.insert(id, false);
            if !has_events && let Some(revision) = self.watcher.progress(id) {
                self.start(&self.response(id, revision), 0).await?;
            }
            tokio::task::consume_budget().await;
        }
        Ok(())
    }

    /// Responds to a progress request if all watches have caught up. As in etcd, a stream without watches
    /// gets no response.
    async fn respond_progress(&mut self) -> Result<(), CallError> {
        let reached = self
            .requested
            .iter()
            .filter(|due| self.has_reached(**due))
            .count();
        if reached > 0
            && let Some(revision) = self.watcher.common_progress()
        {
            self.requested.drain(..reached);
            return self.start(&self.response(NO_WATCH, revision), 0).await;
        }
        let is_behind = self.watcher.is_behind();
        self.requested
            .retain(|due| is_behind || Instant::now() < due.until);
        Ok(())
    }

    /// Starts a message with `response`. Events of `events_len` bytes must follow.
    async fn start(&mut self, response: &WatchResponse, events_len: usize) -> Result<(), CallError> {
        self.writer.start(response.encoded_len() + events_len).await?;
        self.writer.write_with(|chunk| response.encode_raw(chunk));
        Ok(())
    }

    fn response(&self, watch_id: WatchId, revision: u64) -> WatchResponse {
        WatchResponse {
            header: Some(self.handler.responder.etcd_header(revision)),
            watch_id,
            ..WatchResponse::default()
        }
    }
}
