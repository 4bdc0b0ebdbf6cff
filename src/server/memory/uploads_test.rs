//! Goal: slow senders have all the time they need, unless others wait for their memory.
//! Method: bodies with a given rate that share a budget, in simulated time.

use futures::future::join_all;
use nezha_api::errors::{ApiError, Reason};
use tokio::time::sleep;

use super::*;
use crate::server::memory::admission::Budget;

/// A body that sends `chunk` bytes at each interval.
struct Sender {
    left: usize,
    chunk: usize,
    interval: Duration,
    timer: Pin<Box<Sleep>>,
}

impl Sender {
    fn new(bytes: usize, chunk: usize, interval: Duration) -> Self {
        Self {
            left: bytes,
            chunk,
            interval,
            timer: Box::pin(sleep(interval)),
        }
    }

    /// A sender that keeps memory for as long as possible.
    fn attacker(bytes: usize) -> Self {
        Self::new(bytes, 1, Duration::from_secs(50))
    }
}

impl HttpBody for Sender {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.left == 0 {
            return Poll::Ready(None);
        }
        ready!(self.timer.as_mut().poll(cx));
        let next = Instant::now() + self.interval;
        self.timer.as_mut().reset(next);
        let bytes = self.chunk.min(self.left);
        self.left -= bytes;
        Poll::Ready(Some(Ok(Frame::data(vec![0; bytes].into()))))
    }
}

fn budget(total: u64) -> Budget {
    Budget::new("requests", "n1", total, Duration::from_secs(5))
}

fn far() -> Instant {
    Instant::now() + Duration::from_secs(1_000_000)
}

/// Reserves memory for the message of `sender`, and receives it. Returns how long both took.
async fn receive(budget: &Budget, sender: Sender, until: Instant) -> Result<Duration, Status> {
    let (start, bytes) = (Instant::now(), sender.left as u64);
    let _permit = budget.acquire(bytes, until).await?;
    let mut upload = Upload::new(budget.uploads.clone(), until);
    upload.start(bytes, 0);
    let mut body = Body::new(sender);
    while let Some(frame) = upload.frame(&mut body).await {
        frame?;
    }
    Ok(start.elapsed())
}

fn reason(result: Result<Duration, Status>) -> Option<Reason> {
    ApiError::from_status(&result.unwrap_err()).reason
}

/// Regression: a message had 5 s to arrive, and one more second for each MiB.
#[tokio::test(start_paused = true)]
async fn a_slow_upload_has_no_time_limit() {
    let budget = budget(1000);
    let sender = Sender::new(100, 1, Duration::from_secs(59));
    let took = receive(&budget, sender, far()).await.unwrap();
    assert_eq!(took.as_secs(), 5900);
    assert!(budget.uploads.waiting.lock().uploads.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_upload_ends_without_progress_or_at_the_deadline_of_its_caller() {
    let (budget, start) = (budget(1000), Instant::now());
    let stalled = Sender::new(100, 1, Duration::from_secs(61));
    assert_eq!(
        reason(receive(&budget, stalled, far()).await),
        Some(Reason::TimedOut)
    );
    assert_eq!(start.elapsed().as_secs(), 60);
    let until = Instant::now() + Duration::from_secs(7);
    let slow = Sender::new(100, 1, Duration::from_secs(1));
    assert_eq!(
        reason(receive(&budget, slow, until).await),
        Some(Reason::TimedOut)
    );
    assert_eq!((start.elapsed().as_secs(), budget.acquired()), (67, 0));
}

/// The slower of two uploads is cut off, although the other one is older and larger.
#[tokio::test(start_paused = true)]
async fn the_slowest_upload_is_cut_off_for_a_request_that_waits_too_long() {
    let budget = budget(1_000_000);
    let second = Duration::from_secs(1);
    let older = receive(&budget, Sender::new(600_000, 20_000, second), far());
    let slower = async {
        sleep(second).await;
        receive(&budget, Sender::new(400_000, 2_000, second), far()).await
    };
    let waiting = async {
        sleep(5 * second).await;
        let start = Instant::now();
        let permit = budget.acquire(300_000, far()).await.unwrap();
        drop(permit);
        start.elapsed()
    };
    let (older, slower, waited) = tokio::join!(older, slower, waiting);
    assert_eq!(older.unwrap().as_secs(), 30);
    assert_eq!(waited.as_secs(), 1);
    let status = slower.unwrap_err();
    let error = ApiError::from_status(&status);
    assert_eq!(
        (error.reason, error.proposed),
        (Some(Reason::Overloaded), Some(false))
    );
    assert!(error.retry_after.is_some());
    let text = "10000 bytes of this request arrived in 5.0 s, which is too slow while other requests wait";
    assert!(error.message.contains(text), "{}", error.message);
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_survive_while_the_budget_is_exhausted_for_a_moment() {
    let budget = budget(1_000_000);
    let slow = receive(
        &budget,
        Sender::new(400_000, 4_000, Duration::from_secs(1)),
        far(),
    );
    let bursts = async {
        for _ in 0..50 {
            sleep(Duration::from_secs(1)).await;
            let held = budget.acquire(600_000, far()).await.unwrap();
            let next = async {
                let waiting = budget.acquire(600_000, far()).await;
                drop(waiting.unwrap());
            };
            let release = async {
                sleep(Duration::from_millis(900)).await;
                drop(held);
            };
            tokio::join!(next, release);
        }
    };
    assert!(tokio::join!(slow, bursts).0.is_ok());
}

/// Hundreds of connections that open a new request as soon as one was cut off do not keep the others from the
/// memory, and a slow sender that makes progress is not cut off instead of them.
#[tokio::test(start_paused = true)]
async fn attackers_cannot_keep_the_memory() {
    const MESSAGE: usize = 100_000;
    let budget = budget(10 * MESSAGE as u64);
    let slow = receive(
        &budget,
        Sender::new(MESSAGE, 1_000, Duration::from_millis(100)),
        far(),
    );
    let attack = async {
        sleep(Duration::from_millis(10)).await;
        let attackers = (0..40).map(|_| async {
            loop {
                let _ = receive(&budget, Sender::attacker(MESSAGE), far()).await;
                sleep(Duration::from_millis(1)).await;
            }
        });
        join_all(attackers).await;
    };
    let clients = async {
        for _ in 0..20 {
            sleep(Duration::from_millis(300)).await;
            let sender = Sender::new(MESSAGE, MESSAGE, Duration::from_millis(1));
            receive(&budget, sender, far()).await.unwrap();
        }
    };
    let served = async { tokio::join!(slow, clients).0.unwrap() };
    tokio::select! {
        took = served => assert_eq!(took.as_secs(), 10),
        () = attack => unreachable!(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_without_memory_is_cut_off_only_for_another_call() {
    let uploads = Uploads::new("n1");
    let mut upload = Upload::new(uploads.clone(), far());
    let mut body = Body::new(Sender::attacker(10));
    let receiving = upload.frame(&mut body);
    let others = async {
        sleep(Duration::from_secs(1)).await;
        uploads.release_memory(1);
        assert_eq!(uploads.waiting.lock().uploads.len(), 1);
        uploads.release_call();
    };
    let (frame, ()) = tokio::join!(receiving, others);
    let status = frame.unwrap().unwrap_err();
    assert_eq!(ApiError::from_status(&status).reason, Some(Reason::Overloaded));
}
