//! Goal: a scrub finds each flipped bit, and a repair restores the same keys and history.
//! Method: two nodes without Raft apply the same writes. The test flips bits in the files of one of them, and
//! compares their snapshots after the repair.

use std::ops::ControlFlow::Continue;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use nezha_api::log::SetHistoryLimit;
use nezha_api::log::request::Request;
use nezha_seeds::{PrintSeedOnPanic, seeds};
use nezha_vlog::Payload;
use nezha_vlog::fs::{CrashFs, Fs};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::fixture::{Fixture, RocksBelow};
use crate::gc::tests::{inputs, job};
use crate::gc::{Fetched, plan_repair, repair, rewrite, scrub, update_marks};
use crate::index::{IndexEntry, IndexError, MapEngine};
use crate::*;

/// Returns the number of corrupt files.
pub(super) fn scrub_node(node: &Fixture) -> u64 {
    scrub_from(node, ScrubPosition::default()).0
}

/// Returns the number of corrupt files, and the position after each read.
fn scrub_from(node: &Fixture, start: ScrubPosition) -> (u64, Vec<ScrubPosition>) {
    let peers = node.store.data().peers().unwrap();
    let mut positions = Vec::new();
    let corrupt = scrub(&node.store, &peers, start, &mut |at| positions.push(at.clone()));
    (corrupt.unwrap(), positions)
}

pub(super) fn fetch_from(other: &Fixture) -> impl Fn(&[u8], &IndexEntry) -> Fetched {
    |key, entry| {
        let found =
            other
                .store
                .reader()
                .super_version()
                .find_record(key, entry.log_index, entry.mod_revision);
        found.ok().flatten().map_or(Fetched::Lost, Fetched::Record)
    }
}

/// Makes one attempt for each marked segment, with the steps of the GC worker.
pub(super) fn repair_all(node: &mut Fixture, fetch: impl Fn(&[u8], &IndexEntry) -> Fetched) {
    node.apply();
    for id in update_marks(&node.store) {
        if node
            .store
            .log()
            .segment(id)
            .is_some_and(|segment| !segment.sealed)
        {
            assert_eq!(plan_repair(&node.store.reader().super_version(), id), None);
            node.store
                .log()
                .rotate(0, Box::new(|done| done.unwrap()))
                .unwrap();
        }
        node.purge();
        let job = plan_repair(&node.store.reader().super_version(), id).unwrap();
        let mut fetch =
            |wanted: Vec<(Bytes, _)>| wanted.iter().map(|(key, entry)| fetch(key, entry)).collect();
        repair(&node.store, &job, 1, &mut fetch, &mut |_| Continue(())).unwrap();
        node.store.delete_obsolete_files().unwrap();
    }
    update_marks(&node.store);
}

fn request(node: &mut Fixture, request: Request) {
    let index = node.last() + 1;
    node.append(index, Payload::Command(command::request(request).seal(index)));
    node.apply();
}

/// Creates a node with current and past values in all kinds of segments. Its oldest bucket has compacted
/// revisions. All values have the same length, so that only their bytes distinguish the versions of a key.
fn filled(fs: &CrashFs, engine: impl Engine + 'static) -> Fixture {
    let mut node = Fixture::open(Arc::new(fs.clone()), Arc::new(engine)).unwrap();
    let bytes_max = 1 << 30;
    let clock_ms = 1;
    request(
        &mut node,
        Request::SetHistoryLimit(SetHistoryLimit {
            bytes_max,
            clock_ms,
            ..SetHistoryLimit::default()
        }),
    );
    for n in 0..150 {
        node.put(&[if n < 20 { n } else { n % 10 }], &[n; 200]);
        if n == 70 {
            request(&mut node, Request::Compact(40));
            node.purge();
            rewrite(&node.store, &job(inputs(&node), 1), 1, &mut |_| Continue(())).unwrap();
            node.store.delete_obsolete_files().unwrap();
        }
    }
    node.apply();
    node
}

pub(super) fn snapshot(node: &Fixture) -> Vec<u8> {
    let mut bytes = Vec::new();
    export(&node.store.reader().super_version(), &mut bytes, |_| {}).unwrap();
    bytes
}

#[test]
fn any_flipped_bit_of_a_segment_is_found_and_repaired() {
    let other = filled(&CrashFs::new(), MapEngine::default());
    let expected = snapshot(&other);
    for seed in seeds(10) {
        let _guard = PrintSeedOnPanic(seed);
        let fs = CrashFs::new();
        let mut rng = StdRng::seed_from_u64(seed);
        let mut node = filled(&fs, MapEngine::default());
        let dirs = [node.store.data().log_dir(), node.store.data().values_dir(1)];
        for _ in 0..30 {
            let dir = &dirs[rng.random_range(0..2)];
            let names = fs.list(dir).unwrap();
            let path = dir.join(&names[rng.random_range(0..names.len())]);
            let len = fs.len(&path).unwrap();
            // Headers, tables and footers are a small part of the bytes.
            let (any, edge) = (rng.random_range(0..len), rng.random_range(0..len.min(300)));
            let offset = [any, any, edge, len - 1 - edge][rng.random_range(0..4)];
            assert!(fs.flip_bit(&path, offset, rng.random_range(0..8)));
            assert_eq!(scrub_node(&node), 1, "{path:?} at {offset}");
            repair_all(&mut node, fetch_from(&other));
            assert_eq!(node.store.reader().marks().corrupt_files(), []);
            assert!(!fs.exists(&path).unwrap(), "{path:?} at {offset}");
            assert!(snapshot(&node) == expected, "wrong bytes after the repair");
        }
        assert_eq!(scrub_node(&node), 0);
    }
}

#[test]
fn flipped_bits_of_an_open_index_are_found() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Fixture::open(Arc::new(CrashFs::new()), Arc::new(RocksBelow(dir.path().into()))).unwrap();
    for n in 0..150 {
        node.put(&[n], &[n; 200]);
    }
    node.apply();
    // The test flushes only once, because a compaction would delete the files that it lists.
    node.store.reader().index().flush().unwrap();
    let verify = || node.store.reader().index().verify(b"", &mut |_, _| {});
    let mut missed = Vec::new();
    let mut tables = 0;
    for entry in std::fs::read_dir(dir.path().join("data/store-1/index")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if !(name.ends_with(".sst") || name.starts_with("MANIFEST") || name == "CURRENT") {
            continue;
        }
        tables += usize::from(name.ends_with(".sst"));
        let bytes = std::fs::read(&path).unwrap();
        let file = std::fs::OpenOptions::new().write(true).open(&path).unwrap();
        for (offset, byte) in (0..).zip(&bytes).step_by(bytes.len() / 50 + 1) {
            file.write_all_at(&[byte ^ 1], offset).unwrap();
            match verify() {
                Err(IndexError::Corruption { .. }) => {}
                other => missed.push(format!("{name} at {offset} of {}: {other:?}", bytes.len())),
            }
            file.write_all_at(&[*byte], offset).unwrap();
        }
    }
    assert!(tables > 0, "the index has no table file");
    assert!(missed.is_empty(), "{missed:#?}");
    verify().unwrap();
}

/// RocksDB would open without an error, but without keys whose log entries may be purged.
#[test]
fn a_manifest_that_has_lost_a_flush_is_found() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Fixture::open(Arc::new(CrashFs::new()), Arc::new(RocksBelow(dir.path().into()))).unwrap();
    let index = dir.path().join("data/store-1/index");
    let manifest = index.join(std::fs::read_to_string(index.join("CURRENT")).unwrap().trim());
    let before = std::fs::read(&manifest).unwrap();
    node.put(b"key", b"value");
    node.apply();
    node.store.flush().unwrap();
    std::fs::write(&manifest, before).unwrap();
    let error = node
        .store
        .reader()
        .index()
        .verify(b"", &mut |_, _| {})
        .unwrap_err();
    assert!(
        error.to_string().contains("the manifest lacks a flush"),
        "{error}"
    );
}

#[test]
fn a_bad_sector_of_the_index_is_marked() {
    let dir = tempfile::tempdir().unwrap();
    let node = filled(&CrashFs::new(), RocksBelow(dir.path().into()));
    let file = dir.path().join("data/store-1/index/CURRENT");
    std::fs::remove_file(&file).unwrap();
    // A read of the address 0 fails with EIO.
    std::os::unix::fs::symlink("/proc/self/mem", file).unwrap();
    assert_eq!(scrub_node(&node), 1);
    assert!(
        node.store.reader().marks().corrupt_files()[0]
            .reason
            .contains("Input/output error")
    );
}

#[test]
fn deleted_small_files_are_written_again_unless_the_directory_is_wiped() {
    let fs = CrashFs::new();
    let data = Arc::new(data_dir::DataDir::unlocked(Arc::new(fs.clone()), "/data".as_ref()).unwrap());
    data.create_identity(&data_dir::Identity::fresh(1, 1, "n1"), "")
        .unwrap();
    let (store, ..) = Store::open(
        data.clone(),
        Arc::new(MapEngine::default()),
        StoreOptions::default(),
    )
    .unwrap();
    let peers = data.peers().unwrap();
    peers.record_start(2, 7, 0, 1, "n2:1").unwrap();
    let files = ["IDENTITY", "CURRENT", "PEERS"].map(|name| data.path().join(name));
    let contents = || files.each_ref().map(|file| fs.get(file));
    let delete_and_scrub = || {
        files.iter().for_each(|file| fs.remove(file).unwrap());
        (
            scrub(&store, &peers, ScrubPosition::default(), &mut |_| {}).ok(),
            contents(),
        )
    };
    let intact = contents();
    assert_eq!(delete_and_scrub(), (Some(3), intact));
    fs.remove_dir_all(&data.log_dir()).unwrap();
    assert_eq!(delete_and_scrub(), (None, [None, None, None]));
}

#[test]
fn a_scrub_continues_at_its_position_and_skips_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let fs = CrashFs::new();
    let mut node = filled(&fs, RocksBelow(dir.path().into()));
    node.store.flush().unwrap();
    let values = node.store.data().values_dir(1);
    assert!(fs.flip_bit(&values.join(&fs.list(&values).unwrap()[0]), 300, 0));
    let steps = |positions: &[ScrubPosition]| {
        let mut steps = Vec::from_iter(positions.iter().map(|at| (at.index_key.clone(), at.segment)));
        steps.dedup();
        steps
    };
    let (_, all) = scrub_from(&node, ScrubPosition::default());
    let first_segment = all.iter().position(|at| at.segment.is_some()).unwrap();
    for at in [first_segment / 2, first_segment, all.len() - 1] {
        let (corrupt, rest) = scrub_from(&node, all[at].clone());
        assert_eq!((corrupt, steps(&rest)), (1, steps(&all[at..])));
    }
    // New segments do not prolong the scrub.
    for n in 0..100 {
        node.put(&[n], &[n; 500]);
    }
    let (_, rest) = scrub_from(&node, all.last().unwrap().clone());
    assert_eq!(steps(&rest).len(), 1);
}

#[test]
fn positions_survive_a_restart_with_a_full_disk() {
    let fs = CrashFs::new();
    let node = Fixture::in_memory(&fs, &Arc::default());
    node.store.reader().marks().save();
    fs.fill(0);
    let position = Some(ScrubPosition {
        index_key: vec![u8::MAX; 128],
        ..ScrubPosition::default()
    });
    node.store.reader().marks().set_scrub_position(position.clone());
    node.store.reader().marks().set_comparison_start(&[u8::MAX; 8000]);
    let marks = Marks::open(node.store.data(), 1).unwrap();
    assert_eq!(marks.scrub_position(), position);
    assert_eq!(marks.comparison_start(), vec![u8::MAX; 128]);
    marks.set_difference(Some(Difference {
        is_minority: true,
        is_checked: false,
        description: String::new(),
    }));
    assert!(marks.comparison_start().is_empty(), "a mark needs a whole pass");
}
