//! Log-writer thread: writes all queued entries as one group, syncs once, and notifies the waiting tasks.

use std::collections::VecDeque;
use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nezha_vlog::{Error, Log, Seq, Writer};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::write_stages::{first_with, push};
use crate::env::Executor;
use crate::metrics::LOG_SYNC_SECONDS;

/// Exit code after a failed write or sync of the log (I7).
pub const EXIT_LOG_FAILED: i32 = 11;

/// Number and total duration of the log's groups since the start of the process.
#[derive(Debug, Default)]
pub struct GroupTimes {
    groups: AtomicU64,
    nanos: AtomicU64,
    /// Start and end of the last groups.
    recent: Mutex<VecDeque<(Instant, Instant)>>,
}

impl GroupTimes {
    pub(super) fn record(&self, took: Duration) {
        let ended = Instant::now();
        push(&mut self.recent.lock(), (ended - took, ended));
        LOG_SYNC_SECONDS.observe(took.as_secs_f64());
        let nanos = u64::try_from(took.as_nanos()).unwrap_or(u64::MAX);
        self.nanos.fetch_add(nanos, Ordering::Relaxed);
        self.groups.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns when the writer began to write the group that was durable at `durable`; `None` if it is too old.
    pub(super) fn start_of(&self, durable: Instant) -> Option<Instant> {
        let recent = self.recent.lock();
        first_with(&recent, |(_, ended)| *ended >= durable).map(|(started, _)| *started)
    }

    /// Returns the number of groups and the sum of their durations in nanoseconds. The two values may differ by one
    /// group.
    pub fn sums(&self) -> (u64, u64) {
        (
            self.groups.load(Ordering::Relaxed),
            self.nanos.load(Ordering::Relaxed),
        )
    }
}

/// Handle of the log-writer thread.
pub struct LogWriter {
    durable: watch::Receiver<Seq>,
    times: Arc<GroupTimes>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the thread.
    ///
    /// After a failed write or sync, the log is poisoned and the process exits immediately with [`EXIT_LOG_FAILED`].
    /// Entries that were not synced must not be acknowledged, and RocksDB's destructor, which would flush, must not run
    /// (I7).
    pub fn spawn(log: &Log, mut writer: Writer, executor: &Executor) -> io::Result<Self> {
        writer.on_disk_full(|error| match error {
            Some(error) => tracing::warn!(error, "disk full: the log waits for free space"),
            None => tracing::info!("disk has free space again: the log continues"),
        });
        let (tx, durable) = watch::channel(log.durable_seq());
        let times = Arc::new(GroupTimes::default());
        let (run_times, step_times) = (times.clone(), times.clone());
        let (run_tx, run_executor, step_executor) = (tx.clone(), executor.clone(), executor.clone());
        let run = move |writer: Writer| {
            let result = writer.run(|seq, took| {
                run_times.record(took);
                run_tx.send_replace(seq);
            });
            if let Err(error) = result {
                exit_failed(&run_executor, &error);
            }
        };
        let mut last_group = Instant::now();
        let step = move |writer: &mut Writer| {
            let begun = Instant::now();
            let is_idle = begun - last_group >= writer.options().idle_wait;
            match if is_idle { writer.flush() } else { writer.step() } {
                Ok(Some(seq)) => {
                    last_group = Instant::now();
                    step_times.record(last_group - begun);
                    tx.send_replace(seq);
                }
                Ok(None) => {}
                Err(error) => {
                    exit_failed(&step_executor, &error);
                    return ControlFlow::Break(());
                }
            }
            ControlFlow::Continue(())
        };
        let thread = executor.spawn_loop("log-writer", writer, run, step)?;
        Ok(Self {
            durable,
            times,
            thread,
        })
    }

    /// Returns a watch of the highest durable submission sequence.
    pub fn durable(&self) -> watch::Receiver<Seq> {
        self.durable.clone()
    }

    /// Returns the durations of the groups.
    pub fn times(&self) -> Arc<GroupTimes> {
        self.times.clone()
    }

    /// Waits until the thread ends after [`Log::close`]. Blocking: until all queued entries are durable.
    pub fn join(mut self) {
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("log-writer thread panicked");
        }
    }
}

fn exit_failed(executor: &Executor, error: &Error) {
    tracing::error!(%error, "writing the log failed, stopping the process");
    executor.exit(EXIT_LOG_FAILED);
}

/// Converts an error of the log for openraft.
pub(crate) fn to_io(error: Error) -> io::Error {
    io::Error::other(error)
}
