//! Measures what this process writes to disk, and attributes it to the log, the index and GC.
//!
//! The figures come from the kernel, because our own counters would miss the largest cost of small puts:
//! every sync writes whole blocks. Linux keeps these counts per thread, and both the log and RocksDB write
//! from threads of their own, so the thread's name tells who wrote.

use std::fs;
use std::path::Path;

use nezha_raft::metrics::LOG_ENTRY_BYTES;

/// The bytes written since the process started, by cause.
#[derive(Debug, Default)]
pub(crate) struct DiskWrites {
    /// Log entries: keys, values and their headers.
    pub log: u64,
    /// Everything else that the log writer wrote, mainly partly filled blocks and zeros ahead of the log.
    pub padding: u64,
    /// RocksDB's flushes and compactions.
    pub index: u64,
    /// The remainder, because GC's threads exit with their jobs and take their counts along. It also includes
    /// received snapshots, and the process's own log messages if they go to a file.
    pub gc: u64,
}

impl DiskWrites {
    /// Reads the kernel's counters; `None` if they are missing or incomplete. Never waits for a disk.
    pub fn measure() -> Option<Self> {
        let (mut log_writer, mut index) = (0, 0);
        for thread in fs::read_dir("/proc/self/task").ok()?.flatten() {
            let thread = thread.path();
            let sum = match fs::read_to_string(thread.join("comm")).as_deref() {
                Ok("log-writer\n") => &mut log_writer,
                Ok(name) if name.starts_with("rocksdb:") => &mut index,
                _ => continue,
            };
            *sum += written_by(&thread)?;
        }
        if !includes_log(&log_writer) {
            return None;
        }
        // An entry is counted when it is queued, slightly before it is written.
        let log = LOG_ENTRY_BYTES.get().min(log_writer);
        Some(Self {
            log,
            padding: log_writer - log,
            index,
            gc: written_bytes()?.saturating_sub(log_writer + index),
        })
    }
}

/// Returns the bytes that this process has written to disk. The kernel does not count writes to a tmpfs.
pub(crate) fn written_bytes() -> Option<u64> {
    written_by(Path::new("/proc/self"))
}

/// Whether the kernel's count of `written` bytes includes the log. Every entry is written at least once, so a
/// count far below their size means that the kernel misses writes.
pub(crate) fn includes_log(written: &u64) -> bool {
    *written >= LOG_ENTRY_BYTES.get() / 2
}

/// Reads the counter of a process or thread from its directory in /proc.
fn written_by(dir: &Path) -> Option<u64> {
    let counters = fs::read_to_string(dir.join("io")).ok()?;
    let mut lines = counters.lines();
    lines.find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok())
}
