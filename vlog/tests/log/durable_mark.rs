//! Goal: recovery notices when the disk has lost a write that the durable mark covers, and the mark costs
//! few writes and syncs. `crash_model` shows that no power cut raises a false alarm.
//! Method: small groups in a prepared segment, whose blocks then get an older content.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nezha_vlog::format::{DurableMark, SegmentHeader, segment_path};
use nezha_vlog::fs::{CrashFs, FsOperation, InjectedError};
use nezha_vlog::recover::IntactLog;
use nezha_vlog::*;

use crate::put_entry;

const DIR: &str = "/log";
const BLOCK: usize = 4096;
const DAY: Duration = Duration::from_secs(86_400);

fn open(fs: &CrashFs, interval: Duration) -> Result<(Log, Writer, RecoveryReport), Error> {
    let options = Options::default().with_idle_wait(interval);
    Log::open(Arc::new(fs.clone()), Path::new(DIR), options)
}

fn append(log: &Log) {
    let index = log.last_log_id().map_or(1, |last| last.index + 1);
    let entry = put_entry(1, index, b"key", &[7; 100]);
    log.append(vec![entry], Box::new(drop)).unwrap();
}

fn path(log: &Log) -> PathBuf {
    segment_path(Path::new(DIR), log.active_segment())
}

/// The length that the mark of the active segment states.
fn mark(fs: &CrashFs, log: &Log) -> Option<u64> {
    let bytes = fs.get(&path(log))?;
    let salt = SegmentHeader::decode(&bytes, log.active_segment()).ok()?.salt;
    let mark = DurableMark::decode(bytes.get(BLOCK..)?, log.active_segment(), salt).ok()?;
    Some(mark.durable_len)
}

fn end(log: &Log) -> u64 {
    log.segments().last().unwrap().bytes
}

struct Subject {
    fs: CrashFs,
    log: Log,
    writer: Writer,
}

impl Subject {
    fn new(interval: Duration) -> Subject {
        let fs = CrashFs::new();
        let (log, mut writer, _) = open(&fs, interval).unwrap();
        log.allow_durable_marks();
        writer.step().unwrap();
        Subject { fs, log, writer }
    }

    fn put(&mut self, groups: usize) {
        for _ in 0..groups {
            append(&self.log);
            assert!(self.writer.step().unwrap().is_some());
        }
    }

    fn bytes(&self) -> Vec<u8> {
        self.fs.get(&path(&self.log)).unwrap()
    }

    /// Returns a copy of the disk, in which a block of the active segment has the content that it has in
    /// `older`.
    fn with_block_of(&self, older: &[u8], block: usize) -> CrashFs {
        let mut bytes = self.bytes();
        for at in block * BLOCK..bytes.len().min((block + 1) * BLOCK) {
            bytes[at] = older.get(at).copied().unwrap_or(0);
        }
        let fs = self.fs.fork();
        fs.put(&path(&self.log), &bytes);
        fs
    }
}

#[test]
fn no_stale_or_zeroed_block_silently_loses_a_marked_write() {
    let mut subject = Subject::new(DAY);
    let mut versions = vec![Vec::new()];
    let mut reported_by_mark = 0;
    for _ in 0..20 {
        versions.push(subject.bytes());
        subject.put(3);
        subject.writer.flush().unwrap();
        for block in 0..(end(&subject.log) as usize).div_ceil(BLOCK) {
            for older in &versions {
                match open(&subject.with_block_of(older, block), DAY) {
                    Ok((.., report)) => assert_eq!(report.last, subject.log.last_log_id(), "block {block}"),
                    Err(error) => {
                        assert!(error.is_corruption(), "{error}");
                        assert_ne!(block, 1, "a lost mark is no reason to refuse the log");
                        reported_by_mark +=
                            u32::from(error.recovery_case() == Some(RecoveryCase::EndsBeforeMark));
                    }
                }
            }
        }
    }
    assert!(reported_by_mark >= 20, "{reported_by_mark}");
}

#[test]
fn a_mark_with_a_flipped_bit_is_ignored() {
    let mut subject = Subject::new(DAY);
    subject.put(1);
    subject.writer.flush().unwrap();
    for offset in BLOCK..BLOCK + 24 {
        let fs = subject.fs.fork();
        assert!(fs.flip_bit(&path(&subject.log), offset as u64, 7));
        assert_eq!(open(&fs, DAY).unwrap().2.last, subject.log.last_log_id());
    }
}

#[test]
fn the_mark_shares_the_sync_of_a_group_and_names_only_earlier_ones() {
    let mut subject = Subject::new(Duration::ZERO);
    let syncs = subject.fs.syncs();
    subject.put(1);
    let first_end = end(&subject.log);
    assert_eq!(mark(&subject.fs, &subject.log), None, "nothing was synced before");
    subject.put(1);
    assert_eq!(mark(&subject.fs, &subject.log), Some(first_end));
    assert_eq!(subject.fs.syncs(), syncs + 2);

    let last_end = end(&subject.log);
    subject.log.save_committed(subject.log.last_log_id()).unwrap();
    subject.writer.flush().unwrap();
    assert_eq!(mark(&subject.fs, &subject.log), Some(last_end));
    assert_eq!(
        subject.fs.syncs(),
        syncs + 3,
        "it shares the sync of the committed id"
    );

    let operations = subject.fs.operations();
    subject.writer.flush().unwrap();
    assert_eq!(subject.fs.operations(), operations, "an idle log writes nothing");
}

/// A vote, or an entry that never commits, is followed by no committed id.
#[test]
fn a_running_writer_marks_the_last_write_without_another_submission() {
    let Subject { fs, log, writer } = Subject::new(Duration::from_millis(10));
    let empty = end(&log);
    let thread = std::thread::spawn(move || writer.run(|_, _| ()));
    append(&log);
    let started = Instant::now();
    while end(&log) == empty || mark(&fs, &log) != Some(end(&log)) {
        assert!(started.elapsed() < Duration::from_secs(60), "no mark");
        std::thread::sleep(Duration::from_millis(1));
    }
    log.close();
    thread.join().unwrap().unwrap();
}

#[test]
fn a_close_a_restart_and_a_full_disk_all_mark_the_last_write() {
    let mut subject = Subject::new(DAY);
    subject.put(3);
    let restarted = subject.fs.crash(0);
    let (log, mut writer, _) = open(&restarted, DAY).unwrap();
    assert!(mark(&restarted, &log) < Some(end(&log)));
    writer.flush().unwrap();
    assert_eq!(mark(&restarted, &log), Some(end(&log)));

    append(&subject.log);
    subject.fs.inject(FsOperation::Write, 0, InjectedError::Enospc);
    assert_eq!(subject.writer.step().unwrap(), None);
    assert_eq!(mark(&subject.fs.crash(0), &subject.log), Some(end(&subject.log)));

    subject.writer.step().unwrap();
    subject.log.close();
    subject.writer.run(|_, _| ()).unwrap();
    assert_eq!(mark(&subject.fs.crash(0), &subject.log), Some(end(&subject.log)));
}

#[test]
fn a_log_that_was_cut_back_to_its_intact_part_opens() {
    let mut subject = Subject::new(DAY);
    subject.put(40);
    let (older, kept) = (subject.bytes(), subject.log.last_log_id());
    subject.put(2);
    subject.writer.flush().unwrap();
    let fs = subject.with_block_of(&older, end(&subject.log) as usize / BLOCK);

    let intact = IntactLog::find(&fs, Path::new(DIR)).unwrap().unwrap();
    assert_eq!((intact.is_corrupt, intact.last), (true, kept));
    intact.truncate(&fs, Path::new(DIR)).unwrap();
    assert_eq!(open(&fs.crash(0), DAY).unwrap().2.last, kept);
}

#[test]
fn only_segments_after_the_permission_have_the_new_format() {
    let fs = CrashFs::new();
    let (log, mut writer, _) = open(&fs, DAY).unwrap();
    append(&log);
    writer.flush().unwrap();
    log.allow_durable_marks();
    writer.step().unwrap();
    let version = |segment: &SegmentInfo| {
        let bytes = fs.get(&segment_path(Path::new(DIR), segment.id)).unwrap();
        SegmentHeader::decode_version(&bytes).unwrap()
    };
    assert_eq!(Vec::from_iter(log.segments().iter().map(version)), [4, 8]);
    assert_eq!(end(&log), 8192);
}

#[test]
fn the_layout_of_a_mark_is_stable() {
    let mark = DurableMark {
        segment: SegmentId::new(2),
        durable_len: 0x2345,
    };
    let bytes = mark.encode(7);
    let golden = b"NZDM\x02\0\0\0\0\0\0\0\x45\x23\0\0\0\0\0\0\x1b\x71\xd3\x7b";
    assert_eq!((&bytes[..24], bytes.len()), (&golden[..], BLOCK));
}

#[test]
fn the_writer_reports_each_sync_that_belongs_to_no_group() {
    let mut subject = Subject::new(DAY);
    let (sender, extra_syncs) = std::sync::mpsc::channel();
    subject.writer.on_extra_sync(move || sender.send(()).unwrap());
    let syncs = subject.fs.syncs();

    subject.put(1);
    assert_eq!(extra_syncs.try_iter().count(), 0);
    subject.writer.flush().unwrap();
    assert_eq!(extra_syncs.try_iter().count(), 1, "the mark");
    subject.log.rotate(0, Box::new(drop)).unwrap();
    subject.put(1);
    assert_eq!(
        extra_syncs.try_iter().count(),
        4,
        "footer, header, directory and version"
    );
    assert_eq!(subject.fs.syncs(), syncs + 2 + 5);
}
