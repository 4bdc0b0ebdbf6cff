//! Goal: compression is invisible to readers and hashes, records keep their bytes wherever they are copied,
//! and a value that cannot be decompressed counts as corruption.
//! Method: nodes without Raft apply the same writes in each stored form.

use std::io::{Write, sink};
use std::ops::ControlFlow::Continue;

use bytes::Bytes;
use nezha_api::log::request::Request;
use nezha_api::log::{RaiseFeatureLevel, SetHistoryLimit};
use nezha_vlog::format::COMMAND_HEADER_LEN;
use nezha_vlog::fs::CrashFs;
use nezha_vlog::{Codec, Command, NONBLOCKING_BYTES_MAX};

use super::corruption::flip_at;
use super::fixture::Fixture;
use super::hash::options_at;
use super::repair::{fetch_from, repair_all, scrub_node, snapshot};
use crate::gc::rewrite;
use crate::gc::tests::{inputs, job};
use crate::index::feature_level;
use crate::*;

fn empty(fs: &CrashFs) -> Fixture {
    Fixture::in_memory(fs, &Arc::default())
}

fn value(number: usize) -> Vec<u8> {
    format!("value {number};").repeat(200).into_bytes()
}

/// Creates a node with the keys 0 to 9, whose current and past values are in the log and in value segments.
fn filled(fs: &CrashFs, codec: Option<Codec>) -> Fixture {
    let mut node = empty(fs);
    node.request(Request::RaiseFeatureLevel(RaiseFeatureLevel {
        level: feature_level::COMPRESSION,
        membership_index: 0,
    }));
    node.request(Request::SetHistoryLimit(SetHistoryLimit {
        bytes_max: 1 << 30,
        clock_ms: 1,
        ..SetHistoryLimit::default()
    }));
    for number in 0..205 {
        let put = Command::put((number % 10).to_string().as_bytes(), &value(number));
        node.command(codec.into_iter().fold(put, Command::compress));
    }
    node.command(Command::put(b"gone", b"soon"));
    node.command(Command::delete(b"gone"));
    node.apply();
    node.purge();
    let copied = rewrite(&node.store, &job(inputs(&node), 1), 1, &mut |_| Continue(())).unwrap();
    assert!(copied.records > 0);
    node.store.delete_obsolete_files().unwrap();
    node
}

#[test]
fn values_sizes_and_hashes_do_not_depend_on_the_stored_form() {
    let seen = |node: &Fixture| {
        let super_version = node.store.reader().super_version();
        (
            node.rows(),
            super_version.index().state().original_bytes(),
            node.store.hasher().hash(&options_at(0), &mut || true).unwrap(),
            export_with_hash(&super_version, sink(), |_| {}, &|| false).unwrap(),
        )
    };
    let expected = seen(&filled(&CrashFs::new(), None));
    assert_eq!(expected.0[&b"4"[..]].0, value(204));
    // Backups contain this hash, so it must never change.
    assert_eq!(
        format!("{:x}", expected.3),
        "0c4d90c6858d94e8dfa0ee33bab026c54676d431b43812ecf9a0fc0ac28e6794c1c4e8b5"
    );
    for codec in [Codec::Lz4, Codec::Zstd] {
        let node = filled(&CrashFs::new(), Some(codec));
        assert!(seen(&node) == expected, "{codec:?}");
        let state = node.store.reader().index().state();
        assert!(state.live_bytes < state.original_bytes() / 10, "{state:?}");

        // All these values are small enough to inline once they are compressed.
        let options = StoreOptions {
            inline_value_max: 128,
            ..super::fixture::options()
        };
        let engine = Arc::new(index::MapEngine::default());
        let follower = Fixture::open_with(Arc::new(CrashFs::new()), engine, options).unwrap();
        let mut incoming = follower.store.begin_install().unwrap();
        incoming.write_all(&snapshot(&node)).unwrap();
        follower.store.install(&incoming.finish().unwrap()).unwrap();
        assert!(
            seen(&follower) == expected && snapshot(&follower) == snapshot(&node),
            "{codec:?}"
        );
    }
}

#[test]
fn a_flipped_bit_in_a_compressed_record_is_repaired_with_the_same_bytes() {
    let other = filled(&CrashFs::new(), Some(Codec::Lz4));
    // In the codec, the original length, the stored length and the value.
    for skip in [4, 5, 20, 30] {
        let fs = CrashFs::new();
        let mut node = filled(&fs, Some(Codec::Lz4));
        flip_at(&fs, &node, b"3", skip);
        assert_eq!(scrub_node(&node), 1, "byte {skip}");
        repair_all(&mut node, fetch_from(&other));
        assert_eq!(scrub_node(&node), 0, "byte {skip}");
        assert!(snapshot(&node) == snapshot(&other), "byte {skip}");
    }
}

#[test]
fn a_value_that_cannot_be_decompressed_is_corrupt_until_it_is_overwritten() {
    // The record states one byte more than it yields, under a valid checksum.
    let put = Command::put(b"key", &[7; 1000]).compress(Codec::Lz4).seal(1);
    let mut bytes = put.as_bytes().to_vec();
    let record = &mut bytes[COMMAND_HEADER_LEN as usize..];
    record[4] += 1 << 5;
    let checksum = crc32fast::hash(&record[4..]);
    record[..4].copy_from_slice(&checksum.to_le_bytes());
    let command = Command::from_bytes(bytes.into()).unwrap();
    let [mut node, other] = [(); 2].map(|()| {
        let mut node = empty(&CrashFs::new());
        node.command(command.clone());
        node.apply();
        node
    });

    let super_version = node.store.reader().super_version();
    let entry = super_version.index().get(b"key").unwrap().unwrap();
    assert_eq!(super_version.try_read(&entry, b"key").unwrap(), None);
    let mut scan = ValueReader::new(super_version.clone());
    scan.push("key".into(), entry.clone());
    scan.submit();
    for error in [
        super_version.read(&entry, b"key").unwrap_err(),
        scan.pop_value().unwrap_err(),
    ] {
        assert!(matches!(error, StoreError::Corruption { .. }), "{error}");
        assert!(error.to_string().contains("original 1001 bytes"), "{error}");
    }
    drop((scan, super_version));

    repair_all(&mut node, fetch_from(&other));
    assert!(
        node.store.reader().marks().is_corrupt(),
        "no member has an intact copy"
    );
    node.put(b"key", b"new");
    repair_all(&mut node, fetch_from(&other));
    assert!(!node.store.reader().marks().is_corrupt());
}

#[test]
fn only_small_values_are_decompressed_without_blocking() {
    let mut node = empty(&CrashFs::new());
    for len in [NONBLOCKING_BYTES_MAX, NONBLOCKING_BYTES_MAX + 1] {
        let value = Bytes::from(vec![7; len]);
        node.command(Command::put(b"key", &value).compress(Codec::Lz4));
        node.apply();
        let super_version = node.store.reader().super_version();
        let (entry, read) = super_version.get(b"key").unwrap().unwrap();
        assert!(read == value);
        let without_blocking = super_version.try_read(&entry, b"key").unwrap();
        assert!(
            without_blocking == (len <= NONBLOCKING_BYTES_MAX).then_some(value),
            "{len} bytes"
        );
    }
}
