//! Goal: a value segment returns exactly what was written, or an error with file and offset. After a crash it
//! is complete or missing.
//! Method: golden bytes; seeded records of all sizes; every truncation and every flipped bit; a crash at each
//! file operation on `CrashFs`.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::fs::{CrashFs, FileCache, Fs, FsOperation, InjectedError, OsFs};
use nezha_vlog::{DecodeError, SegmentId, StoredValue, ValueRef, encode_record};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Error, SegmentWriter, ValueSegments, format};

const LEVEL: u8 = 2;

fn os() -> Arc<dyn Fs> {
    Arc::new(OsFs)
}

fn cache() -> FileCache {
    FileCache::new(2)
}

/// Key, value and log index of each record.
type Rows = Vec<(Bytes, Bytes, u64)>;

fn write(fs: &Arc<dyn Fs>, dir: &Path, id: SegmentId, rows: &Rows) -> Result<Vec<ValueRef>, Error> {
    let mut writer = SegmentWriter::create(Arc::clone(fs), dir, LEVEL, id)?;
    let mut refs = Vec::new();
    for (key, value, log_index) in rows {
        refs.push(writer.append(&encode_record(*log_index, key, value))?);
    }
    writer.finish()?;
    Ok(refs)
}

fn small_rows() -> Rows {
    let row =
        |key: &'static str, value: &'static str, log_index| (Bytes::from(key), Bytes::from(value), log_index);
    vec![row("a", "one", 5), row("b", "", 9), row("ca", "three", 7)]
}

fn random_rows(rng: &mut StdRng, count: usize, value_max: usize) -> Rows {
    let mut keys: Vec<Vec<u8>> = (0..count)
        .map(|_| {
            let len = rng.random_range(1..40);
            (0..len).map(|_| rng.random()).collect()
        })
        .collect();
    keys.sort();
    keys.dedup();
    keys.into_iter()
        .map(|key| {
            let mut value = vec![0; rng.random_range(0..value_max)];
            rng.fill(&mut value[..]);
            (key.into(), value.into(), rng.random_range(1..1000))
        })
        .collect()
}

/// Parses a file of `testdata`: hex digits and white space, comments after `#`.
fn golden(text: &str) -> Vec<u8> {
    let digits: String = text
        .lines()
        .flat_map(|line| line.split('#').next().unwrap().split_whitespace())
        .collect();
    (0..digits.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap())
        .collect()
}

#[test]
fn golden_bytes() {
    let dir = tempfile::tempdir().unwrap();
    write(&os(), dir.path(), SegmentId::value_segment(0x2a), &small_rows()).unwrap();
    let written = fs::read(dir.path().join("L2-000000000000002a.val")).unwrap();
    let shown: String = written.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(
        written,
        golden(include_str!("../../testdata/segment.hex")),
        "written: {shown}"
    );
}

#[test]
fn file_names_round_trip_and_others_are_rejected() {
    let id = SegmentId::value_segment(0xabc);
    let name = format::file_name(2, id);
    assert_eq!(name, Path::new("L2-0000000000000abc.val"));
    let header = format::Header { level: 2, id };
    assert_eq!(format::parse_file_name(&name), Some(header));
    for name in [
        "",
        "L2-abc.val",
        "L-0000000000000abc.val",
        "L300-0000000000000abc.val",
        "L2-0000000000000ABC.val",
        "L0-0000000000000abc.val",
        "L4-0000000000000abc.val",
    ] {
        assert_eq!(format::parse_file_name(Path::new(name)), None, "{name}");
    }
}

#[test]
fn every_record_is_read_back() {
    let seed = 1;
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let dir = tempfile::tempdir().unwrap();
    let fs = os();
    let mut all = Vec::new();
    // The second segment has several blocks, and values that are longer than the buffer of `walk`.
    for (number, count, value_max) in [(1, 500, 300), (2, 12, 3 << 20), (3, 1, 10)] {
        let rows = random_rows(&mut rng, count, value_max);
        let id = SegmentId::value_segment(number);
        let refs = write(&fs, dir.path(), id, &rows).unwrap();
        all.push((id, rows, refs));
    }
    let segments = ValueSegments::open(&fs, dir.path(), &cache()).unwrap();
    segments.verify().unwrap();
    for (id, rows, refs) in &all {
        let segment = segments.get(*id).unwrap();
        assert_eq!(segment.summary().records, rows.len() as u64);
        let on_disk = fs.len(segment.path()).unwrap();
        assert_eq!(segment.summary().file_bytes, on_disk);
        for ((key, value, log_index), at) in rows.iter().zip(refs) {
            assert_eq!(
                segments.read_value(*at, key, *log_index).unwrap().stored_bytes(),
                value
            );
            if let Some(read) = segments.try_read_value(*at, key, *log_index).unwrap() {
                assert_eq!(read.stored_bytes(), value);
            }
        }
        let mut walked = Vec::new();
        let mut refs_walked = Vec::new();
        segment
            .walk(&mut |at, record| {
                refs_walked.push(at);
                walked.push((
                    record.key,
                    record.value.into_original().unwrap(),
                    record.log_index,
                ));
            })
            .unwrap();
        assert_eq!((&walked, &refs_walked), (rows, refs));
        let block_index = segment.block_index().unwrap();
        assert_eq!(
            (&block_index.first_key, &block_index.last_key),
            (&rows[0].0, &rows[rows.len() - 1].0)
        );
    }
    assert!(
        segments
            .get(SegmentId::value_segment(2))
            .unwrap()
            .block_index()
            .unwrap()
            .blocks
            .len()
            > 1
    );
    assert_eq!(
        segments.bytes(),
        segments
            .segments()
            .iter()
            .map(|segment| segment.summary().file_bytes)
            .sum::<u64>()
    );
}

#[test]
fn reading_a_wrong_key_log_index_or_offset_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let refs = write(&os(), dir.path(), SegmentId::value_segment(1), &small_rows()).unwrap();
    let segments = ValueSegments::open(&os(), dir.path(), &cache()).unwrap();
    let offset_of = |result: Result<StoredValue, Error>| match result {
        Err(Error::Corruption { offset, .. }) => offset,
        other => panic!("{other:?}"),
    };
    assert_eq!(offset_of(segments.read_value(refs[0], b"x", 5)), refs[0].offset);
    assert_eq!(offset_of(segments.read_value(refs[0], b"a", 6)), refs[0].offset);
    for shift in [1, 3, 10_000, u64::MAX - 100] {
        let at = ValueRef {
            offset: refs[0].offset.saturating_add(shift),
            ..refs[0]
        };
        offset_of(segments.read_value(at, b"a", 5));
    }
    offset_of(segments.read_value(ValueRef { offset: 0, ..refs[0] }, b"a", 5));
    offset_of(segments.read_value(
        ValueRef {
            stored_len: u32::MAX,
            ..refs[0]
        },
        b"a",
        5,
    ));
    let missing = ValueRef {
        segment: SegmentId::value_segment(9),
        ..refs[0]
    };
    assert!(matches!(
        segments.read_value(missing, b"a", 5),
        Err(Error::NoSuchSegment(_))
    ));
}

#[test]
fn every_truncation_and_flipped_bit_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let id = SegmentId::value_segment(1);
    let refs = write(&os(), dir.path(), id, &small_rows()).unwrap();
    let path = dir.path().join(format::file_name(LEVEL, id));
    let whole = fs::read(&path).unwrap();
    let check = |bytes: &[u8], what: String| {
        fs::write(&path, bytes).unwrap();
        let segments = match ValueSegments::open(&os(), dir.path(), &cache()) {
            Ok(segments) => segments,
            Err(Error::Corruption { path: corrupt, .. }) => return assert_eq!(corrupt, path, "{what}"),
            Err(other) => panic!("{what}: {other}"),
        };
        match segments.verify() {
            Err(Error::Corruption { path: corrupt, .. }) => assert_eq!(corrupt, path, "{what}"),
            other => panic!("{what}: {other:?}"),
        }
        // Valid records can still be read, corrupt ones never.
        for ((key, value, log_index), at) in small_rows().iter().zip(&refs) {
            if let Ok(read) = segments.read_value(*at, key, *log_index) {
                assert_eq!(read.stored_bytes(), value, "{what}");
            }
        }
    };
    for len in 0..whole.len() {
        check(&whole[..len], format!("truncated to {len}"));
    }
    for bit in 0..whole.len() * 8 {
        let mut bytes = whole.clone();
        bytes[bit / 8] ^= 1 << (bit % 8);
        check(&bytes, format!("bit {bit}"));
    }
    check(&[&whole[..], &[0]].concat(), "a byte more".to_owned());
}

#[test]
fn an_unknown_format_version_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let id = SegmentId::value_segment(1);
    write(&os(), dir.path(), id, &small_rows()).unwrap();
    let path = dir.path().join(format::file_name(LEVEL, id));
    let mut bytes = fs::read(&path).unwrap();
    bytes[8..12].copy_from_slice(&9u32.to_le_bytes());
    let crc = crc32fast::hash(&bytes[..12]);
    bytes[12..16].copy_from_slice(&crc.to_le_bytes());
    fs::write(&path, bytes).unwrap();
    let error = ValueSegments::open(&os(), dir.path(), &cache()).unwrap_err();
    assert!(
        matches!(
            error,
            Error::UnknownVersion {
                found: 9,
                supported: 1,
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn a_renamed_segment_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let id = SegmentId::value_segment(1);
    write(&os(), dir.path(), id, &small_rows()).unwrap();
    let path = dir.path().join(format::file_name(LEVEL, id));
    for (level, id) in [(LEVEL, SegmentId::value_segment(2)), (LEVEL - 1, id)] {
        let other = tempfile::tempdir().unwrap();
        fs::copy(&path, other.path().join(format::file_name(level, id))).unwrap();
        let error = ValueSegments::open(&os(), other.path(), &cache()).unwrap_err();
        assert!(
            matches!(
                error,
                Error::Corruption {
                    reason: DecodeError::Mismatch { .. },
                    ..
                }
            ),
            "{error}"
        );
    }
}

#[test]
fn open_removes_incomplete_segments_and_rejects_unexpected_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = SegmentWriter::create(os(), dir.path(), LEVEL, SegmentId::value_segment(1)).unwrap();
    writer.append(&encode_record(1, b"k", b"v")).unwrap();
    // A crash runs no destructor.
    std::mem::forget(writer);
    let names = || fs::read_dir(dir.path()).unwrap().count();
    assert_eq!(
        ValueSegments::open_read_only(&os(), dir.path(), &cache())
            .unwrap()
            .segments()
            .len(),
        0
    );
    assert_eq!(names(), 1, "open_read_only changes nothing");
    assert_eq!(
        ValueSegments::open(&os(), dir.path(), &cache())
            .unwrap()
            .segments()
            .len(),
        0
    );
    assert_eq!(names(), 0);
    fs::write(dir.path().join("notes.txt"), "x").unwrap();
    assert!(matches!(
        ValueSegments::open(&os(), dir.path(), &cache()),
        Err(Error::UnexpectedFile { .. })
    ));
}

#[test]
fn invalid_records_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = SegmentWriter::create(os(), dir.path(), LEVEL, SegmentId::value_segment(1)).unwrap();
    assert!(writer.is_empty());
    writer.append(&encode_record(1, b"k", b"v")).unwrap();
    for key in [&b"k"[..], b"a"] {
        let error = writer.append(&encode_record(2, key, b"v")).unwrap_err();
        assert!(matches!(error, Error::OutOfOrder { records: 1, .. }), "{error}");
    }
    let mut bad = encode_record(1, b"l", b"v").to_vec();
    *bad.last_mut().unwrap() ^= 1;
    assert!(matches!(writer.append(&bad.into()), Err(Error::Malformed(_))));
    let delete = nezha_vlog::Command::delete(b"m").seal(3);
    let delete = delete
        .as_bytes()
        .slice(nezha_vlog::format::COMMAND_HEADER_LEN as usize..);
    assert!(matches!(writer.append(&delete), Err(Error::Malformed(_))));
    writer.append(&encode_record(4, b"n", b"")).unwrap();
    writer.finish().unwrap();
    ValueSegments::open(&os(), dir.path(), &cache())
        .unwrap()
        .verify()
        .unwrap();
}

#[test]
fn after_a_crash_the_segment_is_complete_or_missing() {
    let mut whole = 0;
    let mut none = 0;
    let mut steps = 0;
    let dir = Path::new("/values");
    let id = SegmentId::value_segment(1);
    loop {
        let disk = CrashFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        fs.create_dir_all(dir).unwrap();
        disk.halt_after(steps);
        let written = write(&fs, dir, id, &small_rows());
        for seed in 0..8 {
            let fs: Arc<dyn Fs> = Arc::new(disk.crash(seed));
            let segments = ValueSegments::open(&fs, dir, &cache()).unwrap();
            assert!(
                fs.list(dir).unwrap().len() <= 1,
                "incomplete segments at step {steps}"
            );
            match segments.get(id) {
                Some(_) => {
                    whole += 1;
                    segments.verify().unwrap();
                }
                None => {
                    none += 1;
                    assert!(written.is_err(), "a finished segment is missing");
                }
            }
        }
        if written.is_ok() {
            break;
        }
        steps += 1;
    }
    println!("{steps} steps: whole {whole}, none {none}");
    assert!(
        steps >= 4 && whole > 8 && none >= 8,
        "{steps} steps: whole {whole}, none {none}"
    );
}

#[test]
fn a_full_disk_is_an_error_and_leaves_no_segment() {
    let disk = CrashFs::new();
    let fs: Arc<dyn Fs> = Arc::new(disk.clone());
    let dir = Path::new("/values");
    fs.create_dir_all(dir).unwrap();
    disk.inject(FsOperation::Write, 0, InjectedError::Enospc);
    let error = write(&fs, dir, SegmentId::value_segment(1), &small_rows()).unwrap_err();
    assert!(
        matches!(&error, Error::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull),
        "{error}"
    );
    assert_eq!(
        ValueSegments::open(&fs, dir, &cache()).unwrap().segments().len(),
        0
    );
}

/// Regression: the outputs of failed jobs stayed until the next start, and filled the disk.
#[test]
fn an_unfinished_segment_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let mut writer = SegmentWriter::create(os(), dir.path(), LEVEL, SegmentId::value_segment(1)).unwrap();
    writer.append(&encode_record(1, b"key", &[7; 2 << 20])).unwrap();
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    drop(writer);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}
