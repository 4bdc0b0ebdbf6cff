//! Steps of imports that are repeated, delayed or replayed, and the history of imported keys.

use nezha_api::etcd::permission::Type;
use nezha_api::etcd::{KeyValue, Permission};
use nezha_api::log::{LeaseGrant, LeaseRevoke};
use nezha_api::v1::ImportStep::{self, Begin, Copy, Finish, Revoke};
use nezha_api::v1::{ImportLease, ImportRequest, ImportRole};

use super::*;
use crate::index::MapEngine;
use crate::system::auth::Caller;

fn run(store: &mut HistoryStore, command: Command) -> Result<u64, Refusal> {
    store.node.apply();
    store.node.command(command);
    let last = store.node.last();
    let store = &store.node.store;
    let entries = store.log().entries_without_values(last..u64::MAX, 1).unwrap();
    let mut results = store.apply(entries, &ApplyContext::default()).unwrap();
    results.remove(0).map(|result| result.revision)
}

fn step(id: u64, step: ImportStep, fill: impl FnOnce(&mut ImportRequest)) -> Command {
    let mut request = ImportRequest {
        id,
        step: step.into(),
        revision: 1000,
        ..ImportRequest::default()
    };
    fill(&mut request);
    command::import(Caller::ANONYMOUS, request, Some(Default::default()))
}

fn leases(id: u64, kind: ImportStep, ids: impl IntoIterator<Item = i64>) -> Command {
    step(id, kind, |request| {
        request
            .leases
            .extend(ids.into_iter().map(|id| ImportLease { id, ttl: 5 }))
    })
}

/// Copies one key for each lease.
fn keys(id: u64, leases: impl IntoIterator<Item = i64>) -> Command {
    let pair = |lease| KeyValue {
        key: format!("k{lease}").into(),
        value: value(0),
        create_revision: 3,
        mod_revision: 500,
        version: 77,
        lease,
    };
    step(id, Copy, |request| {
        request.keys.extend(leases.into_iter().map(pair))
    })
}

fn finish(id: u64, keys: u64, leases: u64) -> Command {
    step(id, Finish, |request| {
        request.key_count = keys;
        request.lease_count = leases;
    })
}

#[test]
fn repeated_steps_take_effect_once_also_in_a_replay() {
    let engine = Arc::new(MapEngine::default());
    let mut store = HistoryStore::on(engine.clone(), UNLIMITED);
    let steps = [
        step(1, Begin, |_| {}),
        leases(1, Copy, [1, 2]),
        keys(1, [0, 1, 1, 2]),
        step(1, Begin, |_| {}),
        leases(1, Revoke, [2]),
    ];
    for command in steps.iter().flat_map(|command| [command, command]) {
        run(&mut store, command.clone()).unwrap();
    }
    let expiry = command::request(Request::LeaseRevoke(LeaseRevoke {
        id: 1,
        grant_index: 0,
    }));
    for (command, refusal) in [
        (Command::put(b"k", b""), Refusal::Importing),
        (expiry, Refusal::Importing),
        (keys(1, [2]), Refusal::LeaseNotFound),
        (finish(1, 3, 1), Refusal::ImportIncomplete),
        (finish(1, 2, 2), Refusal::ImportIncomplete),
        (finish(2, 2, 1), Refusal::ImportReplaced),
    ] {
        assert_eq!(run(&mut store, command), Err(refusal));
    }
    let finished = run(&mut store, finish(1, 2, 1)).unwrap();
    store.node.command(Command::delete(b"k1"));
    (1..=40).for_each(|number| store.put("k0", number));
    for command in steps.into_iter().chain([finish(1, 2, 1)]) {
        assert_eq!(run(&mut store, command), Ok(finished + 41));
    }
    let expected = store.state();
    assert_eq!(expected.keys, 1);
    for kept in 0..25 {
        store.node =
            Fixture::open(Arc::new(store.fs.fork()), Arc::new(engine.after_crash(|_| kept))).unwrap();
        store.node.apply();
        assert_exact_live_bytes(&store.node.store.reader().super_version());
        assert_eq!(store.state(), expected);
        assert!(!store.node.store.reader().system().is_importing());
        for key in ["k0", "k1"] {
            assert_eq!(store.get(key, finished), Some(value(0)));
        }
    }
}

#[test]
fn a_new_import_discards_only_an_unfinished_one() {
    let mut store = HistoryStore::new(UNLIMITED);
    store.node.command(step(1, Begin, |_| {}));
    for ids in [-6000..0, 1..6000] {
        store.node.command(leases(1, Copy, ids.clone()));
        store.node.command(keys(1, ids));
    }
    // The third import replaces the second one while it discards.
    for id in [2, 3] {
        run(&mut store, step(id, Begin, |_| {})).unwrap();
        assert!(store.node.store.reader().system().import_state().is_discarding);
        for id in [1, id] {
            assert_eq!(run(&mut store, keys(id, [0])), Err(Refusal::ImportReplaced));
        }
    }
    store.node.command(step(3, Begin, |_| {}));
    run(&mut store, finish(3, 0, 0)).unwrap();
    assert_exact_live_bytes(&store.node.store.reader().super_version());
    store
        .view(|_, view| assert!(view.leases().unwrap().is_empty() && view.lease_keys(1).unwrap().is_empty()));

    store.put("k", 0);
    assert_eq!(run(&mut store, step(4, Begin, |_| {})), Err(Refusal::NotEmpty));
    store.node.command(Command::delete(b"k"));
    store
        .node
        .request(Request::LeaseGrant(LeaseGrant { id: -1, ttl: 5 }));
    assert_eq!(run(&mut store, step(4, Begin, |_| {})), Err(Refusal::NotEmpty));
}

/// Regression: the import accepted a lease of any size, although one log entry must delete all its keys.
#[test]
#[ignore = "slow"]
fn a_full_lease_accepts_only_repeated_keys() {
    let long_keys = |numbers: std::ops::Range<u32>| {
        let pair = |number| KeyValue {
            key: format!("{number:08}").repeat(1 << 10).into(),
            create_revision: 3,
            mod_revision: 3,
            version: 1,
            lease: 1,
            ..KeyValue::default()
        };
        step(1, Copy, |request| request.keys.extend(numbers.map(pair)))
    };
    let mut store = HistoryStore::new(0);
    store.node.command(step(1, Begin, |_| {}));
    store.node.command(leases(1, Copy, [1]));
    // The last step completes 128 MiB of keys.
    let last = (16 << 10) - 64;
    for start in (0..last).step_by(64) {
        run(&mut store, long_keys(start..start + 64)).unwrap();
    }
    assert_eq!(
        run(&mut store, long_keys(last..last + 65)),
        Err(Refusal::LeaseFull)
    );
    run(&mut store, long_keys(last..last + 64)).unwrap();
    assert_eq!(run(&mut store, keys(1, [1])), Err(Refusal::LeaseFull));
    run(&mut store, long_keys(0..128)).unwrap();
}

#[test]
fn imported_permissions_are_sorted_and_merged() {
    let allow = |kind: Type, end: &'static str| Permission {
        perm_type: kind.into(),
        key: "b".into(),
        range_end: end.into(),
    };
    let permissions = vec![
        allow(Type::Read, "d"),
        allow(Type::Read, "c"),
        allow(Type::Write, "d"),
        allow(Type::Read, "a"),
    ];
    let mut store = HistoryStore::new(0);
    let name = "role".to_owned();
    store.node.command(step(1, Begin, |_| {}));
    store.node.command(step(1, Finish, |request| {
        request.roles.push(ImportRole { name, permissions })
    }));
    store.node.apply();
    let stored = store.node.store.reader().system().auth().state().roles["role"]
        .permissions
        .clone();
    assert_eq!(stored, [allow(Type::Read, "c"), allow(Type::Readwrite, "d")]);
}
