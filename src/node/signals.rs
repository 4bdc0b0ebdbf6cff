//! Signal handling of a node and of `kvd local`.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// The signals that stop a process gracefully.
pub struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
    quit: Signal,
}

impl StopSignals {
    /// Installs the signal handlers.
    pub fn listen() -> io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            quit: signal(SignalKind::quit())?,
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

/// Ignores SIGHUP, SIGUSR1 and SIGUSR2, which would end the process by default.
pub fn ignore_others() -> io::Result<()> {
    for kind in [
        SignalKind::hangup(),
        SignalKind::user_defined1(),
        SignalKind::user_defined2(),
    ] {
        // The handler remains installed after the drop.
        drop(signal(kind)?);
    }
    Ok(())
}

/// Environment variable set for child processes: they end when their parent does.
pub const SUPERVISED: &str = "KVD_SUPERVISED";

/// Ends this process when its parent `kvd local` ends: nodes without a supervisor would keep their ports.
pub fn die_with_parent() {
    if std::env::var_os(SUPERVISED).is_none() {
        return;
    }
    let parent = rustix::process::getppid();
    let asked = rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::TERM));
    // The parent may have ended before the call.
    if asked.is_err() || rustix::process::getppid() != parent {
        tracing::warn!(
            "cannot detect the end of the parent process; this node may continue to run without it"
        );
    }
}
