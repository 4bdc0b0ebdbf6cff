//! Runs blocking work on real threads in production, and on the simulator's single thread in a simulation.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::ControlFlow;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Runs before [`exit_process`] ends the process. The server sets it, to write its queued log lines.
pub static BEFORE_EXIT: OnceLock<fn()> = OnceLock::new();
/// May replace the code of [`Executor::exit`]. The node sets it, to report a lost data directory as the
/// cause.
pub static EXIT_CODE_OVERRIDE: OnceLock<fn() -> Option<i32>> = OnceLock::new();

/// Blocking work.
pub type Work = Box<dyn FnOnce() + Send>;
type AnyOutput = Box<dyn Any + Send>;

/// Blocking work that returned no result: it panicked, or the runtime stopped.
#[derive(Debug, Error)]
#[error("blocking work failed: {0}")]
pub struct JoinError(String);

/// Executor of a simulation, which runs everything on one thread.
pub trait SimulatedExecutor: Send + Sync {
    /// Schedules `work`, which does not call [`SimulatedExecutor::block_on`]. The future is ready when the
    /// simulated duration of the work has passed. The work also runs if the future is dropped.
    fn spawn_blocking(&self, work: Work) -> BoxFuture<'static, ()>;
    /// Schedules `work`, which may call [`SimulatedExecutor::block_on`].
    fn spawn_detached(&self, work: Work);
    /// Runs other work until `until` is ready. Called only within work that was passed to
    /// [`SimulatedExecutor::spawn_detached`].
    fn block_on(&self, until: BoxFuture<'static, ()>);
    /// Runs `step` repeatedly, until it returns `Break`.
    fn spawn_loop(&self, step: Box<dyn FnMut() -> ControlFlow<()> + Send>);
    /// May run other work. Called only within work that was passed to [`SimulatedExecutor::spawn_detached`].
    fn yield_now(&self);
    /// Returns the date and time of the simulated machine.
    fn wall_clock(&self) -> SystemTime;
    /// Ends the simulated process. Returns; its remaining work ends soon.
    fn exit(&self, code: i32);
}

/// Runs blocking work outside of the async workers. Cheap to clone.
#[derive(Clone, Default)]
pub struct Executor(Option<Arc<dyn SimulatedExecutor>>);

impl fmt::Debug for Executor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match &self.0 {
            None => "Executor",
            Some(_) => "SimulatedExecutor",
        })
    }
}

impl Executor {
    /// Creates the executor of a simulation.
    pub fn simulated(executor: Arc<dyn SimulatedExecutor>) -> Executor {
        Executor(Some(executor))
    }

    /// Whether this is the executor of a simulation.
    pub fn is_simulated(&self) -> bool {
        self.0.is_some()
    }

    /// Runs `work` on a blocking thread of the runtime, and returns a future of its result. The work starts
    /// immediately and completes even if the future is dropped.
    ///
    /// Errors: `work` panicked, or the runtime is shutting down.
    pub fn spawn_blocking<T, W>(
        &self,
        work: W,
    ) -> impl Future<Output = Result<T, JoinError>> + Send + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> T + Send + 'static,
    {
        let done = self.spawn_any(Box::new(|| Box::new(work())));
        done.map(|result| Ok(*result?.downcast().expect("the work has returned this type")))
    }

    /// Not generic, because tokio compiles much code for each type of task.
    fn spawn_any(
        &self,
        work: Box<dyn FnOnce() -> AnyOutput + Send>,
    ) -> BoxFuture<'static, Result<AnyOutput, JoinError>> {
        let Some(simulated) = &self.0 else {
            return tokio::task::spawn_blocking(work)
                .map_err(|error| JoinError(error.to_string()))
                .boxed();
        };
        let (done, result) = oneshot::channel();
        let elapsed = simulated.spawn_blocking(Box::new(move || {
            let _ = done.send(work());
        }));
        let result = elapsed.then(|()| result);
        result.map_err(|error| JoinError(error.to_string())).boxed()
    }

    /// Runs `work` on a blocking thread of the runtime. It may call [`Executor::block_on`].
    pub fn spawn_detached(&self, work: impl FnOnce() + Send + 'static) {
        match &self.0 {
            None => drop(tokio::task::spawn_blocking(work)),
            Some(simulated) => simulated.spawn_detached(Box::new(work)),
        }
    }

    /// Runs `work` on a new thread. It may call [`Executor::sleep`].
    ///
    /// Errors: the system has no thread.
    pub fn spawn_thread(&self, name: &str, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
        match &self.0 {
            None => std::thread::Builder::new()
                .name(name.to_owned())
                .spawn(work)
                .map(drop),
            Some(simulated) => {
                simulated.spawn_detached(Box::new(work));
                Ok(())
            }
        }
    }

    /// Runs a loop on a new thread. `whole` is the complete loop; a simulation calls `step` instead, one
    /// round that never waits for work.
    ///
    /// Errors: the system has no thread.
    pub fn spawn_loop<S: Send + 'static>(
        &self,
        name: &str,
        mut state: S,
        whole: impl FnOnce(S) + Send + 'static,
        mut step: impl FnMut(&mut S) -> ControlFlow<()> + Send + 'static,
    ) -> io::Result<Option<JoinHandle<()>>> {
        let Some(simulated) = &self.0 else {
            let thread = std::thread::Builder::new().name(name.to_owned());
            return thread.spawn(move || whole(state)).map(Some);
        };
        simulated.spawn_loop(Box::new(move || step(&mut state)));
        Ok(None)
    }

    /// Waits for `until`, within work that was passed to [`Executor::spawn_detached`]. Blocking.
    pub fn block_on<T: Send + 'static>(&self, until: impl Future<Output = T> + Send + 'static) -> T {
        let Some(simulated) = &self.0 else {
            return Handle::current().block_on(until);
        };
        let slot = Arc::new(Mutex::new(None));
        let filled = slot.clone();
        simulated.block_on(
            async move {
                let value = until.await;
                *filled.lock() = Some(value);
            }
            .boxed(),
        );
        let mut slot = slot.lock();
        slot.take().expect("the future has completed")
    }

    /// Sleeps, within work that was passed to [`Executor::spawn_thread`]. Blocking.
    pub fn sleep(&self, duration: Duration) {
        match &self.0 {
            None => std::thread::sleep(duration),
            Some(simulated) => simulated.block_on(tokio::time::sleep(duration).boxed()),
        }
    }

    /// Lets a simulation run other work, within work that was passed to [`Executor::spawn_thread`]. Otherwise
    /// does nothing.
    pub fn yield_now(&self) {
        if let Some(simulated) = &self.0 {
            simulated.yield_now();
        }
    }

    /// Returns the time of this machine in milliseconds since 1970.
    pub fn clock_ms(&self) -> u64 {
        let now = self
            .0
            .as_ref()
            .map_or_else(SystemTime::now, |simulated| simulated.wall_clock());
        let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH);
        since_1970.map_or(0, |time| time.as_millis() as u64)
    }

    /// Returns how long this machine has been suspended since it booted. An `Instant` does not count that
    /// time.
    pub fn suspended(&self) -> Duration {
        if self.is_simulated() {
            return Duration::ZERO;
        }
        let [with_sleep, awake] = [ClockId::Boottime, ClockId::Monotonic].map(clock_gettime);
        Duration::try_from(with_sleep - awake).unwrap_or_default()
    }

    /// Calls [`exit_process`]. In a simulation, returns and ends the node soon.
    pub fn exit(&self, code: i32) {
        match &self.0 {
            None => exit_process(EXIT_CODE_OVERRIDE.get().and_then(|run| run()).unwrap_or(code)),
            Some(simulated) => simulated.exit(code),
        }
    }
}

/// Runs [`BEFORE_EXIT`], and ends the process with `_exit`, which runs no destructors or exit handlers. Does
/// not flush stdout.
///
/// `std::process::exit` would destroy RocksDB's static objects, and so crash the threads that still use them.
pub fn exit_process(code: i32) -> ! {
    BEFORE_EXIT.get().inspect(|run| run());
    // An instrumented program writes its profile in an exit handler: see `deploy/package/optimize.py`.
    if std::env::var_os("NEZHA_WRITE_PROFILE").is_some() {
        std::process::exit(code);
    }
    signal_hook::low_level::exit(code)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[tokio::test]
    async fn work_starts_before_its_future_is_polled() {
        let (started, notified) = channel();
        let work = Executor::default().spawn_blocking(move || started.send(()).is_ok());
        notified.recv_timeout(Duration::from_secs(60)).unwrap();
        assert!(work.await.unwrap());
        let lost = Executor::default()
            .spawn_blocking(|| panic!("expected by this test"))
            .await;
        assert!(lost.is_err());
    }

    #[tokio::test]
    async fn work_may_wait_for_a_future() {
        let executor = Executor::default();
        let (done, result) = oneshot::channel();
        let (sender, receiver) = oneshot::channel::<u32>();
        let inside = executor.clone();
        executor.spawn_detached(move || {
            let _ = done.send(inside.block_on(receiver));
        });
        sender.send(7).unwrap();
        assert_eq!(result.await.unwrap().unwrap(), 7);
    }
}
