//! Inspects, recovers and reads a log. The input is the files of its segments, one after the other.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::format::{INDEX_MAX, SEGMENT_MAGIC, segment_path};
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::inspect::{self, InspectReport, Item};
use nezha_vlog::{
    Codec, Command, Entry, Error, Log, LogId, Options, Payload, SegmentId, SyncCallback, Vote, Writer,
};

use crate::{Target, checksums};

pub const TARGET: Target = Target {
    name: "log",
    seeds,
    run,
};

const DIR: &str = "/log";
/// The smallest length of a segment at which the writer prepares a block.
const SEGMENT_BYTES: usize = (4 << 10) + 1;
/// Offset of the lowest byte of the id in the header of a segment.
const ID_OFFSET: usize = 16;

fn run(input: &[u8]) -> bool {
    let fs = CrashFs::new();
    let report = store_and_inspect(&fs, split(input));
    let is_valid = report.as_ref().is_some_and(InspectReport::is_valid);
    let opened = expect_intact(open(&fs), is_valid);
    if let Some(recovery) = report.and_then(|report| report.recovery) {
        assert_eq!(recovery.is_ok(), opened.is_some(), "dry run: {recovery:?}");
    }
    if let Some((log, writer)) = opened {
        read(&log, is_valid);
        append_and_reopen(&fs, &log, writer);
    }
    is_valid
}

/// Starts a file at each magic number. The ids ascend, and follow the headers if possible.
fn split(mut input: &[u8]) -> BTreeMap<SegmentId, Vec<u8>> {
    let (mut files, mut id) = (BTreeMap::new(), 0);
    while !input.is_empty() {
        let mut starts = input[1..].windows(SEGMENT_MAGIC.len());
        let next = starts.position(|bytes| bytes == SEGMENT_MAGIC);
        let (file, rest) = input.split_at(next.map_or(input.len(), |at| at + 1));
        id = file.get(ID_OFFSET).map_or(0, |id| u64::from(*id)).max(id + 1);
        files.insert(SegmentId::new(id), file.to_vec());
        input = rest;
    }
    files
}

/// Stores the files with corrected checksums. Returns their inspection, unless their version is unknown.
fn store_and_inspect(fs: &CrashFs, mut files: BTreeMap<SegmentId, Vec<u8>>) -> Option<InspectReport> {
    let dir = Path::new(DIR);
    fs.create_dir_all(dir).expect("the disk has no faults");
    let mut report = None;
    for _ in 0..checksums::ROUNDS_MAX {
        for (id, file) in &files {
            fs.put(&segment_path(dir, *id), file);
        }
        let mut is_changed = false;
        let inspected = inspect::walk(fs, dir, &mut |item| {
            if let Item::Corruption {
                segment,
                offset,
                reason,
            } = item
            {
                let file = files.get_mut(&segment).expect("the segment exists");
                is_changed |= checksums::correct(file, offset, reason);
            }
        });
        report = expect_intact(inspected, false);
        if !is_changed {
            break;
        }
    }
    report
}

fn open(fs: &CrashFs) -> Result<(Log, Writer), Error> {
    let options = Options::default()
        .with_segment_bytes(SEGMENT_BYTES as u64)
        .with_preparation_sample_groups(1);
    let (log, writer, _) = Log::open(Arc::new(fs.clone()), Path::new(DIR), options)?;
    Ok((log, writer))
}

/// Accepts an error only if it is a corruption, and if the inspection has found one too.
fn expect_intact<T>(result: Result<T, Error>, is_valid: bool) -> Option<T> {
    result
        .inspect_err(|error| assert!(error.is_corruption() && !is_valid, "{error}"))
        .ok()
}

/// Reads the log in all ways that Raft, apply and gc use.
fn read(log: &Log, is_valid: bool) {
    let whole = expect_intact(log.entries(0..u64::MAX, u64::MAX), is_valid);
    let without_values = expect_intact(log.entries_without_values(0..u64::MAX, 4), is_valid);
    for entries in [&whole, &without_values].into_iter().flatten() {
        let ids: Vec<LogId> = entries.iter().map(|entry| entry.log_id).collect();
        // Only the inspection compares the leaders in a footer with those of the entries.
        if is_valid {
            assert_eq!(ids, log.log_ids(0..u64::MAX));
        }
        let first = log.first_index();
        assert!(
            ids.iter().zip(0..).all(|(id, at)| id.index == first + at),
            "{ids:?}"
        );
    }
    for entry in without_values.into_iter().flatten() {
        if let Payload::Command(Command::WithoutValues { records, .. }) = entry.payload {
            for record in records {
                let value = log.read_value(record.value_ref, &record.key, entry.log_id.index);
                expect_intact(value, is_valid);
            }
        }
    }
    for segment in log.segments().iter().filter(|segment| segment.sealed) {
        if let Some(mut records) = expect_intact(log.segment_records(segment.id), is_valid) {
            while expect_intact(records.next_group(), is_valid).flatten().is_some() {}
        }
    }
}

/// Checks that a recovered log accepts an entry, and has it after the next recovery.
fn append_and_reopen(fs: &CrashFs, log: &Log, mut writer: Writer) {
    let index = log.last_log_id().map_or(0, |last| last.index + 1);
    if index > INDEX_MAX {
        return;
    }
    let entry = entry(9, index, Payload::Blank);
    log.append(vec![entry.clone()], callback())
        .expect("append after recovery");
    while writer.step().expect("the disk has no faults").is_some() {}
    // Recovery verifies the values of other groups now.
    if let Some((log, _)) = expect_intact(open(fs), false) {
        assert_eq!(log.last_log_id(), Some(entry.log_id));
    }
}

fn callback() -> SyncCallback {
    Box::new(|result| result.expect("the disk has no faults"))
}

fn entry(term: u64, index: u64, payload: Payload) -> Entry {
    Entry {
        log_id: LogId::new(term, 1, index),
        payload,
    }
}

/// Returns the log after each of several writes. They contain all kinds of frames, and prepare and seal a
/// segment.
fn seeds() -> Vec<Vec<u8>> {
    let fs = CrashFs::new();
    let (log, mut writer) = open(&fs).expect("a new log opens");
    let mut seeds = Vec::new();
    let mut save = |submitted: Result<u64, Error>| {
        submitted.expect("the write is valid");
        writer.flush().expect("the disk has no faults");
        let files = fs.files().into_iter().filter_map(|(path, _)| fs.get(&path));
        seeds.push(files.flatten().collect());
    };
    let append = |entries: &[Entry]| log.append(entries.to_vec(), callback());
    let command = |term, index, command: Command| entry(term, index, Payload::Command(command.seal(index)));
    let values = [("a", "1"), ("b", "value")].map(|(key, value)| (Bytes::from(key), Bytes::from(value)));
    let vote = Vote {
        term: 1,
        node: 1,
        committed: true,
    };
    save(log.save_committed(None));
    save(append(&[
        entry(1, 1, Payload::Membership("members".into())),
        command(1, 2, Command::put(b"key", b"value")),
    ]));
    save(log.save_vote(vote, callback()));
    save(append(&[
        command(1, 3, Command::with_request(b"request", &values)),
        command(1, 4, Command::delete(b"key")),
    ]));
    save(log.truncate_after(Some(3), callback()));
    save(log.purge(LogId::new(1, 1, 1), callback()));
    save(append(&[command(2, 4, Command::put(b"k", &[7; SEGMENT_BYTES]))]));
    let compressed = Command::put(b"z", &[7; 1000]).compress(Codec::Lz4);
    save(append(&[command(2, 5, compressed)]));
    save(log.truncate_after(Some(3), callback()));
    save(append(&[
        entry(3, 4, Payload::Blank),
        entry(3, 5, Payload::Blank),
    ]));
    save(log.purge(LogId::new(3, 1, 4), callback()));
    log.remove_segments(&[SegmentId::new(1)])
        .expect("the segment is purged");
    save(log.save_committed(Some(LogId::new(3, 1, 5))));
    seeds
}
