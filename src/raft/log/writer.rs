//! Log-writer thread: writes all queued entries as one group, syncs once, and notifies the waiting tasks.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Instant;

use nezha_vlog::{Error, Log, Seq, Writer};
use tokio::sync::watch;

use crate::log::sync_monitor::SyncMonitor;
use crate::log::write_stages::GroupTimes;
use nezha_store::Executor;

/// Exit code after a failed write or sync of the log (I7).
pub const EXIT_LOG_FAILED: i32 = 11;

/// Handle of the log-writer thread.
pub struct LogWriter {
    durable: watch::Receiver<Seq>,
    times: Arc<GroupTimes>,
    thread: Option<JoinHandle<()>>,
}

impl LogWriter {
    /// Starts the thread.
    ///
    /// After a failed write or sync, the log is poisoned and the process exits immediately with
    /// [`EXIT_LOG_FAILED`]. Entries that were not synced must not be acknowledged, and RocksDB's destructor,
    /// which would flush, must not run (I7).
    pub fn spawn(
        log: &Log,
        mut writer: Writer,
        executor: &Executor,
        syncs: Arc<SyncMonitor>,
    ) -> io::Result<Self> {
        writer.on_disk_full(|error| match error {
            Some(error) => tracing::warn!(error, "disk full: the log waits for free space"),
            None => tracing::info!("disk has free space again: the log continues"),
        });
        let extra_syncs = syncs.clone();
        writer.on_extra_sync(move || extra_syncs.synced_extra());
        let (tx, durable) = watch::channel(log.durable_seq());
        let times = Arc::new(GroupTimes::default());
        let run_times = times.clone();
        let step_times = times.clone();
        let run_syncs = syncs.clone();
        let run_tx = tx.clone();
        let run_executor = executor.clone();
        let step_executor = executor.clone();
        let run = move |writer: Writer| {
            let result = writer.run(|seq, took| {
                run_times.record(took);
                run_syncs.synced(seq);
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
                    syncs.synced(seq);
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
