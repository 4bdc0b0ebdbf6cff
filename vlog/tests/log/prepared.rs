//! Goal: the writer prepares blocks only where that pays. Recovery still truncates each unfinished write of a
//! prepared segment, and reports each flipped bit (I9).
//! Method: small groups with default options; then each byte and sector at the end of the log is changed.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nezha_vlog::format::{BASE_VERSION, SegmentHeader, segment_path};
use nezha_vlog::fs::{CrashFs, FsOperation, InjectedError};
use nezha_vlog::*;

use crate::put_entry;

const DIR: &str = "/log";
const SECTOR: usize = 512;
/// The writer adds the first zeros to this group: one sample sets the version, and the second one prepares.
const FIRST_PREPARING_GROUP: usize = 32;

fn path() -> PathBuf {
    segment_path(Path::new(DIR), SegmentId::new(1))
}

fn recover(fs: CrashFs) -> Result<RecoveryReport, Error> {
    Log::open(Arc::new(fs), Path::new(DIR), Options::default()).map(|(_, _, report)| report)
}

struct Subject {
    fs: CrashFs,
    log: Log,
    writer: Writer,
}

impl Subject {
    fn new() -> Subject {
        let fs = CrashFs::new();
        let (log, writer, _) = Log::open(Arc::new(fs.clone()), Path::new(DIR), Options::default()).unwrap();
        Subject { fs, log, writer }
    }

    fn prepared() -> Subject {
        let mut subject = Subject::new();
        subject.put_many(FIRST_PREPARING_GROUP, 1);
        assert!(subject.bytes().len() > subject.end() + 8 * SECTOR);
        subject
    }

    /// Writes a group with one put, and returns its position in the segment.
    fn put(&mut self, value: &[u8]) -> Range<usize> {
        let start = self.end();
        let index = self.log.last_log_id().map_or(1, |last| last.index + 1);
        let entry = put_entry(1, index, b"key", value);
        self.log.append(vec![entry], Box::new(Result::unwrap)).unwrap();
        assert!(self.writer.step().unwrap().is_some());
        start..self.end()
    }

    fn put_many(&mut self, groups: usize, value_len: usize) {
        for _ in 0..groups {
            self.put(&vec![7; value_len]);
        }
    }

    fn end(&self) -> usize {
        self.log.segments()[0].bytes as usize
    }

    fn bytes(&self) -> Vec<u8> {
        self.fs.get(&path()).unwrap()
    }

    /// Recovers a changed copy of the segment.
    fn recover(&self, change: impl FnOnce(&mut [u8])) -> Result<RecoveryReport, Error> {
        let mut bytes = self.bytes();
        change(&mut bytes);
        let fs = self.fs.fork();
        fs.put(&path(), &bytes);
        recover(fs)
    }
}

#[test]
fn few_small_groups_extend_the_file() {
    let mut subject = Subject::prepared();
    let mut lengths = Vec::new();
    for _ in 0..1000 {
        subject.put(&[7; 256]);
        lengths.push(subject.fs.bytes(&path()));
    }
    lengths.dedup();
    assert!(lengths.len() <= 5, "{lengths:?}");
    assert_eq!(&subject.bytes()[..16], b"NEZHALOG\x05\0\0\0\x1e\xb1\x7b\x8b");
    let report = subject.recover(|_| ()).unwrap();
    assert_eq!((report.case, report.truncated), (RecoveryCase::CleanEnd, None));

    let operations = subject.fs.operations();
    assert_eq!(subject.writer.flush().unwrap(), None);
    assert_eq!(subject.fs.operations(), operations, "an idle log writes nothing");
}

#[test]
fn a_segment_with_large_values_is_not_prepared() {
    let mut subject = Subject::new();
    subject.put_many(100, 16 << 10);
    let bytes = subject.bytes();
    assert_eq!(bytes.len(), subject.end());
    assert_eq!(SegmentHeader::decode_version(&bytes), Ok(BASE_VERSION));
}

/// Otherwise release 0.4 would report a compressed value as corruption, instead of refusing a newer format.
#[test]
fn a_compressed_value_raises_the_format_version_independently_of_preparation() {
    let put_compressed = |subject: &mut Subject| {
        let index = subject.log.last_log_id().map_or(1, |last| last.index + 1);
        let entry = Entry {
            log_id: LogId::new(1, 1, index),
            payload: Payload::Command(Command::put(b"key", &[7; 1000]).compress(Codec::Lz4).seal(index)),
        };
        subject.log.append(vec![entry], Box::new(Result::unwrap)).unwrap();
        assert!(subject.writer.step().unwrap().is_some());
    };
    let version = |bytes: Vec<u8>| SegmentHeader::decode_version(&bytes).unwrap();
    let mut compressed_first = Subject::new();
    put_compressed(&mut compressed_first);
    assert_eq!(version(compressed_first.bytes()), 6);
    compressed_first.put_many(FIRST_PREPARING_GROUP, 1);
    let mut prepared_first = Subject::prepared();
    assert_eq!(version(prepared_first.bytes()), 5);
    put_compressed(&mut prepared_first);
    for subject in [compressed_first, prepared_first] {
        assert_eq!(version(subject.bytes()), 7);
        assert_eq!(subject.recover(|_| ()).unwrap().last, subject.log.last_log_id());
        subject.log.close();
        subject.writer.run(|_, _| {}).unwrap();
        let path = segment_path(Path::new(DIR), SegmentId::new(1));
        assert_eq!(version(subject.fs.get(&path).unwrap()), 6);
    }
}

#[test]
fn a_group_succeeds_if_a_quota_refuses_its_zeros() {
    let mut subject = Subject::new();
    subject.put_many(FIRST_PREPARING_GROUP - 1, 256);
    subject.fs.inject(FsOperation::Write, 1, InjectedError::Enospc);
    subject.put(b"value");
    assert!(!subject.fs.clear_fault(), "the write of the zeros has failed");
    assert_eq!(subject.recover(|_| ()).unwrap().last, subject.log.last_log_id());
}

#[test]
fn an_unfinished_group_is_truncated() {
    for shift in (0..SECTOR).step_by(37) {
        let mut subject = Subject::prepared();
        subject.put(&vec![1; shift]);
        let acknowledged = subject.log.last_log_id();
        let group = subject.put(&[7; 1500]);
        // A kill can end the write at any byte.
        for written in group.clone() {
            let report = subject.recover(|bytes| bytes[written..].fill(0)).unwrap();
            assert_eq!(report.last, acknowledged, "{written} of {group:?}");
            assert_eq!(report.truncated.is_some(), written > group.start);
        }
        // A power cut can lose any set of its sectors.
        let sectors = group.start / SECTOR..group.end.div_ceil(SECTOR);
        for lost in 1..1 << sectors.len() {
            let report = subject.recover(|bytes| {
                for (_, sector) in sectors
                    .clone()
                    .enumerate()
                    .filter(|(bit, _)| lost >> bit & 1 == 1)
                {
                    bytes[group.start.max(sector * SECTOR)..(sector + 1) * SECTOR].fill(0);
                }
            });
            assert_eq!(report.unwrap().last, acknowledged, "{lost:b} of {group:?}");
        }
    }
}

#[test]
fn each_flipped_bit_of_the_last_group_is_corruption() {
    for value in [[7; 1100], [0; 1100]] {
        let mut subject = Subject::prepared();
        for offset in subject.put(&value) {
            for bit in 0..8 {
                let error = subject.recover(|bytes| bytes[offset] ^= 1 << bit).unwrap_err();
                assert_eq!(
                    error.recovery_case(),
                    Some(RecoveryCase::LastGroupCorrupt),
                    "{error}"
                );
            }
        }
    }
}

#[test]
fn a_flipped_bit_in_the_zeros_is_reported_and_truncates_no_group() {
    let subject = Subject::prepared();
    for offset in subject.end()..subject.end() + 3 * SECTOR {
        match subject.recover(|bytes| bytes[offset] ^= 1) {
            Ok(report) => assert_eq!(report.truncated.unwrap().offset, subject.end() as u64),
            Err(error) => assert!(error.is_corruption(), "{error}"),
        }
    }
}

#[test]
fn a_lost_sector_before_a_valid_group_is_corruption() {
    let mut subject = Subject::prepared();
    let durable = subject.put(&[7; 1500]);
    subject.log.save_committed(subject.log.last_log_id()).unwrap();
    subject.writer.flush().unwrap();
    for sector in durable.start / SECTOR..durable.end.div_ceil(SECTOR) {
        let lost = durable.start.max(sector * SECTOR)..durable.end.min((sector + 1) * SECTOR);
        let error = subject.recover(|bytes| bytes[lost].fill(0)).unwrap_err();
        assert_eq!(
            error.recovery_case(),
            Some(RecoveryCase::DurableDataCorrupt),
            "{error}"
        );
    }
}

#[test]
fn after_a_close_zeros_over_the_last_groups_are_corruption() {
    let mut subject = Subject::prepared();
    let group = subject.put(&[7; 1500]);
    let end = subject.put(b"last").end;
    subject.log.close();
    subject.writer.run(|_, _| ()).unwrap();
    let mut bytes = subject.fs.crash(0).get(&path()).unwrap();
    assert_eq!(bytes.len(), end);
    bytes[group.end - SECTOR..].fill(0);
    subject.fs.put(&path(), &bytes);
    let error = recover(subject.fs).unwrap_err();
    assert_eq!(error.recovery_case(), Some(RecoveryCase::DurableDataCorrupt));
}

#[test]
fn a_power_cut_during_a_close_leaves_a_clean_end() {
    for operations in 0..6 {
        let Subject { fs, log, writer } = Subject::prepared();
        log.close();
        fs.halt_after(operations);
        assert_eq!(writer.run(|_, _| ()).is_ok(), operations == 5);
        for seed in 0..50 {
            let report = recover(fs.crash(seed)).unwrap();
            assert_eq!(
                (report.case, report.last),
                (RecoveryCase::CleanEnd, log.last_log_id())
            );
        }
    }
}
