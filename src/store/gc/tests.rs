//! Goal: GC changes no read, loses nothing in a crash, keeps pinned files, and frees the space of garbage
//! (I4, I5, I6).
//! Method: the node without Raft of `tests/fixture.rs`, and jobs over all sealed segments. Jobs are stopped
//! after each record, and race with writes. Crashes at each step of a job are in `tests/steps/`.

mod many_segments;
mod sorting;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use nezha_gc::plan::{GcJob, GcReason};
use nezha_seeds::seeds;
use nezha_vlog::fs::{CrashFs, FileCache, FsOperation, InjectedError};
use nezha_vlog::{Command, Entry, Payload, SegmentId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::gc::{GcStep, RewriteStats, rewrite};
use crate::index::{MapEngine, ScanItem, ScanRange};
use crate::snapshot::tests::{SNAPSHOT_AT, assert_exact_counts, snapshot, stage};
use crate::tests::fixture::{Fixture, id, options, rows};
use crate::tests::model::Rows;
use crate::*;

/// Creates a node with several segments of random writes, all applied and purged.
fn filled(seed: u64) -> (CrashFs, Arc<MapEngine>, Fixture) {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let node = fill(Fixture::in_memory(&fs, &engine), seed);
    (fs, engine, node)
}

fn fill(mut node: Fixture, seed: u64) -> Fixture {
    let mut rng = StdRng::seed_from_u64(seed);
    while node.store.log().segments().len() < 5 {
        node.write(&mut rng);
        node.apply();
    }
    node.purge();
    node
}

pub(crate) fn inputs(node: &Fixture) -> BTreeSet<SegmentId> {
    let logs = node.store.log().segments().into_iter();
    let values = node.store.reader().super_version().values().segments();
    logs.filter(|segment| segment.sealed)
        .map(|segment| segment.id)
        .chain(values.iter().map(|segment| segment.summary().id))
        .collect()
}

pub(crate) fn job(inputs: BTreeSet<SegmentId>, output_level: u8) -> GcJob {
    GcJob {
        reason: GcReason::Garbage,
        inputs: inputs.into_iter().collect(),
        output_level,
        key_ranges: None,
        split_keys: vec![Bytes::from_static(b"key-15"), Bytes::from_static(b"key-22")],
        input_bytes: 0,
        copy_bytes: 0,
        freed_bytes: 0,
    }
}

fn run_gc(node: &Fixture, level: u8) -> RewriteStats {
    rewrite(
        &node.store,
        &job(inputs(node), level),
        node.store.reader().super_version().number,
        &mut |_| ControlFlow::Continue(()),
    )
    .unwrap()
}

/// Returns the number of steps of a job over all segments.
fn steps(node: &Fixture) -> u64 {
    let mut steps = 0;
    let mut on_step = |_| {
        steps += 1;
        ControlFlow::Continue(())
    };
    let number = node.store.reader().super_version().number;
    rewrite(&node.store, &job(inputs(node), 1), number, &mut on_step).unwrap();
    steps
}

/// Asserts that the live bytes are exact, and returns all rows.
pub(crate) fn verified_rows(node: &Fixture) -> Rows {
    let super_version = node.store.reader().super_version();
    assert_exact_counts(&super_version);
    rows(&super_version)
}

/// Deletes obsolete files, and asserts that no segment without live records is left.
fn assert_no_obsolete_files(node: &Fixture) {
    assert_eq!(node.store.delete_obsolete_files().unwrap().pinned, 0);
    let live = node.store.reader().index().live_bytes();
    for id in inputs(node) {
        assert!(
            live.contains_key(&id),
            "{id} has no live records, but still exists"
        );
    }
}

#[test]
fn gc_changes_no_read_and_frees_space() {
    let (fs, engine, mut node) = filled(1);
    let before = node.store.log().segments().len();
    let done = run_gc(&node, 1);
    assert!(
        done.finished && done.records > 0 && done.overtaken == 0,
        "{done:?}"
    );
    assert_eq!(verified_rows(&node), node.expected());
    assert_no_obsolete_files(&node);
    assert_eq!(
        node.store.log().segments().len(),
        1,
        "only the active one of {before} segments is left"
    );
    // Again, with value segments among the inputs.
    let mut rng = StdRng::seed_from_u64(2);
    for _ in 0..200 {
        node.write(&mut rng);
    }
    node.apply();
    node.purge();
    run_gc(&node, 2);
    assert_eq!(verified_rows(&node), node.expected());
    assert_no_obsolete_files(&node);
    let history = std::mem::take(&mut node.history);
    drop(node);
    let mut node = Fixture::in_memory(&fs.crash(1), &engine);
    node.history = history;
    node.apply();
    assert_eq!(verified_rows(&node), node.expected());
}

#[test]
fn job_for_another_store_does_nothing() {
    let (_fs, _engine, node) = filled(6);
    let other = node.store.reader().super_version().number + 1;
    let done = rewrite(&node.store, &job(inputs(&node), 1), other, &mut |_| {
        ControlFlow::Continue(())
    })
    .unwrap();
    assert_eq!(done, RewriteStats::default());
}

/// Installs a snapshot before each step of a job.
#[test]
fn install_stops_a_running_job() {
    let steps = steps(&filled(6).2);
    let new_rows = snapshot(3, 30);
    for at in 0..steps {
        let (_fs, _engine, node) = filled(6);
        let store = &node.store;
        let old_number = store.reader().super_version().number;
        let mut staged = Some(stage(store, &new_rows).unwrap());
        let mut step = 0;
        let mut on_step = |kind| {
            let is_search = matches!(kind, GcStep::Search(_));
            assert!(step <= at || !is_search, "the job reads a replaced store");
            if step == at {
                store.install(&staged.take().unwrap()).unwrap();
            }
            step += 1;
            ControlFlow::Continue(())
        };
        let done = rewrite(store, &job(inputs(&node), 1), old_number, &mut on_step).unwrap();
        assert!(!done.finished, "installed before step {at}: {done:?}");
        assert_eq!(store.reader().index().state().applied, Some(id(SNAPSHOT_AT)));
        assert_eq!(verified_rows(&node), new_rows, "installed before step {at}");
        // The outputs of the job are deleted with the replaced store.
        assert_eq!(store.delete_obsolete_files().unwrap().pinned, 0);
        assert_eq!(
            store.data().stores().unwrap(),
            vec![store.reader().super_version().number]
        );
        assert_ne!(store.reader().super_version().number, old_number);
        assert_eq!(verified_rows(&node), new_rows);
    }
    assert!(steps > 10, "only {steps} steps");
}

#[test]
fn unpurged_log_segments_are_deleted_after_the_purge() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::in_memory(&fs, &engine);
    let mut rng = StdRng::seed_from_u64(3);
    while node.store.log().segments().len() < 4 {
        node.write(&mut rng);
    }
    node.apply();
    let segments = node.store.log().segments().len();
    run_gc(&node, 1);
    assert_eq!(node.store.delete_obsolete_files().unwrap().pinned, 0);
    assert_eq!(
        node.store.log().segments().len(),
        segments,
        "Raft may need them (I4)"
    );
    assert_eq!(node.store.log().entries(1..3, u64::MAX).unwrap().len(), 2);
    node.purge();
    assert_no_obsolete_files(&node);
    assert_eq!(node.store.log().segments().len(), 1);
    assert_eq!(verified_rows(&node), node.expected());
}

#[test]
fn pinned_files_are_deleted_after_the_reader_ends() {
    let (_fs, _engine, node) = filled(4);
    let super_version = node.store.reader().super_version();
    let mut entries = Vec::new();
    let mut visit = |item| {
        if let ScanItem::Row { key, entry } = item {
            entries.push((key, entry));
        }
        std::ops::ControlFlow::Continue(())
    };
    super_version.index().scan(&ScanRange::all(), &mut visit).unwrap();
    for round in 1..=2 {
        run_gc(&node, round);
        assert_eq!(
            node.store.delete_obsolete_files().unwrap().pinned,
            usize::from(round),
            "pinned by one reader"
        );
        for (key, entry) in &entries {
            let value = super_version.read(entry, key).unwrap();
            assert_eq!(node.expected()[&key[..]].0, value);
        }
    }
    drop(super_version);
    assert_no_obsolete_files(&node);
    assert_eq!(verified_rows(&node), node.expected());
}

#[test]
fn a_running_job_does_not_pin_the_inputs_of_earlier_jobs() {
    let (_fs, _engine, node) = filled(4);
    let earlier = inputs(&node);
    run_gc(&node, 1);
    let mut deleted = 0;
    let mut on_step = |_| {
        deleted += node.store.delete_obsolete_files().unwrap().files;
        ControlFlow::Continue(())
    };
    rewrite(&node.store, &job(&inputs(&node) - &earlier, 2), 1, &mut on_step).unwrap();
    assert_eq!(deleted, earlier.len() as u64);
    assert_no_obsolete_files(&node);
    assert_eq!(verified_rows(&node), node.expected());
}

/// Regression: segments counted as ordinary ones during their deletion. An error stops it halfway.
#[test]
fn unpinned_segments_stay_obsolete_until_they_are_deleted() {
    let (fs, _engine, node) = filled(4);
    run_gc(&node, 1);
    let obsolete = inputs(&node);
    run_gc(&node, 2);
    fs.halt_after(0);
    node.store.delete_obsolete_files().unwrap_err();
    assert_eq!(node.store.obsolete_files().segments(), obsolete);
}

#[test]
fn the_key_range_of_a_deleted_segment_marks_no_corruption() {
    let (fs, _engine, node) = filled(4);
    run_gc(&node, 1);
    let fs: Arc<dyn nezha_vlog::fs::Fs> = Arc::new(fs);
    let dir = node.store.data().values_dir(1);
    let no_cache = FileCache::new(0);
    let closed = nezha_gc::ValueSegments::open_read_only(&fs, &dir, &no_cache).unwrap();
    run_gc(&node, 2);
    node.store.delete_obsolete_files().unwrap();
    let super_version = node.store.reader().super_version();
    assert!(super_version.key_range(&closed.segments()[0]).is_err());
    assert!(super_version.marks().quarantined().is_empty());
}

#[test]
fn a_scrub_pins_no_segments() {
    let (_fs, _engine, node) = filled(4);
    let mut reads = 0;
    let mut on_read = |_: &crate::ScrubPosition| {
        reads += 1;
        if reads % 10 == 0 {
            run_gc(&node, 1);
            assert_no_obsolete_files(&node);
        }
    };
    let peers = node.store.data().peers().unwrap();
    let corrupt = gc::scrub(&node.store, &peers, Default::default(), &mut on_read);
    assert_eq!(corrupt.unwrap(), 0);
    assert!(reads >= 10);
}

/// Clients overwrite keys between the copy and the relocation.
#[test]
fn concurrent_writes_win_over_relocation() {
    let mut overtaken = 0;
    let seeds = seeds(40);
    for &seed in &seeds {
        let (_fs, _engine, mut node) = filled(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let jobs = job(inputs(&node), 1);
        let mut rows = node.expected();
        let Fixture { store, writer, .. } = &mut node;
        let store = &*store;
        let mut on_step = |step| {
            // Many writes during the search would leave nothing to copy.
            let writes = if matches!(step, GcStep::Copy(_)) {
                0.9
            } else {
                0.005
            };
            if rng.random_bool(writes) {
                let key = format!("key-{}", rng.random_range(0..30)).into_bytes();
                let index = store.log().last_log_id().unwrap().index + 1;
                let command = Command::put(&key, &[7; 100]);
                let entry = Entry {
                    log_id: id(index),
                    payload: Payload::Command(command.seal(index)),
                };
                store.log().append(vec![entry], Box::new(|_| {})).unwrap();
                while writer.step().unwrap().is_some() {}
                store
                    .apply(
                        store.log().entries_without_values(index..index + 1, 16).unwrap(),
                        &ApplyContext::default(),
                    )
                    .unwrap();
                rows.insert(key, (vec![7; 100], index));
            }
            ControlFlow::Continue(())
        };
        overtaken += rewrite(store, &jobs, store.reader().super_version().number, &mut on_step)
            .unwrap()
            .overtaken;
        assert_eq!(verified_rows(&node), rows, "seed {seed}");
        // An output may be left without live records. The next job deletes it.
        assert_eq!(node.store.delete_obsolete_files().unwrap().pinned, 0);
        let remaining = inputs(&node);
        assert!(jobs.inputs.iter().all(|input| !remaining.contains(input)));
    }
    assert!(
        overtaken >= seeds.len() as u64 / 2,
        "only {overtaken} writes raced with a job"
    );
}

/// Stops a job after each step, then reopens the store and runs another job.
#[test]
fn stopped_job_loses_nothing() {
    for stop in 0..=steps(&filled(5).2) {
        let (fs, engine, mut node) = filled(5);
        let mut left = stop;
        let mut on_step = |_| match left {
            0 => ControlFlow::Break(()),
            _ => {
                left -= 1;
                ControlFlow::Continue(())
            }
        };
        rewrite(
            &node.store,
            &job(inputs(&node), 1),
            node.store.reader().super_version().number,
            &mut on_step,
        )
        .unwrap();
        assert_eq!(
            verified_rows(&node),
            node.expected(),
            "stopped after {stop} steps"
        );
        let history = std::mem::take(&mut node.history);
        let crashed = fs.crash(stop);
        drop(node);
        engine.crash();
        let mut node = Fixture::in_memory(&crashed, &engine);
        node.history = history;
        node.apply();
        assert_eq!(verified_rows(&node), node.expected(), "opened after {stop} steps");
        node.purge();
        run_gc(&node, 2);
        assert_eq!(verified_rows(&node), node.expected());
        assert_no_obsolete_files(&node);
    }
}

/// Injects one EIO or ENOSPC at each file operation of a job; the next job succeeds.
#[test]
fn failed_job_loses_nothing() {
    for with in [InjectedError::Eio, InjectedError::Enospc] {
        let mut failed = 0;
        for skip in 0.. {
            let (fs, engine, mut node) = filled(5);
            fs.inject(FsOperation::Any, skip, with);
            let job = job(inputs(&node), 1);
            let number = node.store.reader().super_version().number;
            let result = rewrite(&node.store, &job, number, &mut |_| ControlFlow::Continue(()));
            let result = result.and_then(|_| node.store.delete_obsolete_files());
            if fs.clear_fault() {
                result.unwrap();
                break;
            }
            failed += u64::from(result.is_err());
            assert_eq!(
                verified_rows(&node),
                node.expected(),
                "failed at operation {skip}"
            );
            run_gc(&node, 2);
            assert_eq!(
                verified_rows(&node),
                node.expected(),
                "after another job, failed at operation {skip}"
            );
            let history = std::mem::take(&mut node.history);
            drop(node);
            engine.crash();
            let mut node = Fixture::in_memory(&fs.crash(skip), &engine);
            node.history = history;
            assert_eq!(
                verified_rows(&node),
                node.expected(),
                "reopened, failed at operation {skip}"
            );
            assert_no_obsolete_files(&node);
        }
        assert!(failed > 20, "only {failed} operations failed");
    }
}
