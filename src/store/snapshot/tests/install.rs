//! Goal: an install has the state of the exported store, and refuses each truncated or changed snapshot.
//! Method: a small store with each kind of item; a file, golden bytes, each truncation and each changed byte.

use std::error::Error;
use std::io::{BufWriter, Seek, Write};

use bytes::Bytes;
use nezha_api::etcd::alarm_request::AlarmAction;
use nezha_api::etcd::{AlarmRequest, AlarmType};
use nezha_api::log::request::Request;
use nezha_api::log::{LeaseGrant, SetHistoryLimit};
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{Command, Payload};

use crate::index::{AppliedState, MapEngine, ScanRange};
use crate::snapshot::format::{FrameWriter, Item, SystemRecord};
use crate::tests::fixture::{Fixture, RocksBelow};
use crate::*;

fn empty() -> Fixture {
    Fixture::open(Arc::new(CrashFs::new()), Arc::new(MapEngine::default())).unwrap()
}

/// Adds a membership, history, a lease with a key, an inline value, an old value and an alarm.
fn filled(mut node: Fixture) -> Fixture {
    let limit = SetHistoryLimit {
        bytes_max: 1 << 20,
        clock_ms: 5,
        ..SetHistoryLimit::default()
    };
    let alarm = AlarmRequest {
        action: AlarmAction::Activate.into(),
        member_id: 2,
        alarm: AlarmType::Nospace.into(),
    };
    let commands = [
        command::request_of(command::Author::default(), Request::SetHistoryLimit(limit)),
        command::request_of(
            command::Author::default(),
            Request::LeaseGrant(LeaseGrant { id: -1, ttl: 60 }),
        ),
        command::put(
            command::Author::default(),
            "a".into(),
            "a value that is not inline".into(),
            -1,
            None,
        ),
        Command::put(b"b", b"old"),
        Command::put(b"b", b"new"),
        command::request_of(command::Author::default(), Request::Alarm(alarm)),
    ];
    node.append(1, Payload::Membership("members".into()));
    for (index, command) in (2..).zip(commands) {
        node.append(index, Payload::Command(command.seal(index)));
    }
    let entries = node.store.log().entries_without_values(1..node.last() + 1, 16);
    node.store
        .apply(entries.unwrap(), &ApplyContext::default())
        .unwrap();
    node
}

fn exported() -> Vec<u8> {
    let mut bytes = Vec::new();
    export(
        &filled(empty()).store.reader().super_version(),
        &mut bytes,
        |_| (),
    )
    .unwrap();
    bytes
}

/// Stages `bytes` in short pieces.
fn stage(store: &Store, bytes: &[u8]) -> Result<StagedSnapshot, Box<dyn Error>> {
    let mut incoming = store.begin_install()?;
    let written = bytes.chunks(7).try_for_each(|piece| incoming.write_all(piece));
    let finished = incoming.finish();
    assert!(written.is_ok() || finished.is_err(), "finished after {written:?}");
    written?;
    Ok(finished?)
}

fn refusal(bytes: &[u8]) -> String {
    stage(&empty().store, bytes).err().expect("accepted").to_string()
}

fn hash(store: &Store) -> [u8; 32] {
    let options = HashOptions {
        range: ScanRange::all(),
        applied_index: 0,
        wait_until: std::time::Instant::now(),
        keys_only: false,
        keys_max: 0,
        revision: 0,
        history_start: 1,
        system_start: Some(Bytes::new()),
    };
    store.hasher().hash(&options, &mut || true).unwrap().digest
}

#[test]
fn an_install_from_a_file_has_the_state_of_the_export() {
    let dir = tempfile::tempdir().unwrap();
    let rocks = |name| {
        Fixture::open(
            Arc::new(CrashFs::new()),
            Arc::new(RocksBelow(dir.path().join(name))),
        )
    };
    let (source, target) = (
        filled(rocks("source").unwrap()).store,
        rocks("target").unwrap().store,
    );
    let mut file = tempfile::tempfile().unwrap();
    export(&source.reader().super_version(), BufWriter::new(&file), |_| ()).unwrap();
    file.rewind().unwrap();
    let mut incoming = target.begin_install().unwrap();
    std::io::copy(&mut file, &mut incoming).unwrap();
    target.install(&incoming.finish().unwrap()).unwrap();

    assert_eq!(hash(&target), hash(&source));
    assert_eq!(hash(&target), hash(&filled(empty()).store), "the other engine");
    let state = AppliedState {
        installed_at: None,
        next_value_segment: index::FIRST_VALUE_SEGMENT,
        ..target.reader().index().state()
    };
    assert_eq!(state, source.reader().index().state());
    assert!(target.reader().system().alarms().has(AlarmType::Nospace));
    let keys = target.reader().index().with_view(|view| view.lease_keys(-1));
    assert_eq!(keys.unwrap().unwrap(), ["a"]);
}

/// A change of these bytes needs a new format version, except for a higher feature level.
#[test]
fn golden_bytes() {
    let hex = |line: &[u8]| line.iter().map(|byte| format!("{byte:02x}")).collect::<String>() + "\n";
    let text: String = exported().chunks(48).map(hex).collect();
    assert!(text == include_str!("golden.hex"), "{text}");
}

#[test]
fn each_truncation_and_each_changed_byte_is_refused() {
    let bytes = exported();
    assert!(stage(&empty().store, &bytes).is_ok());
    for at in 0..bytes.len() {
        assert_eq!(
            refusal(&bytes[..at]),
            format!("invalid snapshot: it is truncated after {at} bytes")
        );
        let mut changed = bytes.clone();
        changed[at] ^= 1 << (at % 8);
        let error = refusal(&changed);
        let expected = match at {
            0..8 => "not a snapshot",
            8..12 => "unsupported format version",
            _ => "(at offset ",
        };
        assert!(error.contains(expected), "byte {at}: {error}");
    }
    let error = refusal(&[&bytes[..], b"x"].concat());
    assert!(
        error.ends_with(&format!("bytes follow its end (at offset {})", bytes.len())),
        "{error}"
    );
}

#[test]
fn a_missing_frame_is_refused() {
    let bytes = exported();
    let number = |at: usize| u32::from_le_bytes(*bytes[at..].first_chunk().unwrap()) as usize;
    let frame_end = |start: usize| start + 16 + number(start) + number(start + 4);
    let second = frame_end(12);
    let error = refusal(&[&bytes[..second], &bytes[frame_end(second)..]].concat());
    assert_eq!(
        error,
        format!("invalid snapshot: checksum mismatch (at offset {second})")
    );
}

#[test]
fn items_that_this_build_cannot_use_are_refused() {
    let state = |feature_level| {
        let state = AppliedState {
            feature_level,
            ..AppliedState::default()
        };
        Item::State((&state).into())
    };
    let (key, value) = (vec![99], Vec::new());
    for (items, expected) in [
        (vec![], "the state must be its first item"),
        (vec![state(0), state(0)], "occur once"),
        (vec![state(99)], "needs feature level 99"),
        (
            vec![state(0), Item::Row(SystemRecord { key, value })],
            "invalid row",
        ),
    ] {
        let mut bytes = Vec::new();
        let mut frames = FrameWriter::start(&mut bytes).unwrap();
        items.iter().for_each(|item| frames.write(item, &[]).unwrap());
        frames.finish().unwrap();
        let error = refusal(&bytes);
        assert!(error.contains(expected), "{error}");
    }
}

/// Regression: twelve bytes made the receiver allocate 8 GiB.
#[test]
fn a_huge_frame_is_refused_before_it_is_buffered() {
    let lengths = [0xff; 8];
    let checksum = crc32fast::hash(&lengths).to_le_bytes();
    let error = refusal(&[&exported()[..12], &lengths, &checksum].concat());
    assert!(error.contains("frame too large"), "{error}");
}

/// Returns a snapshot with valid checksums that lacks some items.
fn without(is_omitted: fn(&Item) -> bool) -> Vec<u8> {
    let complete = exported();
    let mut bytes = Vec::new();
    let mut input = &complete[..];
    let mut reader = crate::snapshot::format::SnapshotFrames::default();
    let mut frames = FrameWriter::start(&mut bytes).unwrap();
    while let Some((item, record)) = reader.read(&mut input).unwrap() {
        if !is_omitted(&item) && !matches!(item, Item::End(())) {
            frames.write(&item, &record).unwrap();
        }
    }
    frames.finish().unwrap();
    bytes
}

#[test]
fn a_key_without_its_lease_is_refused() {
    let error = refusal(&without(|item| matches!(item, Item::Row(_))));
    assert!(error.contains("missing in its lease"), "{error}");
}

#[test]
fn a_snapshot_that_lacks_its_history_is_refused() {
    let error = refusal(&without(|item| matches!(item, Item::Change(_))));
    assert!(error.contains("but the sender has"), "{error}");
}
