//! The tokio runtime of one client.
//!
//! It has no workers. A thread that blocks on a call also serves the sockets, so that a lone call never changes
//! threads. One background thread does that while nobody blocks: it renews leases, answers pings, and runs the
//! calls of asyncio.

use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Builder;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// The background thread leaves the sockets to the callers for this long after a blocking call.
const STAND_BACK: Duration = Duration::from_millis(50);

/// A runtime that ends, with all its tasks and sockets, when it is closed or dropped.
pub(crate) struct Runtime {
    running: Weak<Running>,
    pub(crate) closed: CancellationToken,
}

/// Owned by the background thread, and by each thread that blocks.
struct Running {
    /// `None` only during the drop.
    tokio: Option<tokio::runtime::Runtime>,
    caller_arrived: Notify,
}

impl Runtime {
    pub(crate) fn start() -> io::Result<Runtime> {
        let running = Arc::new(Running {
            tokio: Some(Builder::new_current_thread().enable_all().build()?),
            caller_arrived: Notify::new(),
        });
        let closed = CancellationToken::new();
        let runtime = Runtime {
            running: Arc::downgrade(&running),
            closed: closed.clone(),
        };
        let thread = std::thread::Builder::new().name("nezha".into());
        thread.spawn(move || running.serve_between_calls(&closed))?;
        Ok(runtime)
    }

    /// Runs a future on this thread. Returns `None` if the runtime has ended.
    pub(crate) fn block_on<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let running = self.running.upgrade()?;
        running.caller_arrived.notify_one();
        Some(running.tokio().block_on(future))
    }

    /// Runs a future in the background. Drops it if the runtime has ended.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<JoinHandle<T>> {
        Some(self.running.upgrade()?.tokio().spawn(future))
    }
}

impl Drop for Runtime {
    fn drop(&mut self) {
        self.closed.cancel();
    }
}

impl Running {
    fn tokio(&self) -> &tokio::runtime::Runtime {
        self.tokio.as_ref().expect("the runtime is not being dropped")
    }

    fn serve_between_calls(&self, closed: &CancellationToken) {
        let next_caller = || closed.run_until_cancelled(self.caller_arrived.notified());
        while self.tokio().block_on(next_caller()).is_some() {
            std::thread::sleep(STAND_BACK);
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // A plain drop would wait for name lookups, which can hang.
        if let Some(tokio) = self.tokio.take() {
            tokio.shutdown_background();
        }
    }
}
