//! Goal: a read or a GC job that finds a corrupt record quarantines the segment. The job stops without
//! copying the record, later jobs rewrite only the other segments, and the corrupt one is deleted when it has
//! no live records.
//! Method: the node without Raft of `tests/fixture.rs`, with flipped bits in sealed log segments and in value
//! segments.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nezha_api::etcd::compare::CompareTarget;
use nezha_api::etcd::{Compare, TxnRequest};
use nezha_gc::plan::{GcJob, GcReason, LEVEL_LOG, LEVEL_RUNS, SegmentStat};
use nezha_vlog::SegmentId;
use nezha_vlog::fs::CrashFs;

use crate::gc::{Fetched, RewriteStats, rewrite};
use crate::index::{MapEngine, ValueLocation};
use crate::tests::fixture::Fixture;
use crate::tests::repair::{fetch_from, repair_all, scrub_node};
use crate::*;

const VALUE_BYTES: usize = 1500;

fn key(n: usize) -> Vec<u8> {
    format!("key-{n:03}").into_bytes()
}

/// Creates a node with 60 keys in several sealed and purged log segments.
fn filled(fs: &CrashFs) -> Fixture {
    let engine = Arc::new(MapEngine::default());
    let mut node = Fixture::open(Arc::new(fs.clone()), engine).unwrap();
    for n in 0..60 {
        node.put(&key(n), &[n as u8; VALUE_BYTES]);
    }
    node.apply();
    node.purge();
    node
}

/// Flips a bit in the value of a key; returns the segment, the file and the offset of its record.
fn flip(fs: &CrashFs, node: &Fixture, key: &[u8]) -> (SegmentId, PathBuf, u64) {
    flip_at(fs, node, key, 700)
}

/// Flips a bit in the record of a key, `skip` bytes after its start.
pub(super) fn flip_at(fs: &CrashFs, node: &Fixture, key: &[u8], skip: u64) -> (SegmentId, PathBuf, u64) {
    let super_version = node.store.reader().super_version();
    let ValueLocation::At(at) = super_version.index().get(key).unwrap().unwrap().location else {
        panic!("value is inline")
    };
    let path = if at.segment.is_log() {
        nezha_vlog::format::segment_path(&node.store.data().log_dir(), at.segment)
    } else {
        super_version
            .values()
            .get(at.segment)
            .unwrap()
            .path()
            .to_path_buf()
    };
    assert!(fs.flip_bit(&path, at.offset + skip, 3));
    (at.segment, path, at.offset)
}

fn stats(node: &Fixture) -> Vec<SegmentStat> {
    node.store.segment_stats(u64::MAX).unwrap().segments
}

fn stat(node: &Fixture, id: SegmentId) -> SegmentStat {
    let found = stats(node).into_iter().find(|stat| stat.id == id);
    found.expect("the file exists")
}

/// Rewrites the eligible segments of a level.
fn run_gc(node: &Fixture, level: u8) -> Result<RewriteStats, StoreError> {
    let inputs = stats(node)
        .into_iter()
        .filter(|stat| stat.eligible && stat.level == level);
    let job = GcJob {
        reason: GcReason::Garbage,
        inputs: inputs.map(|stat| stat.id).collect(),
        output_level: level + 1,
        key_ranges: None,
        split_keys: Vec::new(),
        input_bytes: 0,
        copy_bytes: 0,
        freed_bytes: 0,
    };
    let number = node.store.reader().super_version().number;
    rewrite(&node.store, &job, number, &mut |_| ControlFlow::Continue(()))
}

/// Asserts that reads of the `corrupt` keys report their file, and that all other keys are readable.
fn assert_only_corrupt(node: &Fixture, corrupt: &[(Vec<u8>, PathBuf)]) {
    for n in 0..60 {
        let got = node.store.reader().super_version().get(&key(n));
        match corrupt.iter().find(|(corrupt, _)| *corrupt == key(n)) {
            None => assert_eq!(got.unwrap().unwrap().1, vec![n as u8; VALUE_BYTES]),
            Some((_, path)) => match got {
                Err(StoreError::Corruption { file, .. }) => assert_eq!(file, *path),
                other => panic!("{other:?}"),
            },
        }
    }
}

#[test]
fn gc_job_quarantines_a_corrupt_segment() {
    let fs = CrashFs::new();
    let mut node = filled(&fs);
    let (segment, path, offset) = flip(&fs, &node, &key(10));
    assert!(stat(&node, segment).eligible, "not detected yet");
    let error = run_gc(&node, LEVEL_LOG).unwrap_err();
    assert!(node.store.reader().marks().is_quarantined(&error), "{error}");
    let found = node.store.reader().marks().corrupt_files();
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((&found[0].file, found[0].segment()), (&path, Some(segment)));
    assert_eq!((found[0].offset, found[0].count), (offset, 1));
    assert!(found[0].first_seen_ms > 0);

    // The other segments are rewritten; the corrupt one stays, with its intact records.
    assert!(!stat(&node, segment).eligible);
    let done = run_gc(&node, LEVEL_LOG).unwrap();
    assert!(done.finished && done.records > 0, "{done:?}");
    node.store.delete_obsolete_files().unwrap();
    let logs: Vec<_> = stats(&node)
        .into_iter()
        .filter(|stat| stat.level == LEVEL_LOG)
        .collect();
    assert_eq!(logs.iter().map(|stat| stat.id).collect::<Vec<_>>(), [segment]);
    assert_only_corrupt(&node, &[(key(10), path)]);
    // No corrupt record was copied.
    node.store.reader().super_version().values().verify().unwrap();
    assert_eq!(
        node.store.reader().marks().corrupt_files()[0].count,
        2,
        "detected again by the read"
    );

    // After all keys are overwritten, the corrupt segment has no live records and is deleted.
    for n in 0..60 {
        node.put(&key(n), &[n as u8; VALUE_BYTES]);
    }
    node.apply();
    node.purge();
    let last = stat(&node, segment);
    assert_eq!((last.live_bytes, last.eligible), (0, true));
    run_gc(&node, LEVEL_LOG).unwrap();
    node.store.delete_obsolete_files().unwrap();
    assert!(stats(&node).iter().all(|stat| stat.id != segment));
    assert_only_corrupt(&node, &[]);
}

#[test]
fn the_corrupt_key_of_a_live_record_stops_gc() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    let in_key = nezha_vlog::format::RECORD_HEADER_LEN + 2;
    let (segment, path, offset) = flip_at(&fs, &node, &key(10), in_key);
    match run_gc(&node, LEVEL_LOG) {
        Err(StoreError::Corruption { file, offset: at, .. }) => assert_eq!((file, at), (path, offset)),
        other => panic!("{other:?}"),
    }
    assert!(!stat(&node, segment).eligible);
}

/// The job cannot read past the corrupt record, so it finds the following records through the index.
#[test]
fn gc_collects_corrupt_garbage_with_a_scan_of_the_index() {
    for level in [LEVEL_LOG, LEVEL_RUNS] {
        let fs = CrashFs::new();
        let mut node = filled(&fs);
        if level == LEVEL_RUNS {
            assert!(!run_gc(&node, LEVEL_LOG).unwrap().has_scanned_index);
        }
        let in_key = nezha_vlog::format::RECORD_HEADER_LEN + 2;
        let (segment, path, _) = flip_at(&fs, &node, &key(2), in_key);
        assert_eq!(stat(&node, segment).level, level);
        node.put(&key(2), &[2; VALUE_BYTES]);
        node.apply();
        node.purge();

        let done = run_gc(&node, level).unwrap();
        assert!(done.finished && done.has_scanned_index, "L{level}: {done:?}");
        node.store.delete_obsolete_files().unwrap();
        assert!(fs.get(&path).is_none(), "{path:?} was not deleted");
        assert!(!node.store.reader().marks().is_corrupt());
        assert_only_corrupt(&node, &[]);
    }
}

#[test]
fn read_quarantines_a_value_segment() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    run_gc(&node, LEVEL_LOG).unwrap();
    let (segment, path, _) = flip(&fs, &node, &key(20));
    // A read that never blocks detects it too.
    let entry = node.store.reader().index().get(&key(20)).unwrap().unwrap();
    let result = node.store.reader().super_version().try_read(&entry, &key(20));
    assert!(
        matches!(result, Ok(None) | Err(StoreError::Corruption { .. })),
        "{result:?}"
    );
    assert_only_corrupt(&node, &[(key(20), path)]);
    assert_eq!(
        node.store
            .reader()
            .marks()
            .quarantined()
            .into_iter()
            .collect::<Vec<_>>(),
        [segment]
    );
    assert!(!stat(&node, segment).eligible);
    assert_eq!(run_gc(&node, 1).unwrap().records, 0);
    node.store.reader().super_version().values().verify().unwrap_err();
}

#[test]
fn corrupt_block_index_does_not_prevent_planning() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    run_gc(&node, LEVEL_LOG).unwrap();
    // The block index of the new segment was not read yet.
    let super_version = node.store.reader().super_version();
    let segment = super_version.values().segments()[0].clone();
    let summary = segment.summary();
    let offset = nezha_gc::format::HEADER_BYTES as u64 + summary.record_bytes + 6;
    assert!(fs.flip_bit(segment.path(), offset, 1));
    let result = segment.key_range();
    assert!(
        result.is_err(),
        "the flipped bit missed the block index: {result:?}"
    );
    let found = stat(&node, summary.id);
    assert!(!found.eligible);
    assert_eq!(
        node.store.reader().marks().corrupt_files()[0].segment(),
        Some(summary.id)
    );
    assert_only_corrupt(&node, &[]);
}

#[test]
fn index_corruption_is_recorded_without_a_segment() {
    let node = filled(&CrashFs::new());
    let error = StoreError::Corruption {
        file: PathBuf::from("/data/store-1/index/000012.sst"),
        offset: 4096,
        reason: "block checksum".to_owned(),
    };
    node.store.reader().marks().record_other(&error);
    node.store.reader().marks().record_other(&error);
    assert!(
        !node.store.reader().marks().is_quarantined(&error),
        "gc must not retry immediately"
    );
    assert_eq!(node.store.reader().marks().corrupt_files()[0].count, 2);
    assert!(node.store.reader().marks().quarantined().is_empty());
}

/// Regression: a restart cleared the marks.
#[test]
fn marks_survive_a_crash_on_a_full_disk() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    node.store.reader().marks().save();
    fs.fill(0);
    let (_, path, _) = flip(&fs, &node, &key(10));
    assert_only_corrupt(&node, &[(key(10), path.clone())]);
    let difference = Some(Difference {
        is_minority: true,
        is_checked: true,
        description: "other keys".to_owned(),
    });
    let reopen = |fs: CrashFs| {
        let data = DataDir::unlocked(Arc::new(fs), node.store.data().path()).unwrap();
        Marks::open(&data, 1).unwrap()
    };
    // A crash at any step of a change keeps the earlier marks.
    for step in 0..4 {
        let halted = fs.fork();
        let marks = reopen(halted.clone());
        halted.halt_after(step);
        marks.set_difference(difference.clone());
        for seed in 0..8 {
            assert_eq!(reopen(halted.crash(seed)).corrupt_files()[0].file, path);
        }
    }
    node.store.reader().set_difference(1, difference.clone());
    let marks = reopen(fs.crash(0));
    marks.set_difference(None);
    assert!(marks.is_minority() && marks.difference() == difference);
    assert!(marks.set_checked_difference(None) && !marks.is_minority());
    assert_eq!(marks.quarantined(), node.store.reader().marks().quarantined());
}

#[test]
fn a_lost_value_is_named_until_it_is_overwritten() {
    let (fs, other_fs) = (CrashFs::new(), CrashFs::new());
    let (mut node, other) = (filled(&fs), filled(&other_fs));
    flip(&other_fs, &other, &key(1));
    let (segment, path, _) = flip(&fs, &node, &key(1));
    assert_eq!(flip(&fs, &node, &key(2)).0, segment);
    assert_eq!(scrub_node(&node), 1);
    repair_all(&mut node, |_, _| Fetched::Unavailable);
    let missing = |node: &Fixture| node.store.reader().marks().corrupt_files().remove(0).missing;
    assert!(missing(&node).may_exist && missing(&node).keys == [key(1), key(2)]);

    repair_all(&mut node, fetch_from(&other));
    assert!(!missing(&node).may_exist && missing(&node).keys == [key(1)]);
    assert_only_corrupt(&node, &[(key(1), path)]);

    node.put(&key(1), &[1; VALUE_BYTES]);
    repair_all(&mut node, fetch_from(&other));
    assert!(!node.store.reader().marks().is_corrupt());
    assert_eq!(scrub_node(&node), 0);
    assert_only_corrupt(&node, &[]);
}

#[test]
fn a_range_read_fetches_its_corrupt_records_in_one_round_trip() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    let other = filled(&CrashFs::new()).store.reader().super_version();
    let (sender, requests) = std::sync::mpsc::channel();
    node.store.set_remote_records(Box::new(move |wanted| {
        sender.send(wanted.len()).unwrap();
        let read = |(name, entry): &(Bytes, _)| {
            other
                .read_record(entry, name)
                .unwrap()
                .filter(|_| *name != key(4))
        };
        wanted.iter().map(read).collect()
    }));
    (0..40).step_by(2).for_each(|n| drop(flip(&fs, &node, &key(n))));
    let mut reader = ValueReader::new(node.store.reader().super_version());
    (0..60).for_each(|n| {
        reader.push(
            key(n).into(),
            node.store.reader().index().get(&key(n)).unwrap().unwrap(),
        )
    });
    reader.submit();
    for n in 0..60 {
        let value = reader.pop_value().ok().map(|row| row.unwrap().1);
        assert_eq!(value, (n != 4).then(|| vec![n; VALUE_BYTES].into()));
    }
    assert_eq!(Vec::from_iter(requests.try_iter()), [20]);
}

/// The request to another member is the one moment of a blocking read that a test can observe.
#[test]
fn only_gets_count_as_waiting_during_their_reads() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    let super_version = node.store.reader().super_version();
    let (sender, counts) = std::sync::mpsc::channel();
    let waiting_gets = Arc::clone(&super_version.waiting_gets);
    node.store.set_remote_records(Box::new(move |_| {
        sender.send(waiting_gets.load(Ordering::Relaxed)).unwrap();
        vec![None]
    }));
    flip(&fs, &node, &key(3));
    let entry = node.store.reader().index().get(&key(3)).unwrap().unwrap();

    super_version.read(&entry, &key(3)).unwrap_err();
    assert_eq!(counts.try_recv(), Ok(1), "a get");
    for (create, expected) in [(ValueReader::for_gets as fn(_) -> _, 1), (ValueReader::new, 0)] {
        let mut reader: ValueReader = create(Arc::clone(&super_version));
        reader.push(key(3).into(), entry.clone());
        reader.submit();
        reader.pop().unwrap_err();
        assert_eq!(counts.try_recv(), Ok(expected));
    }
    assert_eq!(super_version.waiting_gets(), 0);
}

/// With a result, the transaction could run the wrong branch on all members.
#[test]
fn the_comparison_of_a_corrupt_value_fails() {
    let fs = CrashFs::new();
    let node = filled(&fs);
    flip(&fs, &node, &key(3));
    let compare = vec![Compare {
        target: CompareTarget::Value.into(),
        key: key(3).into(),
        ..Compare::default()
    }];
    let request = TxnRequest {
        compare,
        ..TxnRequest::default()
    };
    let prepared = txn::prepare(
        request,
        &node.store.reader().super_version(),
        &mut txn::RangeMemory::new(u64::MAX),
        &|| false,
    );
    assert!(
        matches!(
            prepared,
            Err(txn::PrepareError::Read(txn::RangeError::Store(
                StoreError::Corruption { .. }
            )))
        ),
        "{prepared:?}"
    );
}
