//! Reads a snapshot file of etcd. The input is the file. The seeds have no SHA-256, so that changes pass.

use std::collections::BTreeSet;

use nezha_api::etcd::{KeyValue, Permission};
use nezha_etcd_snapshot::{Auth, Error, EtcdSnapshot, Lease, Role, User, to_bytes};

use crate::Target;

pub const TARGET: Target = Target {
    name: "etcd-snapshot",
    seeds,
    run,
};

/// An accepted file must have each key once, and must be equal after it is written again.
fn run(input: &[u8]) -> bool {
    let first = match EtcdSnapshot::open(input.to_vec()) {
        Ok(snapshot) => snapshot,
        Err(Error::Io(error)) => panic!("not reported as corruption: {error}"),
        Err(_) => return false,
    };
    let keys = keys_of(&first);
    assert_eq!(
        BTreeSet::from_iter(keys.iter().map(|put| &put.key)).len() as u64,
        first.key_count
    );
    let file = to_bytes(first.revision, &keys, &first.leases, &first.auth);
    let second = EtcdSnapshot::open(file).expect("the writer's file is valid");
    assert_eq!(
        (keys_of(&second), second.revision, second.leases, second.auth),
        (keys, first.revision, first.leases, first.auth)
    );
    true
}

fn keys_of(snapshot: &EtcdSnapshot) -> Vec<KeyValue> {
    snapshot
        .keys()
        .map(|put| put.expect("open has verified each row"))
        .collect()
}

/// Returns files with inline buckets, and with a branch, overflow pages and overwritten keys.
fn seeds() -> Vec<Vec<u8>> {
    let put = |n: i64| KeyValue {
        key: format!("key{}", n % 5).into(),
        create_revision: 2,
        mod_revision: 2 + n / 2,
        version: 1 + n,
        value: "value".repeat(1 << (n % 8)).into(),
        lease: n % 3,
    };
    let lease = Lease { id: 1, ttl: 60 };
    let auth = Auth {
        enabled: true,
        revision: 4,
        users: vec![User {
            name: "ann".into(),
            password: "hash".into(),
            roles: vec!["app".into()],
            options: None,
        }],
        roles: vec![Role {
            name: "app".into(),
            permissions: vec![Permission::default()],
        }],
    };
    let files = [1, 14].map(|count| to_bytes(20, &Vec::from_iter((0..count).map(put)), &[lease], &auth));
    files.map(|file| file[..file.len() - 32].to_vec()).into()
}
