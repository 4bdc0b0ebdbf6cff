//! Progress messages on stderr; on a terminal, also a status line that is updated every second.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::workload::Recorder;
use parking_lot::Mutex;

/// Output of a run.
#[derive(Clone)]
pub struct Console {
    quiet: bool,
    terminal: bool,
    /// Held while a line is written.
    writing: Arc<Mutex<()>>,
}

/// The status line; removed when dropped.
pub struct StatusLine {
    stop: Arc<AtomicBool>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl Console {
    /// Creates a console; `quiet` suppresses all output.
    pub fn new(quiet: bool) -> Console {
        Console {
            quiet,
            terminal: std::io::stderr().is_terminal(),
            writing: Arc::default(),
        }
    }

    /// Writes a line to stderr, unless the console is quiet.
    pub fn say(&self, text: &str) {
        if !self.quiet {
            self.write(&format!("{}{text}\n", self.clear()));
        }
    }

    /// Starts the status line.
    pub fn progress(&self, recorder: Arc<Recorder>) -> StatusLine {
        let stop = Arc::new(AtomicBool::new(false));
        if self.quiet || !self.terminal {
            return StatusLine { stop, thread: None };
        }
        let console = self.clone();
        let stopped = stop.clone();
        let thread = std::thread::spawn(move || {
            let mut before = 0;
            while !stopped.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_secs(1));
                let counts = recorder.counts();
                let [ok, fail, unknown] =
                    [&counts.ok, &counts.fail, &counts.unknown].map(|count| count.load(Ordering::Relaxed));
                let all = ok + fail + unknown;
                let seconds = recorder.now() / 1_000_000_000;
                let faults = recorder.active_faults().join(" ");
                let clear = console.clear();
                console.write(&format!(
                    "{clear}{seconds:4} s  {:5} ops/s  ok {ok}  fail {fail}  unknown {unknown}  {faults}",
                    all - before
                ));
                before = all;
            }
            console.write(console.clear());
        });
        StatusLine {
            stop,
            thread: Some(thread),
        }
    }

    /// Control characters that erase the status line.
    fn clear(&self) -> &'static str {
        if self.terminal { "\r\x1b[K" } else { "" }
    }

    fn write(&self, text: &str) {
        let _whole = self.writing.lock();
        // A closed stderr must not end the run.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread only prints.
            let _ = thread.join();
        }
    }
}
