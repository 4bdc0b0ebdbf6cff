//! Goal: a full disk only delays writes: no callback fails, nothing is lost, and nothing is written twice.
//! Method: the disk becomes full at many offsets in a segment and its successor, and has free space again
//! later.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_vlog::fs::{CrashFs, Fs, FsOperation, InjectedError};
use nezha_vlog::*;

use crate::put_entry;

const ENTRIES: u64 = 12;

fn entry(index: u64) -> Entry {
    put_entry(1, index, b"key", &[index as u8; 900])
}

fn open(fs: &CrashFs) -> (Log, Writer) {
    let shared: Arc<dyn Fs> = Arc::new(fs.clone());
    let options = Options::default().with_segment_bytes(4 << 10);
    let (log, writer, _) = Log::open(shared, Path::new("/log"), options).unwrap();
    (log, writer)
}

#[test]
fn a_full_disk_delays_and_loses_nothing() {
    let mut delayed = 0;
    for free in (0..14_000).step_by(97) {
        let fs = CrashFs::new();
        let (log, mut writer) = open(&fs);
        fs.fill(free);
        let durable = Arc::new(AtomicU64::new(0));
        for index in 1..=ENTRIES {
            let durable = durable.clone();
            let callback: SyncCallback = Box::new(move |result| {
                if result.is_ok() {
                    durable.store(index, Ordering::Relaxed);
                }
            });
            log.append(vec![entry(index)], callback).unwrap();
            writer.step().unwrap();
        }
        let before = durable.load(Ordering::Relaxed);
        delayed += u64::from(before < ENTRIES);
        // After a crash, everything durable is still there.
        let crashed = fs.crash(free);
        crashed.set_capacity(None);
        let (crashed, _writer) = open(&crashed);
        assert!(
            crashed.last_log_id().map_or(0, |id| id.index) >= before,
            "{free} bytes"
        );
        // Another attempt fails as well, until there is free space.
        assert!(
            before == ENTRIES || writer.step().unwrap().is_none(),
            "{free} bytes"
        );
        fs.set_capacity(None);
        while writer.step().unwrap().is_some() {}
        assert_eq!(durable.load(Ordering::Relaxed), ENTRIES, "{free} bytes");
        let (log, _writer) = open(&fs.crash(free));
        let entries = log.entries(1..ENTRIES + 1, u64::MAX).unwrap();
        assert_eq!(
            entries,
            (1..=ENTRIES).map(entry).collect::<Vec<_>>(),
            "{free} bytes"
        );
    }
    assert!(delayed > 100, "{delayed}");
}

/// Only a full file system has space again without help. Any other refusal must stop the log, so that another
/// member leads.
#[test]
fn a_refused_write_fails_if_the_file_system_has_space() {
    let fs = CrashFs::new();
    let (log, mut writer) = open(&fs);
    let refuse = || fs.inject(FsOperation::Write, 0, InjectedError::Enospc);
    log.append(vec![entry(1)], Box::new(|result| result.unwrap()))
        .unwrap();
    // The space may have been freed right after the write failed.
    refuse();
    assert_eq!(writer.step().unwrap(), None);
    assert!(writer.step().unwrap().is_some());
    log.append(vec![entry(2)], Box::new(|result| assert!(result.is_err())))
        .unwrap();
    refuse();
    assert_eq!(writer.step().unwrap(), None);
    assert_eq!(log.disk_full(), None);
    refuse();
    let error = writer.step().unwrap_err().to_string();
    assert!(
        error.contains("/log/") && error.contains("has free space"),
        "{error}"
    );
}

#[test]
fn each_wait_for_a_full_disk_is_reported_once() {
    let fs = CrashFs::new();
    let (log, mut writer) = open(&fs);
    let (sender, reports) = std::sync::mpsc::channel();
    writer.on_disk_full(move |error| sender.send(error.map(str::to_owned)).unwrap());
    for index in 1..=2 {
        fs.fill(0);
        log.append(vec![entry(index)], Box::new(|result| result.unwrap()))
            .unwrap();
        for _ in 0..3 {
            assert_eq!(writer.step().unwrap(), None);
        }
        let error = log.disk_full();
        assert!(
            error.as_ref().is_some_and(|error| error.contains("/log/")),
            "{error:?}"
        );
        assert_eq!(reports.try_iter().collect::<Vec<_>>(), [error]);
        fs.set_capacity(None);
        assert!(writer.step().unwrap().is_some());
        assert_eq!(
            (log.disk_full(), reports.try_iter().collect::<Vec<_>>()),
            (None, vec![None])
        );
    }
}

/// A process that stops must not wait for free space.
#[test]
fn close_fails_writes_that_wait_for_space() {
    let fs = CrashFs::new();
    let (log, writer) = open(&fs);
    fs.fill(0);
    let (sender, result) = std::sync::mpsc::channel();
    let callback: SyncCallback = Box::new(move |result| {
        let _ = sender.send(result);
    });
    log.append(vec![entry(1)], callback).unwrap();
    let writing = std::thread::spawn(move || writer.run(|_, _| {}));
    std::thread::sleep(std::time::Duration::from_millis(50));
    log.close();
    writing.join().unwrap().unwrap();
    assert!(matches!(result.recv().unwrap(), Err(Error::Closed)));
}
