//! Goal: an install is atomic, and readers of the old store can continue.
//! Method: small snapshots on `CrashFs`, and one with RocksDB in a real directory. Crashes are in
//! `tests/steps/`.

mod discard;
mod install;

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{SegmentId, encode_record};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::format::KeyMeta;
use super::stager::SnapshotStager;
use crate::index::{AppliedState, MapEngine, RocksEngine, RocksOptions, ValueLocation};
use crate::tests::fixture::{Fixture, id, options, rows};
use crate::tests::model::Rows;
use crate::*;

/// Last log index of the test snapshots; higher than in all test logs.
pub(crate) const SNAPSHOT_AT: u64 = 1000;

pub(crate) fn meta() -> AppliedState {
    let membership = Bytes::from_static(b"members");
    AppliedState {
        applied: Some(id(SNAPSHOT_AT)),
        membership_log_id: Some(id(3)),
        membership,
        max_node_id: 4,
        revision: 900,
        ..AppliedState::default()
    }
}

/// Stages a key whose `mod_revision` is the log index of its record.
fn push(
    stager: &mut SnapshotStager,
    create_revision: u64,
    version: u64,
    record: Bytes,
) -> Result<(), StoreError> {
    let meta = KeyMeta {
        create_revision,
        mod_revision: nezha_vlog::decode_record(record.clone()).map_or(7, |record| record.log_index),
        version,
        lease: 0,
        deadline_ms: 0,
    };
    stager.push(meta, record)
}

pub(crate) fn snapshot(seed: u64, count: u64) -> Rows {
    let mut rng = StdRng::seed_from_u64(seed);
    let row = |number: u64| {
        let len = [
            rng.random_range(0..17),
            rng.random_range(17..500),
            rng.random_range(5000..20_000),
        ];
        let value = vec![rng.random(); len[rng.random_range(0..3)]];
        (
            format!("snap-{number:05}").into_bytes(),
            (value, rng.random_range(10..900)),
        )
    };
    (0..count).map(row).collect()
}

pub(crate) fn stage(store: &Store, rows: &Rows) -> Result<StagedSnapshot, StoreError> {
    let mut staging = store.stage()?;
    for (key, (value, revision)) in rows {
        push(
            &mut staging,
            revision - 5,
            2,
            encode_record(*revision, key, value),
        )?;
    }
    staging.finish(meta())
}

fn old_node(fs: &CrashFs, engine: &Arc<MapEngine>) -> (Fixture, Rows) {
    let mut node = Fixture::in_memory(fs, engine);
    for number in 0..10 {
        node.put(format!("old-{number}").as_bytes(), &[number; 100]);
    }
    node.apply();
    node.store.flush().unwrap();
    let rows = node.rows();
    (node, rows)
}

/// Asserts that live bytes and key count of the index match its rows.
pub(crate) fn assert_exact_counts(super_version: &SuperVersion) {
    let mut live = BTreeMap::new();
    let (mut keys, mut bytes) = (0, 0);
    let mut visit = |item| {
        if let crate::index::ScanItem::Row { key, entry } = item {
            keys += 1;
            bytes += entry.record_len(&key);
            if let ValueLocation::At(at) = entry.location {
                *live.entry(at.segment).or_insert(0) += entry.record_len(&key);
            }
        }
        std::ops::ControlFlow::Continue(())
    };
    super_version
        .index()
        .scan(&crate::index::ScanRange::all(), &mut visit)
        .unwrap();
    let state = super_version.index().state();
    assert_eq!(
        (super_version.index().live_bytes(), state.keys, state.live_bytes),
        (live, keys, bytes)
    );
}

#[test]
fn replaced_store_stays_readable_while_pinned_with_rocksdb() {
    let dir = tempfile::tempdir().unwrap();
    let engine: Arc<dyn Engine> = Arc::new(RocksEngine::new(&RocksOptions::default()));
    let open = || Fixture::in_dir(dir.path(), engine.clone());
    let mut node = open();
    for number in 0..10 {
        node.put(format!("old-{number}").as_bytes(), &[number; 100]);
    }
    node.apply();
    let vote = nezha_vlog::Vote {
        term: 1,
        node: 1,
        committed: true,
    };
    node.store
        .log()
        .save_vote(vote, Box::new(|done| done.unwrap()))
        .unwrap();
    node.step();
    let old_rows = node.rows();
    let old_super_version = node.store.reader().super_version();

    // More than one batch, more than one segment.
    let new_rows = snapshot(2, 6000);
    let staged = stage(&node.store, &new_rows).unwrap();
    assert_eq!(staged.applied(), id(SNAPSHOT_AT));
    assert_eq!(node.rows(), old_rows, "a staged store is not live");
    node.store.install(&staged).unwrap();
    drop(staged);
    let state = node.store.reader().index().state();
    assert_eq!(
        (state.applied, state.installed_at),
        (Some(id(SNAPSHOT_AT)), Some(id(SNAPSHOT_AT)))
    );
    assert_eq!(
        (state.membership_log_id, &state.membership[..], state.max_node_id),
        (Some(id(3)), &b"members"[..], 4)
    );
    assert_eq!(node.rows(), new_rows);
    let super_version = node.store.reader().super_version();
    assert_exact_counts(&super_version);
    assert!(super_version.values().segments().len() > 1);
    assert!(
        super_version
            .index()
            .live_bytes()
            .keys()
            .all(|segment| !segment.is_log()),
        "no live records in log segments"
    );
    super_version.values().verify().unwrap();
    drop(super_version);

    assert_eq!(
        node.store.delete_obsolete_files().unwrap().pinned,
        1,
        "a reader pins the old store"
    );
    assert_eq!(rows(&old_super_version), old_rows);
    drop(old_super_version);
    assert_eq!(node.store.delete_obsolete_files().unwrap().pinned, 0);
    assert_eq!(node.store.data().stores().unwrap(), vec![2]);

    // The log continues after the snapshot, even after a restart: `installed_at` allows the short log.
    drop(node);
    let mut node = open();
    node.history.insert(SNAPSHOT_AT, new_rows.clone());
    node.store
        .log()
        .purge(id(SNAPSHOT_AT), Box::new(|done| done.unwrap()))
        .unwrap();
    node.put(b"later", b"a value that is not inline");
    node.apply();
    assert_eq!(
        node.store.reader().index().state().applied,
        Some(id(SNAPSHOT_AT + 1))
    );
    assert_eq!(node.rows(), node.history[&(SNAPSHOT_AT + 1)]);
    drop(node);
    let store = open().store;
    assert_eq!(store.reader().index().state().keys, new_rows.len() as u64 + 1);
}

#[test]
fn dropped_snapshots_are_deleted() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node, old_rows) = old_node(&fs, &engine);
    let staged = stage(&node.store, &snapshot(1, 10)).unwrap();
    let mut staging = node.store.stage().unwrap();
    push(&mut staging, 1, 1, encode_record(1, b"a", &[1; 100])).unwrap();
    drop(staged);
    drop(staging);
    assert_eq!(node.store.data().stores().unwrap().len(), 3);
    node.store.delete_obsolete_files().unwrap();
    assert_eq!(node.store.data().stores().unwrap(), vec![1]);
    assert_eq!(node.rows(), old_rows);
}

#[test]
fn small_values_are_inline_and_segment_ids_continue() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node, _) = old_node(&fs, &engine);
    for round in 0..2 {
        let staged = stage(&node.store, &snapshot(round, 30)).unwrap();
        node.store.install(&staged).unwrap();
        drop(staged);
        let super_version = node.store.reader().super_version();
        let ids: Vec<_> = super_version
            .values()
            .segments()
            .iter()
            .map(|segment| segment.summary().id)
            .collect();
        assert_eq!(ids, vec![SegmentId::value_segment(1 + round)]);
        for (key, (value, _)) in &snapshot(round, 30) {
            let entry = super_version.index().get(key).unwrap().unwrap();
            let inline = matches!(entry.location, ValueLocation::Inline(_));
            assert_eq!(inline, value.len() <= options().inline_value_max as usize);
            assert_eq!(
                (entry.create_revision, entry.version),
                (entry.mod_revision - 5, 2)
            );
        }
    }
}

#[test]
fn invalid_snapshots_are_rejected() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node, old_rows) = old_node(&fs, &engine);
    let assert_rejected = |items: &[(u64, u64, Bytes)]| {
        let mut staging = node.store.stage().unwrap();
        let result = items
            .iter()
            .try_for_each(|(created, version, bytes)| push(&mut staging, *created, *version, bytes.clone()));
        assert!(
            matches!(result, Err(StoreError::InvalidSnapshot { .. })),
            "{result:?}"
        );
    };
    let record = |key: &[u8]| encode_record(7, key, &[1; 100]);
    let mut flipped = record(b"a").to_vec();
    flipped[60] ^= 1;
    assert_rejected(&[(7, 1, flipped.into())]);
    assert_rejected(&[(7, 1, record(b"a").slice(..50))]);
    assert_rejected(&[(7, 1, Bytes::new())]);
    assert_rejected(&[(8, 1, record(b"a"))]);
    assert_rejected(&[(7, 0, record(b"a"))]);
    assert_rejected(&[(7, 1, record(b"b")), (7, 1, record(b"a"))]);
    assert_rejected(&[(7, 1, record(b"b")), (7, 1, record(b"b"))]);
    let delete = nezha_vlog::Command::delete(b"a").seal(7);
    assert_rejected(&[(
        7,
        1,
        delete
            .as_bytes()
            .slice(nezha_vlog::format::COMMAND_HEADER_LEN as usize..),
    )]);

    let older = AppliedState {
        applied: Some(id(2)),
        ..meta()
    };
    let staged = node.store.stage().unwrap().finish(older).unwrap();
    let result = node.store.install(&staged);
    assert!(
        matches!(result, Err(StoreError::InvalidSnapshot { .. })),
        "{result:?}"
    );
    assert_eq!(node.rows(), old_rows);
}

#[test]
fn empty_snapshot_can_be_installed() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node_before, _) = old_node(&fs, &engine);
    let staged = node_before.store.stage().unwrap().finish(meta()).unwrap();
    node_before.store.install(&staged).unwrap();
    drop(staged);
    assert!(node_before.rows().is_empty());
    drop(node_before);
    let node = Fixture::in_memory(&fs, &engine);
    assert!(node.rows().is_empty());
    let state = node.store.reader().index().state();
    assert_eq!(state.applied, Some(id(SNAPSHOT_AT)));
}

#[test]
fn corrupt_value_segment_is_reported() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node, _) = old_node(&fs, &engine);
    let new_rows = snapshot(1, 30);
    node.store
        .install(&stage(&node.store, &new_rows).unwrap())
        .unwrap();
    let super_version = node.store.reader().super_version();
    let (key, _) = new_rows.iter().find(|(_, (value, _))| value.len() > 100).unwrap();
    let entry = super_version.index().get(key).unwrap().unwrap();
    let ValueLocation::At(at) = entry.location else {
        panic!("{entry:?}")
    };
    let file = super_version
        .values()
        .get(at.segment)
        .unwrap()
        .path()
        .to_path_buf();
    assert!(fs.flip_bit(&file, at.offset + 80, 3));
    match super_version.read(&entry, key) {
        Err(StoreError::Corruption {
            file: named, offset, ..
        }) => assert_eq!((named, offset), (file, at.offset)),
        other => panic!("{other:?}"),
    }
}

/// The new store may use the same id for a segment with live values.
#[test]
fn a_gc_job_of_a_replaced_store_deletes_nothing() {
    let fs = CrashFs::new();
    let engine = Arc::new(MapEngine::default());
    let (node, _) = old_node(&fs, &engine);
    let replaced = node.store.reader().super_version();
    let new_rows = snapshot(1, 30);
    node.store
        .install(&stage(&node.store, &new_rows).unwrap())
        .unwrap();
    let segments = node.store.reader().index().live_bytes().into_keys().collect();
    assert!(!node.store.mark_obsolete(&replaced, segments).unwrap());
    drop(replaced);
    node.store.delete_obsolete_files().unwrap();
    assert_eq!(node.rows(), new_rows);
}
