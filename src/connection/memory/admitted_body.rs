//! Reserves memory for each incoming message before reading it.
//!
//! A gRPC server reads a whole message before it calls the handler, so a limit in the handler comes too late:
//! a hundred connections sending 16 MiB each would already be in memory. [`AdmittedBody`] instead reads only
//! the five-byte length prefix, and reads the rest once it holds a permit for that length. Until then, flow
//! control holds the sender back. Responses to forwarded calls are admitted the same way.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::FutureExt;
use futures::future::BoxFuture;
use http_body::{Body as HttpBody, Frame};
use nezha_api::errors::{self, CallError};
use nezha_api::field_count::Lists;
use nezha_support::panics::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::UNCOUNTED_BYTES_MAX;
use super::accountant::{Account, Permit};
use super::budget::Purpose;
use super::connection::{Connection, Count, Counted};
use super::decode_cost::DecodeCost;
use super::decode_cost::PREFIX_BYTES;
use super::per_connection_limits::{Limit, Slot};

/// Initial flow-control window of a client's call, in bytes. A message of this size arrives without
/// admission.
pub const WINDOW_BYTES: u32 = 256 << 10;
/// Flow-control window of a forwarded call, in bytes.
pub const FORWARDED_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of the response to a forwarded call, in bytes.
pub const RESPONSE_WINDOW_BYTES: u32 = 128 << 10;
/// Added to the size of each message, for its task and its index entry.
const MESSAGE_OVERHEAD_BYTES: u64 = 1 << 10;
/// Maximum compression ratio of gzip.
const GZIP_RATIO_MAX: u64 = 1032;

/// Waits until a stream of `client` may inflate a message. Only one stream does so in each round of the
/// scheduler, so that they cannot keep Raft from running.
fn pace_inflation(client: Arc<Connection>) -> JoinHandle<()> {
    static INFLATING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    // In a task, because a stream that is not polled would keep the locks.
    tokio::spawn(async move {
        let _locks = (
            client.limits.acquire(Limit::Inflations, 1).await,
            INFLATING.lock().await,
        );
        tokio::task::yield_now().await;
    })
}

/// Counts a request message while it arrives.
pub struct Upload {
    unfinished: Option<Counted>,
    _input: Option<Counted>,
    _slot: Option<Slot>,
}

impl Upload {
    /// Waits until the connection may send a message of `bytes`. Its large messages arrive one after the
    /// other, so that they do not all stay incomplete. Errors: OVERLOADED.
    pub async fn start(account: &Account, bytes: u64) -> Result<Self, CallError> {
        let mut input = None;
        let mut slot = None;
        // The member that forwards a call has already applied these limits.
        if account.id.member == 0 && bytes > u64::from(WINDOW_BYTES) {
            slot = Some(account.limits.acquire(Limit::UploadBytes, bytes).await);
        } else if account.id.member == 0 {
            input = Some(account.count_input(bytes)?);
        }
        Ok(Self {
            unfinished: Some(account.count(Count::Unfinished, 1)),
            _input: input,
            _slot: slot,
        })
    }

    /// Marks the message as complete. It still counts as input.
    pub fn finish(&mut self) {
        self.unfinished = None;
    }
}

/// Counts the part of a message from another member that arrives before its admission. It stays in the
/// buffers of the connection.
#[derive(Clone)]
pub struct UnadmittedBytes {
    _permit: Permit,
}

impl UnadmittedBytes {
    /// Counts a message of `bytes` on a stream whose flow-control window has `window` bytes.
    ///
    /// Errors: OVERLOADED if such messages take half of the exhausted budget, and this client is above its
    /// share.
    pub fn count(account: &Account, bytes: u64, window: u32) -> Result<Self, CallError> {
        let accountant = account.accountant();
        let bytes = bytes.min(window.into());
        if accountant.is_exhausted()
            && accountant.used_for(Purpose::Forwarded) > accountant.budget / 2
            && account.get(Count::Memory).saturating_add(bytes) > accountant.share()
        {
            return Err(account.overloaded(bytes));
        }
        let _permit = account.charge(Purpose::Forwarded, bytes);
        Ok(Self { _permit })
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
    is_expensive: bool,
}

impl PermitSlot {
    /// Takes the permit of the next message. The caller holds it while the message may be in memory.
    pub fn take(&self) -> Option<Permit> {
        let mut slot = self.0.lock();
        slot.taken = true;
        slot.permits.pop_front()
    }

    /// Whether a handler has taken a permit, and so has received the request.
    pub fn was_taken(&self) -> bool {
        self.0.lock().taken
    }

    /// Whether the request is complete, and the next poll of its body starts an expensive decoding.
    pub fn is_expensive(&self) -> bool {
        self.0.lock().is_expensive
    }

    /// Adds the permit of the next message.
    pub fn fill(&self, permit: Permit) {
        self.0.lock().permits.push_back(permit);
    }
}

/// Kind of a body, which decides how its messages are admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyKind {
    /// A single request, which is rejected if it waits too long. Any bytes after it are an error.
    Unary,
    /// A stream of requests. Each waits without a limit.
    Stream,
    /// The response to a forwarded call. It waits until the deadline, because the call may have written.
    Response,
    /// Requests that the JSON gateway has received and counted. Only their size is checked.
    Converted,
}

/// Limits of the messages in a body.
#[derive(Debug, Clone, Copy)]
pub struct MessageLimit {
    /// Decides whether further messages may follow, and how long each waits for admission.
    pub kind: BodyKind,
    /// Maximum message size in bytes.
    pub message_bytes_max: u64,
    /// Creates the error for a larger message.
    pub too_large: fn(actual: u64, limit: u64) -> CallError,
    /// Whether each message has a permit in the [`PermitSlot`]. Otherwise only a large unary one has.
    pub needs_permit: bool,
    /// Set if the message has lists, and so may have many submessages.
    pub lists: Option<&'static Lists>,
}

type Admission = (Option<Permit>, Option<Upload>);

enum BodyState {
    /// Reading the prefix.
    Prefix,
    /// Waiting for admission.
    Waiting(BoxFuture<'static, Result<Admission, CallError>>),
    /// Admitted, with this many bytes still to come.
    Open(u64),
}

/// Body of a request, or of the response to a forwarded call, that admits each message by its length before
/// it is read.
pub struct AdmittedBody {
    inner: Body,
    limit: MessageLimit,
    account: Account,
    slot: PermitSlot,
    /// Received bytes that were not delivered yet.
    buffered: Bytes,
    /// Counts `buffered` while the body waits.
    buffered_permit: Option<(Permit, Option<Counted>)>,
    /// Whether the [`Upload`] of the current message counts all of it as input.
    is_small_upload: bool,
    /// Dropped when the message is admitted.
    pub unadmitted: Option<UnadmittedBytes>,
    has_ended: bool,
    /// The cost of the current message. The body yields before the last frame of an expensive one.
    decode_cost: DecodeCost,
    last_frame: Option<Frame<Bytes>>,
    /// Ends when a stream may deliver `last_frame`.
    pacing: Option<JoinHandle<()>>,
    state: BodyState,
    until: Instant,
    upload: Option<Upload>,
    /// Counts the buffers of a stream, which keep the size of its largest message or frame.
    buffers: Option<Permit>,
}

impl AdmittedBody {
    /// Wraps `inner`, and stores the permits of `account` in `slot`. `until` is the deadline of the caller.
    pub fn new(inner: Body, limit: MessageLimit, account: Account, slot: PermitSlot, until: Instant) -> Self {
        let is_stream = matches!(limit.kind, BodyKind::Stream | BodyKind::Converted);
        Self {
            inner,
            limit,
            buffers: is_stream.then(|| account.charge(Purpose::Buffer, 0)),
            account,
            slot,
            buffered: Bytes::new(),
            buffered_permit: None,
            is_small_upload: false,
            unadmitted: None,
            has_ended: false,
            decode_cost: DecodeCost::Cheap,
            last_frame: None,
            pacing: None,
            state: BodyState::Prefix,
            until,
            upload: None,
        }
    }

    /// Returns the length of the message whose prefix is buffered, including the prefix.
    fn message_bytes(&self) -> u64 {
        let len = self.buffered.get(1..).unwrap_or_default().get_u32();
        (PREFIX_BYTES as u64).saturating_add(len.into())
    }

    fn open(&mut self, (permit, upload): Admission) {
        self.state = BodyState::Open(self.message_bytes());
        self.upload = upload;
        self.unadmitted = None;
        let memory = permit.as_ref().map_or(0, Permit::bytes);
        if let Some(buffers) = &self.buffers {
            buffers.cover(memory.max(self.buffered.len() as u64));
        }
        if let Some(permit) = permit.filter(|_| self.limit.needs_permit || self.buffers.is_none()) {
            self.slot.fill(permit);
        }
    }

    /// Admits the message whose prefix is buffered, rejects it, or starts to wait.
    fn admit(&mut self) -> Result<(), CallError> {
        let MessageLimit {
            kind,
            message_bytes_max,
            ..
        } = self.limit;
        let bytes = self.message_bytes().saturating_sub(PREFIX_BYTES as u64);
        if bytes > message_bytes_max {
            return Err((self.limit.too_large)(bytes, message_bytes_max));
        }
        // For gzip, the largest possible size: a decoded field keeps the whole message in memory.
        let ratio = if self.buffered.starts_with(&[0]) {
            1
        } else {
            GZIP_RATIO_MAX
        };
        let memory = bytes.saturating_mul(ratio).min(message_bytes_max);
        self.decode_cost = DecodeCost::of(bytes as usize, ratio > 1, self.limit.lists);
        let is_counted = self.limit.needs_permit || memory > UNCOUNTED_BYTES_MAX;
        let (purpose, is_upload) = match kind {
            BodyKind::Converted => {
                self.open((None, None));
                return Ok(());
            }
            BodyKind::Response => (Purpose::Response, false),
            _ => (
                Purpose::Request,
                self.message_bytes() > self.buffered.len() as u64,
            ),
        };
        let memory = memory.saturating_add(MESSAGE_OVERHEAD_BYTES);
        self.is_small_upload = is_upload && bytes <= WINDOW_BYTES.into();
        if !is_upload {
            let permit = is_counted
                .then(|| self.account.try_acquire(purpose, memory))
                .flatten();
            if permit.is_some() || !is_counted {
                self.open((permit, None));
                return Ok(());
            }
        }
        if kind == BodyKind::Response {
            self.unadmitted = Some(UnadmittedBytes::count(
                &self.account,
                bytes,
                RESPONSE_WINDOW_BYTES,
            )?);
        }
        let account = self.account.clone();
        let until = self.until;
        let admission = async move {
            let upload = if is_upload {
                Some(Upload::start(&account, bytes).await?)
            } else {
                None
            };
            let permit = match kind {
                _ if !is_counted => None,
                BodyKind::Stream => Some(account.acquire_until(purpose, memory, None).await?),
                BodyKind::Response => Some(account.acquire_until(purpose, memory, Some(until)).await?),
                _ => Some(account.acquire(purpose, memory, until).await?),
            };
            Ok((permit, upload))
        };
        self.state = BodyState::Waiting(admission.boxed());
        Ok(())
    }

    /// Delivers the received bytes of the admitted message, of which `left` bytes are missing. Returns `None`
    /// while the cost of its decoding is unknown.
    fn deliver(&mut self, left: u64) -> Result<Option<Bytes>, CallError> {
        let buffered = self.buffered.len() as u64;
        let is_stream = self.buffers.is_some();
        if buffered > left && !is_stream {
            return Err(errors::invalid_request(
                "message",
                "longer than the length in its prefix",
            ));
        }
        let bytes = buffered.min(left);
        if matches!(self.limit.kind, BodyKind::Unary | BodyKind::Stream) {
            self.account.add(Count::ReceivedBytes, bytes);
        }
        self.state = BodyState::Open(left.saturating_sub(bytes));
        self.buffered_permit = None;
        if is_stream && bytes == left {
            self.state = BodyState::Prefix;
            self.upload = None;
        }
        let part = self.buffered.split_to(bytes as usize);
        Ok(self.decode_cost.receive(part, left as usize))
    }

    /// Appends a frame to the received bytes.
    fn buffer(&mut self, data: Bytes) {
        if data.is_empty() {
            return;
        }
        self.buffered_permit = None;
        self.buffered = if self.buffered.is_empty() {
            data
        } else {
            [&self.buffered[..], &data[..]].concat().into()
        };
    }

    /// Whether the received bytes complete a unary request whose stream is still open. The decoder would
    /// wait for the end with the decoded message, which may be 70 times as large.
    fn awaits_end_of_stream(&self) -> bool {
        let is_complete = matches!(self.state, BodyState::Open(left) if left == self.buffered.len() as u64);
        is_complete && self.limit.kind == BodyKind::Unary && !self.has_ended
    }

    /// Counts the received bytes of a client before a wait. Errors: OVERLOADED.
    fn count_buffered(&mut self) -> Result<(), CallError> {
        let account = &self.account;
        let bytes = self.buffered.len() as u64;
        if account.id.member != 0 || self.limit.kind == BodyKind::Response {
            return Ok(());
        }
        if self.buffered_permit.is_none() {
            // A frame keeps the whole read buffer of the connection in memory, even its empty rest.
            self.buffered = Bytes::copy_from_slice(&self.buffered);
            if bytes > UNCOUNTED_BYTES_MAX {
                let input = (!self.is_small_upload)
                    .then(|| account.count_input(bytes))
                    .transpose()?;
                self.buffered_permit = Some((account.charge(Purpose::Buffer, bytes), input));
            }
        }
        if self.awaits_end_of_stream() {
            self.upload.get_or_insert_with(|| Upload {
                unfinished: Some(account.count(Count::Unfinished, 1)),
                _input: None,
                _slot: None,
            });
        }
        Ok(())
    }

    fn poll_admitted(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        loop {
            let may_deliver = !self.buffered.is_empty() && !self.awaits_end_of_stream();
            match &mut self.state {
                BodyState::Waiting(admission) => {
                    let admission = ready!(admission.poll_unpin(cx));
                    self.state = BodyState::Prefix;
                    self.open(admission?);
                }
                &mut BodyState::Open(left) if may_deliver => {
                    if let Some(data) = self.deliver(left)? {
                        return Poll::Ready(Some(Ok(Frame::data(data))));
                    }
                }
                BodyState::Prefix if self.buffered.len() >= PREFIX_BYTES => self.admit()?,
                _ if self.has_ended => return Poll::Ready(None),
                _ => match ready!(Pin::new(&mut self.inner).poll_frame(cx)) {
                    Some(Ok(frame)) => match frame.into_data() {
                        Ok(data) => self.buffer(data),
                        // If the message is incomplete, the decoder returns the right error.
                        Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                    },
                    end => {
                        self.upload = None;
                        self.has_ended = true;
                        end.transpose()?;
                    }
                },
            }
        }
    }
}

impl HttpBody for AdmittedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = self.get_mut();
        if let Some(pacing) = &mut this.pacing {
            let _ = ready!(pacing.poll_unpin(cx));
            this.pacing = None;
        }
        if let Some(frame) = this.last_frame.take() {
            return Poll::Ready(Some(Ok(frame)));
        }
        match (this.poll_admitted(cx), &this.state) {
            (Poll::Pending, _) => this.count_buffered()?,
            (Poll::Ready(Some(Ok(frame))), BodyState::Open(0) | BodyState::Prefix)
                if matches!(this.decode_cost, DecodeCost::Expensive) =>
            {
                this.last_frame = Some(frame);
                this.decode_cost = DecodeCost::Cheap;
                if this.limit.kind == BodyKind::Stream {
                    this.pacing = Some(pace_inflation(Arc::clone(&this.account)));
                } else {
                    this.slot.0.lock().is_expensive = true;
                }
                cx.waker().wake_by_ref();
            }
            (frame, _) => return frame,
        }
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.buffered.is_empty() && self.last_frame.is_none() && self.inner.is_end_stream()
    }
}

#[cfg(test)]
mod tests;
