//! Where handlers read value files and scan the index: on thread pools, or in turns on the async workers.

use std::sync::Arc;

use nezha_api::errors::{self, CallError, Reason};
use nezha_connection::memory::{Limit, Slot};
use nezha_store::index::IndexError;
use nezha_store::{PinRevoked, ReadTier, StoreError, StoreReader};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Code;

use crate::gate::call_context::CallContext;
use crate::node_state::Responder;

/// Maximum number of threads in each pool; further reads wait in order.
const THREADS_MAX: usize = 64;
/// Maximum number of [steps](Steps) that may be ready to run, per async worker. Each can take a few
/// milliseconds, and Raft's tasks queue behind them.
const TURNS_PER_WORKER: usize = 4;

/// Returns the error for a call whose reader has lost its pin: SCAN_EXPIRED.
pub fn revoked_error(call: &CallContext) -> CallError {
    let text = format!("{}: {PinRevoked}", call.account.accountant().node);
    if call.dialect.retries_only_unavailable {
        errors::plain(Code::Unavailable, text)
    } else {
        errors::refused(Reason::ScanExpired, &text)
    }
}

/// Runs reads on blocking threads.
pub struct Readers {
    responder: Arc<Responder>,
    store: Arc<StoreReader>,
    /// The first read of each connection or user uses a separate pool, so that it waits behind few others.
    pools: [Arc<Semaphore>; 2],
    turns: Semaphore,
}

/// Permission to run one step on the async worker. Drop it before waiting for anything.
struct Turn<'a> {
    _own: Slot,
    _shared: SemaphorePermit<'a>,
}

/// Runs the steps of a read of many keys: on the async worker while they find everything in memory, and on
/// blocking threads from the first miss on.
pub(crate) struct Steps {
    readers: Arc<Readers>,
    needs_thread: bool,
    has_own_thread: bool,
}

impl Steps {
    /// For a read that shares the pools, and ends at its deadline or when it loses its pin.
    pub(crate) fn pooled(readers: &Arc<Readers>) -> Self {
        Self {
            readers: readers.clone(),
            needs_thread: false,
            has_own_thread: false,
        }
    }

    /// For a scan, which has reserved its thread: its long steps must not delay gets.
    pub(crate) fn reserved(readers: &Arc<Readers>) -> Self {
        Self {
            has_own_thread: true,
            ..Self::pooled(readers)
        }
    }

    /// Runs `step`, and returns `state` with its result. After `WouldBlock`, `step` runs again on a thread.
    /// The thread continues if the client disconnects, so `state` must own the permits for what it reads.
    pub(crate) async fn run<S: Send + 'static, T: Send + 'static>(
        &mut self,
        call: &CallContext,
        mut state: S,
        step: impl Fn(&mut S, ReadTier<'_>) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<(S, T), CallError> {
        let readers = &self.readers;
        let failed = |error| readers.responder.store_error(&error);
        if !self.needs_thread
            && let Some(_turn) = readers.turn(call).await
        {
            match step(&mut state, ReadTier::Memory) {
                Err(StoreError::Index(IndexError::WouldBlock)) => {}
                result => return Ok((state, result.map_err(failed)?)),
            }
        }
        self.needs_thread = true;
        let step = move |is_canceled: &dyn Fn() -> bool| {
            step(&mut state, ReadTier::Disk(is_canceled)).map(|result| (state, result))
        };
        let result = if self.has_own_thread {
            readers.run_reserved(step).await
        } else {
            readers.run_cancelable(call, step).await
        };
        result?.map_err(failed)
    }
}

impl Readers {
    pub(crate) fn new(responder: Arc<Responder>, store: Arc<StoreReader>) -> Self {
        let pools = [(); 2].map(|()| Arc::new(Semaphore::new(THREADS_MAX)));
        Self {
            responder,
            store,
            pools,
            turns: Semaphore::new(TURNS_PER_WORKER * Handle::current().metrics().num_workers()),
        }
    }

    /// Waits for a [`Turn`]. Returns `None` if the caller's connection or user already has its maximum of
    /// reads, so that a flood goes to the threads instead.
    async fn turn(&self, call: &CallContext) -> Option<Turn<'_>> {
        let own = call
            .user_limits(self.store.system().auth())
            .try_acquire(Limit::Readers, 1)?;
        let shared = self.turns.acquire().await.ok()?;
        // Without this, no two steps would ever compete for a turn, and all of them would be ready at once.
        tokio::task::yield_now().await;
        Some(Turn {
            _own: own,
            _shared: shared,
        })
    }

    /// Runs `read` on a blocking thread, when one is free. Errors: TIMED_OUT.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let slots = async {
            let own = call
                .user_limits(self.store.system().auth())
                .acquire(Limit::Readers, 1)
                .await;
            let pool = self.pools[usize::from(own.is_only())].clone();
            (own, pool.acquire_owned().await)
        };
        let slots = call.wait_for("a free reader thread", slots).await?;
        self.spawn(move || {
            let _slots = slots;
            read()
        })
        .await
    }

    async fn spawn<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let failed = |e| {
            errors::internal(
                &self.responder.name,
                &format!("the reader thread failed: {e}"),
                false,
            )
        };
        self.store.executor().spawn_blocking(read).await.map_err(failed)
    }

    /// Like [`Readers::run_cancelable`], but outside of the pools, and without a deadline or a pin.
    pub(crate) async fn run_reserved<T: Send + 'static>(
        &self,
        read: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        self.spawn(move || read(&|| waiting.strong_count() == 0)).await
    }

    /// Like [`Readers::run`], for a long read: ends at the deadline, or when it loses its pin. `read`
    /// receives a function that returns true when the caller no longer waits.
    pub(crate) async fn run_cancelable<T: Send + 'static>(
        &self,
        call: &CallContext,
        read: impl FnOnce(&dyn Fn() -> bool) -> T + Send + 'static,
    ) -> Result<T, CallError> {
        let caller = Arc::new(());
        let waiting = Arc::downgrade(&caller);
        let pin = self.store.reader_pins().register("range");
        let handle = pin.handle();
        let read = self.run(call, move || {
            let _pin = pin;
            read(&|| waiting.strong_count() == 0)
        });
        let read = call.wait_for("the keys to be read", handle.unless_revoked(read));
        // Boxed, because each wrapper would add a copy of the future to the memory of each call.
        Box::pin(read).await?.map_err(|_| revoked_error(call))?
    }
}
