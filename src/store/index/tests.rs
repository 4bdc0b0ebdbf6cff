//! Goal: both engines have the same content after the same log, the live bytes are always exact, and a crash
//! of RocksDB leaves an exact prefix of the commits.
//! Method: seeded logs of puts, deletes and preconditions, compared with a simple model. A copy of the open
//! directory simulates a crash.

use std::collections::BTreeMap;
use std::path::Path;

use nezha_vlog::{Command, Entry, Payload, RecordRef};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::apply_entries;
use crate::command::{self, WriteResult};
use crate::tests::model::{Model, ModelRow};

/// Returns the highest node id of a test membership: its first byte.
fn max_node_id(membership: &Bytes) -> u64 {
    membership.first().copied().map_or(0, u64::from)
}

fn run(index: &dyn Index, metas: &[Entry]) -> Vec<WriteResult> {
    let results = apply_entries(index, metas.to_vec(), &max_node_id).unwrap();
    let results = results.into_iter().map(Result::unwrap);
    let writes = results.filter(|result| !result.txn.operations.is_empty());
    writes.map(|result| WriteResult::from(&result)).collect()
}

fn id(index: u64) -> LogId {
    LogId {
        term: 1,
        node: 1,
        index,
    }
}

/// Generates a seeded log, with a few records per segment.
struct LogGen {
    rng: StdRng,
    next: u64,
    inline_max: usize,
    /// Estimated `mod_revision` of each key, so that some preconditions succeed.
    seen: Vec<u64>,
    /// Record and precondition of each generated write, for the model.
    writes: Vec<(RecordRef, Option<u64>)>,
}

impl LogGen {
    fn new(seed: u64, inline_max: usize) -> LogGen {
        LogGen {
            rng: StdRng::seed_from_u64(seed),
            next: 1,
            inline_max,
            seen: vec![0; 40],
            writes: Vec::new(),
        }
    }

    fn metas(&mut self, count: usize) -> Vec<Entry> {
        (0..count).map(|_| self.meta()).collect()
    }

    fn meta(&mut self) -> Entry {
        let log_id = LogId {
            term: 1 + self.next / 100,
            node: 1,
            index: self.next,
        };
        let payload = match self.rng.random_range(0..20) {
            0 => Payload::Blank,
            1 => Payload::Membership(Bytes::from(vec![self.rng.random_range(1..9)])),
            _ => Payload::Command(self.command()),
        };
        self.next += 1;
        Entry { log_id, payload }
    }

    fn command(&mut self) -> Command {
        let number = self.rng.random_range(0..self.seen.len());
        let value: Vec<u8> = vec![self.next as u8; self.rng.random_range(0..100)];
        let is_delete = self.rng.random_range(0..4) == 0;
        let precondition = match self.rng.random_range(0..6) {
            0 => Some(0),
            1 => Some(self.seen[number]),
            2 => Some(self.rng.random_range(1..self.next + 1)),
            _ => None,
        };
        self.seen[number] = self.next;
        let value_len = if is_delete { 0 } else { value.len() as u32 };
        let segment = SegmentId::new(1 + self.next / 16);
        let inline = !is_delete && value.len() <= self.inline_max;
        let record = RecordRef {
            is_delete,
            key: Bytes::from(format!("key-{number:03}")),
            value_ref: ValueRef {
                segment,
                offset: self.next * 1000,
                stored_len: value_len,
                original_len: value_len,
            },
            inline: inline.then(|| value.into()),
        };
        self.writes.push((record.clone(), precondition));
        let command = if is_delete {
            command::delete(command::Author::default(), &record.key, precondition)
        } else {
            command::put(
                command::Author::default(),
                record.key.clone(),
                Bytes::new(),
                0,
                precondition,
            )
        };
        Command::WithoutValues {
            request: command.request().to_vec().into(),
            records: vec![record; command.seal(1).records().count()],
        }
    }
}

/// Complete content of an index.
#[derive(Debug, PartialEq, Eq, Clone)]
struct Content {
    state: AppliedState,
    rows: Vec<(Bytes, IndexEntry)>,
    live: BTreeMap<SegmentId, u64>,
}

fn content(index: &dyn Index) -> Content {
    let mut state = None;
    let mut rows = Vec::new();
    index
        .scan(&ScanRange::all(), &mut |item| {
            match item {
                ScanItem::Applied(applied) => assert!(state.replace(*applied).is_none() && rows.is_empty()),
                ScanItem::Row { key, entry } => rows.push((key, entry)),
            }
            ControlFlow::Continue(())
        })
        .unwrap();
    let state = state.expect("a scan starts with the applied state");
    assert_eq!(state, index.state());
    Content {
        state,
        rows,
        live: index.live_bytes(),
    }
}

/// Asserts that the counts of `content` match its rows.
fn assert_exact_counts(content: &Content) {
    let mut live = BTreeMap::new();
    for (key, entry) in &content.rows {
        if let ValueLocation::At(at) = &entry.location {
            *live.entry(at.segment).or_insert(0) += record_len(key.len(), at.stored_len as usize);
        }
    }
    assert_eq!(content.live, live);
    assert_eq!(content.state.keys, content.rows.len() as u64);
    assert_eq!(
        content.state.live_bytes,
        content
            .rows
            .iter()
            .map(|(key, entry)| entry.record_len(key))
            .sum::<u64>()
    );
}

impl Model {
    /// Applies the writes that `log` has generated since the last call. The index knows only the lengths of
    /// their values.
    fn run(&mut self, log: &mut LogGen) -> Vec<WriteResult> {
        let write = |(record, required): (RecordRef, _)| {
            let value = vec![0; record.value_ref.original_len as usize].into();
            self.write(record.key, (!record.is_delete).then_some(value), required)
        };
        log.writes.drain(..).map(write).collect()
    }

    fn assert_same(&self, content: &Content) {
        let rows = content.rows.iter().map(|(key, entry)| {
            (
                key.clone(),
                ModelRow::of(entry, vec![0; entry.original_len()].into()),
            )
        });
        assert!(rows.eq(self.rows.clone()));
    }
}

fn small_rocks() -> RocksOptions {
    // Small enough for flushes and compactions within one test.
    RocksOptions {
        write_buffer_bytes: 64 << 10,
        write_buffers_merged: 2,
        table_bytes: 1 << 20,
        ..RocksOptions::default()
    }
}

fn open(dir: &Path) -> RocksIndex {
    RocksIndex::open(dir, &small_rocks()).unwrap()
}

#[test]
fn both_engines_match_the_model() {
    for seed in 0..20 {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let options = match seed % 2 {
            0 => small_rocks(),
            // Without cache and filters.
            _ => RocksOptions {
                block_cache_bytes: 0,
                bloom_bits_per_key: 0.0,
                ..small_rocks()
            },
        };
        let rocks = RocksIndex::open(dir.path(), &options).unwrap();
        let map = MapIndex::new();
        let mut model = Model::new();
        let mut log = LogGen::new(seed, 50);
        for step in 0..60 {
            let count = log.rng.random_range(1..30);
            let metas = log.metas(count);
            let outcomes = model.run(&mut log);
            assert_eq!(run(&rocks, &metas), outcomes, "step {step}");
            assert_eq!(run(&map, &metas), outcomes, "step {step}");
            if step % 10 == 9 {
                let content = content(&map);
                model.assert_same(&content);
                assert_exact_counts(&content);
                assert_eq!(self::content(&rocks), content);
                assert_eq!(rocks.flush().unwrap(), content.state.applied);
            }
        }
    }
}

#[test]
fn batching_and_inline_values_are_invisible_to_clients() {
    let visible = |content: Content| {
        let rows = content.rows.into_iter().map(|(key, entry)| {
            (
                key.clone(),
                entry.create_revision,
                entry.mod_revision,
                entry.version,
                entry.record_len(&key),
            )
        });
        (content.state, rows.collect::<Vec<_>>())
    };
    for seed in 100..110 {
        println!("seed {seed}");
        let (small, large) = (MapIndex::new(), MapIndex::new());
        let (mut a, mut b) = (LogGen::new(seed, 0), LogGen::new(seed, 1000));
        let one_by_one: Vec<_> = (0..500).flat_map(|_| run(&small, &[a.meta()])).collect();
        let at_once = run(&large, &b.metas(500));
        assert_eq!(one_by_one, at_once);
        assert_eq!(visible(content(&small)), visible(content(&large)));
        assert!(large.live_bytes().is_empty(), "inline values have no segment");
    }
}

#[test]
fn rocksdb_crash_leaves_an_exact_prefix() {
    let mut lost = 0;
    for seed in 0..12 {
        println!("seed {seed}");
        let dir = tempfile::tempdir().unwrap();
        let rocks = open(&dir.path().join("live"));
        let map = MapIndex::new();
        let mut log = LogGen::new(seed, 20);
        let mut history = BTreeMap::from([(None, content(&map))]);
        let mut metas = Vec::new();
        for _ in 0..300 {
            let count = log.rng.random_range(1..20);
            let batch = log.metas(count);
            run(&rocks, &batch);
            run(&map, &batch);
            metas.extend(batch);
            let content = content(&map);
            history.insert(content.state.applied.map(|id| id.index), content);
            if log.rng.random_range(0..60) == 0 {
                rocks.flush().unwrap();
            }
        }
        let flushed = rocks.flushed();
        let crashed = dir.path().join("crashed");
        copy_dir(&dir.path().join("live"), &crashed);
        let reopened = open(&crashed);
        let found = content(&reopened);
        let applied = found.state.applied;
        assert_eq!(
            Some(&found),
            history.get(&applied.map(|id| id.index)),
            "not the state after a batch"
        );
        assert!(
            applied.map(|id| id.index) >= flushed.map(|id| id.index),
            "{applied:?} < flushed {flushed:?}"
        );
        assert_eq!(reopened.flushed(), applied);
        assert_exact_counts(&found);
        lost += u64::from(applied != map.state().applied);
        metas.retain(|meta| applied.is_none_or(|applied| meta.log_id.index > applied.index));
        run(&reopened, &metas);
        assert_eq!(content(&reopened), content(&map));
        // A crash runs no destructor.
        std::mem::forget(rocks);
    }
    assert!(lost > 0, "no crash lost a commit, so the test checked nothing");
}

/// Copies the directory of an open RocksDB. Retries if its files change during the copy.
fn copy_dir(from: &Path, to: &Path) {
    let listing = || {
        let files = std::fs::read_dir(from).unwrap().map(|entry| entry.unwrap());
        let mut files: Vec<_> = files
            .map(|file| (file.file_name(), file.metadata().ok().map(|m| m.len())))
            .collect();
        files.sort();
        files
    };
    loop {
        let before = listing();
        let _ = std::fs::remove_dir_all(to);
        std::fs::create_dir_all(to).unwrap();
        let copied = before
            .iter()
            .all(|(name, _)| std::fs::copy(from.join(name), to.join(name)).is_ok());
        if copied && listing() == before {
            return;
        }
    }
}

#[test]
fn map_engine_crash_restores_the_last_flush() {
    let map = MapIndex::new();
    let mut log = LogGen::new(1, 20);
    run(&map, &log.metas(50));
    let flushed = content(&map);
    assert_eq!(map.flush().unwrap(), Some(flushed.state.applied.unwrap()));
    run(&map, &log.metas(50));
    map.crash();
    assert_eq!(content(&map), flushed);
    assert_eq!(map.flushed(), flushed.state.applied);
}

#[test]
fn both_engines_scan_equally() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = open(dir.path());
    let map = MapIndex::new();
    // Keys next to the bounds of the ranges, and keys that start with the prefix bytes of meta records.
    let keys: [&[u8]; 9] = [
        b"\x00",
        b"\x00L",
        b"\x01",
        b"a",
        b"a\x00",
        b"a\x00\x00",
        b"b",
        b"\xff",
        b"\xff\xff",
    ];
    let put = |(at, key): (usize, &&[u8])| Entry {
        log_id: id(at as u64 + 1),
        payload: Payload::Command(Command::WithoutValues {
            request: Bytes::new(),
            records: vec![RecordRef {
                is_delete: false,
                key: Bytes::copy_from_slice(key),
                value_ref: ValueRef {
                    segment: SegmentId::new(1),
                    offset: at as u64,
                    stored_len: 7,
                    original_len: 7,
                },
                inline: None,
            }],
        }),
    };
    let metas: Vec<Entry> = keys.iter().enumerate().map(put).collect();
    for index in [&rocks as &dyn Index, &map] {
        run(index, &metas);
    }
    let mut bounds = vec![Bound::Unbounded];
    for key in keys {
        let key = Bytes::copy_from_slice(key);
        bounds.extend([Bound::Included(key.clone()), Bound::Excluded(key)]);
    }
    let scan = |index: &dyn Index, range: &ScanRange, limit: usize| {
        let mut items = Vec::new();
        let mut visit = |item| {
            items.push(item);
            if items.len() > limit {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        };
        index.scan(range, &mut visit).unwrap();
        items
    };
    for start in &bounds {
        for end in &bounds {
            for reverse in [false, true] {
                for limit in [0, 2, 100] {
                    let range = ScanRange {
                        start: start.clone(),
                        end: end.clone(),
                        reverse,
                    };
                    assert_eq!(
                        scan(&rocks, &range, limit),
                        scan(&map, &range, limit),
                        "{range:?} limit {limit}"
                    );
                }
            }
        }
    }
}

#[test]
fn scan_is_consistent_during_writes() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = open(dir.path());
    let mut log = LogGen::new(5, 20);
    run(&rocks, &log.metas(200));
    let before = content(&rocks);
    let mut rows = Vec::new();
    rocks
        .scan(&ScanRange::all(), &mut |item| {
            match item {
                ScanItem::Applied(state) => assert_eq!(*state, before.state),
                ScanItem::Row { key, entry } => rows.push((key, entry)),
            }
            run(&rocks, &log.metas(10));
            ControlFlow::Continue(())
        })
        .unwrap();
    assert_eq!(rows, before.rows);
    assert_ne!(content(&rocks), before);
}

#[test]
fn membership_and_max_node_id_are_durable() {
    let dir = tempfile::tempdir().unwrap();
    let index = open(dir.path());
    let membership = |index, bytes: &'static [u8]| Entry {
        log_id: id(index),
        payload: Payload::Membership(Bytes::from_static(bytes)),
    };
    run(&index, &[membership(1, &[7]), membership(2, &[3])]);
    index.flush().unwrap();
    drop(index);
    let state = open(dir.path()).state();
    assert_eq!(state.applied, Some(id(2)));
    assert_eq!(
        (state.membership_log_id, &state.membership[..]),
        (Some(id(2)), &[3][..])
    );
    assert_eq!(
        state.max_node_id, 7,
        "the highest node id remains after the member is removed"
    );
    assert_eq!(state.next_value_segment, FIRST_VALUE_SEGMENT);
}

#[test]
fn entries_out_of_order_are_rejected() {
    let map = MapIndex::new();
    let blank = |index| Entry {
        log_id: id(index),
        payload: Payload::Blank,
    };
    run(&map, &[blank(5)]);
    for metas in [vec![blank(5)], vec![blank(4)], vec![blank(6), blank(6)]] {
        let error = apply_entries(&map, metas, &max_node_id).unwrap_err();
        assert!(matches!(error, IndexError::OutOfOrder { .. }), "{error}");
        assert_eq!(map.state().applied, Some(id(5)));
    }
}

#[test]
fn read_only_index_changes_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let index = open(dir.path());
    let mut log = LogGen::new(5, 20);
    run(&index, &log.metas(200));
    index.flush().unwrap();
    let before = content(&index);
    drop(index);
    let listing = || {
        let mut files: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .map(|path| (path.clone(), std::fs::read(path).unwrap()))
            .collect();
        files.sort();
        files
    };
    let files = listing();
    let index = RocksIndex::open_read_only(dir.path(), &small_rocks()).unwrap();
    assert_eq!(content(&index), before);
    let error = apply_entries(&index, log.metas(1), &max_node_id).unwrap_err();
    assert!(matches!(error, IndexError::Engine { .. }), "{error}");
    drop(index);
    assert_eq!(listing(), files);
}

#[test]
fn the_format_is_checked() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(dir.path()));
    let put = |key: &[u8], value: &[u8]| {
        let db = rocksdb::DB::open_default(dir.path()).unwrap();
        db.put(key, value).unwrap();
    };
    // Regression: the state of another version was reported as corruption.
    put(b"\x00S", b"another layout");
    put(b"\x00F", b"NZHAIDX\0\x07\0\0\0");
    let error = RocksIndex::open(dir.path(), &small_rocks()).err().unwrap();
    assert!(
        matches!(
            error,
            IndexError::UnknownFormat {
                found: 7,
                supported: 6,
                ..
            }
        ),
        "{error}"
    );
    put(b"\x00F", b"something else");
    let error = RocksIndex::open(dir.path(), &small_rocks()).err().unwrap();
    assert!(matches!(error, IndexError::Corruption { .. }), "{error}");

    let other = tempfile::tempdir().unwrap();
    rocksdb::DB::open_default(other.path())
        .unwrap()
        .put(b"x", b"y")
        .unwrap();
    let error = RocksIndex::open(other.path(), &small_rocks()).err().unwrap();
    assert!(matches!(error, IndexError::Corruption { .. }), "{error}");
}

#[test]
fn corrupt_table_file_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let index = open(dir.path());
    let mut log = LogGen::new(5, 20);
    run(&index, &log.metas(300));
    index.flush().unwrap();
    drop(index);
    let table = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .find(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    bytes[100] ^= 1;
    std::fs::write(&table, bytes).unwrap();
    let error = RocksIndex::open(dir.path(), &small_rocks()).err().or_else(|| {
        let index = RocksIndex::open(dir.path(), &small_rocks()).unwrap();
        index
            .scan(&ScanRange::all(), &mut |_| ControlFlow::Continue(()))
            .err()
    });
    match error.expect("corruption was not detected") {
        IndexError::Corruption { file, .. } => assert_eq!(file, table),
        other => panic!("{other}"),
    }
}
