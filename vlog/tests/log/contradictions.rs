//! Goal: parts of a log that have valid checksums but contradict each other are reported as corruption.
//! Method: encodes one part of a valid log again with another field. The fuzz target `log` found each case.

use std::path::Path;
use std::sync::Arc;

use nezha_vlog::format::*;
use nezha_vlog::fs::CrashFs;
use nezha_vlog::*;

use crate::put_entry;

const DIR: &str = "/log";
const FIRST: SegmentId = SegmentId::new(1);

fn open(fs: &CrashFs) -> Result<(Log, Writer, RecoveryReport), Error> {
    let options = Options::default().with_segment_bytes(4 << 10);
    Log::open(Arc::new(fs.clone()), Path::new(DIR), options)
}

/// Returns a disk whose log has these entries, each in a group of its own.
fn disk(entries: impl IntoIterator<Item = Entry>) -> CrashFs {
    let fs = CrashFs::new();
    let (log, mut writer, _) = open(&fs).unwrap();
    for entry in entries {
        log.append(vec![entry], Box::new(Result::unwrap)).unwrap();
        writer.step().unwrap();
    }
    fs
}

fn change_first_segment(fs: &CrashFs, change: impl FnOnce(&mut Vec<u8>)) {
    let path = segment_path(Path::new(DIR), FIRST);
    let mut bytes = fs.get(&path).unwrap();
    change(&mut bytes);
    fs.put(&path, &bytes);
}

/// Regression: the inspection accepted the record, but each read of its value failed.
#[test]
fn the_inspection_finds_a_record_with_the_index_of_another_entry() {
    let entry = Entry {
        log_id: LogId::new(1, 1, 1),
        ..put_entry(1, 2, b"key", b"value")
    };
    let report = inspect::walk(&disk([entry]), Path::new(DIR), &mut drop).unwrap();
    assert_eq!(report.corruptions, 1);
}

/// Regression: the log opened, and a read searched all indexes up to the truncation.
#[test]
fn recovery_rejects_a_truncation_after_an_entry_that_does_not_exist() {
    let fs = disk([Entry {
        log_id: LogId::new(1, 1, 1),
        payload: Payload::Blank,
    }]);
    let truncation = FrameHeader {
        kind: FrameKind::TruncateAfter,
        flag: false,
        log_id: LogId::new(1, 1, 1 << 60),
        body_len: 0,
    };
    let at = SEGMENT_HEADER_LEN + GROUP_HEADER_LEN;
    let frame = truncation.encode(FIRST, at, |_| ());
    change_first_segment(&fs, |bytes| {
        bytes[at as usize..][..frame.len()].copy_from_slice(&frame)
    });
    assert_eq!(
        open(&fs).unwrap_err().recovery_case(),
        Some(RecoveryCase::Inconsistent)
    );
}

/// Regression: the log opened, and rejected the entry after its last log id.
#[test]
fn recovery_rejects_a_purge_point_without_a_last_log_id() {
    let fs = disk([]);
    let header = SegmentHeader {
        segment: SegmentId::new(3),
        previous: Some(SegmentId::new(2)),
        hard_state: HardState {
            purged: Some(LogId::new(1, 1, 5)),
            ..HardState::default()
        },
        salt: 0,
        has_mark: false,
    };
    fs::Fs::remove(&fs, &segment_path(Path::new(DIR), FIRST)).unwrap();
    fs.put(&segment_path(Path::new(DIR), header.segment), &header.encode());
    assert_eq!(
        open(&fs).unwrap_err().recovery_case(),
        Some(RecoveryCase::Inconsistent)
    );
}

/// Regression: a read panicked, or returned another entry than the requested one.
#[test]
fn reads_reject_an_offset_table_that_points_to_other_entries() {
    for order in [[1, 0, 2], [0, 2, 3], [1, 2, 3]] {
        let fs = disk((1..=6).map(|index| put_entry(1, index, b"key", &[7; 850])));
        change_first_segment(&fs, |bytes| {
            let salt = SegmentHeader::decode(bytes, FIRST).unwrap().salt;
            let summary = &bytes[bytes.len() - SUMMARY_LEN as usize..];
            let summary = FooterSummary::decode(summary, FIRST, salt, bytes.len() as u64).unwrap();
            let footer = bytes.split_off(summary.offset as usize);
            let valid = summary.decode_table(&footer).unwrap();
            let mut offsets = order.map(|at| valid[at]).to_vec();
            offsets.extend(valid[order.len()..].iter().map(|offset| offset + 1));
            let footer = Footer::new(
                FIRST,
                summary.offset,
                summary.first,
                offsets,
                vec![LogId::new(1, 1, 1)],
                summary.truncated_from,
                summary.max_entry,
                summary.record_count,
                summary.hard_state,
            );
            bytes.extend(footer.encode(salt));
        });
        let (log, ..) = open(&fs).unwrap();
        for read in [log.entries(1..4, u64::MAX), log.entries_without_values(1..4, 0)] {
            assert!(
                matches!(read, Err(Error::Corruption { .. })),
                "{order:?}: {read:?}"
            );
        }
    }
}

/// The lost segment may have had acknowledged entries.
#[test]
fn an_empty_newest_segment_does_not_hide_a_lost_one() {
    let fs = disk([put_entry(1, 1, b"key", b"value")]);
    fs::Fs::remove(&fs, &segment_path(Path::new(DIR), FIRST)).unwrap();
    fs.put(&segment_path(Path::new(DIR), SegmentId::new(2)), &[]);
    assert_eq!(
        open(&fs).unwrap_err().recovery_case(),
        Some(RecoveryCase::MissingSegment)
    );
}

/// Recovery would otherwise replace the entries and the vote by those of another log.
#[test]
fn recovery_rejects_a_segment_that_does_not_follow_the_existing_one() {
    let fs = disk((1..=6).map(|index| put_entry(1, index, b"key", &[7; 850])));
    let header = SegmentHeader {
        segment: SegmentId::new(2),
        previous: None,
        hard_state: HardState::default(),
        salt: 0,
        has_mark: false,
    };
    fs.put(&segment_path(Path::new(DIR), header.segment), &header.encode());
    let error = open(&fs).unwrap_err();
    assert!(
        error.to_string().contains("id of the previous segment"),
        "{error}"
    );
}
