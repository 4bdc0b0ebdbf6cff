//! Goal: the log works as documented when nothing fails.
//! Method: one log, on CrashFs and on real files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nezha_vlog::fs::{CrashFs, Fs, OsFs};
use nezha_vlog::*;

use crate::put_entry;

fn entry(term: u64, index: u64, value: &[u8]) -> Entry {
    let key = format!("key-{index}");
    put_entry(term, index, key.as_bytes(), value)
}

fn no_callback() -> SyncCallback {
    Box::new(|result| result.unwrap())
}

fn drain(writer: &mut Writer) {
    while writer.step().unwrap().is_some() {}
}

fn check_reads(log: &Log, range: std::ops::Range<u64>, value: impl Fn(u64) -> Vec<u8>) {
    let entries = log.entries(range.clone(), u64::MAX).unwrap();
    assert_eq!(entries.len() as u64, range.end - range.start);
    let metas = log.entries_without_values(range.clone(), 8).unwrap();
    assert_eq!(metas.len(), entries.len());
    for ((entry, meta), index) in entries.iter().zip(&metas).zip(range) {
        assert_eq!(entry.log_id.index, index);
        assert_eq!(meta.log_id, entry.log_id);
        let Payload::Command(Command::WithoutValues { records, .. }) = &meta.payload else {
            panic!("a command")
        };
        let value = value(index);
        let read = log
            .read_value(records[0].value_ref, &records[0].key, index)
            .unwrap();
        assert_eq!(*read.stored_bytes(), value);
        assert_eq!(
            records[0].inline.as_ref().map(|v| v.to_vec()),
            Some(value).filter(|v| v.len() <= 8)
        );
    }
}

fn write_read_reopen(fs: Arc<dyn Fs>, dir: &Path) {
    let value = |index: u64| vec![index as u8; (index * 37 % 3000) as usize];
    let options = Options::default()
        .with_segment_bytes(16 << 10)
        .with_cache_bytes(4 << 10);
    let (log, mut writer, recovered) = Log::open(fs.clone(), dir, options.clone()).unwrap();
    assert_eq!(recovered.case, RecoveryCase::NewLog);
    let count = Arc::new(AtomicU64::new(0));
    for index in 1..=200 {
        let counted = count.clone();
        let callback = Box::new(move |result: Result<(), Error>| {
            result.unwrap();
            counted.fetch_add(1, Ordering::SeqCst);
        });
        log.append(vec![entry(1, index, &value(index))], callback)
            .unwrap();
        assert!(
            log.entries_without_values(index..index + 1, 0).is_err(),
            "not durable yet"
        );
        assert_eq!(
            log.entries(index..index + 1, 0).unwrap().len(),
            1,
            "readable immediately"
        );
        if index % 5 == 0 {
            writer.step().unwrap();
            assert_eq!(count.load(Ordering::SeqCst), index);
            assert_eq!(log.durable_log_id(), Some(LogId::new(1, 1, index)));
        }
    }
    assert!(log.segments().len() > 3);
    check_reads(&log, 1..201, value);
    let vote = Vote {
        term: 7,
        node: 2,
        committed: true,
    };
    log.save_vote(vote, no_callback()).unwrap();
    log.truncate_after(Some(100), no_callback()).unwrap();
    assert_eq!(log.last_log_id(), Some(LogId::new(1, 1, 100)));
    assert!(log.entries(101..300, u64::MAX).unwrap().is_empty());
    log.append(
        (101..=120).map(|i| entry(7, i, &value(i))).collect(),
        no_callback(),
    )
    .unwrap();
    log.save_committed(Some(LogId::new(7, 1, 120))).unwrap();
    log.purge(LogId::new(1, 1, 10), no_callback()).unwrap();
    drain(&mut writer);
    check_reads(&log, 11..121, value);
    let ids = log.leader_starts();
    assert_eq!(
        ids,
        [LogId::new(1, 1, 11), LogId::new(7, 1, 101), LogId::new(7, 1, 120)]
    );
    drop((log, writer));

    let (log, mut writer, recovered) = Log::open(fs.clone(), dir, options).unwrap();
    assert_eq!(recovered.case, RecoveryCase::CleanEnd);
    assert_eq!(recovered.truncated, None);
    assert_eq!(
        (log.vote(), log.purged()),
        (Some(vote), Some(LogId::new(1, 1, 10)))
    );
    assert_eq!(
        (log.last_log_id(), log.committed()),
        (Some(LogId::new(7, 1, 120)), Some(LogId::new(7, 1, 120)))
    );
    assert_eq!(log.first_index(), 11);
    assert_eq!(log.leader_starts(), ids);
    check_reads(&log, 11..121, value);
    assert!(log.bytes_since(10) > log.bytes_since(100));
    assert_eq!(log.bytes_since(120), 0);
    assert_eq!(log.bytes_since_capped(10, 7), 7);
    assert!(log.cached_entries(11..121, u64::MAX).unwrap().is_empty());
    assert!(log.cached_entries_without_values(11..121, 8).unwrap().is_empty());
    log.purge(LogId::new(8, 3, 500), no_callback()).unwrap();
    log.append(vec![entry(8, 501, b"after")], no_callback()).unwrap();
    assert_eq!(log.cached_entries(501..502, u64::MAX).unwrap().len(), 1);
    drain(&mut writer);
    check_reads(&log, 501..502, |_| b"after".to_vec());
    assert!(matches!(
        log.append(vec![entry(8, 503, b"")], no_callback()),
        Err(Error::NotConsecutive {
            expected: 502,
            got: 503
        })
    ));
}

#[test]
fn write_read_reopen_in_memory() {
    write_read_reopen(Arc::new(CrashFs::new()), Path::new("/data/log"));
}

#[test]
fn write_read_reopen_on_real_files() {
    let dir = tempfile::tempdir().unwrap();
    write_read_reopen(Arc::new(OsFs), &dir.path().join("log"));
}

#[test]
fn entries_without_values_limits_the_memory_of_its_result() {
    // From the cache, and from the disk.
    for cache_bytes in [64 << 20, 0] {
        let value = |index: u64| vec![index as u8; 3 << 19];
        let options = Options::default().with_cache_bytes(cache_bytes);
        let (log, mut writer, _) =
            Log::open(Arc::new(CrashFs::new()), Path::new("/data/log"), options).unwrap();
        for index in 1..9 {
            log.append(vec![entry(1, index, &value(index))], no_callback())
                .unwrap();
        }
        drain(&mut writer);
        assert_eq!(
            log.entries_without_values(1..9, 8).unwrap().len(),
            8,
            "no value is inline"
        );
        let mut counts = Vec::new();
        let mut next = 1;
        while next < 9 {
            let metas = log.entries_without_values(next..9, u32::MAX).unwrap();
            for (meta, index) in metas.iter().zip(next..) {
                assert_eq!(meta.log_id.index, index);
                let Payload::Command(Command::WithoutValues { records, .. }) = &meta.payload else {
                    panic!("a command")
                };
                assert_eq!(records[0].inline.as_ref().map(|v| v.to_vec()), Some(value(index)));
            }
            counts.push(metas.len());
            next += metas.len() as u64;
        }
        assert_eq!(counts, [3, 3, 2]);
    }
}

#[test]
fn entries_without_values_counts_the_memory_of_requests() {
    let (log, mut writer, _) = Log::open(
        Arc::new(CrashFs::new()),
        Path::new("/data/log"),
        Options::default(),
    )
    .unwrap();
    for index in 1..9 {
        let command = Command::with_request(&vec![1; 3 << 19], &[]).seal(index);
        let payload = Payload::Command(command);
        let log_id = LogId::new(1, 1, index);
        log.append(vec![Entry { log_id, payload }], no_callback())
            .unwrap();
    }
    drain(&mut writer);
    assert_eq!(log.entries_without_values(1..9, 8).unwrap().len(), 3);
}

/// Recovery would report such an entry as corrupt.
#[test]
fn an_entry_above_the_limit_of_the_format_is_refused() {
    let (log, mut writer, _) =
        Log::open(Arc::new(CrashFs::new()), Path::new("/log"), Options::default()).unwrap();
    let large = Entry {
        log_id: LogId::new(1, 1, 2),
        payload: Payload::Membership(vec![0; format::BODY_LEN_MAX as usize + 1].into()),
    };
    let refused = log.append(vec![entry(1, 1, b"small"), large], no_callback());
    assert!(matches!(refused, Err(Error::TooLarge { .. })), "{refused:?}");
    drain(&mut writer);
    assert_eq!(log.last_log_id(), None);
}
