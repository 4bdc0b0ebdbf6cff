//! Keeps expensive requests off the async workers, which Raft needs for its heartbeats.
//!
//! A 1 KiB compressed request can contain 50,000 operations. Inflating, decoding and checking them takes so
//! long that a few hundred such requests would trigger an election.

use std::future::poll_fn;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use nezha_connection::memory::{ClientId, Connection, PermitSlot};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Notify, Semaphore};

use crate::api::keyed_mutex::KeyedMutex;

/// A call moves back to the async workers if all of its polls together took less than this.
const CHEAP_TIME_MAX: Duration = Duration::from_millis(1);

/// Each poll of an expensive call waits in these queues, so that clients take turns.
struct Queues {
    connections: KeyedMutex<ClientId>,
    /// By user and host.
    clients: KeyedMutex<(u64, String)>,
    /// Half of the cores.
    threads: Semaphore,
}

static QUEUES: LazyLock<Queues> = LazyLock::new(|| Queues {
    connections: KeyedMutex::default(),
    clients: KeyedMutex::default(),
    threads: Semaphore::new(std::thread::available_parallelism().map_or(1, |cores| cores.get().div_ceil(2))),
});

#[derive(Default)]
struct NotifyWaker(Notify);

impl Wake for NotifyWaker {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Runs `call`. Continues it on a blocking thread when `slot` reports an expensive request.
pub(super) async fn run<T: Send + 'static>(
    mut call: BoxFuture<'static, T>,
    slot: &PermitSlot,
    client: &Connection,
) -> T {
    let inline = poll_fn(|cx| match call.poll_unpin(cx) {
        Poll::Pending if slot.is_expensive() => Poll::Ready(None),
        other => other.map(Some),
    });
    match inline.await {
        Some(output) => output,
        // The simulation has only one thread.
        None if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread => call.await,
        // Boxed, so that the future of other calls stays small.
        None => Box::pin(run_blocking(call, client)).await,
    }
}

async fn run_blocking<T: Send + 'static>(mut call: BoxFuture<'static, T>, client: &Connection) -> T {
    let woken = Arc::<NotifyWaker>::default();
    let mut spent = Duration::ZERO;
    loop {
        let guards = (
            QUEUES.connections.lock(client.id).await,
            QUEUES.clients.lock((client.user(), client.host())).await,
            QUEUES.threads.acquire().await,
        );
        let waker = Waker::from(woken.clone());
        let polling = tokio::task::spawn_blocking(move || {
            let _guards = guards;
            let started = Instant::now();
            let polled = call.poll_unpin(&mut Context::from_waker(&waker));
            (polled, call, started.elapsed())
        });
        match polling.await {
            Ok((Poll::Ready(output), ..)) => return output,
            Ok((Poll::Pending, pending, time)) => {
                call = pending;
                spent += time;
            }
            // The process is ending.
            Err(_) => return std::future::pending().await,
        }
        if spent < CHEAP_TIME_MAX {
            return call.await;
        }
        woken.0.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use nezha_connection::memory::{Account, AdmittedBody, BodyKind, MessageLimit};
    use tonic::body::Body;

    use super::*;

    /// Regression: a client without a user deposed the leader with 220 KB of compressed transactions.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_compressed_transaction_is_decoded() {
        let slot = PermitSlot::default();
        let account = Account::internal();
        let limit = MessageLimit {
            kind: BodyKind::Unary,
            message_bytes_max: 1 << 20,
            too_large: |_, _| unreachable!(),
            needs_permit: true,
            lists: Some(&nezha_api::field_count::TXN),
        };
        let message = Body::new(Full::new(Bytes::from([&[1, 0, 0, 1, 0][..], &[0; 256]].concat())));
        let body = AdmittedBody::new(
            message,
            limit,
            account.clone(),
            slot.clone(),
            tokio::time::Instant::now(),
        );
        let call = Box::pin(async {
            body.collect().await.unwrap();
            let (heartbeat, received) = std::sync::mpsc::channel();
            tokio::spawn(async move { heartbeat.send(()) });
            received.recv_timeout(Duration::from_secs(60))
        });
        tokio::spawn(async move { run(call, &slot, &account).await })
            .await
            .unwrap()
            .unwrap();
    }
}
