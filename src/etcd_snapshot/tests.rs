//! Goal: the reader returns the state that the writer has received, and refuses corrupt files.
//! Method: random histories, and every truncation and changed byte of a small file.
//! `tests/e2e/migration/test_conversions.py` tests both against etcd.

use std::collections::BTreeMap;

use bytes::Bytes;
use nezha_api::etcd::{KeyValue, Permission};
use rand::prelude::*;

use crate::*;

/// Page size of [`to_bytes`].
const PAGE: usize = 512;

fn seeds(count: u64) -> impl Iterator<Item = (u64, StdRng)> {
    let first = nezha_seeds::replayed_seed().unwrap_or(0);
    let seeds = (0..count).map(move |n| first.wrapping_add(n));
    seeds.map(|seed| (seed, StdRng::seed_from_u64(seed)))
}

fn put(key: u32, revision: i64, value_len: usize) -> KeyValue {
    KeyValue {
        key: format!("key{key}").into(),
        create_revision: revision / 2 + 1,
        mod_revision: revision,
        version: i64::from(key) + 1,
        value: vec![revision as u8; value_len].into(),
        lease: 0,
    }
}

fn auth(count: usize) -> Auth {
    let name = |n: usize| format!("{n:03}{}", "x".repeat(n * 37 % 250));
    let user = |n| User {
        name: name(n),
        password: "hash".into(),
        roles: vec![name(n / 2)],
        options: None,
    };
    let role = |n| Role {
        name: name(n),
        permissions: vec![Permission::default(); n],
    };
    Auth {
        enabled: count % 2 == 1,
        revision: count as u64,
        users: (0..count).map(user).collect(),
        roles: (0..count).map(role).collect(),
    }
}

fn keys_of(snapshot: &EtcdSnapshot) -> Vec<KeyValue> {
    snapshot.keys().map(Result::unwrap).collect()
}

#[test]
fn random_histories_keep_their_last_state() {
    for (seed, mut rng) in seeds(40) {
        let lease = |id| Lease { id, ttl: 60 };
        let leases = Vec::from_iter((1..rng.random_range(1..300)).chain([-1]).map(lease));
        let auth = auth(rng.random_range(0..40));
        let mut changes = Vec::new();
        let mut revision = 2;
        let mut live = BTreeMap::new();
        for _ in 0..rng.random_range(0..2000) >> rng.random_range(0..10) {
            revision += rng.random_range(0..3);
            let value_len = rng.random_range(0..40_000_usize) >> rng.random_range(0..18);
            let mut change = put(rng.random_range(0..500), revision, value_len);
            change.lease = leases.choose(&mut rng).unwrap().id * rng.random_range(0..2);
            let is_put = rng.random_bool(0.8);
            live.insert(change.key.clone(), is_put.then(|| change.clone()));
            changes.push((change, is_put));
        }
        revision += rng.random_range(0..2);
        let fill = |mut writer: Writer<'_>, with_values: bool| {
            for (mut change, is_put) in changes.clone() {
                let len = change.value.len();
                if !with_values {
                    change.value = Bytes::new();
                }
                if is_put {
                    writer.put(change, len).unwrap();
                } else {
                    writer.delete(change.key, change.mod_revision).unwrap();
                }
            }
            leases.iter().for_each(|lease| writer.lease(*lease).unwrap());
            writer.finish(revision, &auth).unwrap()
        };
        let layout = fill(Writer::measure_with(PAGE << (seed % 8)).unwrap(), false);
        let mut file = Vec::new();
        fill(Writer::new(&mut file, layout).unwrap(), true);
        assert_eq!(file.len() as u64, layout.bytes() + 32, "seed {seed}");

        let read = EtcdSnapshot::open(file).unwrap();
        let mut keys = keys_of(&read);
        keys.sort_by_key(|put| put.key.clone());
        assert!(keys.iter().eq(live.values().flatten()), "seed {seed}");
        let bytes = keys.iter().map(|put| (put.key.len() + put.value.len()) as u64);
        assert_eq!(
            (read.key_count, read.live_bytes),
            (keys.len() as u64, bytes.sum())
        );
        assert_eq!(
            (read.revision, read.leases, read.auth),
            (revision, leases, auth),
            "seed {seed}"
        );
    }
}

/// Returns a file with one leaf for each key.
fn file_with(leaves: u32) -> Vec<u8> {
    let keys = Vec::from_iter((0..leaves).map(|n| put(n, 2, 420)));
    to_bytes(2, &keys, &[], &auth(1))
}

fn without_checksum(mut file: Vec<u8>) -> Vec<u8> {
    file.truncate(file.len() - 32);
    file
}

/// Returns the number of each branch page, and of its children.
fn branches(file: &[u8]) -> Vec<(usize, u8)> {
    let pages = file.chunks(PAGE).enumerate();
    let branches = pages.filter(|(n, page)| page[..8] == (*n as u64).to_le_bytes() && page[8] == 1);
    branches.map(|(n, page)| (n, page[10])).collect()
}

fn corrupt_page(file: Vec<u8>) -> Option<usize> {
    match EtcdSnapshot::open(file) {
        Err(Error::Corruption { page, .. }) => Some(page as usize),
        _ => None,
    }
}

#[test]
fn each_branch_has_two_children() {
    // A branch has 15 children, so these numbers complete the second and the third level.
    for leaves in (2..35).chain(220..260) {
        let file = file_with(leaves);
        let children = branches(&file).into_iter().map(|(_, children)| children);
        assert!(children.min() >= Some(2), "{leaves}");
        assert_eq!(EtcdSnapshot::open(file).unwrap().key_count, u64::from(leaves));
    }
}

#[test]
fn padding_adds_little_to_values_of_any_length() {
    for len in [1400, 2048, 4096, 9000] {
        let mut writer = Writer::measure().unwrap();
        (0..1000).for_each(|n| writer.put(put(n, 2, 0), len).unwrap());
        assert!(
            writer.finish(2, &auth(0)).unwrap().bytes() < len as u64 * 1200,
            "{len}"
        );
    }
}

#[test]
fn each_truncation_is_refused_with_its_page() {
    let file = file_with(3);
    for len in (0..file.len()).filter(|len| *len != file.len() - 32) {
        assert_eq!(corrupt_page(file[..len].to_vec()), Some(len / PAGE), "{len}");
    }
    assert!(!EtcdSnapshot::open(without_checksum(file)).unwrap().has_checksum);
}

#[test]
fn each_changed_byte_is_refused() {
    let file = file_with(3);
    for (at, mask) in (0..file.len()).flat_map(|at| [(at, 1), (at, 0xff)]) {
        let mut changed = file.clone();
        changed[at] ^= mask;
        assert!(EtcdSnapshot::open(changed).is_err(), "{at}");
    }
}

#[test]
fn a_lost_page_and_a_cycle_are_refused_without_a_checksum() {
    let mut file = without_checksum(file_with(3));
    let (branch, _) = branches(&file)[0];
    // The reader does not need the freelist.
    for page in (0..=branch).filter(|page| *page != 2) {
        let mut changed = file.clone();
        changed[page * PAGE..][..PAGE].fill(0);
        assert_eq!(corrupt_page(changed), Some(page));
    }
    file[branch * PAGE + 24] = branch as u8;
    assert_eq!(corrupt_page(file), Some(branch));
}

#[test]
fn a_name_that_is_not_utf8_is_not_corruption() {
    let mut auth = auth(1);
    auth.users[0].name = "user?".into();
    auth.users[0].roles = vec!["role?".into()];
    auth.roles[0].name = "role?".into();
    for kind in ["user", "role"] {
        let mut file = to_bytes(2, &[], &[], &auth);
        let name = format!("{kind}?");
        while let Some(at) = file.windows(5).position(|bytes| bytes == name.as_bytes()) {
            file[at + 4] = 0xff;
        }
        assert!(matches!(EtcdSnapshot::open(file.clone()), Err(Error::Checksum)));
        let error = EtcdSnapshot::open(without_checksum(file))
            .err()
            .unwrap()
            .to_string();
        let expected = format!(r#"the {kind} name "{kind}\xff" in page "#);
        assert!(error.starts_with(&expected), "{error}");
    }
}

#[test]
fn the_newer_meta_page_is_current() {
    let mut file = without_checksum(file_with(3));
    let other = file_with(9);
    file[..PAGE].copy_from_slice(&other[..PAGE]);
    assert_eq!(EtcdSnapshot::open(file.clone()).unwrap().key_count, 3);
    file[..2 * PAGE].rotate_left(PAGE);
    assert_eq!(EtcdSnapshot::open(file).unwrap().key_count, 3);
}

#[test]
fn a_key_loses_a_missing_lease() {
    let key = KeyValue {
        lease: 7,
        ..put(1, 2, 3)
    };
    let snapshot = EtcdSnapshot::open(to_bytes(2, &[key], &[], &auth(0))).unwrap();
    assert_eq!(keys_of(&snapshot), [put(1, 2, 3)]);
}

#[test]
fn the_sorter_is_stable_and_leaves_no_file() {
    for ((seed, mut rng), run_bytes) in seeds(4).zip([1, 100, 5000, 1 << 20]) {
        let dir = tempfile::tempdir().unwrap();
        let mut sorter = Sorter::new(dir.path().into(), run_bytes);
        let mut records = Vec::from_iter((0..1000).map(|n| (rng.random_range(0..99), n.to_string())));
        for (revision, text) in &records {
            sorter.push(*revision, |out| out.extend(text.bytes())).unwrap();
        }
        records.sort_by_key(|(revision, _)| *revision);
        for _ in 0..2 {
            let mut expected = records.iter().map(|(_, text)| text.as_bytes());
            let visited = sorter.for_each(|record| {
                assert_eq!(Some(record), expected.next(), "seed {seed}");
                Ok(())
            });
            assert_eq!((visited.ok(), expected.next()), (Some(()), None));
        }
        assert_eq!(sorter.file_bytes() == 0, run_bytes == 1 << 20);
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
