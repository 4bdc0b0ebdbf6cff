//! Writes the audit log on its own thread. It never delays a call: it counts the lines that it cannot write.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::metrics::AUDIT_LINES_DROPPED;

/// Maximum size of the lines that wait for the thread, in bytes. Half of it is reserved for [`Class::Admin`].
const QUEUE_BYTES_MAX: usize = 32 << 20;
/// Maximum number of lines of [`Class::RateLimited`] for each source in each [`WINDOW`].
const SOURCE_LINES_MAX: u32 = 6_000;
const WINDOW: Duration = Duration::from_secs(60);
/// Time for which lines are collected after each write.
const WRITE_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum time to write the queued lines when the member stops.
const FLUSH_WAIT: Duration = Duration::from_secs(2);

/// Decides which lines are dropped first.
#[derive(PartialEq)]
pub enum Class {
    /// An administrative call that was allowed.
    Admin,
    /// A write that was allowed.
    Write,
    /// A login or a refusal, with its source. Any client can cause them, and must not fill the disk.
    RateLimited(String),
}

/// The audit log of a member.
pub struct AuditLog {
    lines: mpsc::Sender<String>,
    queued_bytes: Arc<AtomicUsize>,
    /// The start of the current window, and the number of lines of each source in it.
    window: Mutex<(Instant, BTreeMap<String, u32>)>,
}

fn open(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).mode(0o600).open(path)
}

/// Appends all of `text`, or nothing. Opens the file each time, so that logrotate needs no signal.
fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = open(path)?;
    let len = file.metadata()?.len();
    file.write_all(text.as_bytes()).inspect_err(|_| {
        // Half a line would make the next one unreadable too.
        let _ = file.set_len(len);
    })
}

impl AuditLog {
    /// Starts the thread. Errors: the file cannot be opened.
    pub fn start(path: &Path) -> io::Result<Self> {
        open(path)?;
        LazyLock::force(&AUDIT_LINES_DROPPED);
        let ((lines, queue), queued_bytes) = (mpsc::channel::<String>(), Arc::<AtomicUsize>::default());
        let (path, queued) = (path.to_owned(), queued_bytes.clone());
        std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || {
                while let Ok(mut text) = queue.recv() {
                    text.extend(queue.try_iter());
                    if let Err(error) = append(&path, &text) {
                        AUDIT_LINES_DROPPED.inc_by(text.lines().count() as u64);
                        tracing::error!(file = %path.display(), %error, "writing the audit log failed");
                    }
                    queued.fetch_sub(text.len(), Ordering::Relaxed);
                    std::thread::sleep(WRITE_INTERVAL);
                }
            })?;
        Ok(Self {
            lines,
            queued_bytes,
            window: Mutex::new((Instant::now(), BTreeMap::new())),
        })
    }

    /// Queues the result of `line`, or counts it as dropped.
    pub fn record(&self, class: Class, line: impl FnOnce() -> serde_json::Value) {
        let bytes_max = QUEUE_BYTES_MAX / if class == Class::Admin { 1 } else { 2 };
        if self.queued_bytes.load(Ordering::Relaxed) >= bytes_max || !self.is_within_rate(class) {
            return AUDIT_LINES_DROPPED.inc();
        }
        let line = format!("{}\n", line());
        self.queued_bytes.fetch_add(line.len(), Ordering::Relaxed);
        let _ = self.lines.send(line);
    }

    fn is_within_rate(&self, class: Class) -> bool {
        let Class::RateLimited(source) = class else {
            return true;
        };
        let mut window = self.window.lock();
        if window.0.elapsed() >= WINDOW {
            *window = (Instant::now(), BTreeMap::new());
        }
        let lines = window.1.entry(source).or_default();
        *lines += 1;
        *lines <= SOURCE_LINES_MAX
    }

    /// Waits until the queued lines are written, for at most [`FLUSH_WAIT`].
    pub async fn flush(&self) {
        let started = Instant::now();
        while self.queued_bytes.load(Ordering::Relaxed) > 0 && started.elapsed() < FLUSH_WAIT {
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
}
