//! Admission control: limits the bytes of requests and responses in flight, before a message is read.
//!
//! A gRPC server reads a complete message before it calls the handler. A limit in the handler would not help:
//! a hundred connections that send 16 MiB each would already be in memory. Therefore [`AdmittedBody`] first
//! reads only the five bytes with the length of the message, and the rest when the budget has enough free
//! bytes. Until then, the rest remains in the flow-control window of the sender. A message may arrive slowly,
//! unless others wait for its memory: see `slow_uploads`. The response to a forwarded call is admitted in the
//! same way. (I12)

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::stream::BoxStream;
use http_body::{Body as HttpBody, Frame};
use nezha_api::errors;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::slow_uploads::{Upload, Uploads};

/// Maximum number of messages that wait for a budget with their bytes unread; further ones are rejected
/// immediately. Together with the window of a call, this limits the unread bytes to 256 MiB, and to the same
/// number again for pipelines.
pub const UNREAD_MAX: usize = 1024;
/// Responses up to this size are not counted, because the limit of streams per connection is sufficient.
pub const UNCOUNTED_BYTES_MAX: u64 = 16 << 10;
/// Added to the size of each message, for headers, tasks and the index entry.
const MESSAGE_OVERHEAD_BYTES: u64 = 1 << 10;
/// A waiting request cuts off slow uploads each time that this fraction (1/n) of the maximum wait has passed.
const RELEASE_SHARE: u32 = 5;
/// Minimum time between these cuts.
const RELEASE_WAIT_MIN: Duration = Duration::from_millis(10);
/// Size of the prefix of a gRPC message: compression flag and length.
pub const PREFIX_BYTES: usize = 5;
/// Maximum compression ratio of gzip.
const GZIP_RATIO_MAX: u64 = 1032;
/// Retry delay for clients if the budget is exhausted.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// A limit on bytes in flight, shared by many tasks.
///
/// Invariant: the sum of all permits and of the free bytes is `total`.
#[derive(Debug, Clone)]
pub struct Budget {
    name: &'static str,
    node: Arc<str>,
    total: u32,
    wait: Duration,
    free: Arc<Semaphore>,
    /// Slots for messages that wait unread.
    unread: Arc<Semaphore>,
    /// Messages that are arriving. They have reserved their bytes.
    pub uploads: Uploads,
    /// Counts the arriving messages that are larger than `total`.
    overflow: Option<Arc<Budget>>,
}

/// Reserved bytes of a [`Budget`], released when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct Permit {
    reserved: Arc<OwnedSemaphorePermit>,
    /// Bytes of another budget.
    other: Option<Arc<OwnedSemaphorePermit>>,
}

impl Permit {
    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.reserved.num_permits() + self.other.as_ref().map_or(0, |other| other.num_permits())
    }

    /// Returns a permit that also holds the bytes of `other`.
    pub fn with(self, other: Option<Permit>) -> Permit {
        Permit {
            other: other.map(|other| other.reserved),
            ..self
        }
    }

    /// Releases the bytes beyond `bytes`, unless the permit has clones.
    pub fn shrink_to(&mut self, bytes: u64) {
        if let Some(reserved) = Arc::get_mut(&mut self.reserved) {
            let kept = usize::try_from(bytes).unwrap_or(usize::MAX);
            drop(reserved.split(reserved.num_permits().saturating_sub(kept)));
        }
    }
}

impl From<OwnedSemaphorePermit> for Permit {
    fn from(permit: OwnedSemaphorePermit) -> Self {
        Self {
            reserved: Arc::new(permit),
            other: None,
        }
    }
}

impl Budget {
    /// Creates a budget of `total` bytes. `name` appears in errors. Requests wait at most `wait`.
    pub fn new(name: &'static str, node: &str, total: u64, wait: Duration) -> Self {
        // The semaphore counts permits in u32; the configuration keeps budgets below half of that.
        let total = u32::try_from(total).unwrap_or(u32::MAX / 2);
        Self {
            name,
            node: node.into(),
            total,
            wait,
            free: Arc::new(Semaphore::new(total as usize)),
            unread: Arc::new(Semaphore::new(UNREAD_MAX)),
            uploads: Uploads::new(node),
            overflow: None,
        }
    }

    /// Lets `overflow` count the arriving messages that are larger than this whole budget.
    pub fn with_overflow(mut self, overflow: Budget) -> Self {
        self.overflow = Some(Arc::new(overflow));
        self
    }

    /// Reserves `bytes`, at most the whole budget, if they are free and no task is waiting.
    pub fn try_acquire(&self, bytes: u64) -> Option<Permit> {
        let free = self.free.clone();
        free.try_acquire_many_owned(self.clamp(bytes))
            .ok()
            .map(Permit::from)
    }

    /// Reserves `bytes`, at most the whole budget. Waits in order of arrival, until `until` or for the
    /// maximum wait of the budget.
    ///
    /// Errors: OVERLOADED with a retry delay; nothing was proposed.
    pub async fn acquire(&self, bytes: u64, until: Instant) -> Result<Permit, Status> {
        self.acquire_until(bytes, until.min(Instant::now() + self.wait))
            .await
    }

    /// Like [`Budget::acquire`], but ignores the maximum wait of the budget.
    pub async fn acquire_until(&self, bytes: u64, until: Instant) -> Result<Permit, Status> {
        self.acquire_by(bytes, until)
            .await
            .ok_or_else(|| self.overloaded(bytes))
    }

    /// Returns the error for a request whose `bytes` are not free.
    pub fn overloaded(&self, bytes: u64) -> Status {
        let what = format!(
            "{} bytes of {} in flight, {bytes} requested",
            self.total, self.name
        );
        errors::overloaded(&self.node, &what, RETRY_AFTER)
    }

    /// Like [`Budget::acquire`], for a message that remains unread while it waits. Fails immediately if
    /// [`UNREAD_MAX`] messages are waiting.
    async fn acquire_unread(&self, bytes: u64, until: Instant) -> Result<Permit, Status> {
        let Ok(_slot) = self.unread.try_acquire() else {
            let what = format!(
                "{UNREAD_MAX} messages are waiting for the budget of {}",
                self.name
            );
            return Err(errors::overloaded(&self.node, &what, RETRY_AFTER));
        };
        self.acquire(bytes, until).await
    }

    /// Reserves `bytes`, at most the whole budget. Waits in order of arrival, until `until`.
    pub async fn acquire_by(&self, bytes: u64, until: Instant) -> Option<Permit> {
        if let Some(permit) = self.try_acquire(bytes) {
            return Some(permit);
        }
        let taken = tokio::time::timeout_at(until, self.acquire_in_order(bytes));
        taken.await.ok()?
    }

    /// Reserves `bytes`, at most the whole budget. Waits in order of arrival, without a limit. If the budget
    /// stays exhausted, cuts off slow uploads.
    pub async fn acquire_in_order(&self, bytes: u64) -> Option<Permit> {
        let count = self.clamp(bytes);
        let mut taken = pin!(self.free.clone().acquire_many_owned(count));
        let release_wait = (self.wait / RELEASE_SHARE).max(RELEASE_WAIT_MIN);
        loop {
            match tokio::time::timeout(release_wait, &mut taken).await {
                Ok(permit) => return permit.ok().map(Permit::from),
                Err(_) => self.uploads.release_memory(count.into()),
            }
        }
    }

    /// Waits until all bytes are free. Returns `false` if this takes longer than `limit`.
    pub async fn wait_idle(&self, limit: Duration) -> bool {
        tokio::time::timeout(limit, self.free.acquire_many(self.total))
            .await
            .is_ok()
    }

    /// Returns the number of reserved bytes.
    #[cfg(test)]
    pub fn acquired(&self) -> u64 {
        u64::from(self.total).saturating_sub(self.free.available_permits() as u64)
    }

    fn clamp(&self, bytes: u64) -> u32 {
        u32::try_from(bytes).map_or(self.total, |bytes| bytes.min(self.total))
    }
}

/// Passes the permits of messages from the request body to the handler, in the extensions of the request.
#[derive(Debug, Clone, Default)]
pub struct PermitSlot(Arc<Mutex<WaitingPermits>>);

#[derive(Debug, Default)]
struct WaitingPermits {
    /// One permit per counted message, in order.
    permits: VecDeque<Permit>,
    taken: bool,
}

impl PermitSlot {
    /// Takes the permit of the next message. The caller holds it while the message may be in memory.
    pub fn take(&self) -> Option<Permit> {
        let mut slot = self.lock();
        slot.taken = true;
        slot.permits.pop_front()
    }

    /// Whether a handler has taken a permit, and so has received the request.
    pub fn was_taken(&self) -> bool {
        self.lock().taken
    }

    /// Adds the permit of the next message.
    pub fn fill(&self, permit: Permit) {
        self.lock().permits.push_back(permit);
    }

    fn lock(&self) -> MutexGuard<'_, WaitingPermits> {
        self.0.lock()
    }
}

/// A response with the permit for its bytes, which is held until the response was sent.
#[derive(Debug)]
pub struct Admitted<T>(pub T, pub Option<Permit>);

/// A small response needs no permit.
impl<T> From<T> for Admitted<T> {
    fn from(response: T) -> Self {
        Admitted(response, None)
    }
}

/// Result of a unary call.
pub type Reply<T> = Result<Admitted<T>, Status>;

/// Result of a call with a stream of responses.
pub type StreamReply<T> = Result<BoxStream<'static, Result<T, Status>>, Status>;

type Acquire = Pin<Box<dyn Future<Output = Result<Option<Permit>, Status>> + Send>>;

enum BodyState {
    /// Reading the prefix.
    Prefix,
    /// Waiting for the budget.
    Waiting(Acquire),
    /// Admitted; this many bytes are missing.
    Open(u64),
}

/// Kind of a body, which decides how its messages are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    /// One message. Further bytes are an error, and the message is rejected if the budget is exhausted for
    /// too long.
    Unary,
    /// A stream of messages. Each waits for the budget without a limit, and there is no timeout between
    /// messages.
    Stream,
    /// The response to a write. If the budget is exhausted for too long, it is read without being counted: an
    /// error would say that nothing was changed.
    WriteResponse,
}

/// Limits of the messages in a body.
#[derive(Debug, Clone)]
pub struct MessageLimit {
    /// Kind of the body.
    pub kind: BodyKind,
    /// Maximum message size in bytes.
    pub message_bytes_max: u64,
    /// Creates the error for a larger message.
    pub too_large: fn(actual: u64, limit: u64) -> Status,
    /// Whether this is an upload of a client. Otherwise the reader has its own deadline.
    pub is_upload: bool,
    /// Messages up to this size are not counted, because the limits of calls and streams are sufficient for
    /// them. If it is 0, each message has a permit.
    pub uncounted_bytes_max: u64,
    /// Budget that counts larger messages.
    pub budget: Budget,
}

/// Body of a request, or of the response to a forwarded call, that admits each message by its length before
/// it is read.
pub struct AdmittedBody {
    inner: Body,
    limit: MessageLimit,
    slot: PermitSlot,
    /// Received bytes that were not delivered yet.
    buffered: Bytes,
    state: BodyState,
    until: Instant,
    upload: Option<Upload>,
}

impl AdmittedBody {
    /// Wraps `inner`, and stores the permits in `slot`. `until` is the deadline of the caller.
    pub fn new(inner: Body, limit: MessageLimit, slot: PermitSlot, until: Instant) -> Self {
        let upload = limit
            .is_upload
            .then(|| Upload::new(limit.budget.uploads.clone(), until));
        Self {
            inner,
            limit,
            slot,
            buffered: Bytes::new(),
            state: BodyState::Prefix,
            until,
            upload,
        }
    }

    /// Returns the memory to reserve for a message of `bytes` bytes. For gzip, this is the largest possible
    /// size, because a decoded field keeps the whole decompressed message in memory.
    fn memory_bytes(&self, bytes: u64) -> u64 {
        match self.buffered.first() {
            Some(0) | None => bytes,
            Some(_) => (bytes * GZIP_RATIO_MAX).min(self.limit.message_bytes_max),
        }
    }

    /// Returns the length of the message; `None` while the prefix is incomplete.
    fn message_bytes(&self) -> Option<u64> {
        let mut prefix = self.buffered.get(..PREFIX_BYTES)?;
        prefix.advance(1);
        Some(u64::from(prefix.get_u32()))
    }

    fn open(&mut self, permit: Option<Permit>) {
        let message = self.message_bytes().unwrap_or(0) + PREFIX_BYTES as u64;
        self.state = BodyState::Open(message);
        if let Some(upload) = &mut self.upload {
            let reserved = permit.as_ref().map_or(0, Permit::bytes);
            upload.start(reserved as u64, self.buffered.len() as u64);
        }
        if let Some(permit) = permit {
            self.slot.fill(permit);
        }
    }

    /// Polls for the next frame, and returns an error if the sender has failed. This includes a complete
    /// message whose stream stays open, because the decoder reads to the end of the stream. A stream of
    /// messages may pause between them.
    fn poll_sender(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let may_pause = self.limit.kind == BodyKind::Stream && matches!(self.state, BodyState::Prefix);
        match &mut self.upload {
            Some(upload) if !may_pause => upload.poll_frame(cx, &mut self.inner),
            _ => Pin::new(&mut self.inner).poll_frame(cx),
        }
    }

    /// Admits a message of `bytes`, rejects it, or waits for the budget.
    fn admit(&mut self, bytes: u64) -> Result<(), Status> {
        if bytes > self.limit.message_bytes_max {
            return Err((self.limit.too_large)(bytes, self.limit.message_bytes_max));
        }
        let memory = self.memory_bytes(bytes);
        if self.limit.uncounted_bytes_max > 0 && memory <= self.limit.uncounted_bytes_max {
            self.open(None);
            return Ok(());
        }
        let (budget, bytes) = (&self.limit.budget, memory + MESSAGE_OVERHEAD_BYTES);
        let overflow = budget
            .overflow
            .as_deref()
            .filter(|_| bytes > u64::from(budget.total));
        let budget = overflow.unwrap_or(budget).clone();
        match budget.try_acquire(bytes) {
            Some(permit) => self.open(Some(permit)),
            None => {
                let until = self.until;
                let kind = self.limit.kind;
                self.state = BodyState::Waiting(Box::pin(async move {
                    match kind {
                        BodyKind::Unary => budget.acquire_unread(bytes, until).await.map(Some),
                        BodyKind::Stream => Ok(budget.acquire_in_order(bytes).await),
                        BodyKind::WriteResponse => {
                            let until = until.min(Instant::now() + budget.wait);
                            Ok(budget.acquire_by(bytes, until).await)
                        }
                    }
                }));
            }
        }
        Ok(())
    }

    /// Delivers the received bytes of the admitted message, of which `left` bytes are missing.
    fn deliver(&mut self, left: u64) -> Result<Frame<Bytes>, Status> {
        let buffered = self.buffered.len() as u64;
        if buffered > left && self.limit.kind == BodyKind::Unary {
            return Err(errors::invalid_request(
                "message",
                "longer than the length in its prefix",
            ));
        }
        let bytes = buffered.min(left);
        let data = self
            .buffered
            .split_to(usize::try_from(bytes).unwrap_or(usize::MAX));
        self.state = match self.limit.kind {
            BodyKind::Stream if bytes == left => {
                if let Some(upload) = &mut self.upload {
                    upload.start(0, 0);
                }
                BodyState::Prefix
            }
            _ => BodyState::Open(left - bytes),
        };
        Ok(Frame::data(data))
    }

    /// Appends a frame to the received bytes.
    fn buffer(&mut self, data: Bytes) {
        self.buffered = if self.buffered.is_empty() {
            data
        } else {
            [&self.buffered[..], &data[..]].concat().into()
        };
    }
}

impl HttpBody for AdmittedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        loop {
            match &mut this.state {
                BodyState::Waiting(acquire) => match ready!(acquire.as_mut().poll(cx)) {
                    Ok(permit) => this.open(permit),
                    Err(status) => return Poll::Ready(Some(Err(status))),
                },
                BodyState::Open(left) if !this.buffered.is_empty() => {
                    let left = *left;
                    return Poll::Ready(Some(this.deliver(left)));
                }
                BodyState::Prefix if this.buffered.len() >= PREFIX_BYTES => {
                    let bytes = this.message_bytes().unwrap_or(0);
                    if let Err(status) = this.admit(bytes) {
                        return Poll::Ready(Some(Err(status)));
                    }
                }
                BodyState::Prefix | BodyState::Open(_) => match ready!(this.poll_sender(cx)) {
                    Some(Ok(frame)) => match frame.into_data() {
                        Ok(data) => this.buffer(data),
                        // Trailers before the prefix is complete: the decoder returns the right error.
                        Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                    },
                    other => return Poll::Ready(other),
                },
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.inner.is_end_stream()
    }
}

#[cfg(test)]
#[path = "admission_test.rs"]
mod tests;
