//! Opens and reads a value segment. The input is its file.

use std::path::Path;
use std::sync::Arc;

use nezha_gc::format::file_name;
use nezha_gc::{Error, SegmentWriter, ValueSegments};
use nezha_vlog::fs::{CrashFs, FileCache, Fs};
use nezha_vlog::{SegmentId, ValueRef, encode_record};

use crate::{Target, checksums};

pub const TARGET: Target = Target {
    name: "value-segment",
    seeds,
    run,
};

const DIR: &str = "/values";
/// Offset of the level in the header.
const LEVEL_OFFSET: usize = 24;

fn run(input: &[u8]) -> bool {
    let mut file = input.to_vec();
    for _ in 0..checksums::ROUNDS_MAX {
        match read(&file) {
            Ok(()) => return true,
            Err(Error::Corruption { offset, reason, .. })
                if checksums::correct(&mut file, offset, reason) => {}
            Err(Error::Corruption { .. } | Error::UnknownVersion { .. }) => break,
            Err(error) => panic!("not reported as corruption: {error}"),
        }
    }
    false
}

fn id() -> SegmentId {
    SegmentId::value_segment(1)
}

fn empty_disk() -> CrashFs {
    let fs = CrashFs::new();
    fs.create_dir_all(Path::new(DIR)).expect("the disk has no faults");
    fs
}

/// Reads all records in sequence and by their pointers, and compares the results.
fn read(file: &[u8]) -> Result<(), Error> {
    let (fs, dir) = (empty_disk(), Path::new(DIR));
    let level = file.get(LEVEL_OFFSET).map_or(1, |level| *level).clamp(1, 3);
    fs.put(&dir.join(file_name(level, id())), file);
    let segments = ValueSegments::open_read_only(&(Arc::new(fs) as Arc<dyn Fs>), dir, &FileCache::new(1))?;
    let segment = segments.get(id()).expect("the segment is open");
    let mut keys = Vec::new();
    segment.walk(&mut |at, record| {
        let value = segments.read_value(at, &record.key, record.log_index);
        assert_eq!(value.expect("the record is valid"), record.value);
        let too_long = ValueRef {
            stored_len: at.stored_len + 1,
            ..at
        };
        let value = segments.read_value(too_long, &record.key, record.log_index);
        assert!(matches!(value, Err(Error::Corruption { .. })), "{value:?}");
        keys.push(record.key);
    })?;
    let summary = segment.summary();
    assert_eq!(summary.records, keys.len() as u64);
    assert_eq!(summary.file_bytes, file.len() as u64);
    let (first, last) = segment.key_range().expect("the block index is valid");
    assert_eq!((Some(&first), Some(&last)), (keys.first(), keys.last()));
    assert!(level == 3 || keys.is_sorted_by(|a, b| a < b), "{keys:?}");
    Ok(())
}

/// Returns a segment of each level.
fn seeds() -> Vec<Vec<u8>> {
    let write = |level, keys: &[&str]| -> Result<Vec<u8>, Error> {
        let (fs, dir) = (empty_disk(), Path::new(DIR));
        let mut writer = SegmentWriter::create(Arc::new(fs.clone()), dir, level, id())?;
        for (key, index) in keys.iter().zip(1..) {
            writer.append(&encode_record(index, key.as_bytes(), b"value"))?;
        }
        writer.finish()?;
        Ok(fs
            .get(&dir.join(file_name(level, id())))
            .expect("the file exists"))
    };
    let segments = [
        write(1, &["a"]),
        write(2, &["a", "b", "cc"]),
        write(3, &["b", "a", "b"]),
    ];
    segments.map(|file| file.expect("the records are valid")).into()
}
