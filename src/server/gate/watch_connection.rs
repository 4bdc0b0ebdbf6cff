//! Lets the watch streams of one connection send an event with one system call.
//!
//! tokio runs a task right after the one that has woken it. The task of a connection would therefore write
//! the response of each stream separately. Instead, the hub wakes the streams of a connection one after
//! another, and the connection yields to them before it writes.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

/// A connection, in the extensions of its watch calls. Each watch stream keeps a clone.
#[derive(Debug, Clone)]
pub struct WatchConnection(Arc<u64>);

impl WatchConnection {
    /// Creates the connection with this number.
    pub fn new(number: u64) -> Self {
        Self(Arc::new(number))
    }

    /// Returns the number.
    pub fn number(&self) -> u64 {
        *self.0
    }

    /// Runs the future of the connection, whose service has another clone. Yields before each poll while
    /// there are several streams.
    pub async fn serve<T>(self, connection: impl Future<Output = T>) -> T {
        let (mut connection, mut has_yielded) = (pin!(connection), false);
        poll_fn(|cx| {
            let streams = Arc::strong_count(&self.0).saturating_sub(2);
            has_yielded = streams > 1 && !has_yielded;
            if has_yielded {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            connection.as_mut().poll(cx)
        })
        .await
    }
}
