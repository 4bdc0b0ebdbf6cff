//! Signal handling for a node and for `kvd local`.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;

use nezha_support::signals::{block_stop_signals, listen};
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

/// The signals that stop a process gracefully.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
}

impl StopSignals {
    /// Installs the signal handlers, and unblocks the signals in this thread.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            quit: listen(SignalKind::quit())?,
        })
    }

    /// Waits for the next signal, and returns its name.
    pub async fn wait(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.quit.recv() => "SIGQUIT",
        }
    }
}

/// The names of the received stop signals. The channel is never closed.
pub type StopRequests = UnboundedReceiver<&'static str>;

static STOP_REQUESTED: AtomicBool = AtomicBool::new(false);

/// Whether a stop signal has arrived during [`handle_during`].
pub fn is_stop_requested() -> bool {
    STOP_REQUESTED.load(Ordering::Relaxed)
}

/// Handles the signals of a node while `body` runs. All existing threads must block the stop signals.
///
/// Only one thread receives the stop signals, and it ends with `body`. So a later signal stays pending, and
/// reaches the new program after an `exec`.
pub fn handle_during<T>(runtime: &Runtime, body: impl FnOnce(StopRequests) -> T) -> io::Result<T> {
    let _context = runtime.enter();
    ignore_others()?;
    let mut signals = StopSignals::listen()?;
    let (sender, requests) = unbounded_channel();
    runtime.spawn(async move {
        loop {
            let name = signals.wait().await;
            STOP_REQUESTED.store(true, Ordering::Relaxed);
            let _ = sender.send(name);
        }
    });
    let (running, ended) = mpsc::channel::<()>();
    let thread = std::thread::Builder::new().name("signals".to_owned());
    let thread = thread.spawn(move || ended.recv())?;
    block_stop_signals();
    let result = body(requests);
    drop(running);
    let _ = thread.join();
    Ok(result)
}

/// Ignores SIGHUP, SIGUSR1 and SIGUSR2, which would end the process by default.
fn ignore_others() -> io::Result<()> {
    for kind in [
        SignalKind::hangup(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ] {
        // The handler remains installed after the drop.
        drop(listen(kind)?);
    }
    Ok(())
}

/// Environment variable that tells a child process to exit when its parent does. It holds the parent's pid.
pub const SUPERVISED: &str = "KVD_SUPERVISED";

/// Stops this node when its parent `kvd local` exits: nodes without a supervisor would keep their ports.
pub fn die_with_parent() {
    let Ok(supervisor) = std::env::var(SUPERVISED) else {
        return;
    };
    let terminate = rustix::process::Signal::TERM;
    let mut result = rustix::process::set_parent_process_death_signal(Some(terminate));
    // The kernel sends no signal for a parent that has already exited.
    if std::os::unix::process::parent_id().to_string() != supervisor {
        result = rustix::process::kill_process(rustix::process::getpid(), terminate);
    }
    if result.is_err() {
        tracing::warn!(
            "cannot detect the end of the parent process; this node may continue to run without it"
        );
    }
}
