//! Goal: a message is read only after its bytes are reserved, and all bytes are released. Method: bodies of
//! given frames, polled manually.

use std::collections::VecDeque;

use nezha_api::errors::{ApiError, Reason};

use super::*;
use crate::server::memory::chunked_body::{CHUNK_BYTES, ChunkedBody};

/// A body with the given frames.
struct Frames(VecDeque<Bytes>);

impl HttpBody for Frames {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        Poll::Ready(self.0.pop_front().map(|data| Ok(Frame::data(data))))
    }
}

/// A body that blocks forever after one frame.
struct One(Option<Frame<Bytes>>);

impl HttpBody for One {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match self.0.take() {
            Some(frame) => Poll::Ready(Some(Ok(frame))),
            None => Poll::Pending,
        }
    }
}

fn silent_after(bytes: &[u8]) -> Body {
    Body::new(One(Some(Frame::data(Bytes::copy_from_slice(bytes)))))
}

#[expect(clippy::big_endian_bytes, reason = "gRPC's length prefix is big-endian")]
fn message(bytes: usize) -> Vec<u8> {
    let mut out = vec![0];
    out.extend_from_slice(&u32::try_from(bytes).unwrap().to_be_bytes());
    out.extend((0..bytes).map(|i| i as u8));
    out
}

fn body(bytes: &[u8], frame_bytes: usize) -> Body {
    Body::new(Frames(
        bytes.chunks(frame_bytes).map(Bytes::copy_from_slice).collect(),
    ))
}

fn budget(total: u64) -> Budget {
    Budget::new("requests", "n1", total, Duration::from_secs(5))
}

fn limit(budget: &Budget, message_bytes_max: u64) -> MessageLimit {
    MessageLimit {
        kind: BodyKind::Unary,
        message_bytes_max,
        too_large: |actual, limit| errors::value_too_large(actual as usize, limit as usize),
        is_upload: true,
        uncounted_bytes_max: 0,
        budget: budget.clone(),
    }
}

/// A deadline that does not expire during the test.
fn later() -> Instant {
    Instant::now() + Duration::from_secs(60)
}

async fn next(
    body: &mut (impl HttpBody<Data = Bytes, Error = Status> + Unpin),
) -> Option<Result<Bytes, Status>> {
    let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
    Some(frame.map(|frame| frame.into_data().unwrap()))
}

async fn all(body: &mut (impl HttpBody<Data = Bytes, Error = Status> + Unpin)) -> Result<Vec<u8>, Status> {
    let mut out = Vec::new();
    while let Some(data) = next(body).await {
        out.extend_from_slice(&data?);
    }
    Ok(out)
}

fn reason(status: &Status) -> Option<Reason> {
    ApiError::from_status(status).reason
}

#[tokio::test]
async fn a_message_passes_unchanged_in_frames_of_any_size() {
    let sent = message(300);
    for frame_bytes in [1, 2, 4, 5, 6, 7, 100, 1000] {
        let (budget, slot) = (budget(10_000), PermitSlot::default());
        let mut admitted = AdmittedBody::new(
            body(&sent, frame_bytes),
            limit(&budget, 1000),
            slot.clone(),
            later(),
        );
        assert_eq!(all(&mut admitted).await.unwrap(), sent, "frames of {frame_bytes}");
        assert_eq!(budget.acquired(), 300 + MESSAGE_OVERHEAD_BYTES);
        drop(slot.take());
        assert_eq!(budget.acquired(), 0);
    }
}

#[tokio::test]
async fn a_small_message_is_not_counted_where_the_limit_says_so() {
    let counted = 300 + MESSAGE_OVERHEAD_BYTES;
    for (kind, uncounted_bytes_max, counted) in [
        (BodyKind::Unary, 299, counted),
        (BodyKind::Unary, 300, 0),
        // Regression: keep-alives of leases took the budget for as long as their stream was open.
        (BodyKind::Stream, 300, 0),
    ] {
        let (budget, slot, sent) = (budget(10_000), PermitSlot::default(), message(300));
        let limit = MessageLimit {
            kind,
            uncounted_bytes_max,
            ..limit(&budget, 1000)
        };
        let mut admitted = AdmittedBody::new(body(&sent, 100), limit, slot.clone(), later());
        assert_eq!(all(&mut admitted).await.unwrap(), sent);
        assert_eq!(budget.acquired(), counted);
        drop(slot.take());
    }
}

/// A response may consist of trailers without a message: this is how gRPC returns an error.
/// A small message could exhaust the memory when it is decompressed.
#[tokio::test]
async fn a_compressed_message_reserves_its_largest_possible_size() {
    for (bytes, reserved) in [(10, 10 * GZIP_RATIO_MAX), (1000, 50_000)] {
        let (budget, slot) = (budget(100_000), PermitSlot::default());
        let mut compressed = message(bytes);
        compressed[0] = 1;
        let mut body = AdmittedBody::new(
            body(&compressed, 100),
            limit(&budget, 50_000),
            slot.clone(),
            later(),
        );
        all(&mut body).await.unwrap();
        assert_eq!(budget.acquired(), reserved + MESSAGE_OVERHEAD_BYTES);
        drop(slot.take());
        assert_eq!(budget.acquired(), 0);
    }
}

#[tokio::test]
async fn trailers_pass() {
    let trailers = Frame::trailers(tonic::codegen::http::HeaderMap::new());
    let budget = budget(10_000);
    let mut admitted = AdmittedBody::new(
        Body::new(One(Some(trailers))),
        limit(&budget, 1000),
        PermitSlot::default(),
        later(),
    );
    let frame = std::future::poll_fn(|cx| Pin::new(&mut admitted).poll_frame(cx)).await;
    assert!(frame.unwrap().unwrap().is_trailers());
}

#[tokio::test]
async fn an_empty_body_is_left_to_the_decoder() {
    let budget = budget(10_000);
    let mut admitted = AdmittedBody::new(body(&[], 1), limit(&budget, 1000), PermitSlot::default(), later());
    assert!(next(&mut admitted).await.is_none());
    assert_eq!(budget.acquired(), 0);
}

#[tokio::test]
async fn a_too_large_message_is_rejected_after_its_prefix() {
    let budget = budget(10_000);
    let stated = &message(1001)[..PREFIX_BYTES];
    let mut admitted = AdmittedBody::new(
        body(stated, 5),
        limit(&budget, 1000),
        PermitSlot::default(),
        later(),
    );
    let status = next(&mut admitted).await.unwrap().unwrap_err();
    assert_eq!(reason(&status), Some(Reason::ValueTooLarge));
    assert!(
        status.message().contains("1001") && status.message().contains("1000"),
        "{}",
        status.message()
    );
    assert_eq!(budget.acquired(), 0);
}

#[tokio::test]
async fn bytes_beyond_the_stated_length_are_rejected() {
    let mut sent = message(10);
    sent.extend([0; 50]);
    let budget = budget(10_000);
    let mut admitted = AdmittedBody::new(
        body(&sent, 20),
        limit(&budget, 1000),
        PermitSlot::default(),
        later(),
    );
    let status = all(&mut admitted).await.unwrap_err();
    assert_eq!(reason(&status), Some(Reason::InvalidRequest));
}

/// Regression: with an empty body, half a prefix, half a message, or a complete message on a stream that
/// stays open, a sender held bytes of the budget, or a slot, for a minute or forever.
#[tokio::test]
async fn a_stalled_sender_times_out() {
    let whole = message(300);
    for sent in [0, 3, 100, whole.len()] {
        let (budget, until) = (budget(10_000), Instant::now() + Duration::from_millis(20));
        let mut admitted = AdmittedBody::new(
            silent_after(&whole[..sent]),
            limit(&budget, 1000),
            PermitSlot::default(),
            until,
        );
        let status = all(&mut admitted).await.unwrap_err();
        assert_eq!(reason(&status), Some(Reason::TimedOut), "{sent} bytes");
    }
}

/// Regression: many senders that stalled after the prefix of a large message kept the budget from all others.
#[tokio::test(start_paused = true)]
async fn a_message_gets_the_memory_of_a_stalled_one() {
    let budget = budget(1500);
    let admitted = |body| AdmittedBody::new(body, limit(&budget, 1000), PermitSlot::default(), later());
    let (mut stalled, mut next) = (
        admitted(silent_after(&message(400)[..100])),
        admitted(body(&message(400), 100)),
    );
    let (stalled, next) = tokio::join!(
        async {
            let result = all(&mut stalled).await;
            drop(stalled);
            result
        },
        all(&mut next)
    );
    assert_eq!(reason(&stalled.unwrap_err()), Some(Reason::Overloaded));
    assert_eq!(next.unwrap(), message(400));
}

#[tokio::test]
async fn an_exhausted_budget_rejects_messages_after_its_wait() {
    let budget = Budget::new("requests", "n1", 4000, Duration::from_millis(20));
    let held = budget.try_acquire(3000).unwrap();
    let sent = message(500);
    let mut admitted = AdmittedBody::new(
        body(&sent, 100),
        limit(&budget, 1000),
        PermitSlot::default(),
        later(),
    );
    let status = next(&mut admitted).await.unwrap().unwrap_err();
    assert_eq!(reason(&status), Some(Reason::Overloaded));
    let error = ApiError::from_status(&status);
    assert_eq!(error.retry_after, Some(RETRY_AFTER));
    assert_eq!(error.proposed, Some(false));
    drop(held);
    assert_eq!(budget.acquired(), 0);
}

/// The number of messages that wait unread is limited.
#[tokio::test]
async fn the_number_of_unread_messages_is_limited() {
    let budget = budget(2000);
    let held = budget.try_acquire(2000).unwrap();
    let begin = || {
        AdmittedBody::new(
            body(&message(900), 100),
            limit(&budget, 1000),
            PermitSlot::default(),
            later(),
        )
    };
    let mut waiting: Vec<AdmittedBody> = (0..UNREAD_MAX).map(|_| begin()).collect();
    for body in &mut waiting {
        assert!(futures::poll!(Box::pin(next(body))).is_pending());
    }
    let refused = futures::poll!(Box::pin(next(&mut begin())));
    let Poll::Ready(Some(Err(status))) = refused else {
        panic!("{refused:?}")
    };
    let error = ApiError::from_status(&status);
    assert_eq!(
        (error.reason, error.proposed),
        (Some(Reason::Overloaded), Some(false))
    );
    drop((held, waiting));
    assert!(next(&mut begin()).await.unwrap().is_ok());
}

/// A scan waits for the budget until it expires, regardless of the maximum wait of the budget.
#[tokio::test]
async fn a_wait_may_be_longer_than_the_budgets_own() {
    let budget = Budget::new("responses", "n1", 4000, Duration::ZERO);
    let held = budget.try_acquire(4000).unwrap();
    assert!(budget.acquire(1, later()).await.is_err());
    let soon = Instant::now() + Duration::from_millis(5);
    assert!(budget.acquire_by(1, soon).await.is_none());
    let waiting = tokio::spawn({
        let budget = budget.clone();
        async move { budget.acquire_by(4000, later()).await }
    });
    tokio::task::yield_now().await;
    assert!(!waiting.is_finished());
    drop(held);
    assert!(waiting.await.unwrap().is_some());
    assert_eq!(budget.acquired(), 0);
}

#[tokio::test]
async fn a_waiting_message_continues_when_bytes_are_free() {
    let budget = budget(4000);
    let held = budget.try_acquire(3000).unwrap();
    let sent = message(500);
    let slot = PermitSlot::default();
    let mut admitted = AdmittedBody::new(body(&sent, 100), limit(&budget, 1000), slot.clone(), later());
    let reading = tokio::spawn(async move { all(&mut admitted).await });
    tokio::task::yield_now().await;
    assert!(!reading.is_finished());
    drop(held);
    assert_eq!(reading.await.unwrap().unwrap(), sent);
    assert_eq!(budget.acquired(), 500 + MESSAGE_OVERHEAD_BYTES);
}

#[tokio::test]
async fn a_large_response_is_sent_in_chunks_and_releases_its_bytes_at_the_end() {
    let budget = budget(1 << 20);
    let permit = budget.try_acquire(300 << 10).unwrap();
    let sent = vec![7; 300 << 10];
    let mut chunked = ChunkedBody::new(body(&sent, sent.len()), Some(permit), None);
    let mut got = Vec::new();
    while let Some(chunk) = next(&mut chunked).await {
        let chunk = chunk.unwrap();
        assert!(chunk.len() <= CHUNK_BYTES);
        assert_eq!(budget.acquired(), 300 << 10);
        got.extend_from_slice(&chunk);
    }
    assert_eq!(got, sent);
    drop(chunked);
    assert_eq!(budget.acquired(), 0);
}

#[tokio::test]
async fn wait_idle_returns_when_nothing_is_acquired() {
    let budget = budget(4000);
    assert!(budget.wait_idle(Duration::from_millis(1)).await);
    let held = budget.try_acquire(1).unwrap();
    assert!(!budget.wait_idle(Duration::from_millis(1)).await);
    drop(held);
    assert!(budget.wait_idle(Duration::from_millis(1)).await);
    // A request for more than the budget reserves all of it, so that the largest message can be admitted
    // alone.
    let whole = budget.try_acquire(1 << 40).unwrap();
    assert_eq!(budget.acquired(), 4000);
    drop(whole);
}

fn many(budget: &Budget) -> MessageLimit {
    MessageLimit {
        kind: BodyKind::Stream,
        ..limit(budget, 1000)
    }
}

#[tokio::test]
async fn messages_of_a_stream_pass_unchanged_and_are_counted_one_by_one() {
    let lengths = [300, 0, 1, 999, 1000, 5];
    let sent: Vec<u8> = lengths.iter().flat_map(|bytes| message(*bytes)).collect();
    for frame_bytes in [1, 3, 5, 7, 306, 1000, 10_000] {
        let (budget, slot) = (budget(100_000), PermitSlot::default());
        let mut admitted = AdmittedBody::new(body(&sent, frame_bytes), many(&budget), slot.clone(), later());
        assert_eq!(all(&mut admitted).await.unwrap(), sent, "frames of {frame_bytes}");
        for bytes in lengths {
            let before = budget.acquired();
            drop(slot.take().unwrap());
            assert_eq!(before - budget.acquired(), bytes as u64 + MESSAGE_OVERHEAD_BYTES);
        }
        assert_eq!((budget.acquired(), slot.take().is_none()), (0, true));
    }
}

/// The second message of a stream is not read before its bytes are reserved, however long this takes.
#[tokio::test]
async fn a_message_of_a_stream_waits_for_the_budget_without_a_limit() {
    let budget = Budget::new("requests", "n1", 2000, Duration::ZERO);
    let slot = PermitSlot::default();
    let sent = [message(500), message(600)].concat();
    let mut admitted = AdmittedBody::new(body(&sent, 10_000), many(&budget), slot.clone(), later());
    assert_eq!(next(&mut admitted).await.unwrap().unwrap(), message(500));
    let reading = tokio::spawn(async move { next(&mut admitted).await.unwrap().unwrap() });
    tokio::time::sleep(Duration::from_millis(20)).await;
    assert!(!reading.is_finished());
    drop(slot.take());
    assert_eq!(reading.await.unwrap(), message(600));
}

/// A sender may pause between messages, but not within a message.
#[tokio::test]
async fn a_stream_may_pause_between_messages_only() {
    for (sent, given_up) in [(message(300), false), (message(300)[..200].to_vec(), true)] {
        let (budget, until) = (budget(10_000), Instant::now() + Duration::from_millis(20));
        let silent = silent_after(&sent);
        let mut admitted = AdmittedBody::new(silent, many(&budget), PermitSlot::default(), until);
        let read = tokio::time::timeout(Duration::from_millis(200), all(&mut admitted)).await;
        let reason = read.ok().map(|read| reason(&read.unwrap_err()));
        assert_eq!(reason, given_up.then_some(Some(Reason::TimedOut)));
    }
}

/// An error would say that nothing was changed.
#[tokio::test]
async fn the_response_to_a_write_arrives_even_if_the_budget_is_exhausted() {
    let budget = Budget::new("responses", "n1", 2000, Duration::from_millis(20));
    let _others = budget.try_acquire(2000).unwrap();
    let limit = MessageLimit {
        kind: BodyKind::WriteResponse,
        ..limit(&budget, 1000)
    };
    let sent = message(500);
    let mut admitted = AdmittedBody::new(body(&sent, 100), limit, PermitSlot::default(), later());
    assert_eq!(all(&mut admitted).await.unwrap(), sent);
}
