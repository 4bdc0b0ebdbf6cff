//! A replica that applies the sequence with its own settings, crashes and snapshots.

use std::ops::{Bound, ControlFlow};
use std::sync::Arc;

use bytes::Bytes;
use nezha_gc::plan::{GcJob, GcReason, Limits, plan};
use nezha_vlog::LogId;
use nezha_vlog::fs::CrashFs;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Events;
use super::past::receive;
use super::sequence::{Sequence, max_node_id};
use crate::gc::rewrite;
use crate::index::{IndexEntry, MapEngine, ScanRange};
use crate::tests::fixture::Fixture;
use crate::{ApplyContext, Store, StoreError, StoreOptions, SuperVersion};

/// Maximum number of file operations before a crash within a job or an install.
const CRASH_AFTER_MAX: u64 = 80;

/// How a replica chooses GC jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Gc {
    Off,
    /// With the planner and small limits.
    Planned,
    /// Random inputs, level and split keys.
    Random,
}

/// Settings of a replica.
#[derive(Debug, Clone)]
pub(super) struct Profile {
    pub name: &'static str,
    pub gc: Gc,
    /// Probability of a GC job per step, in percent.
    pub jobs: u32,
    /// Probability of a crash per step, job and install, in percent.
    pub crashes: u32,
    /// The replica lags until it receives a snapshot.
    pub lags: bool,
    pub log_segment_bytes: u64,
    pub log_cache_bytes: u64,
    pub value_segment_bytes: u64,
    pub inline_value_max: u32,
    pub gc_memory_bytes: u64,
}

impl Profile {
    fn options(&self) -> StoreOptions {
        StoreOptions {
            inline_value_max: self.inline_value_max,
            value_segment_bytes: self.value_segment_bytes,
            log: nezha_vlog::Options::default()
                .with_segment_bytes(self.log_segment_bytes)
                .with_cache_bytes(self.log_cache_bytes),
            // Several batches per job.
            relocate_keys: 4,
            gc_memory_bytes: self.gc_memory_bytes,
            ..StoreOptions::default()
        }
    }
}

/// A SuperVersion that a reader pins, with its index entries.
struct Pinned {
    super_version: Arc<SuperVersion>,
    entries: Vec<(Bytes, IndexEntry)>,
    applied: u64,
}

/// A node without Raft that follows the sequence.
pub(super) struct Replica<'a> {
    pub profile: Profile,
    sequence: &'a Sequence,
    pub rng: StdRng,
    fs: CrashFs,
    engine: Arc<MapEngine>,
    node: Fixture,
    /// Last index of the sequence in its log.
    written: u64,
    /// Last synced index.
    durable: u64,
    /// The log has uncommitted entries after `written`.
    has_uncommitted: bool,
    pinned: Vec<Pinned>,
    pub events: Events,
}

impl<'a> Replica<'a> {
    pub fn new(profile: Profile, sequence: &'a Sequence, seed: u64) -> Replica<'a> {
        let fs = CrashFs::new();
        let engine = Arc::new(MapEngine::default());
        let node = open(&fs, &engine, &profile).unwrap();
        Replica {
            profile,
            sequence,
            rng: StdRng::seed_from_u64(seed),
            fs,
            engine,
            node,
            written: 0,
            durable: 0,
            has_uncommitted: false,
            pinned: Vec::new(),
            events: Events::default(),
        }
    }

    pub fn store(&self) -> &Arc<Store> {
        &self.node.store
    }

    pub fn applied(&self) -> u64 {
        self.node
            .store
            .reader()
            .index()
            .state()
            .applied
            .map_or(0, |id| id.index)
    }

    /// Returns the name for messages.
    pub fn name(&self) -> String {
        format!("seed {}, replica {}", self.sequence.seed, self.profile.name)
    }

    fn chance(&mut self, percent: u32) -> bool {
        self.rng.random_range(0..100) < percent
    }

    /// Runs one random operation; does not apply beyond `goal`.
    pub fn step(&mut self, goal: u64) {
        if self.profile.gc != Gc::Off && self.chance(self.profile.jobs) {
            self.run_gc();
        }
        match self.rng.random_range(0..20) {
            0..7 => self.append(goal),
            7..10 => self.sync(),
            10..15 => self.apply(),
            15 => drop(self.node.store.flush().unwrap()),
            16 => self.purge(),
            17 => self.pin(),
            18 => self.read_pinned(),
            _ => self.delete_obsolete_files(),
        }
        if self.chance(self.profile.crashes) {
            self.crash();
        }
    }

    /// Syncs and applies all entries up to `goal`.
    pub fn catch_up(&mut self, goal: u64) {
        while self.applied() < goal {
            self.append(goal);
            self.sync();
            self.apply();
        }
        assert_eq!(self.applied(), goal, "{}", self.name());
    }

    /// Appends entries without a sync.
    fn append(&mut self, goal: u64) {
        if self.has_uncommitted {
            self.truncate();
        } else if self.rng.random_range(0..2) == 0 {
            let uncommitted = self.sequence.uncommitted(self.written, &mut self.rng);
            if !uncommitted.is_empty() {
                self.node
                    .store
                    .log()
                    .append(uncommitted, Box::new(|_| {}))
                    .unwrap();
                self.has_uncommitted = true;
                return;
            }
        }
        let last = goal.min(self.written + self.rng.random_range(1..6));
        let entries: Vec<_> = (self.written + 1..=last)
            .map(|index| self.sequence.entry(index).clone())
            .collect();
        if !entries.is_empty() {
            self.node.store.log().append(entries, Box::new(|_| {})).unwrap();
            self.written = last;
        }
    }

    /// Truncates uncommitted entries.
    fn truncate(&mut self) {
        self.events.count("suffix truncated");
        self.node
            .store
            .log()
            .truncate_after(Some(self.written), Box::new(|_| {}))
            .unwrap();
        self.has_uncommitted = false;
    }

    fn sync(&mut self) {
        self.try_sync().unwrap();
    }

    fn try_sync(&mut self) -> Result<(), nezha_vlog::Error> {
        while self.node.writer.step()?.is_some() {}
        self.durable = self.written;
        Ok(())
    }

    /// Applies some of the synced entries.
    fn apply(&mut self) {
        let from = self.applied() + 1;
        if from <= self.durable {
            let to = self.rng.random_range(from..=self.durable);
            self.apply_range(from, to).unwrap();
        }
    }

    fn apply_range(&mut self, from: u64, to: u64) -> Result<(), StoreError> {
        let metas = self
            .node
            .store
            .log()
            .entries_without_values(from..to + 1, self.profile.inline_value_max)
            .map_err(|e| StoreError::log(&self.node.store.data().log_dir(), e))?;
        let context = ApplyContext {
            max_node_id: &max_node_id,
            ..ApplyContext::default()
        };
        let attempt = self
            .rng
            .random_bool(0.5)
            .then(|| self.node.store.try_apply(&metas, &context));
        let results = match attempt {
            None | Some(Err(crate::index::IndexError::WouldBlock)) => {
                self.node.store.apply(metas, &context)?
            }
            Some(results) => results?,
        };
        for (index, result) in (from..=to).zip(&results) {
            if let Some(expected) = self.sequence.result(index) {
                assert_eq!(
                    expected,
                    result.as_ref().unwrap().into(),
                    "{} at {index}",
                    self.name()
                );
            }
        }
        Ok(())
    }

    /// Purges the log up to a random flushed index (I4).
    fn purge(&mut self) {
        let flushed = self.node.store.flush().unwrap().map_or(0, |id| id.index);
        let purged = self.purged();
        if flushed > purged {
            let upto = self.rng.random_range(purged + 1..=flushed);
            self.purge_to(upto);
            self.events.count("purged");
        }
    }

    fn purge_to(&mut self, upto: u64) {
        let at = self.sequence.log_id(upto);
        self.node.store.log().purge(at, Box::new(|_| {})).unwrap();
        self.sync();
    }

    fn purged(&self) -> u64 {
        self.node.store.log().purged().map_or(0, |id| id.index)
    }

    fn pin(&mut self) {
        if self.pinned.len() < 2 {
            let super_version = self.node.store.reader().super_version();
            let mut entries = Vec::new();
            super::visit(&super_version, &ScanRange::all(), &mut |key, entry| {
                entries.push((key, entry))
            });
            self.pinned.push(Pinned {
                super_version,
                entries,
                applied: self.applied(),
            });
        }
    }

    /// Reads all values of a pinned SuperVersion, and unpins it.
    fn read_pinned(&mut self) {
        let Some(pinned) = self.pinned.pop() else { return };
        if !Arc::ptr_eq(&pinned.super_version, &self.node.store.reader().super_version())
            && !pinned.entries.is_empty()
        {
            self.events.count("replaced SuperVersion read");
        }
        let rows = &self.sequence.state(pinned.applied).rows;
        for (key, entry) in &pinned.entries {
            let value = pinned.super_version.read(entry, key).unwrap();
            assert_eq!(
                value,
                rows[key].value,
                "{}: {key:?} as of {}",
                self.name(),
                pinned.applied
            );
        }
    }

    fn delete_obsolete_files(&mut self) {
        let deleted = self.node.store.delete_obsolete_files().unwrap();
        self.events.add("file deleted", deleted.files);
    }

    /// Runs a GC job, possibly with a crash in it.
    fn run_gc(&mut self) {
        let crashes = self.chance(self.profile.crashes);
        if crashes {
            self.fs.halt_after(self.rng.random_range(0..CRASH_AFTER_MAX));
        }
        let result = self.run_job();
        if crashes && !self.fs.clear_fault() {
            self.events.count("crash within a job");
            self.crash();
        } else {
            result.unwrap_or_else(|error| panic!("{}: {error}", self.name()));
        }
    }

    fn run_job(&mut self) -> Result<(), StoreError> {
        let flushed = self.node.store.flush()?.map_or(0, |id| id.index);
        let found = self.node.store.segment_stats(flushed)?;
        let job = match self.profile.gc {
            Gc::Planned => plan(&found.segments, found.usage, &self.limits()),
            _ => {
                let eligible = found.segments.iter().filter(|stat| stat.eligible);
                let inputs = eligible.filter(|_| self.rng.random_bool(0.4)).map(|stat| stat.id);
                let inputs = inputs.collect();
                Some(self.random_job(inputs))
            }
        };
        let Some(job) = job.filter(|job| !job.inputs.is_empty()) else {
            return Ok(());
        };
        let segments = self.node.store.log().segments();
        let last = segments
            .iter()
            .filter(|segment| job.inputs.contains(&segment.id))
            .filter_map(|segment| segment.last)
            .max();
        // As the GC worker does. Without the purge, the files cannot be deleted yet.
        if let Some(last) = last.filter(|last| *last > self.purged() && *last <= flushed)
            && self.rng.random_range(0..4) != 0
        {
            let at = self.sequence.log_id(last);
            let log = self.node.store.log();
            let log_error = |e| StoreError::log(&self.node.store.data().log_dir(), e);
            log.purge(at, Box::new(|_| {})).map_err(log_error)?;
            while self.node.writer.step().map_err(log_error)?.is_some() {}
            self.durable = self.written;
        }
        self.events.count(match job.reason {
            _ if self.profile.gc == Gc::Random => "job at random",
            GcReason::Empty => "job: no live bytes",
            GcReason::Garbage => "job: garbage",
            GcReason::L0Debt => "job: L0 debt",
            GcReason::SmallFiles => "job: small files",
            GcReason::Overlap => "job: overlap",
            GcReason::Repair => "job: repair",
        });
        let store = Arc::clone(&self.node.store);
        let done = rewrite(&store, &job, found.store, &mut |_| self.on_step())?;
        self.events.add("record relocated", done.records - done.overtaken);
        self.events.add("record overtaken", done.overtaken);
        if !done.finished {
            self.events.count("job stopped");
        }
        if self.rng.random_range(0..2) == 0 {
            let deleted = store.delete_obsolete_files()?;
            self.events.add("file deleted", deleted.files);
        }
        Ok(())
    }

    /// Called before each step of a job: may apply the next entry, or stop the job.
    fn on_step(&mut self) -> ControlFlow<()> {
        match self.rng.random_range(0..60) {
            0 => ControlFlow::Break(()),
            1..20 if self.applied() < self.durable => {
                let next = self.applied() + 1;
                match self.apply_range(next, next) {
                    Ok(()) => ControlFlow::Continue(()),
                    Err(_) => ControlFlow::Break(()),
                }
            }
            _ => ControlFlow::Continue(()),
        }
    }

    fn limits(&mut self) -> Limits {
        let limits = Limits {
            is_beyond_memory: self.rng.random(),
            space_amplification_max_per_mille: self.rng.random_range(1100..3000),
            space_floor_bytes: 8 * self.profile.log_segment_bytes,
            job_bytes_max: self.rng.random_range(4 << 10..128 << 10),
            segment_bytes: self.profile.value_segment_bytes,
            ..Limits::default()
        };
        match self.rng.random_range(0..4) {
            0 => limits.manual(),
            _ => limits,
        }
    }

    fn random_job(&mut self, inputs: Vec<nezha_vlog::SegmentId>) -> GcJob {
        let keys: Vec<&Bytes> = self.sequence.state(self.durable).rows.keys().collect();
        let count = self.rng.random_range(0..4).min(keys.len());
        let mut split_keys: Vec<Bytes> = keys
            .sample(&mut self.rng, count)
            .map(|key| (*key).clone())
            .collect();
        split_keys.sort();
        GcJob {
            reason: GcReason::Garbage,
            inputs,
            output_level: self.rng.random_range(1..=2),
            key_ranges: None,
            split_keys,
            input_bytes: 0,
            copy_bytes: 0,
            freed_bytes: 0,
        }
    }

    /// Simulates a power cut or a killed process: any part of the unsynced data may be lost.
    pub fn crash(&mut self) {
        self.pinned.clear();
        let written = self.written;
        let applied = self.applied();
        self.fs = match self.rng.random_range(0..3) {
            0 => self.fs.fork(),
            _ => self.fs.crash(self.rng.random()),
        };
        self.engine.crash();
        self.node = open(&self.fs, &self.engine, &self.profile)
            .unwrap_or_else(|error| panic!("{} does not open: {error}", self.name()));
        let log = self.node.store.log();
        let ids = log.log_ids(self.purged() + 1..u64::MAX);
        let known = |id: &&LogId| id.index <= self.sequence.len() && self.sequence.log_id(id.index) == **id;
        let agreeing = ids.iter().take_while(known).count();
        self.has_uncommitted = ids.len() > agreeing;
        self.written = self.purged() + agreeing as u64;
        assert!(
            self.written >= self.durable,
            "{}: {} was durable, the log ends at {}",
            self.name(),
            self.durable,
            self.written
        );
        self.durable = self.written;
        self.events.count("crash");
        if self.written < written {
            self.events.count("unsynced entries lost");
        }
        if self.applied() < applied {
            self.events.count("index replayed");
        }
    }

    /// Installs a snapshot of another replica, possibly with a crash in it.
    pub fn install(&mut self, source: &Store) {
        if self.has_uncommitted {
            self.truncate();
        }
        self.sync();
        let crashes = self.chance(self.profile.crashes);
        if crashes {
            self.fs.halt_after(self.rng.random_range(0..CRASH_AFTER_MAX));
        }
        let result = receive(&self.node.store, source);
        if crashes && !self.fs.clear_fault() {
            self.events.count("crash within an install");
            self.crash();
        } else {
            result.unwrap_or_else(|error| panic!("{}: {error}", self.name()));
            self.events.count("snapshot installed");
            let applied = self.applied();
            if self.chance(self.profile.crashes) {
                self.events.count("crash before the purge of an install");
                self.crash();
            } else {
                self.written = self.written.max(applied);
                self.purge_to(applied);
            }
        }
    }

    /// Unpins, purges and rewrites everything, and asserts that no obsolete file is left.
    pub fn gc_everything(&mut self) {
        while !self.pinned.is_empty() {
            self.read_pinned();
        }
        self.sync();
        let applied = self.node.store.flush().unwrap().unwrap();
        if applied.index > self.purged() {
            self.purge_to(applied.index);
        }
        self.delete_obsolete_files();
        let found = self.node.store.segment_stats(applied.index).unwrap();
        let inputs = found.segments.iter().map(|stat| stat.id).collect();
        let job = self.random_job(inputs);
        let done = rewrite(&self.node.store, &job, found.store, &mut |_| {
            ControlFlow::Continue(())
        })
        .unwrap();
        assert!(done.finished && done.overtaken == 0, "{}: {done:?}", self.name());
        assert_eq!(
            self.node.store.delete_obsolete_files().unwrap().pinned,
            0,
            "{}",
            self.name()
        );
        let left = self.node.store.segment_stats(applied.index).unwrap().segments;
        let dead: Vec<_> = left.iter().filter(|stat| stat.live_bytes == 0).collect();
        assert!(dead.is_empty(), "{}: {dead:?} not deleted", self.name());
        assert_eq!(self.node.store.log().segments().len(), 1, "{}", self.name());
    }

    /// Returns random bounds of a key range.
    pub fn range(&mut self) -> (Bound<Bytes>, Bound<Bytes>) {
        let mut bound = || {
            let key = Bytes::from(format!("key-{:02}", self.rng.random_range(0..40)));
            match self.rng.random_range(0..3) {
                0 => Bound::Unbounded,
                1 => Bound::Included(key),
                _ => Bound::Excluded(key),
            }
        };
        (bound(), bound())
    }
}

fn open(fs: &CrashFs, engine: &Arc<MapEngine>, profile: &Profile) -> Result<Fixture, StoreError> {
    Fixture::open_with(Arc::new(fs.clone()), engine.clone(), profile.options())
}
