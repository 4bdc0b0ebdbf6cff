//! A process of the cluster: start, signals, exit code, memory and log.

use std::fs::OpenOptions;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

/// A started process. Killed when dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
    /// Length of the log before the start, in bytes.
    log_offset: usize,
}

impl Process {
    /// Starts `program` in the namespaces of the calling thread and appends its output to `log`.
    pub fn start(program: &Path, args: &[String], env: &[(String, String)], log: &Path) -> Result<Process> {
        let out = OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("cannot open the log file {}", log.display()))?;
        let err = out.try_clone().context("cannot clone a file descriptor")?;
        let log_offset = out.metadata().context("cannot stat the log file")?.len() as usize;
        let child = Command::new(program)
            .args(args)
            .envs(env.iter().map(|(k, v)| (k, v)))
            .env_remove("NEZHA_SEED")
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .with_context(|| format!("cannot start {}", program.display()))?;
        Ok(Process {
            child,
            log: log.to_path_buf(),
            log_offset,
        })
    }

    /// Returns the process id. Another process may reuse it after the exit.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. Has no effect if the process has exited.
    pub fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.child.id() as i32) {
            // The process was not reaped yet, so its id cannot be reused.
            let _ = kill_process(pid, signal);
        }
        // On a busy machine, the other threads continue until the thread that receives the signal is
        // scheduled.
        while signal == Signal::STOP && is_running(self.pid()) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits until the process handles `signal` or has exited.
    ///
    /// Errors: a timeout, with the end of the log.
    pub fn wait_for_handler(&mut self, signal: Signal, patience: Duration) -> Result<()> {
        let started = Instant::now();
        while self.exited()?.is_none() && !has_handler(self.pid(), signal) {
            if started.elapsed() > patience {
                bail!(
                    "timeout after {patience:?}: no handler for {signal:?}; end of the log:\n{}",
                    self.log_tail(40)
                );
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Sends SIGKILL and waits for the exit.
    pub fn kill(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::KILL);
        self.child.wait().context("cannot wait for a killed process")
    }

    /// The exit status, if it has exited.
    pub fn exited(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("cannot get the exit status")
    }

    /// Waits for the exit.
    ///
    /// Errors: a timeout, with the end of the log.
    pub fn wait(&mut self, patience: Duration) -> Result<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.exited()? {
                return Ok(status);
            }
            if started.elapsed() > patience {
                bail!(
                    "still running after {patience:?}; end of the log:\n{}",
                    self.log_tail(40)
                );
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for the exit and returns the exit code.
    ///
    /// Errors: a timeout, or a signal ended the process; with the end of the log.
    pub fn exit_code(&mut self, patience: Duration) -> Result<i32> {
        let status = self.wait(patience)?;
        status.code().with_context(|| {
            format!(
                "ended by signal {:?}, without an exit code; end of the log:\n{}",
                status.signal(),
                self.log_tail(40)
            )
        })
    }

    /// Resident memory, in bytes.
    pub fn resident_bytes(&self) -> Result<u64> {
        self.memory("VmRSS:")
    }

    /// Resident memory without mapped files, in bytes.
    pub fn anonymous_bytes(&self) -> Result<u64> {
        self.memory("RssAnon:")
    }

    /// Peak resident memory since the start or the last [`Process::reset_peak`], in bytes.
    pub fn peak_resident_bytes(&self) -> Result<u64> {
        self.memory("VmHWM:")
    }

    /// Resets the peak to the current resident memory.
    pub fn reset_peak(&self) -> Result<()> {
        std::fs::write(format!("/proc/{}/clear_refs", self.pid()), "5")
            .context("cannot reset the peak memory of a process; this needs root")
    }

    fn memory(&self, name: &str) -> Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))
            .context("cannot read the memory of a process")?;
        let kib: u64 = status
            .lines()
            .find(|line| line.starts_with(name))
            .and_then(|line| line.split_whitespace().nth(1))
            .and_then(|number| number.parse().ok())
            .with_context(|| format!("/proc has no {name}"))?;
        Ok(kib << 10)
    }

    /// Returns the content of the log file, including the lines of earlier processes.
    pub fn log(&self) -> String {
        log_of(&self.log)
    }

    /// Whether this process has logged `text`. The lines of earlier processes do not count.
    pub fn has_logged(&self, text: &str) -> bool {
        let log = self.log();
        log[log.floor_char_boundary(self.log_offset)..].contains(text)
    }

    /// The last `lines` of the log.
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log, lines)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        let _ = self.child.wait();
    }
}

/// Whether a thread of the process may still run code after SIGSTOP.
fn is_running(pid: u32) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    threads.into_iter().any(|thread| {
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        // The name may contain brackets too. A thread in state `D` waits for a disk and stops right
        // afterwards.
        let state = stat.rsplit_once(") ").and_then(|(_, rest)| rest.chars().next());
        matches!(state, Some('R' | 'S'))
    })
}

/// Content of a log file; empty if it does not exist or is a device.
pub fn log_of(path: &Path) -> String {
    if !path.is_file() {
        return String::new();
    }
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

/// The last `lines` of a file.
pub fn tail(path: &Path, lines: usize) -> String {
    let text = log_of(path);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Whether a process has a handler for `signal`, from the mask `SigCgt` in /proc.
fn has_handler(pid: u32, signal: Signal) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigCgt:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_waits_for_its_handler() {
        let dir = tempfile::tempdir().unwrap();
        // Dash handles SIGTERM only after the trap is set.
        let script = "sleep 0.3; trap 'exit 7' TERM; while :; do sleep 0.05; done".to_owned();
        let args = ["-c".to_owned(), script];
        let mut process = Process::start(Path::new("/bin/sh"), &args, &[], &dir.path().join("log")).unwrap();
        process
            .wait_for_handler(Signal::TERM, Duration::from_secs(10))
            .unwrap();
        process.signal(Signal::TERM);
        assert_eq!(process.exit_code(Duration::from_secs(10)).unwrap(), 7);
    }
}
