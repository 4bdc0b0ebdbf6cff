//! Goal: every system applies the log exactly, also after crashes, and frees the space of the log.
//!
//! Method: the same history of puts, overwrites and deletes goes through log and apply, with values from
//! empty to longer than a batch of apply, and is compared with a model. A crash is a copy of the open
//! directory: memory of the process is lost.

mod store;

use std::collections::BTreeMap;
use std::ops::{Bound, ControlFlow};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use nezha::Options;
use nezha_store::index::{ScanItem, ScanRange};
use nezha_vlog::Command;

use super::{Baseline, Settings, Storage};
use crate::tests::store::{NodeStore, copy_dir};

/// Small, so that a few groups fill several segments.
const SEGMENT_BYTES: u64 = 256 << 10;
/// Inline and separated values of every system, and one that is longer than a batch of apply.
const LENGTHS: [usize; 7] = [0, 1, 100, 500, 5_000, 70_000, 5 << 20];
const KEYS: usize = 40;
/// Index cache of each store, in bytes.
const CACHE_BYTES: u64 = 16 << 20;

type Model = BTreeMap<Bytes, Bytes>;

fn every() -> impl Iterator<Item = Baseline> {
    Storage::ALL.into_iter().flat_map(|storage| {
        [Settings::Paper, Settings::Tuned].map(|settings| Baseline::new(storage, settings))
    })
}

fn open(baseline: Baseline, dir: &Path) -> NodeStore {
    let log = nezha_vlog::Options::default().with_segment_bytes(SEGMENT_BYTES);
    NodeStore::with(dir, baseline.parts(CACHE_BYTES), log).unwrap()
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("key{number:04}"))
}

/// Incompressible, and different in each round.
fn value(number: usize, round: usize, length: usize) -> Bytes {
    nezha_jepsen::random::bytes((round * KEYS + number) as u64, length).into()
}

/// One round: most keys are put, each eleventh is deleted.
fn play(node: &mut NodeStore, model: &mut Model, round: usize) {
    let mut commands = Vec::new();
    for number in 0..KEYS {
        let key = key(number);
        // Only the first key has values of the greatest length.
        let lengths = if number == 0 {
            LENGTHS.len()
        } else {
            LENGTHS.len() - 1
        };
        let length = LENGTHS[(number * 3 + round * 5 + LENGTHS.len() - 1) % lengths];
        if (number + round) % 11 == 10 {
            commands.push(Command::delete(&key));
            model.remove(&key);
        } else {
            let value = value(number, round, length);
            commands.push(Command::put(&key, &value));
            model.insert(key, value);
        }
        if commands.len() == 16 {
            node.write(std::mem::take(&mut commands)).unwrap();
        }
    }
    node.write(commands).unwrap();
}

fn check(node: &NodeStore, model: &Model, what: &str) {
    let super_version = node.store().reader().super_version();
    for number in 0..KEYS {
        let key = key(number);
        let found = super_version.get(&key).unwrap();
        let multi_get_meta = super_version
            .index()
            .multi_get_meta(std::slice::from_ref(&key))
            .unwrap();
        let expected = found.as_ref().map(|(entry, _)| entry.meta());
        assert_eq!(multi_get_meta, [expected], "{what}: {key:?}");
        let found = found.map(|(_, value)| value);
        assert!(
            found.as_ref() == model.get(&key),
            "{what}: {key:?} has {:?} bytes instead of {:?}",
            found.map(|value| value.len()),
            model.get(&key).map(Bytes::len)
        );
    }
    for reverse in [false, true] {
        let range = ScanRange {
            start: Bound::Excluded(key(3)),
            end: Bound::Included(key(30)),
            reverse,
        };
        let mut expected: Vec<&Bytes> = model
            .range((range.start.clone(), range.end.clone()))
            .map(|(key, _)| key)
            .collect();
        if reverse {
            expected.reverse();
        }
        let mut seen = Vec::new();
        let mut visit = |item| {
            if let ScanItem::Row { key, entry } = item {
                assert_eq!(
                    super_version.read(&entry, &key).unwrap(),
                    model[&key],
                    "{what}: {key:?}"
                );
                seen.push(key);
            }
            ControlFlow::Continue(())
        };
        super_version.index().scan(&range, &mut visit).unwrap();
        assert!(seen.iter().eq(expected), "{what}: a scan found {seen:?}");
    }
    let state = super_version.index().state();
    assert_eq!(state.keys, model.len() as u64, "{what}");
    assert!(
        node.store().reader().index().flushed().map(|id| id.index) <= state.applied.map(|id| id.index),
        "{what}: I8"
    );
}

/// Opens the store as after a crash: a copy of the directory at one moment, although RocksDB may be writing
/// to it.
fn crash(baseline: Baseline, from: &Path, to: &Path) -> NodeStore {
    loop {
        let before = listing(from);
        // A file may be deleted during the copy; then the listings differ, and the copy is repeated.
        let copied = copy_dir(from, to);
        if listing(from) == before {
            copied.unwrap();
            return open(baseline, to);
        }
        std::fs::remove_dir_all(to).unwrap();
    }
}

/// Files below a directory with their lengths.
fn listing(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        match std::fs::metadata(&path) {
            Ok(found) if found.is_dir() => files.append(&mut listing(&path)),
            Ok(found) => drop(files.insert(path, found.len())),
            // It was deleted in the meantime.
            Err(_) => {}
        }
    }
    files
}

#[test]
#[ignore = "slow"]
fn every_system_keeps_what_was_written_through_crashes() {
    for baseline in every() {
        let root = tempfile::tempdir().unwrap();
        let mut model = Model::new();
        let mut node = open(baseline, &root.path().join("0"));
        for round in 0..3 {
            play(&mut node, &mut model, round);
            if round == 1 {
                node.store().flush().unwrap();
                play(&mut node, &mut model, 7);
            }
            let what = format!("{baseline}, round {round}");
            check(&node, &model, &what);
            let (from, to) = (round.to_string(), (round + 1).to_string());
            let after = crash(baseline, &root.path().join(from), &root.path().join(to));
            check(&after, &model, &format!("{what}, after a crash"));
            drop(std::mem::replace(&mut node, after));
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_clean_restart_finds_everything_in_the_index() {
    for baseline in every() {
        let root = tempfile::tempdir().unwrap();
        let mut model = Model::new();
        let mut node = open(baseline, root.path());
        play(&mut node, &mut model, 0);
        let applied = node.store().flush().unwrap();
        assert_eq!(node.store().reader().index().flushed(), applied, "{baseline}");
        drop(node);
        let node = open(baseline, root.path());
        check(&node, &model, &baseline.to_string());
    }
}

/// The log of a classic store has no live records, so gc deletes all segments except the last one. Nezha
/// keeps values there or in its sorted segments.
#[test]
#[ignore = "slow"]
fn the_log_of_a_classic_store_goes() {
    for baseline in every() {
        let root = tempfile::tempdir().unwrap();
        let mut model = Model::new();
        let mut node = open(baseline, &root.path().join("0"));
        for round in 0..5 {
            play(&mut node, &mut model, round);
        }
        let before = node.store().log().segments().len();
        assert!(before > 4, "{baseline}: {before} segments are no test");
        node.purge_and_collect().unwrap();
        let after = node.store().log().segments().len();
        assert!(after <= 2, "{baseline}: {after} of {before} segments are left");
        let classic = baseline.parts(CACHE_BYTES).inline_value_max == u32::MAX;
        assert_eq!(
            node.store().reader().index().live_bytes().is_empty(),
            classic,
            "{baseline}"
        );
        check(&node, &model, &baseline.to_string());
        let after = crash(baseline, &root.path().join("0"), &root.path().join("1"));
        check(&after, &model, &format!("{baseline}, after a crash"));
    }
}

#[test]
fn a_directory_of_another_kind_of_store_is_refused() {
    let kinds = [Storage::Original, Storage::Nezha].map(|storage| Baseline::new(storage, Settings::Tuned));
    for (own, other) in [(kinds[0], kinds[1]), (kinds[1], kinds[0])] {
        let root = tempfile::tempdir().unwrap();
        let mut node = open(own, root.path());
        play(&mut node, &mut Model::new(), 0);
        node.store().flush().unwrap();
        drop(node);
        let log = nezha_vlog::Options::default();
        let refused = NodeStore::with(root.path(), other.parts(CACHE_BYTES), log)
            .err()
            .unwrap();
        let reason = format!("{refused:#}");
        assert!(reason.contains("format record"), "{reason}");
    }
}

#[test]
fn the_version_names_system_and_settings() {
    let tuned = Baseline::new(Storage::OriginalSynced, Settings::Tuned);
    assert!(tuned.to_string().ends_with(" baseline original-synced tuned"));
    assert_eq!(tuned.parts(1 << 20).version, tuned.to_string());
}

#[test]
fn stated_options_are_kept_where_they_can_work() {
    let adjusted = |storage, options: Options| {
        let mut options = options;
        Baseline::new(storage, Settings::Tuned).adjust(&mut options);
        options
    };
    let plain = Options::from([("history", "off"), ("compression", "none")]);
    assert_eq!(adjusted(Storage::Nezha, Options::default()), plain);
    let without_gc = Options::from([("history", "off"), ("compression", "none"), ("gc", "manual")]);
    assert_eq!(adjusted(Storage::NezhaNogc, Options::default()), without_gc);
    let stated = |codec| {
        Options::from([
            ("history", "on"),
            ("space-floor-bytes", "1GiB"),
            ("compression", codec),
        ])
    };
    assert_eq!(adjusted(Storage::Nezha, stated("lz4")), stated("lz4"));
    assert_eq!(
        adjusted(Storage::Pasv, stated("lz4")),
        stated("none"),
        "a classic store cannot compress"
    );
}
