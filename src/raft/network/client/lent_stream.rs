//! Lends openraft's requests to a connection, so that they can be dropped while the connection is stalled.
//!
//! A connection does not poll a request body while the peer reads nothing, for example because its disk is
//! full. openraft's stream may then be suspended in a read of the log, and that read blocks every purge until
//! the stream is dropped.

use std::sync::Arc;
use std::task::Poll;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Owns a lent stream. Dropping it drops the stream at once, and ends the borrowed one.
pub(super) struct Lender<T> {
    _stream: Arc<Mutex<BoxStream<'static, T>>>,
    _wakes_borrower: oneshot::Sender<()>,
}

/// Returns the owner of `stream`, and a stream that has its items as long as the owner exists.
pub(super) fn lend<T>(stream: BoxStream<'static, T>) -> (Lender<T>, impl Stream<Item = T>) {
    let owned = Arc::new(Mutex::new(stream));
    let lent = Arc::downgrade(&owned);
    let borrowed = stream::poll_fn(move |context| match lent.upgrade() {
        Some(stream) => stream.lock().poll_next_unpin(context),
        None => Poll::Ready(None),
    });
    let (wakes_borrower, dropped) = oneshot::channel();
    let lender = Lender {
        _stream: owned,
        _wakes_borrower: wakes_borrower,
    };
    (lender, borrowed.take_until(dropped))
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    /// Regression: a leader could never purge its log again once a follower's disk was full.
    #[tokio::test]
    async fn a_suspended_read_ends_without_another_poll() {
        let log_reader = Arc::new(tokio::sync::Mutex::new(()));
        let lock = log_reader.clone().lock_owned();
        let read = async {
            let _reading = lock.await;
            std::future::pending::<u8>().await
        };
        let (lender, borrowed) = lend(stream::iter([7]).chain(stream::once(read)).boxed());
        let mut borrowed = pin!(borrowed);
        assert_eq!(borrowed.next().await, Some(7));
        assert!(futures::poll!(borrowed.next()).is_pending());
        assert!(log_reader.try_lock().is_err());
        drop(lender);
        assert!(log_reader.try_lock().is_ok());
        assert_eq!(borrowed.next().await, None);
    }
}
