//! Expected content of a store, and the check of its state after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nezha_vlog::format::segment_path;
use nezha_vlog::fs::{CrashFs, Fs};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;

use super::ports::{StepEngine, StepFs};
use super::recorder::{Counts, Crash, Phase, Recorder};
use crate::gc::tests::{inputs, job, verified_rows};
use crate::gc::{Fetched, rewrite};
use crate::index::IndexEntry;
use crate::index::MapEngine;
use crate::tests::fixture::{Fixture, root};
use crate::tests::model::{KeyWrite, Rows};
use crate::tests::repair::{repair_all, scrub_node};
use crate::*;

/// Whether the received snapshot is live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Installed {
    No,
    /// The install is running.
    Maybe,
    Yes,
}

/// Expected rows, and the responses to clients.
#[derive(Clone, Debug)]
pub struct Promised {
    /// Rows after each log index of the old store.
    pub old: BTreeMap<u64, Rows>,
    /// Rows of the received snapshot, and after each later log index.
    pub new: BTreeMap<u64, Rows>,
    /// Last acknowledged log index.
    pub acked: u64,
    pub installed: Installed,
    /// The test has flipped bits.
    pub is_corrupt: bool,
}

impl Promised {
    fn history(&mut self) -> &mut BTreeMap<u64, Rows> {
        match self.installed {
            Installed::Yes => &mut self.new,
            _ => &mut self.old,
        }
    }

    /// Scrubs `node`, and repairs it with the values of this model.
    pub fn repair(&self, node: &mut Fixture) {
        scrub_node(node);
        repair_all(node, |key, &IndexEntry { log_index, .. }| {
            let put = KeyWrite(key.to_vec(), Some(self.old[&log_index][key].0.clone()));
            let record = put.command().seal(log_index).records().next().unwrap();
            Fetched::Record(record.value.to_record(log_index, key))
        });
        assert_eq!(
            (scrub_node(node), node.store.reader().marks().is_corrupt()),
            (0, false)
        );
    }

    /// Returns the rows after the last write.
    pub fn rows(&mut self) -> Rows {
        self.history().last_key_value().expect("never empty").1.clone()
    }
}

/// Returns options for small segments, so that jobs and snapshots have several batches.
pub fn options() -> StoreOptions {
    StoreOptions {
        value_segment_bytes: 8 << 10,
        relocate_keys: 2,
        ..crate::tests::fixture::options()
    }
}

/// A store with simulated crashes before and after each step.
pub struct Subject {
    pub node: Fixture,
    pub model: Arc<Mutex<Promised>>,
    pub recorder: Recorder,
    /// Steps of opens after crashes.
    reopened: Arc<Mutex<Counts>>,
}

impl Subject {
    pub fn new(seed: u64) -> Subject {
        let model = Arc::new(Mutex::new(Promised {
            old: BTreeMap::from([(0, Rows::new())]),
            new: BTreeMap::new(),
            acked: 0,
            installed: Installed::No,
            is_corrupt: false,
        }));
        let reopened = Arc::new(Mutex::new(Counts::new()));
        let check = {
            let model = model.clone();
            let reopened = reopened.clone();
            move |crash: Crash| {
                let model = lock(&model);
                if crash.first {
                    add(&mut lock(&reopened), reopen(&crash, &model));
                }
                check_crash(&crash, &model);
            }
        };
        let recorder = Recorder::new(CrashFs::new(), Arc::default(), seed, Arc::new(check));
        let fs = StepFs(recorder.clone());
        let engine = StepEngine(recorder.clone());
        let node = Fixture::open_with(Arc::new(fs), Arc::new(engine), options()).unwrap();
        Subject {
            node,
            model,
            recorder,
            reopened,
        }
    }

    pub fn model(&self) -> MutexGuard<'_, Promised> {
        lock(&self.model)
    }

    /// Syncs and applies a random write.
    pub fn write(&mut self, rng: &mut StdRng) {
        write(&mut self.node, &self.model, rng);
    }

    /// Syncs and applies a put.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        write_key(
            &mut self.node,
            &self.model,
            &KeyWrite(key.to_vec(), Some(value.to_vec())),
        );
    }

    /// Writes until the log has `segments` segments.
    pub fn fill(&mut self, segments: usize, rng: &mut StdRng) {
        while self.node.store.log().segments().len() < segments {
            self.write(rng);
        }
    }

    /// Returns the number of steps so far, including opens after crashes.
    pub fn counts(&self) -> Counts {
        let mut counts = self.recorder.counts();
        add(&mut counts, lock(&self.reopened).clone());
        counts
    }
}

/// Syncs and applies a random write, which counts as acknowledged after the sync.
pub fn write(node: &mut Fixture, model: &Mutex<Promised>, rng: &mut StdRng) {
    write_key(node, model, &KeyWrite::random(rng, 6));
}

fn write_key(node: &mut Fixture, model: &Mutex<Promised>, write: &KeyWrite) {
    let index = node.last() + 1;
    let rows = write.after(lock(model).rows(), index);
    lock(model).history().insert(index, rows);
    node.command(write.command());
    lock(model).acked = index;
    node.apply();
}

pub fn add(counts: &mut Counts, more: Counts) {
    for (step, count) in more {
        *counts.entry(step).or_default() += count;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

/// Opens the store after a crash, with further crashes before and after each step of the open.
fn reopen(crash: &Crash, model: &Promised) -> Counts {
    let model = model.clone();
    let check = move |crash: Crash| check_crash(&crash, &model);
    let engine = Arc::new(crash.engine.after_crash(|all| all));
    let recorder = Recorder::new(crash.fs.fork(), engine, crash.seed, Arc::new(check));
    let data = DataDir::unlocked(Arc::new(StepFs(recorder.clone())), &root()).unwrap();
    recorder.enter(Phase::Reopen);
    let opened = Store::open(Arc::new(data), Arc::new(StepEngine(recorder.clone())), options());
    opened.unwrap_or_else(|e| panic!("cannot open the store: {e}"));
    recorder.enter(None);
    recorder.counts()
}

/// Asserts that the store after a crash has exactly the acknowledged rows and the needed files, before and
/// after GC, and that it accepts writes.
fn check_crash(crash: &Crash, model: &Promised) {
    let engine = Arc::clone(&crash.engine) as Arc<dyn Engine>;
    let (mut node, purged) = open(&crash.fs, engine);
    let installed = node.store.reader().index().state().installed_at.is_some();
    match model.installed {
        Installed::No => assert!(!installed, "a snapshot is live, but was not installed"),
        Installed::Maybe => {}
        Installed::Yes => assert!(installed, "the installed snapshot is missing"),
    }
    assert_eq!(
        files(&crash.fs),
        needed(&node.store, purged),
        "existing and needed files after the open"
    );
    node.apply();
    if model.is_corrupt {
        model.repair(&mut node);
    }
    let last = node.last();
    assert!(
        last >= model.acked,
        "{} was acknowledged, the log ends at {last}",
        model.acked
    );
    let history = if installed { &model.new } else { &model.old };
    let rows = &history[&last];
    assert_eq!(verified_rows(&node), *rows, "after the open");

    node.purge();
    let everything = job(inputs(&node), 2);
    let number = node.store.reader().super_version().number;
    let done = rewrite(&node.store, &everything, number, &mut |_| {
        ControlFlow::Continue(())
    })
    .unwrap();
    assert!(done.finished);
    assert_eq!(node.store.delete_obsolete_files().unwrap().pinned, 0);
    assert_eq!(
        files(&crash.fs),
        needed(&node.store, node.store.log().purged()),
        "existing and needed files after gc"
    );
    assert_eq!(node.store.log().segments().len(), 1, "only the active segment");
    assert_eq!(verified_rows(&node), *rows, "after gc");

    node.history = BTreeMap::from([(last, rows.clone())]);
    node.put(b"key-later", &[9; 700]);
    node.apply();
    let rows = &node.history[&(last + 1)];
    let engine: MapEngine = crash.engine.after_crash(|_| 0);
    let (again, _) = open(&crash.fs.crash(crash.seed), Arc::new(engine));
    again.apply();
    assert_eq!(verified_rows(&again), *rows, "after another crash");
}

/// Opens a store. Returns it with the durable purge point of its log.
fn open(fs: &CrashFs, engine: Arc<dyn Engine>) -> (Fixture, Option<LogId>) {
    let data = DataDir::unlocked(Arc::new(fs.clone()), &root()).unwrap();
    let opened = Store::open(Arc::new(data), engine, options());
    let (store, writer, recovered) = opened.unwrap_or_else(|e| panic!("cannot open the store: {e}"));
    let node = Fixture::new(store, writer);
    (node, recovered.purged)
}

/// Returns the needed files: CURRENT, unpurged log segments, and segments with live records.
fn needed(store: &Store, purged: Option<LogId>) -> BTreeSet<PathBuf> {
    let super_version = store.reader().super_version();
    let live = super_version.index().live_bytes();
    let mut needed = BTreeSet::from([store.data().current_path()]);
    let mut last = None;
    let purged = purged.map(|id| id.index);
    for segment in store.log().segments() {
        last = last.max(segment.last);
        if !segment.sealed || last > purged || live.contains_key(&segment.id) {
            needed.insert(segment_path(&store.data().log_dir(), segment.id));
        }
    }
    let values = super_version.values().segments();
    let values = values
        .iter()
        .filter(|segment| live.contains_key(&segment.summary().id));
    needed.extend(values.map(|segment| segment.path().to_path_buf()));
    needed
}

/// Returns all existing files, except MARKS.
fn files(fs: &CrashFs) -> BTreeSet<PathBuf> {
    fn walk(fs: &CrashFs, dir: &Path, files: &mut BTreeSet<PathBuf>) {
        for name in fs.list(dir).unwrap() {
            let path = dir.join(name);
            match fs.get(&path) {
                Some(_) => drop(files.insert(path)),
                None => walk(fs, &path, files),
            }
        }
    }
    let mut found = BTreeSet::new();
    walk(fs, &root(), &mut found);
    found.retain(|path| !path.ends_with("MARKS"));
    found
}
