//! Corruption that a crash cannot cause: opening reports the right recovery case, and reads never return
//! wrong data.

use std::collections::BTreeMap;
use std::sync::Arc;

use nezha_vlog::format::{SegmentHeader, VERSION, first_group_offset, segment_path};
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::inspect::{self, Item};
use nezha_vlog::{Error, Log, LogId, RecoveryCase, SegmentId, SegmentInfo};
use rand::RngExt;

use super::check::read_all;
use super::history::History;

/// Closes the log of a history, and corrupts copies of its files in every way.
pub fn check_corruption(history: &mut History) {
    history.finish();
    let mut items = Vec::new();
    let report = inspect::walk(&history.fs, &history.dir, &mut |item| items.push(item)).expect("readable");
    assert!(report.is_valid(), "{report:?}");
    let recovered = report.recovery.expect("there are segments").expect("valid");
    let (newest, sealed) = recovered.segments.split_last().expect("there are segments");

    puts_of_sealed_segments(history, sealed, &items);
    durable_data_corrupt(history, newest.id, &items);
    last_group_corrupt(history, newest.id, &items);
    if history.marks {
        end_lost(history, newest);
    }
    for header in sealed
        .iter()
        .map(|segment| segment.id)
        .chain([newest.id])
        .step_by(2)
    {
        let has_groups = header != newest.id || newest.bytes > 160;
        if has_groups {
            let offset = history.rng.random_range(0..160);
            let bit = history.rng.random_range(0..8);
            let expect = RecoveryCase::SegmentHeaderCorrupt;
            fails_with(history, expect, |fs, at| fs.flip_bit(&at(header), offset, bit));
            unknown_version(history, header);
        }
    }
    if let Some(segment) = pick(history, sealed) {
        let back = history.rng.random_range(1..=216);
        let bit = history.rng.random_range(0..8);
        fails_with(history, RecoveryCase::FooterCorrupt, |fs, at| {
            fs.flip_bit(&at(segment.id), segment.bytes - back, bit)
        });
        inconsistent(history, newest.id);
        missing(history, sealed, recovered.purged);
        value_corrupt(history, &items);
    }
    fails_with(history, RecoveryCase::UnexpectedFile, |fs, at| {
        fs.put(&at(SegmentId::new(1)).with_extension("tmp"), b"?");
        true
    });
}

/// The puts of a segment include those of purged and truncated entries.
fn puts_of_sealed_segments(history: &History, sealed: &[SegmentInfo], items: &[Item]) {
    let (log, _, _) =
        Log::open(Arc::new(history.fs.fork()), &history.dir, history.options.clone()).expect("valid");
    for segment in sealed {
        let of_segment = items.iter().filter_map(|item| match item {
            Item::Record {
                value_ref, record, ..
            } if value_ref.segment == segment.id && !record.is_delete => {
                Some((record.key.clone(), *value_ref))
            }
            _ => None,
        });
        let mut groups = log.segment_records(segment.id).expect("exists");
        let mut puts = Vec::new();
        while let Some(group) = groups.next_group().expect("no corruption") {
            puts.extend(group.records.into_iter().map(|record| (record.key, record.at)));
        }
        assert!(of_segment.eq(puts), "{}", segment.id);
    }
}

fn pick(history: &mut History, sealed: &[SegmentInfo]) -> Option<SegmentInfo> {
    (!sealed.is_empty()).then(|| sealed[history.rng.random_range(0..sealed.len())].clone())
}

type PathOf<'a> = &'a dyn Fn(SegmentId) -> std::path::PathBuf;

/// Corrupts a copy of the files, and checks that opening it fails with `case`.
fn fails_with(history: &mut History, case: RecoveryCase, corrupt: impl FnOnce(&CrashFs, PathOf<'_>) -> bool) {
    let fs = history.fs.fork();
    let dir = history.dir.clone();
    if !corrupt(&fs, &|segment| segment_path(&dir, segment)) {
        return;
    }
    match Log::open(Arc::new(fs), &history.dir, history.options.clone()) {
        Err(e) => assert_eq!(e.recovery_case(), Some(case), "{e}"),
        Ok((_, _, recovered)) => panic!("{case:?} was not detected: {recovered:?}"),
    }
    history.tally.case(case);
}

/// A flipped bit in the newest segment, in a group that is not the last.
fn durable_data_corrupt(history: &mut History, newest: SegmentId, items: &[Item]) {
    let groups: Vec<_> = items
        .iter()
        .filter_map(|item| match item {
            Item::Group(group) if group.segment == newest => Some(group),
            _ => None,
        })
        .collect();
    let Some((_, earlier)) = groups.split_last().filter(|(_, earlier)| !earlier.is_empty()) else {
        return;
    };
    let group = earlier[history.rng.random_range(0..earlier.len())];
    // The group header, or the header of its first frame.
    let offset = group.offset + history.rng.random_range(0..88);
    let bit = history.rng.random_range(0..8);
    fails_with(history, RecoveryCase::DurableDataCorrupt, |fs, at| {
        fs.flip_bit(&at(newest), offset, bit)
    });
}

/// A flipped bit anywhere in the last group: it may contain an acknowledged write.
fn last_group_corrupt(history: &mut History, newest: SegmentId, items: &[Item]) {
    let last = items.iter().rev().find_map(|item| match item {
        Item::Group(group) if group.segment == newest => Some(group),
        _ => None,
    });
    let Some(last) = last else { return };
    for _ in 0..5 {
        let offset = history.rng.random_range(last.offset..last.end());
        let bit = history.rng.random_range(0..8);
        fails_with(history, RecoveryCase::LastGroupCorrupt, |fs, at| {
            fs.flip_bit(&at(newest), offset, bit)
        });
    }
}

/// The newest segment has lost some of its acknowledged bytes, which looks like an unfinished write.
fn end_lost(history: &mut History, newest: &SegmentInfo) {
    let len = history.rng.random_range(first_group_offset(true)..newest.bytes);
    fails_with(history, RecoveryCase::EndsBeforeMark, |fs, at| {
        let bytes = fs.get(&at(newest.id)).expect("exists");
        fs.put(&at(newest.id), &bytes[..len as usize]);
        true
    });
}

fn unknown_version(history: &mut History, segment: SegmentId) {
    fails_with(history, RecoveryCase::UnknownVersion, |fs, at| {
        let mut bytes = fs.get(&at(segment)).expect("exists");
        bytes[8..12].copy_from_slice(&(VERSION + 1).to_le_bytes());
        let crc = crc32fast::hash(&bytes[..12]);
        bytes[12..16].copy_from_slice(&crc.to_le_bytes());
        fs.put(&at(segment), &bytes);
        true
    });
}

/// The header of the newest segment is valid, but contradicts the segment before it.
fn inconsistent(history: &mut History, newest: SegmentId) {
    fails_with(history, RecoveryCase::Inconsistent, |fs, at| {
        let mut bytes = fs.get(&at(newest)).expect("exists");
        let mut header = SegmentHeader::decode(&bytes[..160], newest).expect("valid");
        header.hard_state.last = Some(LogId::new(
            99,
            9,
            header.hard_state.last.map_or(0, |last| last.index) + 1,
        ));
        bytes[..160].copy_from_slice(&header.encode());
        fs.put(&at(newest), &bytes);
        true
    });
}

/// A sealed segment is missing: an error, unless all its entries are purged.
fn missing(history: &mut History, sealed: &[SegmentInfo], purged: Option<LogId>) {
    for segment in sealed {
        // Without entries of its own, a segment might as well have held those before it.
        let last_before = || {
            let bytes = history.fs.get(&segment_path(&history.dir, segment.id));
            let header = SegmentHeader::decode(&bytes.expect("exists"), segment.id);
            header.expect("valid").hard_state.last
        };
        let all_purged = segment
            .max_entry
            .or_else(last_before)
            .is_none_or(|max| purged.is_some_and(|purged| max.index <= purged.index));
        let remove = |fs: &CrashFs| fs.remove(&segment_path(&history.dir, segment.id)).is_ok();
        if all_purged {
            let fs = history.fs.fork();
            assert!(remove(&fs));
            let (log, _, recovered) = Log::open(Arc::new(fs), &history.dir, history.options.clone())
                .expect("only purged entries are missing");
            assert_eq!(recovered.last, history.acked.last);
            assert_eq!(read_all(&log).len(), history.acked.entries.len());
            recovered.notes.iter().for_each(|note| history.tally.case(*note));
        } else if segment
            .last
            .is_some_and(|last| purged.is_none_or(|purged| last > purged.index))
            && history
                .acked
                .last
                .is_some_and(|end| segment.last.is_some_and(|last| last <= end.index))
        {
            fails_with(history, RecoveryCase::MissingSegment, |fs, at| {
                fs.remove(&at(segment.id)).is_ok()
            });
        }
    }
}

/// A flipped bit in a value: the log opens, because recovery reads only the values of the last group with
/// entries. Later reads of the value fail.
fn value_corrupt(history: &mut History, items: &[Item]) {
    let records: BTreeMap<u64, _> = items
        .iter()
        .filter_map(|item| match item {
            Item::Record {
                value_ref,
                log_id,
                record,
                ..
            } if value_ref.stored_len > 0 => {
                let live = history.acked.entries.get(&log_id.index)?;
                (live.log_id == *log_id).then(|| (log_id.index, (*value_ref, record.clone())))
            }
            _ => None,
        })
        .collect();
    let Some(at) = (!records.is_empty()).then(|| history.rng.random_range(0..records.len())) else {
        return;
    };
    let (index, (value_ref, record)) = records.into_iter().nth(at).expect("in range");
    let fs = history.fs.fork();
    let offset = value_ref.offset
        + 24
        + record.key.len() as u64
        + history.rng.random_range(0..u64::from(value_ref.stored_len));
    assert!(fs.flip_bit(
        &segment_path(&history.dir, value_ref.segment),
        offset,
        history.rng.random_range(0..8)
    ));
    let report = inspect::walk(&fs, &history.dir, &mut |_| ()).expect("readable");
    assert!(!report.is_valid(), "the inspection finds the corrupt value");
    let in_last_group = items.iter().rev().find_map(|item| match item {
        Item::Group(group) => Some((group.segment, group.offset) <= (value_ref.segment, value_ref.offset)),
        _ => None,
    });
    let log = match Log::open(Arc::new(fs), &history.dir, history.options.clone()) {
        Ok((log, ..)) => log,
        Err(e) if in_last_group == Some(true) => {
            assert_eq!(e.recovery_case(), Some(RecoveryCase::LastGroupCorrupt), "{e}");
            history.tally.count("corrupt values in the last group");
            return;
        }
        Err(e) => panic!("a corrupt value must not prevent opening: {e}"),
    };
    let named = |e: &Error| {
        matches!(e, Error::Corruption { segment, offset, .. }
            if *segment == value_ref.segment && *offset == value_ref.offset)
    };
    let read = log.read_value(value_ref, &record.key, record.log_index);
    assert!(
        read.as_ref().is_err_and(named),
        "corrupt value at {value_ref:?} read as {read:?}"
    );
    let read = log.entries(index..index + 1, u64::MAX);
    assert!(
        read.as_ref().is_err_and(named),
        "corrupt entry at {value_ref:?} read as {read:?}"
    );
    history.tally.count("corrupt values detected");
}
