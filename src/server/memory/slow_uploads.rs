//! Uploads: request messages that are still arriving.
//!
//! An upload fails if no byte arrives for [`IDLE_WAIT`], or when the deadline of its caller has passed.
//! Otherwise it may take any time, and keeps its reserved memory. If other requests wait for memory, or if
//! all calls are in use, the server cuts off the slowest uploads. So a client that sends a byte now and then
//! cannot block the others.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as HttpBody, Frame};
use nezha_api::errors;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};
use tonic::Status;
use tonic::body::Body;

/// Maximum time in which no byte of a message arrives.
const IDLE_WAIT: Duration = Duration::from_secs(60);
/// An upload is not cut off during this time after its start, because its rate is not known yet.
const FIRST_BYTES_WAIT: Duration = Duration::from_millis(500);
/// An upload with this average rate is never cut off.
const FAST_BYTES_PER_SECOND: f64 = (1 << 20) as f64;
/// Minimum number of received bytes for the calculation of a rate, so that it is never zero.
const FIRST_BYTES: u64 = 1 << 10;
/// Retry delay for clients whose upload was cut off.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The uploads that wait for their senders.
#[derive(Debug, Clone)]
pub struct Uploads {
    node: Arc<str>,
    waiting: Arc<Mutex<WaitingUploads>>,
}

#[derive(Debug, Default)]
struct WaitingUploads {
    last_id: u64,
    uploads: BTreeMap<u64, WaitingUpload>,
    /// When an upload was last cut off, and its cost.
    last_cut_off: Option<(Instant, f64)>,
}

#[derive(Debug)]
struct WaitingUpload {
    reserved: u64,
    received: u64,
    since: Instant,
    cut_off: oneshot::Sender<()>,
}

impl WaitingUpload {
    fn is_fast(&self, now: Instant) -> bool {
        self.received as f64 >= now.duration_since(self.since).as_secs_f64() * FAST_BYTES_PER_SECOND
    }
}

impl Uploads {
    /// Creates the set of the node called `node`.
    pub fn new(node: &str) -> Self {
        Self {
            node: node.into(),
            waiting: Arc::default(),
        }
    }

    /// Cuts off the slowest uploads until they release `bytes` of memory, or until only fast ones are left.
    pub fn release_memory(&self, bytes: u64) {
        self.cut_off_slowest(bytes, |upload| upload.reserved);
    }

    /// Cuts off the slowest upload, so that its call ends.
    pub fn release_call(&self) {
        self.cut_off_slowest(1, |_| 1);
    }

    /// Cuts off slow uploads until the sum of their `share` is `wanted`. Starts with the highest cost: the
    /// share, multiplied by the average time for a received byte.
    fn cut_off_slowest(&self, wanted: u64, share: impl Fn(&WaitingUpload) -> u64) {
        let now = Instant::now();
        let mut waiting = self.waiting.lock();
        let cost = |upload: &WaitingUpload| {
            let age = now.duration_since(upload.since).as_secs_f64();
            share(upload) as f64 * age / upload.received.max(FIRST_BYTES) as f64
        };
        let slow = waiting.uploads.iter().filter(|(_, upload)| !upload.is_fast(now));
        let mut slow: Vec<(f64, u64)> = slow.map(|(id, upload)| (cost(upload), *id)).collect();
        slow.sort_by(|(a, _), (b, _)| b.total_cmp(a));
        // New uploads receive the released memory. Until their rates are known, uploads that cost much less
        // than the last one that was cut off remain.
        let cost_min = match waiting.last_cut_off {
            Some((at, cost)) if now < at + FIRST_BYTES_WAIT => cost / 2.0,
            _ => 0.0,
        };
        let mut released = 0;
        for (cost, id) in slow {
            let Entry::Occupied(upload) = waiting.uploads.entry(id) else {
                continue;
            };
            // If a new upload has the highest cost, its rate must be known before faster ones are cut off.
            let is_new = now < upload.get().since + FIRST_BYTES_WAIT;
            if released >= wanted || share(upload.get()) == 0 || is_new || cost < cost_min {
                return;
            }
            released += share(upload.get());
            // The upload may have just ended.
            let _ = upload.remove().cut_off.send(());
            waiting.last_cut_off = Some((now, cost));
        }
    }
}

/// Receives one message after the other from a sender.
pub struct Upload {
    uploads: Uploads,
    /// Deadline of the caller.
    until: Instant,
    /// Memory reserved for the message.
    reserved: u64,
    received: u64,
    /// Set when the message first waits for its sender, which small messages rarely do.
    waiting: Option<Waiting>,
}

struct Waiting {
    uploads: Uploads,
    id: u64,
    since: Instant,
    /// Value of `received` at the last check.
    seen: u64,
    /// When the upload fails unless more bytes arrive: after [`IDLE_WAIT`], or at the deadline of the caller.
    due: Instant,
    timer: Pin<Box<Sleep>>,
    cut_off: oneshot::Receiver<()>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.uploads.waiting.lock().uploads.remove(&self.id);
    }
}

impl Upload {
    /// Starts with a message that has no memory yet. `until` is the deadline of the caller.
    pub fn new(uploads: Uploads, until: Instant) -> Self {
        Self {
            uploads,
            until,
            reserved: 0,
            received: 0,
            waiting: None,
        }
    }

    /// Starts with the next message: `reserved` bytes of memory are reserved for it, and `received` bytes of
    /// it have arrived.
    pub fn start(&mut self, reserved: u64, received: u64) {
        (self.reserved, self.received, self.waiting) = (reserved, received, None);
    }

    /// Receives the next frame of `body`. Errors: the upload was cut off, no byte has arrived for too long,
    /// or the deadline has passed.
    pub async fn frame(&mut self, body: &mut Body) -> Option<Result<Frame<Bytes>, Status>> {
        poll_fn(|cx| self.poll_frame(cx, body)).await
    }

    /// As [`Upload::frame`].
    pub fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        body: &mut Body,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.received += frame.data_ref().map_or(0, |data| data.len() as u64);
                polled
            }
            Poll::Ready(_) => polled,
            Poll::Pending => self.poll_failure(cx).map(|status| Some(Err(status))),
        }
    }

    /// Returns an error when the upload was cut off or has timed out.
    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let (received, until) = (self.received, self.until);
        let waiting = self
            .waiting
            .get_or_insert_with(|| Waiting::new(&self.uploads, self.reserved, received, until));
        if waiting.seen != received {
            waiting.seen = received;
            waiting.due = until.min(Instant::now() + IDLE_WAIT);
            if let Some(upload) = self.uploads.waiting.lock().uploads.get_mut(&waiting.id) {
                upload.received = received;
            }
        }
        let node = &self.uploads.node;
        if Pin::new(&mut waiting.cut_off).poll(cx).is_ready() {
            let what = format!(
                "{received} bytes of this request arrived in {:.1} s, which is too slow while other \
                 requests wait",
                waiting.since.elapsed().as_secs_f64()
            );
            return Poll::Ready(errors::overloaded(node, &what, RETRY_AFTER));
        }
        loop {
            ready!(waiting.timer.as_mut().poll(cx));
            if waiting.timer.deadline() >= waiting.due {
                return Poll::Ready(errors::timed_out(node, "the request message to arrive"));
            }
            // Bytes have arrived since the timer was set.
            waiting.timer.as_mut().reset(waiting.due);
        }
    }
}

impl Waiting {
    fn new(uploads: &Uploads, reserved: u64, received: u64, until: Instant) -> Self {
        let since = Instant::now();
        let (sender, cut_off) = oneshot::channel();
        let upload = WaitingUpload {
            reserved,
            received,
            since,
            cut_off: sender,
        };
        let mut waiting = uploads.waiting.lock();
        waiting.last_id += 1;
        let id = waiting.last_id;
        waiting.uploads.insert(id, upload);
        let due = until.min(since + IDLE_WAIT);
        Self {
            uploads: uploads.clone(),
            id,
            since,
            seen: received,
            due,
            timer: Box::pin(tokio::time::sleep_until(due)),
            cut_off,
        }
    }
}

#[cfg(test)]
#[path = "uploads_test.rs"]
mod tests;
