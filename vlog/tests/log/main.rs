//! Tests of the log's public interface, on real files and on a file system that simulates crashes.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "the lints' exceptions for tests do not reach helpers; a failed unwrap is a failed test"
)]

mod basics;
mod concurrency;
mod contradictions;
mod corruption_sweep;
mod crash_model;
mod durable_mark;
mod full_disk;
mod golden;
mod group_commit;
mod harness;
mod lost_sectors;
mod prepared;
mod random_bytes;

use nezha_vlog::{Command, Entry, LogId, Payload};

/// An entry that puts a value.
fn put_entry(term: u64, index: u64, key: &[u8], value: &[u8]) -> Entry {
    Entry {
        log_id: LogId::new(term, 1, index),
        payload: Payload::Command(Command::put(key, value).seal(index)),
    }
}
