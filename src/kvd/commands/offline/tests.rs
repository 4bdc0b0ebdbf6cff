//! Goal: a check finds each injected fault with file and offset, reports no problems otherwise, and changes
//! nothing.
//! Method: a real directory with log, value segments and RocksDB; one fault at a time.

mod obsolete;

use std::collections::BTreeMap;
use std::fs;

use bytes::Bytes;
use nezha_vlog::{Command, Entry, LogId, Payload, RecordRef, SegmentId, ValueRef, Vote, encode_record};

use super::*;
use nezha_store::apply_entries;
use nezha_store::index::{IndexEntry, MapEngine, RocksEngine, ValueLocation, WriteSet};
use nezha_store::{Store, StoreOptions, export};

fn id(index: u64) -> LogId {
    LogId {
        term: 1,
        node: 1,
        index,
    }
}

fn options() -> StoreOptions {
    let log = nezha_vlog::Options::default().with_segment_bytes(4 << 10);
    StoreOptions {
        inline_value_max: 16,
        log,
        ..StoreOptions::default()
    }
}

/// Installs a snapshot with 20 keys at log index 100.
fn install_snapshot(store: &Store) {
    let dir = tempfile::tempdir().unwrap();
    let data = Arc::new(DataDir::open(dir.path()).unwrap());
    let (source, ..) = Store::open(data, Arc::new(MapEngine::default()), options()).unwrap();
    let mut set = unchanged(source.reader().index().as_ref());
    set.state.applied = Some(id(100));
    set.state.revision = 50;
    for number in 0..20u8 {
        let entry = IndexEntry {
            location: ValueLocation::Inline(vec![number; 10 * usize::from(number)].into()),
            create_revision: 1,
            mod_revision: 50,
            version: 1,
            lease: 0,
            deadline_ms: 0,
            log_index: 50,
        };
        set.entries.push((format!("a-{number:02}").into(), Some(entry)));
    }
    source.reader().index().commit(set).unwrap();
    let mut incoming = store.begin_install().unwrap();
    export(&source.reader().super_version(), &mut incoming, |_| ()).unwrap();
    store.install(&incoming.finish().unwrap()).unwrap();
}

/// A data directory with keys from a snapshot (in value segments), then keys in several log segments, some
/// inline, some overwritten or deleted.
struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        data.create_identity(
            &Identity {
                cluster_id: 0xc,
                node_id: 2,
                incarnation: 5,
                name: "n2".to_owned(),
            },
            "",
        )
        .unwrap();
        let engine = Arc::new(RocksEngine::new(&RocksOptions::default()));
        let (store, mut writer, _) = Store::open(Arc::new(data), engine, options()).unwrap();
        let log = store.log();
        let vote = Vote {
            term: 1,
            node: 1,
            committed: true,
        };
        log.save_vote(vote, Box::new(|done| done.unwrap())).unwrap();
        install_snapshot(&store);
        log.purge(id(100), Box::new(|done| done.unwrap())).unwrap();
        for index in 101..140u64 {
            let key = format!("b-{:02}", index % 15);
            let command = match index % 7 {
                _ if index == 101 => nezha_store::command::put(
                    nezha_store::command::Author::default(),
                    key.into(),
                    Bytes::new(),
                    0,
                    Some(0),
                ),
                0 => Command::delete(key.as_bytes()),
                _ => Command::put(key.as_bytes(), &vec![index as u8; 9 * (index as usize % 40)]),
            };
            let entry = Entry {
                log_id: id(index),
                payload: Payload::Command(command.seal(index)),
            };
            log.append(vec![entry], Box::new(|done| done.unwrap())).unwrap();
            while writer.step().unwrap().is_some() {}
        }
        apply_entries(
            store.reader().index().as_ref(),
            log.entries_without_values(101..140, 16).unwrap(),
            &|_| 0,
        )
        .unwrap();
        store.flush().unwrap();
        store.delete_obsolete_files().unwrap();
        assert!(log.segments().len() > 2);
        Fixture { dir }
    }

    fn path(&self) -> &Path {
        self.dir.path()
    }

    fn check(&self) -> CheckReport {
        check(self.path()).unwrap()
    }

    /// Changes the index directly.
    fn change(&self, change: impl FnOnce(&dyn Index) -> WriteSet) {
        let dir = self.path().join("store-2/index");
        let index = RocksIndex::open(&dir, &RocksOptions::default()).unwrap();
        let set = change(&index);
        index.commit(set).unwrap();
        index.flush().unwrap();
    }

    fn flip(&self, file: &Path, offset: u64) {
        let mut bytes = fs::read(file).unwrap();
        bytes[offset as usize] ^= 0x10;
        fs::write(file, bytes).unwrap();
    }

    /// Returns a key whose value is in a log segment or in a value segment, with its file.
    fn find_value(&self, in_log: bool) -> (Bytes, IndexEntry, ValueRef, PathBuf) {
        let stopped = StoppedNode::open(self.path()).unwrap();
        let mut found = None;
        let mut visit = |item| {
            if let nezha_store::index::ScanItem::Row { key, entry } = item
                && let ValueLocation::At(at) = entry.location
                && at.segment.is_log() == in_log
                && at.stored_len > 50
            {
                found = Some((key, entry, at));
                return std::ops::ControlFlow::Break(());
            }
            std::ops::ControlFlow::Continue(())
        };
        stopped
            .index
            .scan(&nezha_store::index::ScanRange::all(), &mut visit)
            .unwrap();
        let (key, entry, at) = found.unwrap();
        let file = if in_log {
            nezha_vlog::format::segment_path(&stopped.data.log_dir(), at.segment)
        } else {
            stopped.values.get(at.segment).unwrap().path().to_path_buf()
        };
        (key, entry, at, file)
    }

    fn listing(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        let mut dirs = vec![self.path().to_path_buf()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(dir).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    dirs.push(path)
                } else {
                    drop(files.insert(path.clone(), fs::read(path).unwrap()))
                }
            }
        }
        files
    }
}

fn unchanged(index: &dyn Index) -> WriteSet {
    WriteSet {
        state: index.state(),
        ..WriteSet::default()
    }
}

#[test]
fn an_intact_directory_passes_and_is_not_changed() {
    let fixture = Fixture::new();
    let before = fixture.listing();
    let report = fixture.check();
    println!("{report}");
    assert!(report.is_sound(), "{report}");
    assert_eq!((report.node_id, report.name.as_str(), report.store), (2, "n2", 2));
    assert!(report.log.segments > 2 && report.log.records == 39, "{report}");
    assert!(
        report.values.segments == 1 && report.values.records > 10,
        "{report}"
    );
    assert!(report.index.inline > 0 && report.index.live_bytes_log > 0 && report.index.live_bytes_values > 0);
    assert!(report.to_string().ends_with("no problems"));
    assert!(
        serde_json::to_string(&report)
            .unwrap()
            .contains("\"problems\":[]")
    );
    for format in [DumpFormat::Text, DumpFormat::JsonLines] {
        let mut out = Vec::new();
        dump(fixture.path(), format, &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(
            text.contains("login_revision: 0, tag: None, time_ms: 0 }, Txn("),
            "{text}"
        );
        // 39 records in the log, those of the snapshot that are not inline, and the index entries.
        assert!(text.lines().count() > 39 + 18 + 20);
        if format == DumpFormat::JsonLines {
            assert!(
                text.lines()
                    .all(|line| serde_json::from_str::<serde_json::Value>(line).is_ok())
            );
        }
    }
    assert_eq!(fixture.listing(), before);
}

#[test]
fn rows_of_the_system_table_are_checked_and_printed() {
    let fixture = Fixture::new();
    let lease = |id: u8, value: &'static [u8]| (vec![2, 0, 0, 0, 0, 0, 0, 0, id].into(), Some(value.into()));
    fixture.change(|index| WriteSet {
        system: vec![lease(7, b"\x08\x3c"), lease(8, b"\x08")].into(),
        ..unchanged(index)
    });
    let report = fixture.check();
    assert_eq!(
        (report.system["leases"], report.problems_total),
        (1, 1),
        "{report}"
    );
    for (format, row) in [
        (DumpFormat::Text, "system: leases 7: Lease { ttl: 60,"),
        (
            DumpFormat::JsonLines,
            r#"{"item":"row","table":"leases","key":"7","#,
        ),
    ] {
        let mut out = Vec::new();
        dump(fixture.path(), format, &mut out).unwrap();
        let text = String::from_utf8(out).unwrap();
        assert!(text.contains(row) && text.contains("invalid row"), "{text}");
    }
}

#[test]
fn wrong_live_bytes_are_found() {
    let fixture = Fixture::new();
    let (_, _, at, _) = fixture.find_value(true);
    fixture.change(|index| WriteSet {
        live_delta: BTreeMap::from([(at.segment, 1)]),
        ..unchanged(index)
    });
    let report = fixture.check();
    assert_eq!(report.problems_total, 1, "{report}");
    let reason = &report.problems[0].reason;
    assert!(
        reason.contains(&format!("live bytes in {}", at.segment)),
        "{reason}"
    );
}

#[test]
fn wrong_totals_are_found() {
    let fixture = Fixture::new();
    fixture.change(|index| {
        let mut set = unchanged(index);
        set.state.keys += 1;
        set.state.live_bytes -= 1;
        set
    });
    let report = fixture.check();
    assert_eq!(report.problems_total, 2, "{report}");
}

#[test]
fn a_wrong_value_ref_is_found() {
    for in_log in [true, false] {
        let fixture = Fixture::new();
        let (key, entry, at, file) = fixture.find_value(in_log);
        for wrong in [
            ValueRef {
                offset: at.offset + 1,
                ..at
            },
            ValueRef {
                offset: at.offset + 1_000_000,
                ..at
            },
            ValueRef { offset: 0, ..at },
        ] {
            let moved = IndexEntry {
                location: ValueLocation::At(wrong),
                ..entry.clone()
            };
            fixture.change(|index| WriteSet {
                entries: vec![(key.clone(), Some(moved))].into(),
                ..unchanged(index)
            });
            let report = fixture.check();
            assert_eq!(report.problems_total, 1, "{report}");
            assert_eq!(
                (&report.problems[0].file, report.problems[0].offset),
                (&file, wrong.offset),
                "{report}"
            );
            assert!(
                report.problems[0]
                    .reason
                    .contains(&key.escape_ascii().to_string()),
                "{report}"
            );
        }
        let changed = IndexEntry {
            log_index: entry.log_index + 1,
            ..entry
        };
        fixture.change(|index| WriteSet {
            entries: vec![(key, Some(changed))].into(),
            ..unchanged(index)
        });
        assert_eq!(fixture.check().problems_total, 1);
    }
}

#[test]
fn a_value_ref_to_a_missing_segment_is_found() {
    let fixture = Fixture::new();
    let (key, entry, at, _) = fixture.find_value(true);
    let moved = IndexEntry {
        location: ValueLocation::At(ValueRef {
            segment: SegmentId::new(77),
            ..at
        }),
        ..entry
    };
    fixture.change(|index| WriteSet {
        entries: vec![(key, Some(moved))].into(),
        ..unchanged(index)
    });
    let report = fixture.check();
    assert!(
        report
            .problems
            .iter()
            .any(|p| p.reason.contains("missing segment")),
        "{report}"
    );
}

#[test]
fn a_flipped_bit_in_a_value_is_named_by_file_and_offset() {
    for in_log in [true, false] {
        let fixture = Fixture::new();
        let (_, _, at, file) = fixture.find_value(in_log);
        fixture.flip(&file, at.offset + 60);
        let report = fixture.check();
        assert!(!report.is_sound());
        let named = report
            .problems
            .iter()
            .any(|p| p.file == file && p.offset == at.offset);
        assert!(named, "{} at {} not named: {report}", file.display(), at.offset);
        let mut out = Vec::new();
        dump(fixture.path(), DumpFormat::Text, &mut out).unwrap();
        assert!(String::from_utf8(out).unwrap().contains("CORRUPTION"));
    }
}

#[test]
fn an_index_ahead_of_its_log_is_found() {
    let fixture = Fixture::new();
    fixture.change(|index| {
        let mut set = unchanged(index);
        set.state.applied = Some(id(1000));
        set
    });
    let report = fixture.check();
    assert_eq!(report.problems_total, 1, "{report}");
    assert!(report.problems[0].reason.contains("(I3)"), "{report}");
}

#[test]
fn a_corrupt_index_table_is_found() {
    let fixture = Fixture::new();
    let dir = fixture.path().join("store-2/index");
    let tables = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().path());
    let tables: Vec<_> = tables
        .filter(|path| path.extension().is_some_and(|ext| ext == "sst"))
        .collect();
    for table in &tables {
        fixture.flip(table, 40);
    }
    let problems = match check(fixture.path()) {
        Ok(report) => report.problems,
        Err(OfflineError::Index(IndexError::Corruption { file, offset, reason })) => {
            vec![Problem { file, offset, reason }]
        }
        Err(other) => panic!("{other}"),
    };
    assert!(
        problems.iter().any(|problem| tables.contains(&problem.file)),
        "{problems:?}"
    );
}

#[test]
fn directories_without_a_stopped_node_are_rejected() {
    let empty = tempfile::tempdir().unwrap();
    assert!(matches!(check(empty.path()), Err(OfflineError::NoNode { .. })));
    assert!(matches!(
        check(&empty.path().join("nowhere")),
        Err(OfflineError::DataDir(DataDirError::Io { .. }))
    ));
    let fixture = Fixture::new();
    let running = DataDir::open(fixture.path()).unwrap();
    let error = check(fixture.path()).unwrap_err();
    assert!(
        matches!(error, OfflineError::DataDir(DataDirError::Locked { .. })),
        "{error}"
    );
    drop(running);
    fs::remove_file(fixture.path().join("CURRENT")).unwrap();
    assert!(matches!(check(fixture.path()), Err(OfflineError::NoNode { .. })));
}

#[test]
fn a_torn_tail_is_not_corruption_but_a_value_ref_into_it_is() {
    let fixture = Fixture::new();
    let log = fixture.path().join("log");
    let newest = fs::read_dir(&log)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .max()
        .unwrap();
    let mut bytes = fs::read(&newest).unwrap();
    let record = encode_record(139, b"b-04", &[7; 60]);
    // An unfinished group, whose first sector is lost, with a complete record in it.
    let offset = (bytes.len() + 1).next_multiple_of(512);
    bytes.resize(offset, 0);
    bytes.extend_from_slice(&record);
    fs::write(&newest, bytes).unwrap();
    let report = fixture.check();
    assert!(report.is_sound() && report.log.torn_bytes > 0, "{report}");
    let segment = nezha_vlog::format::parse_segment_name(newest.file_name().unwrap()).unwrap();
    fixture.change(|index| {
        let at = ValueRef {
            segment,
            offset: offset as u64,
            stored_len: 60,
            original_len: 60,
        };
        let entry = Entry {
            log_id: id(140),
            payload: Payload::Command(Command::WithoutValues {
                request: Bytes::new(),
                records: vec![RecordRef {
                    is_delete: false,
                    key: Bytes::from_static(b"b-04"),
                    value_ref: at,
                    inline: None,
                }],
            }),
        };
        apply_entries(index, vec![entry], &|_| 0).unwrap();
        unchanged(index)
    });
    let report = fixture.check();
    assert!(
        report
            .problems
            .iter()
            .any(|p| p.reason.contains("beyond the valid data")),
        "{report}"
    );
    assert!(
        report.problems.iter().any(|p| p.reason.contains("(I3)")),
        "{report}"
    );
}
