//! Goal: the sorter returns each record once, in key order, and leaves no file.
//! Method: 5 MB of records, with memory for all of them, for one merge, and for several merges.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::{SegmentId, ValueRef};

use super::*;

const DIR: &str = "/values";

/// Returns records with repeated keys. Every tenth one has only its pointer.
fn records() -> Vec<SegmentRecord> {
    let record = |number: u64| SegmentRecord {
        key: Bytes::from((number * 7919 % 1000).to_string()),
        at: ValueRef {
            segment: SegmentId::new(1),
            offset: number,
            stored_len: 4000,
            original_len: 9000,
        },
        bytes: (!number.is_multiple_of(10)).then(|| vec![number as u8; 4000].into()),
    };
    (0..1400).map(record).collect()
}

fn spill(fs: &CrashFs, run: Run<'_>) -> Run<'static> {
    let mut writer = SpillWriter::new(Arc::new(fs.clone()), Path::new(DIR));
    for record in run {
        writer.append(&record.unwrap()).unwrap();
    }
    writer.finish().unwrap()
}

fn filled(memory_bytes: u64) -> (CrashFs, Sorter<'static>) {
    let fs = CrashFs::new();
    fs.create_dir_all(Path::new(DIR)).unwrap();
    let mut sorter = Sorter::new(memory_bytes);
    for record in records() {
        if let Some(run) = sorter.push(record) {
            sorter.add_run(spill(&fs, run));
        }
        let buffered = sorter.buffer.iter().flat_map(|record| &record.bytes);
        assert!(buffered.map(Bytes::len).sum::<usize>() as u64 <= memory_bytes);
    }
    while let Some(run) = sorter.take_overflow().unwrap() {
        sorter.add_run(spill(&fs, run));
    }
    assert!(sorter.runs.len() as u64 <= (memory_bytes >> 20).max(2));
    (fs, sorter)
}

fn files(fs: &CrashFs) -> Vec<PathBuf> {
    fs.list(Path::new(DIR)).unwrap()
}

#[test]
fn any_memory_gives_all_records_in_key_order() {
    for (memory_bytes, spills) in [(16 << 20, false), (3 << 20, true), (200 << 10, true)] {
        let (fs, sorter) = filled(memory_bytes);
        assert_eq!(!files(&fs).is_empty(), spills);
        let mut run = sorter.finish().unwrap();
        let mut sorted = Vec::from_iter(run.by_ref().map(Result::unwrap));
        assert!(files(&fs).is_empty());
        assert!(sorted.is_sorted_by_key(|record| &record.key));
        sorted.sort_by_key(|record| record.at);
        assert!(sorted == records(), "{memory_bytes} bytes of memory");
    }
}

#[test]
fn a_stopped_sort_leaves_no_file() {
    let (fs, sorter) = filled(200 << 10);
    drop(sorter);
    assert!(files(&fs).is_empty());
}

#[test]
fn a_corrupt_spill_file_is_an_error() {
    let (fs, sorter) = filled(3 << 20);
    let file = fs.open_write(&Path::new(DIR).join(&files(&fs)[0])).unwrap();
    file.write_all_at(b"wrong", 20).unwrap();
    let error = sorter.finish().err().unwrap();
    assert!(error.to_string().contains("checksum mismatch"), "{error}");
    assert!(files(&fs).is_empty());
}
