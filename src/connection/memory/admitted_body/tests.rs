//! Goal: a message is read only after its bytes are reserved, and all bytes are released. Method: bodies of
//! given frames.

use std::time::Duration;

use bytes::BufMut;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use nezha_api::errors::{ApiError, Reason};
use tokio::time::timeout;

use super::*;
use crate::memory::Accountant;

const BUDGET: u64 = 64 << 20;
const WAIT: Duration = Duration::from_secs(5);

fn account() -> Account {
    Accountant::new("n1", BUDGET, WAIT).open(String::new(), String::new())
}

fn prefix(bytes: u32) -> Vec<u8> {
    let mut prefix = vec![0];
    prefix.put_u32(bytes);
    prefix
}

fn message(bytes: u32) -> Vec<u8> {
    prefix(bytes)
        .into_iter()
        .chain((0..bytes).map(|i| i as u8))
        .collect()
}

/// Returns a body with `bytes` in frames of `frame_bytes`. It ends only if `ends` is set.
fn body(account: &Account, kind: BodyKind, bytes: &[u8], frame_bytes: usize, ends: bool) -> AdmittedBody {
    let frames = bytes.chunks(frame_bytes).map(Bytes::copy_from_slice);
    let frames: Vec<Result<_, Status>> = frames.map(Frame::data).map(Ok).collect();
    let frames = stream::iter(frames).chain(stream::pending().take(usize::from(!ends)));
    let limit = MessageLimit {
        kind,
        message_bytes_max: 20 << 20,
        too_large: |actual, limit| errors::value_too_large(actual as usize, limit as usize),
        lists: None,
        needs_permit: true,
    };
    let inner = Body::new(StreamBody::new(frames));
    let until = Instant::now() + 100 * WAIT;
    AdmittedBody::new(inner, limit, account.clone(), PermitSlot::default(), until)
}

async fn all(body: &mut AdmittedBody) -> Result<Bytes, Option<Reason>> {
    let collected = body.collect().await;
    Ok(collected
        .map_err(|status| ApiError::from_status(&status).reason)?
        .to_bytes())
}

/// Returns a call that has sent only the prefix of its message, and whether it was admitted at once.
fn announce(account: &Account, bytes: u32) -> (AdmittedBody, Option<bool>) {
    let mut body = body(account, BodyKind::Unary, &prefix(bytes), 5, false);
    let frame = tokio::task::unconstrained(body.frame()).now_or_never();
    (body, frame.map(|frame| frame.unwrap().is_ok()))
}

#[tokio::test]
async fn messages_pass_unchanged_in_frames_of_any_size_and_are_counted_one_by_one() {
    for (kind, sizes) in [(BodyKind::Unary, &[300][..]), (BodyKind::Stream, &[300, 0, 7])] {
        let sent: Vec<u8> = sizes.iter().flat_map(|bytes| message(*bytes)).collect();
        for frame_bytes in [1, 2, 4, 5, 6, 7, 100, 1000] {
            let account = account();
            let mut body = body(&account, kind, &sent, frame_bytes, true);
            assert_eq!(all(&mut body).await.unwrap(), sent);
            for bytes in sizes {
                assert_eq!(
                    body.slot.take().unwrap().bytes(),
                    u64::from(*bytes) + MESSAGE_OVERHEAD_BYTES
                );
            }
            assert_eq!(account.get(Count::ReceivedBytes), sent.len() as u64);
            assert_eq!(account.get(Count::Unfinished) + account.get(Count::Input), 0);
            drop(body);
            assert_eq!(account.get(Count::Memory), 0);
        }
    }
}

#[tokio::test]
async fn a_compressed_message_reserves_its_largest_possible_size() {
    let mut sent = message(100);
    sent[0] = 1;
    let mut body = body(&account(), BodyKind::Unary, &sent, 1000, true);
    all(&mut body).await.unwrap();
    assert_eq!(
        body.slot.take().unwrap().bytes(),
        100 * GZIP_RATIO_MAX + MESSAGE_OVERHEAD_BYTES
    );
}

#[tokio::test]
async fn a_message_is_rejected_if_it_is_too_large_or_longer_than_its_prefix() {
    for (sent, reason) in [
        (prefix(21 << 20), Reason::ValueTooLarge),
        ([message(10), vec![0]].concat(), Reason::InvalidRequest),
    ] {
        let mut body = body(&account(), BodyKind::Unary, &sent, 1000, false);
        assert_eq!(all(&mut body).await, Err(Some(reason)));
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_message_of_a_stream_waits_for_memory_without_a_limit() {
    let account = account();
    let everything = account.charge(Purpose::Request, BUDGET);
    let mut unary = body(&account, BodyKind::Unary, &message(10), 100, true);
    assert_eq!(all(&mut unary).await, Err(Some(Reason::Overloaded)));
    let mut stream = body(&account, BodyKind::Stream, &message(10), 100, true);
    assert!(timeout(10 * WAIT, stream.frame()).await.is_err());
    drop(everything);
    assert_eq!(all(&mut stream).await.unwrap(), message(10));
}

/// Regression: twenty calls announced 60 MiB each, and took the memory for the writes of all clients.
#[tokio::test]
async fn the_large_messages_of_a_connection_arrive_one_after_the_other() {
    let account = account();
    let (first, is_admitted) = announce(&account, 20 << 20);
    assert_eq!(is_admitted, Some(true));
    let (mut second, is_admitted) = announce(&account, 1 << 20);
    assert_eq!(is_admitted, None);
    assert_eq!(
        announce(&account, WINDOW_BYTES).1,
        Some(true),
        "a small one does not wait"
    );
    drop(first);
    assert!(second.frame().await.unwrap().is_ok());
}

#[tokio::test]
async fn the_unfinished_small_messages_of_a_connection_are_limited() {
    let account = account();
    let calls: Vec<_> = (0..256).map(|_| announce(&account, WINDOW_BYTES)).collect();
    let admitted = calls.iter().filter(|(_, is_admitted)| *is_admitted == Some(true));
    assert_eq!(admitted.count() as u64 * u64::from(WINDOW_BYTES), 44 << 20);
    assert_eq!(calls[255].1, Some(false));
}

/// Regression: the first frame of each waiting upload was not counted.
#[tokio::test]
async fn the_frames_of_waiting_uploads_count_as_input() {
    let account = account();
    let _stalled = announce(&account, 20 << 20);
    let sent = [prefix(1 << 20), vec![0; 60_000]].concat();
    let mut waiting = body(&account, BodyKind::Unary, &sent, sent.len(), false);
    assert!(waiting.frame().now_or_never().is_none());
    assert_eq!(
        [account.get(Count::Input), account.held_for(Purpose::Buffer)],
        [60_005; 2]
    );
}

/// Regression: a client that did not end its stream kept the decoded request in memory, uncounted.
#[tokio::test]
async fn a_unary_request_is_unfinished_until_its_stream_ends() {
    let account = account();
    let mut body = body(&account, BodyKind::Unary, &message(300), 1000, false);
    assert!(body.frame().now_or_never().is_none());
    assert_eq!(account.get(Count::Unfinished), 1);
}

#[tokio::test]
async fn unread_forwarded_requests_are_counted_and_limited() {
    let accountant = Accountant::new("n1", BUDGET, WAIT);
    let [large, small] = [(); 2].map(|()| accountant.open(String::new(), String::new()));
    let unadmitted = Vec::from_iter((0..100).flat_map(|_| UnadmittedBytes::count(&large, 16 << 20, 4 << 20)));
    assert_eq!((unadmitted.len(), large.get(Count::Memory)), (16, BUDGET));
    assert!(UnadmittedBytes::count(&small, 1 << 20, 4 << 20).is_ok());
}

/// Regression: streams inflated all their buffered messages at once, and caused an election.
#[tokio::test]
async fn a_stream_lets_other_tasks_run_before_each_compressed_message() {
    let compressed = [1, 0, 0, 0, 1, 0];
    let mut stream = body(&account(), BodyKind::Stream, &compressed.repeat(3), 100, true);
    for _ in 0..3 {
        let other = tokio::spawn(async {});
        assert_eq!(
            stream.frame().await.unwrap().unwrap().into_data().unwrap(),
            compressed[..]
        );
        assert!(other.is_finished());
    }
}

/// Regressions: small transactions with 16,000 empty comparisons each caused an election, and a transaction
/// with one long value needed twice the CPU time of a put.
#[tokio::test]
async fn a_transaction_is_expensive_only_if_it_has_many_fields() {
    let many = [0x0a, 0].repeat(1000);
    // One comparison of 64 KiB: with a long value, or with many short fields.
    let comparison = |content: &[u8]| [&[0x0a, 0x80, 0x80, 0x04][..], content].concat();
    let one = comparison(&[&[0x3a, 0xfc, 0xff, 0x03][..], &[0; (64 << 10) - 4]].concat());
    let many_inside = comparison(&[0x08, 0].repeat(32 << 10));
    let many_at_the_end = [&one[..], &many].concat();
    for (txn, is_expensive) in [
        (one, false),
        (many, true),
        (many_at_the_end, true),
        (many_inside, true),
    ] {
        let message = [prefix(txn.len() as u32), txn].concat();
        for frame_bytes in [3, 16 << 10, message.len()] {
            let mut body = body(&account(), BodyKind::Unary, &message, frame_bytes, true);
            body.limit.lists = Some(&nezha_api::field_count::TXN);
            assert!(all(&mut body).await.unwrap() == message);
            assert_eq!(body.slot.is_expensive(), is_expensive, "frames of {frame_bytes}");
        }
    }
}
