//! Goal: no input makes a decoder or the log panic, or allocate more memory than its own length.
//! Method: random bytes, and valid bytes with random changes, for every decoder and for `Log::open`.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use nezha_vlog::format::{FooterSummary, FrameHeader, GroupHeader, SegmentHeader, segment_path};
use nezha_vlog::fs::{CrashFs, Fs};
use nezha_vlog::*;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::put_entry;

const SEGMENT: SegmentId = SegmentId::new(1);

fn decode_all(bytes: &[u8]) {
    let _ = Command::from_bytes(Bytes::copy_from_slice(bytes)).map(|command| command.records().count());
    let _ = decode_record(Bytes::copy_from_slice(bytes));
    let _ = SegmentHeader::decode(bytes, SEGMENT);
    let _ = GroupHeader::decode(bytes, SEGMENT, 0, 160);
    let _ = FrameHeader::decode(bytes, SEGMENT, 208).map(|(_, crc)| crc.verify());
    if let Ok(summary) = FooterSummary::decode(bytes, SEGMENT, 0, bytes.len() as u64) {
        let _ = summary.decode_table(bytes);
        let _ = summary.decode_leader_starts(bytes);
    }
}

/// The file of a valid segment.
fn valid() -> Vec<u8> {
    let fs = CrashFs::new();
    let (log, mut writer, _) =
        Log::open(Arc::new(fs.clone()), Path::new("/log"), Options::default()).unwrap();
    for index in 1..20 {
        let entry = put_entry(1, index, b"key", &[1; 50]);
        log.append(vec![entry], Box::new(|result| result.unwrap()))
            .unwrap();
        writer.step().unwrap();
    }
    fs.get(&segment_path(Path::new("/log"), SEGMENT)).unwrap()
}

#[test]
fn decoders_accept_any_bytes() {
    let mut rng = StdRng::seed_from_u64(7);
    let valid = valid();
    for round in 0..20_000 {
        let mut bytes = if round % 2 == 0 {
            let mut bytes = vec![0; rng.random_range(0..400)];
            rng.fill_bytes(&mut bytes);
            bytes
        } else {
            let start = rng.random_range(0..valid.len());
            valid[start..valid.len().min(start + 400)].to_vec()
        };
        if let Some(last) = bytes.len().checked_sub(1) {
            for _ in 0..rng.random_range(0..4) {
                bytes[rng.random_range(0..=last)] = [0, 1, 0xff][rng.random_range(0..3)];
            }
        }
        decode_all(&bytes);
    }
}

#[test]
fn a_corrupt_segment_opens_or_is_reported_as_corrupt() {
    let mut rng = StdRng::seed_from_u64(8);
    let valid = valid();
    for _ in 0..3_000 {
        let fs = CrashFs::new();
        fs.create_dir_all(Path::new("/log")).unwrap();
        let mut bytes = valid.clone();
        for _ in 0..rng.random_range(1..4) {
            let start = rng.random_range(0..bytes.len());
            let end = bytes.len().min(start + rng.random_range(1..300));
            rng.fill_bytes(&mut bytes[start..end]);
        }
        bytes.truncate(rng.random_range(0..=valid.len()));
        let tail = rng.random_range(0..3) * 200;
        bytes.resize(bytes.len() + tail, rng.random_range(0..2));
        fs.put(&segment_path(Path::new("/log"), SEGMENT), &bytes);
        match Log::open(Arc::new(fs), Path::new("/log"), Options::default()) {
            Ok((log, ..)) => {
                let _ = log.entries(0..u64::MAX, u64::MAX);
                let _ = log.entries_without_values(0..u64::MAX, 16);
            }
            Err(e) => assert!(e.is_corruption(), "{e}"),
        }
    }
}

#[test]
fn the_largest_index_is_rejected() {
    let (log, ..) = Log::open(Arc::new(CrashFs::new()), Path::new("/log"), Options::default()).unwrap();
    let last = LogId::new(1, 1, u64::MAX);
    let entry = Entry {
        log_id: last,
        payload: Payload::Blank,
    };
    assert!(matches!(
        log.append(vec![entry], Box::new(|_| ())),
        Err(Error::Malformed(_))
    ));
    assert!(matches!(
        log.purge(last, Box::new(|_| ())),
        Err(Error::Malformed(_))
    ));
    assert!(matches!(log.save_committed(Some(last)), Err(Error::Malformed(_))));
}
