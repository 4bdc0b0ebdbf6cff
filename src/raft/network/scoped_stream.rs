//! Ends a stream that another task polls.
//!
//! The HTTP client continues to poll the body of a request after its response is dropped. openraft's streams
//! to one member share their position, so an abandoned stream would take the entries of its successor, and
//! their acknowledgements would be lost.

use std::sync::Arc;
use std::task::{Poll, Waker};

use futures::{Stream, StreamExt, stream};
use parking_lot::Mutex;

/// Drops and ends its stream when it is dropped, even if no task polls the stream.
pub(super) struct StreamGuard<S>(Arc<Mutex<Option<(S, Waker)>>>);

impl<S> Drop for StreamGuard<S> {
    fn drop(&mut self) {
        let ended = self.0.lock().take();
        if let Some((_, waker)) = ended {
            waker.wake();
        }
    }
}

/// Returns a stream that has the items of `inner` while the guard exists.
pub(super) fn scoped<S: Stream + Unpin>(inner: S) -> (impl Stream<Item = S::Item>, StreamGuard<S>) {
    let shared = Arc::new(Mutex::new(Some((inner, Waker::noop().clone()))));
    let guard = StreamGuard(shared.clone());
    let stream = stream::poll_fn(move |cx| match &mut *shared.lock() {
        Some((inner, waker)) => {
            waker.clone_from(cx.waker());
            inner.poll_next_unpin(cx)
        }
        None => Poll::Ready(None),
    });
    (stream, guard)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_guard_drops_the_stream_at_once_and_wakes_its_reader() {
        let (items, inner) = futures::channel::mpsc::unbounded();
        let (stream, guard) = scoped(inner);
        let reader = tokio::spawn(stream.collect::<Vec<_>>());
        items.unbounded_send(1).unwrap();
        tokio::task::yield_now().await;
        drop(guard);
        assert!(items.is_closed());
        assert_eq!(reader.await.unwrap(), [1]);
    }
}
