//! Goal: a store opens with all acknowledged writes, or returns a precise error. Reads return correct values,
//! or an error with file and offset.
//! Method: a node without Raft, in one thread: each write is synced and then applied. `CrashFs` simulates
//! crashes of log and values; a copy of the directory simulates a crash of RocksDB.

use std::collections::BTreeMap;
use std::path::Path;

use nezha_vlog::fs::{CrashFs, Fs, OsFs};
use nezha_vlog::{Entry, Payload, RecoveryCase};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fixture::{Fixture, RocksBelow, id, options, root};
use super::model::Rows;
use crate::index::{MapEngine, RocksEngine, RocksOptions};
use crate::*;

pub(crate) fn copy_tree(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_tree(&entry.path(), &target);
        } else {
            std::fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn map_node(fs: &CrashFs, engine: &Arc<MapEngine>) -> Result<Fixture, StoreError> {
    Fixture::open(Arc::new(fs.clone()), Arc::clone(engine) as Arc<dyn Engine>)
}

fn inconsistency_of(result: Result<Fixture, StoreError>) -> Inconsistency {
    match result.err().expect("the store must not open") {
        StoreError::Inconsistent { inconsistency, .. } => inconsistency,
        other => panic!("{other}"),
    }
}

#[test]
fn new_store_reopens_with_all_writes() {
    let dir = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::new(&RocksOptions::default()));
    let data = || Arc::new(DataDir::open(dir.path()).unwrap());
    let mut rng = StdRng::seed_from_u64(1);
    let (store, writer, recovered) = Store::open(data(), Arc::clone(&engine), options()).unwrap();
    assert_eq!(recovered.case, RecoveryCase::NewLog);
    let mut node = Fixture::new(store, writer);
    for _ in 0..200 {
        node.write(&mut rng);
    }
    node.apply();
    let expected = node.expected();
    assert_eq!(node.rows(), expected);
    let (entry, value) = node
        .store
        .reader()
        .super_version()
        .get(expected.keys().next().unwrap())
        .unwrap()
        .unwrap();
    assert_eq!(
        (value.to_vec(), entry.log_index),
        expected.values().next().unwrap().clone()
    );
    assert_eq!(node.store.flush().unwrap(), Some(id(200)));
    let bytes: u64 = expected
        .iter()
        .map(|(key, (value, _))| nezha_vlog::record_len(key.len(), value.len()))
        .sum();
    assert_eq!(node.store.reader().index().state().original_bytes(), bytes);
    assert!(node.store.disk_usage().disk_bytes().unwrap() > bytes);
    drop(node);
    let (store, writer, _) = Store::open(data(), engine, options()).unwrap();
    let node = Fixture::new(store, writer);
    assert_eq!(node.rows(), expected);
    assert_eq!(node.store.reader().index().flushed(), Some(id(200)));
}

#[test]
fn lost_log_tail_is_detected_with_rocksdb() {
    let mut opened = 0;
    let mut ahead = 0;
    for seed in 0..40 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let real = |name: &str| dir.path().join(name);
        let fs = CrashFs::new();
        let mut node = Fixture::open(Arc::new(fs.clone()), Arc::new(RocksBelow(real("live")))).unwrap();
        let (before, after) = (rng.random_range(1..60), rng.random_range(0..12));
        let flush_at = rng.random_range(0..before + after);
        let mut kept = None;
        for at in 0..before + after {
            if at == before {
                kept = Some(fs.fork());
            }
            node.write(&mut rng);
            node.apply();
            if at == flush_at {
                node.store.flush().unwrap();
                copy_tree(&real("live"), &real("flushed"));
            }
        }
        // Lose the last writes of the log, or only their end.
        let kept = kept.unwrap_or_else(|| fs.fork());
        lose_tail(&fs, &kept, &node, &mut rng);
        // The index with all writes, which may be ahead of the log, and the index as of its last flush.
        node.store.flush().unwrap();
        copy_tree(&real("live"), &real("whole"));
        for case in ["whole", "flushed"] {
            let applied = match case {
                "whole" => before + after,
                _ => flush_at + 1,
            };
            match Fixture::open(Arc::new(kept.fork()), Arc::new(RocksBelow(real(case)))) {
                Ok(reopened) => {
                    opened += 1;
                    let last = reopened.last();
                    assert!(
                        applied <= last,
                        "{case}: opened with {applied} applied and {last} in the log"
                    );
                    reopened.apply();
                    assert_eq!(reopened.rows(), node.history[&last], "{case}");
                }
                Err(StoreError::Inconsistent {
                    inconsistency: Inconsistency::IndexAhead { applied: found, last },
                    ..
                }) => {
                    ahead += 1;
                    assert_eq!(found, id(applied));
                    assert!(last.is_none_or(|last| last.index < applied));
                }
                Err(other) => panic!("{case}: {other}"),
            }
        }
        std::mem::forget(node);
    }
    println!("opened {opened}, index ahead {ahead}");
    assert!(
        opened >= 20 && ahead >= 20,
        "opened {opened}, index ahead {ahead}"
    );
}

/// Extends the newest segment of `kept` by a random part of the bytes that `fs` has after it.
fn lose_tail(fs: &CrashFs, kept: &CrashFs, node: &Fixture, rng: &mut StdRng) {
    let names = kept.list(&node.store.data().log_dir()).unwrap();
    let newest = node.store.data().log_dir().join(names.last().unwrap());
    let (short, long) = (kept.get(&newest).unwrap(), fs.get(&newest).unwrap());
    if rng.random() && long.len() > short.len() {
        let cut = rng.random_range(short.len()..long.len());
        kept.put(&newest, &long[..cut]);
    }
}

#[test]
fn crashes_lose_no_acknowledged_write() {
    for seed in 0..60 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut fs = CrashFs::new();
        let engine = Arc::new(MapEngine::default());
        let mut expected = Rows::new();
        let mut last = 0;
        for _ in 0..4 {
            let mut node = map_node(&fs, &engine).unwrap();
            assert_eq!(node.last(), last);
            node.apply();
            assert_eq!(node.rows(), expected);
            node.history = BTreeMap::from([(last, expected.clone())]);
            for _ in 0..rng.random_range(1..40) {
                node.write(&mut rng);
                if rng.random_range(0..4) == 0 {
                    node.apply();
                }
                if rng.random_range(0..10) == 0 {
                    node.store.flush().unwrap();
                }
            }
            last = node.last();
            expected = node.history[&last].clone();
            engine.crash();
            fs = fs.crash(rng.random());
        }
    }
}

/// A leader with corrupt files transfers leadership only to a member that returns its status, which contains
/// the disk usage.
#[test]
fn the_disk_usage_is_known_without_rocksdb() {
    let node = map_node(&CrashFs::new(), &Arc::new(MapEngine::default())).unwrap();
    assert!(node.store.disk_usage().disk_bytes().unwrap() > 0);
}

#[test]
fn index_behind_the_purge_point_is_rejected() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = map_node(&fs, &engine).unwrap();
    for _ in 0..10 {
        node.put(b"k", b"v");
    }
    node.apply();
    node.store.flush().unwrap();
    node.store
        .log()
        .purge(id(8), Box::new(|done| done.unwrap()))
        .unwrap();
    node.step();
    drop(node);
    map_node(&fs, &engine).unwrap();
    // The index directory was lost, and is replaced by an empty one.
    let inconsistency = inconsistency_of(map_node(&fs, &Arc::new(MapEngine::default())));
    assert_eq!(
        inconsistency,
        Inconsistency::IndexBehindPurge {
            applied: None,
            purged: id(8)
        }
    );
    assert!(
        inconsistency.to_string().contains("kvctl member remove"),
        "{inconsistency}"
    );
}

#[test]
fn index_of_another_log_is_rejected() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = map_node(&fs, &engine).unwrap();
    for _ in 0..3 {
        node.put(b"k", b"v");
    }
    node.apply();
    node.store.flush().unwrap();
    // A log of the same length, but with another term.
    let fs = CrashFs::new();
    let other = Arc::new(MapEngine::default());
    let mut node = map_node(&fs, &other).unwrap();
    for index in 1..=3 {
        let entry = Entry {
            log_id: LogId {
                term: 2,
                node: 2,
                index,
            },
            payload: Payload::Blank,
        };
        node.store
            .log()
            .append(vec![entry], Box::new(|done| done.unwrap()))
            .unwrap();
    }
    node.step();
    drop(node);
    let inconsistency = inconsistency_of(map_node(&fs, &engine));
    assert_eq!(
        inconsistency,
        Inconsistency::IndexDisagrees {
            applied: id(3),
            log: LogId {
                term: 2,
                node: 2,
                index: 3
            }
        }
    );
}

#[test]
fn missing_files_are_reported() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = map_node(&fs, &engine).unwrap();
    while node.store.log().segments().len() < 3 {
        node.put(format!("key-{}", node.last()).as_bytes(), &[1; 2000]);
    }
    node.apply();
    node.store.flush().unwrap();
    let data = Arc::clone(node.store.data());
    let first = nezha_vlog::format::segment_path(&data.log_dir(), node.store.log().segments()[0].id);
    drop(node);

    let lost = fs.fork();
    lost.remove(&first).unwrap();
    let error = map_node(&lost, &engine)
        .err()
        .expect("missing log segment was not detected");
    assert!(!error.to_string().is_empty());

    let lost = fs.fork();
    lost.remove(&data.current_path()).unwrap();
    let error = map_node(&lost, &engine).err().unwrap();
    assert!(
        matches!(&error, StoreError::IncompleteDataDir { reason, .. }
            if reason.contains("CURRENT is missing")),
        "{error}"
    );

    let lost = fs.fork();
    lost.remove_dir_all(&data.store_dir(1)).unwrap();
    let error = map_node(&lost, &engine).err().unwrap();
    assert!(
        matches!(&error, StoreError::IncompleteDataDir { reason, .. } if reason.contains("store-1")),
        "{error}"
    );

    // Even if the index was never flushed, so that only CURRENT shows that there was a log.
    let young_fs = CrashFs::new();
    let young_engine = Arc::new(MapEngine::default());
    drop(map_node(&young_fs, &young_engine).unwrap());
    young_fs.remove_dir_all(&data.log_dir()).unwrap();
    for attempt in 1..=2 {
        let error = map_node(&young_fs, &young_engine).err().unwrap();
        assert!(
            matches!(&error, StoreError::IncompleteDataDir { reason, .. }
                if reason.contains("the log is missing")),
            "attempt {attempt}: {error}"
        );
    }

    let corrupt = fs.fork();
    corrupt.flip_bit(&data.current_path(), 3, 1);
    let error = map_node(&corrupt, &engine).err().unwrap();
    assert!(error.to_string().contains("CURRENT at offset"), "{error}");
}

#[test]
fn corrupt_log_record_fails_only_its_own_read() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let mut node = map_node(&fs, &engine).unwrap();
    node.put(b"good", &[1; 500]);
    node.put(b"bad", &[2; 500]);
    node.apply();
    let super_version = node.store.reader().super_version();
    let entry = super_version.index().get(b"bad").unwrap().unwrap();
    let crate::index::ValueLocation::At(at) = entry.location else {
        panic!("{entry:?}")
    };
    let file = nezha_vlog::format::segment_path(&node.store.data().log_dir(), at.segment);
    assert!(fs.flip_bit(&file, at.offset + 300, 5));
    match super_version.read(&entry, b"bad") {
        Err(StoreError::Corruption {
            file: named, offset, ..
        }) => assert_eq!((named, offset), (file, at.offset)),
        other => panic!("{other:?}"),
    }
    assert_eq!(super_version.get(b"good").unwrap().unwrap().1, vec![1; 500]);
}

#[test]
fn interrupted_creation_leaves_a_directory_that_opens() {
    let mut steps = 0;
    loop {
        let fs = CrashFs::new();
        let engine = Arc::new(MapEngine::default());
        fs.halt_after(steps);
        let done = DataDir::unlocked(Arc::new(fs.clone()), &root())
            .ok()
            .is_some_and(|data| {
                Store::open(Arc::new(data), Arc::clone(&engine) as Arc<dyn Engine>, options()).is_ok()
            });
        engine.crash();
        for seed in 0..4 {
            map_node(&fs.crash(seed), &engine)
                .unwrap_or_else(|error| panic!("step {steps}, seed {seed}: {error}"));
        }
        if done {
            break;
        }
        steps += 1;
    }
    assert!(steps > 10, "only {steps} steps");
}

#[test]
fn os_and_crash_file_systems_agree_on_missing_files() {
    // `Store::open` relies on it.
    for fs in [&OsFs as &dyn Fs, &CrashFs::new()] {
        assert!(!fs.exists(Path::new("/nowhere/at-all")).unwrap());
        assert_eq!(
            fs.open(Path::new("/nowhere/at-all")).unwrap_err().kind(),
            std::io::ErrorKind::NotFound
        );
    }
}
