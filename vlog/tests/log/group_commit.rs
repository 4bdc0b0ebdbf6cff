//! Goal: a group waits for more entries only while it has less than half of those in flight, and never longer
//! than `group_wait`. An idle log writes what is queued.
//! Method: a thread runs the writer on real files. `group_wait` is one day, so that a missed wake-up fails
//! the test. The groups that were written show whether the writer waited.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use nezha_vlog::fs::OsFs;
use nezha_vlog::*;

use crate::put_entry;

const DAY: Duration = Duration::from_secs(86_400);

/// A log whose writer runs in a thread.
struct Running {
    log: Log,
    /// The last submission of each group.
    groups: Receiver<Seq>,
    writer: JoinHandle<()>,
    last: u64,
    _dir: tempfile::TempDir,
}

impl Running {
    fn start(options: Options) -> Running {
        let dir = tempfile::tempdir().unwrap();
        let (log, writer, _) = Log::open(Arc::new(OsFs), dir.path(), options).unwrap();
        let (written, groups) = channel();
        let writer = std::thread::spawn(move || {
            writer.run(|seq, _| written.send(seq).unwrap()).unwrap();
        });
        Running {
            log,
            groups,
            writer,
            last: 0,
            _dir: dir,
        }
    }

    /// Appends the next `count` entries in one call, with values of `bytes` bytes.
    fn append_of(&mut self, count: u64, bytes: usize) -> Seq {
        let value = vec![7; bytes];
        let entries = (self.last + 1..=self.last + count).map(|index| put_entry(1, index, b"key", &value));
        self.last += count;
        self.log.append(entries.collect(), Box::new(drop)).unwrap()
    }

    fn append(&mut self, count: u64) -> Seq {
        self.append_of(count, 10)
    }

    fn commit(&self, index: u64) {
        self.log.save_committed(Some(LogId::new(1, 1, index))).unwrap();
    }

    /// Waits for the next group, and checks that it ends with `seq`.
    fn expect_group(&self, seq: Seq) {
        let ended = self.groups.recv_timeout(Duration::from_secs(60));
        assert_eq!(ended, Ok(seq), "last submission of the group");
    }

    /// Thirty entries are durable but not committed, and one is queued.
    fn with_one_queued(options: Options) -> Running {
        let mut running = Running::start(options);
        let seq = running.append(30);
        running.expect_group(seq);
        running.append(1);
        running
    }
}

fn wait_one_day() -> Options {
    Options::default().with_group_wait(DAY).with_idle_wait(DAY)
}

#[test]
fn a_single_writer_never_waits() {
    let mut running = Running::start(wait_one_day());
    for index in 1..=20 {
        let seq = running.append(1);
        running.expect_group(seq);
        running.commit(index);
    }
}

#[test]
fn few_entries_do_not_wait_for_each_other() {
    let mut running = Running::start(wait_one_day());
    for _ in 1..=15 {
        let seq = running.append(1);
        running.expect_group(seq);
    }
}

#[test]
fn a_group_waits_for_half_of_the_entries_in_flight() {
    let mut running = Running::with_one_queued(wait_one_day());
    // 20 of 50 entries wait, 29 of 59 too, 30 of 60 do not.
    for count in [19, 9] {
        running.append(count);
    }
    let seq = running.append(1);
    running.expect_group(seq);
    running.append(59);
    let seq = running.append(1);
    running.expect_group(seq);
}

#[test]
fn a_group_waits_no_longer_when_others_are_committed() {
    let mut running = Running::with_one_queued(wait_one_day());
    running.append(9);
    // The group has 10 of 30 entries, then 10 of 20. The second committed id replaces the first one in the
    // queue.
    running.commit(10);
    running.commit(20);
    running.expect_group(5);
}

#[test]
fn a_full_group_does_not_wait() {
    let mut running = Running::with_one_queued(wait_one_day().with_group_bytes(64 << 10));
    let seq = running.append_of(1, 64 << 10);
    // The entry that waited is written as a group of its own.
    running.expect_group(seq - 1);
    running.expect_group(seq);
}

#[test]
fn votes_barriers_truncations_and_purges_do_not_wait() {
    let submissions: [fn(&Log) -> Seq; 4] = [
        |log| log.save_vote(Vote::default(), Box::new(drop)).unwrap(),
        |log| log.append(Vec::new(), Box::new(drop)).unwrap(),
        |log| log.truncate_after(Some(30), Box::new(drop)).unwrap(),
        |log| log.purge(LogId::new(1, 1, 1), Box::new(drop)).unwrap(),
    ];
    for submit in submissions {
        let running = Running::with_one_queued(wait_one_day());
        let seq = submit(&running.log);
        running.expect_group(seq);
    }
}

#[test]
fn closing_the_log_ends_the_wait() {
    let running = Running::with_one_queued(wait_one_day());
    running.log.close();
    running.expect_group(2);
    running.writer.join().unwrap();
}

#[test]
fn a_group_waits_for_group_wait_at_most() {
    for wait in [Duration::ZERO, Duration::from_millis(1)] {
        let running = Running::with_one_queued(wait_one_day().with_group_wait(wait));
        running.expect_group(2);
    }
}

/// Whether the committed id arrives before or after the writer has stopped to wait for it.
#[test]
fn an_idle_log_writes_the_committed_id() {
    for pause in [0, 50] {
        let mut running = Running::start(Options::default().with_idle_wait(Duration::from_millis(10)));
        let seq = running.append(1);
        running.expect_group(seq);
        std::thread::sleep(Duration::from_millis(pause));
        running.commit(1);
        running.expect_group(seq + 1);
    }
}
