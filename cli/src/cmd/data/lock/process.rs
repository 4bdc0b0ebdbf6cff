//! The command that runs under the lock, and the signals that kvctl forwards to it.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::signal::unix::{self, SignalKind};

use crate::error::CliError;
use crate::password::PASSWORD_VARIABLE;

/// Receives SIGINT and SIGTERM, which then no longer end kvctl.
pub struct Signals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
}

impl Signals {
    pub fn new() -> Result<Signals, CliError> {
        let handle = |kind| nezha_support::signals::listen(kind).map_err(CliError::io("handle signals"));
        Ok(Signals {
            interrupt: handle(SignalKind::interrupt())?,
            terminate: handle(SignalKind::terminate())?,
        })
    }

    pub async fn next(&mut self) -> Signal {
        tokio::select! {
            _ = self.interrupt.recv() => Signal::INT,
            _ = self.terminate.recv() => Signal::TERM,
        }
    }
}

/// A child process with the standard streams of kvctl.
pub struct Process {
    child: Child,
    /// Its own process group, if it has one.
    group: Option<Pid>,
}

impl Process {
    /// Starts a program. `command` must not be empty.
    pub fn spawn(command: &[OsString], variables: [(&str, String); 2]) -> Result<Process, CliError> {
        let mut builder = Command::new(&command[0]);
        builder.args(&command[1..]).envs(variables);
        builder.env_remove(PASSWORD_VARIABLE);
        // Signals to a group also reach the children of a script. But only the group of kvctl can read from
        // its terminal.
        let has_group = OpenOptions::new().read(true).open("/dev/tty").is_err();
        if has_group {
            builder.process_group(0);
        }
        let child = builder.spawn();
        let child = child.map_err(CliError::io(format!("run {}", command[0].display())))?;
        let group = pid(&child).filter(|_| has_group);
        Ok(Process { child, group })
    }

    pub async fn wait(&mut self) -> Result<ExitStatus, CliError> {
        let status = self.child.wait().await;
        status.map_err(CliError::io("wait for the command"))
    }

    /// Sends a signal. Has no effect if the processes have exited.
    pub fn signal(&self, signal: Signal) {
        if let Some(group) = self.group {
            let _ = kill_process_group(group, signal);
        } else if let Some(pid) = pid(&self.child) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Sends SIGTERM. Sends SIGKILL after `grace_period`, or to the rest of the group when the process has
    /// exited.
    pub async fn terminate(&mut self, grace_period: Duration) -> Result<ExitStatus, CliError> {
        self.signal(Signal::TERM);
        let _ = tokio::time::timeout(grace_period, self.wait()).await;
        self.signal(Signal::KILL);
        self.wait().await
    }
}

/// Returns `None` after the child was reaped.
fn pid(child: &Child) -> Option<Pid> {
    Pid::from_raw(child.id()?.cast_signed())
}
