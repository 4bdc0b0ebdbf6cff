//! Crashes the log, opens it again, and checks its content.

use std::sync::Arc;

use nezha_vlog::format::{SegmentHeader, segment_path};
use nezha_vlog::fs::{FsOperation, InjectedError};
use nezha_vlog::{Error, Log, RecoveryReport, Writer, inspect};
use rand::RngExt;

use super::super::check::{check_meta, read_all, read_without_values, truncates};
use super::super::model::{Model, Submission};
use super::History;

impl History {
    /// Simulates a power failure during a write.
    pub(super) fn fail_power(&mut self) {
        self.append();
        if self.rng.random_bool(0.3) {
            self.vote();
        }
        // A group takes two or three operations, a rotation up to seven more.
        let skip = if self.rng.random_bool(0.7) {
            self.rng.random_range(0..3)
        } else {
            self.rng.random_range(0..13)
        };
        self.fs.halt_after(skip);
        while let Ok(Some(_)) = self.step() {}
        self.crash("power failures");
    }

    /// Kills the process, sometimes after an injected fault. The page cache survives, or the power fails too.
    pub(super) fn kill(&mut self) {
        if self.rng.random_bool(0.7) {
            self.append();
            let error = [InjectedError::Eio, InjectedError::Enospc][self.rng.random_range(0..2)];
            let kinds = [
                FsOperation::Any,
                FsOperation::Write,
                FsOperation::Sync,
                FsOperation::SyncDir,
                FsOperation::Create,
            ];
            let kind = kinds[self.rng.random_range(0..kinds.len())];
            self.fs.inject(kind, self.rng.random_range(0..4), error);
            while !self.log().is_poisoned() && self.fs.operations() < u64::MAX {
                match self.step() {
                    Ok(Some(_)) => {}
                    Ok(None) => break,
                    Err(Error::Poisoned { .. }) => self.tally.count("poisoned by a failed operation"),
                    Err(e) => panic!("{e}"),
                }
            }
            self.fs.clear_fault();
            if self.log().is_poisoned() {
                // The log retries nothing and accepts no more writes (I7).
                assert!(matches!(
                    self.log.as_mut().unwrap().1.step(),
                    Err(Error::Poisoned { .. })
                ));
                assert!(matches!(
                    self.log().append(vec![], self.callback(0)),
                    Err(Error::Poisoned { .. })
                ));
            }
        }
        if self.rng.random_bool(0.5) {
            self.crash("power failures after a fault or while idle");
        } else {
            self.log = None;
            self.acks.lock().unwrap().clear();
            self.fs = self.fs.fork();
            self.tally.count("kills");
        }
    }

    fn crash(&mut self, what: &'static str) {
        self.tally.count(what);
        if self.fs.unsynced() > 0 {
            self.tally.count("crashes with unsynced bytes or names");
            self.torn = true;
        }
        self.fs = self.fs.crash(self.rng.random());
        self.log = None;
        self.acks.lock().unwrap().clear();
    }

    /// Opens the log, sometimes with crashes and faults during recovery, and compares it with the model.
    pub(super) fn reopen(&mut self) {
        while self.rng.random_bool(0.3) {
            if self.rng.random_bool(0.6) {
                self.fs.halt_after(self.rng.random_range(0..20));
                self.open_under_faults();
                self.fs = self.fs.crash(self.rng.random());
                self.tally.count("crashes during recovery");
            } else {
                let error = [InjectedError::Eio, InjectedError::Enospc][self.rng.random_range(0..2)];
                self.fs
                    .inject(FsOperation::Any, self.rng.random_range(0..20), error);
                self.open_under_faults();
                self.fs.clear_fault();
                self.tally.count("faults during recovery");
            }
        }
        self.prepares |= self.rng.random_bool(0.05);
        let (log, writer, recovered) = self.open().unwrap_or_else(|e| panic!("after a crash: {e}"));
        self.tally.case(recovered.case);
        recovered.notes.iter().for_each(|note| self.tally.case(*note));
        assert_eq!(
            recovered.truncated.is_some(),
            truncates(recovered.case),
            "{recovered:?}"
        );
        self.log = Some((log, writer));
        self.adopt_recovered();
        assert_eq!(
            (recovered.vote, recovered.purged),
            (self.acked.vote, self.acked.purged)
        );
        assert_eq!(
            (recovered.last, recovered.committed),
            (self.acked.last, self.acked.committed)
        );
        self.marks |= self.rng.random_bool(0.02);
        if self.marks {
            self.allow_marks();
        }
    }

    /// The log submits a barrier of its own unless it has marks already.
    fn allow_marks(&mut self) {
        let newest = self.log().active_segment();
        let bytes = self.fs.get(&segment_path(&self.dir, newest)).expect("exists");
        let has_mark = SegmentHeader::decode(&bytes, newest).expect("valid").has_mark;
        self.log().allow_durable_marks();
        if !has_mark {
            // Like a rotation, it changes nothing in the model.
            self.pending.push((self.next_seq(), Submission::Rotate));
        }
    }

    fn open(&self) -> Result<(Log, Writer, RecoveryReport), Error> {
        let mut options = self.options.clone();
        if !self.prepares {
            options = options.with_preparation_sample_groups(u64::MAX);
        }
        Log::open(Arc::new(self.fs.clone()), &self.dir, options)
    }

    /// Opens and closes the log. Only the injected fault may fail it.
    fn open_under_faults(&self) {
        let opened = self.open();
        assert!(
            opened.is_ok() || matches!(opened, Err(Error::Io { .. })),
            "{:?}",
            opened.err()
        );
    }

    /// Finds the prefix of the submissions that survived. It must include all acknowledged ones.
    fn adopt_recovered(&mut self) {
        let log = self.log();
        let recovered = Model {
            vote: log.vote(),
            purged: log.purged(),
            committed: log.committed(),
            last: log.last_log_id(),
            entries: read_all(log)
                .into_iter()
                .map(|entry| (entry.log_id.index, entry))
                .collect(),
        };
        let mut candidate = self.acked.clone();
        let mut pending = self.pending.drain(..);
        while candidate.reopened() != recovered {
            let Some((_, submission)) = pending.next() else {
                panic!(
                    "no prefix of the submissions equals the recovered log: vote {:?} purged {:?} committed \
                     {:?} last {:?}, acknowledged: vote {:?} purged {:?} committed {:?} last {:?}",
                    recovered.vote,
                    recovered.purged,
                    recovered.committed,
                    recovered.last,
                    self.acked.vote,
                    self.acked.purged,
                    self.acked.committed,
                    self.acked.last
                );
            };
            candidate.apply(&submission);
        }
        drop(pending);
        self.acked = candidate.reopened();
        self.submitted = self.acked.clone();
        let durable = self.log().durable_log_id();
        assert_eq!(durable, self.acked.last, "the recovered log is durable");
        let without_values = read_without_values(self.log());
        for (meta, entry) in without_values.iter().zip(self.acked.entries.values()) {
            check_meta(self.log(), meta, entry);
        }
        let report = inspect::walk(&self.fs, &self.dir, &mut |_| ()).expect("readable");
        assert!(report.is_valid(), "a recovered log is valid: {report:?}");
    }
}
