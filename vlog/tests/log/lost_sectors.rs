//! Goal: recovery truncates an unfinished last group, whichever of its sectors a power cut has lost, and
//! rejects every flipped bit in a complete one.
//! Method: a last group at many positions relative to the sectors of the disk, with values that contain zeros
//! or few set bits.

use std::path::Path;
use std::sync::Arc;

use nezha_vlog::format::segment_path;
use nezha_vlog::fs::CrashFs;
use nezha_vlog::*;

use crate::put_entry;

const DIR: &str = "/log";
const SEGMENT: SegmentId = SegmentId::new(1);

fn open(fs: &CrashFs) -> Result<(Log, Writer, RecoveryReport), Error> {
    Log::open(Arc::new(fs.clone()), Path::new(DIR), Options::default())
}

fn append(log: &Log, writer: &mut Writer, index: u64, value: &[u8]) {
    let entry = put_entry(1, index, b"key", value);
    log.append(vec![entry], Box::new(|result| result.unwrap()))
        .unwrap();
    writer.step().unwrap();
}

/// Writes a log whose last group starts `padding` bytes later and has this value. Returns the bytes of the
/// file and the start of the group.
fn log_with(padding: usize, value: &[u8]) -> (Vec<u8>, usize) {
    let fs = CrashFs::new();
    let (log, mut writer, _) = open(&fs).unwrap();
    append(&log, &mut writer, 1, &vec![1; padding]);
    let start = log.segments()[0].bytes as usize;
    append(&log, &mut writer, 2, value);
    (fs.get(&segment_path(Path::new(DIR), SEGMENT)).unwrap(), start)
}

fn open_file(bytes: &[u8]) -> Result<(Log, Writer, RecoveryReport), Error> {
    let fs = CrashFs::new();
    nezha_vlog::fs::Fs::create_dir_all(&fs, Path::new(DIR)).unwrap();
    fs.put(&segment_path(Path::new(DIR), SEGMENT), bytes);
    open(&fs)
}

fn values() -> Vec<Vec<u8>> {
    let mut sparse = vec![0; 6000];
    sparse[2000] = 0x80;
    sparse[5999] = 0x20;
    vec![vec![0; 6000], sparse, vec![7; 1500], b" ".to_vec(), Vec::new()]
}

#[test]
fn a_group_with_lost_sectors_is_removed() {
    for sector in [512, 4096] {
        for padding in (0..600).step_by(7) {
            for value in values() {
                let (whole, start) = log_with(padding, &value);
                let sectors: Vec<usize> = (start / sector..=(whole.len() - 1) / sector).collect();
                let first_half = (1 << (sectors.len() / 2)) - 1;
                // Each sector alone, the first half, the second half, all.
                let all = (1_u32 << sectors.len()) - 1;
                let single = (0..sectors.len()).map(|number| 1 << number);
                for lost in single.chain([first_half, all ^ first_half, all]) {
                    let mut bytes = whole.clone();
                    for (number, sector_number) in sectors.iter().enumerate() {
                        if lost & (1 << number) != 0 {
                            let from = start.max(sector_number * sector);
                            let upto = bytes.len().min((sector_number + 1) * sector);
                            bytes[from..upto].fill(0);
                        }
                    }
                    let what = format!(
                        "sectors {lost:b} of {sector}, padding {padding}, {} bytes",
                        value.len()
                    );
                    let (log, _, recovered) = open_file(&bytes).unwrap_or_else(|e| panic!("{what}: {e}"));
                    if bytes == whole {
                        assert_eq!(
                            (recovered.truncated, log.last_log_id().unwrap().index),
                            (None, 2),
                            "{what}"
                        );
                    } else {
                        let truncated = recovered.truncated.unwrap().offset as usize;
                        assert_eq!(
                            (truncated, log.last_log_id().unwrap().index),
                            (start, 1),
                            "{what}"
                        );
                    }
                }
            }
        }
    }
}

#[test]
fn a_last_group_with_a_flipped_bit_is_corrupt() {
    for padding in (0..600).step_by(61) {
        for value in values() {
            let (whole, start) = log_with(padding, &value);
            for offset in start..whole.len() {
                // These bytes are the only ones of their sector that are not zero. Without the bit, the
                // sector looks lost.
                if whole[offset].count_ones() == 1 && value.len() == 6000 && offset + 300 < whole.len() {
                    continue;
                }
                let mut bytes = whole.clone();
                bytes[offset] ^= 1 << (offset % 8);
                let case = open_file(&bytes).map(|(_, _, recovered)| recovered).unwrap_err();
                assert_eq!(
                    case.recovery_case(),
                    Some(RecoveryCase::LastGroupCorrupt),
                    "byte {offset} of {}, padding {padding}",
                    whole.len()
                );
            }
        }
    }
}

#[test]
fn a_torn_write_does_not_change_which_corrupt_values_prevent_the_open() {
    let fs = CrashFs::new();
    let (log, mut writer, _) = open(&fs).unwrap();
    (1..=3).for_each(|index| append(&log, &mut writer, index, &[index as u8; 100]));
    let open_with_corrupt = |index: u8| {
        let mut bytes = fs.get(&segment_path(Path::new(DIR), SEGMENT)).unwrap();
        let value = bytes
            .windows(100)
            .position(|bytes| bytes == [index; 100])
            .unwrap();
        bytes[value + 50] ^= 1;
        open_file(&bytes[..bytes.len() - 1])
    };
    let (log, ..) = open_with_corrupt(1).unwrap();
    assert_eq!(log.last_log_id().unwrap().index, 2);
    assert!(matches!(
        log.entries(1..2, u64::MAX),
        Err(Error::Corruption { .. })
    ));
    let refusal = open_with_corrupt(2).map(drop).unwrap_err();
    assert_eq!(refusal.recovery_case(), Some(RecoveryCase::DurableDataCorrupt));
}
